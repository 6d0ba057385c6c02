"""SimpleAdapter: what a node needs from the result of to_raft_app() to make snapshots, also within a user's wrapper.

A wrapper may hold its adapters anywhere. So the node does not search for them: an adapter announces itself when the
node's applier calls it, at the latest for its first command.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from weakref import ref


class SimpleAdapter(ABC):
    """A RaftApp that runs a SimpleRaftApp."""

    _is_announced = False
    _owner: SimpleAdapters | None = None
    """The adapters of the node that runs this adapter. None for an announced adapter means one of several nodes."""

    def _announce(self) -> None:
        """Add this adapter to those of the applier that is calling it, if any.

        A wrapper may pass the call to another thread or greenlet. The caller is then among the appliers that are
        loading a state.
        """
        present = present_adapters.get()
        if callers := [present] if present is not None else list(_loading):
            for adapters in callers:
                adapters.add(self)
            if self._owner not in callers:
                self._owner = callers[0] if len(callers) == 1 else None
            self._is_announced = True

    def _announce_if_unowned(self) -> None:
        """Like _announce(), for a method that a wrapper may also call outside the applier."""
        if self._owner is None:
            self._announce()

    @abstractmethod
    def _has_own_fold(self) -> bool:
        """Return whether the SimpleRaftApp overrides fold()."""

    @abstractmethod
    def _copy_for_fold(self, snapshot_index: int) -> AbstractContextManager[None]:
        """Copy the present state. Within the returned context, fold_snapshot() stores that copy for this index.

        Call it between two writes. A wrapper without copy_snapshot() needs this, because it can only fold.
        """

    @abstractmethod
    def _renew_copy(self, snapshot_index: int) -> None:
        """Copy the state again if a command has asked for a copy, and a wrapper has passed on more for that entry."""

    @abstractmethod
    def _has_stored(self, snapshot_index: int) -> bool:
        """Return whether the snapshot of this index is one of the SimpleRaftApp."""

    @abstractmethod
    def _has_snapshots_in_memory(self) -> bool:
        """Return whether this adapter has saved snapshots that the end of the process would lose."""

    @abstractmethod
    def _is_overwritten(self, snapshot_index: int) -> bool:
        """Return whether the repository has other bytes for this index than this adapter has saved there."""


class SimpleAdapters:
    """The adapters that hold the state of one node. Any thread may add and list them."""

    def __init__(self) -> None:
        self._references: set[ref[SimpleAdapter]] = set()

    def add(self, adapter: SimpleAdapter) -> None:
        self._references.add(ref(adapter, self._references.discard))

    def all(self) -> list[SimpleAdapter]:
        return [adapter for reference in self._references.copy() if (adapter := reference()) is not None]

    def owned(self) -> list[SimpleAdapter]:
        """Return those that certainly belong to this node, so that its applier may copy their states."""
        return [adapter for adapter in self.all() if adapter._owner is self]

    def without_own_fold(self) -> list[SimpleAdapter]:
        return [adapter for adapter in self.owned() if not adapter._has_own_fold()]

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Collect the adapters that announce themselves in any thread, while the app saves or installs a snapshot."""
        token = present_adapters.set(self)
        _loading.add(self)
        try:
            yield
        finally:
            _loading.discard(self)
            present_adapters.reset(token)


present_adapters: ContextVar[SimpleAdapters | None] = ContextVar("present_adapters", default=None)
"""The adapters of the applier that works in this thread or greenlet."""

_loading: set[SimpleAdapters] = set()
os.register_at_fork(after_in_child=_loading.clear)
