"""Ledger: a plain replicated object as docs/data/objects.md describes it; and the generators for its commands."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from typing import Any, ClassVar

import geraft
from differential.object_calls import ObjectCalls
from differential.values import WORDS, Account, Color
from geraft.objects.values import pack, unpack

Arguments = tuple[Any, ...]


class Ledger(geraft.ReplicatedObject):
    """Has attributes of all kinds of containers, and changes them in place."""

    def __init__(self) -> None:
        self.accounts: dict[str, Account] = {}
        self.things: dict[Any, Any] = {}
        self.journal: list[Any] = []
        self.tags: set[Any] = set()
        self.recent: deque[Any] = deque(maxlen=5)
        self.used: OrderedDict[Any, int] = OrderedDict()
        self.tally: Counter[Any] = Counter()
        self.holds: dict[str, float] = {}
        self.color = Color.RED
        self.motto: Any = "initial"

    @geraft.query
    def attributes(self) -> dict[str, Any]:
        return dict(sorted(vars(self).items()))

    def time_passed(self) -> None:
        now = self.context.elapsed_seconds
        for name in [name for name, until in self.holds.items() if until <= now]:
            del self.holds[name]
            self.tally["expired"] += 1
            if self.context.random.random() < 0.05:
                raise RuntimeError("this expiry is undone, and repeated at the next entry")

    def next_deadline(self) -> float | None:
        return min(self.holds.values(), default=None)

    @geraft.command(name="account_deposit", version=1)
    def account_deposit_without_note(self, name: str, cents: Any) -> Any:
        return self.account_deposit(name, cents, None)

    @geraft.command(version=2)
    def account_deposit(self, name: str, cents: Any, note: Any = None) -> Any:
        if not cents > 0:
            raise geraft.Refused("a deposit must be above 0")
        account = self.accounts.setdefault(name, Account())
        account.notes = [*account.notes[-3:], note]
        account.cents += cents
        return account.cents

    @geraft.command
    def account_transfer(self, source: str, target: str, *, cents: Any = 1) -> list[Account]:
        """Raise KeyError for an unknown target, after a change that must be undone."""
        if source not in self.accounts:
            raise geraft.Refused("there is no such account")
        self.accounts[source].cents -= cents
        self.accounts[target].cents += cents
        return [self.accounts[source], self.accounts[target]]

    @geraft.command
    def account_close(self, name: str) -> Account | None:
        return self.accounts.pop(name, None)

    @geraft.command
    def account_hold(self, name: str, seconds: float) -> float:
        self.holds[name] = self.context.elapsed_seconds + seconds
        return self.holds[name]

    @geraft.command
    def thing_update(self, items: dict[Any, Any]) -> int:
        self.things.update(items.items())
        return len(self.things)

    @geraft.command
    def thing_append(self, key: Any, value: Any) -> Any:
        """Change a stored argument of an earlier call in place."""
        if not isinstance(self.things.get(key), list):
            self.things[key] = []
        self.things[key].append(value)
        return self.things[key]

    @geraft.command
    def thing_remove(self, keys: list[Any]) -> list[Any]:
        if type(keys) is not list:  # the order of a set would differ between nodes
            raise geraft.Refused("keys must be a list")
        return [self.things.pop(key) for key in keys if key in self.things]

    @geraft.command
    def thing_use(self, key: Any) -> list[Any]:
        self.tags ^= {key}
        self.tally[key] += 1
        self.used.pop(key, None)
        self.used[key] = self.context.index
        if len(self.used) > 4:
            self.used.popitem(last=False)
        return [self.tags, self.tally.most_common(2), self.used]

    @geraft.command
    def journal_extend(self, values: list[Any], kept: int) -> int:
        self.journal = (self.journal + values)[-kept:]
        return len(self.journal)

    @geraft.command
    def journal_stamp(self) -> tuple[Any, ...]:
        context = self.context
        self.recent.append((context.new_id(), context.random.random(), context.now(), context.generation))
        self.color = Color.GREEN if self.color is Color.RED else Color.RED
        return tuple(self.recent)

    @geraft.command
    def journal_motto(self, motto: Any, deletes: bool) -> None:
        """Delete an initial attribute and add a new one, or the reverse."""
        vars(self).pop("motto" if deletes else "former_motto", None)
        setattr(self, "former_motto" if deletes else "motto", motto)


class EncodedLedger(Ledger):
    """A Ledger with a snapshot format and a state hash of its own."""

    def snapshot(self) -> bytes:
        return pack(self.attributes())

    def restore(self, snapshot: bytes) -> None:
        vars(self).clear()
        vars(self).update(unpack(snapshot))

    def state_hash(self, anew: bool) -> bytes:
        return self.snapshot()


class LedgerCalls(ObjectCalls):
    """Calls the commands of Ledger."""

    kind = Ledger
    weights: ClassVar[dict[str, float]] = {"account_deposit": 3, "account_close": 0.2, "account_transfer": 0.5}

    def account_deposit_without_note(self) -> Arguments:
        return self.random.choice(WORDS), self.values.number()

    def account_deposit(self) -> Arguments:
        return *self.account_deposit_without_note(), self.values.value()

    def account_transfer(self) -> Arguments:
        return self.random.choice(WORDS), *self.account_deposit_without_note()

    def account_close(self) -> Arguments:
        return (self.random.choice(WORDS),)

    def account_hold(self) -> Arguments:
        return self.random.choice(WORDS), self.values.seconds()

    def thing_update(self) -> Arguments:
        return (self.values.items(),)

    def thing_append(self) -> Arguments:
        return self.values.key(), self.values.value()

    def thing_remove(self) -> Arguments:
        return (self.values.keys(),)

    def thing_use(self) -> Arguments:
        return (self.values.key(),)

    def journal_extend(self) -> Arguments:
        return self.values.values(), self.random.choice((10, 1500, 1500, 1500))

    def journal_stamp(self) -> Arguments:
        return ()

    def journal_motto(self) -> Arguments:
        return self.values.value(), self.random.random() < 0.5


class EncodedLedgerCalls(LedgerCalls):
    """Calls the commands of EncodedLedger."""

    kind = EncodedLedger
