"""Every interface rejects too large messages before anything is appended, and other callers are not affected."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from late_founders import late_founder
from transport.grpc_only import use_frames

from geraft import (
    Client,
    Config,
    FileRepository,
    FileStorage,
    MemoryRepository,
    MemoryStorage,
    RaftNode,
    SimpleRaftApp,
    to_raft_app,
)
from geraft.config import ENVELOPE_BYTES, MIB
from geraft.core.entries import EntryBatch, EntryKind
from geraft.errors import AnswerLost, CommandTooLarge, GeraftError, Rejected
from geraft.kv import KeyValueApp, decode_value, get, put
from geraft.names import ID_CHARACTERS_MAX
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import encode_batch, encode_session_write
from geraft.testing.cluster import free_addresses, wait_until

MESSAGE_BYTES = 2 * MIB
COMMAND_BYTES = MESSAGE_BYTES - ENVELOPE_BYTES
IDS = ("n1", "n2", "n3")


class Sizes(SimpleRaftApp):
    """An app that answers a number n with n bytes, and any other command with its length."""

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
            config=Config(message_bytes_max=sizes[id]),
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
        node.stop()


def by_rpc(address: str, message: bytes, mutation: bool) -> Any:
    """Call the RPC directly, as a client without geraft does."""
    options = [("grpc.max_send_message_length", -1), ("grpc.max_receive_message_length", -1)]
    with grpc.insecure_channel(address, options) as channel:
        request = pb.ApplyReq(message=message, mutation=mutation, timeout_ms=20_000, wait_for_leader=True)
        reply = channel.unary_unary("/geraft.Raft/RequestApply")(request.SerializeToString(), timeout=25)
        return pb.ApplyRep.FromString(reply).message


def test_every_interface_accepts_the_largest_command_and_rejects_a_larger_one(nodes: dict[str, RaftNode]) -> None:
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
            appended_bytes = leader.status().log_size_bytes
            with pytest.raises((CommandTooLarge, grpc.RpcError), match=str(COMMAND_BYTES)):
                door(b"x" * (COMMAND_BYTES + 1))
            # The leader also appends small entries of its own, such as checksums of replies.
            assert leader.status().log_size_bytes - appended_bytes < COMMAND_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("exactly_once", [False, True])
def test_too_large_messages_do_not_affect_other_calls_of_the_client(
    nodes: dict[str, RaftNode], exactly_once: bool
) -> None:
    """Neither too large requests nor too large answers end the stream that all calls share."""
    outcomes: list[object] = []
    over = threading.Event()
    seeds = [node.address for node in nodes.values()]
    with Client(seeds, 20, exactly_once=exactly_once, message_bytes_max=MESSAGE_BYTES) as client:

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


def test_server_rejects_answers_too_large_for_the_caller(nodes: dict[str, RaftNode]) -> None:
    with Client([node.address for node in nodes.values()], 20, message_bytes_max=MIB) as client:
        with pytest.raises(Rejected, match="the answer has"):
            client.read(b"%d" % (MIB + 1))
        assert len(client.read(b"%d" % (MIB // 2))) == MIB // 2


@pytest.mark.slow
@pytest.mark.parametrize("in_frames", [True, False], ids=["frames", "grpc"])
def test_answer_larger_than_the_memory_budget_gets_a_final_error_with_the_limit(
    monkeypatch: pytest.MonkeyPatch, in_frames: bool
) -> None:
    config = Config(message_bytes_max=MESSAGE_BYTES, waiting_bytes_max=2 * MESSAGE_BYTES)
    limit = config.waiting_bytes_max - 2 * (7 + 1024)  # The call itself counts twice, and its request has seven digits.
    refusal = f"the answer has {limit + 1} bytes, more than the {limit} that waiting_bytes_max of the node allows"
    members = dict(zip(IDS[:2], free_addresses(2), strict=True))
    use_frames(monkeypatch, in_frames)
    with ExitStack() as stack:
        nodes = {
            id: stack.enter_context(
                RaftNode(
                    to_raft_app(Sizes(), MemoryRepository()), MemoryStorage(), id=id, bootstrap=members, config=config
                )
            )
            for id in members
        }
        leader = nodes.pop(nodes["n1"].wait_for_leader(20))
        (follower,) = nodes.values()
        client = stack.enter_context(Client(leader.address, 20))
        once = stack.enter_context(Client(leader.address, 20, exactly_once=True))
        assert len(client.read(b"%d" % limit)) == limit
        with pytest.raises(Rejected, match=refusal):
            client.read(b"%d" % (limit + 1))
        for write in (client.apply, once.apply, follower.apply):
            with pytest.raises(AnswerLost, match=f"the write is applied, but {refusal}"):
                write(b"%d" % (limit + 1), 20)
        for is_write in (False, True):
            with pytest.raises(grpc.RpcError, match=f"more than the {COMMAND_BYTES} that message_bytes_max"):
                by_rpc(leader.address, b"%d" % (limit + 1), is_write)


def test_command_too_large_for_one_member_is_rejected() -> None:
    """As while the setting is raised on one server after the other. The command would block all later writes."""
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
            node.stop()


@pytest.mark.slow
def test_entries_larger_than_the_present_limit_reach_followers_and_callers(tmp_path: Path) -> None:
    """The first release took commands of 100 MiB, but message_bytes_max is 16 MiB by default."""
    members = dict(zip((*IDS, "n4"), free_addresses(4), strict=True))
    founders = {id: members[id] for id in IDS}
    large = put("large", bytes(SIZE := 20 * MIB))

    def node(id: str, config: Config, **options: Any) -> RaftNode:
        app = to_raft_app(KeyValueApp(), FileRepository(tmp_path / f"{id}-snapshots"))
        return RaftNode(app, FileStorage(tmp_path / id), id=id, config=config, **options)

    earlier = Config(message_bytes_max=64 * MIB)
    with ExitStack() as stack:
        with late_founder(founders):
            first, _ = (stack.enter_context(node(id, earlier, bootstrap=founders)) for id in ("n1", "n2"))
        first.apply(large, 60)
        first.apply(put("last", b"1"), 20)

    with ExitStack() as stack:
        config = Config(trailing_entries=0)
        nodes = {id: stack.enter_context(node(id, config, bootstrap=founders)) for id in IDS}
        client = stack.enter_context(Client([*founders.values()], 60))
        index = client.commit(put("last", b"2"))
        for each in nodes.values():  # n3 gets the entries
            wait_until("the log", lambda each=each: each.status().last_applied >= index)
            assert len(decode_value(each.read(get("large"), "stale", 60)) or b"") == SIZE
        assert len(decode_value(client.read(get("large"))) or b"") == SIZE
        with nodes["n3"].make_client() as own:
            assert len(decode_value(own.read(get("large"), timeout_seconds=60)) or b"") == SIZE
        with pytest.raises(CommandTooLarge):
            client.apply(large)
        for feed in (client.feed(after=0, timeout_seconds=60), nodes["n3"].feed(after=0, timeout_seconds=60)):
            with feed:
                assert next(item.command for item in feed if len(item.command) > SIZE) == large

        for each in nodes.values():  # n4 gets a snapshot
            each.take_snapshot(60)
            wait_until("a shorter log", lambda each=each: each.status().log_base_index > 3)
        fourth = stack.enter_context(node("n4", Config(), listen=members["n4"], join=members["n1"]))
        wait_until("the snapshot", lambda: fourth.status().last_applied >= index)
        assert len(decode_value(fourth.read(get("large"), "stale", 60)) or b"") == SIZE


def test_message_overhead_of_a_command_fits_into_the_reserved_size() -> None:
    """Checks every message that carries a command, with the longest names and numbers."""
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
