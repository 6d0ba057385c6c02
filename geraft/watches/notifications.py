"""How callers wait for their turn or for a change: they look again with growing pauses, at once if there is news.

News reaches those whose process runs a node: its state says that something has changed, and they need not wait out
their pause. For everybody else the pauses alone must do. News changes nothing, so it may come too often or never.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, TypeVar

from geraft.errors import NodeStopped, NothingHappened

if TYPE_CHECKING:
    from geraft.threads.waiters import Waiter

T = TypeVar("T")

PAUSE_SECONDS = 0.005
PAUSE_SECONDS_MAX = 0.25
"""Between two looks: from, growing, to."""

_waiting: dict[Hashable, list[Waiter]] = {}


def tell(what: Hashable) -> None:
    """Let those look again who wait for this. For commands: any thread, never blocks, costs nothing if nobody waits."""
    if what in _waiting:
        waiters = _waiting.pop(what, [])
        from geraft.threads.waiters import finish

        finish(waiters, [None] * len(waiters))


def wait_for(look: Callable[[], T | None], what: Hashable, deadline: float | None) -> T | None:
    """What look() gives once that is something; None if nothing came until the deadline (None: there is none).

    what: of which tell would tell. Blocks the calling thread, or greenlet. While the cluster can't be asked it goes on;
    what else look raises comes out.
    """
    from geraft.threads.native import monotonic
    from geraft.threads.waiters import Waiter

    pause_seconds = PAUSE_SECONDS
    while True:
        waiter = Waiter()
        _waiting.setdefault(what, []).append(waiter)  # before the look, or what changes just after it would be missed
        try:
            try:
                found = look()
            except NodeStopped:
                raise
            except NothingHappened:
                found = None
            if found is not None:
                return found
            if deadline is not None:
                left_seconds = deadline - monotonic()
                if left_seconds <= 0:
                    return None
                pause_seconds = min(pause_seconds, left_seconds)
            waiter.wait(pause_seconds)
        finally:
            others = _waiting.get(what)
            if others is not None and waiter in others:
                others.remove(waiter)
                if not others:
                    _waiting.pop(what, None)
        pause_seconds = min(pause_seconds * 1.5, PAUSE_SECONDS_MAX)
