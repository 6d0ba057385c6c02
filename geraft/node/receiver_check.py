"""ReceiverCheck: warns about receivers that are never called, because the node has a process of its own."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress

from geraft.calls.shared_signals import LIST_RECEIVERS, NODE_PROCESS_SIGNALS
from geraft.common.logs import Logger
from geraft.errors import GeraftError, NodeStopped
from geraft.node.candidates import read_candidates
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.reports.receiver_names import receiver_names
from geraft.storage.disk import DiskStorage
from geraft.threads.backends import ThreadBackend
from geraft.threads.native import fork_generation, monotonic, native_lock
from geraft.threads.waiters import sleep

log = Logger(__name__)

PAUSE_SECONDS = 0.5
DEPLOY_SECONDS = 60.0
"""How long the check waits for a node process with the code of this process, as during a deploy."""
OWN_MODULES = ("geraft.", "geraft_audit.", "geraft_otel.", "geraft_prometheus.")


class ReceiverCheck:
    """Compares the receivers of a process with the role "spawn" to those of the node process, in the background.

    The arguments after the node's store are those of SignalListener.
    """

    def __init__(
        self,
        storage: DiskStorage,
        ask: Callable[[int, float], pb.ReadSignalsRep],
        attached: Callable[[], bool],
        threads: ThreadBackend,
    ) -> None:
        self._storage = storage
        self._ask = ask
        self._attached = attached
        self._threads = threads
        self._fork_generation = fork_generation()
        self._lock = native_lock()
        self._seen: set[tuple[str, str]] = set()
        """The names of the signal and the receiver, for each receiver whose check has begun."""
        for signal in NODE_PROCESS_SIGNALS:
            signal.receiver_connected.connect(self._check_new_receivers)
        self._check_new_receivers()

    def _check_new_receivers(self, *_: object, **__: object) -> None:
        """Called on any thread; does not block."""
        if self._fork_generation != fork_generation() or not self._attached():
            return
        connected = {
            (signal.name, name)
            for signal in NODE_PROCESS_SIGNALS
            for name in receiver_names(signal)
            if not name.startswith(OWN_MODULES)
        }
        with self._lock:
            new = connected - self._seen
            self._seen |= new
        if new:
            with suppress(NodeStopped):  # the interpreter is ending
                self._threads.start(lambda: self._check(new), name="geraft receiver check")

    def _check(self, receivers: set[tuple[str, str]]) -> None:
        called = self._receivers_of_node()
        for signal, name in sorted(receivers):
            if signal in called and name not in called[signal]:
                log.warning(
                    'the receiver %s of the signal %s is never called: with the role "spawn", only the node\'s own'
                    " process gets that signal. Connect the receiver in a plugin (`geraft new-plugin`), or run work"
                    " for one process at a time with store.election(NAME).run(work): see docs/toolkit/signals.md",
                    name,
                    signal,
                )

    def _receivers_of_node(self) -> dict[str, list[str]]:
        """Return the names of the node's receivers by signal; {} if it does not answer in time."""
        deadline = monotonic() + DEPLOY_SECONDS
        is_late = False
        while self._attached() and not is_late:
            is_late = monotonic() > deadline
            if is_late or self._is_user_of_node_process():
                with suppress(GeraftError):
                    return {one.name: json.loads(one.fields) for one in self._ask(LIST_RECEIVERS, 0.0).signals}
            sleep(PAUSE_SECONDS)
        return {}

    def _is_user_of_node_process(self) -> bool:
        users = [token for process in read_candidates(self._storage) for token in process.users]
        return any(token.startswith(f"{os.getpid()}-") for token in users)
