"""RateLimiter: so many in so much time, for all callers of a cluster together; and its state on the nodes."""

from __future__ import annotations

from typing import Any

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.objects.values import pack
from geraft.structures.handle import Handle, ask, checked_time, hashed
from geraft.structures.state import SECONDS_MAX, Frame, Structure, check_seconds, structure
from geraft.threads.waiters import Waiter


@structure
class LimiterState(Structure):
    kind = "rate limiter"
    items_in = "busy"

    def __init__(self) -> None:
        super().__init__()
        self.busy: dict[bytes, float] = {}
        """Until when each key has used up what it was given, in log time."""

    def is_empty(self) -> bool:
        return not self.busy

    def fall_due(self, frame: Frame, name: str, what: bytes) -> None:
        self.item_changes(what)
        del self.busy[what]


class LimiterCommands(Frame):
    """What a rate limiter can do."""

    @command
    def limiter_take(
        self, name: str, key: Any, amount: float, limit: float, seconds: float, wait_seconds: float = 0
    ) -> float:
        """Take so much of what there is, `limit` in `seconds`. Gives for how long the caller is to wait.

        If that would be more than wait_seconds nothing is taken, and the number is below 0: the time as well, negative.
        """
        for one in (amount, limit, seconds, wait_seconds):
            check_seconds(one)
        if not (limit and seconds) or amount > limit:
            raise Refused(f"{amount} at once are never free where there are {limit} in {seconds} s")
        held = self._find(LimiterState, name)
        now = self.context.elapsed_seconds
        what = pack(key)
        busy_until = now if held is None else max(held.busy.get(what, now), now)
        busy_until += amount * seconds / limit
        wait = max(busy_until - now - seconds, 0.0)
        if wait > wait_seconds:
            return -wait
        if busy_until > now:
            held = self._find_or_add(LimiterState, name)
            held.item_changes(what)
            held.busy[what] = busy_until
            self._fall_due_in(name, what, busy_until - now)
        return wait

    @query
    def limiter_left(self, name: str, key: Any, limit: float, seconds: float) -> float:
        """How much could be taken now without a wait."""
        held = self._find(LimiterState, name)
        now = self.context.elapsed_seconds
        busy = 0.0 if held is None else max(held.busy.get(pack(key), now) - now, 0.0)
        return max(limit * (1 - busy / seconds), 0.0) if seconds else 0.0


class RateLimiter(Handle[LimiterCommands]):
    """At most `limit` in `seconds`, whoever in the cluster asks.

        mails = store.rate_limiter("mails", limit=100, seconds=60)
        mails.acquire()              # blocks until it is allowed
        if mails.acquire(blocking=False, key=customer): ...

    What was not used is there at once: after a rest `limit` may come together, then one each seconds / limit (a token
    bucket, kept as the generic cell rate algorithm). key: each has a limit of its own.
    """

    kind = "rate limiter"

    def __init__(self, store: LimiterCommands, name: str, limit: float, seconds: float = 1.0) -> None:
        super().__init__(store, name)
        if not 0 < limit <= SECONDS_MAX:
            raise ValueError(f"limit must be above 0, not {limit!r}")
        self.limit = limit
        self.seconds = checked_time(seconds, "seconds")

    def acquire(
        self, amount: float = 1, *, blocking: bool = True, timeout: float | None = None, key: Any = None
    ) -> bool:
        """Block until so much is allowed; False at once if that would take longer than `timeout` seconds.

        Callers have their turns in the order in which they asked.
        """
        if not 0 <= amount <= self.limit:
            raise ValueError(f"{amount} at once are never allowed: the limit is {self.limit}")
        wait_seconds = (SECONDS_MAX if timeout is None else timeout) if blocking else 0
        parts = (self.name, hashed(key), amount, self.limit, self.seconds, max(wait_seconds, 0))
        wait = ask(self.store.limiter_take, *parts)
        if wait > 0:
            Waiter().wait(wait)
        return wait >= 0

    def left(self, key: Any = None) -> float:
        """How much is allowed at once just now."""
        return ask(self.store.limiter_left, self.name, hashed(key), self.limit, self.seconds)
