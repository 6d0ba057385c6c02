"""RetainedSignal: the last signal of a kind that describes a state. A receiver that connects later still gets it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from blinker import Signal

from geraft import signals

STATE_SIGNALS = frozenset({signals.role_changed, signals.leader_changed, signals.configuration_changed})
"""Signals whose last occurrence describes the present state, in every process of a node's directory."""
RETAINED_SIGNALS = STATE_SIGNALS | {signals.leader_confirmed}
"""The same in the process that runs the node. leader_confirmed stands until leader_lost."""


class RetainedSignal:
    """A retained signal: the arguments of one sent signal, and the receivers that have got it.

    For one thread at a time.
    """

    def __init__(self, signal: Signal, fields: dict[str, Any]) -> None:
        self.fields = fields
        self._signal: Any = signal
        self._served: set[int] = set()

    def mark_delivered(self, receiver: Callable[..., object]) -> bool:
        """Return whether the receiver is to be called. That is true once for each time that it was newly connected."""
        number = self._signal._connection_number(receiver)
        is_new = number not in self._served
        self._served.add(number)
        return is_new

    def skip_present_receivers(self) -> None:
        """Keep the signal from the receivers that are connected now, because it is muted."""
        self._served.update(self._signal._numbers.copy().values())
