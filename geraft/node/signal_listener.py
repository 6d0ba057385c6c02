"""Listener: the signals of a node that another process runs, for receivers in this one."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any
from weakref import ref

from blinker import Signal

from geraft import signals
from geraft.common.logs import Logger
from geraft.errors import GeraftError, NodeStopped, NothingHappened
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.told import PASSED_ON
from geraft.threads.backends import Threads
from geraft.threads.native import fork_generation, native_lock
from geraft.transport.grpc_mode import sleep

log = Logger(__name__)

WAIT_SECONDS = 20.0
"""So long one question waits for news."""
PAUSE_SECONDS = 0.05
"""Between two questions, so that one has more of a busy node's signals."""
RETRY_SECONDS = 0.25
"""How often to look for the process that runs the node next."""
WITH_EXCEPTIONS = frozenset({signals.apply_failed, signals.snapshot_failed})


class Listener:
    """Asks the process that runs the node what it tells, as long as anybody here receives signals and attached() holds.

    It ends as well when nobody holds the listener any more, which is seen after a question.

    node: the sender that receivers get. ask: what was told after a number; waits for it. threads: for the receivers.
    """

    def __init__(
        self,
        node: object,
        ask: Callable[[int, float], pb.ReadSignalsRep],
        attached: Callable[[], bool],
        threads: Threads,
    ) -> None:
        self._node = node
        self._ask = ask
        self._attached = attached
        self._threads = threads
        self._forks = fork_generation()
        self._lock = native_lock()
        self._listens = False
        for signal in PASSED_ON.values():
            signal.receiver_connected.connect(self._begin)
        self._begin()

    def _begin(self, *_: object, **__: object) -> None:
        """Listen if there is anybody to tell. Any thread; never blocks."""
        if self._forks != fork_generation() or not self._wanted():
            return
        with self._lock:
            begins, self._listens = not self._listens, True
        if begins:
            self._threads.start(partial(_listen, ref(self)), name="geraft listener")

    def _wanted(self) -> bool:
        return self._attached() and any(signal.receivers for signal in PASSED_ON.values())

    def hear(self, last: int) -> tuple[int, float] | None:
        """Tell what came after that number; gives the last number and when to ask again, None if that is over."""
        with self._lock:
            if not self._wanted():
                self._listens = False
                return None
        try:
            answer = self._ask(last, WAIT_SECONDS)
        except (NodeStopped, NothingHappened):
            return last, RETRY_SECONDS  # another process takes the node over
        except GeraftError as error:
            log.warning("signals of the node are not heard in this process any more: %s", error)
            return None
        self._tell(answer.signals)
        return answer.last, PAUSE_SECONDS

    def _tell(self, told: Iterable[pb.Signal]) -> None:
        for one in told:
            signal = PASSED_ON.get(one.name)  # None: it is one of a newer release
            if signal is not None and signal.receivers:
                fields = json.loads(one.fields)
                if signal in WITH_EXCEPTIONS:
                    fields["error"] = GeraftError(fields["error"])
                self._call(signal, fields)

    def _call(self, signal: Signal, fields: dict[str, Any]) -> None:
        for receiver in list(signal.receivers_for(self._node)):
            try:
                receiver(self._node, **fields)
            except Exception:
                log.exception("a receiver of the signal %s raised", getattr(signal, "name", signal))


def _listen(held: ref[Listener]) -> None:
    heard: tuple[int, float] | None = (0, 0.0)
    while heard is not None:
        last, pause_seconds = heard
        sleep(pause_seconds)
        listener = held()
        heard = listener.hear(last) if listener is not None else None
        del listener
