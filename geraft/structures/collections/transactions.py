"""Transactions over several keys and dicts, with optimistic concurrency control."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, MutableMapping
from typing import Any

from geraft.errors import Conflict, Refused
from geraft.objects.methods import command
from geraft.objects.plain_values import plain_scalar
from geraft.objects.values import Unserializable, pack, unpack
from geraft.structures.base.handle import call_store, checked_key, checked_ttl
from geraft.structures.base.state import check_name, check_seconds
from geraft.structures.collections.dict_state import DictChange, DictCommands, DictGuard
from geraft.structures.queueing.queue_state import QueueCommands, QueueState, check_priority
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter

PAUSE_SECONDS_MAX = 0.1
TRANSACTION_SECONDS = 30.0
"""Default time limit for retrying a transaction after conflicts."""

Put = tuple[str, list[Any], float, float]
"""Messages that a transaction adds to a queue: the queue's name, the values, their priority, and their delay in
seconds."""


class TransactionCommands(DictCommands, QueueCommands):
    """Commands that change several structures atomically."""

    @command
    def change_and_put(self, guards: list[DictGuard], changes: list[DictChange], puts: list[Put]) -> bool:
        """Apply the changes of dicts and add the messages atomically, if all guards hold. Return whether the guards
        held.

        The maxsize of the queues is not applied.
        """
        changed = {name for name, *_ in changes}
        for name, _, priority, delay_seconds in puts:
            if name in changed:
                raise Refused(f"{name!r} can't be both a dict and a queue")
            self._find(QueueState, name)
            check_priority(priority)
            check_seconds(delay_seconds)
            if self.context.rules.strict_values:
                check_name(name)
        commands = type(self)  # `run` saves the copies that a call from Python makes
        if not commands.dicts_change.run(self, guards, changes):
            return False
        for name, values, priority, delay_seconds in puts:
            commands.queue_put.run(self, name, values, priority, delay_seconds)
        return True


class Transaction:
    """The object that is passed to a transaction's function. It gives access to dicts, and adds messages to queues."""

    def __init__(self, store: TransactionCommands) -> None:
        self._store = store
        self._dicts: dict[str, TransactionDict] = {}
        self._puts: list[Put] = []

    def dict(self, name: str) -> TransactionDict:
        """Return the dict of this name. It supports access by key, but neither iteration nor len()."""
        name = plain_scalar(name)
        return self._dicts.setdefault(name, TransactionDict(self._store, name))

    def put(self, queue: str, value: Any, *, priority: float = 0, delay_seconds: float = 0) -> None:
        """Add a message to the queue of this name when the transaction commits, in the same log entry."""
        self._puts.append((plain_scalar(queue), [value], priority, delay_seconds))

    def parts(self) -> tuple[list[DictGuard], list[DictChange], list[Put]]:
        """Return what a commit sends to the cluster: the values that were read, the changes of dicts, and the messages
        for queues.
        """
        guards = [guard for one in self._dicts.values() for guard in one.guards()]
        changes = [change for one in self._dicts.values() for change in one.changes()]
        return guards, changes, self._puts

    def commit(self) -> bool:
        """Apply the changes, unless a value that was read has changed; return whether they were applied."""
        guards, changes, puts = self.parts()
        if puts:
            return call_store(self._store.change_and_put, guards, changes, puts)
        if not changes and len(guards) < 2:
            return True
        return call_store(self._store.dicts_change, guards, changes)


class TransactionDict(MutableMapping[Any, Any]):
    """A dict inside a transaction. It supports access by key only.

    Iteration and len() are not supported, because the commit checks single keys and could not detect conflicts with
    these operations.

    As with Python's dict, a returned value can be changed in place: accounts["ann"].append(5) is a change of the
    transaction.
    """

    def __init__(self, store: DictCommands, name: str) -> None:
        self._store = store
        self._name = name
        self._read: dict[Any, bytes] = {}
        """The values that were read, by key. They are packed so that the transaction's function can't change them."""
        self._given: dict[Any, list[Any]] = {}
        """The unpacked values of `_read` that were returned to the transaction's function, which may have changed
        them in place."""
        self._written: dict[Any, list[Any]] = {}
        self._ttl_seconds: dict[Any, float] = {}
        """The time to live in seconds of each written key that has one."""

    def _look(self, key: Any) -> list[Any]:
        """Return [value], or [] if the key is missing."""
        if checked_key(key) in self._written:
            return self._written[key]
        if key not in self._read:
            self._read[key] = pack(call_store(self._store.dict_get, self._name, key))
            self._given[key] = unpack(self._read[key])
        return self._given[key]

    def __getitem__(self, key: Any) -> Any:
        found = self._look(key)
        if not found:
            raise KeyError(key)
        return found[0]

    def __setitem__(self, key: Any, value: Any) -> None:
        self.set(key, value)

    def set(self, key: Any, value: Any, *, ttl_seconds: float | None = None) -> None:
        """Set the key; it expires after ttl_seconds."""
        self._ttl_seconds[key] = checked_ttl(ttl_seconds)
        self._written[key] = [value]

    def __delitem__(self, key: Any) -> None:
        if not self._look(key):
            raise KeyError(key)
        self._written[key] = []

    def __iter__(self) -> Iterator[Any]:
        raise TypeError("a transaction reads and changes single keys: it can't go through a dict")

    def __len__(self) -> int:
        raise TypeError("a transaction reads and changes single keys: it has no length")

    def __bool__(self) -> bool:
        return True

    def guards(self) -> list[DictGuard]:
        return [(self._name, key, unpack(found)) for key, found in self._read.items()]

    def changes(self) -> list[DictChange]:
        changed = {key: value for key, value in self._given.items() if key not in self._written and self._differs(key)}
        written = {**changed, **self._written}
        return [
            (self._name, key, value, self._ttl_seconds.get(key, 0) if value else 0) for key, value in written.items()
        ]

    def _differs(self, key: Any) -> bool:
        """Return whether the transaction's function has changed the key's value in place."""
        try:
            return pack(self._given[key]) != self._read[key]
        except Unserializable:
            return True  # the command that writes it raises a clear error


def transact[R](
    store: TransactionCommands,
    change: Callable[[Transaction], R],
    timeout_seconds: float,
    commit: Callable[[Transaction], bool] = Transaction.commit,
) -> R:
    """Run a transaction; see Structures.transact."""
    deadline = monotonic() + timeout_seconds
    pause_seconds = 0.001
    while True:
        transaction = Transaction(store)
        result = change(transaction)
        if commit(transaction):
            return result
        if monotonic() + pause_seconds > deadline:
            raise Conflict(
                "the transaction timed out: in every attempt, another caller changed a value that it had read"
            )
        Waiter().wait(random.uniform(0, pause_seconds))
        pause_seconds = min(2 * pause_seconds, PAUSE_SECONDS_MAX)
