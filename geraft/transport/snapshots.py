"""Snapshots from member to member, and backups for anybody. Both ends of it."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple, Protocol
from zlib import crc32

from geraft.calls.requests import Barrier
from geraft.common.logs import Logger
from geraft.config import SESSION_TABLE_BYTES_MAX
from geraft.core.entries import EntryId
from geraft.core.snapshots import Snapshot
from geraft.errors import OutcomeUnknown, ReadTimeout, Rejected, StorageError
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import encoding as records
from geraft.threads.native import monotonic, native_lock
from geraft.transport import failures, wire
from geraft.transport.audit_log import Acts
from geraft.transport.authorization import Access, check_sender
from geraft.transport.dialer import Dialer, LazyChannel
from geraft.transport.groups import metadata_of
from geraft.transport.grpc_mode import GrpcMode, Outbox, sleep
from geraft.transport.inbound import check_heard
from geraft.transport.lazy_grpc import grpc
from geraft.transport.limits import Room, Rooms
from geraft.transport.peer_streams import RETRY_SECONDS, RETRY_SECONDS_MAX
from geraft.transport.rpcs import Context, OpenStreams, within
from geraft.transport.services import Services, SnapshotSink
from geraft.transport.wire import BadMessage

log = Logger(__name__)

PIECE_BYTES = 512 * 1024
"""So much of a snapshot is in one message."""
WAITING_BYTES_MAX = 4 * 1024 * 1024
"""Read ahead of what the network has taken."""
PAUSE_SECONDS = 0.005
"""Between two looks whether there is room again."""
TIMEOUT_SECONDS = 60.0
"""For a snapshot that is asked for without a timeout."""
BROKEN_CODES = ("UNAVAILABLE", "CANCELLED", "UNKNOWN")
"""A stream ends with one of these when the network or the other process does."""


def snapshot_request(record: pb.GetSnapshotReq) -> tuple[EntryId, int]:
    """The last entry of the snapshot that is asked for, and from which byte on."""
    wire.header_of(record)
    last_entry = wire.checked_entry_id(record.last_entry)
    if last_entry.index == 0:
        raise BadMessage("no snapshot is named")
    return last_entry, wire.checked_index(record.offset)


class SnapshotHead(NamedTuple):
    """What stands at the head of a stream: the record, without the table of client sessions, which comes next."""

    record: Snapshot
    sessions_size_bytes: int
    sessions_checksum: int

    def with_sessions(self, sessions: bytes) -> Snapshot:
        """The whole record. Raises BadMessage for a table that is damaged or none, or it shows once it is recorded."""
        if (len(sessions), crc32(sessions)) != (self.sessions_size_bytes, self.sessions_checksum):
            raise BadMessage(f"the table of sessions of snapshot {self.record.index} arrived damaged")
        wire.parse(pb.SessionTable.FromString, sessions)
        return replace(self.record, sessions=sessions)


def snapshot_head(record: pb.GetSnapshotRep) -> SnapshotHead:
    """Raises BadMessage."""
    wire.header_of(record)
    snapshot = record.snapshot
    if snapshot.sessions_size_bytes > SESSION_TABLE_BYTES_MAX:
        raise BadMessage(f"a snapshot with a table of sessions of {snapshot.sessions_size_bytes} bytes")
    try:
        return SnapshotHead(records.decode_snapshot(snapshot), snapshot.sessions_size_bytes, snapshot.sessions_checksum)
    except records.BadRecord as error:
        raise BadMessage(f"the record of the snapshot is damaged: {error}") from None


class SnapshotRpcs:
    """The giving end: serves GetSnapshot, Backup and TakeSnapshot."""

    def __init__(self, services: Services, rooms: Rooms, streams: OpenStreams, access: Access) -> None:
        self._access = access
        self._acts = Acts(services, access)
        self._services = services
        self._rooms = rooms
        self._streams = streams

    def get_snapshot(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        """A thread of its own reads what the app gives, as that may block; the handler sends it on."""
        yield from self._in_place(self._rooms.snapshots, requests, context, self._pieces_asked_for)

    def backup(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        """As get_snapshot, of a snapshot that is made now, and for anybody."""
        yield from self._in_place(self._rooms.backups, requests, context, self._pieces_made_now)

    def take_snapshot(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.TakeSnapshotReq.FromString, encoded)
        index = self._make(record.timeout_ms, context)
        self._acts.note(context, f"had {self._services.node_id} make a snapshot as of entry {index}")
        return pb.TakeSnapshotRep(index=index).SerializeToString()

    def _make(self, timeout_ms: int, context: Context) -> int:
        timeout_seconds = within(context, timeout_ms / 1000 or TIMEOUT_SECONDS)
        index: int = self._services.take_snapshot().result(
            timeout_seconds, lambda: OutcomeUnknown(f"no snapshot was made within {timeout_seconds:.1f} s; it may be")
        )
        return index

    def _in_place(
        self,
        room: Room,
        requests: Iterator[bytes],
        context: Context,
        pieces: Callable[[bytes, Context], Iterator[bytes]],
    ) -> Iterator[bytes]:
        """Send the pieces, in a place of the room that is lost by who does not take them."""
        place = room.enter(context)
        try:
            for piece in pieces(room.read(place, requests, context), context):
                place.silent_since = monotonic()
                yield piece
                place.silent_since = None
        except failures.EXPECTED as error:
            failures.abort(context, error)
        finally:
            place.leave()

    def _pieces_asked_for(self, encoded: bytes, context: Context) -> Iterator[bytes]:
        record = wire.parse(pb.GetSnapshotReq.FromString, encoded)
        last_entry, offset = snapshot_request(record)
        check_sender(record.header.sender, self._access.proven_member(context))
        check_heard(record.header, self._services)
        return self._send(last_entry, offset, record.header.sender, context)

    def _pieces_made_now(self, encoded: bytes, context: Context) -> Iterator[bytes]:
        record = wire.parse(pb.BackupReq.FromString, encoded)
        if record.of_leader:
            self._wait_for_all_that_was_answered(within(context, record.timeout_ms / 1000 or TIMEOUT_SECONDS))
        self._make(record.timeout_ms, context)
        newest = self._services.newest_snapshot
        if newest is None:
            nothing = Rejected("nothing was applied yet, so there is nothing to back up")
            raise failures.Refused(grpc.StatusCode.FAILED_PRECONDITION, nothing)
        self._acts.note(context, f"took a backup of {self._services.node_id} as of entry {newest.index}")
        # The sessions are none of the cluster that will be made of it: only who applies a log to it needs them.
        offset = 0 if record.with_sessions else len(newest.sessions)
        return self._send(newest.last_entry, offset, "", context)

    def _wait_for_all_that_was_answered(self, timeout_seconds: float) -> None:
        """A new leader has not applied all of it yet, and one that was replaced never will. Raises NotLeader."""
        barrier = Barrier(monotonic() + timeout_seconds)
        self._services.submit(barrier)
        barrier.result(
            timeout_seconds, lambda: ReadTimeout(f"the app did not come so far within {timeout_seconds:.1f} s")
        )

    def _send(self, last_entry: EntryId, offset: int, receiver: str, context: Context) -> Iterator[bytes]:
        end: list[failures.Refused] = []
        with self._streams.opened(context) as outbox:
            context.add_callback(outbox.close)
            self._services.run_beside_app(
                lambda: self._read(last_entry, offset, receiver, outbox, end), name="geraft snapshot reader"
            )
            yield from outbox
        if end:
            raise end[0]

    def _read(
        self, last_entry: EntryId, offset: int, receiver: str, outbox: Outbox, end: list[failures.Refused]
    ) -> None:
        services = self._services
        try:
            with services.reading_snapshot(last_entry) as (snapshot, chunks):
                header = wire.header_to(receiver, services)
                record = records.encode_snapshot(snapshot)
                if not receiver:  # a backup, which may go without the table
                    record.time.CopyFrom(records.time_in_sessions(snapshot.sessions))
                head = pb.GetSnapshotRep(header=header, snapshot=record, with_sessions=not offset)
                outbox.put(head.SerializeToString())
                for chunk in pieces_of(itertools.chain([snapshot.sessions], chunks), offset):
                    while outbox.waiting_bytes > WAITING_BYTES_MAX and not outbox.closed:
                        sleep(PAUSE_SECONDS)
                    if outbox.closed:
                        return
                    outbox.put(pb.GetSnapshotRep(chunk=chunk).SerializeToString(), len(chunk))
        except KeyError:
            sentence = f"node {services.node_id} holds no snapshot {last_entry.term}.{last_entry.index} (any more)"
            end.append(failures.Refused(grpc.StatusCode.NOT_FOUND, Rejected(sentence)))
        except StorageError as error:
            log.info(
                "snapshot %d.%d could not be sent to %s: %s", *last_entry, receiver, error
            )  # its snapshot manager warned
            end.append(failures.Refused(grpc.StatusCode.DATA_LOSS, Rejected(f"its snapshot can't be read: {error}")))
        except Exception as error:
            log.exception("snapshot %d.%d could not be read for %s", *last_entry, receiver)
            end.append(failures.Refused(grpc.StatusCode.DATA_LOSS, Rejected(f"the snapshot can't be read: {error}")))
        finally:
            outbox.close()


def pieces_of(chunks: Iterator[bytes], offset: int) -> Iterator[bytes]:
    """The bytes from `offset` on, in pieces of a good size for a message."""
    waiting: list[bytes] = []
    waiting_bytes = 0
    for chunk in chunks:
        if offset >= len(chunk):
            offset -= len(chunk)
            continue
        for start in range(offset, len(chunk), PIECE_BYTES):
            piece = chunk[start : start + PIECE_BYTES]
            waiting.append(piece)
            waiting_bytes += len(piece)
            if waiting_bytes >= PIECE_BYTES // 2:
                yield b"".join(waiting)
                waiting, waiting_bytes = [], 0
        offset = 0
    if waiting:
        yield b"".join(waiting)


class Giver(Protocol):
    """The member that a snapshot is pulled from."""

    peer: str
    address: str

    def is_heard(self, header: pb.Header) -> bool: ...

    def failed(self, error: Any) -> None: ...


class SnapshotFetches:
    """The taking end: pulls snapshots of one member into sinks, each over a connection of its own."""

    def __init__(self, giver: Giver, services: Services, mode: GrpcMode, dialer: Dialer) -> None:
        self._giver = giver
        self._services = services
        self._mode = mode
        self._dialer = dialer
        self._lock = native_lock()
        self._channels: set[LazyChannel] = set()
        self._closed = False

    def start(self, sink: SnapshotSink) -> None:
        """Pull until the sink has all, or the rest can't be had. Any thread; never blocks."""
        self._mode.spawn(self._fetch, sink, name="geraft snapshot fetcher")

    def close(self) -> None:
        """Close it. Called where gRPC may be used."""
        self._closed = True
        with self._lock:
            channels = list(self._channels)
        for channel in channels:
            channel.close()

    def _fetch(self, sink: SnapshotSink) -> None:
        peer = self._giver.peer
        channel = self._dialer.bulk_channel(self._giver.address, peer)
        with self._lock:
            self._channels.add(channel)
        try:
            sessions = bytearray()
            pause, broken = RETRY_SECONDS, False
            while not sink.ended:
                if broken:
                    log.info("the stream of a snapshot from %s broke after %d bytes", peer, sink.offset)
                before = sink.offset + len(sessions)
                failure = self._pull(channel, sink, sessions)
                if sink.complete:
                    sink.finish()
                    return
                if failure or self._closed:
                    sink.fail(failure or f"{peer} is no peer any more")
                    return
                broken = True
                pause = RETRY_SECONDS if sink.offset + len(sessions) > before else min(2 * pause, RETRY_SECONDS_MAX)
                sleep(pause)
        finally:
            with self._lock:
                self._channels.discard(channel)
            channel.close()

    def _pull(self, channel: LazyChannel, sink: SnapshotSink, sessions: bytearray) -> str:
        """Read one stream until it ends. Why the rest can't be had from this member, "" if it may be on another try.

        sessions: what has come of the table of client sessions, which is the first part of the bytes.
        """
        giver = self._giver
        request = pb.GetSnapshotReq(
            header=wire.header_to(giver.peer, self._services),
            last_entry=pb.EntryId(term=sink.last_entry.term, index=sink.last_entry.index),
            offset=len(sessions) + sink.offset,
        )
        rpc: Any = None
        head: SnapshotHead | None = None
        begun = False
        try:
            open_stream: Any = channel.get().unary_stream("/geraft.Raft/GetSnapshot")
            rpc = open_stream(request.SerializeToString(), metadata=metadata_of(self._services.group))
            for encoded in rpc:
                reply = wire.parse(pb.GetSnapshotRep.FromString, encoded)
                chunk = reply.chunk
                if head is None:
                    head = snapshot_head(reply)
                    if not giver.is_heard(reply.header):
                        return f"{giver.peer} is not who it should be"
                if not begun:
                    missing = max(head.sessions_size_bytes - len(sessions), 0)
                    sessions += chunk[:missing]
                    chunk = chunk[missing:]
                    if len(sessions) < head.sessions_size_bytes:
                        if sink.ended:
                            return ""
                        continue
                    begun = True
                    if not sink.begin(head.with_sessions(bytes(sessions))):
                        return f"{giver.peer} gives another snapshot than it offered"
                if not chunk:
                    continue
                while sink.full and not sink.ended:
                    sleep(PAUSE_SECONDS)
                if sink.ended:
                    return ""
                sink.put(chunk)
        except grpc.RpcError as error:
            giver.failed(error)
            return "" if error.code().name in BROKEN_CODES else failures.reason_of(error)
        except BadMessage as error:
            return str(error)
        except ValueError:
            return f"the channel to {giver.peer} was closed"
        finally:
            if rpc is not None:
                rpc.cancel()
        return ""
