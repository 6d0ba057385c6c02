"""Generators for all commands of Structures, and the queries that read its state."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, ClassVar

from differential.object_calls import Encoded, ObjectCalls
from differential.reference import Reference
from differential.values import KEY_FAMILIES, WORDS, Values
from geraft.app import RaftApp
from geraft.objects.values import unpack
from geraft.structures import Structures
from geraft.structures.base.pages import is_last

Arguments = tuple[Any, ...]

CLAIM_LIMITS = {"lock": 0, "rwlock": 0, "semaphore": 2, "election": 0, "party": 0, "barrier": 2, "double barrier": 3}
KINDS = ("dict", "cache", "set", "list", "sorted set", "counter", "queue", "event", "rate limiter", "once")
TOPICS = {
    "dicts": "dict",
    "change": "queue",
    "queues": "queue",
    "claims": "claim",
    "barrier": "claim",
    "delete": "event",
}
"""The topics of the commands whose first word is not the topic."""
CLAIMS_KEPT = 6
LIMITER_KEYS = ("ann", 7, 7.0, None)
CACHE_KEYS = [*WORDS, *(key for family in KEY_FAMILIES for key in family), *map(Values.bulk_key, range(30))]


class StructureCalls(ObjectCalls):
    """Each kind has two names. Claims, slots and expected values come from the answers to earlier calls."""

    kind = Structures
    weights: ClassVar[dict[str, float]] = {
        **dict.fromkeys(("dict_clear", "cache_clear", "sorted_clear", "queue_clear", "set_keep", "dict_watch"), 0.15),
        **dict.fromkeys(("list_replace", "list_delete", "barrier_break", "queue_bury", "queue_revive"), 0.4),
        **dict.fromkeys(("dict_set", "cache_set", "set_add", "list_insert", "sorted_put", "queue_put"), 2.5),
        "claim": 5,
        "queue_take": 4,
        "queues_exchange": 4,
        "once_take": 3,
        "claim_end": 2,
    }

    def __init__(self, reference: Reference) -> None:
        super().__init__(reference)
        self._claims: defaultdict[str, list[tuple[str, bytes]]] = defaultdict(list)
        """The names and ids of the latest claims that were granted or wait, by topic."""
        self._slots: list[float] = [0.0]
        self._written: list[tuple[str, Any, Any]] = []
        """The latest names, keys and values that were set in dicts."""

    def topic_of(self, attribute: str) -> str:
        word = super().topic_of(attribute)
        return TOPICS.get(word, word)

    def answered(self, attribute: str, arguments: Arguments, result: Any) -> None:
        match attribute, arguments:
            case (
                ("claim", (_, name, claim, *_))
                | ("queue_take", (name, claim, *_))
                | ("once_take" | "once_take_later", (name, _, claim, *_))
            ) if result:
                claims = self._claims[self.topic_of(attribute)]
                claims[:] = [*claims[-CLAIMS_KEPT:], (name, claim)]
            case "queues_exchange", (*_, wanted, _):
                claims = self._claims["queue"]
                claims[:] = [*claims[-CLAIMS_KEPT:], *((name, own[0]) for name, own, *_ in wanted)]
            case "claim_end" | "queue_acknowledge" | "queue_give_back" | "once_finish", (name, claim, *_):
                for claims in self._claims.values():
                    with suppress(ValueError):
                        claims.remove((name, claim))
            case "dict_set", (name, key, value, *_):
                self._written = [*self._written[-3:], (name, key, value)]

    def name(self, kind: str) -> str:
        """Return the name of a structure of this kind; seldom one of another kind, or an invalid one."""
        if self.random.random() < 0.01:
            return self.random.choice(("", "any kind", "any kind", "any kind"))
        return f"{kind} {self.random.choice('aab')}"

    def _claim(self, topic: str, kind: str, known_share: float) -> tuple[str, bytes]:
        """Return the name and id of a claim: with this probability one that was granted, else a new one."""
        if self._claims[topic] and self.random.random() < known_share:
            return self.random.choice(self._claims[topic])
        return self.name(kind), self.random.randbytes(16)

    def _any_claim(self) -> tuple[str, bytes]:
        return self._claim(self.random.choice(("claim", "claim", "queue", "once")), "lock", 0.95)

    def _maybe_seconds(self) -> float:
        return self.values.seconds() if self.random.random() < 0.3 else 0

    def _flag(self) -> bool:
        return self.random.random() < 0.5

    def delete(self) -> Arguments:
        return (self.name(self.random.choice((*KINDS, *CLAIM_LIMITS))),)

    # Dicts and caches

    def dict_set(self) -> Arguments:
        return self.name("dict"), self.values.key(), self.values.value(), self._maybe_seconds()

    def dict_update(self) -> Arguments:
        return self.name("dict"), self.values.items()

    def dict_set_default(self) -> Arguments:
        return self.name("dict"), self.values.key(), self.values.value()

    def dict_pop(self) -> Arguments:
        return self.name("dict"), self.values.key()

    def dict_pop_last(self) -> Arguments:
        return (self.name("dict"),)

    dict_clear = dict_watch = dict_pop_last

    def dict_increase(self) -> Arguments:
        return self.name("dict"), self.values.key(), self.values.number(), self.values.number()

    def dict_expire(self) -> Arguments:
        return self.name("dict"), self.values.key(), self._maybe_seconds()

    def dicts_change(self) -> Arguments:
        guards = [(name, key, [value]) for name, key, value in self._written[-1:] if self._flag()]
        if self.random.random() < 0.2:
            guards.append((self.name("dict"), self.values.key(), []))
        changes = [
            (self.name("dict"), key, [self.values.value()] if self._flag() else [], self._maybe_seconds())
            for key in self.values.keys()[:4]
        ]
        return guards, self._with_valid_names(changes)

    def dicts_change_and_expire(self) -> Arguments:
        expiries = [
            (self.name("dict"), [self.values.key()] if self._flag() else [], self._maybe_seconds())
            for _ in range(self.random.randrange(3))
        ]
        return *self.dicts_change(), expiries

    def change_and_put(self) -> Arguments:
        guards, changes = self.dicts_change()
        puts = [self.queue_put()[:4] for _ in range(self.random.randrange(3))]
        return guards, changes, self._with_valid_names(puts)

    def _with_valid_names(self, parts: list[Any]) -> list[Any]:
        """Below level 3, an empty name refuses a transaction after its earlier changes. Handles do not send one."""
        return [part for part in parts if part[0] or self.reference.level > 2]

    def _cache_limits(self) -> Arguments:
        return self._maybe_seconds(), self.random.choice((0, 0, 0, 8, 1500)), self.random.choice((3, 3, 10, 0))

    def cache_set(self) -> Arguments:
        return self.name("cache"), self.values.items(), *self._cache_limits()

    def cache_add(self) -> Arguments:
        return self.name("cache"), self.values.key(), self.values.value(), *self._cache_limits()

    def cache_fill(self) -> Arguments:
        counts = [int(2 ** self.random.uniform(0, 7)) - 1 for _ in range(self.random.randrange(5))]
        fills = [(self.random.choice(WORDS), self.values.value(), self._maybe_seconds(), count) for count in counts]
        return self.name("cache"), fills, *self._cache_limits()[1:]

    def _limit_and_sizes(self, item_count: int) -> tuple[int, list[int]]:
        sizes = [self.random.choice((10, 4096, 4097, 6000)) for _ in range(item_count)]
        return self.random.choice((0, 100, 10_000, 30_000)), sizes

    def cache_set_limited(self) -> Arguments:
        arguments = self.cache_set()
        return *arguments, *self._limit_and_sizes(len(arguments[1]))

    def cache_add_limited(self) -> Arguments:
        return *self.cache_add(), *self._limit_and_sizes(1)

    def cache_fill_limited(self) -> Arguments:
        arguments = self.cache_fill()
        return *arguments, *self._limit_and_sizes(len(arguments[1]))

    def cache_increase(self) -> Arguments:
        return self.name("cache"), self.values.key(), self.values.number()

    def cache_expire(self) -> Arguments:
        return self.name("cache"), self.values.key(), self._maybe_seconds()

    def cache_delete(self) -> Arguments:
        return self.name("cache"), self.values.keys()

    def cache_clear(self) -> Arguments:
        return (self.name("cache"),)

    # Sets and sorted sets

    def set_add(self) -> Arguments:
        return self.name("set"), self.values.keys()

    set_remove = set_keep = set_swap = set_add

    def set_pop(self) -> Arguments:
        return (self.name("set"),)

    def sorted_put(self) -> Arguments:
        members = self.values.keys()
        return self.name("sorted set"), {member: self.values.number() if len(members) < 10 else 1 for member in members}

    def sorted_set_default(self) -> Arguments:
        return self.name("sorted set"), self.values.key(), self.values.number()

    sorted_increase = sorted_set_default

    def sorted_remove(self) -> Arguments:
        return self.name("sorted set"), self.values.keys()

    def sorted_pop(self) -> Arguments:
        return self.name("sorted set"), self._flag()

    def sorted_clear(self) -> Arguments:
        return (self.name("sorted set"),)

    # Lists. "list a" holds numbers, so that it can be sorted.

    def _list_and_values(self) -> tuple[str, list[Any]]:
        name, values = self.name("list"), self.values.values()
        return name, [self.values.number() for _ in values] if name == "list a" else values

    def _index(self) -> int:
        return self.random.choice((0, 0, 1, 2, -1, -1, -3, 1050))

    def _slice(self) -> tuple[int | None, ...]:
        start = self._index()
        return start, self.random.choice((start + 1, start + 3, None)), self.random.choice((None, None, 1, 2, -1))

    def list_insert(self) -> Arguments:
        return *self._list_and_values(), None if self._flag() else self._index()

    def list_set(self) -> Arguments:
        name, values = self._list_and_values()
        return (name, self._index(), values[:1] or [0]) if self._flag() else (name, self._slice(), values)

    def list_pop(self) -> Arguments:
        return self.name("list"), self._index()

    def list_delete(self) -> Arguments:
        return self.name("list"), self._slice()

    def list_remove(self) -> Arguments:
        return self.name("list"), self.values.number() if self._flag() else self.values.value()

    def list_reverse(self) -> Arguments:
        return (self.name("list"),)

    def list_sort(self) -> Arguments:
        return self.name("list"), self._flag()

    def list_replace(self) -> Arguments:
        name, values = self._list_and_values()
        is_known = name.startswith("list") and self.random.random() < 0.7
        return name, self.ask(self.reference.app, "list_length", name)[1] if is_known else 1, values

    # Counters, events and rate limiters

    def counter_add(self) -> Arguments:
        return self.name("counter"), self.values.number()

    counter_set = counter_add

    def event_set(self) -> Arguments:
        return (self.name("event"),)

    event_clear = event_set

    def limiter_take(self) -> Arguments:
        choice = self.random.choice
        allowance = choice((1, 1, 2.5)), choice((3, 3, 10.0)), choice((1, 60))
        return self.name("rate limiter"), choice(LIMITER_KEYS), *allowance, self._maybe_seconds()

    # Locks, semaphores, elections, parties and barriers

    def claim(self) -> Arguments:
        name, claim = self._claim("claim", self.random.choice(list(CLAIM_LIMITS)), 0.15)
        kind = name[:-2] if name[:-2] in CLAIM_LIMITS else "lock"
        exclusive = kind in ("lock", "election") or (kind == "rwlock" and self._flag())
        limit = CLAIM_LIMITS[kind] + (self.random.random() < 0.03)
        about = "acts" if self._flag() else self.values.value()
        return kind, name, claim, self.values.seconds(), exclusive, limit, self.random.random() < 0.8, about

    def claims_renew(self) -> Arguments:
        return ([(*self._any_claim(), self.values.seconds()) for _ in range(self.random.randint(1, 4))],)

    def claims_renew_in_groups(self) -> Arguments:
        def some_claims() -> list[tuple[str, list[bytes]]]:
            claims = [self._any_claim() for _ in range(self.random.randrange(4))]
            return [(name, [claim]) for name, claim in claims]

        group, continued = self.random.choice((b"one", b"two")), self.random.choice((0, 0, 1, 2))
        renewal = group, self.values.seconds(), self.random.randint(1, 3), continued, some_claims(), some_claims()
        return *self.claims_renew(), [renewal]

    def claim_end(self) -> Arguments:
        return *self._any_claim(), self.random.random() < 0.2

    def barrier_break(self) -> Arguments:
        return self.name("barrier"), CLAIM_LIMITS["barrier"]

    def barrier_reset(self) -> Arguments:
        return (self.name("barrier"),)

    # Queues

    def queue_put(self) -> Arguments:
        values = self.values.values()
        priority, size_max = self.random.choice((0, 0, 0.0, -1, 1.5)), self.random.choice((0, 0, 0, 5))
        return self.name("queue"), values if len(values) > 10 else values[:2], priority, self._maybe_seconds(), size_max

    def queue_take(self) -> Arguments:
        wait_seconds = self.values.seconds() if self._flag() else 0
        return *self._claim("queue", "queue", 0.15), self.values.seconds(), self.random.randrange(3), wait_seconds

    def queue_acknowledge(self) -> Arguments:
        return *self._claim("queue", "queue", 0.95), self._flag()

    def queue_give_back(self) -> Arguments:
        return *self._claim("queue", "queue", 0.95), self._maybe_seconds(), self.random.choice(WORDS), self._flag()

    def queues_exchange(self) -> Arguments:
        finished = [self._claim("queue", "queue", 0.9) for _ in range(self.random.randrange(3))]
        transaction = self.change_and_put() if self._flag() else ([], [], [])
        wanted = []
        for name, claim in dict(self._claim("queue", "queue", 0.15) for _ in range(self.random.randrange(3))).items():
            claims = [claim, *(self.random.randbytes(16) for _ in range(self.random.randrange(3)))]
            wanted.append((name, claims, self.values.seconds(), self.random.randrange(3)))
        return finished, *transaction, wanted, self.values.seconds() if self._flag() else 0

    def queue_clear(self) -> Arguments:
        return (self.name("queue"),)

    queue_task_done = queue_clear

    def queue_revive(self) -> Arguments:
        return self.name("queue"), None if self._flag() else self.random.choices(range(40), k=20)

    queue_bury = queue_revive

    # Scheduled jobs

    def once_begin(self) -> Arguments:
        return (self.name("once"),)

    def once_take(self) -> Arguments:
        now = self.reference.time.wall_seconds
        slot = self.random.choice((now, now, now, now, int(now), now + 30, self.random.choice(self._slots)))
        self._slots = [*self._slots[-5:], slot]
        name, claim = self._claim("once", "once", 0.1)
        return name, slot, claim, self.values.seconds()

    def once_take_later(self) -> Arguments:
        return *self.once_take(), self._maybe_seconds(), self.random.choice((0, 0, 3))

    def once_finish(self) -> Arguments:
        return self._claim("once", "once", 0.95)

    # The state

    @classmethod
    def read_state(cls, app: RaftApp) -> dict[str, Any]:
        return {name: Encoded([kind, *cls._read(app, name, kind)]) for name, kind in cls.ask(app, "names").items()}

    @classmethod
    def _read(cls, app: RaftApp, name: str, kind: str) -> list[Any]:
        """Return all that queries show of a structure."""

        def ask(query: str, *arguments: Any) -> Any:
            return cls.ask(app, query, name, *arguments)

        def pages(query: str, *arguments: Any) -> Iterator[Any]:
            position = removed = 0
            while True:
                position, removed, packed = ask(query, position, removed, *arguments)
                yield from map(unpack, packed)
                if is_last(packed):
                    return

        match kind:
            case "dict":
                return [*pages("dict_page", True), [ask("dict_seconds_left", key) for key in WORDS]]
            case "cache":
                return [ask("cache_length"), ask("cache_get", CACHE_KEYS)]
            case "set":
                return list(pages("set_page"))
            case "list":
                return [ask("list_length"), ask("list_get", (None, None, None))]
            case "sorted set":
                return [ask("sorted_slice", None, None)]
            case "counter":
                return [ask("counter_value")]
            case "queue":
                return [ask("queue_sizes"), ask("queue_unfinished"), *pages("queue_dead")]
            case "event":
                return [ask("event_is_set")]
            case "rate limiter":
                return [ask("limiter_left", key, 10, 60) for key in LIMITER_KEYS]
            case "once":
                return [ask("once_slots")]
        assert kind in CLAIM_LIMITS, f"no queries are listed for a {kind}"
        claims = [cls.ask(app, query, kind, name) for query in ("claim_holders", "claim_waiting")]
        return [*claims, kind == "barrier" and ask("barrier_broken")]
