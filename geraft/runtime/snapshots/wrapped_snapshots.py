"""WrappedSnapshots: tries whether a restart would keep a new snapshot of a wrapper around to_raft_app().

An app within a user's wrapper has a snapshot only in memory if keep_beside() has not reached it, or if another app has
taken its place in a shared directory. The wrapper may have stored the snapshot by itself, so the node makes a trial: it
takes the snapshot out of that memory, and asks the wrapper for it again (docs/hazards.md, rule 44).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from geraft.app import RaftApp
from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.replicated.simple_adapter import SimpleAdapter, SimpleAdapters, present_adapters
from geraft.runtime.snapshots.snapshot_measure import measure
from geraft.storage.base import RaftStorage

log = Logger(__name__)

ADVICE = (
    "Give each app within it a directory of its own, with to_raft_app(app, FileRepository(directory)). For a single"
    " app, it is enough to pass keep_beside() on. If the wrapper stores its snapshots durably by itself, set"
    " durable_snapshots = True in its class instead"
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
        self._is_watched = storage.durable and not isinstance(app, SimpleAdapter)
        self.keeps_log = False
        self._has_warned = False

    @contextmanager
    def checking(self, index: int) -> Iterator[None]:
        """Call check() after the first read of a new snapshot, during which a wrapper may still store it."""
        token = present_adapters.set(self._adapters) if self._is_watched else None
        try:
            yield  # an adapter that the wrapper has created in another thread announces itself now
        finally:
            if token is not None:
                present_adapters.reset(token)
        self.check(index)

    def check(self, index: int) -> None:
        """Check a snapshot that is about to be recorded. Raises ConfigError if apps have lost parts of it."""
        adapters = self._adapters.all() if self._is_watched else []
        if displaced := [adapter for adapter in adapters if adapter._is_displaced(index)]:
            self._check_shared_place(index, displaced)
        self.check_memory(index)

    def check_memory(self, index: int) -> None:
        """Keep the log if the wrapper needs an app without a durable repository to provide the snapshot."""
        if not self._is_watched or self.keeps_log:
            return
        unplaced = [adapter for adapter in self._adapters.all() if adapter._may_lose(index)]
        if not unplaced or _declares_durable_snapshots(self._app):
            return
        if self._is_provided_without(unplaced, index, measure(self._app.open_snapshot(index))):
            self._warn_of_cache()
            return
        self.keeps_log = True
        log.warning(
            "%s has its snapshots only in memory, so the node keeps its whole log, and can't restart from a restored or"
            " fetched snapshot. %s",
            type(self._app).__name__,
            ADVICE,
        )

    def _check_shared_place(self, index: int, displaced: Sequence[SimpleAdapter]) -> None:
        """Leave those bytes in the shared place with which the wrapper can provide its snapshot.

        A wrapper may need only one of its apps, for example if it runs a second implementation for comparison.
        """
        expected = measure(self._app.open_snapshot(index))
        if self._is_provided_without(displaced, index, expected):
            self._warn_of_cache()
            return
        for adapter in displaced:
            adapter._store_displaced(index)
            if self._is_provided_without(displaced, index, expected):
                return
        raise ConfigError(
            f"the apps within {type(self._app).__name__} overwrite each other's snapshots, so a restart would lose the"
            " state: give each app a directory of its own, with to_raft_app(app, FileRepository(directory))"
        )

    def _is_provided_without(self, adapters: Sequence[SimpleAdapter], index: int, expected: tuple[int, int]) -> bool:
        """Return whether the wrapper provides the snapshot while the adapters lack it in their memory.

        expected: the size and the checksum of the snapshot.
        """
        with ExitStack() as stack:
            for adapter in adapters:
                stack.enter_context(adapter._without_memory_of(index))
            with suppress(Exception):  # a user's wrapper may raise anything for a missing snapshot
                return measure(self._app.open_snapshot(index)) == expected
        return False

    def _warn_of_cache(self) -> None:
        """Warn once that the trial proves little, because a cache of the wrapper passes it too."""
        if not self._has_warned and not _declares_durable_snapshots(self._app):
            self._has_warned = True
            log.warning(
                "an app within %s has its snapshots only in memory, so the node relies on that wrapper to store them."
                " %s",
                type(self._app).__name__,
                ADVICE,
            )


def _declares_durable_snapshots(app: RaftApp) -> bool:
    """Return whether the wrapper itself sets durable_snapshots to True, instead of inheriting or forwarding it."""
    owners = (app, *(kind for kind in type(app).__mro__ if kind is not RaftApp))
    return any(vars(owner).get("durable_snapshots") is True for owner in owners)
