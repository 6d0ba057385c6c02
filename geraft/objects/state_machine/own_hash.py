"""OwnHash: calls the state_hash method of a replicated class. default_hash.py is for a class without one."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Any

from geraft.objects.snapshots import GradualStateHash
from geraft.objects.state_machine.live_object import LiveObject
from geraft.replicated.background_work import BackgroundWork


class HashPhase(Enum):
    UNUSED = auto()
    """The node has never requested the hash."""
    IDLE = auto()
    """The node compares hashes, and none is being computed."""
    COMPUTING = auto()
    """Another thread computes a hash beside commands."""


class OwnHash:
    """Computes the class's own hash of the live object. The caller of a method holds the object's lock."""

    def __init__(self, live: LiveObject) -> None:
        self._live = live
        self._state_hash: Callable[[Any, bool], bytes] | None = getattr(live.kind, "state_hash", None)
        self._phase = HashPhase.UNUSED

    @property
    def is_defined(self) -> bool:
        """Whether the class has a state_hash method."""
        return self._state_hash is not None

    @property
    def is_compared(self) -> bool:
        """Whether the node has ever requested the hash."""
        return self._phase is not HashPhase.UNUSED

    @property
    def is_computing(self) -> bool:
        return self._phase is HashPhase.COMPUTING

    def begin(self, anew: bool) -> bytes | Callable[[], bytes]:
        """Return the hash of the present state, or a function that computes it beside later commands.

        That function must be called without the lock. anew: see RaftApp.state_hash.
        """
        assert self._state_hash is not None
        if self._phase is HashPhase.UNUSED:
            self._phase = HashPhase.IDLE
        gradual: GradualStateHash | None = self._live.state._geraft_begin_hash(anew)
        if gradual is None:
            return self._state_hash(self._live.state, anew)
        self._phase = HashPhase.COMPUTING

        def complete() -> bytes:
            try:
                return gradual.complete(self._live.lock, BackgroundWork().pause_if_due)
            finally:
                self._phase = HashPhase.IDLE

        return complete

    def recompute_if_compared(self) -> None:
        """Compute the hash from the whole state, so that the next comparison detects changes outside of commands."""
        if self._state_hash is not None and self.is_compared:
            self._state_hash(self._live.state, True)

    def try_hash(self, state: Any) -> bytes | None:
        """Return the hash of the state for a digest; None if there is none, or if another thread is computing one."""
        if self._state_hash is not None and not self.is_computing:
            with suppress(Exception):  # the next state check reports it
                return self._state_hash(state, False)
        return None
