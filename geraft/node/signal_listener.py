"""SignalListener: passes the blinker signals of a node in another process to their receivers in this process."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import ref

from blinker import Signal

from geraft import signals
from geraft.calls.shared_signals import SHARED_SIGNALS
from geraft.common.logs import Logger
from geraft.errors import GeraftError, NodeStopped, NothingHappened
from geraft.node.receiver_check import ReceiverCheck
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.reports.retained_signals import STATE_SIGNALS, RetainedSignal
from geraft.threads.backends import ThreadBackend
from geraft.threads.native import fork_generation, native_lock
from geraft.threads.queues import CooperativeLock
from geraft.threads.waiters import sleep

log = Logger(__name__)

WAIT_SECONDS = 20.0
"""How long one request waits for new signals."""
PAUSE_SECONDS = 0.05
"""Pause between two requests, so that one request returns several signals of a busy node."""
RETRY_SECONDS = 0.25
"""Pause between requests while another process takes the node over."""
ERROR_PAUSE_SECONDS = 5.0
"""Pause after an error that may last, such as a rejected certificate."""
WITH_EXCEPTIONS = frozenset({signals.apply_failed, signals.snapshot_failed})


class SignalListener:
    """Requests signals from the process that runs the node, and passes them to the receivers in this process.

    The listener runs while this process has receivers and attached() is true. If the listener is garbage-collected, it
    stops after the current request. Each new receiver first gets the last signal of each kind in STATE_SIGNALS, even if
    it connects late.

    node: the sender that is passed to the receivers.
    ask: a function that returns the signals after a sequence number. If there are none, it waits for the given number
    of seconds.
    threads: the backend on whose threads the receivers are called, one at a time.
    """

    def __init__(
        self,
        node: Any,
        ask: Callable[[int, float], pb.ReadSignalsRep],
        attached: Callable[[], bool],
        threads: ThreadBackend,
    ) -> None:
        self._node = node
        self._ask = ask
        self._attached = attached
        self._threads = threads
        self._fork_generation = fork_generation()
        self._lock = native_lock()
        self._is_listening = False
        self._calling = CooperativeLock()
        self._last_signals: dict[Signal, RetainedSignal] = {}
        """The last signal of each kind in STATE_SIGNALS."""
        self._last_error = ""
        for signal in SHARED_SIGNALS.values():
            signal.receiver_connected.connect(self._receiver_connected)
        if getattr(node, "_role", "") == "spawn":
            self._receiver_check = ReceiverCheck(node._storage, ask, attached, threads)
        self._start_if_wanted()

    def _receiver_connected(self, signal: Signal, **_: object) -> None:
        """Handle a new receiver. Called on any thread; does not block."""
        self._start_if_wanted()
        if signal.is_muted:
            return
        if signal in self._last_signals and self._fork_generation == fork_generation() and self._attached():
            with suppress(NodeStopped):  # the interpreter is ending
                self._threads.start(partial(self._send_last_signal, signal), name="geraft late receiver")

    def _send_last_signal(self, signal: Signal) -> None:
        """Send the last signal of this kind to the receivers that have not got it."""
        with self._calling:
            retained = self._last_signals.get(signal)
            if retained is not None:
                for receiver in filter(retained.mark_delivered, signal.receivers_for(self._node)):
                    self._call(signal, receiver, retained.fields)

    def _start_if_wanted(self) -> None:
        """Start listening if there is any receiver. Called on any thread; does not block."""
        if self._fork_generation != fork_generation() or not self._is_wanted():
            return
        with self._lock:
            begins, self._is_listening = not self._is_listening, True
        if begins:
            try:
                self._threads.start(partial(_listen, ref(self)), name="geraft listener")
            except NodeStopped:  # the interpreter is ending
                self._is_listening = False

    def _is_wanted(self) -> bool:
        """Return whether any receiver needs the signals.

        Receivers that ignore nodes in other processes are not counted. Listening for them would be wasteful, because
        the node has to encode each commit for a listener.
        """
        return self._attached() and any(
            not getattr(receiver, "_geraft_ignores_attached", False)
            for signal in SHARED_SIGNALS.values()
            for receiver in signal.receivers_for(self._node)
        )

    def forward_new_signals(self, last: int) -> tuple[int, float] | None:
        """Request the signals after the sequence number `last`, and pass them to the receivers.

        Returns the sequence number of the last signal and the seconds to pause before the next request. Returns None if
        the listener should stop.
        """
        with self._lock:
            if not self._is_wanted():
                self._is_listening = False
                self._last_signals = {}
                return None
        try:
            answer = self._ask(last, WAIT_SECONDS)
            self._send(answer.signals)
        except NodeStopped, NothingHappened:
            return last, RETRY_SECONDS  # another process takes the node over
        except Exception as error:  # any error, as ending here would lose all later signals
            if str(error) != self._last_error:
                self._last_error = str(error)
                known = isinstance(error, GeraftError)
                log.warning("this process can't get signals of the node: %s", error, exc_info=None if known else error)
            return last, ERROR_PAUSE_SECONDS
        self._last_error = ""
        return answer.last, PAUSE_SECONDS

    def _send(self, received: Iterable[pb.Signal]) -> None:
        for one in received:
            signal: Any = SHARED_SIGNALS.get(one.name)  # None for a signal of a newer release
            if signal is None or not (signal.receivers or signal in STATE_SIGNALS):
                continue
            fields = json.loads(one.fields)
            if signal in WITH_EXCEPTIONS:
                fields["error"] = GeraftError(fields["error"])
            is_muted = signal._was_muted_at(one.monotonic_seconds) if one.monotonic_seconds else signal.is_muted
            if signal in STATE_SIGNALS:
                retained = RetainedSignal(signal, fields)
                if is_muted:
                    retained.skip_present_receivers()
                self._last_signals[signal] = retained
                self._send_last_signal(signal)
                continue
            if is_muted:
                continue
            with self._calling:
                for receiver in list(signal.receivers_for(self._node)):
                    self._call(signal, receiver, fields)

    def _call(self, signal: Signal, receiver: Callable[..., object], fields: dict[str, Any]) -> None:
        try:
            receiver(self._node, **fields)
        except NodeStopped:
            log.info("a receiver of the signal %s called a stopped node", getattr(signal, "name", signal))
        except Exception:
            log.exception("a receiver of the signal %s raised", getattr(signal, "name", signal))


def _listen(held: ref[SignalListener]) -> None:
    following: tuple[int, float] | None = (0, 0.0)
    while following is not None:
        last, pause_seconds = following
        sleep(pause_seconds)
        listener = held()
        following = listener.forward_new_signals(last) if listener is not None else None
        del listener
