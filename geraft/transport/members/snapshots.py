"""Transfer of snapshots between members, and of backups to clients: the RPC handlers and the fetching side."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple, Protocol
from zlib import crc32

from geraft.calls.requests import AppliedBarrier
from geraft.common.forks import keep_after_fork
from geraft.common.logs import Logger
from geraft.config import SESSION_TABLE_BYTES_MAX
from geraft.core.admission import Contact
from geraft.core.entries import EntryId
from geraft.core.snapshots import Snapshot
from geraft.errors import OutcomeUnknown, ReadTimeout, Rejected, StorageError
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import encoding as records
from geraft.threads.native import monotonic, native_lock
from geraft.threads.waiters import sleep
from geraft.transport.clients.audit_log import AuditLog
from geraft.transport.members.peer_inbound import check_admitted
from geraft.transport.members.peer_streams import RETRY_SECONDS, RETRY_SECONDS_MAX
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.dialer import Dialer, LazyChannel
from geraft.transport.protocol.groups import group_metadata
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.outboxes import Outbox
from geraft.transport.protocol.rpcs import Context, OpenStreams, limited_by_deadline
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.services import Services, SnapshotSink
from geraft.transport.serving.authorization import Authorizer, check_sender
from geraft.transport.serving.limits import ConcurrencyLimit, ServerLimits

log = Logger(__name__)

PIECE_BYTES = 512 * 1024
"""Approximate size of the data in one message."""
WAITING_BYTES_MAX = 4 * 1024 * 1024
"""Limit for data that was read from the snapshot but not sent yet."""
PAUSE_SECONDS = 0.005
"""Interval at which a full queue is checked."""
TIMEOUT_SECONDS = 60.0
"""Timeout of a request that does not specify one."""
WARNING_SECONDS = 60.0
"""Minimum interval between two warnings about interrupted transfers from one member."""
BROKEN_CODES = ("UNAVAILABLE", "CANCELLED", "UNKNOWN")
"""gRPC status codes which indicate that the network or the other process has failed. A transfer is resumed after
these."""


def snapshot_request(record: pb.GetSnapshotReq) -> tuple[EntryId, int]:
    """The last entry of the requested snapshot, and the offset to start from."""
    wire.header_of(record)
    last_entry = wire.checked_entry_id(record.last_entry)
    if last_entry.index == 0:
        raise BadMessage("the request names no snapshot")
    return last_entry, wire.checked_index(record.offset)


class SnapshotHead(NamedTuple):
    """The first message of a snapshot stream. It holds the snapshot record without the table of client sessions. The
    table follows at the start of the stream's data."""

    record: Snapshot
    sessions_size_bytes: int
    sessions_checksum: int

    def with_sessions(self, sessions: bytes) -> Snapshot:
        """Return the snapshot record with its session table.

        Raises BadMessage if the table is damaged. Without this check the damage would be found only after the record
        was stored.
        """
        if (len(sessions), crc32(sessions)) != (self.sessions_size_bytes, self.sessions_checksum):
            raise BadMessage(f"the session table of snapshot {self.record.index} arrived damaged")
        wire.parse(pb.SessionTable.FromString, sessions)
        return replace(self.record, sessions=sessions)


def snapshot_head(record: pb.GetSnapshotRep) -> SnapshotHead:
    """Decode the head of a stream. Raises BadMessage."""
    wire.header_of(record)
    snapshot = record.snapshot
    if snapshot.sessions_size_bytes > SESSION_TABLE_BYTES_MAX:
        raise BadMessage(
            f"the snapshot has a session table of {snapshot.sessions_size_bytes} bytes, which is too large"
        )
    try:
        return SnapshotHead(records.decode_snapshot(snapshot), snapshot.sessions_size_bytes, snapshot.sessions_checksum)
    except records.BadRecord as error:
        raise BadMessage(f"the record of the snapshot is damaged: {error}") from None


class SnapshotRpcs:
    """Sending side: handlers of GetSnapshot, Backup and TakeSnapshot."""

    def __init__(
        self, services: Services, server_limits: ServerLimits, streams: OpenStreams, authorizer: Authorizer
    ) -> None:
        self._authorizer = authorizer
        self._acts = AuditLog(services, authorizer)
        self._services = services
        self._server_limits = server_limits
        self._streams = streams

    def get_snapshot(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        """Send a snapshot to a member. A separate thread reads the data from the app, which may block, and the handler
        sends it."""
        yield from self._with_slot(self._server_limits.snapshots, requests, context, self._pieces_asked_for)

    def backup(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        """Make a snapshot and send it to a client."""
        yield from self._with_slot(self._server_limits.backups, requests, context, self._pieces_made_now)

    def take_snapshot(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.TakeSnapshotReq.FromString, encoded)
        index = self._make(record.timeout_ms, context)
        self._acts.note(context, f"made {self._services.node_id} take a snapshot as of entry {index}")
        return pb.TakeSnapshotRep(index=index).SerializeToString()

    def _make(self, timeout_ms: int, context: Context) -> int:
        timeout_seconds = limited_by_deadline(context, timeout_ms / 1000 or TIMEOUT_SECONDS)
        index: int = self._services.take_snapshot().result(
            timeout_seconds,
            lambda: OutcomeUnknown("no snapshot was made in time; it may still be"),
        )
        return index

    def _with_slot(
        self,
        limit: ConcurrencyLimit,
        requests: Iterator[bytes],
        context: Context,
        pieces: Callable[[bytes, Context], Iterator[bytes]],
    ) -> Iterator[bytes]:
        """Yield the messages that `pieces` produces for the request, while holding a concurrency slot of `limit`.

        A receiver that stops reading counts as idle, and so can lose the slot.
        """
        slot = limit.enter(context)
        try:
            for piece in pieces(limit.read(slot, requests, context), context):
                slot.idle_since = monotonic()
                yield piece
                slot.idle_since = None
        except failures.EXPECTED as error:
            failures.abort(context, error)
        finally:
            slot.release()

    def _pieces_asked_for(self, encoded: bytes, context: Context) -> Iterator[bytes]:
        record = wire.parse(pb.GetSnapshotReq.FromString, encoded)
        last_entry, offset = snapshot_request(record)
        check_sender(record.header.sender, self._authorizer.proven_member(context))
        check_admitted(record.header, self._services)
        return self._send(last_entry, offset, record.header.sender, context)

    def _pieces_made_now(self, encoded: bytes, context: Context) -> Iterator[bytes]:
        record = wire.parse(pb.BackupReq.FromString, encoded)
        if record.of_leader:
            self._wait_until_answered_writes_applied(
                limited_by_deadline(context, record.timeout_ms / 1000 or TIMEOUT_SECONDS)
            )
        self._make(record.timeout_ms, context)
        newest = self._services.newest_snapshot
        if newest is None:
            nothing = Rejected("there is nothing to back up: no entry was applied yet")
            raise failures.RpcRefused(grpc.StatusCode.FAILED_PRECONDITION, nothing)
        self._acts.note(context, f"took a backup of {self._services.node_id} as of entry {newest.index}")
        # The session table is omitted by default: a new cluster made from the backup has no use for it. Only applying a
        # log to the backup needs it.
        offset = 0 if record.with_sessions else len(newest.sessions)
        return self._send(newest.last_entry, offset, "", context)

    def _wait_until_answered_writes_applied(self, timeout_seconds: float) -> None:
        """Block until this node has applied every write that any client has got an answer for. Raises NotLeader.

        Being the leader is not enough: a new leader may lag behind, and a deposed leader never catches up.
        """
        barrier = AppliedBarrier(monotonic() + timeout_seconds)
        self._services.submit(barrier)
        barrier.result(timeout_seconds, lambda: ReadTimeout("the app did not catch up in time"))

    def _send(self, last_entry: EntryId, offset: int, receiver: str, context: Context) -> Iterator[bytes]:
        end: list[failures.RpcRefused] = []
        with self._streams.opened(context) as outbox:
            context.add_callback(outbox.close)
            self._services.run_blocking(
                lambda: self._read(last_entry, offset, receiver, outbox, end), name="geraft snapshot reader"
            )
            yield from outbox
        if end:
            raise end[0]

    def _read(
        self, last_entry: EntryId, offset: int, receiver: str, outbox: Outbox, end: list[failures.RpcRefused]
    ) -> None:
        services = self._services
        try:
            with services.reading_snapshot(last_entry) as (snapshot, chunks):
                header = wire.header_for(receiver, services)
                record = records.encode_snapshot(snapshot)
                if not receiver:  # a backup, possibly without the session table
                    record.time.CopyFrom(records.time_in_session_table(snapshot.sessions))
                head = pb.GetSnapshotRep(header=header, snapshot=record, with_sessions=not offset)
                outbox.put(head.SerializeToString())
                for chunk in pieces_of(itertools.chain([snapshot.sessions], chunks), offset):
                    while outbox.waiting_bytes > WAITING_BYTES_MAX and not outbox.closed:
                        sleep(PAUSE_SECONDS)
                    if outbox.closed:
                        return
                    outbox.put(pb.GetSnapshotRep(chunk=chunk).SerializeToString(), len(chunk))
        except KeyError:
            reason = f"node {services.node_id} does not have snapshot {last_entry.term}.{last_entry.index} (any more)"
            end.append(failures.RpcRefused(grpc.StatusCode.NOT_FOUND, Rejected(reason)))
        except StorageError as error:
            log.info(
                "snapshot %d.%d could not be sent to %s: %s", *last_entry, receiver, error
            )  # the snapshot manager has logged a warning
            end.append(failures.RpcRefused(grpc.StatusCode.DATA_LOSS, Rejected(f"its snapshot can't be read: {error}")))
        except Exception as error:
            log.exception("snapshot %d.%d could not be read for %s", *last_entry, receiver)
            end.append(failures.RpcRefused(grpc.StatusCode.DATA_LOSS, Rejected(f"the snapshot can't be read: {error}")))
        finally:
            outbox.close()


def pieces_of(chunks: Iterator[bytes], offset: int) -> Iterator[bytes]:
    """Skip the first `offset` bytes of the data, and yield the rest in pieces of roughly PIECE_BYTES."""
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


class SnapshotSource(Protocol):
    """The member that a snapshot is fetched from."""

    peer: str
    address: str

    def accepts(self, header: pb.Header, contact: Contact) -> bool: ...

    def failed(self, error: Any) -> None: ...


class SnapshotFetcher:
    """Receiving side of snapshot transfers: fetches snapshots from one member, and passes the data of each to a
    SnapshotSink. Each snapshot uses a separate connection."""

    def __init__(self, source: SnapshotSource, services: Services, mode: GrpcMode, dialer: Dialer) -> None:
        self._source = source
        self._services = services
        self._mode = mode
        self._dialer = dialer
        self._lock = native_lock()
        self._channels: set[LazyChannel] = set()
        self._closed = False
        self._warned_at = -math.inf

    def start(self, sink: SnapshotSink) -> None:
        """Start to fetch a snapshot's data into `sink`. Safe in any thread; never blocks.

        The transfer continues until all data has arrived, or the member can't supply the rest.
        """
        self._mode.spawn(self._fetch, sink, name="geraft snapshot fetcher")

    def close(self) -> None:
        """Close all connections. Call this only where gRPC may be used."""
        self._closed = True
        with self._lock:
            channels = list(self._channels)
        for channel in channels:
            channel.close()

    def _fetch(self, sink: SnapshotSink) -> None:
        peer = self._source.peer
        channel = self._dialer.bulk_channel(self._source.address, peer)
        with self._lock:
            self._channels.add(channel)
        try:
            sessions = bytearray()
            pause = RETRY_SECONDS
            while not sink.ended:
                before = sink.offset + len(sessions)
                failure = self._pull(channel, sink, sessions)
                if sink.complete:
                    sink.finish()
                    return
                if failure or self._closed:
                    sink.fail(failure or f"{peer} is not a peer any more")
                    return
                pause = RETRY_SECONDS if sink.offset + len(sessions) > before else min(2 * pause, RETRY_SECONDS_MAX)
                sleep(pause)
        finally:
            with self._lock:
                self._channels.discard(channel)
            channel.close()

    def _pull(self, channel: LazyChannel, sink: SnapshotSink, sessions: bytearray) -> str:
        """Request the remaining data of the snapshot, and read the stream until it ends.

        Returns the reason why this member can't supply the remaining data, or "" if the transfer may be resumed.

        sessions: a buffer with the part of the session table that was received so far. The table precedes the other
        data.
        """
        source = self._source
        request = pb.GetSnapshotReq(
            header=wire.header_for(source.peer, self._services),
            last_entry=pb.EntryId(term=sink.last_entry.term, index=sink.last_entry.index),
            offset=len(sessions) + sink.offset,
        )
        rpc: Any = None
        head: SnapshotHead | None = None
        begun = False
        try:
            open_stream: Any = channel.get().unary_stream("/geraft.Raft/GetSnapshot")
            rpc = keep_after_fork(
                open_stream(request.SerializeToString(), metadata=group_metadata(self._services.group))
            )
            for encoded in rpc:
                reply = wire.parse(pb.GetSnapshotRep.FromString, encoded)
                chunk = reply.chunk
                if head is None:
                    head = snapshot_head(reply)
                    if not source.accepts(reply.header, Contact.OPENING):
                        return f"the server at {source.address} is not {source.peer}"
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
                        return f"{source.peer} sent another snapshot than it offered"
                if not chunk:
                    continue
                while sink.full and not sink.ended:
                    sleep(PAUSE_SECONDS)
                if sink.ended:
                    return ""
                sink.put(chunk)
        except grpc.RpcError as error:
            source.failed(error)
            if error.code().name not in BROKEN_CODES:
                return failures.reason_of(error)
            self._log_interruption(sink, failures.reason_of(error))
        except BadMessage as error:
            return str(error)
        except ValueError:
            return f"the channel to {source.peer} was closed"
        else:
            self._log_interruption(sink, "the member ended the stream early")
        finally:
            if rpc is not None:
                rpc.cancel()
        return ""

    def _log_interruption(self, sink: SnapshotSink, reason: str) -> None:
        """Log why a stream has ended, if the transfer will be resumed. The applier logs transfers that fail."""
        if sink.complete or sink.ended or self._closed:
            return
        write = log.info
        if monotonic() - self._warned_at >= WARNING_SECONDS:
            write, self._warned_at = log.warning, monotonic()
        message = "the stream of a snapshot from %s broke after %d bytes, and is requested again from %s: %s"
        write(message, self._source.peer, sink.offset, self._source.address, reason)
