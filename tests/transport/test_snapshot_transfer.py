"""GetSnapshot: data arrives complete, resumes after a broken stream, and is sent only to members."""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import gevent
import grpc
import pytest
from transport_harness import CLUSTER, Peer, batch

from geraft.common.versions import FEATURE_LEVEL
from geraft.core.entries import EntryId
from geraft.core.membership import Member, PeerRefusal, initial_configuration
from geraft.core.messages import AppendEntries, OfferSnapshot, PeerMessage
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageCorrupt
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.runtime.snapshots.snapshot_catalogue import measure
from geraft.runtime.snapshots.snapshot_fetch import FetchCancelled, FetchFailed, SnapshotFetch
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.native import start_native_thread
from geraft.threads.waiters import Waiter, finish
from geraft.transport.members.snapshots import PIECE_BYTES, pieces_of

pytestmark = pytest.mark.slow

ENTRY = EntryId(3, 1000)
CONTENT = random.Random(7).randbytes(5_000_001)
ANSWER = pb.SessionAnswer(number=1, index=2, reply=random.Random(8).randbytes(1_500_001))
SESSIONS = pb.SessionTable(sessions=[pb.Session(id=1, answers=[ANSWER])]).SerializeToString()


def record_of(content: bytes) -> Snapshot:
    size_bytes, checksum = measure(iter([content]))
    return Snapshot(
        last_entry=ENTRY,
        configuration=initial_configuration({"n1": "127.0.0.1:1", "n2": "127.0.0.1:2"}),
        configuration_index=4,
        size_bytes=size_bytes,
        checksum=checksum,
        sessions=b"\xf8\x07\x01",  # a table with an unknown field
    )


def held_record_of(content: bytes) -> Snapshot:
    """With a session table that is too large for one message."""
    return replace(record_of(content), sessions=SESSIONS)


class Holder(Peer):
    """A peer that has the snapshot ENTRY. break_after: each stream breaks after this many bytes. damaged: exception
    raised then."""

    def __init__(self, node_id: str, content: bytes = CONTENT, **options: Any) -> None:
        self.content = content
        self.snapshot = held_record_of(content)
        self.held = True
        self.opened: list[EntryId] = []
        self.open_now = 0
        self.break_after = 0
        self.damaged: Exception | None = None
        super().__init__(node_id, **options)

    def run_blocking(self, run: Callable[[], None], *, name: str) -> None:
        start_native_thread(run, name=name)

    @contextlib.contextmanager
    def reading_snapshot(self, last_entry: EntryId) -> Iterator[tuple[Snapshot, Iterator[bytes]]]:
        self.opened.append(last_entry)
        if not self.held or last_entry != ENTRY:
            raise KeyError(last_entry)
        self.open_now += 1
        try:
            yield self.snapshot, self._chunks()
        finally:
            self.open_now -= 1

    def _chunks(self) -> Iterator[bytes]:
        rng = random.Random(len(self.opened))
        start = 0
        while start < len(self.content):
            if self.damaged is not None and start > 1_000_000:
                raise self.damaged
            size = rng.choice((1, 10_000, 3_000_000))
            yield self.content[start : start + size]
            start += size

    def take_snapshot(self) -> Waiter:
        waiter = Waiter()
        finish([waiter], [77])
        return waiter


@pytest.fixture
def holder() -> Iterator[Holder]:
    with Holder("n1") as peer:
        yield peer


@pytest.fixture
def fetcher(holder: Holder) -> Iterator[Peer]:
    with Peer("n2") as peer:
        peer.transport.set_peers({"n1": holder.address})
        yield peer


def request(**changes: Any) -> pb.GetSnapshotReq:
    header = pb.Header(
        cluster_id=CLUSTER, sender="n2", receiver="n1", sender_store="store-n2", term=3, feature_level=FEATURE_LEVEL
    )
    fields = {"header": header, "last_entry": pb.EntryId(term=ENTRY.term, index=ENTRY.index)}
    return pb.GetSnapshotReq(**{**fields, **changes})


def fetch_from(peer: Peer, leader: str = "n1") -> SnapshotFetch:
    fetch = SnapshotFetch(leader, ENTRY)
    peer.transport.fetch_snapshot(leader, fetch)
    return fetch


def saved(fetch: SnapshotFetch) -> tuple[Snapshot, bytes]:
    kept: list[bytes] = []
    snapshot = fetch.save(lambda chunks, index: kept.extend(chunks))
    return snapshot, b"".join(kept)


def test_a_snapshot_arrives_complete_with_its_record(holder: Holder, fetcher: Peer) -> None:
    assert saved(fetch_from(fetcher)) == (holder.snapshot, CONTENT)
    wait_until("the snapshot to be let go", lambda: holder.open_now == 0)


def test_an_empty_snapshot_arrives() -> None:
    with Holder("n1", b"") as holder, Peer("n2") as fetcher:
        fetcher.transport.set_peers({"n1": holder.address})
        assert saved(fetch_from(fetcher)) == (holder.snapshot, b"")


def test_a_snapshot_offer_uses_the_stream_of_appends(holder: Holder, fetcher: Peer) -> None:
    """It follows earlier appends, while a heartbeat overtakes them."""
    offer = OfferSnapshot(sender="n2", sender_store="store-n2", term=3, last_entry=ENTRY)
    wait_until("a stream", lambda: fetcher.transport.send("n1", fetcher.heartbeat(1)) or fetcher.has_event("connected"))
    arrived: list[PeerMessage] = []
    let_go = threading.Event()

    def hold_appends(message: PeerMessage) -> None:
        arrived.append(message)
        deadline = time.monotonic() + 20
        while isinstance(message, AppendEntries) and not let_go.is_set() and time.monotonic() < deadline:
            gevent.sleep(0.01)  # not a blocking wait: frames are read on the hub, which must continue

    holder.on_delivered = hold_appends
    append, heartbeat = fetcher.append(batch()), fetcher.heartbeat(2)
    fetcher.transport.send("n1", append)
    fetcher.transport.send("n1", offer)
    wait_until("the append", lambda: append in arrived)
    fetcher.transport.send("n1", heartbeat)
    wait_until("the heartbeat", lambda: heartbeat in arrived)
    assert offer not in arrived
    let_go.set()
    wait_until("the offer", lambda: arrived[-1] == offer)


def test_a_slow_app_limits_how_far_both_sides_read_ahead(holder: Holder, fetcher: Peer) -> None:
    """30 MB, of which the app takes nothing at first: both sides together may read only a few MB."""
    holder.content = CONTENT * 6
    holder.snapshot = held_record_of(holder.content)
    taken = 0

    def chunks() -> Iterator[bytes]:
        nonlocal taken
        for start in range(0, len(holder.content), 100_000):
            taken = start
            yield holder.content[start : start + 100_000]

    holder._chunks = chunks  # type: ignore[method-assign]
    fetch = fetch_from(fetcher)
    wait_until("it to be full", lambda: fetch.full)
    before = -1
    while before != taken:  # until it stops growing
        before = taken
        wait_until("a moment", Moment(0.3))
    assert taken < 16_000_000
    assert saved(fetch)[1] == holder.content


class Moment:
    def __init__(self, seconds: float) -> None:
        self.waiter, self.seconds = Waiter(), seconds

    def __call__(self) -> bool:
        return not self.waiter.wait(self.seconds)


def test_snapshot_data_is_split_from_the_requested_offset() -> None:
    chunks = [CONTENT[:1], CONTENT[1:3], CONTENT[3:2_000_000], CONTENT[2_000_000:2_000_001], CONTENT[2_000_001:]]
    for offset in (0, 1, 2, 3, 4, 1_999_999, 2_000_000, 2_000_001, len(CONTENT) - 1, len(CONTENT)):
        pieces = list(pieces_of(iter(chunks), offset))
        assert b"".join(pieces) == CONTENT[offset:]
        assert all(len(piece) >= PIECE_BYTES // 2 for piece in pieces[:-1])
        assert all(len(piece) <= 2 * PIECE_BYTES for piece in pieces)


def test_a_snapshot_stream_begins_at_the_requested_byte(holder: Holder) -> None:
    with grpc.insecure_channel(holder.address) as channel:
        for offset in (0, 1_000_000, 4_000_000):
            head, *rest = RaftStub(channel).GetSnapshot(request(offset=offset), timeout=20)
            assert head.snapshot.size_bytes == len(CONTENT)
            assert head.header.sender == "n1"
            assert b"".join(reply.chunk for reply in rest) == (SESSIONS + CONTENT)[offset:]
            assert all(reply.ByteSize() < 1_100_000 for reply in (head, *rest)), "none is too large for a message"


def test_a_missing_snapshot_is_not_found(holder: Holder, fetcher: Peer) -> None:
    """Earlier libraries crash here."""
    with grpc.insecure_channel(holder.address) as channel, pytest.raises(grpc.RpcError) as refused:
        list(RaftStub(channel).GetSnapshot(request(last_entry=pb.EntryId(term=3, index=5)), timeout=20))
    assert refused.value.code() is grpc.StatusCode.NOT_FOUND
    holder.held = False
    with pytest.raises(FetchFailed, match="does not have snapshot"):
        saved(fetch_from(fetcher))
    assert len(holder.opened) == 2, "it is not asked again and again"


def test_a_rejected_member_gets_no_snapshot(holder: Holder, fetcher: Peer) -> None:
    holder.refusals["n2"] = PeerRefusal.STORE_REPLACED
    with pytest.raises(FetchFailed, match="n2"):
        saved(fetch_from(fetcher))
    assert holder.opened == []


def test_a_snapshot_is_fetched_only_from_the_expected_peer(holder: Holder, fetcher: Peer) -> None:
    """Earlier libraries fetch from any address that a message names."""
    with pytest.raises(FetchFailed, match="not a peer of this node"):
        saved(fetch_from(fetcher, "n9"))
    fetcher.transport.set_peers({"n3": holder.address})
    with pytest.raises(FetchFailed, match="this is node n1, not n3"):
        saved(fetch_from(fetcher, "n3"))
    assert holder.opened == []


@pytest.mark.parametrize(
    "changes", [{"header": None}, {"last_entry": None}, {"last_entry": pb.EntryId(term=2**63, index=1)}]
)
def test_an_invalid_snapshot_request_is_rejected(holder: Holder, changes: dict[str, Any]) -> None:
    with grpc.insecure_channel(holder.address) as channel, pytest.raises(grpc.RpcError) as refused:
        list(RaftStub(channel).GetSnapshot(request(**changes), timeout=20))
    assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert holder.opened == []


def test_an_unreadable_snapshot_is_reported(holder: Holder, fetcher: Peer) -> None:
    holder.damaged = StorageCorrupt("its checksum is wrong")
    with pytest.raises(FetchFailed, match="its checksum is wrong"):
        saved(fetch_from(fetcher))
    wait_until("the snapshot to be let go", lambda: holder.open_now == 0)


def test_data_that_does_not_match_its_record_is_never_stored(holder: Holder, fetcher: Peer) -> None:
    holder.content = CONTENT[:-1] + b"?"
    with pytest.raises(StorageCorrupt, match="checksum"):
        saved(fetch_from(fetcher))


def test_a_cancelled_fetch_ends_on_both_sides(holder: Holder, fetcher: Peer) -> None:
    holder.content = CONTENT * 10
    holder.snapshot = held_record_of(holder.content)
    fetch = fetch_from(fetcher)
    wait_until("some of it", lambda: fetch.full)
    fetch.cancel()
    with pytest.raises(FetchCancelled):
        saved(fetch)
    wait_until("the snapshot to be let go", lambda: holder.open_now == 0)


def test_a_resumed_fetch_rejects_another_snapshot() -> None:
    fetch = SnapshotFetch("n1", ENTRY)
    assert fetch.begin(record_of(b"one"))
    fetch.put(b"o")
    assert fetch.begin(record_of(b"one"))
    assert not fetch.begin(record_of(b"two"))
    assert not SnapshotFetch("n1", EntryId(3, 999)).begin(record_of(b"one"))


def test_a_snapshot_can_be_requested_by_rpc(holder: Holder) -> None:
    with grpc.insecure_channel(holder.address) as channel:
        assert RaftStub(channel).TakeSnapshot(pb.TakeSnapshotReq(timeout_ms=1000), timeout=20).index == 77


def test_the_configuration_in_a_snapshot_record_survives_the_wire() -> None:
    from geraft.replicated.encoding import BadRecord, decode_snapshot, encode_snapshot

    snapshot = held_record_of(b"x")
    assert decode_snapshot(encode_snapshot(snapshot)) == replace(snapshot, sessions=b"")
    assert snapshot.configuration.voters[0] == Member("n1", "127.0.0.1:1")
    for damage in ({"size_bytes": 2**63}, {"configuration_index": 1001}, {"last_entry": pb.EntryId()}):
        record = encode_snapshot(snapshot)
        record.MergeFrom(pb.Snapshot(**damage)) if "last_entry" not in damage else record.ClearField("last_entry")
        with pytest.raises(BadRecord):
            decode_snapshot(record)


def test_transfer_that_can_not_connect_warns_once_with_the_reason(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.transport.members.snapshots.monotonic", lambda: 0.0)
    caplog.set_level("INFO", "geraft")

    def attempts() -> list[Any]:
        return [record for record in caplog.records if "the stream of a snapshot" in record.getMessage()]

    with Peer("n2") as peer:
        peer.transport.set_peers({"n1": free_addresses(1)[0]})
        fetch = fetch_from(peer)
        wait_until("two attempts", lambda: len(attempts()) >= 2)
        fetch.cancel()
    assert [record.levelname for record in attempts()[:2]] == ["WARNING", "INFO"]
    assert "Connection refused" in attempts()[0].getMessage()
