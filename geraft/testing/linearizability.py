"""Check that a recorded history of calls is linearizable. This means that each call seems to take effect at one moment
between its start and end.

    recorder = Recorder()
    ...                                              # in many threads:
    with recorder.operation("caller 1", Put("a", b"1")) as call:
        call.output = call_key_value(client, call.input)
    assert_linearizable(recorder.history(), KeyValue())

Method: the search of Wing and Gong ("Testing and verifying concurrent objects", 1993) with the cache of Lowe ("Testing
for linearizability", 2017). The search builds an order of the calls, one call at a time. The cache lets it skip an
ordering if the same calls have already led to the same state. Keys that don't depend on each other are checked
separately (locality: Herlihy and Wing, 1990). geraft.testing.models has ready-made models. A model computes the answer
that each call would get if the calls ran one at a time.
"""

from __future__ import annotations

import math
import time
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any, Protocol

from gevent import monkey

from geraft.errors import NothingHappened, Rejected

# A native lock, as callers may be threads and greenlets of many hubs, in a patched process too. Its holder never waits.
_native_lock = monkey.get_original("_thread", "allocate_lock")


class Model(Protocol):
    """Describes how the system under test behaves when calls run one at a time. States must be hashable and are never
    changed in place."""

    def initial(self, key: Hashable) -> Hashable:
        """The state before the first operation on key."""

    def step(self, state: Any, input: Any) -> tuple[Hashable, Any]:
        """Return the state after the operation, and its answer. Must depend on nothing but the arguments."""

    def key_of(self, input: Any) -> Hashable:
        """Return the key that the operation uses. Operations on different keys must be independent of each other.

        If the operations can't be divided into independent groups by key, always return None.
        """

    def is_read(self, input: Any) -> bool:
        """Whether the operation never changes the state. False is always correct, but makes the check slower."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """One call as its caller saw it.

    called: the time at which the call began, in any unit.
    returned: the time at which the call returned, by the same clock. None means that the outcome is unknown: the call
    may take effect at any time after its start, or never. `output` has no meaning then.

    Omit from the history all calls that are known to have had no effect.
    """

    client: str
    called: float
    returned: float | None
    input: Any
    output: Any = None

    def __str__(self) -> str:
        return f"{self.input} -> {'?' if self.returned is None else repr(self.output)}"


class Verdict(Enum):
    """Result of a check."""

    OK = "ok"
    ILLEGAL = "illegal"
    UNKNOWN = "unknown"
    """The time or memory limit was reached before a result."""


@dataclass(frozen=True, kw_only=True)
class Report:
    """Result of check(), with a short counterexample if the history is not linearizable.

    part: the operations of the counterexample, in the order of their calls. All of them use `key`, and there is no
    order in which they would give the recorded answers. The counterexample may omit some operations that began before
    `failing` returned. Adding any one of those back would not make the answers valid.
    failing: the operation of `part` after which no valid order was left.
    configurations: the number of search states that were tried. A search state consists of the operations that are
    already put in order, and the model's state after them.
    """

    verdict: Verdict
    operations: int
    key: Hashable = None
    part: tuple[Operation, ...] = ()
    failing: Operation | None = None
    configurations: int = 0
    seconds: float = 0.0

    def __str__(self) -> str:
        about = f"{self.operations} operations, {self.configurations} configurations tried, {self.seconds:.1f} s"
        match self.verdict:
            case Verdict.OK:
                return f"linearizable ({about})"
            case Verdict.UNKNOWN:
                return f"undecided: the limit was reached first, at key {self.key!r} ({about})"
            case Verdict.ILLEGAL:
                where = "" if self.key is None else f" of key {self.key!r}"
                return (
                    f"not linearizable ({about})\nno order of these operations{where} explains what they answered:\n"
                    + picture(self.part, self.failing)
                )


CONFIGURATIONS_MAX = 2_000_000
"""Maximum number of search states in memory for one key, at about 200 bytes each.

If the search needs more states than this limit allows, the verdict is "unknown".
"""
SHRINK_SECONDS = 10.0
"""Time limit for finding a short counterexample in a history that is not linearizable. This time is added to the time
limit of the check."""
SHRINK_CONFIGURATIONS_MAX = 20_000
"""A limit for shortening a counterexample. For each operation, a search checks whether the operation can be omitted. If
that search needs more than this number of states, the operation stays in the counterexample.
"""

CHAIN_STATES_MAX = 2_000
"""A limit for the search for a sequence of operations that would produce a recorded answer. The search visits at most
this number of model states."""


def check(history: Iterable[Operation], model: Model, *, time_limit_seconds: float = 60.0) -> Report:
    """Check whether the history is linearizable with respect to the model, and return a report.

    A history is linearizable if its operations, run one at a time in some order, would give all the recorded answers.
    In that order, each operation must take effect between its call and its return. Two operations count as concurrent
    if one returns at the very moment at which the other is called. Blocks for at most about time_limit_seconds, plus
    SHRINK_SECONDS if the history is not linearizable.
    """
    started = time.monotonic()
    deadline = started + time_limit_seconds
    parts: dict[Hashable, list[Operation]] = {}
    for operation in history:
        if operation.returned is not None and operation.returned < operation.called:
            raise ValueError(f"{operation} returned before it was called")
        parts.setdefault(model.key_of(operation.input), []).append(operation)
    operations = sum(map(len, parts.values()))
    tried = 0
    undecided: list[Hashable] = []
    # short parts first, to get a verdict in time
    for key, part in sorted(parts.items(), key=lambda item: len(item[1])):
        part.sort(key=lambda operation: operation.called)
        search = _Search(part, model, model.initial(key), deadline, CONFIGURATIONS_MAX)
        verdict = search.run()
        tried += len(search.seen)
        if verdict is Verdict.UNKNOWN:
            undecided.append(key)
        elif verdict is Verdict.ILLEGAL:
            small, failing = _Shrinker(part, search.furthest, model, model.initial(key)).run()
            return Report(
                verdict=verdict,
                operations=operations,
                key=key,
                part=tuple(small),
                failing=failing,
                configurations=tried,
                seconds=time.monotonic() - started,
            )
    return Report(
        verdict=Verdict.UNKNOWN if undecided else Verdict.OK,
        operations=operations,
        key=undecided[0] if undecided else None,
        configurations=tried,
        seconds=time.monotonic() - started,
    )


def assert_linearizable(history: Iterable[Operation], model: Model, *, time_limit_seconds: float = 60.0) -> Report:
    """Run check(). Raises AssertionError with a diagram of the operations unless the history is linearizable."""
    report = check(history, model, time_limit_seconds=time_limit_seconds)
    if report.verdict is not Verdict.OK:
        raise AssertionError(str(report))
    return report


# The search ----------------------------------------------------------------------------------------------------------


class _Search:
    """Search for a valid order of the operations, which must be sorted by the times of their calls.

    The call and return events of the operations that are not yet ordered form a linked list, sorted by time. An
    operation may come next if its call precedes the first return in the list. Two rules keep the search small:

    1. If a read may come next and its recorded answer fits the state, it is placed next without trying alternatives.
    This is safe because the read could be moved to the front of any valid order of the remaining operations.
    2. An operation of unknown outcome is tried last, and only if it changes the state. If several such operations have
    the same input, only the earliest is tried.
    """

    def __init__(
        self, operations: Sequence[Operation], model: Model, state: Hashable, deadline: float, configurations_max: int
    ) -> None:
        self.operations = operations
        self.seen: set[tuple[int, Hashable]] = set()
        self.final_state: Hashable = None
        """The state after the order that was found."""
        self.furthest = -1
        """Number of the latest operation at whose return any branch of the search got stuck."""
        self._step = model.step
        self._state = state
        self._deadline = deadline
        self._configurations_max = configurations_max
        self._known = [operation.returned is not None for operation in operations]
        events: list[tuple[float, int, int]] = []
        for number, operation in enumerate(operations):
            if operation.returned is not None:
                events += [(operation.called, 0, number), (operation.returned, 1, number)]
        events.sort()  # calls before returns of the same moment
        # Events 1 to count; 0 is the head of the list and count + 1 its end.
        count = len(events)
        self._end = count + 1
        self._next = list(range(1, count + 3))
        self._previous = list(range(-1, count + 1))
        self._operation_of = [-1, *(number for _, _, number in events), -1]
        self._is_return = [False, *(bool(kind) for _, kind, _ in events), False]
        self._call_event = [0] * len(operations)
        self._return_event = [0] * len(operations)
        for position, (_, kind, number) in enumerate(events, start=1):
            (self._return_event if kind else self._call_event)[number] = position
        self._is_read = [model.is_read(operation.input) for operation in operations]
        self._unknown = [number for number, known in enumerate(self._known) if not known and not self._is_read[number]]
        self._twin = self._find_twins()

    def _find_twins(self) -> dict[int, int]:
        """Return, for each operation of unknown outcome, the previous operation of unknown outcome with the same
        input."""
        latest: dict[Any, int] = {}
        twins: dict[int, int] = {}
        for number in self._unknown:
            input = self.operations[number].input
            try:
                if input in latest:
                    twins[number] = latest[input]
                latest[input] = number
            except TypeError:  # an unhashable input is treated as unequal to all others
                continue
        return twins

    def run(self) -> Verdict:
        ordered = 0  # a bit for each operation in the order
        state = self._state
        seen = self.seen
        stack: list[tuple[int, int, Hashable, Iterator[tuple[int, Hashable]]]] = []
        choices = self._choices(ordered, state)
        countdown = 0
        while self._next[0] != self._end:
            for number, after in choices:
                configuration = (ordered | 1 << number, after)
                if configuration not in seen:
                    seen.add(configuration)
                    stack.append((number, ordered, state, choices))
                    ordered, state = configuration
                    self._take(number)
                    choices = self._choices(ordered, state)
                    break
            else:
                if not stack:
                    return Verdict.ILLEGAL
                number, ordered, state, choices = stack.pop()
                self._put_back(number)
            countdown -= 1
            if countdown < 0:
                countdown = 200
                if time.monotonic() > self._deadline or len(seen) > self._configurations_max:
                    return Verdict.UNKNOWN
        self.final_state = state
        return Verdict.OK

    def _choices(self, ordered: int, state: Hashable) -> Iterator[tuple[int, Hashable]]:
        """Yield each operation that may come next, with the state after it."""
        operations, step, following = self.operations, self._step, self._next
        choices = []
        event = following[0]
        while event != self._end and not self._is_return[event]:
            number = self._operation_of[event]
            after, output = step(state, operations[number].input)
            if output == operations[number].output:
                if self._is_read[number]:
                    return iter(((number, after),))
                choices.append((number, after))
            event = following[event]
        if event != self._end:
            if self.furthest < 0 or event > self._return_event[self.furthest]:
                self.furthest = self._operation_of[event]
            if self._unknown:
                returned: float = operations[self._operation_of[event]].returned  # type: ignore[assignment]
                choices += self._unknown_choices(ordered, state, returned)
        return iter(choices)

    def _unknown_choices(self, ordered: int, state: Hashable, before: float) -> list[tuple[int, Hashable]]:
        choices = []
        for number in self._unknown:
            operation = self.operations[number]
            if operation.called > before:
                break
            if ordered >> number & 1 or (number in self._twin and not ordered >> self._twin[number] & 1):
                continue
            after, _ = self._step(state, operation.input)
            if after != state:
                choices.append((number, after))
        return choices

    def _take(self, number: int) -> None:
        if self._known[number]:
            following, previous = self._next, self._previous
            for event in (self._call_event[number], self._return_event[number]):
                following[previous[event]] = following[event]
                previous[following[event]] = previous[event]

    def _put_back(self, number: int) -> None:
        if self._known[number]:
            for event in (self._return_event[number], self._call_event[number]):  # in reverse order of the removal
                self._next[self._previous[event]] = event
                self._previous[self._next[event]] = event


# The counterexample --------------------------------------------------------------------------------------------------


class _Shrinker:
    """Reduce an illegal history to a small counterexample.

    Omitting operations can cause a false violation: any read looks wrong without the write of its value. So a set of
    operations counts as a counterexample only if all of these conditions hold:
    - The set is illegal.
    - It stays illegal if any single omitted operation is added at any time.
    - It would be legal if the failing operation had not been answered.

    Sometimes several omitted operations explain the failing answer only together, for example the compare-and-sets that
    led to the value read. The shortest chain of such operations is then included too.
    """

    def __init__(self, operations: Sequence[Operation], furthest: int, model: Model, state: Hashable) -> None:
        self._operations = operations
        self._failing = furthest
        self._model = model
        self._state = state
        self._deadline = time.monotonic() + SHRINK_SECONDS
        end = operations[furthest].returned
        assert end is not None
        # No order got past the failing operation's return, so later calls and later answers don't matter.
        self._part: dict[int, Operation] = {}
        for number, operation in enumerate(operations):
            if operation.called <= end:
                later = operation.returned is None or (operation.returned, number) > (end, furthest)
                self._part[number] = _not_answered(operation) if later else operation
        self._changing = [number for number in self._part if not model.is_read(operations[number].input)]

    def run(self) -> tuple[list[Operation], Operation]:
        chosen = self._drop(self._grow())
        # Return the original operations: the later answers, which the search ignored, can't make the set legal.
        return [self._operations[number] for number in sorted(chosen)], self._operations[self._failing]

    def _verdict(self, chosen: Iterable[int], *, failing_answered: bool = True, anytime: Iterable[int] = ()) -> Verdict:
        part = {number: self._part[number] for number in chosen}
        if not failing_answered:
            part[self._failing] = _not_answered(part[self._failing])
        for number in anytime:
            part[number] = replace(_not_answered(self._part[number]), called=-math.inf)
        ordered = sorted(part.values(), key=lambda operation: operation.called)
        return _Search(ordered, self._model, self._state, self._deadline, SHRINK_CONFIGURATIONS_MAX).run()

    def _is_illegal_without_failing_answer(self, chosen: Iterable[int]) -> bool:
        """Whether the chosen operations have no valid order even if the failing operation's answer is ignored."""
        return self._verdict(chosen, failing_answered=False) is not Verdict.OK

    def _explaining_operations(self, chosen: set[int], *, failing_answered: bool = True) -> Iterator[int]:
        """Yield the omitted operations that might make the chosen ones legal, the latest first.

        Each omitted operation is tried as if it could take effect at any time.
        """
        for number in reversed(self._changing):
            if number not in chosen:
                verdict = self._verdict(chosen, failing_answered=failing_answered, anytime=(number,))
                if verdict is not Verdict.ILLEGAL:
                    yield number

    def _explaining_chain(self, chosen: set[int]) -> set[int]:
        """Return a shortest chain of other operations that could follow the chosen ones and explain the failing answer;
        an empty set if none is found.
        """
        part = [self._part[number] for number in sorted(chosen - {self._failing})]
        search = _Search(part, self._model, self._state, self._deadline, SHRINK_CONFIGURATIONS_MAX)
        if search.run() is not Verdict.OK:
            return set()
        chain = self._chain(search.final_state, chosen)
        return chain if chain and self._verdict(chosen, anytime=chain) is not Verdict.ILLEGAL else set()

    def _chain(self, first: Hashable, chosen: set[int]) -> set[int]:
        model, failing = self._model, self._operations[self._failing]
        paths: dict[Hashable, tuple[int, ...]] = {first: ()}
        states = [first]
        for state in states:  # a breadth-first search: the loop appends to `states`
            if model.step(state, failing.input)[1] == failing.output:
                return set(paths[state])
            for number in self._changing:
                after, _ = model.step(state, self._part[number].input)
                unused = number not in chosen and number not in paths[state]
                if unused and after not in paths and len(paths) < CHAIN_STATES_MAX:
                    paths[after] = (*paths[state], number)
                    states.append(after)
        return set()

    def _grow(self) -> set[int]:
        """Start with the failing operation and add others until the set is a counterexample.

        Returns all operations if time runs out.
        """
        chosen = {self._failing}
        while time.monotonic() < self._deadline - SHRINK_SECONDS / 2 and len(chosen) < len(self._part):
            others = [number for number in reversed(self._part) if number not in chosen]
            if self._verdict(chosen) is not Verdict.ILLEGAL:
                conflicts = (number for number in others if self._verdict({*chosen, number}) is Verdict.ILLEGAL)
                found = list(conflicts)
                wanted = next(
                    (number for number in found if not self._is_illegal_without_failing_answer({*chosen, number})), None
                )
                chosen.add(wanted if wanted is not None else (found or others)[0])
            elif self._is_illegal_without_failing_answer(chosen):
                chosen.add(next(self._explaining_operations(chosen, failing_answered=False), others[0]))
            else:
                saviour = next(self._explaining_operations(chosen), None)
                saviours = {saviour} if saviour is not None else self._explaining_chain(chosen)
                if not saviours:
                    return chosen
                chosen |= saviours
        return set(self._part)

    def _drop(self, chosen: set[int]) -> set[int]:
        """Remove unnecessary operations from the counterexample, one by one, the oldest first."""
        changed = True
        while changed:
            changed = False
            for number in sorted(chosen - {self._failing}):
                if time.monotonic() > self._deadline:
                    return chosen
                rest = chosen - {number}
                shows_it = self._verdict(rest) is Verdict.ILLEGAL and not self._is_illegal_without_failing_answer(rest)
                if (
                    shows_it
                    and next(self._explaining_operations(rest), None) is None
                    and not self._explaining_chain(rest)
                ):
                    chosen, changed = rest, True
        return chosen


def _not_answered(operation: Operation) -> Operation:
    return replace(operation, returned=None, output=None)


def picture(operations: Sequence[Operation], failing: Operation | None = None) -> str:
    """Draw each operation as a bar from its call to its return; a bar with an open end is an operation whose outcome is
    unknown.

    The horizontal axis is the order of calls and returns, not time.
    """
    moments = sorted(
        {(operation.called, 0) for operation in operations}
        | {(operation.returned, 1) for operation in operations if operation.returned is not None}
    )
    column = {moment: 3 * position for position, moment in enumerate(moments)}
    width = 3 * len(moments)
    names = max((len(operation.client) for operation in operations), default=0)
    lines = []
    for operation in operations:
        first = column[operation.called, 0]
        last = width if operation.returned is None else column[operation.returned, 1]
        bar = " " * first + "[" + "-" * (last - first - 1) + ("..." if operation.returned is None else "]")
        mark = "  <- no order explains this" if operation is failing else ""
        lines.append(f"  {operation.client:<{names}}  {bar:<{width + 3}}  {operation}{mark}")
    return "\n".join(lines)


# Recording -----------------------------------------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class OpenCall:
    """An operation that is under way. The caller sets `output` before the `with` block ends."""

    client: str
    input: Any
    called: int
    output: Any = field(default=None)


class Recorder:
    """Record the calls of many threads or greenlets, with times of the machine's monotonic clock in nanoseconds.

    The processes of a machine share its monotonic clock, so the histories that they record can be merged.
    """

    def __init__(self) -> None:
        self._lock = _native_lock()
        self._finished: list[Operation] = []
        self._open: set[OpenCall] = set()

    @contextmanager
    def operation(self, client: str, input: Any) -> Iterator[OpenCall]:
        """Record the `with` block as one call.

        If the block raises NothingHappened or Rejected, the call had no effect and is removed from the history. After
        any other exception, the call's outcome is unknown. The exception is raised again in both cases.
        """
        call = OpenCall(client, input, time.monotonic_ns())
        with self._lock:
            self._open.add(call)
        returned: int | None = None
        happened = True
        try:
            yield call
            returned = time.monotonic_ns()
        except NothingHappened, Rejected:
            happened = False
            raise
        finally:
            with self._lock:
                self._open.discard(call)
                if happened:
                    self._finished.append(_operation(call, returned))

    def history(self) -> list[Operation]:
        """All calls so far, in the order of their starts; those still under way have an unknown outcome."""
        with self._lock:
            history = [*self._finished, *(_operation(call, None) for call in self._open)]
        return sorted(history, key=lambda operation: operation.called)


def _operation(call: OpenCall, returned: int | None) -> Operation:
    output = None if returned is None else call.output
    return Operation(client=call.client, called=call.called, returned=returned, input=call.input, output=output)
