"""Messages between nodes over real connections: several transports in this process, or one in a child process."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from grpc_only import use_frames
from transport_harness import Peer, batch, wait_until

from geraft import config as settings
from geraft.config import Config
from geraft.core.entries import EntryBatch, EntryId, EntryKind
from geraft.core.membership import Member, PeerRefusal, initial_configuration
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    HeartbeatReply,
    PeerMessage,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.errors import AddressInUse, ConfigError
from geraft.testing.cluster import free_addresses
from geraft.threads.waiters import sleep
from geraft.transport.members import peer_streams
from geraft.transport.members.peer_streams import GrpcPeerConnection
from geraft.transport.members.peer_streams_frames import FramedPeerConnection
from geraft.transport.protocol.dialer import channel_options

HERE = Path(__file__).parent
ENDLESS_SECONDS = 3600.0
"""A time limit that no test can wait for."""


@pytest.fixture(autouse=True, params=[False, True], ids=["grpc", "frames"])
def frames(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Whether members use frames; every test must pass either way."""
    use_frames(monkeypatch, request.param)
    return bool(request.param)


@pytest.fixture
def pair() -> Iterator[tuple[Peer, Peer]]:
    with Peer("n1") as n1, Peer("n2") as n2:
        n1.transport.set_peers({"n2": n2.address})
        n2.transport.set_peers({"n1": n1.address})
        yield n1, n2


def connect(peer: Peer, other: str) -> None:
    wait_until(lambda: peer.transport.send(other, peer.heartbeat(1)) or peer.has_event("connected", other))


# Every kind of message arrives unchanged


def test_an_append_arrives_with_its_entries_and_is_answered(pair: tuple[Peer, Peer]) -> None:
    n1, n2 = pair
    member = Member("n3", "127.0.0.1:1")
    configuration = EntryBatch(
        term=3,
        first_index=8,
        kind=EntryKind.CONFIGURATION,
        commands=(b"",),
        configuration=initial_configuration({member.id: member.address}),
    )
    message = n1.append(batch(5, 3, term=2), configuration, prev=EntryId(2, 4), term=3)
    connect(n1, "n2")
    n1.transport.send("n2", message)
    wait_until(lambda: n2.got(AppendEntries))
    assert n2.got(AppendEntries) == [message]
    wait_until(lambda: n1.got(AppendEntriesReply))
    assert n1.got(AppendEntriesReply)[0].match_index == 8
    assert n1.transport.connected_peers() == {"n2"}


def test_a_rejected_append_carries_a_hint(pair: tuple[Peer, Peer]) -> None:
    n1, n2 = pair
    connect(n1, "n2")
    n1.transport.send("n2", n1.append(batch()))
    wait_until(lambda: n1.got(AppendEntriesReply))
    rejection = AppendEntriesReply(
        sender="n2", sender_store="store-n2", term=4, match_index=0, rejected=EntryId(3, 9), hint=EntryId(2, 5)
    )
    n2.transport.send("n1", rejection)
    wait_until(lambda: rejection in n1.delivered)


def test_heartbeats_and_their_replies_do_not_wait_behind_appends(pair: tuple[Peer, Peer]) -> None:
    """They use a stream of their own."""
    n1, n2 = pair
    connect(n1, "n2")
    arrived: list[PeerMessage] = []
    heard, outcomes = threading.Event(), []

    def hold_appends(message: PeerMessage) -> None:
        arrived.append(message)
        if isinstance(message, AppendEntries):
            end = time.monotonic() + 20
            while not heard.is_set() and time.monotonic() < end:
                sleep(0.01)  # blocks only the reader of this stream, a thread or a greenlet
            outcomes.append(heard.is_set())

    n2.on_delivered = hold_appends
    append, heartbeat = n1.append(batch()), n1.heartbeat(77)
    n1.transport.send("n2", append)
    wait_until(lambda: append in arrived)
    n1.transport.send("n2", heartbeat)
    wait_until(lambda: any(reply.round == 77 for reply in n1.got(HeartbeatReply)) and heartbeat in arrived)
    assert not outcomes
    heard.set()
    wait_until(lambda: outcomes == [True])


def test_a_vote_is_requested_and_granted(pair: tuple[Peer, Peer]) -> None:
    n1, n2 = pair
    request = RequestVote(
        sender="n1", sender_store="store-n1", term=7, last_entry=EntryId(6, 40), pre_vote=True, forced=True
    )
    n1.transport.send("n2", request)
    wait_until(lambda: n1.got(RequestVoteReply))
    [reply] = n1.got(RequestVoteReply)
    assert (reply.granted, reply.term, reply.sender, reply.pre_vote) == (True, 7, "n2", True)
    [got] = n2.got(RequestVote)
    assert (got.last_entry, got.pre_vote, got.forced, got.term) == (EntryId(6, 40), True, True, 7)


def test_timeout_now_arrives_once_and_as_it_was_sent(pair: tuple[Peer, Peer]) -> None:
    n1, n2 = pair
    message = TimeoutNow(sender="n1", sender_store="store-n1", term=2)
    n1.transport.send("n2", message)
    wait_until(lambda: n2.got(TimeoutNow))
    connect(n1, "n2")
    assert n2.got(TimeoutNow) == [message]


def test_many_appends_stay_in_order(pair: tuple[Peer, Peer]) -> None:
    n1, n2 = pair
    connect(n1, "n2")
    for index in range(2, 502):
        n1.transport.send("n2", n1.append(batch(index), prev=EntryId(1, index - 1)))
    wait_until(lambda: len(n2.got(AppendEntries)) == 500)
    assert [message.batches[0].first_index for message in n2.got(AppendEntries)] == list(range(2, 502))


def test_the_largest_command_arrives(pair: tuple[Peer, Peer]) -> None:
    n1, n2 = pair
    connect(n1, "n2")
    large = n1.append(batch(size=Config().largest_command_bytes))
    n1.transport.send("n2", large)
    wait_until(lambda: n2.got(AppendEntries), timeout_seconds=60)
    assert n2.got(AppendEntries) == [large]
    wait_until(lambda: n1.got(AppendEntriesReply), timeout_seconds=60)
    assert not n1.has_event("disconnected")


def test_a_batch_is_encoded_once_for_every_peer(pair: tuple[Peer, Peer]) -> None:
    n1, _ = pair
    connect(n1, "n2")
    message = n1.append(batch())
    n1.transport.send("n2", message)
    encoded = message.batches[0].encoded
    assert encoded is not None
    n1.transport.send("n2", message)
    assert message.batches[0].encoded is encoded


# Rejected peers


@pytest.mark.parametrize(
    ("refusal", "expected"),
    [
        (PeerRefusal.STORE_REPLACED, "from another store than the one this cluster knows"),
    ],
)
def test_a_rejected_peer_learns_the_reason(pair: tuple[Peer, Peer], refusal: PeerRefusal, expected: str) -> None:
    n1, n2 = pair
    n2.refusals["n1"] = refusal
    vote = RequestVote(sender="n1", sender_store="store-n1", term=7, last_entry=EntryId(6, 40))
    for message in (n1.append(batch()), n1.heartbeat(1), vote, TimeoutNow(sender="n1", sender_store="s", term=2)):
        n1.events.clear()
        n1.transport.send("n2", message)
        wait_until(lambda: n1.has_event("refused", "n2"))
        assert expected in n1.events[0][2]
    assert n2.delivered == []
    assert not n1.has_event("connected")


def test_a_peer_that_is_rejected_later_loses_its_stream(pair: tuple[Peer, Peer]) -> None:
    n1, n2 = pair
    connect(n1, "n2")
    n2.refusals["n1"] = PeerRefusal.STORE_REPLACED
    n1.transport.send("n2", n1.append(batch()))
    wait_until(lambda: n1.has_event("refused", "n2") and n1.has_event("disconnected", "n2"))
    assert n2.got(AppendEntries) == []


def test_a_reply_from_a_rejected_store_is_dropped(pair: tuple[Peer, Peer]) -> None:
    n1, n2 = pair
    n1.refusals["n2"] = PeerRefusal.STORE_REPLACED
    n1.transport.send("n2", n1.append(batch()))
    wait_until(lambda: n1.has_event("refused", "n2"))
    assert n2.got(AppendEntries) and not n1.delivered


def test_another_cluster_at_the_address_is_rejected() -> None:
    with Peer("n1") as n1, Peer("n2", cluster_id="other") as n2:
        n1.transport.set_peers({"n2": n2.address})
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or n1.has_event("refused", "n2"))
        assert "belongs to cluster other" in next(event for event in n1.events if event[0] == "refused")[2]
        assert n2.delivered == []


def test_another_node_at_the_address_is_rejected() -> None:
    with Peer("n1") as n1, Peer("n3") as n3:
        n1.transport.set_peers({"n2": n3.address})
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or n1.has_event("refused", "n2"))
        assert "this is node n3, not n2" in next(event for event in n1.events if event[0] == "refused")[2]
        assert n3.delivered == []


# Peers that disconnect and return


@pytest.mark.slow
def test_a_restarted_peer_is_reconnected_after_pauses_of_at_most_half_a_second(
    pair: tuple[Peer, Peer], monkeypatch: pytest.MonkeyPatch, frames: bool
) -> None:
    n1, n2 = pair
    connect(n1, "n2")
    address = n2.address
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        sleep(0.01)

    monkeypatch.setattr(peer_streams, "sleep", pause)
    n2.transport.stop()
    wait_until(lambda: n1.has_event("disconnected", "n2"))
    # A leader sends continuously. Over gRPC, the channel makes the pauses between attempts.
    wait_until(lambda: n1.transport.send("n2", n1.heartbeat(2)) or len(pauses) > (40 if frames else 0))
    n1.events.clear()
    with Peer("n2", address):
        connect(n1, "n2")
    assert max(pauses) <= 0.5
    assert dict(channel_options(1024))["grpc.max_reconnect_backoff_ms"] <= 500


def test_a_peer_is_reached_at_its_changed_address(pair: tuple[Peer, Peer]) -> None:
    n1, _ = pair
    connect(n1, "n2")
    with Peer("n2") as moved:
        n1.events.clear()
        n1.transport.set_peers({"n2": moved.address})
        assert n1.has_event("disconnected", "n2")
        connect(n1, "n2")
        wait_until(lambda: n1.transport.send("n2", n1.append(batch())) or moved.got(AppendEntries))
        n1.transport.set_peers({})
        assert n1.transport.connected_peers() == set()
        n1.transport.send("n2", n1.append(batch()))  # dropped, as the address is not used any more


def test_an_unreachable_peer_costs_only_its_messages() -> None:
    with Peer("n1") as n1:
        n1.transport.set_peers({"n2": free_addresses(1)[0]})
        for round in range(2000):
            n1.transport.send("n2", n1.append(batch(size=10_000)))
            n1.transport.send("n2", n1.heartbeat(round))
        n1.transport.stop(ENDLESS_SECONDS)
        assert n1.events == []


@contextmanager
def child_peer(frames: bool) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """A peer n2 in a process of its own, and its address."""
    child = subprocess.Popen(
        [sys.executable, str(HERE / "transport_measure.py"), "--serve", *["--frames"] * frames],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert child.stdin is not None and child.stdout is not None
    try:
        yield child, child.stdout.readline().strip()
    finally:
        child.kill()
        child.wait()


@pytest.mark.slow
@pytest.mark.real_limits("connection_silence_seconds", "connection_ping_seconds")
def test_a_stopped_process_is_noticed_and_reconnected_when_it_continues(frames: bool) -> None:
    with child_peer(frames) as (child, address), Peer("n1") as n1:
        n1.transport.set_peers({"n2": address})

        def is_connected() -> bool:
            n1.transport.send("n2", n1.heartbeat(1))
            return n1.transport.connected_peers() == {"n2"}

        wait_until(lambda: is_connected() and n1.got(HeartbeatReply))  # only the stream of heartbeats detects silence
        os.kill(child.pid, signal.SIGSTOP)
        wait_until(lambda: not is_connected() and n1.has_event("disconnected", "n2"), timeout_seconds=30)
        time.sleep(1.0)  # attempts to reconnect meet the stopped process
        os.kill(child.pid, signal.SIGCONT)
        wait_until(is_connected)


@pytest.mark.slow
@pytest.mark.real_limits(connection_silence_seconds=ENDLESS_SECONDS, connection_ping_seconds=ENDLESS_SECONDS)
def test_a_killed_process_is_noticed_without_a_time_limit(frames: bool) -> None:
    with child_peer(frames) as (child, address), Peer("n1") as n1:
        n1.transport.set_peers({"n2": address})
        connect(n1, "n2")
        child.kill()
        wait_until(lambda: n1.has_event("disconnected", "n2"))


@pytest.mark.slow
def test_an_idle_connection_stays_up(pair: tuple[Peer, Peer]) -> None:
    n1, _ = pair
    connect(n1, "n2")
    time.sleep(6.0)  # a server that treats keepalive pings as abuse would have closed it by now
    assert not n1.has_event("disconnected")


# Listening


def test_an_address_in_use_is_named_in_the_error() -> None:
    with Peer("n1") as n1:
        other = Peer("n2", n1.address, start=False)
        with pytest.raises(AddressInUse, match=n1.address):
            other.transport.start()
        other.stop()


def test_a_port_in_use_by_another_program_is_rejected() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        peer = Peer("n1", f"localhost:{taken.getsockname()[1]}", start=False)
        with pytest.raises(AddressInUse):
            peer.transport.start()
        peer.stop()


@pytest.mark.parametrize(
    "listen",
    [
        "",
        "nonsense",
        "127.0.0.1",
        "127.0.0.1:x",
        "127.0.0.1:70000",
        "::1:80",
        "no.such.host.invalid:1",
        "192.0.2.1:7001",
    ],
)
def test_an_invalid_address_is_a_config_error(listen: str) -> None:
    peer = Peer("n1", listen, start=False)
    with pytest.raises(ConfigError):
        peer.transport.start()
    peer.stop()


def test_stopping_does_not_wait_for_open_streams_and_frees_the_port(pair: tuple[Peer, Peer]) -> None:
    n1, n2 = pair
    connect(n1, "n2")
    connect(n2, "n1")
    for peer in pair:
        peer.transport.stop(ENDLESS_SECONDS)
    with Peer("n1", n1.address) as again:
        assert again.address == n1.address


def test_a_message_beyond_the_limit_ends_only_its_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settings, "EARLIER_MESSAGE_BYTES", 0)
    config = Config(command_bytes_max=1024, message_bytes_max=3 * 1024 * 1024)
    with Peer("n1", config=config) as n1, Peer("n2", config=config) as n2:
        n1.transport.set_peers({"n2": n2.address})
        connect(n1, "n2")
        wait_until(lambda: n1.got(HeartbeatReply))
        streams = n1.transport._links["n2"]._connection

        def heartbeats() -> object:
            if isinstance(streams, FramedPeerConnection):
                return streams._others._outbox
            assert isinstance(streams, GrpcPeerConnection)
            return streams._heartbeats._rpc

        before = heartbeats()
        n1.events.clear()  # later, this could remove the event of the new connection
        n1.transport.send("n2", n1.append(batch(size=4 * 1024 * 1024)))
        wait_until(lambda: n1.has_event("disconnected", "n2"))
        connect(n1, "n2")
        small = n1.append(batch())
        wait_until(lambda: n1.transport.send("n2", small) or n2.got(AppendEntries))
        assert n2.got(AppendEntries)[0] == small
        assert before is not None and heartbeats() is before
