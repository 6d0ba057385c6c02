"""ObjectApp: runs a replicated object as the state machine of a node."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgpack

from geraft.app import LogTime
from geraft.common.logs import Logger
from geraft.errors import ConfigError, GeraftError, ReadFailed, Refused
from geraft.objects.calls import (
    AT_ONCE,
    FAILED,
    FLAT,
    NOTHING,
    REFUSED,
    WHAT_IS_KNOWN,
    WHAT_IS_USED,
    pack_each,
    pack_result,
    pack_sentence,
    pack_value,
    read_call,
    seal_method,
)
from geraft.objects.context import QUERY, TIME
from geraft.objects.methods import Method
from geraft.objects.replicated import RESERVED, ReplicatedObject
from geraft.objects.snapshots import load, look_for_what_changes, save
from geraft.objects.values import WRONG, ClassMismatch, Malformed, Unfit, unseal
from geraft.replicated.unknown_commands import LeftOut
from geraft.rights import Key
from geraft.simple import SimpleRaftApp
from geraft.threads.signal_handlers import raised_by_signal_handler

log = Logger(__name__)

OF_THIS_NODE = (OSError, MemoryError, RecursionError, ImportError, GeraftError, ClassMismatch)
"""What a method may raise here and not on another node: the entry is tried again, until this node is well."""

REPLAYED_BYTES = 64 * 1024
"""After so many bytes of commands the state is written anew, or after twice the size it had, if that is more. What came
since is what a failed command costs to undo."""
EACH_BYTES = 64
"""What a command takes beside its own bytes."""
SENTENCE_CHARACTERS_MAX = 1000
UNKNOWN: tuple[Any, int] = None, 0
NO_PLAIN_CALL = (*WRONG, LookupError)
"""What Python and msgpack raise about bytes that are none."""


class ObjectApp(SimpleRaftApp):
    """Runs replicated objects on a node that you make yourself: RaftNode(to_raft_app(ObjectApp(Bank)), ...).

    geraft.open does this by itself. make: the class, or a function that makes the object as it is at first, the same on
    every node.

    A command either is done or leaves nothing behind. Refused is the method's own word that it changed nothing. After
    any other exception the state is made again, out of its last copy and the commands since. That takes time, and
    memory for the copy, and costs nothing where methods don't fail.
    """

    def __init__(self, make: Callable[[], ReplicatedObject]) -> None:
        state = make()
        if not isinstance(state, ReplicatedObject):
            raise ConfigError(f"{make!r} must make a ReplicatedObject, not a {type(state).__name__}")
        self._make = make
        self.kind = kind = type(state)
        self._name = kind._geraft_name
        self._initial = frozenset(vars(state))
        if taken := sorted(self._initial.intersection(RESERVED)):
            raise ConfigError(f"{kind.__name__}.{taken[0]}: geraft needs this name itself, choose another one")
        try:
            save(state, self._name, self._initial)
            look_for_what_changes(state)
        except Unfit as error:
            raise ConfigError(
                f"a {kind.__name__} can't be kept in snapshots: {error}. Or write snapshot() and restore() yourself"
            ) from None
        methods = kind._geraft_methods.values()
        self._methods = {seal_method(self._name, one): (one, 1 + len(one.parameters)) for one in methods}
        """By its sealed names; and how long a call of it is."""
        self._commands = {sealed: known for sealed, known in self._methods.items() if known[0].noun == "command"}
        """Those of them that change the state, for the short way."""
        self._time_passed: Callable[[Any], None] | None = getattr(kind, "time_passed", None)
        self._next_deadline: Callable[[Any], float | None] | None = getattr(kind, "next_deadline", None)
        self._state_hash: Callable[[Any, bool], bytes] | None = getattr(kind, "state_hash", None)
        if self._state_hash is not None:
            self.state_hash_version = getattr(kind, "state_hash_version", 1)
            self.state_hash = self._hash_state  # type: ignore[method-assign]  # else this app has none
        self._left_out = LeftOut(log)
        self._is_compared = False  # whether anybody wants the hash
        # As users' code has it, so in a patched process it is a patched one: all that takes it is in one hub there.
        self._lock = threading.Lock()
        self._become(state, None)

    def _become(self, state: Any, copy: bytes | None) -> None:
        self._go_on_with(state)
        self._knows_any = copy is not None
        """Whether the state has come of anything in the log."""
        self._copy = copy
        """The state in bytes, as it was before the commands in `since`; None: as it is made."""
        self._since: list[tuple[int, bytes | LogTime]] = []
        """Commands that were done, by the index of their entries, and the times that were told; of those that the
        object has not heard, or failed to take, the index is 0."""
        self._since_bytes = 0
        self._copy_at_bytes = 2 * len(copy) if copy is not None else 0

    def _go_on_with(self, state: Any) -> None:
        self._state = state
        self._context = state.context
        self._context.follow_log()
        self._half_changed = False

    # Commands and queries

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        with self._lock:
            if self._half_changed:
                self._undo()
            self._context.begin(entry_index)
            try:  # most calls have plain arguments alone, and are read in half the time
                call = msgpack.unpackb(request)
                method, length = self._commands.get(call[0], UNKNOWN)
                is_plain = len(call) == length and FLAT.issuperset(map(type, call))
            except NO_PLAIN_CALL:
                is_plain = False
            if not is_plain:
                try:
                    call = read_call(request)
                    if call[0] == AT_ONCE:
                        return self._run_at_once(entry_index, request, self._read_at_once(call))
                    method = self._find("command", call)
                except Malformed as error:
                    self._leave_out(error)
                    raise Refused(f"this is no command of a {self._name}: {error}") from None
            call[0] = self._state
            if method.version > 1:
                self._context.note_version(method.name, method.version)
            try:
                result = method.run(*call)
            except Refused:
                self._done(entry_index, request)  # it should have changed nothing, but all nodes must have what it did
                raise
            except BaseException as error:
                return self._failed(method, error)
            answer = NOTHING if result is None else pack_result(method, result)
            self._knows_any = True
            self._done(entry_index, request)
            return answer

    def _leave_out(self, error: Malformed) -> None:
        """Callers ask before they write, so most often it is of this class, as it was called before."""
        name = self._name
        self._left_out.tell(
            f"it is none of a {name}: {error}",
            f"If the class was renamed, give it the name that it had: class {name}(ReplicatedObject, name=...). If this"
            " is another one, stop this node, and open its directory with the right class",
            knows_any=self._knows_any,
        )

    def _read_at_once(self, calls: list[Any]) -> list[tuple[Method[..., Any], list[Any]]]:
        """All of them before the first one runs: if one can't be run here, none is."""
        read = [read_call(call) for call in calls[1:]]
        return [(self._find("command", call), call) for call in read]

    def _run_at_once(self, index: int, request: bytes, calls: list[tuple[Method[..., Any], list[Any]]]) -> bytes:
        answers = []
        for place, (method, call) in enumerate(calls):
            call[0] = self._state
            if method.version > 1:
                self._context.note_version(method.name, method.version)
            try:
                answers.append(pack_result(method, method.run(*call)))
            except Refused as refused:
                answers.append(pack_sentence(REFUSED, _in_short(str(refused))))
            except BaseException as error:
                return self._failed(method, error, place)
        self._knows_any = True
        self._done(index, request)
        return pack_each(answers)

    def process_read(self, request: bytes) -> bytes:
        with self._lock:
            if self._half_changed:
                self._undo()
            try:
                call = read_call(request)
                if call[0] == WHAT_IS_KNOWN:
                    return pack_value([self._why_not(sealed) for sealed in call[1:]])
                if call[0] == WHAT_IS_USED:
                    return pack_value(self._context.versions.get(call[1], 0))
                method = self._find("query", call)
            except (Malformed, ClassMismatch) as error:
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
        """What a call is about, as geraft.rights wants it, if the class knows that; None for any other object."""
        try:
            call = read_call(request)
            if call[0] in (WHAT_IS_KNOWN, WHAT_IS_USED) and not is_command:
                return []
            noun = "command" if is_command else "query"
            keys: list[Key] = []
            for one in [read_call(part) for part in call[1:]] if call[0] == AT_ONCE else [call]:
                about = self.kind._geraft_keys_of(self._find(noun, one), one[1:])
                if about is None:
                    return None
                keys += about
        except (Malformed, ClassMismatch):
            return None
        return keys

    def _why_not(self, sealed: Any) -> str:
        """What keeps this node from running a method, "" if nothing does."""
        try:
            if sealed not in self._methods:
                self._look_up(sealed)
        except (Malformed, ClassMismatch) as error:
            return str(error)
        return ""

    def _find(self, noun: str, call: list[Any]) -> Method[..., Any]:
        """The method that is meant. Raises Malformed, and ClassMismatch if a newer or older class would have it."""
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
                f" node takes {len(method.parameters)}: restart it with the class that fits. A parameter that is added"
                " needs a default, and the nodes need it before the callers"
            )
        has = ", ".join(str(one.version) for one in versions) or "none"
        raise ClassMismatch(
            f"{noun} {name!r} is wanted in version {version}, and the {self._name} of this node has {has}: restart it"
            " with the newer class"
        )

    # Time

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        with self._lock:
            if self._half_changed:
                self._undo()
            time_passed = self._time_passed
            if time_passed is not None:
                self._context.time = time
                self._context.begin(entry_index, TIME)
                try:
                    time_passed(self._state)
                except BaseException as error:
                    sentence, seconds = self._undone("time_passed", error)
                    log.error(
                        "%s: %s. It was undone, which took %.3f s, and is called again with the next entry: until then"
                        " nothing expires",
                        self._name,
                        sentence,
                        seconds,
                        exc_info=error,
                    )
                else:
                    self._done(entry_index, time)
                    return
            self._context.time = time
            since = self._since
            if since and since[-1][0] == 0:
                since[-1] = 0, time
            else:
                since.append((0, time))

    def next_deadline(self) -> float | None:
        if self._next_deadline is None:
            return None
        with self._lock:
            if self._half_changed:
                self._undo()
            return self._next_deadline(self._state)

    def _hash_state(self, entry_index: int, anew: bool) -> bytes:
        assert self._state_hash is not None
        self._is_compared = True
        with self._lock:
            if self._half_changed:
                self._undo()
            return self._state_hash(self._state, anew)

    # Leaving nothing behind

    def _failed(self, method: Method[..., Any], error: BaseException, place: int = 0) -> bytes:
        """Undo what the method has done before it raised; the answer for its caller, the same on every node."""
        sentence, seconds = self._undone(method.attribute, error)
        log.warning(
            "%s: %s. It was undone, which took %.3f s; raise geraft.Refused for what callers may do wrong, before"
            " anything is changed: that costs nothing",
            self._name,
            sentence,
            seconds,
            exc_info=error,
        )
        return pack_sentence(FAILED, sentence, place)

    def _undone(self, attribute: str, error: BaseException) -> tuple[str, float]:
        """Undo what a method has done before it raised; what it raised, and the seconds that took.

        Raises the error itself if the method may do better when it is called again.
        """
        self._half_changed = True
        if not isinstance(error, Exception) or isinstance(error, OF_THIS_NODE) or raised_by_signal_handler(error):
            raise error
        seconds = self._undo()
        try:
            said = repr(error)
        except Exception:
            said = type(error).__name__
        return _in_short(f"{attribute} raised {said}"), seconds

    def _undo(self) -> float:
        """Make the state again, as it was after the last command that was done. Gives the seconds it took."""
        started = time.perf_counter()
        state = self._make() if self._copy is None else load(self._make, self._name, self._copy)
        context = state.context
        context.follow_log()
        for index, done in self._since:
            if isinstance(done, LogTime):
                context.time = done
                if index and self._time_passed is not None:
                    context.begin(index, TIME)
                    self._time_passed(state)
                continue
            context.begin(index)
            one = read_call(done)
            calls = self._read_at_once(one) if one[0] == AT_ONCE else [(self._find("command", one), one)]
            for method, call in calls:
                call[0] = state
                if method.version > 1:
                    context.note_version(method.name, method.version)
                with contextlib.suppress(Refused):
                    method.run(*call)
        self._go_on_with(state)
        return time.perf_counter() - started

    def _done(self, index: int, done: bytes | LogTime) -> None:
        """Remember the command until the next copy, which is made now if enough has come."""
        self._since.append((index, done))
        self._since_bytes += len(done) + EACH_BYTES
        if self._since_bytes > self._copy_at_bytes:
            self._renew_copy()

    def _renew_copy(self) -> None:
        """From the first command on, so that a state which can't be kept is told at once."""
        size_bytes = self._since_bytes
        try:
            copy = self._save()
            if self._copy_at_bytes < REPLAYED_BYTES:  # the first few times, when the state is small
                look_for_what_changes(self._state)
        except Exception as error:
            log.error("%s can't be kept in snapshots any more, so the log will only grow: %s", self._name, error)
            self._copy_at_bytes = 2 * size_bytes + REPLAYED_BYTES
        else:
            self._copy_at_bytes = max(min(2 * size_bytes + 1000, REPLAYED_BYTES), 2 * len(copy))

    # Snapshots

    def _save(self) -> bytes:
        copy = save(self._state, self._name, self._initial)
        self._copy, self._since, self._since_bytes = copy, [], 0
        return copy

    def snapshot(self) -> bytes:
        with self._lock:
            if self._half_changed:
                self._undo()
            if self._state_hash is not None and self._is_compared:
                self._state_hash(self._state, True)  # so it is found out if something in it has changed by itself
            return self._save()

    def begin_snapshot(self) -> Callable[[], bytes | Iterable[bytes]]:
        self._left_out.check_snapshot(knows_any=self._knows_any)
        return super().begin_snapshot()

    def restore(self, snapshot: bytes | None) -> None:
        state = self._make() if snapshot is None else load(self._make, self._name, snapshot)
        with self._lock:
            self._become(state, snapshot)

    def fold(self, old_snapshot: bytes | None, requests: Sequence[bytes]) -> bytes:
        raise NotImplementedError("the commands alone don't tell their times and indexes: the state is copied instead")


def _in_short(sentence: str) -> str:
    """Fit to travel, whatever it says."""
    return sentence[:SENTENCE_CHARACTERS_MAX].encode(errors="replace").decode()
