"""A checker of the calls of a cache: they must be linearizable, and return no expired value.

Keys come in pairs, and each call except `clear` stays within one pair. So each pair is checked by itself, and a
`get_many` must still see both keys at one moment. An expiry is an operation at any time after its write.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple

from geraft.testing.linearizability import Operation, Verdict, check

READS = ("get", "get_many")
WRITES = ("set", "set_many", "add", "incr", "delete", "clear")
VALUE_STEP = 1000
"""Each written value is a unique multiple of this number, so it identifies its write also after `incr`."""
STAMP_ERROR_SECONDS = 1.0
"""How much the log's time between two entries may fall short of the real time."""

Values = tuple[int | None, ...]


@dataclass
class CacheCall:
    """One call of a cache. The first four fields are as in a Transaction.

    side: 0 or 1, for a call with one key of the pair.
    result: None stands for a missing key. A read has a list with an item for each of its keys.
    is_kept: whether the values that the process keeps have answered the call.
    """

    id: str
    began: float
    ended: float = math.inf
    outcome: str = "unknown"
    method: str = "get_many"
    pair: int = 0
    side: int = 0
    value: int | None = None
    ttl_seconds: float | None = None
    result: Any = None
    is_kept: bool = False

    @property
    def writes(self) -> bool:
        return self.method in WRITES

    @property
    def sides(self) -> tuple[int, ...]:
        return (0, 1) if self.method in ("get_many", "set_many", "clear") else (self.side,)

    @property
    def keys(self) -> list[str]:
        return [f"{self.pair}/{side}" for side in self.sides]


class Step(NamedTuple):
    method: str
    sides: tuple[int, ...]
    value: int | None


class PairModel:
    """The sequential specification of a pair of keys, for geraft.testing.linearizability."""

    def initial(self, key: object) -> Values:
        return None, None

    def key_of(self, input: Step) -> None:
        return None

    def is_read(self, input: Step) -> bool:
        return input.method in READS

    def step(self, state: Values, input: Step) -> tuple[Values, Any]:
        def storing(value: int | None) -> Values:
            return tuple(value if side in input.sides else old for side, old in enumerate(state))

        held = state[input.sides[0]]
        match input.method:
            case "get" | "get_many":
                return state, [state[side] for side in input.sides]
            case "set" | "set_many" | "clear":
                return storing(input.value), None
            case "add":
                return (storing(input.value), True) if held is None else (state, False)
            case "incr":
                return (state, None) if held is None else (storing(held + 1), held + 1)
            case "delete":
                return storing(None), held is not None
            case "expiry":
                return tuple(None if _as_written(old) == input.value else old for old in state), None
        raise ValueError(f"unknown method: {input.method}")


def cache_violations(history: Sequence[CacheCall]) -> list[str]:
    """Return a counterexample for the first pair that is not linearizable, and each read of an expired value.

    history: in the order of the calls' starts.
    """
    clears: list[Operation] = []
    by_pair: dict[int, list[Operation]] = defaultdict(list)
    for one in history:
        if one.outcome != "failed":
            (clears if one.method == "clear" else by_pair[one.pair]).extend(_operations_of(one))
    found = list(_expired_reads(history))
    for pair, operations in by_pair.items():
        later_clears = [clear for clear in clears if (clear.returned or math.inf) >= operations[0].called]
        report = check(operations + later_clears, PairModel())
        if report.verdict is not Verdict.OK:
            found.append(f"{report.verdict.value}: pair {pair} is {report}")
            break  # each counterexample takes seconds
    return found


def _operations_of(one: CacheCall) -> Iterator[Operation]:
    step = Step(one.method, one.sides, one.value)
    returned = one.ended if one.outcome == "committed" else None
    client = f"{one.id} (kept)" if one.is_kept else one.id
    yield Operation(client=client, called=one.began, returned=returned, input=step, output=one.result)
    if one.ttl_seconds:
        yield Operation(client="time", called=one.began, returned=None, input=step._replace(method="expiry"))


def _expired_reads(history: Sequence[CacheCall]) -> Iterator[str]:
    """Find the values that outlive a write which began after their end. No delay of a process can excuse that."""
    writes = [one for one in history if one.writes and one.outcome == "committed"]
    first_ends = list(accumulate((one.ended for one in reversed(writes)), min, initial=math.inf))[::-1]
    starts = [one.began for one in writes]
    gone_at = {
        one.value: first_ends[bisect_left(starts, one.ended + one.ttl_seconds + STAMP_ERROR_SECONDS)]
        for one in writes
        if one.ttl_seconds
    }
    for one in _answered_reads(history):
        if any(one.began > gone_at.get(_as_written(value), math.inf) for value in one.result):
            yield f"expired value: {one}"


def count_situations(history: Sequence[CacheCall]) -> Counter[str]:
    """Count the successful calls by method, and "expiries of kept values".

    Such an expiry is a kept value whose key is missing after its end, although no call has written the key since.
    """
    counts = Counter(one.method for one in history if one.outcome == "committed")
    kept = {value for one in _answered_reads(history) if one.is_kept for value in one.result}
    last_writes: dict[str, CacheCall] = {}
    events = [(one.began, one) for one in history if one.writes] + [
        (one.ended, one) for one in _answered_reads(history)
    ]
    for _, one in sorted(events, key=lambda event: event[0]):
        if one.method == "clear":
            last_writes.clear()
        elif one.writes:
            last_writes |= dict.fromkeys(one.keys, one)
        else:
            for key, value in zip(one.keys, one.result, strict=True):
                write = last_writes.get(key)
                if value is None and write and write.ended < one.began:
                    del last_writes[key]
                    is_due = one.ended > write.began + (write.ttl_seconds or math.inf)
                    counts["expiries of kept values"] += is_due and write.value in kept
    return counts


def _answered_reads(history: Sequence[CacheCall]) -> list[CacheCall]:
    return [one for one in history if not one.writes and one.outcome == "committed"]


def _as_written(value: int | None) -> int | None:
    return None if value is None else value - value % VALUE_STEP
