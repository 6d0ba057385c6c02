"""Random commands give the same answers and states through their outcomes as on a plain object."""

from __future__ import annotations

import bisect
import copy
import heapq
import json
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from random import Random
from typing import Any

import pytest

import geraft
from geraft.app import LogTime
from geraft.common.level_rules import RULES
from geraft.common.versions import FEATURE_LEVEL, OUTCOMES_LEVEL
from geraft.errors import CommandFailed, ReadFailed, Refused
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_batch, pack_call, read_answer, seal_method
from geraft.objects.outcomes import draft
from geraft.objects.replicated import attributes_of
from geraft.objects.state_machine.runner import RunPlan
from geraft.objects.values import pack
from geraft.structures import Structures
from geraft.structures.base import forks

Steps = list[Callable[[], Any]]


@geraft.register_type(name="random account")
@dataclass
class Account:
    cents: int
    tags: Any = None
    more: Any = None


@geraft.register_type(name="random box")
@dataclass(frozen=True, slots=True)
class Box:
    items: list[Any]


@geraft.register_type(name="random job")
@dataclass(order=True, slots=True)
class Job:
    priority: int
    notes: list[int] = field(compare=False)


def new_value(rng: Random, depth: int = 1) -> Any:
    def parts() -> list[Any]:
        return [new_value(rng, depth - 1) for _ in range(rng.choice([0, 1, 3, 12]))]

    plain: Steps = [lambda: rng.randrange(9), lambda: rng.choice([1, True, 1.0, "a", None]), lambda: Account(1)]
    nested: Steps = [
        *(parts, lambda: dict(enumerate(parts())), lambda: tuple(parts()), lambda: OrderedDict(enumerate(parts()))),
        *(lambda: deque(parts(), rng.choice([None, 12])), lambda: set(range(rng.randrange(5))), lambda: Counter("aab")),
        *(lambda: Account(1, parts(), {}), lambda: Box(parts())),
    ]
    return rng.choice(plain + nested if depth else plain)()


def change(rng: Random, value: Any) -> Any:
    """Go down into the value by any route, and change something."""
    if isinstance(value, Counter):
        steps = steps_of_counter(value)
    elif isinstance(value, dict):
        steps = routes_of_dict(rng, value) if value and rng.random() < 0.6 else steps_of_dict(rng, value)
    elif isinstance(value, list | deque | tuple) and value and (isinstance(value, tuple) or rng.random() < 0.5):
        steps = routes_of_sequence(rng, value)
    elif isinstance(value, list | deque):
        steps = steps_of_sequence(rng, value)
    elif isinstance(value, set):
        key = rng.randrange(9)
        steps = [lambda: value.add(key), lambda: value.discard(key), lambda: value.update([key, 2])]
        steps += [lambda: value.__isub__({key}), lambda: value.__ixor__({1, key}), lambda: value.__ior__({key})]
    elif isinstance(value, Account):
        steps = [lambda: setattr(value, "cents", rng.randrange(9)), lambda: setattr(value, "tags", new_value(rng))]
        steps += [lambda: change(rng, value.tags), lambda: change(rng, value.more), lambda: vars(value).update(cents=7)]
        steps += [lambda: replace(value, tags=None, more=None) == Account(1)]
    else:
        return change(rng, value.items) if isinstance(value, Box) else None
    return rng.choice(steps)()


def steps_of_counter(counts: Any) -> Steps:
    return [
        *(lambda: counts.update("abc"), lambda: counts.subtract("cd"), counts.clear, lambda: counts.most_common(2)),
        *(lambda: counts.__setitem__("q", counts["q"] + 1), lambda: counts.__iadd__(Counter("z"))),
        *(lambda: counts.__delitem__("a"), lambda: counts.__ior__(Counter("aaaa")), lambda: ("x", 0) in counts.items()),
    ]


def routes_of_dict(rng: Random, whole: Any) -> Steps:
    key = rng.choice(list(whole))
    routes: Steps = [
        *(lambda: whole[key], lambda: whole.get(key), lambda: whole.setdefault(key, 1), lambda: dict(whole)[key]),
        *(lambda: dict(whole.items())[key], lambda: (whole | {})[key], lambda: {**whole}[key]),
        *(lambda: whole.copy()[key], lambda: copy.copy(whole)[key], lambda: next(reversed(whole.values()))),
        lambda: dict.get(whole, key),  # an unwatched route
    ]
    return [lambda: change(rng, rng.choice(routes)()), lambda: [change(rng, one) for one in whole.values()]]


def steps_of_dict(rng: Random, whole: Any) -> Steps:
    key, new = rng.randrange(12), new_value(rng)
    steps: Steps = [
        *(lambda: whole.__setitem__(key, new), lambda: whole.pop(key, None), lambda: whole.update({key: new, 3: 1})),
        *(lambda: whole.__ior__({key: new}), lambda: whole.__setitem__(key, whole.pop(key, 0)), whole.popitem),
        *(lambda: whole.__setitem__(key + 1, whole.pop(key, 0)), lambda: whole.setdefault(key, []).append(1)),
        *(lambda: whole.__delitem__(key), lambda: rng.random() < 0.2 and whole.clear()),
    ]
    if isinstance(whole, OrderedDict):
        steps += [lambda: whole.move_to_end(key, last=rng.random() < 0.5), lambda: whole.popitem(last=False)]
    return steps


def routes_of_sequence(rng: Random, whole: Any) -> Steps:
    at = rng.randrange(len(whole))
    routes: Steps = [
        *(lambda: whole[at], lambda: whole[at - len(whole)], lambda: list(whole)[at], lambda: next(reversed(whole))),
        *(lambda: (whole + whole)[at], lambda: (whole * 1)[at], lambda: copy.copy(whole)[at], lambda: whole[at:][0]),
    ]
    return [lambda: change(rng, rng.choice(routes)())]


def steps_of_sequence(rng: Random, whole: Any) -> Steps:
    at, new = rng.randrange(12), new_value(rng)

    def change_and_put_back() -> None:
        whole.append(item := whole.pop())
        change(rng, item)

    steps: Steps = [
        *(lambda: whole.append(new), lambda: whole.extend([new, 1]), lambda: whole.__iadd__([new]), whole.pop),
        *(lambda: whole.insert(at, new), lambda: whole.__setitem__(at, new), lambda: whole.__delitem__(at)),
        *(change_and_put_back, whole.reverse, lambda: whole.remove(1), lambda: rng.shuffle(whole)),
    ]
    if isinstance(whole, deque):
        return [*steps, whole.popleft, lambda: whole.rotate(at), lambda: whole.appendleft(new)]
    return [
        *(*steps, lambda: whole.sort(key=lambda item: len(pack(item))), lambda: whole.__setitem__(slice(1, 3), [new])),
        lambda: (whole.pop(0), whole.append(new)),
    ]


def run_steps(rng: Random, steps: Steps) -> list[Any]:
    """Run a few of the steps, and sometimes refuse the call or fail afterwards."""
    results = []
    for _ in range(rng.randrange(1, 6)):
        try:
            results.append(copy.deepcopy(rng.choice(steps)()))
        except LookupError, ValueError, TypeError, AttributeError:
            results.append("error")
    if (end := rng.random()) < 0.1:
        raise Refused("no") if end < 0.07 else ValueError()
    return results


class Tree(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.tree = {key: new_value(Random(key), 3) for key in range(9)}
        self.heap = [(key // 3, key) for key in range(99)]
        self.accounts = [Account(key, [] if key % 2 else None) for key in range(20)]
        self.jobs: list[Job] = []
        self.sorted: list[int] = []

    @geraft.command
    def step(self, seed: int) -> list[Any]:
        rng = Random(seed)

        def use_heap() -> str:
            use: Any = rng.choice([heapq.heappush, heapq.heapreplace, heapq.heappushpop])
            use(self.heap, (rng.randrange(9), rng.choice([1, 2])))
            bisect.insort(self.sorted, rng.randrange(50))
            return json.dumps([self.sorted, asdict(Account(1, self.heap))])

        def use_jobs() -> None:
            heapq.heappush(self.jobs, Job(rng.randrange(2), [seed]))
            for job in [heapq.heappop(self.jobs) for _ in range(rng.randrange(4))]:
                job.notes.append(1)
                heapq.heappush(self.jobs, job)

        def scan() -> None:
            for account in self.accounts:
                if rng.random() < 0.1:
                    change(rng, account)
            self.accounts.append(Account(0)) if rng.random() < 0.8 else setattr(self, "accounts", self.accounts[1:])

        return run_steps(rng, [*[lambda: change(rng, self.tree)] * 7, use_heap, use_jobs, scan])

    @geraft.query
    def spoil(self, seed: int) -> None:
        self.extra = 1
        self.tree[0] = seed if seed % 2 else self.accounts[0].tags.append(1)


class Shop(Structures):
    def __init__(self) -> None:
        super().__init__()
        self.tree: dict[int, Any] = {}

    @geraft.command
    def step(self, seed: int) -> list[Any]:
        rng = Random(seed)
        key = rng.randrange(6)
        lists, counts, items, queue = self.dict("lists"), self.dict("counts"), self.list("items"), self.queue("queue")
        ranks, cache = self.sorted_set("ranks"), self.cache("cache", 4, bytes_max=900)

        def store_and_change() -> None:
            store: Any = rng.choice([lambda value: lists.__setitem__(key, value), items.append, queue.put])
            store(value := [key])
            value.append(2)

        return run_steps(
            rng,
            [
                *(lambda: counts.incr(key), lambda: counts.set(key, 5, ttl_seconds=rng.choice([1, 3]))),
                *(lambda: counts.update(dict.fromkeys(range(10, 30), key)), lambda: counts.pop(key + 10)),
                *(lambda: len(counts), lambda: list(counts)[-3:], lambda: lists.setdefault(key, []).append(key)),
                *(lambda: lists.pop(key), lists.popitem, store_and_change, store_and_change, items.sort),
                *(lambda: items[key].insert(0, 9 - key), lambda: items.pop(key), lambda: items.remove([key, 2])),
                *(lambda: items.insert(0, [key]), lambda: self.set("set").add(key), lambda: self.set("set").discard(1)),
                *(lambda: ranks.__setitem__(key, seed % 7), lambda: list(ranks), lambda: ranks.pop(key)),
                *(lambda: queue.put(key, delay_seconds=2), lambda: cache.set(str(key), [key], ttl_seconds=2)),
                *(lambda: cache.get(str(key)), self.counter("counter").add, lambda: change(rng, self.tree)),
                lambda: counts.__setitem__("tree", self.tree),
                lambda: self.delete(rng.choice(["items", "lists", "ranks"])),
                lambda: items.sort(key=len),
            ],
        )

    @geraft.query
    def spoil(self, seed: int) -> None:
        self.dict("counts").incr(1)


def call(kind: Any, name: str, *arguments: Any) -> bytes:
    method = kind._geraft_methods[name]
    return pack_call(seal_method(kind._geraft_name, method), method, arguments)


def content(app: ObjectApp) -> bytes:
    """Return the attributes and structures, with their types and their order."""
    state = app._live.state
    held = {
        name: {
            key: dict(part) if hasattr(part, "keys") else part
            for key, part in sorted(vars(one).items())
            if key[0] != "_"
        }
        for name, one in getattr(state, "_held", {}).items()
    }
    return pack([held, sorted(attributes_of(state).items())])


def answer_of(run: Callable[..., Any], *arguments: Any) -> bytes | type[Exception]:
    try:
        return pack(run(*arguments))
    except Refused:
        return Refused
    except CommandFailed, ValueError:
        return CommandFailed


@pytest.fixture(autouse=True)
def caches_of_both_levels_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RULES[OUTCOMES_LEVEL - 1], "cache_drops_small_items", True)


class Trial:
    """A leader, a follower, and a plain object. Below feature level 8, an app holds such an object."""

    def __init__(self, kind: Any, seed: int) -> None:
        self.kind, self.rng, self.index = kind, Random(seed), 1
        self.leader, self.follower, self.plain = ObjectApp(kind), ObjectApp(kind), ObjectApp(kind)
        self.nodes = self.leader, self.follower
        for app in self.nodes:
            app.feature_level_raised(FEATURE_LEVEL)
        self.plain.feature_level_raised(OUTCOMES_LEVEL - 1)

    def take_turn(self, time: LogTime) -> None:
        rng = self.rng
        batches = [[rng.getrandbits(30) for _ in range(rng.choice([1, 1, 3]))] for _ in range(rng.choice([1, 1, 4]))]
        calls = [[call(self.kind, "step", seed) for seed in seeds] for seeds in batches]
        requests = [pack_batch(one) if len(one) > 1 else one[0] for one in calls]
        before = content(self.leader)
        complete_snapshot = self.leader.begin_snapshot() if rng.random() < 0.2 else bytes
        entries = self.leader.run_calls(RunPlan(1, time, self.index, seconds_max=1e9), requests)
        assert content(self.leader) == before, "the run has changed the state"
        if rng.random() < 0.1:
            return  # Raft has refused the entries
        for app in (*self.nodes, self.plain):
            app.time_passed(time, self.index)
        if rng.random() < 0.1:  # the session of the first call has expired, so the others must be skipped too
            assert {answer_of(app.process_write, entry, 1) for entry in entries[1:] for app in self.nodes} <= {Refused}
            return
        for seeds, entry in zip(batches, entries, strict=True):
            wanted = self.run_on_plain_object(seeds)
            for app in self.nodes:
                assert answer_of(self.apply, app, entry, len(seeds) > 1) == wanted
                assert content(app) == content(self.plain)
            self.index += 1
        with suppress(ReadFailed):
            self.follower.process_read(call(self.kind, "spoil", self.index))
        assert content(self.follower) == content(self.plain), "the query has changed the state"
        complete_snapshot()
        if rng.random() < 0.1:
            self.follower.restore(self.follower.snapshot())
            self.follower.feature_level_raised(FEATURE_LEVEL)

    def apply(self, app: ObjectApp, entry: bytes, is_batch: bool) -> Any:
        answer = read_answer(app.process_write(entry, self.index))
        return [None if isinstance(one, Refused) else one for one in answer] if is_batch else answer

    def run_on_plain_object(self, seeds: list[int]) -> bytes | type[Exception]:
        first, results = self.plain._live.encode(), []
        for seed in seeds:
            before = self.plain._live.encode()
            self.plain.context.begin(self.index)
            try:
                results.append(self.plain._live.state.step(seed))
            except (Refused, ValueError) as error:
                self.plain.restore(before if isinstance(error, Refused) else first)
                self.plain.feature_level_raised(OUTCOMES_LEVEL - 1)
                if len(seeds) == 1 or not isinstance(error, Refused):
                    return Refused if isinstance(error, Refused) else CommandFailed
                results.append(None)
        return pack(results if len(seeds) > 1 else results[0])


@pytest.mark.parametrize("kind", [Tree, Shop])
@pytest.mark.parametrize(
    "seeds", [pytest.param(range(4), marks=pytest.mark.slow), pytest.param(range(4, 150), marks=pytest.mark.long)]
)
def test_random_commands_agree_with_a_plain_object(kind: Any, seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(draft, "LONG_LIST_ITEMS", 10)
    monkeypatch.setattr(forks, "COPIED_ITEMS_MAX", 5)
    for seed in seeds:
        print("seed", seed)
        trial = Trial(kind, seed)
        for turn in range(1, 30):
            trial.take_turn(LogTime(turn / 2, 1e9 + turn / 2, 0))
