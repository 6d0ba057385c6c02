"""Backups: the state of a running cluster as a file, from which geraft restore creates a new cluster.

The file consists of MAGIC, the length and CRC-32 of the header, the header (a BackupHead), and the app's data. The
header contains the length and CRC-32 of the app's data, so the whole file is verified before it is used.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Generator
from datetime import UTC, datetime
from typing import Any, NamedTuple
from zlib import crc32

from geraft.calls.requests import timeout_in_ms
from geraft.client.binding import Metadata
from geraft.client.gateway import Gateway
from geraft.common.forks import keep_after_fork
from geraft.errors import NodeForked, NodeStopped, NoLeader, NotLeader, SnapshotFailed, Unreachable
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.reports.status import ClusterInfo
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, run_and_answer, sleep
from geraft.transport.protocol.failures import error_from_rpc
from geraft.transport.protocol.lazy_grpc import grpc

MAGIC = b"geraft backup 1\n"
HEAD = struct.Struct("<II")  # length of the head, and its CRC-32
SEALED = "backup"
"""The name under which a backup is encrypted."""
LEADER_SECONDS = 10.0
"""How long a backup waits for a leader."""
LOOK_SECONDS = 0.1
LEADER_LOST_ERRORS = (NotLeader, NoLeader, NodeStopped, Unreachable)
"""Errors which show that the server is no longer the leader."""


class Backup(NamedTuple):
    """A backup in progress.

    node_id, address: the node that sends its state.
    last_index: index of the last entry that the backup includes.
    written_at: log time of that entry.
    pieces: the bytes of the file, as they arrive. The iterator raises SnapshotFailed at the end if the verification
        fails. The node keeps the snapshot until the iterator ends or is closed.
    """

    cluster_id: str
    node_id: str
    address: str
    last_index: int
    size_bytes: int
    written_at: datetime
    pieces: Generator[bytes]


def keep_connection(backup: Backup, holder: object) -> Backup:
    """Return a copy of the backup that keeps a reference to `holder`, the owner of its connection.

    This prevents the garbage collector from closing the connection before the last piece has arrived.
    """

    def pieces(_: object) -> Generator[bytes]:
        yield from backup.pieces

    return backup._replace(pieces=pieces(holder))


def written_at(head: pb.BackupHead) -> datetime:
    """Return the log time of the last entry."""
    return datetime.fromtimestamp(head.snapshot.time.wall_us / 1_000_000, UTC)


def request_leader_backup(
    gateway: Gateway, info: Callable[[], ClusterInfo], timeout_seconds: float, metadata: Metadata = ()
) -> Backup:
    """Request a backup from the leader. During an election, wait for a leader; raise NoLeader if none is elected in
    time."""
    deadline = monotonic() + min(timeout_seconds, LEADER_SECONDS)
    while True:
        leader = info().leader_address
        late = monotonic() > deadline
        if leader:
            try:
                return request_backup(gateway, leader, timeout_seconds, of_leader=True, metadata=metadata)
            except LEADER_LOST_ERRORS:
                if late:
                    raise
        elif late:
            raise NoLeader("no leader is known: wait for one, or name the node that is to be backed up")
        sleep(LOOK_SECONDS)


def request_backup(
    gateway: Gateway, address: str, timeout_seconds: float, *, of_leader: bool = False, metadata: Metadata = ()
) -> Backup:
    """Request a backup from a server. Raises the errors of the server, and Unreachable.

    timeout_seconds: the time limit for each message of the server. The caller's pauses between them do not count.
    of_leader: if True, fail unless the server is the leader.
    """
    return gateway.requests.ask_checked(
        address,
        monotonic() + timeout_seconds,
        lambda store: _request_backup(gateway, address, timeout_seconds, of_leader, (*metadata, *store)),
    )


def _request_backup(
    gateway: Gateway, address: str, timeout_seconds: float, of_leader: bool, metadata: Metadata
) -> Backup:
    mode = gateway.connections.mode
    asked = pb.BackupReq(timeout_ms=timeout_in_ms(timeout_seconds), of_leader=of_leader, with_sessions=True)
    channel = gateway.dialer.bulk_channel(address)

    def ask(take: Callable[[], Any]) -> Any:
        """Return take(). After a timeout, closing the channel ends that call."""
        if gateway.connections.is_forked:
            raise NodeForked("this backup was begun before a fork, and continues only in the parent: request a new one")
        waiter = Waiter()
        mode.spawn(run_and_answer, waiter, take, name="geraft backup reader")
        try:
            return waiter.result(
                timeout_seconds, lambda: Unreachable(f"{address} sent nothing of the backup for {timeout_seconds:g} s")
            )
        except grpc.RpcError as error:
            raise error_from_rpc(error, address, has_secret=gateway.dialer.has_secret) from None

    def close() -> None:
        if not gateway.connections.is_forked:  # else the parent process still reads from the channel
            mode.call(channel.close)

    def begin() -> Any:
        method: Any = channel.get(timeout_seconds).unary_stream("/geraft.Raft/Backup")
        return keep_after_fork(method(asked.SerializeToString(), metadata=(*gateway.connections.metadata, *metadata)))

    def receive() -> pb.GetSnapshotRep | None:
        """Return the next message; None at the end of the stream, which a node that stops may reach at any point."""
        encoded = ask(lambda: next(answers, None))
        return None if encoded is None else pb.GetSnapshotRep.FromString(encoded)

    ended_early = f"{address} ended the backup early, probably because it stops: try again"
    try:
        answers = ask(begin)
        if (first := receive()) is None:
            raise NodeStopped(ended_early)
    except BaseException:
        close()
        raise
    head = pb.BackupHead(snapshot=first.snapshot, cluster_id=first.header.cluster_id, node_id=first.header.sender)
    snapshot = head.snapshot
    sessions_bytes = snapshot.sessions_size_bytes if first.with_sessions else 0

    def pieces() -> Generator[bytes]:
        waiting = b""  # the sessions come before the app's bytes; one piece may contain both
        size_bytes, checksum = 0, 0
        broken = SnapshotFailed(f"{address} sent other bytes than those of its snapshot: try again")
        try:
            while len(waiting) < sessions_bytes:
                if (answer := receive()) is None:
                    raise SnapshotFailed(ended_early)
                waiting += answer.chunk
            head.sessions = waiting[:sessions_bytes]
            if sessions_bytes and crc32(head.sessions) != snapshot.sessions_checksum:
                raise broken
            encoded = head.SerializeToString()
            yield MAGIC + HEAD.pack(len(encoded), crc32(encoded)) + encoded
            chunk = waiting[sessions_bytes:]
            while True:
                size_bytes += len(chunk)
                checksum = crc32(chunk, checksum)
                yield chunk
                if (answer := receive()) is None:
                    break
                chunk = answer.chunk
            if size_bytes < snapshot.size_bytes:
                raise SnapshotFailed(ended_early)
            if (size_bytes, checksum) != (snapshot.size_bytes, snapshot.checksum):
                raise broken
        finally:
            close()

    return Backup(
        cluster_id=head.cluster_id,
        node_id=head.node_id,
        address=address,
        last_index=snapshot.last_entry.index,
        size_bytes=snapshot.size_bytes,
        written_at=written_at(head),
        pieces=pieces(),
    )
