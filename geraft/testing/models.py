"""Models for geraft.testing.linearizability: registers, key-value stores, locks, queues and others.

Each input class is an operation, and its docstring describes the answer. To write a model of your own, see
linearizability.Model and docs/toolkit/testing.md.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, Protocol

from geraft import kv

# A register ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Read:
    """Read a register or a counter. The answer is its value."""


@dataclass(frozen=True, slots=True)
class Write:
    """Write a register. The answer is None."""

    value: Hashable


@dataclass(frozen=True, slots=True)
class Register:
    """Model of a register: a single value that is read and written."""

    initial_value: Hashable = None

    def initial(self, key: Hashable) -> Hashable:
        return self.initial_value

    def key_of(self, input: Read | Write) -> Hashable:
        return None

    def is_read(self, input: Read | Write) -> bool:
        return isinstance(input, Read)

    def step(self, state: Hashable, input: Read | Write) -> tuple[Hashable, Any]:
        return (input.value, None) if isinstance(input, Write) else (state, state)


# A key-value store ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Get:
    """Read a key. The answer is its value, or None if the key does not exist."""

    key: str


@dataclass(frozen=True, slots=True)
class Put:
    """Set a key. The answer is whether the key had a value before."""

    key: str
    value: bytes


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete a key. The answer is whether the key existed."""

    key: str


@dataclass(frozen=True, slots=True)
class CompareAndSet:
    """Set a key if it has the expected value. The answer is whether the key was set.

    expected: None if the key must not exist.
    """

    key: str
    expected: bytes | None
    value: bytes


KeyValueInput = Get | Put | Delete | CompareAndSet


@dataclass(frozen=True, slots=True)
class KeyValue:
    """Model of geraft.kv. The state is that of one key: bytes, or None if it does not exist."""

    def initial(self, key: Hashable) -> bytes | None:
        return None

    def key_of(self, input: KeyValueInput) -> Hashable:
        return input.key

    def is_read(self, input: KeyValueInput) -> bool:
        return isinstance(input, Get)

    def step(self, state: bytes | None, input: KeyValueInput) -> tuple[bytes | None, Any]:
        match input:
            case Get():
                return state, state
            case Put():
                return input.value, state is not None
            case Delete():
                return None, state is not None
            case CompareAndSet():
                return (input.value, True) if state == input.expected else (state, False)


class Caller(Protocol):
    """The interface that call_key_value needs. RaftNode and Client have it."""

    def apply(self, message: bytes, /) -> bytes: ...

    def read(self, message: bytes, /) -> bytes: ...


def call_key_value(caller: Caller, input: KeyValueInput) -> Any:
    """Make the call on a cluster that runs geraft.kv; return the answer in the form that the model KeyValue uses."""
    match input:
        case Get():
            return kv.decode_value(caller.read(kv.get(input.key)))
        case Put():
            command = kv.put(input.key, input.value)
        case Delete():
            command = kv.delete(input.key)
        case CompareAndSet():
            command = kv.compare_and_set(input.key, input.expected, input.value)
    return kv.decode_command_reply(caller.apply(command)).done


# A counter -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Add:
    """Add to a counter. The answer is the new value."""

    amount: int = 1


@dataclass(frozen=True, slots=True)
class Counter:
    """Model of a counter. The operation `Add` changes its value, and the operation `Read` returns the value."""

    initial_value: int = 0

    def initial(self, key: Hashable) -> int:
        return self.initial_value

    def key_of(self, input: Read | Add) -> Hashable:
        return None

    def is_read(self, input: Read | Add) -> bool:
        return isinstance(input, Read)

    def step(self, state: int, input: Read | Add) -> tuple[int, int]:
        after = state + input.amount if isinstance(input, Add) else state
        return after, after


# A lock --------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Acquire:
    """Try to acquire a lock without waiting. The answer is whether the owner got the lock."""

    lock: str
    owner: str


@dataclass(frozen=True, slots=True)
class Release:
    """Release a lock. The answer is whether the owner held it."""

    lock: str
    owner: str


@dataclass(frozen=True, slots=True)
class Lock:
    """Locks by name, each held by at most one owner, and not reentrant. The state is the owner, "" for none."""

    def initial(self, key: Hashable) -> str:
        return ""

    def key_of(self, input: Acquire | Release) -> Hashable:
        return input.lock

    def is_read(self, input: Acquire | Release) -> bool:
        return False

    def step(self, state: str, input: Acquire | Release) -> tuple[str, bool]:
        if isinstance(input, Acquire):
            return (input.owner, True) if state == "" else (state, False)
        return ("", True) if state == input.owner else (state, False)


# A lock with fencing tokens ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Hold:
    """Try to acquire a fenced lock without waiting. The answer is whether the owner got the lock.

    token: the number that the owner got with the lock (its fencing token). Set this field of the recorded call as soon
    as you know the number. A later holder must get a higher token.
    """

    lock: str
    owner: str
    token: Any = None


@dataclass(frozen=True, slots=True)
class FencedLock:
    """Named locks that give each new holder a higher number, its fencing token. The state is the owner ("" for none)
    and the highest token so far."""

    def initial(self, key: Hashable) -> tuple[str, Any]:
        return "", None

    def key_of(self, input: Hold | Release) -> Hashable:
        return input.lock

    def is_read(self, input: Hold | Release) -> bool:
        return False

    def step(self, state: tuple[str, Any], input: Hold | Release) -> tuple[tuple[str, Any], bool]:
        owner, highest = state
        if isinstance(input, Release):
            return (("", highest), True) if owner == input.owner else (state, False)
        if owner or (highest is not None and input.token is not None and input.token <= highest):
            return state, False
        return (input.owner, highest if input.token is None else input.token), True


# A queue -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Enqueue:
    """Append a value to a queue. The answer is None."""

    queue: str
    value: Hashable


@dataclass(frozen=True, slots=True)
class Dequeue:
    """Remove the first value of a queue. The answer is that value, or None if the queue is empty."""

    queue: str


@dataclass(frozen=True, slots=True)
class Queue:
    """Queues by name: first in, first out. The state is the values in the queue."""

    def initial(self, key: Hashable) -> tuple[Hashable, ...]:
        return ()

    def key_of(self, input: Enqueue | Dequeue) -> Hashable:
        return input.queue

    def is_read(self, input: Enqueue | Dequeue) -> bool:
        return False

    def step(self, state: tuple[Hashable, ...], input: Enqueue | Dequeue) -> tuple[tuple[Hashable, ...], Any]:
        if isinstance(input, Enqueue):
            return (*state, input.value), None
        return (state[1:], state[0]) if state else (state, None)


# A rate limiter ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Spend:
    """Use up part of a rate limiter's allowance, if enough is left. The answer is whether the amount was spent."""

    amount: int = 1


@dataclass(frozen=True, slots=True)
class Allowance:
    """Model of a rate limiter during a period in which no allowance is refilled. The state is the amount spent."""

    limit: int

    def initial(self, key: Hashable) -> int:
        return 0

    def key_of(self, input: Spend) -> Hashable:
        return None

    def is_read(self, input: Spend) -> bool:
        return False

    def step(self, state: int, input: Spend) -> tuple[int, bool]:
        spent = state + input.amount
        return (spent, True) if spent <= self.limit else (state, False)
