"""A data directory of a listed machine, and the commands that fill or change one."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from geraft.core.entries import EntryBatch, EntryId, EntryKind
from geraft.core.membership import Configuration, initial_configuration, restored_cluster_id
from geraft.core.snapshots import Snapshot
from geraft.replicated.cluster_state import ClusterState, restored_cluster_state
from geraft.replicated.encoding import time_in_session_table
from geraft.storage.base import Identity, StoredState, new_store_id
from geraft.storage.memory import MemoryStorage

sys.path.append(str(Path(__file__).parent.parent / "helpers"))  # for a run without pytest
from virtual_server import VirtualServer


class Backup(NamedTuple):
    """sessions: the encoded ClusterState after the entry at index."""

    cluster_id: str
    index: int
    sessions: bytes

    @property
    def identity(self) -> str:
        return ClusterState.decode(self.sessions).identity


class Directory:
    """An empty directory. Each batch of its log has one entry.

    is_image: whether its store has also run in another directory, so that it may lack votes and entries.
    used_at: the time at which it was last mounted, or got its first entry.
    fork: a unique name, if it is an older image that has led as the only voter without a way to learn that it is older.
    """

    def __init__(self) -> None:
        self.server = VirtualServer("", "", [])
        self.storage = self.server.storage = MemoryStorage()
        self.storage.path, self.storage.durable = "log", True
        self.is_image = False
        self.used_at = 0.0
        self.fork = ""

    @property
    def state(self) -> StoredState:
        return self.storage.state

    @property
    def batches(self) -> tuple[EntryBatch, ...]:
        return self.storage.image()[1]

    @property
    def store_id(self) -> str:
        return self.state.identity.store_id if self.state.identity else ""

    @property
    def cluster_id(self) -> str:
        return self.state.identity.cluster_id if self.state.identity else ""

    @property
    def node_id(self) -> str:
        return self.state.identity.node_id if self.state.identity else ""

    @property
    def configuration(self) -> Configuration:
        return self.state.configurations[-1][1] if self.state.configurations else Configuration(voters=())

    @property
    def origin(self) -> tuple[int, str]:
        """The index of the first entry that no other founding or restore has, and a name derived from it and from the
        cluster id; (0, "") if the log has no such entry. Unlike a birth, it needs no decision of geraft."""
        state = self.state
        for batch in self.batches:
            if state.base.index or batch.kind is EntryKind.LEVEL:
                return batch.first_index, f"{self.cluster_id}/{batch.time.wall_us % 10**10}{self.fork}"
        return 0, ""

    def image(self) -> Directory:
        copy = Directory()
        copy.storage.put_back(self.storage.image())
        copy.server.is_newcomer, copy.fork, copy.is_image = self.server.is_newcomer, self.fork, True
        return copy

    # The interface of NewcomerMark.

    def set(self) -> None:
        self.server.is_newcomer = True

    def clear(self) -> None:
        self.server.is_newcomer = False


def restored(backup: Backup, id: str, voters: Mapping[str, str]) -> Directory:
    """Return the directory that geraft restore makes."""
    directory = Directory()
    cluster_id = restored_cluster_id(voters, "", f"{backup.cluster_id} at {backup.index}")
    snapshot = Snapshot(
        last_entry=EntryId(1, backup.index),
        configuration=initial_configuration(voters),
        configuration_index=backup.index,
        size_bytes=0,
        checksum=0,
        sessions=restored_cluster_state(time_in_session_table(backup.sessions), backup.sessions),
    )
    directory.storage.open()
    directory.storage.initialise(Identity(cluster_id, id, new_store_id("")), [])
    directory.storage.reset(snapshot)
    directory.storage.close()
    return directory
