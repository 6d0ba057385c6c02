"""What is too large is refused at every door, before anything is appended, and nobody else notices."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

from geraft import Client, Config, MemoryRepository, MemoryStorage, RaftNode, SimpleRaftApp, to_raft_app
from geraft.config import ENVELOPE_BYTES, MIB
from geraft.core.entries import EntryBatch, EntryKind
from geraft.errors import AnswerLost, CommandTooLarge, GeraftError, Rejected
from geraft.names import ID_CHARACTERS_MAX
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import encode_batch, encode_session_write
from geraft.testing.cluster import free_addresses

MESSAGE_BYTES = 2 * MIB
COMMAND_BYTES = MESSAGE_BYTES - ENVELOPE_BYTES
IDS = ("n1", "n2", "n3")


class Sizes(SimpleRaftApp):
    """Answers a number with so many bytes, and everything else with how many it has."""

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        return self.process_read(request)

    def process_read(self, request: bytes) -> bytes:
        return bytes(int(request)) if request[:20].isdigit() else b"%d" % len(request)

    def snapshot(self) -> bytes:
        return b""

    def restore(self, snapshot: bytes | None) -> None:
        pass


def start(members: dict[str, str], sizes: dict[str, int]) -> dict[str, RaftNode]:
    return {
        id: RaftNode(
            to_raft_app(Sizes(), MemoryRepository()),
            MemoryStorage(),
            id=id,
            bootstrap=members,
            config=Config(acceptable_pause_seconds=3, message_bytes_max=sizes[id]),
        ).start()
        for id in members
    }


@pytest.fixture(scope="module")
def nodes() -> Iterator[dict[str, RaftNode]]:
    members = dict(zip(IDS, free_addresses(3), strict=True))
    nodes = start(members, dict.fromkeys(IDS, MESSAGE_BYTES))
    nodes["n1"].wait_for_leader(20)
    yield nodes
    for node in nodes.values():
        node.stop(5)


def by_rpc(address: str, message: bytes, mutation: bool) -> Any:
    """As a caller without geraft asks."""
    options = [("grpc.max_send_message_length", -1), ("grpc.max_receive_message_length", -1)]
    with grpc.insecure_channel(address, options) as channel:
        request = pb.ApplyReq(message=message, mutation=mutation, timeout_ms=20_000, wait_for_leader=True)
        reply = channel.unary_unary("/geraft.Raft/RequestApply")(request.SerializeToString(), timeout=25)
        return pb.ApplyRep.FromString(reply).message


@pytest.mark.slow
def test_the_largest_command_is_taken_at_every_door_and_a_larger_one_at_none(nodes: dict[str, RaftNode]) -> None:
    leader_id = nodes["n1"].wait_for_leader(20)
    leader, follower = nodes[leader_id], next(node for id, node in nodes.items() if id != leader_id)
    seeds = [node.address for node in nodes.values()]
    with Client(seeds) as client, Client(seeds, exactly_once=True) as once, follower.session() as session:
        doors: list[Callable[[bytes], Any]] = [
            lambda message: leader.apply(message, 20),
            lambda message: follower.apply(message, 20),
            lambda message: leader.read(message, timeout_seconds=20),
            lambda message: follower.read(message, timeout_seconds=20),
            lambda message: client.apply(message, 20),
            lambda message: client.read(message, timeout_seconds=20),
            lambda message: once.apply(message, 20),
            lambda message: session.apply(message, 20),
            lambda message: by_rpc(leader.address, message, True),
            lambda message: by_rpc(follower.address, message, True),
        ]
        for door in doors:
            assert door(b"x" * COMMAND_BYTES) == b"%d" % COMMAND_BYTES
            appended = leader.status().last_log_index
            with pytest.raises((CommandTooLarge, grpc.RpcError), match=str(COMMAND_BYTES)):
                door(b"x" * (COMMAND_BYTES + 1))
            assert leader.status().last_log_index == appended


@pytest.mark.slow
@pytest.mark.parametrize("exactly_once", [False, True])
def test_others_of_a_client_do_not_notice(nodes: dict[str, RaftNode], exactly_once: bool) -> None:
    """Neither what is larger than the servers take, nor an answer that is, ends the stream which all calls share."""
    outcomes: list[object] = []
    over = threading.Event()
    with Client([node.address for node in nodes.values()], 20, exactly_once=exactly_once) as client:

        def write() -> None:
            while not over.is_set():
                try:
                    outcomes.append(client.apply(b"x"))
                except GeraftError as error:
                    outcomes.append(error)

        writers = [threading.Thread(target=write) for _ in range(4)]
        for writer in writers:
            writer.start()
        try:
            for _ in range(3):
                with pytest.raises(CommandTooLarge):
                    client.apply(b"x" * 2 * MESSAGE_BYTES)
                with pytest.raises(AnswerLost, match="is applied"):
                    client.apply(b"%d" % (2 * MESSAGE_BYTES))
                with pytest.raises(Rejected, match="the answer has"):
                    client.read(b"%d" % (2 * MESSAGE_BYTES))
        finally:
            over.set()
            for writer in writers:
                writer.join(30)
    assert len(outcomes) > 4 and set(outcomes) == {b"1"}


def test_what_the_caller_can_not_take_is_refused_by_the_server(nodes: dict[str, RaftNode]) -> None:
    with Client([node.address for node in nodes.values()], 20, message_bytes_max=MIB) as client:
        with pytest.raises(Rejected, match="the answer has"):
            client.read(b"%d" % (MIB + 1))
        assert len(client.read(b"%d" % (MIB // 2))) == MIB // 2


def test_no_command_is_taken_that_one_of_the_members_can_not_take() -> None:
    """As while the setting is raised on one server after the other: it would stop all writes behind it."""
    members = dict(zip(IDS[:2], free_addresses(2), strict=True))
    nodes = start(members, {"n1": 3 * MESSAGE_BYTES, "n2": MESSAGE_BYTES})
    try:
        if nodes["n1"].wait_for_leader(20) != "n1":
            nodes["n2"].transfer_leadership("n1", 20)
        assert nodes["n1"].apply(b"x", 20) == b"1"
        with pytest.raises(CommandTooLarge, match=str(COMMAND_BYTES)):
            nodes["n1"].apply(b"x" * 2 * MESSAGE_BYTES, 20)
        assert nodes["n1"].apply(b"x", 20) == b"1"
    finally:
        for node in nodes.values():
            node.stop(5)


def test_what_stands_around_a_command_fits_into_the_margin() -> None:
    """With the longest names and numbers, in every message that carries one."""
    name, number = "x" * ID_CHARACTERS_MAX, 2**63 - 1
    command = bytes(MIB)
    header = pb.Header(cluster_id=name, sender=name, receiver=name, sender_store=name, term=number, group=name)
    entry = pb.EntryId(term=number, index=number)
    written = encode_session_write(number, number, number, command)
    batch = EntryBatch(term=number, first_index=number - 1, kind=EntryKind.SESSION, commands=(written,))
    append = pb.AppendEntryReq(
        header=header, prev=entry, batches=[encode_batch(batch)], commit_index=number, snapshot=entry
    )
    call = pb.CallItem(
        number=number,
        kind=pb.CALL_KIND_READ,
        message=command,
        consistency=pb.CONSISTENCY_STALE,
        timeout_ms=2**32 - 1,
        wait_for_leader=True,
        session=number,
        write_number=number,
        answered_below=number,
        group=name,
    )
    asked = pb.ApplyReq(message=command, session=number, number=number, answered_below=number, timeout_ms=2**32 - 1)
    for record in (
        pb.MessageBatch(items=[pb.Item(kind=pb.ITEM_KIND_NOT_HEARD, message=append.SerializeToString())]),
        pb.CallReq(calls=[call], forwarded=True),
        pb.CallRep(answers=[pb.CallAnswer(number=number, message=command, index=number)]),
        asked,
        pb.ApplyRep(message=command),
    ):
        assert record.ByteSize() - len(command) <= ENVELOPE_BYTES
