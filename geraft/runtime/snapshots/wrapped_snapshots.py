"""WrappedSnapshots: checks that a new snapshot would survive a restart, before it may replace the log. The check is for
a user's RaftApp that wraps one or more SimpleRaftApps, each converted with to_raft_app().

An app within a user's wrapper has its snapshots only in memory if keep_beside() has not reached it. Several apps
overwrite each other's snapshots if they share a place. In both cases the node keeps its log, unless the wrapper stores
the snapshots by itself (docs/internals/hazards.md, rule 44).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from geraft.app import RaftApp
from geraft.common.app_base import apps_in
from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.replicated.simple_adapter import SimpleAdapter, SimpleAdapters, present_adapters
from geraft.storage.base import RaftStorage

log = Logger(__name__)

MEMORY_ADVICE = (
    "If the wrapper stores its snapshots durably by itself, set durable_snapshots = True in its class. Otherwise pass"
    " keep_beside() on to the app, or give each app a directory with to_raft_app(app, FileRepository(directory))"
)


class WrappedSnapshots:
    """Checks the snapshots of a wrapper. Any thread may use it, but only one per index. The methods block.

    storage: the node's log store.
    adapters: the adapters that hold the app's state.
    keeps_log: whether a restart may lose new snapshots, so that the log and the earlier snapshots must stay.
    """

    def __init__(self, app: RaftApp, storage: RaftStorage, adapters: SimpleAdapters) -> None:
        self._app = app
        self._adapters = adapters
        # An adapter is no wrapper, so place_snapshots() has checked its repository.
        self._watches_memory = storage.durable and adapters.are_wrapped
        self.keeps_log = False
        self._warnings: set[str] = set()

    def note_start(self, index: int) -> None:
        """Note that the node has started from this snapshot, which is the trial of a wrapper that stores by itself."""
        adapters = self._watched()
        # An earlier node of this process may have left the snapshot in memory.
        self._keep_log_for([adapter for adapter in adapters if adapter._may_lose_snapshots])
        if adapters and not self.keeps_log and all(adapter._last_memory_read == index for adapter in adapters):
            self._watches_memory = False

    @contextmanager
    def checking(self, index: int) -> Iterator[None]:
        """Surround the first read of a snapshot that the app has made, and check it afterwards. Raises as `check`."""
        counts = {adapter: adapter._count_memory_reads(index) for adapter in self._watched()}
        token = present_adapters.set(self._adapters) if self._watches_memory else None
        try:
            yield  # an adapter that the wrapper has created in another thread announces itself now
        finally:  # also after an error, because a cache of the wrapper may answer the next attempt
            if token is not None:
                present_adapters.reset(token)
            self._keep_log_for([one for one in self._watched() if one._count_memory_reads(index) > counts.get(one, 0)])
        self.check(index)

    def check(self, index: int) -> None:
        """Check a snapshot that is about to be recorded. Raises ConfigError if a part of it is overwritten."""
        if any(adapter._is_overwritten(index) for adapter in self._undeclared()):
            raise ConfigError(
                f"the apps within {type(self._app).__name__} overwrite each other's snapshots: give each app a"
                " directory of its own, with to_raft_app(app, FileRepository(directory)), and copy any existing"
                " snapshot files into each"
            )
        if not self.keeps_log and any(adapter._has_in_memory(index) for adapter in self._watched()):
            self._warn_once(
                "an app within %s has its snapshots only in memory, so the node relies on that wrapper to store them"
            )

    def _undeclared(self) -> list[SimpleAdapter]:
        """Return the adapters for whose snapshots no wrapper declares that it stores them."""
        if _declares_durable(self._app):
            return []
        declared = [held for app in apps_in(self._app) if _declares_durable(app) for held in apps_in(app)]
        return [adapter for adapter in self._adapters.all() if not any(adapter is held for held in declared)]

    def _watched(self) -> list[SimpleAdapter]:
        return self._undeclared() if self._watches_memory else []

    def _keep_log_for(self, adapters: Sequence[SimpleAdapter]) -> None:
        for adapter in adapters:
            adapter._may_lose_snapshots = True
            self.keeps_log = True
            self._warn_once("%s has its snapshots only in memory, so the node keeps its whole log")

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning(f"{message}. %s", type(self._app).__name__, MEMORY_ADVICE)


def _declares_durable(app: RaftApp) -> bool:
    """Return whether the app's class sets durable_snapshots to True, instead of inheriting or forwarding it."""
    kinds = (kind for kind in type(app).__mro__ if kind is not RaftApp)
    return any(vars(kind).get("durable_snapshots") is True for kind in kinds)
