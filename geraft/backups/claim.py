"""Claim: checks that a cluster may save its backup to a URL, and finds its own full backups among the files there.
This keeps different clusters, or a cluster and its restored copy, from mixing their backups.

A *history* is one generation of one cluster: each restore or recovery begins a new one (location.py). A URL belongs to
the last history that has segments there. A restore reads only that owner's files, or for an earlier moment those of the
owner at that time. Full backups of other histories count for nothing, whatever their names say.

A restored cluster takes the URL over if the original one has saved nothing for QUIET, and nothing since the restored
one began. Until then it saves nothing, so the moments before the takeover can't be restored. A running cluster that
pauses after an error looks like a stopped one, so a restored copy can take its URL. If the clock of the original
cluster was ahead, its files seem to be newer than the restored cluster, which then needs another URL.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from itertools import chain

from google.protobuf.message import DecodeError

from geraft.backups.location import BackupDirectory, history_of, order_of, time_in
from geraft.client.backups import HEAD, MAGIC, SEALED
from geraft.errors import ConfigError, StorageCorrupt, StorageFailed
from geraft.pb import geraft_pb2 as pb
from geraft.security import at_rest

QUIET = timedelta(seconds=60)
"""How long another history must have saved nothing before it counts as ended. An idle one saves more often."""


class Claim:
    """Ownership checks for a backup URL: whether a cluster may save there, and which full backups are its own.

    history: the identity and the generation of that cluster.

    All methods raise StorageFailed and ConfigError.
    """

    def __init__(self, place: BackupDirectory, history: str, key_file: str) -> None:
        self._place, self.history, self._key_file = place, history, key_file
        self._heads: dict[tuple[str | bytes, ...], tuple[pb.BackupHead | None, bool]] = {}
        """The results of _read_head, by the name of the full backup and the keys with which it was read."""

    def history_of(self, name: str) -> str:
        """Return the history of a full backup; "" if it has none, is damaged, or does not fit the key."""
        head, is_encrypted = self._read_head(name)
        return history_of(head) if head is not None and is_encrypted == bool(self._key_file) else ""

    def head_of(self, name: str) -> pb.BackupHead | None:
        """Return the header of a full backup as head_in does; None if it is damaged, or has another key."""
        return self._read_head(name)[0]

    def _read_head(self, name: str) -> tuple[pb.BackupHead | None, bool]:
        """Return the header, and whether the backup is encrypted."""
        keys = at_rest.keys_in(self._key_file)() if self._key_file else []
        if (name, *keys) not in self._heads:
            with closing(self._place.read_in_pieces(name)) as stored:
                first = next(stored, b"")
                is_encrypted = first.startswith(at_rest.MAGIC)
                pieces = chain([first], stored)
                head = head_in(at_rest.unseal(pieces, lambda: keys, SEALED) if is_encrypted and keys else pieces)
                self._heads[name, *keys] = head, is_encrypted
        return self._heads[name, *keys]

    def newest_of(self, names: Sequence[str]) -> str:
        """Return the last of the full backups that is not known to be of another history; "" if there is none."""
        return next((name for name in reversed(names) if self.history_of(name) in ("", self.history)), "")

    def find_full_backup(self) -> str:
        """Return the full backup from which a restore would start; "" if there is none that the keys can read."""
        name = self.newest_of(self._place.names(datetime.now(UTC)))
        return name if name and self.history_of(name) else ""

    def find_encrypted(self) -> str:
        """Return the newest full backup if it is encrypted; otherwise ""."""
        names = self._place.names(datetime.now(UTC))
        return names[-1] if names and self._read_head(names[-1])[1] else ""

    def check_key(self) -> None:
        """Raise if the writer has no key, and the newest full backup is encrypted."""
        if not self._key_file and (name := self.find_encrypted()):
            raise ConfigError(
                f"the newest full backup {self._place.url}/{name} is encrypted, but this process has no key: set"
                " BACKUP_KEY_FILE, or pass --key-file. To turn encryption off, choose another URL. If only that file is"
                " encrypted, move it away"
            )

    def check_free(self) -> None:
        """Raise unless this history owns the URL, or may take it over."""
        place, now = self._place, datetime.now(UTC)
        if (owner := place.owner()) == self.history:
            return
        if owner:
            last = place.last_segment(owner)
            saved_at = last.at if last is not None else datetime.fromtimestamp(0, UTC)
        elif names := place.names(now):  # scheduled backups
            owner, saved_at = self.history_of(names[-1]), time_in(names[-1])
        if owner in ("", self.history):
            return
        if owner.partition(".")[0] != self.history.partition(".")[0]:
            raise ConfigError(f"{place.url} holds the backup of another cluster: restore it, or choose another URL")
        born_at = datetime.fromtimestamp(order_of(self.history)[0] + 1, UTC)  # a generation is a time in whole seconds
        if order_of(owner) > order_of(self.history) or saved_at > born_at:
            raise ConfigError(f"another copy of this cluster has saved to {place.url} meanwhile: choose another URL")
        if saved_at > now - QUIET:
            raise StorageFailed(f"the cluster before this one may still save to {place.url}")


def history_in(pieces: Iterable[bytes]) -> str:
    """Return the history in the header of a full backup; "" if it can't be read."""
    head = head_in(pieces)
    return "" if head is None else history_of(head)


def head_in(pieces: Iterable[bytes]) -> pb.BackupHead | None:
    """Return the header of a full backup, without the sessions of clients, which may be large; None if unreadable."""
    start = b""
    with suppress(StorageCorrupt, at_rest.KeyMissing, DecodeError):
        for piece in pieces:
            start, at = start + piece, len(MAGIC) + HEAD.size
            if len(start) < at or not start.startswith(MAGIC):
                break
            if len(start) >= at + (length := HEAD.unpack_from(start, len(MAGIC))[0]):
                head = pb.BackupHead.FromString(start[at : at + length])
                table = pb.SessionTable.FromString(head.sessions)
                kept = pb.SessionTable(identity=table.identity, time=table.time, feature_level=table.feature_level)
                sessions = kept.SerializeToString()
                return pb.BackupHead(snapshot=head.snapshot, cluster_id=head.cluster_id, sessions=sessions)
    return None
