"""SimpleAdapter: what a node needs from the result of to_raft_app() to make snapshots, also within a user's wrapper."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager

from geraft.common.app_base import apps_in


class SimpleAdapter(ABC):
    """A RaftApp that runs a SimpleRaftApp."""

    @abstractmethod
    def _copies_instead_of_folding(self) -> bool:
        """Return whether the app holds a state, and has no fold() of its own."""

    @abstractmethod
    def _copy_for_fold(self, snapshot_index: int) -> AbstractContextManager[None]:
        """Copy the present state. Within the returned context, fold_snapshot() stores that copy for this index.

        Call it between two writes. A wrapper without copy_snapshot() needs this, because it can only fold.
        """

    @abstractmethod
    def _has_stored(self, snapshot_index: int) -> bool:
        """Return whether the snapshot of this index is one of the SimpleRaftApp."""


def adapters_in(app: object) -> list[SimpleAdapter]:
    """Return the adapters among the app and the apps that it wraps."""
    return [one for one in apps_in(app) if isinstance(one, SimpleAdapter)]
