"""Lists the functions that are connected to a signal, by their qualified names. A process compares its list with that
of the node process, to warn about receivers that are never called (node/receiver_check.py)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from functools import partial
from weakref import ref

from blinker import Signal


class Relay(ABC):
    """An object with a method that receives a signal, and passes it on to receivers of its own."""

    group: object = None
    """Relays of one group are called one after the other, even if one of them is slow."""

    @abstractmethod
    def final_receivers(self) -> Iterable[object]:
        """Return these receivers, or weak references to them."""


def receiver_names(signal: Signal) -> set[str]:
    """Return the names of the signal's receivers in this process, such as "shop.jobs.begin". Any thread."""
    names: set[str] = set()
    for receiver in _alive(signal.receivers.copy().values()):
        owner = getattr(receiver, "__self__", None)
        final = _alive(owner.final_receivers()) if isinstance(owner, Relay) else [receiver]
        names.update(map(_name_of, final))
    return names


def _alive(receivers: Iterable[object]) -> list[object]:
    resolved = [one() if isinstance(one, ref) else one for one in receivers]
    return [one for one in resolved if one is not None]


def _name_of(receiver: object) -> str:
    if isinstance(receiver, partial):
        return _name_of(receiver.func)
    kind = type(receiver)
    return f"{getattr(receiver, '__module__', kind.__module__)}.{getattr(receiver, '__qualname__', kind.__qualname__)}"
