"""ObjectApp: runs a replicated object as the state machine of a node."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import chain
from pickle import PickleError
from types import ModuleType
from typing import Any
from weakref import ref
from zlib import crc32

import msgpack

from geraft.app import LogTime
from geraft.common.logs import Logger
from geraft.errors import ConfigError, GeraftError, ReadFailed, Refused, SnapshotFailed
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
    FAILED,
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
    seal_method,
)
from geraft.objects.context import QUERY, TIME, Context
from geraft.objects.default_hash import hash_attributes
from geraft.objects.exact_copy import ExactCopy
from geraft.objects.methods import Method
from geraft.objects.omitted import OmittedEntries, add_omit_hint, omit_instructions
from geraft.objects.replay_check import NO_RESULT, REFUSAL, Outcome, ReplayCheck, outcome_of
from geraft.objects.replicated import RESERVED_NAMES, ReplicatedObject
from geraft.objects.snapshots import (
    CHECKED_PARTS_MAX,
    GradualSnapshot,
    GradualStateHash,
    check_round_trip,
    check_unshared,
    encode_context,
    has_snapshot_methods,
    load,
    own_record_head,
    save,
)
from geraft.objects.state_digests import Digests, StateDigests
from geraft.objects.user_code import UserCode
from geraft.objects.values import DECODE_ERRORS, ClassMismatch, Malformed, Unserializable, has_part, unseal
from geraft.objects.versions import why_level_too_low
from geraft.replicated.app_extras import AppExtras, OffersExtras
from geraft.replicated.background_work import STEP_SECONDS, BackgroundWork, TimeBudget
from geraft.replicated.unknown_commands import UnknownCommandGuard
from geraft.rights import Key
from geraft.simple import SimpleRaftApp
from geraft.threads.signal_handlers import raised_by_signal_handler

log = Logger(__name__)

LOCAL_ERRORS = (OSError, MemoryError, RecursionError, ImportError, GeraftError, ClassMismatch)
"""Errors that may occur on this node only. If a method raises one, the node retries the entry until it can apply it."""

REPLAYED_BYTES = 64 * 1024
"""Minimum total size of the commands between two in-memory copies of the state.

The next copy is made after this many bytes of commands, or after twice the size of the last copy if that is more. To
undo a failed command, the node restores the copy and replays the commands since.
"""
EXACT_COPY_BYTES_MAX = 4 * 1024 * 1024
"""Maximum size of a state whose copy in memory is an ExactCopy. A larger state is encoded only once for both the copy
and a snapshot."""
SMALL_STATE_BYTES = 16 * 1024
"""Maximum size of a state that is also copied and digested after each batch of entries, as far as SMALL_STATE_SHARE
permits. An undo then replays no acknowledged command, and a replay after a crash can compare the state."""
SMALL_STATE_SHARE = 0.005
"""Maximum share of the time for that work."""
COMMAND_OVERHEAD_BYTES = 64
"""Memory that a stored command needs in addition to its own bytes."""
CHANGES_AT_ONCE = 2000
"""Maximum number of changes that are merged, or of stored commands that are dropped, at once. This amount takes less
than a millisecond."""
REST_SECONDS = 4 * STEP_SECONDS
"""Pause between two steps of an incremental copy of the state. The steps run between commands."""
ERROR_CHARACTERS_MAX = 1000
ANSWERS_BYTES_MAX = 64 * 1024 * 1024
"""Maximum total size of the results of a batch of calls. The limit is needed because each result may be as large as
a value in the state."""
MANY_LOST = f"but what it returned is lost: the answers of calls made at once may have {ANSWERS_BYTES_MAX:,} bytes"
WORK_MAX = 500_000_000
"""Maximum work of one batch of calls, in the units of Context.work. This amount takes a few seconds.

Once a batch has reached the limit, its remaining calls are refused.
"""
LEVEL_CHANGE = -1
"""The pseudo log index that marks an item of `_since` as a change of the feature level."""
UNKNOWN: tuple[Any, int] = None, 0
UNPACK_ERRORS = (*DECODE_ERRORS, LookupError, Malformed)
"""The exceptions that Python and msgpack raise for invalid bytes."""

Step = tuple[int, bytes | LogTime | int, Outcome]
"""An applied command, log time or feature level, between the index of its entry and its outcome."""


class GradualCopy:
    """A copy of the state that is encoded incrementally while later commands change the state.

    level: the feature level at the time of the copy.
    since_bytes: the total size of the commands between the previous copy and this one.
    """

    def __init__(self, snapshot: GradualSnapshot, context: bytes, level: int, since_bytes: int) -> None:
        self.snapshot = snapshot
        self.level = level
        self.since_bytes = since_bytes
        self.pieces = [context]


class ObjectApp(SimpleRaftApp, OffersExtras):
    """Runs a replicated object on a node that you create yourself: RaftNode(to_raft_app(ObjectApp(Bank)), ...).

    geraft.open does this for you.

    make: the class, or a function that returns the initial object. The initial object must be the same on every node.

    A command is applied completely or not at all. By raising Refused, a method declares that it has changed nothing.
    After any other exception, the node restores its last copy of the state and replays the commands since. The copy
    takes memory, but the rebuild takes time only when a method fails.
    """

    def __init__(self, make: Callable[[], ReplicatedObject]) -> None:
        state = make()
        if not isinstance(state, ReplicatedObject):
            raise ConfigError(f"{make!r} must make a ReplicatedObject, not a {type(state).__name__}")
        self._make = make
        self.kind = kind = type(state)
        self._name = self.object_name = kind._geraft_name
        self._initial = frozenset(vars(state))
        if taken := sorted(self._initial.intersection(RESERVED_NAMES)):
            raise ConfigError(f"{kind.__name__}.{taken[0]}: geraft reserves this name, choose another one")
        try:
            self._initial_bytes = len(save(state, self._name, self._initial))
            check_round_trip(state)
        except Unserializable as error:
            raise ConfigError(
                f"a {kind.__name__} can't be kept in snapshots: {error}. Alternatively, define snapshot() and restore()"
            ) from None
        methods = kind._geraft_methods.values()
        self._methods = {seal_method(self._name, one): (one, 1 + len(one.parameters)) for one in methods}
        """Maps each method's identifier in the log (see seal_method) to the method and the number of items in its
        encoded calls."""
        self._commands = {sealed: known for sealed, known in self._methods.items() if known[0].noun == "command"}
        """The entries of `_methods` that are commands, for the fast path."""
        self._checks = kind._geraft_check is not ReplicatedObject._geraft_check
        self._fit: set[tuple[Any, ...]] = set()
        """The combinations of command and argument types that have passed the checks, and need no further check."""
        self._time_passed: Callable[[Any], None] | None = getattr(kind, "time_passed", None)
        self._next_deadline: Callable[[Any], float | None] | None = getattr(kind, "next_deadline", None)
        self._state_hash: Callable[[Any, bool], bytes] | None = getattr(kind, "state_hash", None)
        if self._state_hash is not None:
            self.state_hash_version = getattr(kind, "state_hash_version", 1)
            self.state_hash = self._hash_state  # type: ignore[method-assign]  # otherwise there is no hash
        self.default_hash = self._hash_attributes if self._state_hash is None else None
        self._user_code = UserCode(kind)
        self._user_commands, self._outer = self._user_code.commands, self._user_code.outer
        self.has_user_code = bool(self._user_code)
        self.describe_variables = self._user_code.describe_variables
        self.command_index = 0
        self._time_index = 0  # the last entry for which the user's time_passed has run
        self._is_plain = not has_snapshot_methods(kind)
        self._digests = StateDigests(self._digest_hash, self.state_hash_version)
        self._check = ReplayCheck(self._name, self._digests)
        self.expect = self._check.expect
        self._budget = TimeBudget(SMALL_STATE_SHARE)
        self._lacked_a_method = False
        """Whether a read has called a method that only a newer version of the class has.

        OpenedNode resets this flag, and looks for a process that has the newer class.
        """
        self._left_out = UnknownCommandGuard(log)
        self._omitted = OmittedEntries() or None
        self._newest = 0, b""  # the entry that was begun last
        self._running: tuple[Method[..., Any], int]  # the method that was called last, and its place in its batch
        self._rejected_index = 0  # the last entry with a call that was refused or has failed
        self._is_compared = False  # whether the hash was ever requested
        self._is_hashing = False  # whether a hash is being computed beside commands
        # A patched lock in a patched process, where all its users run in one hub.
        self._lock = threading.Lock()
        self._reset_state(state, None)

    def _reset_state(self, state: Any, copy: bytes | None) -> None:
        self._use_state(state)
        self.state_bytes = self._initial_bytes if copy is None else len(copy)
        if self._is_small:
            self._digests.begin(state)
        self._check.last_step = 0
        self._knows_any = copy is not None
        """Whether the state contains anything from the log."""
        self._copy: Sequence[bytes] | ExactCopy | None = None if copy is None else [copy]
        """The serialised state before the commands in `_older` and `_since`; None: the initial state."""
        self._since: list[Step] = []
        """The commands and log times that were applied since the last copy of the state.

        The index is 0 for a log time that was not passed to the object's time_passed().
        """
        self._older: list[Step] = []
        """Former items of `_since` that were applied before the copy in progress began. They are dropped when that
        copy is complete."""
        self._copying: ref[GradualCopy] | None = None
        """A weak reference to the copy of the state that is being made. The copy ends when it is garbage collected."""
        self._renewal: Iterator[None] | None = None
        """An iterator that performs one step of the incremental copy of the state each time it is advanced; None if
        no such copy is in progress."""
        self._renew_at = 0.0
        """The time at which the next step of `_renewal` is due."""
        self._since_bytes = 0
        self._copy_at_bytes = 2 * len(copy) if copy is not None else 0
        self._copy_level = 1
        """The feature level at the time of the copy."""

    def _use_state(self, state: Any) -> None:
        self._state = state
        self._context = state.context
        self._context.follow_log()
        self._half_changed = False

    @property
    def _is_small(self) -> bool:
        return self.has_user_code and self.state_bytes <= SMALL_STATE_BYTES

    @property
    def context(self) -> Context:
        """Log time and feature level of the last applied entry."""
        context: Context = self._context
        return context

    # Commands and queries

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        with self._lock:
            if self._half_changed:
                self._undo()
            if self._check.last_index and self._is_small and self._check.has_failed(entry_index):
                self._copy_small_state()  # as in the first run, so that the undo replays nothing
            self._context.begin(entry_index)
            self._newest = entry_index, request
            try:
                if self._omitted is not None:
                    self._omitted.check(entry_index, request, self._context.omitted)
                answer, outcome = self._run_command(request)
            except Refused as refused:
                if isinstance(refused.__cause__, Malformed) and entry_index not in self._check.recorded:
                    raise  # unrecorded: if this class is the wrong one, the right one must still be able to start
                self._rejected_index = entry_index
                if failure := self._settle(entry_index, request, REFUSAL):
                    return failure
                raise
            except BaseException as error:
                add_omit_hint(error, entry_index, request)
                if not self._half_changed:  # no method has run
                    raise
                failure = self._answer_failure(error, entry_index)
                return self._settle(entry_index, request, failure) or failure
            return self._settle(entry_index, request, outcome) or answer

    def _run_command(self, request: bytes) -> tuple[bytes, int]:
        """Decode a command and run it. Return its answer and its outcome; raise what its method raises.

        Sets `_half_changed` as soon as a method runs.
        """
        is_plain = is_fit = False
        checks_arguments = self._checks and self._context.feature_level > 1
        if len(request) <= CONTAINERS_MAX:
            try:  # most calls have plain arguments only, and are decoded in half the time
                if len(request) > UNCHECKED_BYTES_MAX:
                    check_lengths(request)
                call = msgpack.unpackb(request)
                method, length = self._commands.get(call[0], UNKNOWN)
                if checks_arguments:
                    kinds = (method, *map(type, call))
                    is_fit = kinds in self._fit
                is_plain = is_fit or (len(call) == length and SCALAR_TYPES.issuperset(map(type, call)))
            except UNPACK_ERRORS:
                pass
        if not is_plain:
            try:
                check_lengths(request)
                reader = BoundedReader() if self._context.feature_level > 1 else None
                call = read_call(request, reader.unpack) if reader else read_call(request)
                batch = self._read_batch(call, reader) if call[0] == BATCH else None
                if batch is None:
                    method = self._find("command", call)
            except TooCostly as error:
                raise Refused(f"a call can't have {error}") from None
            except Malformed as error:
                self._leave_out(error)
                raise Refused(f"this is no command of a {self._name}: {error}") from error
            if batch is not None:
                return self._run_batch(batch)
        if checks_arguments and not is_fit and self._state._geraft_check(method, call[1:]) and is_plain:
            self._fit.add(kinds)
        call[0] = self._state
        self._running, self._half_changed = (method, 0), True
        if method.version > 1:
            self._context.note_version(method.name, method.version)
        if method in self._user_commands:
            self.command_index = self._newest[0]
        result = method.run(*call)
        self._knows_any = True
        if result is None:
            return NONE_RESULT, NO_RESULT
        answer = pack_result(method, result)
        return answer, outcome_of(answer, result)

    def _geraft_extras(self) -> AppExtras:
        return AppExtras(
            way_out=self._way_out,
            prepare_snapshot=self._prepare_snapshot,
            user_class=self,
            make_adapter=self.kind._geraft_make_adapter,
        )

    def take_missing_method(self) -> bool:
        has_lacked = self._lacked_a_method
        if has_lacked:
            self._lacked_a_method = False
        return has_lacked

    def _way_out(self) -> str:
        return omit_instructions(*self._newest)

    def _leave_out(self, error: Malformed) -> None:
        """Report that an unknown command in the log is skipped.

        Callers check that a command exists before they write it, so the most likely cause is that the class was
        renamed.
        """
        name = self._name
        self._left_out.report(
            f"it is none of a {name}: {error}",
            f"If the class was renamed, give it the name that it had: class {name}(ReplicatedObject, name=...). If this"
            " is another one, stop this node, and open its directory with the right class",
            knows_any=self._knows_any,
        )

    def _read_batch(self, calls: list[Any], reader: BoundedReader | None) -> list[tuple[Method[..., Any], list[Any]]]:
        """Decode all calls of a batch before the first call runs, so that no call runs if this node can't run all of
        them."""
        read = [read_call(call, reader.unpack) if reader else read_call(call) for call in calls[1:]]
        return [(self._find("command", call), call) for call in read]

    def _run_batch(self, calls: list[tuple[Method[..., Any], list[Any]]]) -> tuple[bytes, int]:
        """Run the calls of a batch; otherwise like _run_command."""
        answers = []
        outcome, room = 0, ANSWERS_BYTES_MAX
        self._half_changed = True
        for place, (method, call) in enumerate(calls):
            call[0] = self._state
            self._running = method, place
            if method in self._user_commands:
                self.command_index = self._newest[0]
            try:
                if self._context.feature_level > 1:
                    if self._context.work > WORK_MAX:
                        raise Refused("the calls made at once before this one took too long: make fewer at a time")
                    self._state._geraft_check(method, call[1:])
                if method.version > 1:
                    self._context.note_version(method.name, method.version)
                result = method.run(*call)
                if room > 0 or self._context.feature_level < 2 or result is None:
                    answers.append(pack_result(method, result))
                    room -= len(answers[-1])
                else:
                    answers.append(pack_failure(LOST, f"{method.attribute} was applied, {MANY_LOST}"))
                outcome = outcome_of(answers[-1], result, outcome)
            except Refused as refused:
                self._rejected_index = max(self._rejected_index, self._context.index)
                answers.append(pack_failure(REFUSED, _shorten(str(refused))))
                outcome = crc32(answers[-1][:1], outcome)
        self._knows_any = True
        return pack_batch_result(answers), outcome

    def process_read(self, request: bytes) -> bytes:
        with self._lock:
            if self._half_changed:
                self._undo()
            try:
                call = read_call(request, unpack_bounded)
                if call[0] == CHECK_METHODS:
                    level = self._context.feature_level
                    return pack_value([level if one == CLUSTER_LEVEL else self._why_not(one) for one in call[1:]])
                if call[0] == NEWEST_VERSION_USED:
                    return pack_value(self._context.versions.get(call[1], 0))
                method = self._find("query", call)
            except (Malformed, ClassMismatch) as error:
                self._lacked_a_method |= isinstance(error, ClassMismatch)
                # Callers of release 0.2.0 recognise this error by the beginning of its message.
                raise ReadFailed(f"this is no query that this node's {self._name} has: {error}") from None
            call[0] = self._state
            self._context.begin(self._context.index, QUERY)
            try:
                return pack_result(method, method.run(*call))
            except GeraftError:
                raise
            except Exception as error:
                raise ReadFailed(f"{method.attribute} raised {error!r}") from error

    def keys_of(self, request: bytes, is_command: bool) -> list[Key] | None:
        """Return the keys that a call accesses, for the rules of geraft.rights; None if the class defines none."""
        try:
            reader = BoundedReader()
            call = read_call(request, reader.unpack)
            if call[0] in (CHECK_METHODS, NEWEST_VERSION_USED) and not is_command:
                return []
            noun = "command" if is_command else "query"
            keys: list[Key] = []
            for one in [read_call(part, reader.unpack) for part in call[1:]] if call[0] == BATCH else [call]:
                about = self.kind._geraft_keys_of(self._find(noun, one), one[1:])
                if about is None:
                    return None
                keys += about
        except (Malformed, ClassMismatch):
            return None
        return keys

    def _why_not(self, sealed: Any) -> str:
        """Return the reason why callers must not write a call of this method to the log; "" if this node can run the
        method.

        sealed: the method's identifier in the log (see seal_method).

        The feature level is checked here, and never when an entry is applied. The reason is that release 0.2.0 wrote
        and acknowledged commands of level 2 while the cluster was at level 1.
        """
        try:
            method, length = self._methods.get(sealed) or self._look_up(sealed)
        except (Malformed, ClassMismatch) as error:
            return str(error)
        needed, level = self.kind._geraft_level_of(method.before(length - 1)), self._context.feature_level
        return why_level_too_low(needed, level) if needed > level else ""

    def _find(self, noun: str, call: list[Any]) -> Method[..., Any]:
        """Return the method that the decoded call refers to.

        noun: the expected kind of method, "command" or "query".

        Raises Malformed, or ClassMismatch if a newer or older version of the class would have the method.
        """
        known = self._methods.get(call[0])
        if known is None:
            known = self._methods[call[0]] = self._look_up(call[0])
        method, length = known
        if len(call) != length or method.noun != noun:
            raise Malformed(f"{method.attribute} is a {method.noun}, and takes {length - 1} arguments")
        return method

    def _look_up(self, sealed: bytes) -> tuple[Method[..., Any], int]:
        try:
            noun, owner, name, version, count = unseal(sealed)
        except ValueError:
            raise Malformed("these are not the names of a method") from None
        if owner != self._name:
            raise Malformed(f"it is for a {owner}")
        versions = [one for one in self.kind._geraft_methods.values() if (one.noun, one.name) == (noun, name)]
        for method in versions:
            if method.version != version:
                continue
            if method.required <= count <= len(method.parameters):
                return method, 1 + count
            raise ClassMismatch(
                f"{noun} {name!r}, version {version}, is called with {count} arguments, and the {self._name} of this"
                f" node takes {len(method.parameters)}: restart the node with a class that matches the call. When you"
                " add a parameter, give it a default, and upgrade the nodes before the callers"
            )
        has = ", ".join(str(one.version) for one in versions) or "none"
        raise ClassMismatch(
            f"{noun} {name!r} is wanted in version {version}, and the {self._name} of this node has {has}: restart it"
            " with the newer class"
        )

    # Feature level and time

    def feature_level_raised(self, level: int) -> None:
        """Apply the entries that follow by the rules of this feature level; see RaftApp.feature_level_raised."""
        with self._lock:
            if self._half_changed:
                self._undo()
            self._context.feature_level = level
            self._since.append((LEVEL_CHANGE, level, NO_RESULT))
            self._check.last_step = 0

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        with self._lock:
            if self._half_changed:
                self._undo()
            time_passed = self._time_passed
            if time_passed is not None:
                self._context.time = time
                self._context.begin(entry_index, TIME)
                outcome: Outcome = NO_RESULT
                if self._user_code.has_time_passed:
                    self._time_index = entry_index
                self._half_changed = True
                try:
                    time_passed(self._state)
                except BaseException as error:
                    message, seconds = self._undo_failure("time_passed", error, -entry_index)
                    outcome = pack_failure(FAILED, message)
                    log.error(
                        "%s: %s. It was undone, which took %.3f s, and is called again with the next entry: until then"
                        " nothing expires",
                        self._name,
                        message,
                        seconds,
                        exc_info=error,
                    )
                if not self._settle(-entry_index, time, outcome) and outcome == NO_RESULT:
                    return
            self._context.time = time
            self._context.index = self._context.index or entry_index  # a snapshot does not contain the index
            since = self._since
            if since and since[-1][0] == 0:
                since[-1] = 0, time, NO_RESULT
            else:
                since.append((0, time, NO_RESULT))

    def next_deadline(self) -> float | None:
        if self._next_deadline is None:
            return None
        with self._lock:
            if self._half_changed:
                self._undo()
            return self._next_deadline(self._state)

    def _hash_state(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        assert self._state_hash is not None
        self._is_compared = True
        if self._is_hashing and not anew:
            return None
        with self._lock:
            if self._half_changed:
                self._undo()
            gradual: GradualStateHash | None = self._state._geraft_begin_hash(anew)
            if gradual is None:
                hash = self._state_hash(self._state, anew)
                if not anew:  # after a difference, the nodes decide which state is right
                    self._check.note_digests(self._digests.of_hash(hash))
                return hash
        self._is_hashing = True

        def complete() -> bytes:
            try:
                return gradual.complete(self._lock, BackgroundWork().pause_if_due)
            finally:
                self._is_hashing = False

        return complete

    def _hash_attributes(self) -> bytes | None:
        with self._lock:
            if self._half_changed:
                self._undo()
            checksums: dict[str, int] = {}
            hash = hash_attributes(self._state, self._make, checksums)
            if hash is not None and self._is_plain:
                self._check.note_digests(self._digests.of_checksums(checksums))
            return hash

    def _digest_hash(self, state: Any) -> Digests:
        if self._state_hash is not None and not self._is_hashing:
            with contextlib.suppress(Exception):  # the next state check reports it
                return self._digests.of_hash(self._state_hash(state, False))
        return {}

    # Outcomes; see UserClassApp and ReplayCheck

    def _settle(self, step: int, done: bytes | LogTime, outcome: Outcome) -> bytes:
        """Complete a step: record its outcome or compare it with the recorded one, and keep the step for an undo.

        Returns b"", or the recorded failure that replaces the answer. Raises ClassEdited.
        """
        check, failure = self._check, b""
        if step in check.recorded:
            if (failure := check.kept_failure(step)) and not isinstance(outcome, bytes):
                check.note_undone(step, done)
                self._rejected_index = max(self._rejected_index, step)
                self._undo()
            check.check_replayed(step, done, failure or outcome, self._state)
        elif check.outcomes is not None:
            check.last_step = step
            if step > 0 or self._user_code.has_time_passed:
                check.outcomes[step] = outcome
        if self._half_changed:  # also after a refusal: if the method has changed something, a replay must repeat that
            self._half_changed = False
            self._since.append((abs(step), done, outcome))
            self._since_bytes += len(done) + COMMAND_OVERHEAD_BYTES
            if self._since_bytes > self._copy_at_bytes:
                self._renew_copy()
        return failure

    def begin_batch(self) -> None:
        self._check.outcomes = {}
        self._outer.begin_batch()

    def end_batch(self, index: int) -> tuple[bytes, bool]:
        outcomes = self._check.outcomes or {}
        if self._outer.end_batch():
            self._user_code.report_variables()
        if outcomes and self._is_small and self._budget.has_time():
            with self._lock, self._budget:
                if self._copy_small_state():
                    digests = {} if self._user_code.has_snapshot else self._digests.of_attributes(self._state)
                    self._check.note_digests(digests | self._digest_hash(self._state))
        has_failure = self._rejected_index in outcomes and bytes in map(type, outcomes.values())
        return self._check.end_batch(index), has_failure

    def end_replay(self, snapshot_index: int, feed_indexes: Iterable[int]) -> bool:
        if not self._check.is_overridden:
            return False
        try:
            return self.wants_snapshot(snapshot_index, feed_indexes)
        except (SnapshotFailed, Unserializable) as error:
            self._check.check_without_snapshot(str(error))
            return False

    def wants_snapshot(self, snapshot_index: int, feed_indexes: Iterable[int]) -> bool:
        if max(self.command_index, self._time_index) <= snapshot_index:
            return False
        if self._check.last_index:
            raise SnapshotFailed("the replay after its start is not complete")
        if any(snapshot_index <= index < self._rejected_index for index in feed_indexes):
            raise SnapshotFailed(
                "a feed has not confirmed a refused or failed call, whose result a snapshot would lack"
            )
        with self._lock:
            if self._half_changed:
                self._undo()
            self._user_code.check_restorable(self._state, CHECKED_PARTS_MAX if snapshot_index else None)
        return True

    # Undoing failed commands

    def _answer_failure(self, error: BaseException, index: int) -> bytes:
        """Undo a method that raised an exception, and return the answer for its caller. The answer is the same on every
        node.
        """
        method, place = self._running
        message, seconds = self._undo_failure(method.attribute, error, index)
        self._rejected_index = index
        log.warning(
            "%s: %s. It was undone, which took %.3f s; raise geraft.Refused for what callers may do wrong, before"
            " anything is changed: that costs nothing",
            self._name,
            message,
            seconds,
            exc_info=error,
        )
        return pack_failure(FAILED, message, place)

    def _undo_failure(self, attribute: str, error: BaseException, step: int) -> tuple[str, float]:
        """Undo a method that raised. Return a description of the error, and how long the undo took in seconds.

        Re-raises the error if the method may succeed when it is called again.
        """
        if not isinstance(error, Exception) or isinstance(error, LOCAL_ERRORS) or raised_by_signal_handler(error):
            raise error
        if _lacks_global(error) and not isinstance(self._check.recorded.get(step, b""), bytes):
            raise ClassMismatch(f"{attribute} has succeeded before the restart, but now raises {error!r}") from error
        seconds = self._undo()
        try:
            has_set = has_part(error.args, lambda part: type(part) in (set, frozenset))
            description = f"{type(error).__name__} about a set" if has_set else repr(error)  # its order differs by node
        except Exception:
            description = type(error).__name__
        return _shorten(f"{attribute} raised {description}"), seconds

    def _undo(self) -> float:
        """Rebuild the state as it was after the last applied command. Returns the duration in seconds.

        Raises ClassEdited if the commands since the last copy of the state now produce something else.
        """
        started = time.perf_counter()
        self._half_changed = True
        index, omitted = self._context.index, self._context.omitted
        if isinstance(self._copy, ExactCopy):
            self._use_state(self._copy.load(self._make))
        else:
            self._use_state(load(self._make, self._name, b"".join(self._copy)) if self._copy else self._make())
        self._context.feature_level, self._context.omitted = self._copy_level, omitted
        try:
            for step in chain(self._older, self._since):
                self._repeat(*step)
        finally:
            self._context.index, self._half_changed = index, True
        self._half_changed = False
        return time.perf_counter() - started

    def _repeat(self, index: int, done: bytes | LogTime | int, first: Outcome) -> None:
        """Apply a step again for an undo, and compare its outcome."""
        context = self._context
        if isinstance(done, int):
            context.feature_level = done
            return
        outcome: Outcome = NO_RESULT
        try:
            if isinstance(done, bytes):
                context.begin(index)
                outcome = self._run_command(done)[1]
            else:
                context.time = done
                if index and self._time_passed is not None:
                    context.begin(index, TIME)
                    self._time_passed(self._state)
        except Refused:
            outcome = REFUSAL
        except Exception as error:
            if isinstance(error, LOCAL_ERRORS) or raised_by_signal_handler(error):
                raise
            outcome = pack_failure(FAILED, _shorten(repr(error)))
        if index:
            self._check.check_repeated(index if isinstance(done, bytes) else -index, done, first, outcome, self._state)

    def _copy_small_state(self) -> bool:
        """Renew the copy of the state ahead of its schedule, so that an undo replays nothing. Returns whether it
        did."""
        if self._renewal is not None or (self._copying is not None and self._copying() is not None):
            return False
        try:
            copy = self._whole_copy()
            if not isinstance(copy, ExactCopy):
                check_unshared(self._state, None)  # else the state after an undo would depend on this node's timing
        except Exception as error:  # scheduled copies and snapshots report it
            if raised_by_signal_handler(error):
                raise
            self.state_bytes = SMALL_STATE_BYTES + 1
            return False
        self._copy, self._copy_level, self.state_bytes = copy, self._context.feature_level, _size_of(copy)
        self._older, self._since = [], []
        return True

    def _renew_copy(self) -> None:
        """Make a new in-memory copy of the state, or continue the copy in progress.

        The first copy is made right after the first command, so that unserialisable state is reported early. A copy
        that takes long is made in steps, which run between this command and later commands.
        """
        try:
            if self._renewal is None:
                if self._copying is not None and self._copying() is not None:
                    return  # a snapshot is being made, which renews the copy
                copying = self._begin_copy(check_hashes=False)
                if copying is None:
                    self._copy_at_once()
                if self._copy_at_bytes < REPLAYED_BYTES:  # only while the state is small
                    if isinstance(self._copy, ExactCopy):
                        save(self._state, self._name, self._initial)
                    check_round_trip(self._state)
                if copying is None:
                    return
                self._renewal = self._make_copy(copying, contextlib.nullcontext())
            elif time.perf_counter() < self._renew_at:
                return
            until = time.perf_counter() + STEP_SECONDS
            for _ in self._renewal:
                if time.perf_counter() > until:
                    self._renew_at = until + REST_SECONDS
                    return
            self._renewal = None
        except Exception as error:
            log.error("%s can't be kept in snapshots any more, so the log will only grow: %s", self._name, error)
            self._renewal = None
            self._copy_at_bytes = 2 * self._since_bytes + REPLAYED_BYTES

    # Snapshots

    def _whole_copy(self, snapshot: bytes = b"") -> Sequence[bytes] | ExactCopy:
        """Return a copy of the state for an undo. snapshot: the encoded state, if that is at hand."""
        if self._is_plain and (len(snapshot) or self.state_bytes) <= EXACT_COPY_BYTES_MAX:
            with contextlib.suppress(TypeError, PickleError):  # save() names the attribute
                return ExactCopy(self._state)
        return [snapshot or save(self._state, self._name, self._initial)]

    def _copy_at_once(self, snapshot: bytes = b"") -> None:
        self._renewal = self._copying = None
        copy = self._whole_copy(snapshot)
        self._older = []
        self._since, since_bytes = [], self._since_bytes
        self._renewed(copy, self._context.feature_level, since_bytes)

    def _renewed(self, copy: Sequence[bytes] | ExactCopy, level: int, since_bytes: int) -> None:
        self._copy, self._copy_level = copy, level
        self._since_bytes -= since_bytes
        size_bytes = self.state_bytes = _size_of(copy)
        self._copy_at_bytes = max(min(2 * since_bytes + 1000, REPLAYED_BYTES), 2 * size_bytes)

    def _begin_copy(self, *, check_hashes: bool) -> GradualCopy | None:
        """Begin an incremental copy of the present state. Returns None if the object can only be copied in one go."""
        self._renewal = None  # this ends an earlier copy of this kind
        snapshot = self._state._geraft_begin_snapshot(check_hashes)
        if snapshot is None:
            return None
        context = encode_context(self._state, self._name)
        copying = GradualCopy(snapshot, context, self._context.feature_level, self._since_bytes)
        self._copying = ref(copying)
        self._older += self._since
        self._since = []
        return copying

    def _make_copy(self, copying: GradualCopy, guard: AbstractContextManager[Any]) -> Iterator[None]:
        """Complete a copy of the state in steps of about a millisecond, yielding between the steps.

        guard: the lock that commands run under, or a null context if the caller already holds that lock.
        """
        snapshot, encoded = copying.snapshot, []
        for piece in snapshot.pieces(guard):
            encoded.append(piece)
            yield
        copying.pieces += [own_record_head(sum(map(len, encoded))), *encoded]
        replaced: list[Any] = []
        with guard:
            snapshot.end()
            if self._copying is not None and self._copying() is copying:
                self._copying = None
                replaced, self._older = self._older, replaced
                self._renewed(copying.pieces, copying.level, copying.since_bytes)
        is_merged = False
        while not is_merged:
            with guard:
                is_merged = snapshot.merge(CHANGES_AT_ONCE)
            yield
        while replaced:
            del replaced[-CHANGES_AT_ONCE:]
            yield

    def snapshot(self) -> bytes:
        with self._lock:
            if self._half_changed:
                self._undo()
            if self._state_hash is not None and self._is_compared:
                self._state_hash(self._state, True)  # a full hash detects changes outside of commands
            snapshot = save(self._state, self._name, self._initial)
            self._copy_at_once(snapshot)
            return snapshot

    def _prepare_snapshot(self) -> bool:
        """Return whether a snapshot can begin without delaying commands.

        If an incremental copy of the state is in progress, this first continues the copy, and returns whether it is
        complete.
        """
        with self._lock:
            if self._renewal is None or self._half_changed:
                return True
            self._renew_at = 0.0
            self._renew_copy()
            return self._renewal is None

    def begin_snapshot(self) -> Callable[[], bytes | Iterable[bytes]]:
        self._left_out.check_snapshot(knows_any=self._knows_any)
        with self._lock:
            if self._half_changed:
                self._undo()
            if self._check.outcomes is not None:
                self._user_code.check_before_snapshot(self._state)
            copying = self._begin_copy(check_hashes=self._is_compared)
        if copying is None:
            return super().begin_snapshot()

        def make() -> Sequence[bytes]:
            work = BackgroundWork()
            try:
                for _ in self._make_copy(copying, self._lock):
                    work.pause_if_due()
            except BaseException:
                with self._lock:
                    copying.snapshot.end()
                    if self._copying is not None and self._copying() is copying:
                        self._copying = None
                raise
            return copying.pieces

        return make

    def restore(self, snapshot: bytes | None) -> None:
        state = self._make() if snapshot is None else load(self._make, self._name, snapshot)
        with self._lock:
            self._reset_state(state, snapshot)

    def fold(self, old_snapshot: bytes | None, requests: Sequence[bytes]) -> bytes:
        raise NotImplementedError(
            "commands can't be folded without their times and indexes: the state is copied instead"
        )


def _size_of(copy: Sequence[bytes] | ExactCopy) -> int:
    return copy.size_bytes if isinstance(copy, ExactCopy) else sum(map(len, copy))


def _lacks_global(error: BaseException) -> bool:
    """Return whether the error is about a global name, which the program may still define below geraft.open."""
    return type(error) is NameError or (type(error) is AttributeError and type(error.obj) is ModuleType)


def _shorten(message: str) -> str:
    """Return the error message cut to ERROR_CHARACTERS_MAX, with characters that can't be encoded replaced."""
    return message[:ERROR_CHARACTERS_MAX].encode(errors="replace").decode()
