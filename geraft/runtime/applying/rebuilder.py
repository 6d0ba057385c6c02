"""Rebuilder: takes back what a failed call has changed in a user's SimpleRaftApp (docs/internals/hazards.md, rule
55)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from geraft.app import DiskRaftApp, RaftApp
from geraft.common.no_ops import do_nothing
from geraft.replicated.adapters import adapters_in
from geraft.replicated.applied_time import AppliedTime
from geraft.runtime.applying.batches import BatchApplier
from geraft.runtime.applying.callbacks import NodeLinks
from geraft.runtime.applying.progress import Progress
from geraft.runtime.applying.read_gate import ReadGate
from geraft.runtime.applying.retries import Retrier
from geraft.threads.yield_timer import YieldTimer

POLL_SECONDS = 0.005


class _NoRetries(Retrier):
    """Passes each error on, because a failed replay has to begin again."""

    def __init__(self) -> None:
        pass

    def retry(self, called: str, call: Callable[[], Any], index: int, error: BaseException, **_: Any) -> Any:
        raise error


class Rebuilder:
    """Restores the state from the node's snapshot and log. Use it only on the applier's thread.

    make_batches: a function that takes the arguments of BatchApplier that differ between its uses.
    pause: a function that sleeps for so many seconds, and raises Stopped.
    """

    def __init__(
        self,
        app: RaftApp,
        links: NodeLinks,
        gate: ReadGate,
        make_batches: Callable[..., BatchApplier],
        pause: Callable[[float], None],
    ) -> None:
        self._app = app
        # A DiskRaftApp that wraps such an app takes back its changes by its own transactions.
        adapters = [] if isinstance(app, DiskRaftApp) else adapters_in(app)
        self._guards = [adapter.commands for adapter in adapters if adapter.commands]
        self._links = links
        self._gate = gate
        self._make_batches = make_batches
        self._pause = pause
        self._is_incomplete = self._opens_gate = False

    @property
    def is_needed(self) -> bool:
        """Whether the state may hold a part of a failed call, or of a rebuild."""
        return self._is_incomplete or any(guard.is_torn for guard in self._guards)

    def rebuild(self, last_index: int, time: AppliedTime | None) -> None:
        """Restore the state after last_index if that is needed. Raises Stopped, and the errors of the app and the disk.

        time: the log time that the app has received for the next entry; None if it has received none.
        """
        cluster = self._links.cluster
        if cluster is None or not self.is_needed:
            return
        if not self._is_incomplete:
            self._is_incomplete, self._opens_gate = True, not self._gate.is_closed
            self._gate.close()
        while cluster.committed_index() < last_index:  # the node applies entries before its store has them
            self._pause(POLL_SECONDS)
        yield_timer = YieldTimer()
        batches = self._make_batches(
            app_disk=None,
            progress=Progress(),
            retrier=_NoRetries(),
            links=NodeLinks(),
            disk_reserve=None,
            hash_checker=None,
            reply_checker=None,
            on_snapshot_request=do_nothing,
        )
        with ExitStack() as stack:
            snapshot = self._links.snapshots.checked_up_to(last_index, stack)
            index = snapshot.index if snapshot is not None else 0
            self._app.install_snapshot(index or None)
        batches.restore(snapshot.sessions if snapshot is not None else b"", index)
        while index < last_index:
            for batch in batches.load(index + 1, last_index):
                batches.apply(batch, None, yield_timer)
                index = batch.last_index
        if time is not None and batches.deadlines.wants_time and time.entry != batches.cluster_state.time.entry:
            batches.deadlines.pass_time(time, last_index + 1)
        self._is_incomplete = False
        if self._opens_gate:
            self._gate.open()
            self._links.events.state_rebuilt()
