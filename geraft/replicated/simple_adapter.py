"""SimpleAdapter: the interface through which a node makes snapshots of a SimpleRaftApp. The adapter that to_raft_app()
returns implements it, and may itself be wrapped in a RaftApp of the user.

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

from geraft.errors import ConfigError


class NodeUnknown(ConfigError):
    """An adapter can't fold, because no node has known that it must copy this adapter's state.

    The error reaches the node that has asked for the fold, which thereby learns that the adapter is its own.
    """

    adapter: SimpleAdapter


class SimpleAdapter(ABC):
    """A RaftApp that runs a SimpleRaftApp."""

    _nodes: tuple[SimpleAdapters, ...] = ()
    """The adapters of the node that runs this adapter. There are several as long as that node is uncertain."""

    _last_memory_read: int | None = None
    """The index of the last snapshot that was opened in memory."""

    _may_lose_snapshots = False
    """Whether a node has recorded snapshots that may exist only in the memory of this adapter."""

    def _announce(self) -> None:
        """Add this adapter to those of the applier that is calling it, if any.

        A wrapper may pass the call to another thread or greenlet. The caller is then among the appliers that are
        loading a state.
        """
        present = present_adapters.get()
        if callers := (present,) if present is not None else tuple(_loading):
            self._belong_to(tuple(caller for caller in callers if caller in self._nodes) or callers)

    def _announce_if_unowned(self) -> None:
        """Like _announce(), for a method that a wrapper may also call outside the applier."""
        if len(self._nodes) != 1:
            self._announce()

    def _belong_to(self, nodes: tuple[SimpleAdapters, ...]) -> None:
        for adapters in nodes:
            adapters.add(self)
        if len(nodes) == 1 < len(self._nodes):
            nodes[0].adopted_count += 1
        self._nodes = nodes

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
    def _has_in_memory(self, snapshot_index: int) -> bool:
        """Return whether this adapter has a snapshot of this index that the end of the process would lose."""

    @abstractmethod
    def _count_memory_reads(self, snapshot_index: int) -> int:
        """Return how often such a snapshot has been opened."""

    @abstractmethod
    def _saved_hash(self, snapshot_index: int) -> bytes | None:
        """Return the hash of the bytes that this adapter has saved within a wrapper; None if it has saved none."""

    @abstractmethod
    def _is_overwritten(self, snapshot_index: int) -> bool:
        """Return whether the repository has another adapter's snapshot instead, which holds another state. Blocks."""


class SimpleAdapters:
    """The adapters that hold the state of one node. Any thread may add and list them.

    app: the node's app, which is an adapter or may wrap some.
    adopted_count: the number of adapters whose node was uncertain, and has turned out to be this one.
    """

    def __init__(self, app: object = None) -> None:
        self.are_wrapped = not isinstance(app, SimpleAdapter)
        self.adopted_count = 0
        self._references: set[ref[SimpleAdapter]] = set()

    def add(self, adapter: SimpleAdapter) -> None:
        self._references.add(ref(adapter, self._references.discard))

    def all(self) -> list[SimpleAdapter]:
        adapters = (reference() for reference in self._references.copy())
        return [adapter for adapter in adapters if adapter is not None and self in adapter._nodes]

    def owned(self) -> list[SimpleAdapter]:
        """Return those that certainly belong to this node, so that its applier may copy their states."""
        return [adapter for adapter in self.all() if len(adapter._nodes) == 1]

    def without_own_fold(self) -> list[SimpleAdapter]:
        return [adapter for adapter in self.owned() if not adapter._has_own_fold()]

    def adopt_from(self, error: BaseException) -> None:
        """If NodeUnknown has made this node's fold fail, take its adapter for this node's own."""
        for cause in (error, error.__cause__, error.__context__):
            if isinstance(cause, NodeUnknown):
                cause.adapter._belong_to((self,))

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
"""The adapters of the node that applies entries or checks a new snapshot in this thread or greenlet."""

_loading: set[SimpleAdapters] = set()
os.register_at_fork(after_in_child=_loading.clear)
