"""Signs of life between two processes. They replace the heartbeats of all quiescent groups (see
runtime/loop/quiescence.py)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from geraft.core.entries import EntryId
from geraft.errors import GeraftError
from geraft.threads.native import monotonic


class ProcessKeepalive:
    """Tracks the signs of life of another process, which arrive on one stream.

    Nodes may stay quiescent as long as signs of life arrive. When they stop arriving, all those nodes are woken. Any
    thread may call `seen` and `end`; the other methods run on the hub.

    post: runs a function on the hub soon.
    """

    def __init__(self, post: Callable[[Callable[[], None]], None], clock: Callable[[], float] = monotonic) -> None:
        self._post = post
        self._clock = clock
        self.seen_at = clock()
        self.ended = False
        self._quiescent: dict[Callable[[], None], float] = {}
        self._patience_seconds = 0.0

    def seen(self) -> None:
        """Note a sign of life."""
        self.seen_at = self._clock()

    def end(self) -> None:
        """Wake all nodes and reject further registrations, because the stream has ended."""
        self.ended = True
        try:
            self._post(self._wake_all)
        except GeraftError:
            pass  # the hub has ended, and with it all nodes

    def quiesce(self, wake: Callable[[], None], patience_seconds: float) -> bool:
        """Register a node's wake function. It is called when no sign of life arrived for patience_seconds, or the
        stream ended. Returns False if the stream has ended already."""
        if self.ended:
            return False
        if not self._quiescent or patience_seconds < self._patience_seconds:
            self._patience_seconds = patience_seconds
        self._quiescent[wake] = patience_seconds
        return True

    def leave(self, wake: Callable[[], None]) -> None:
        """Remove a registered function. Idempotent."""
        self._quiescent.pop(wake, None)

    @property
    def quiescent_count(self) -> int:
        return len(self._quiescent)

    def check(self, now: float) -> None:
        """Wake all nodes if the last sign of life is older than the shortest patience_seconds."""
        if self._quiescent and now - self.seen_at > self._patience_seconds:
            self._wake_all()

    def _wake_all(self) -> None:
        quiescent, self._quiescent = self._quiescent, {}
        for wake in quiescent:
            wake()


@dataclass(frozen=True, slots=True, kw_only=True)
class QuiesceOffer:
    """A leader's request that this node, its follower, stay quiescent while `keepalive` receives signs of life.

    An offer with the number 0 means that the leader itself is no longer quiescent.
    """

    sender: str
    term: int
    last_entry: EntryId
    number: int
    keepalive: ProcessKeepalive


@dataclass(frozen=True, slots=True, kw_only=True)
class QuiesceAnswer:
    """Whether a follower is quiescent, in answer to the offer with this number."""

    sender: str
    number: int
    quiescent: bool


QuiesceNote = QuiesceOffer | QuiesceAnswer
