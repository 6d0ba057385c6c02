"""DefaultsKeeper: stores the Defaults of a running node beside its log, and writes them to the log."""

from __future__ import annotations

from geraft.calls.requests import Call, CallKind
from geraft.common.logs import Logger
from geraft.objects.app_view import AppView
from geraft.objects.outcomes.entries import pack_defaults
from geraft.runtime.node_view import NodeView
from geraft.storage.defaults_record import write_defaults

log = Logger(__name__)

WRITE_SECONDS = 10.0


class DefaultsKeeper:
    """Create it once the start has accepted the class, so that a refused class leaves no default behind."""

    def __init__(self, node: NodeView, app: AppView, store_path: str, *, is_logging: bool) -> None:
        self._node, self._app, self._store_path = node, app, store_path
        self._call: Call | None = None
        app.defaults.on_change, app.defaults.is_logging = self._store, is_logging
        if app.defaults.given:
            self._store()

    def _store(self) -> None:
        try:
            write_defaults(self._store_path, self._app.defaults.given)
        except OSError as error:  # a full disk must not prevent the start
            log.warning("%s: only the log gets the defaults of added fields: %s", self._node.label, error)

    def propose(self) -> None:
        """Send the unlogged defaults to the leader, unless they are on their way. Any thread: a repeat is harmless."""
        app, last = self._app, self._call
        if not app.awaits_defaults:
            return
        entry = pack_defaults(app.owner, app.defaults.unlogged)
        if last is None or last.error is not None or last.message != entry:
            call = self._call = Call(CallKind.COMMIT, entry, deadline=self._node.loop.clock() + WRITE_SECONDS)
            call.is_call = False
            call.block_whole_thread()  # no greenlet waits for the answer
            self._node.loop.submit(call)
