"""Dispatcher: decodes commands, batches and queries, and runs their methods on the live object."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from zlib import crc32

import msgpack

from geraft.app import LogTime
from geraft.errors import GeraftError, ReadFailed, Refused
from geraft.objects.bounded import (
    CONTAINERS_MAX,
    UNCHECKED_BYTES_MAX,
    BoundedReader,
    TooCostly,
    check_lengths,
    unpack_bounded,
)
from geraft.objects.calls import (
    BATCH,
    CHECK_METHODS,
    CLUSTER_LEVEL,
    LOST,
    NEWEST_VERSION_USED,
    NONE_RESULT,
    REFUSED,
    SCALAR_TYPES,
    pack_batch_result,
    pack_failure,
    pack_result,
    pack_value,
    read_call,
)
from geraft.objects.context import QUERY, TIME
from geraft.objects.methods import Method
from geraft.objects.omitted import OmittedEntries
from geraft.objects.replay_check import NO_RESULT, outcome_of
from geraft.objects.replicated import ReplicatedObject
from geraft.objects.state_machine.failures import shorten
from geraft.objects.state_machine.live_object import LiveObject
from geraft.objects.state_machine.method_table import MethodTable
from geraft.objects.values import DECODE_ERRORS, ClassMismatch, Malformed
from geraft.replicated.unknown_commands import UnknownCommandGuard

ANSWERS_BYTES_MAX = 64 * 1024 * 1024
"""Maximum total size of the results of a batch of calls. The limit is needed because each result may be as large as
a value in the state."""
MANY_LOST = f"but what it returned is lost: the answers of calls made at once may have {ANSWERS_BYTES_MAX:,} bytes"
WORK_MAX = 500_000_000
"""Maximum work of one batch of calls, in the units of Context.work. This amount takes a few seconds.

Once a batch has reached the limit, its remaining calls are refused.
"""
NONE_ANSWER_AND_OUTCOME = NONE_RESULT, NO_RESULT
UNKNOWN: tuple[Any, int] = None, 0
UNPACK_ERRORS = (*DECODE_ERRORS, LookupError, Malformed)
"""The exceptions that Python and msgpack raise for invalid bytes."""

Call = tuple[Method[..., Any], list[Any]]
"""A method, and its decoded call: the method's identifier and the arguments."""


@dataclass(slots=True)
class LastEntries:
    """The last log entry of several kinds. An index is 0 if there was none. A restore does not reset them."""

    begun_index: int = 0
    """The last entry with a command, whether it is complete or not."""
    begun_request: bytes = b""
    """The command of that entry."""
    command_index: int = 0
    """The last entry that has called a command of the user."""
    time_index: int = 0
    """The last entry for which the user's time_passed has run."""
    rejected_index: int = 0
    """The last entry with a call that was refused or has failed."""

    def note_time_passed(self, index: int) -> None:
        self.time_index = index

    def note_rejected(self, index: int) -> None:
        self.rejected_index = index

    def note_rejected_if_later(self, step: int) -> None:
        """Like note_rejected, for a step that may be a repetition of an earlier one, or a call of time_passed."""
        self.rejected_index = max(self.rejected_index, step)


class Dispatcher:
    """Runs the methods of the live object. The caller holds the object's lock, and undoes a method that raises.

    last: the record in which the dispatcher notes each new command, and refusals within batches.
    user_commands: the commands that the user has written.
    unknown_commands: the guard to which the dispatcher reports commands that the class lacks.
    """

    running: tuple[Method[..., Any], int]
    """The command that was called last, and its place in its batch."""

    def __init__(
        self,
        live: LiveObject,
        methods: MethodTable,
        last: LastEntries,
        user_commands: set[Method[..., Any]],
        unknown_commands: UnknownCommandGuard,
    ) -> None:
        self._live = live
        self._methods = methods
        self._last = last
        self._user_commands = user_commands
        self._unknown_commands = unknown_commands
        self._omitted = OmittedEntries() or None
        self._has_argument_checks = live.kind._geraft_check is not ReplicatedObject._geraft_check
        self._fit: set[tuple[Any, ...]] = set()
        """The combinations of command and argument types that have passed the checks, and need no further check."""
        self._time_passed: Callable[[Any], None] | None = getattr(live.kind, "time_passed", None)
        self.has_time_passed = self._time_passed is not None
        self._lacked_a_method = False

    # Commands

    def run_command(self, request: bytes, index: int, is_repeated: bool = False) -> tuple[bytes, int]:
        """Decode the command of the entry at `index` and run it. Return its answer and its outcome.

        is_repeated: whether an undo runs the command again.

        Raises what the method raises. The object is marked as half changed as soon as a method runs.
        """
        live = self._live
        last = self._last
        context = live.context
        context.begin(index)
        if not is_repeated:
            last.begun_index = index
            last.begun_request = request
            if self._omitted is not None:
                self._omitted.check(index, request, context.omitted)
        is_plain = False
        is_fit = False
        checks_arguments = self._has_argument_checks and context.rules.bounded_calls
        size_bytes = len(request)
        if size_bytes <= CONTAINERS_MAX:
            try:  # most calls have plain arguments only, and are decoded in half the time
                if size_bytes > UNCHECKED_BYTES_MAX:
                    check_lengths(request)
                call = msgpack.unpackb(request)
                method, length = self._methods.commands.get(call[0], UNKNOWN)
                if checks_arguments:
                    kinds = (method, *map(type, call))
                    is_fit = kinds in self._fit
                is_plain = is_fit or (len(call) == length and SCALAR_TYPES.issuperset(map(type, call)))
            except UNPACK_ERRORS:
                pass
        if not is_plain:
            try:
                check_lengths(request)
                reader = BoundedReader() if context.rules.bounded_calls else None
                call = read_call(request, reader.unpack) if reader else read_call(request)
                batch = self._read_batch(call, reader) if call[0] == BATCH else None
                if batch is None:
                    method = self._methods.find("command", call)
            except TooCostly as error:
                raise Refused(f"a call can't have {error}") from None
            except Malformed as error:
                self._leave_out(error)
                raise Refused(f"this is no command of a {live.name}: {error}") from error
            if batch is not None:
                return self._run_batch(batch)
        if checks_arguments and not is_fit:
            types_suffice = live.state._geraft_check(method, call[1:])
            if types_suffice and is_plain:
                self._fit.add(kinds)
        call[0] = live.state
        self.running = method, 0
        live.is_half_changed = True
        if method.version > 1:
            context.note_version(method.name, method.version)
        if method in self._user_commands:
            last.command_index = last.begun_index
        result = method.run(*call)
        live.has_log_data = True
        if result is None:
            return NONE_ANSWER_AND_OUTCOME
        answer = pack_result(method, result)
        return answer, outcome_of(answer, result)

    def _leave_out(self, error: Malformed) -> None:
        """Report that an unknown command in the log is skipped.

        Callers check that a command exists before they write it, so the most likely cause is that the class was
        renamed.
        """
        name = self._live.name
        self._unknown_commands.report(
            f"it is none of a {name}: {error}",
            "If the class was renamed, its keyword name=... keeps the earlier data, but loses what was written"
            " under the present name. If the data belongs to another app, stop this node",
            knows_any=self._live.has_log_data,
        )

    def _read_batch(self, calls: list[Any], reader: BoundedReader | None) -> list[Call]:
        """Decode all calls of a batch before the first call runs, so that no call runs if this node can't run all of
        them."""
        read = [read_call(call, reader.unpack) if reader else read_call(call) for call in calls[1:]]
        return [(self._methods.find("command", call), call) for call in read]

    def _run_batch(self, calls: list[Call]) -> tuple[bytes, int]:
        """Run the calls of a batch; otherwise like run_command."""
        live = self._live
        answers = []
        outcome = 0
        room = ANSWERS_BYTES_MAX
        live.is_half_changed = True
        for place, (method, call) in enumerate(calls):
            call[0] = live.state
            self.running = method, place
            if method in self._user_commands:
                self._last.command_index = self._last.begun_index
            try:
                if live.context.rules.bounded_calls:
                    if live.context.work > WORK_MAX:
                        raise Refused("the calls made at once before this one took too long: make fewer at a time")
                    live.state._geraft_check(method, call[1:])
                if method.version > 1:
                    live.context.note_version(method.name, method.version)
                result = method.run(*call)
                is_result_kept = room > 0 or not live.context.rules.bounded_calls or result is None
                if is_result_kept:
                    answers.append(pack_result(method, result))
                    room -= len(answers[-1])
                else:
                    answers.append(pack_failure(LOST, f"{method.attribute} was applied, {MANY_LOST}"))
                outcome = outcome_of(answers[-1], result, outcome)
            except Refused as refused:
                self._last.note_rejected_if_later(live.context.index)
                answers.append(pack_failure(REFUSED, shorten(str(refused))))
                outcome = crc32(answers[-1][:1], outcome)
        live.has_log_data = True
        return pack_batch_result(answers), outcome

    def run_time_passed(self, time: LogTime, entry_index: int) -> None:
        """Call the object's time_passed, which must exist, and mark the object as half changed."""
        assert self._time_passed is not None
        live = self._live
        live.context.time = time
        live.context.begin(entry_index, TIME)
        live.is_half_changed = True
        self._time_passed(live.state)

    # Queries

    def run_query(self, request: bytes) -> bytes:
        """Decode a query, run it, and return its answer. Raises ReadFailed, or the method's own GeraftError."""
        live = self._live
        context = live.context
        try:
            call = read_call(request, unpack_bounded)
            if call[0] == CHECK_METHODS:
                return self._check_methods(call[1:])
            if call[0] == NEWEST_VERSION_USED:
                return pack_value(context.versions.get(call[1], 0))
            method, length = self._methods.queries.get(call[0], UNKNOWN)
            if len(call) != length:
                method = self._methods.find("query", call)
        except (Malformed, ClassMismatch) as error:
            self._lacked_a_method |= isinstance(error, ClassMismatch)
            raise ReadFailed(f"this is no query that this node's {live.name} has: {error}") from None
        call[0] = live.state
        context.begin(context.index, QUERY)
        try:
            return pack_result(method, method.run(*call))
        except GeraftError:
            raise
        except Exception as error:
            raise ReadFailed(f"{method.attribute} raised {error!r}") from error

    def _check_methods(self, asked: list[Any]) -> bytes:
        """Answer the query CHECK_METHODS. Each item of `asked` is a method's identifier, or CLUSTER_LEVEL."""
        level = self._live.context.rules.level
        answers = [level if one == CLUSTER_LEVEL else self._methods.why_not_callable(one, level) for one in asked]
        return pack_value(answers)

    def take_missing_method(self) -> bool:
        """Return whether a query since the last call has asked for a method that only a newer version of the class
        has. Any thread, without the lock."""
        has_lacked = self._lacked_a_method
        if has_lacked:
            self._lacked_a_method = False
        return has_lacked
