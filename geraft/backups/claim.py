"""Claim: decides from the files at a URL whether a history may save there, and where it continues.

A restore takes the newest full backup, and the segments of that backup's history. So the history that saves must have
the newest full backup, and only one history may save at a time. The one that has saved last keeps the URL.
"""

from __future__ import annotations

from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta

from google.protobuf.message import DecodeError

from geraft.backups.location import BackupDirectory, Segment, history_of
from geraft.client.backups import HEAD, MAGIC, SEALED
from geraft.errors import ConfigError, StorageCorrupt, StorageFailed
from geraft.pb import geraft_pb2 as pb
from geraft.security import at_rest

QUIET = timedelta(seconds=25)
"""How long another history must have saved nothing before it counts as ended. An idle one saves more often."""


class Claim:
    """The view of one history on a URL. All methods raise StorageFailed and ConfigError."""

    def __init__(self, place: BackupDirectory, identity: str, generation: int, key_file: str) -> None:
        self._place, self._identity, self._key_file = place, identity, key_file
        self._born_at = datetime.fromtimestamp(generation + 1, UTC)  # a generation is a time in whole seconds
        self._known: tuple[object, str] = None, ""
        """The newest full backup and the keys with which it was read, and its history."""
        self.history = f"{identity}.{generation}"
        self.newest_name = ""

    def has_newest_backup(self) -> bool:
        """Return whether the newest full backup is of this history, and can be read with the present keys."""
        self.newest_name = "".join(self._place.names(datetime.now(UTC))[-1:])
        if (read := (self.newest_name, self._key_file and at_rest.keys_in(self._key_file)())) != self._known[0]:
            self._known = read, self.newest_name and read_history(self._place, self.newest_name, self._key_file)
        return self._known[1] == self.history

    def check_free(self, own: Segment | None) -> None:
        """Raise unless this history may write the newest full backup. own: its last segment."""
        place, since = self._place, own.at if own is not None else self._born_at
        others = {one: last for one in place.histories() if one != self.history and (last := place.last_segment(one))}
        if own is None and any(one and one.partition(".")[0] != self._identity for one in (*others, self._known[1])):
            raise ConfigError(f"{place.url} holds the backup of another cluster: restore it, or choose another URL")
        if any(last.at > since for last in others.values()):
            raise ConfigError(f"another copy of this cluster has saved to {place.url} meanwhile: choose another URL")
        if own is None and any(last.at > datetime.now(UTC) - QUIET for last in others.values()):
            raise StorageFailed(f"the cluster before this one may still save to {place.url}")


def read_history(place: BackupDirectory, name: str, key_file: str) -> str:
    """Return the history in the header of a full backup; "" if it is damaged, or does not fit the key."""
    with closing(place.read_in_pieces(name)) as stored:
        pieces, start = at_rest.unseal(stored, at_rest.keys_in(key_file), SEALED) if key_file else stored, b""
        with suppress(StorageCorrupt, at_rest.KeyMissing, DecodeError):
            for piece in pieces:
                start, at = start + piece, len(MAGIC) + HEAD.size
                if len(start) < at or not start.startswith(MAGIC):
                    break
                if len(start) >= at + (length := HEAD.unpack_from(start, len(MAGIC))[0]):
                    return history_of(pb.BackupHead.FromString(start[at : at + length]))
    return ""
