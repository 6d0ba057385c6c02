"""Runner: runs the user's commands on the leader's working copy, and encodes their outcomes as log entries."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Any, NamedTuple

from geraft.app import LogTime
from geraft.common.logs import Logger
from geraft.errors import Refused
from geraft.objects.bounded import TooCostly
from geraft.objects.calls import FAILED, REFUSED, is_batch, pack_batch_result, pack_failure, pack_result, read_call
from geraft.objects.context import TIME
from geraft.objects.methods import Method
from geraft.objects.outcomes.entries import HEAD_BYTES, Outcome, owner_code, pack_outcome, pack_shape
from geraft.objects.outcomes.sealed import ReadOnly
from geraft.objects.outcomes.shape import Shape
from geraft.objects.state_machine.failures import describe_failure, shorten
from geraft.objects.state_machine.live_object import LiveObject
from geraft.objects.state_machine.method_table import MethodTable
from geraft.objects.state_machine.working_copy import AttributeCopy, OwnFormatCopy, Run, WorkingCopy
from geraft.objects.values import ClassMismatch, Malformed, Unserializable, pack_new
from geraft.threads.signal_handlers import raised_by_signal_handler

log = Logger(__name__)

RUN_SECONDS = 0.05
RUN_BYTES = 1024 * 1024
"""A run takes no further call after this time or this size, as the other writes of the object wait for it."""
RESERVE_BYTES = HEAD_BYTES + 256
"""Room in each entry for its header, and for the answer that it is too large."""
ANSWER_HEAD_BYTES = 5
TOO_LARGE = "the call, its result and its changes together exceed message_bytes_max"

Call = tuple[Method[..., Any], list[Any]]


class RunPlan(NamedTuple):
    """What the leader has fixed for the entries of a run.

    time: their log time. index: the least index that the first of them will have. bytes_max: the size limit of each.
    """

    term: int
    time: LogTime
    index: int  # type: ignore[assignment]
    bytes_max: int = 2**31
    seconds_max: float = RUN_SECONDS


class _Failure(Exception):
    """A method has raised, and has changed nothing. answer: what its caller gets."""

    def __init__(self, answer: bytes) -> None:
        self.answer = answer


class Runner:
    """For the applier's thread, under the object's lock. It never changes the node's state.

    on_missing_method: a function that is called if a call needs a newer version of the class.
    """

    def __init__(self, live: LiveObject, methods: MethodTable, on_missing_method: Callable[[], None]) -> None:
        self._live, self._methods, self._on_missing_method = live, methods, on_missing_method
        self._owner = owner_code(live.name)
        self._expects_refusals = False
        """Whether the last batch had a call that raised."""
        self.why_unstorable = ""
        """The message about the last run whose changes could not be stored, for `geraft check-app`."""
        self.drop_copy()

    def drop_copy(self) -> None:
        """Free the working copy. The next run makes a new one."""
        self._kept: tuple[int, int, WorkingCopy] | None = None
        """The term of the last run, the number of outcomes that its working copy includes, and that copy."""

    def run(self, plan: RunPlan, requests: list[bytes]) -> list[bytes]:
        """Return one entry for each of the first requests; without requests, at most one entry, for time_passed."""
        live, applied = self._live, self._live.context.outcomes
        assert applied is not None
        kept, self._kept = self._kept, None
        self._room_bytes = plan.bytes_max - RESERVE_BYTES
        copy = kept[2] if kept and kept[:2] == (plan.term, applied.count) else None
        # A new copy logs its shape, as each node has derived the first one from its own class (LiveObject._convert).
        self._logged_count, self._shape = 0, applied.shape if copy else Shape()
        until = perf_counter() + plan.seconds_max
        try:
            self._begin(plan, copy)
        except _Failure as failure:
            calls = [one if len(one + failure.answer) <= self._room_bytes else b"" for one in requests[:1]]
            head = self._owner, applied.count, plan.index, applied.deadline
            return [pack_outcome(Outcome(*head, call, failure.answer, b"", b"")) for call in calls]
        copy, first_count = self._copy, len(self._copy.changes)
        if live.own_time_passed is not None:
            self._call_hook("time_passed", live.own_time_passed, plan.index, self._size_from(0))
        parts: list[tuple[bytes, bytes, bytes, bytes]] = []
        size_bytes = 0
        for request in requests:
            copy.context.begin(plan.index + len(parts))
            parts.append(self._outcome_parts(request))
            size_bytes += sum(map(len, parts[-1]))
            if size_bytes > RUN_BYTES or perf_counter() > until:
                break
        deadline = self._next_deadline(sum(map(len, parts[-1])) if parts else self._size_from(0))
        if not parts and deadline is not None and deadline <= plan.time.elapsed_seconds:
            log.error("%s.next_deadline returns %s s, which time_passed has already got", live.name, deadline)
            deadline = None  # the leader would run time_passed without end
        if not parts:
            is_initial = live.built_in_time_passed is not None and copy.shape() != applied.shape
            if is_initial or len(copy.changes) > first_count or deadline != applied.deadline:
                parts.append((b"", b"", *self._take_changes()))
        elif len(copy.changes) > self._logged_count:
            shape, changes = self._take_changes()
            parts[-1] = *parts[-1][:2], shape or parts[-1][2], parts[-1][3] + changes
        copy.changes = []
        self._kept = plan.term, applied.count + len(parts), copy
        # The last entry may be lost. The others are therefore due at once, so that a further turn finds the deadline.
        deadlines = [*[live.own_deadline and plan.time.elapsed_seconds] * (len(parts) - 1), deadline]
        return [
            pack_outcome(Outcome(self._owner, applied.count + place, plan.index + place, deadlines[place], *one))
            for place, one in enumerate(parts)
        ]

    def _begin(self, plan: RunPlan, copy: WorkingCopy | None) -> None:
        """Prepare the working copy. Raises _Failure if the class can't run on the state."""
        live = self._live
        if live.why_unfit:
            raise _Failure(pack_failure(REFUSED, shorten(live.why_unfit)))
        try:
            self._copy = copy or (OwnFormatCopy if live.has_own_snapshot else AttributeCopy)(live)
            self._copy.begin(plan.time, plan.index)
            self._check_size(0, self._shape_bytes())
        except Exception as error:
            raise self._failure("__init__ or restore", error, 0) from None

    def _outcome_parts(self, request: bytes) -> tuple[bytes, bytes, bytes, bytes]:
        """Run the call or the batch. Return the call, the answer, the shape and the changes for its outcome."""
        count, shape = len(self._copy.changes), self._shape
        start = self._logged_count
        earlier_bytes = self._size_from(start)
        parts = request, self._answer(request, earlier_bytes + len(request)), *self._take_changes()
        if sum(map(len, parts)) <= self._room_bytes:
            return parts
        self._copy.undo(count)
        self._logged_count, self._shape = start, shape
        call = request if earlier_bytes + len(request) + self._shape_bytes() <= self._room_bytes else b""
        return call, pack_failure(FAILED, f"the call has changed nothing: {TOO_LARGE}"), *self._take_changes()

    def _size_from(self, count: int) -> int:
        """Return the size of the changes after the first `count`."""
        return sum(map(len, self._copy.changes[count:]))

    def _shape_bytes(self) -> int:
        return 0 if (shape := self._copy.shape()) == self._shape else len(pack_shape(shape))

    def _check_size(self, count: int, used_bytes: int) -> None:
        """Raise Unserializable unless the changes after the first `count` fit into an entry, beside used_bytes."""
        if used_bytes + self._size_from(count) > self._room_bytes:
            raise Unserializable(TOO_LARGE)

    def _take_changes(self) -> tuple[bytes, bytes]:
        """Return the encoded shape if it is new, and the changes that no outcome has yet."""
        changes, self._logged_count = self._copy.changes[self._logged_count :], len(self._copy.changes)
        before, self._shape = self._shape, self._copy.shape()
        return b"" if before == self._shape else pack_shape(self._shape), b"".join(changes)

    # The user's methods

    def _next_deadline(self, used_bytes: int) -> float | None:
        own_deadline = self._live.own_deadline
        if own_deadline is None:
            return None
        deadline: float | None = self._call_hook(
            "next_deadline", lambda view: _checked(own_deadline(view)), self._copy.context.index, used_bytes
        )
        return deadline

    def _call_hook(self, name: str, run: Run, index: int, used_bytes: int) -> Any:
        """Call time_passed or next_deadline, and return its result; None if it raises."""
        self._copy.context.begin(index, TIME)
        try:
            return self._attempt(name, run, run, used_bytes)
        except _Failure:
            return None

    def _answer(self, request: bytes, used_bytes: int) -> bytes:
        """Run the call or the batch, and return its answer. used_bytes: the size that its entry has already."""
        try:
            calls = self._methods.calls_in(request, "command")
        except (Malformed, ClassMismatch, TooCostly) as error:
            if isinstance(error, ClassMismatch):
                self._on_missing_method()
            return pack_failure(REFUSED, shorten(f"the leader's {self._live.name} can't run this call: {error}"))
        if not is_batch(request):
            try:
                return self._run_call(calls[0], request, used_bytes, 0)
            except _Failure as failure:
                return failure.answer
        has_structures = self._live.built_in_time_passed is not None  # they must get their copies after each call
        if not (self._expects_refusals or has_structures):
            if (answers := self._try_at_once(calls, used_bytes)) is not None:
                return pack_batch_result(answers)
            calls = self._methods.calls_in(request, "command")
        return self._run_one_by_one(calls, read_call(request)[1:], used_bytes)

    def _try_at_once(self, calls: list[Call], used_bytes: int) -> list[bytes] | None:
        """Run a batch like one call, which searches for changes only once. Return None if that has failed."""
        count, answers = len(self._copy.changes), []

        def run() -> None:
            nonlocal used_bytes
            for call in calls:
                answers.append(self._copy.call(partial(_invoke, call)))
                if (used_bytes := used_bytes + len(answers[-1]) + ANSWER_HEAD_BYTES) > self._room_bytes:
                    break

        try:
            self._copy.watch(run, opens_all=False)
            self._check_size(count, used_bytes)
        except BaseException as error:
            if raised_by_signal_handler(error):
                raise
            self._copy.undo(count)
            return None
        return answers

    def _run_one_by_one(self, calls: list[Call], encoded: list[bytes], used_bytes: int) -> bytes:
        first_count, answers = len(self._copy.changes), []
        self._expects_refusals = False
        for place, call in enumerate(calls):
            count = len(self._copy.changes)
            try:
                answers.append(self._run_call(call, encoded[place], used_bytes, place))
            except _Failure as failure:
                self._expects_refusals = True
                if failure.answer[0] == FAILED:
                    self._copy.undo(first_count)
                    return failure.answer
                answers.append(failure.answer)
            used_bytes += len(answers[-1]) + ANSWER_HEAD_BYTES + self._size_from(count)
        return pack_batch_result(answers)

    def _run_call(self, call: Call, encoded: bytes, used_bytes: int, place: int) -> bytes:
        """Run one command, and return its answer. Raises _Failure."""

        def run_again(view: Any) -> bytes:  # the first attempt may have changed the arguments
            return _invoke(self._methods.calls_in(encoded, "command")[0], view)

        answer: bytes = self._attempt(call[0].attribute, partial(_invoke, call), run_again, used_bytes, place)
        return answer

    def _attempt(self, name: str, run: Run, run_again: Run, used_bytes: int, place: int = 0) -> Any:
        """Run a method, keep its changes, and return its result. Raises _Failure.

        run_again: the second attempt, after the first has changed a value that it reached by an unwatched route.
        """
        copy, count = self._copy, len(self._copy.changes)
        try:
            try:
                result = copy.watch(partial(copy.call, run), opens_all=False)
            except ReadOnly:
                result = copy.watch(partial(copy.call, run_again), opens_all=True)
            self._check_size(count, used_bytes + (len(result) if type(result) is bytes else 0))
        except BaseException as error:
            if raised_by_signal_handler(error):
                raise
            copy.undo(count)
            raise self._failure(name, error, place) from None
        return result

    def _failure(self, name: str, error: BaseException, place: int) -> _Failure:
        if isinstance(error, Refused):
            return _Failure(pack_failure(REFUSED, shorten(str(error))))
        log.warning("%s.%s has failed, and has changed nothing", self._live.name, name, exc_info=error)
        if isinstance(error, ReadOnly):
            reason = "it is a class attribute, or a key of a dict or set, or was kept from an earlier call"
            message = f"{name} has changed nothing: {error}, as {reason}"
        elif isinstance(error, Unserializable):
            message = shorten(f"{name} has changed nothing, as its outcome can't be stored: {error}")
        else:
            return _Failure(pack_failure(FAILED, describe_failure(name, error), place))
        self.why_unstorable = message
        return _Failure(pack_failure(FAILED, message, place))


def _invoke(call: Call, view: Any) -> bytes:
    method, arguments = call
    type(view)._geraft_check(view, method, arguments)
    return pack_result(method, method.run(view, *arguments), pack_new)


def _checked(deadline: Any) -> float | None:
    if deadline is not None and math.isnan(deadline):
        raise ValueError("a deadline can't be NaN")
    return None if deadline is None or deadline == math.inf else float(deadline)


def min_deadline(one: float | None, other: float | None) -> float | None:
    """Return the earlier of two deadlines, of which None is never."""
    return other if one is None else one if other is None else min(one, other)
