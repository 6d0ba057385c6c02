"""LiveObject: the present instance of a replicated class on a node, and the lock that guards it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from geraft.common.platform import monotonic
from geraft.common.read_deadline import start_deadline
from geraft.errors import ConfigError, ReadTimeout
from geraft.objects.context import Context
from geraft.objects.declared_variables import DeclaredVariables, VariablesCopy
from geraft.objects.replicated import RESERVED_NAMES, ReplicatedObject
from geraft.objects.snapshots import check_round_trip, has_snapshot_methods, load, save
from geraft.objects.values import Unserializable


class _TimedLock(AbstractContextManager[None]):
    def __init__(self, lock: Any, deadline: float) -> None:
        self._lock = lock
        self._deadline = deadline

    def __enter__(self) -> None:
        if not self._lock.acquire(timeout=max(self._deadline - monotonic(), 0.0)):
            raise ReadTimeout("the query could not start in time, because another query or a command is still running")

    def __exit__(self, *_: object) -> None:
        self._lock.__exit__(None, None, None)


class LiveObject:
    """Holds the instance that commands change. An undo or a restore replaces it, so no other part keeps a reference.

    make: the function that returns the initial object.
    lock: the threading.Lock under which the instance is read, changed and replaced.

    Raises ConfigError if the initial object is no ReplicatedObject, or if a snapshot can't contain it.
    """

    state: Any
    context: Context
    """The context of `state`."""

    def __init__(self, make: Callable[[], ReplicatedObject], lock: Any) -> None:
        state = make()
        if not isinstance(state, ReplicatedObject):
            raise ConfigError(f"{make!r} must make a ReplicatedObject, not a {type(state).__name__}")
        self.make = make
        self.lock: AbstractContextManager[Any] = lock
        self.is_locked: Callable[[], bool] = lock.locked
        self.variables: DeclaredVariables | None = None
        self.kind = kind = type(state)
        self.name = kind._geraft_name
        self.is_plain = not has_snapshot_methods(kind)
        """Whether a snapshot consists of the attributes, as the class has no snapshot method."""
        self._initial_attributes = frozenset(vars(state))
        if taken := sorted(self._initial_attributes.intersection(RESERVED_NAMES)):
            raise ConfigError(f"{kind.__name__}.{taken[0]}: geraft reserves this name, choose another one")
        try:
            self.initial_bytes = len(save(state, self.name, self._initial_attributes))
            check_round_trip(state)
        except Unserializable as error:
            raise ConfigError(
                f"a {kind.__name__} can't be kept in snapshots: {error}. Alternatively, define snapshot() and restore()"
            ) from None
        self.is_half_changed = False
        """Whether the state may contain changes that the undo log lacks. The dispatcher sets this flag before a method
        runs, and the undo log clears it. If it is set when a thread takes the lock, that thread must roll back."""
        self.has_log_data = False
        """Whether the state contains anything from the log."""
        self.replace(state)

    def lock_for_query(self) -> AbstractContextManager[Any]:
        """Return the lock. Entering it raises ReadTimeout if it is still held at the read's start_deadline."""
        if not (self.variables or self.is_locked()) or (deadline := start_deadline.get()) is None:
            return self.lock
        return _TimedLock(self.lock, deadline)

    def add_variables(self, variables: DeclaredVariables) -> None:
        """Make the declared variables a part of the state. Call this before the lock is first used."""
        variables.share_lock(self.lock)
        variables.check_program(self.kind, self.make)
        self.variables = self.lock = variables

    def copy_variables(self) -> VariablesCopy | None:
        """Return a copy of the declared variables; None if there are none. Raises Unserializable."""
        return self.variables.copy(self.state) if self.variables else None

    def reset(self) -> None:
        """Return to the initial state."""
        if self.variables:  # first, as __init__ may read them
            self.variables.reset(self.variables.keys)
        self.replace(self.make())

    def replace(self, state: Any) -> None:
        """Make another instance the present one."""
        self.state = state
        self.context = state.context
        self.context.follow_log()

    def note_restored(self, snapshot: bytes | None) -> None:
        """Note that the present instance was restored from this snapshot; None is the initial state."""
        self.has_log_data = snapshot is not None

    def encode(self) -> bytes:
        """Return a snapshot of the present state. Raises Unserializable."""
        return save(self.state, self.name, self._initial_attributes)

    def decode(self, snapshot: bytes) -> Any:
        """Return a new instance with the state of the snapshot."""
        return load(self.make, self.name, snapshot)
