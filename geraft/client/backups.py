"""Backups: the state of a running cluster as the bytes of a file, of which geraft restore makes a new cluster.

The file: MAGIC, the length of a BackupHead and its CRC-32, the head, the app's bytes. Their length and CRC-32 stand in
the head, so the file is checked as a whole before anything is made of it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any, NamedTuple
from zlib import crc32

from geraft.calls.requests import in_ms
from geraft.client.gateway import Gateway, Metadata
from geraft.errors import NodeStopped, NoLeader, NotLeader, SnapshotFailed, Unreachable
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.status import ClusterInfo
from geraft.threads.native import monotonic
from geraft.transport.failures import error_from_rpc
from geraft.transport.grpc_mode import sleep
from geraft.transport.lazy_grpc import grpc

MAGIC = b"geraft backup 1\n"
HEAD = struct.Struct("<II")  # length of the head, and its CRC-32
LEADER_SECONDS = 10.0
"""For which a backup waits for a leader at most."""
LOOK_SECONDS = 0.1
NO_LEADER_THERE = (NotLeader, NoLeader, NodeStopped, Unreachable)
"""What a server says that led a moment ago."""


class Backup(NamedTuple):
    """A backup that is under way. node_id, address: whose state it is. last_index: of the last entry that it has.

    written_at: when that was written, by the log.
    pieces: the bytes of the file, as they come. Raises SnapshotFailed at the end if they are not what was promised.
    """

    cluster_id: str
    node_id: str
    address: str
    last_index: int
    size_bytes: int
    written_at: datetime
    pieces: Iterator[bytes]


def with_held(backup: Backup, holder: object) -> Backup:
    """The same, and who holds its connection lives until the last piece has come."""

    def pieces(_: object) -> Iterator[bytes]:
        yield from backup.pieces

    return backup._replace(pieces=pieces(holder))


def written_at(head: pb.BackupHead) -> datetime:
    """The time of the log at the last entry."""
    return datetime.fromtimestamp(head.snapshot.time.wall_us / 1_000_000, UTC)


def backup_of_leader(
    gateway: Gateway, info: Callable[[], ClusterInfo], timeout_seconds: float, metadata: Metadata = ()
) -> Backup:
    """That of the leader; an election that is under way is waited for. Raises NoLeader if there is none in the end."""
    deadline = monotonic() + min(timeout_seconds, LEADER_SECONDS)
    while True:
        leader = info().leader_address
        late = monotonic() > deadline
        if leader:
            try:
                return backup_of(gateway, leader, timeout_seconds, of_leader=True, metadata=metadata)
            except NO_LEADER_THERE:
                if late:
                    raise
        elif late:
            raise NoLeader("no leader is known: wait for one, or name the node that is to be backed up")
        sleep(LOOK_SECONDS)


def backup_of(
    gateway: Gateway, address: str, timeout_seconds: float, *, of_leader: bool = False, metadata: Metadata = ()
) -> Backup:
    """That of the server at the address. of_leader: only if it leads. Raises as the server does, and Unreachable."""
    mode = gateway.mode
    asked = pb.BackupReq(timeout_ms=in_ms(timeout_seconds), of_leader=of_leader, with_sessions=True)
    channel = gateway.dialer.bulk_channel(address)

    def ask(take: Callable[[], Any]) -> Any:
        try:
            return mode.call(take)
        except grpc.RpcError as error:
            raise error_from_rpc(error, address) from None

    def begin() -> Any:
        method: Any = channel.get().unary_stream("/geraft.Raft/Backup")
        return method(asked.SerializeToString(), timeout=timeout_seconds, metadata=(*gateway.metadata, *metadata))

    try:
        answers = ask(begin)
        first = pb.GetSnapshotRep.FromString(ask(lambda: next(answers)))
    except BaseException:
        mode.call(channel.close)
        raise
    head = pb.BackupHead(snapshot=first.snapshot, cluster_id=first.header.cluster_id, node_id=first.header.sender)
    snapshot = head.snapshot
    sessions_bytes = snapshot.sessions_size_bytes if first.with_sessions else 0

    def pieces() -> Iterator[bytes]:
        waiting = b""  # the sessions come before the app's bytes, and a piece may hold of both
        size_bytes, checksum = 0, 0
        broken = SnapshotFailed(f"{address} sent other bytes than those of its snapshot: try again")
        try:
            while len(waiting) < sessions_bytes:
                answer = ask(lambda: next(answers, None))
                if answer is None:
                    raise broken
                waiting += pb.GetSnapshotRep.FromString(answer).chunk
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
                answer = ask(lambda: next(answers, None))
                if answer is None:
                    break
                chunk = pb.GetSnapshotRep.FromString(answer).chunk
            if (size_bytes, checksum) != (snapshot.size_bytes, snapshot.checksum):
                raise broken
        finally:
            mode.call(channel.close)

    return Backup(
        cluster_id=head.cluster_id,
        node_id=head.node_id,
        address=address,
        last_index=snapshot.last_entry.index,
        size_bytes=snapshot.size_bytes,
        written_at=written_at(head),
        pieces=pieces(),
    )
