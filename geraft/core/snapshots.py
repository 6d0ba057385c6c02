"""The record of a snapshot beside the log; the app keeps the snapshot's bytes (Raft dissertation 5.1)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from geraft.core.entries import EntryId
from geraft.core.membership import Configuration


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The metadata of a snapshot, which a node needs to continue from that snapshot. The snapshot itself holds the
    app's state after last_entry.

    configuration: the cluster's members as of last_entry.
    configuration_index: the index of the entry that set these members.
    size_bytes, checksum: the size and the CRC-32 of the snapshot's bytes, which the app keeps.
    sessions: geraft's own replicated data at last_entry, such as client sessions, as an encoded ClusterState. Only the
    part of the node that applies entries decodes it.
    """

    last_entry: EntryId
    configuration: Configuration
    configuration_index: int
    size_bytes: int
    checksum: int
    sessions: bytes = field(default=b"", repr=False)

    @property
    def index(self) -> int:
        return self.last_entry.index


class Fetch(NamedTuple):
    """The snapshot that is being fetched, and the leader that provides it."""

    leader: str
    last_entry: EntryId
