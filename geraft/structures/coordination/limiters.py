"""RateLimiter: a rate limit shared by all callers of a cluster; and its state on the nodes."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.objects.values import Malformed, has_dataclass, pack, unpack
from geraft.structures.base.handle import StructureHandle, call_store, checked_key, checked_seconds
from geraft.structures.base.state import SECONDS_MAX, Structure, StructureState, check_seconds, register_structure
from geraft.threads.waiters import Waiter


@register_structure
class LimiterState(Structure):
    kind = "rate limiter"
    items_attribute = "busy"

    def __init__(self) -> None:
        super().__init__()
        self.busy: dict[bytes, float] = {}
        """For each key, the log time until which its allowance is used up."""

    def is_empty(self) -> bool:
        return not self.busy

    def restored(self) -> None:
        for what in list(self.busy):  # the class of a key may have gained a field
            with suppress(Malformed):  # 0.8.0 accepted a frozendict within a key
                if has_dataclass(key := unpack(what)) and (new := pack(key)) not in self.busy:
                    self.busy[new], self.deadlines[new] = self.busy.pop(what), self.deadlines.pop(what)

    def deadline_passed(self, state: StructureState, name: str, what: bytes) -> None:
        self.item_changes(what)
        del self.busy[what]


class LimiterCommands(StructureState):
    """Commands and queries of rate limiters."""

    @command
    def limiter_take(
        self, name: str, key: Any, amount: float, limit: float, seconds: float, wait_seconds: float = 0
    ) -> float:
        """Take `amount` from an allowance of `limit` per `seconds`; return how many seconds the caller has to wait.

        If the wait would exceed wait_seconds, nothing is taken, and the required wait is returned as a negative number.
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
            self._set_deadline(name, what, busy_until - now)
        return wait

    @query
    def limiter_left(self, name: str, key: Any, limit: float, seconds: float) -> float:
        """Return the amount that could be taken now without a wait."""
        held = self._find(LimiterState, name)
        now = self.context.elapsed_seconds
        busy = 0.0 if held is None else max(held.busy.get(pack(key), now) - now, 0.0)
        return max(limit * (1 - busy / seconds), 0.0) if seconds else 0.0


class RateLimiter(StructureHandle[LimiterCommands]):
    """A rate limit of `limit` calls per `seconds`, shared by all processes that use the cluster.

        mails = store.rate_limiter("mails", limit=100, seconds=60)
        mails.acquire()              # blocks until it is allowed
        if mails.acquire(blocking=False, key=customer): ...

    After an idle period, `limit` calls are allowed at once. Further calls are spaced `seconds / limit` seconds apart.
    This is a token bucket, implemented as the generic cell rate algorithm. Each `key` that is passed to acquire() has a
    separate allowance.
    """

    kind = "rate limiter"

    def __init__(self, store: LimiterCommands, name: str, limit: float, seconds: float = 1.0) -> None:
        super().__init__(store, name)
        if not 0 < limit <= SECONDS_MAX:
            raise ValueError(f"limit must be above 0, not {limit!r}")
        self.limit = limit
        self.seconds = checked_seconds(seconds, "seconds")

    def acquire(
        self, amount: float = 1, *, blocking: bool = True, timeout: float | None = None, key: Any = None
    ) -> bool:
        """Block until the rate limit allows `amount` more calls. Return False at once if that would take longer than
        `timeout` seconds.

        Callers are served in FIFO order.
        """
        if not 0 <= amount <= self.limit:
            raise ValueError(f"{amount} at once are never allowed: the limit is {self.limit}")
        wait_seconds = (SECONDS_MAX if timeout is None else timeout) if blocking else 0
        parts = (self.name, checked_key(key), amount, self.limit, self.seconds, max(wait_seconds, 0))
        wait = call_store(self.store.limiter_take, *parts)
        if wait > 0:
            Waiter().wait(wait)
        return wait >= 0

    def left(self, key: Any = None) -> float:
        """Return how many calls the rate limit allows now without a wait."""
        return call_store(self.store.limiter_left, self.name, checked_key(key), self.limit, self.seconds)
