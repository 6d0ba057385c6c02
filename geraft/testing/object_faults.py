"""Finds the faults that a replicated class can have although its commands run only once."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from geraft.app import LogTime
from geraft.common.app_base import optional_attribute
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import AnswerLost, GeraftError, ReadFailed, Refused
from geraft.objects.app import ObjectApp
from geraft.objects.calls import describe_call, pack_result, read_answer
from geraft.objects.factory import app_from_factory
from geraft.objects.methods import user_method
from geraft.objects.outcomes.entries import read_outcome
from geraft.objects.outcomes.sealed import ReadOnly
from geraft.objects.snapshots import own_snapshot_of


class ObjectRun(NamedTuple):
    """The result of run_commands.

    entries: the log that a leader has written, up to the first fault.
    fault: the number of the command at which that fault was found, its kind, and its description.
    needs_replays: whether code of the user sees these entries on each node: a state_hash, or a wrapper.
    """

    entries: list[bytes]
    fault: tuple[int, str, str] | None
    needs_replays: bool


class _Fault(Exception):
    """The arguments are the kind of the fault and its description."""


def run_commands(
    factory: Callable[[], Any],
    commands: Sequence[bytes],
    queries: Sequence[bytes],
    checkpoints: Collection[int],
    time_of: Callable[[int], LogTime],
) -> ObjectRun | None:
    """Run each command as a leader does. Return None unless the factory makes an object with commands of the user.

    checkpoints: the numbers of the commands after which the queries run.
    time_of: a function that returns the log time of an entry.
    """
    made = app_from_factory(factory)
    entries_for = optional_attribute(made, "entries_for") or optional_attribute(
        optional_attribute(made, "app"), "entries_for"
    )
    app = getattr(entries_for, "__self__", None)
    if not (isinstance(app, ObjectApp) and app.has_user_code):
        return None
    leader = _Leader(app._live.make)
    for number, command in enumerate(commands, start=1):
        try:
            leader.write(command, time_of(len(leader.entries) + 1))
            for query in queries if number in checkpoints else ():
                leader.read(query)
        except _Fault as fault:
            what, description = fault.args
            return ObjectRun(leader.entries, (number, what, description), False)
    return ObjectRun(leader.entries, None, made is not app or user_method(app.kind, "state_hash") is not None)


class _Leader:
    """Runs calls and applies their entries. Its methods raise _Fault."""

    def __init__(self, make: Callable[[], Any]) -> None:
        self._app = ObjectApp(make)
        self._live = self._app._live
        self._apps = [self._app, ObjectApp(make)] if self._live.has_own_snapshot else [self._app]
        """The second app stands for a newly elected leader, which has only the result of the class's snapshot()."""
        for app in self._apps:
            app.feature_level_raised(FEATURE_LEVEL)
        self.entries: list[bytes] = []

    def write(self, command: bytes, time: LogTime) -> None:
        index = len(self.entries) + 1
        for app in self._apps:
            app.time_passed(time, index)

        def run_restored() -> bytes:
            self._apps[1].drop_working_copy()
            return read_outcome(self._apps[1].entries_for(command, index)[-1]).answer

        lost = self._lost_attributes() if self._app.is_own_call(command) else []
        restored = run_restored() if lost else b""
        entries = self._app.entries_for(command, index)
        if self._app._runner.why_unstorable:
            raise _Fault("outcome", self._app._runner.why_unstorable)
        if lost:
            _compare("the answer", read_outcome(entries[-1]).answer, restored, run_restored, lost)
        for entry in entries:
            self.entries.append(entry)
            for app in self._apps:
                try:
                    answer = app.process_write(entry, len(self.entries))
                except Refused:
                    continue
                if isinstance(result := _result_of(answer), AnswerLost):
                    raise _Fault("outcome", str(result))

    def read(self, query: bytes) -> None:
        before = self._readable_state()
        try:
            answer = self._app.process_read(query)
        except GeraftError as error:
            if isinstance(error, ReadFailed) and isinstance(error.__context__, ReadOnly):
                raise _Fault("query", str(error)) from None
            answer = None
        if self._readable_state() != before:
            raise _Fault("query", f"the query {describe_call(query)} has changed the object")
        if answer is not None and (lost := self._lost_attributes()):
            ((method, arguments),) = self._app._methods.calls_in(query, "query")
            try:
                kept = pack_result(method, method.run(self._app._runner._copy.view, *arguments))
            except Exception:
                return
            _compare(f"the answer to {describe_call(query)}", kept, answer, lambda: self._app.process_read(query), lost)

    def _readable_state(self) -> bytes:
        if not self._live.has_own_snapshot:
            return self._app.snapshot()
        try:
            return own_snapshot_of(self._live.reader())
        except Exception as error:
            raise _Fault("snapshot", f"restore() or the next snapshot() raised {error!r}") from None

    def _lost_attributes(self) -> list[str]:
        """Return the attributes of the working copy that the class's own snapshot() and restore() do not bring back."""
        if not (self._live.has_own_snapshot and self.entries):
            return []
        self._readable_state()
        kept, restored = vars(self._app._runner._copy.view), vars(self._live.reader())
        return [name for name, value in kept.items() if name not in restored or (value == restored[name]) is not True]


def _compare(what: str, kept: bytes, restored: bytes, repeat: Callable[[], bytes], lost: list[str]) -> None:
    """Raise _Fault if a restored object gives another answer, unless that varies anyway, as with a clock."""
    expected, actual = repr(_result_of(kept)), repr(_result_of(restored))
    if expected != actual and _result_of(kept) != _result_of(restored) and all(repeat() == restored for _ in range(20)):
        names = ", ".join(f"self.{name}" for name in lost)
        raise _Fault("snapshot", f"snapshot() and restore() lose {names}: {what} is then {actual}, and not {expected}")


def _result_of(answer: bytes) -> Any:
    """Return the result or the error in an answer."""
    try:
        return read_answer(answer) if answer else None
    except GeraftError as error:
        return error
