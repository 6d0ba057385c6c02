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

    The registered nodes of this process may stay quiescent as long as signs of life arrive. When the signs stop, all
    these nodes are woken. Any thread may call `seen` and `end`; the other methods run on the hub.

    post: a function that schedules a callback on the hub.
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
        """Wake all nodes if the last sign of life is older than the shortest patience_seconds that any node has
        registered."""
        if self._quiescent and now - self.seen_at > self._patience_seconds:
            self._wake_all()

    def _wake_all(self) -> None:
        quiescent, self._quiescent = self._quiescent, {}
        for wake in quiescent:
            wake()


@dataclass(frozen=True, slots=True, kw_only=True)
class QuiesceOffer:
    """A leader's request that its follower, this node, become quiescent.

    The follower may stay quiescent as long as `keepalive` receives signs of life from the leader's process. An offer
    with the number 0 instead reports that the leader is no longer quiescent.
    """

    sender: str
    term: int
    last_entry: EntryId
    number: int
    keepalive: ProcessKeepalive


@dataclass(frozen=True, slots=True, kw_only=True)
class QuiesceAnswer:
    """A follower's answer to the QuiesceOffer with the same number: whether the follower is now quiescent."""

    sender: str
    number: int
    quiescent: bool


QuiesceNote = QuiesceOffer | QuiesceAnswer
