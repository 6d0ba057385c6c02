"""ObjectApp: runs a replicated object as the state machine of a node.

The class creates the parts in state_machine/, takes the lock for them, and applies each step completely or not at all.
A step is one call of the object for a log entry; replay_check.py defines its number and its outcome.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Any

from geraft.app import LogTime
from geraft.common.logs import Logger
from geraft.errors import ReadFailed, Refused
from geraft.objects.calls import FAILED, pack_failure
from geraft.objects.carried_variables import Rows, insert_rows, split_rows
from geraft.objects.context import Context
from geraft.objects.extension import ObjectExtension
from geraft.objects.omitted import add_omit_hint
from geraft.objects.replay_check import NO_RESULT, NO_STEP, REFUSAL, Outcome, ReplayCheck
from geraft.objects.replicated import ReplicatedObject
from geraft.objects.state_digests import StateDigests
from geraft.objects.state_machine.copier import StateCopier
from geraft.objects.state_machine.dispatcher import Dispatcher, LastEntries
from geraft.objects.state_machine.failures import describe_failure, is_local, lacks_global
from geraft.objects.state_machine.live_object import LiveObject
from geraft.objects.state_machine.method_table import MethodTable
from geraft.objects.state_machine.own_hash import OwnHash
from geraft.objects.state_machine.undo_log import UndoLog
from geraft.objects.state_machine.user_class import UserClassChecks
from geraft.objects.user_code import UserCode
from geraft.objects.values import ClassMismatch, Malformed
from geraft.replicated.pending_entries import PendingEntries, passed_entries
from geraft.replicated.unknown_commands import UnknownCommandGuard
from geraft.rights import Key
from geraft.runtime.extension import OffersExtras
from geraft.simple import SimpleRaftApp

log = Logger(__name__)


class ObjectApp(SimpleRaftApp, OffersExtras):
    """Runs a replicated object on a node that you create yourself: RaftNode(to_raft_app(ObjectApp(Bank)), ...).

    geraft.open does this for you.

    make: the class, or a function that returns the initial object. The initial object must be the same on every node.

    A command is applied completely or not at all. By raising Refused, a method declares that it has changed nothing.
    After any other exception, the node restores its last copy of the state, and replays the commands that came after
    that copy. Keeping the copy always costs memory, whereas restoring and replaying cost time only when a method fails.
    The copy of structures needs little memory, because it shares their values.
    """

    def __init__(self, make: Callable[[], ReplicatedObject]) -> None:
        # A patched lock in a patched process, where all its users run in one hub.
        self._live = live = LiveObject(make, threading.Lock())
        self.kind = kind = live.kind
        self._next_deadline: Callable[[Any], float | None] | None = getattr(kind, "next_deadline", None)
        self._user_code = UserCode(kind)
        self._carried = self._user_code.carried
        if self._user_code.declared:
            live.add_variables(self._user_code.declared)
        self._unknown_commands = UnknownCommandGuard(log)
        self._last = LastEntries()
        self._methods = MethodTable(kind)
        self._dispatcher = Dispatcher(live, self._methods, self._last, self._user_code.commands, self._unknown_commands)
        self._own_hash = OwnHash(live)
        if self._own_hash.is_defined:
            self.state_hash_version = getattr(kind, "state_hash_version", 1)
            self.state_hash = self._hash_state  # type: ignore[method-assign]  # otherwise there is no hash
        self._digests = StateDigests(
            self._own_hash.try_hash, self.state_hash_version, self._user_code.variable_checksums
        )
        self.state_hash_version ^= live.state._geraft_hash_variant()  # only between nodes: a replay is still compared
        self._check = ReplayCheck(live.name, self._digests)
        self._undo = UndoLog(live, self._dispatcher, self._check)
        self._copier = StateCopier(live, self._undo, has_user_code=bool(self._user_code))
        self._geraft_user_class = UserClassChecks(
            live=live,
            user_code=self._user_code,
            last=self._last,
            check=self._check,
            digests=self._digests,
            undo=self._undo,
            copier=self._copier,
            has_own_hash=self._own_hash.is_defined,
            take_missing_method=self._dispatcher.take_missing_method,
        )
        self._name_guard = self._geraft_user_class.name_guard
        self._geraft_user_class.begin_state()

    @property
    def context(self) -> Context:
        """Log time and feature level of the last applied entry."""
        return self._live.context

    def _geraft_extension(self, outer: object) -> ObjectExtension:
        return ObjectExtension(self._geraft_user_class, outer)

    # Steps

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        live = self._live
        check = self._check
        undo = self._undo
        if self._name_guard.is_watching:
            self._name_guard.note_command(request)
        with live.lock:
            if live.is_half_changed:
                undo.roll_back()
            if self._carried.unplaced:
                self._carried.place()
            if check.last_index and self._copier.is_state_small and check.has_failed(entry_index):
                self._copier.copy_small_state()  # as in the first run, so that the undo replays nothing
            try:
                answer, outcome = self._dispatcher.run_command(request, entry_index)
            except Refused as refused:
                if isinstance(refused.__cause__, Malformed) and entry_index not in check.recorded:
                    raise  # unrecorded: if this class is the wrong one, the right one must still be able to start
                self._last.note_rejected(entry_index)
                if failure := self._settle(entry_index, request, REFUSAL):
                    return failure
                raise
            except BaseException as error:
                add_omit_hint(error, entry_index, request)
                if not live.is_half_changed:  # no method has run
                    raise
                failure = self._undo_command(error, entry_index)
                return self._settle(entry_index, request, failure) or failure
            if entry_index in check.recorded:
                return self._settle(entry_index, request, outcome) or answer
            # The rest is what _settle does for a new command that has succeeded. It is repeated here to save a call.
            undo.keep_new_command(entry_index, request, outcome)
            if undo.since_bytes > self._copier.renew_at_bytes:
                self._copier.renew_copy()
            return answer

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        live = self._live
        with live.lock:
            if live.is_half_changed:
                self._undo.roll_back()
            if self._carried.unplaced:
                self._carried.place()
            if self._dispatcher.has_time_passed:
                if self._user_code.has_time_passed:
                    self._last.note_time_passed(entry_index)
                outcome: Outcome = NO_RESULT
                try:
                    self._dispatcher.run_time_passed(time, entry_index)
                except BaseException as error:
                    if not live.is_half_changed:  # the method has not run
                        raise
                    outcome = self._undo_time_passed(error, entry_index)
                recorded_failure = self._settle(-entry_index, time, outcome)
                if outcome == NO_RESULT and not recorded_failure:
                    return
            # The class has no time_passed, or that call was undone. The time advances nevertheless.
            live.context.follow_time(time, entry_index)
            self._undo.keep_time(time)

    def feature_level_raised(self, level: int) -> None:
        """Apply the entries that follow by the rules of this feature level; see RaftApp.feature_level_raised."""
        with self._live.lock:
            self._undo.roll_back_if_half_changed()
            self._live.context.follow_level(level)
            self._undo.keep_level(level)
            self._check.note_step(NO_STEP)

    def _settle(self, step: int, done: bytes | LogTime, outcome: Outcome) -> bytes:
        """Complete a step: record its outcome or compare it with the recorded one, and keep the step for an undo.

        Returns b"", or the recorded failure that replaces the answer. Raises ClassEdited.
        """
        check = self._check
        failure = b""
        if step in check.recorded:
            failure = check.kept_failure(step)
            has_failed_now = isinstance(outcome, bytes)
            if failure and not has_failed_now:
                check.note_undone(step, done)
                self._last.note_rejected_if_later(step)
                self._undo.roll_back()
            check.check_replayed(step, done, failure or outcome, self._live.state)
        elif step > 0 or self._user_code.has_time_passed:
            check.record(step, outcome)
        else:
            check.note_step(step)
        if self._live.is_half_changed:  # also after a refusal, as an undo must repeat what the method has changed
            self._undo.keep(abs(step), done, outcome)
            if self._undo.since_bytes > self._copier.renew_at_bytes:
                self._copier.renew_copy()
        return failure

    # Failed steps

    def _undo_command(self, error: BaseException, index: int) -> bytes:
        """Undo a command that has raised, and return the answer for its caller, which is the same on every node."""
        method, place = self._dispatcher.running
        message, seconds = self._undo_failure(method.attribute, error, index)
        self._last.note_rejected(index)
        log.warning(
            "%s: %s. It was undone, which took %.3f s; raise geraft.Refused for what callers may do wrong, before"
            " anything is changed: that costs nothing",
            self._live.name,
            message,
            seconds,
            exc_info=error,
        )
        return pack_failure(FAILED, message, place)

    def _undo_time_passed(self, error: BaseException, index: int) -> bytes:
        """Undo a call of time_passed that has raised, and return its outcome."""
        message, seconds = self._undo_failure("time_passed", error, -index)
        log.error(
            "%s: %s. It was undone, which took %.3f s, and is called again with the next entry: until then nothing"
            " expires",
            self._live.name,
            message,
            seconds,
            exc_info=error,
        )
        return pack_failure(FAILED, message)

    def _undo_failure(self, attribute: str, error: BaseException, step: int) -> tuple[str, float]:
        """Undo a method that raised. Return a description of the error, and how long the undo took in seconds.

        Re-raises the error if the method may succeed when it is called again.
        """
        if is_local(error):
            raise error
        has_not_failed_before = step in self._check.recorded and not self._check.has_failed(step)
        if has_not_failed_before and lacks_global(error):
            raise ClassMismatch(f"{attribute} has succeeded before the restart, but now raises {error!r}") from error
        seconds = self._undo.roll_back()
        return describe_failure(attribute, error), seconds

    # Reading the state

    def process_read(self, request: bytes) -> bytes:
        if self._name_guard.is_watching and (error := self._name_guard.error):
            raise ReadFailed(str(error))
        live = self._live
        with live.lock_for_query():
            if live.is_half_changed:
                self._undo.roll_back()
            if self._carried.unplaced:
                self._carried.place()
            return self._dispatcher.run_query(request)

    def _geraft_read_past(self, request: bytes, pending: PendingEntries) -> bytes | None:
        """Answer like process_read; None if a pending entry may change the answer.

        The lock is not taken if one of the entries runs a user's code, which may hang.
        """
        live = self._live
        try:
            changes = pending.decoded(self._changes_of)
            queries = self._methods.calls_in(request, "query")
        except Malformed, ClassMismatch:
            return None
        if changes is None or len(queries) != 1:
            return None
        with live.lock_for_query():
            if live.is_half_changed or changes.may_affect(live.state, *queries[0]):
                return None
            token = passed_entries.set((pending, changes))
            try:
                return self._dispatcher.run_query(request)
            finally:
                passed_entries.reset(token)

    def _changes_of(self, pending: PendingEntries) -> Any:
        calls = (call for command in pending.commands for call in self._methods.calls_in(command, "command"))
        return self.kind._geraft_changes_of(calls, pending.times)

    def keys_of(self, request: bytes, is_command: bool) -> list[Key] | None:
        """Return the keys that a call accesses, for the rules of geraft.rights; None if the class defines none."""
        return self._methods.keys_of(request, is_command)

    def next_deadline(self) -> float | None:
        if self._next_deadline is None:
            return None
        live = self._live
        with live.lock:
            if live.is_half_changed:
                self._undo.roll_back()
            return self._next_deadline(live.state)

    def _hash_state(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        if self._own_hash.is_computing and not anew:
            return None
        with self._live.lock:
            self._undo.roll_back_if_half_changed()
            hash = self._own_hash.begin(anew)
            if not anew:  # after a difference, the nodes decide which state is right
                self._check.note_digests(self._digests.of_hash(hash))
            return hash

    # Snapshots

    def snapshot(self) -> bytes:
        with self._live.lock:
            self._undo.roll_back_if_half_changed()
            self._own_hash.recompute_if_compared()
            return insert_rows(self._copier.snapshot(), self._encode_variables())

    def _encode_variables(self) -> Rows:
        if self._check.outcomes is None:  # without batches, the changes of commands and of other code look the same
            return self._carried.encode(self._live.state)
        return self._user_code.encode_variables(self._live.state)

    def begin_snapshot(self) -> Callable[[], bytes | Iterable[bytes]]:
        self._unknown_commands.check_snapshot(knows_any=self._live.has_log_data)
        with self._live.lock:
            self._undo.roll_back_if_half_changed()
            if self._check.outcomes is not None:
                self._user_code.check_before_snapshot(self._live.state)
            complete = self._copier.begin_snapshot(check_hashes=self._own_hash.is_compared)
            rows = {} if complete is None else self._encode_variables()
        if complete is None:
            return super().begin_snapshot()

        def complete_with_variables() -> Iterable[bytes]:
            pieces = complete()
            return chain([insert_rows(next(pieces), rows)], pieces)

        return complete_with_variables

    def restore(self, snapshot: bytes | None) -> None:
        snapshot, rows = (None, {}) if snapshot is None else split_rows(snapshot)
        state = None if snapshot is None else self._live.decode(snapshot)
        with self._live.lock:
            if state is None:
                self._carried.unplaced.clear()
                self._live.reset()
            else:
                has_moved_attributes = self._carried.install(rows, state)
                self._live.replace(state)
                if has_moved_attributes:
                    snapshot = self._live.encode()  # an undo must keep them
            self._live.note_restored(snapshot)
            self._undo.reset(snapshot)
            self._copier.reset(snapshot)
            self._geraft_user_class.begin_state()
            self._digests.begin_variables()

    def fold(self, old_snapshot: bytes | None, requests: Sequence[bytes]) -> bytes:
        raise NotImplementedError(
            "commands can't be folded without their times and indexes: the state is copied instead"
        )
