"""SimpleAdapter: what a node needs from the result of to_raft_app() to make snapshots, also within a user's wrapper.

A wrapper may hold its adapters anywhere. So the node does not search for them: an adapter announces itself when the
node's applier first changes its state.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from weakref import ref


class SimpleAdapter(ABC):
    """A RaftApp that runs a SimpleRaftApp."""

    _is_announced = False

    def _announce(self) -> None:
        """Add this adapter to those of the applier that is calling it, if any."""
        if (adapters := present_adapters.get()) is not None:
            adapters.add(self)
            self._is_announced = True

    def _note_repository_use(self) -> None:
        if (adapters := _repository_users.get()) is not None:
            adapters.add(self)

    @abstractmethod
    def _has_own_fold(self) -> bool:
        """Return whether the SimpleRaftApp overrides fold()."""

    @abstractmethod
    def _copy_for_fold(self, snapshot_index: int) -> AbstractContextManager[None]:
        """Copy the present state. Within the returned context, fold_snapshot() stores that copy for this index.

        Call it between two writes. A wrapper without copy_snapshot() needs this, because it can only fold.
        """

    @abstractmethod
    def _has_stored(self, snapshot_index: int) -> bool:
        """Return whether the snapshot of this index is one of the SimpleRaftApp."""

    @abstractmethod
    def _stores_in_memory(self) -> bool:
        """Return whether the end of the process loses the snapshots."""

    @abstractmethod
    def _is_overwritten(self, snapshot_index: int) -> bool:
        """Return whether the repository has other bytes for this index than this adapter has saved there."""


class SimpleAdapters:
    """The adapters that hold the state of one node. The applier adds them, and any thread may list them."""

    def __init__(self) -> None:
        self._references: tuple[ref[SimpleAdapter], ...] = ()

    def add(self, adapter: SimpleAdapter) -> None:
        self._references = tuple(map(ref, {*self.all(), adapter}))

    def all(self) -> list[SimpleAdapter]:
        return [adapter for reference in self._references if (adapter := reference()) is not None]

    def without_own_fold(self) -> list[SimpleAdapter]:
        return [adapter for adapter in self.all() if not adapter._has_own_fold()]


present_adapters: ContextVar[SimpleAdapters | None] = ContextVar("present_adapters", default=None)
"""The adapters of the applier that works in this thread or greenlet."""

_repository_users: ContextVar[set[SimpleAdapter] | None] = ContextVar("repository_users", default=None)


@contextmanager
def watch_repositories() -> Iterator[set[SimpleAdapter]]:
    """Collect the adapters that use their snapshot repositories in this context, in this thread or greenlet."""
    adapters: set[SimpleAdapter] = set()
    token = _repository_users.set(adapters)
    try:
        yield adapters
    finally:
        _repository_users.reset(token)


@contextmanager
def collect_adapters() -> Iterator[SimpleAdapters]:
    """Collect the adapters that announce themselves in this context, for a program that runs an app without a node."""
    adapters = SimpleAdapters()
    token = present_adapters.set(adapters)
    try:
        yield adapters
    finally:
        present_adapters.reset(token)
