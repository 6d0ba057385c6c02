"""The record of a snapshot beside the log; the app keeps the snapshot's bytes (Raft dissertation 5.1)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from geraft.core.entries import EntryId
from geraft.core.membership import Configuration


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The record of a snapshot of the app's state after last_entry, with all that a node needs to continue from
    there.

    configuration: the configuration in force at last_entry.
    configuration_index: the index of the entry with that configuration.
    size_bytes, checksum: the size and the CRC-32 of the snapshot's bytes, which the app keeps.
    sessions: the encoded ClusterState at last_entry. Only the applier decodes it.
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
