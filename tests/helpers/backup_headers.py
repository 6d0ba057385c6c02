"""Full backups that consist of a header, for tests of their retention."""

from __future__ import annotations

from datetime import datetime
from zlib import crc32

from geraft.backups.location import BackupDirectory
from geraft.backups.retention import Retention
from geraft.client.backups import HEAD, MAGIC
from geraft.pb import geraft_pb2 as pb


def header(at: datetime, index: int, history: str = "identity.0") -> pb.BackupHead:
    identity, _, generation = history.partition(".")
    time = pb.AppliedTime(elapsed_us=index, wall_us=round(at.timestamp() * 1e6), generation=int(generation))
    return pb.BackupHead(
        snapshot=pb.Snapshot(last_entry=pb.EntryId(term=1, index=index), time=time),
        sessions=pb.SessionTable(identity=identity, time=time).SerializeToString(),
    )


def full_backup(at: datetime, index: int, history: str = "identity.0") -> bytes:
    encoded = header(at, index, history).SerializeToString()
    return MAGIC + HEAD.pack(len(encoded), crc32(encoded)) + encoded


def put_full(place: BackupDirectory, at: datetime, index: int, history: str = "identity.0") -> None:
    place.put([full_backup(at, index, history)], at, index)


def retention_after(place: BackupDirectory, at: datetime, index: int, history: str = "identity.0") -> Retention:
    return Retention(place, header(at, index, history), "")
