"""What the outcome of a command contains, and what a command or a query can't do to the stored values."""

from __future__ import annotations

import copy
import heapq
import json
import operator
import pickle
import sys
import uuid
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import cache, cached_property, lru_cache, wraps
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

import geraft
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import CommandFailed, ConfigError, PartlyApplied, ReadFailed, Refused
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_call, seal_method
from geraft.objects.outcomes.entries import call_in, read_outcome
from geraft.objects.outcomes.sealed import ReadOnly
from geraft.objects.state_machine.runner import RunPlan
from geraft.objects.values import seal, unpack_all
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster


@geraft.register_type(name="outcome order")
@dataclass
class Order:
    cents: int = 0
    lines: Any = None

    @cached_property
    def double(self) -> int:
        return 2 * self.cents


class Pair:
    """A leader and a follower of a class whose command and query run any function."""

    def __init__(self, base: Any = geraft.ReplicatedObject, bytes_max: int = 2**24, **attributes: Any) -> None:
        pair = self

        class Thing(base):
            RATES: ClassVar[dict[str, int]] = {"tea": 1}

            def __init__(self) -> None:
                super().__init__()
                vars(self).update(copy.deepcopy(attributes))

            @geraft.command
            def write(self, number: int = 0) -> Any:
                pair.run_count += 1
                return pair.functions[number](self)

            @geraft.query
            def read(self) -> Any:
                return pair.functions[0](self)

        self.leader, self.follower = ObjectApp(Thing), ObjectApp(Thing)
        for app in (self.leader, self.follower):
            app.feature_level_raised(FEATURE_LEVEL)
        self.thing, self.bytes_max, self.index, self.run_count = Thing.over(self), bytes_max, 0, 0
        self.entry = b""

    def apply(self, command: bytes) -> bytes:
        self.index += 1
        plan = RunPlan(1, self.leader.context.time, self.index, self.bytes_max)
        (self.entry,) = self.leader.run_calls(plan, [command])
        with suppress(Refused):
            self.leader.process_write(self.entry, self.index)
        return self.follower.process_write(self.entry, self.index)

    commit = apply

    def read(self, request: bytes, **_: object) -> bytes:
        return self.follower.process_read(request)

    def command(self, *functions: Callable[[Any], Any]) -> Any:
        self.functions, self.run_count = functions, 0
        return (
            self.thing.write() if len(functions) == 1 else self.thing.write.many((at,) for at in range(len(functions)))
        )

    def query(self, function: Callable[[Any], Any]) -> Any:
        self.functions = (function,)
        return self.thing.read()

    def values(self, function: Callable[[Any], Any]) -> Any:
        """Return what the follower has, and check that the leader's next command gets the same."""
        found = self.query(function)
        assert self.command(function) == found
        return found


def refuse(*_: object) -> None:
    raise Refused("no")


def test_command_runs_once_and_may_use_any_source_of_chance() -> None:
    pair = Pair(names=[])
    name = pair.command(lambda self: self.names.append(uuid.uuid4()) or self.names[-1])
    assert (pair.run_count, pair.values(lambda self: self.names)) == (1, [name])


@pytest.mark.parametrize("base", [geraft.ReplicatedObject, Structures])
@pytest.mark.parametrize(
    ("end", "error"), [(refuse, Refused), (lambda: 1 / 0, CommandFailed), (sys.exit, CommandFailed)]
)
def test_command_that_raises_changes_nothing(base: Any, end: Callable[[], None], error: type[Exception]) -> None:
    def spoil(self: Any) -> None:
        self.orders["a"].lines.append(1)
        self.new = object()
        del self.count
        if base is Structures:
            self.counter("count").add()
        end()

    pair = Pair(base, orders={"a": Order(1, [])}, count=5)
    with pytest.raises(error):
        pair.command(spoil)
    assert pair.values(lambda self: (self.orders, self.count, hasattr(self, "new"))) == ({"a": Order(1, [])}, 5, False)
    assert base is not Structures or pair.values(lambda self: self.names()) == {}


def test_refused_call_of_a_batch_loses_only_its_own_changes() -> None:
    pair = Pair(items=[])
    for _ in range(2):  # the second batch runs one by one from the start
        with pytest.raises(PartlyApplied):
            pair.command(
                lambda self: self.items.append(1),
                lambda self: refuse(self.items.append(2)),
                lambda self: self.items.append(3),
            )
    assert pair.values(lambda self: self.items) == [1, 3, 1, 3]


@pytest.mark.parametrize(
    "spoil",
    [
        lambda self: self.items.sort(),
        lambda self: self.orders["a"].lines.append(1),
        lambda self: setattr(self.orders["a"], "cents", 2),
        lambda self: self.orders.pop("a"),
        lambda self: self.write(1),
        lambda self: self.counter("visits").add(),
    ],
)
def test_query_that_changes_a_value_raises(spoil: Callable[[Any], Any]) -> None:
    pair = Pair(Structures, items=[2, 1], orders={"a": Order(1, [])})
    pair.functions = spoil, lambda self: self.items.clear()
    with pytest.raises(ReadFailed, match="is a query, and can't change the object"):
        pair.thing.read()
    pair.query(lambda self: setattr(self, "items", []))
    assert pair.values(lambda self: (self.items, self.orders, self.names())) == ([2, 1], {"a": Order(1, [])}, {})


@pytest.mark.parametrize(
    "share",
    [
        lambda self: self.by_name.update(b=self.orders[1]),
        lambda self: self.by_name.update(b=next(order for order in self.orders if order.cents)),
        lambda self: self.orders.append(next(iter(self.by_name.values()))),
        lambda self: self.by_name.update(b=self.by_name["a"].lines),
        lambda self: self.by_name.update(zip("xy", [[]] * 2, strict=True)),
        lambda self: setattr(self, "other", self.orders),
    ],
)
def test_one_value_in_two_places_fails_the_command(share: Callable[[Any], Any]) -> None:
    pair = Pair(orders=[Order(0), Order(1)], by_name={"a": Order(2, [])})
    with pytest.raises(CommandFailed, match="in two places"):
        pair.command(share)
    assert pair.values(lambda self: (self.orders, self.by_name)) == ([Order(0), Order(1)], {"a": Order(2, [])})


def nested(depth: int, wrap: Callable[[Any], Any]) -> Any:
    return wrap(nested(depth - 1, wrap)) if depth else None


@pytest.mark.parametrize(
    ("store", "reason"),
    [
        (lambda self: self.items.update(a=object()), "type object"),
        (lambda self: self.items.update({float("nan"): 1}), "such as NaN"),
        (lambda self: self.items.update(a=self.items), "holds itself"),
        (lambda self: self.items.update(a=nested(200, lambda part: [part])), "more than 128 containers"),
        (lambda self: setattr(self.order.lines, "lines", nested(31, lambda part: (part,))), "more than 32 tuples"),
        (lambda self: setattr(self.order, "note", 1), "no field of the dataclass"),
        (lambda self: self.items.update(a=bytes(20_000)), "exceed message_bytes_max"),
        (lambda self: self.items.update(a=1) or bytes(20_000), "exceed message_bytes_max"),
        (lambda self: self.RATES.update(tea=2), "is a class attribute"),
    ],
)
def test_change_that_no_node_could_store_fails_the_command(store: Callable[[Any], Any], reason: str) -> None:
    pair = Pair(bytes_max=10_000, items={}, order=Order(1, Order()))
    with pytest.raises(CommandFailed, match=reason):
        pair.command(store)
    assert len(pair.entry) <= 10_000
    assert pair.values(lambda self: (self.items, self.order, self.RATES)) == ({}, Order(1, Order()), {"tea": 1})
    pair.leader.restore(pair.follower.snapshot())


def test_batch_names_the_call_that_exceeds_the_size() -> None:
    pair = Pair(bytes_max=10_000, items=[])
    with pytest.raises(CommandFailed, match="exceed message_bytes_max") as failed:
        pair.command(*[lambda self: self.items.append(bytes(4000))] * 4)
    assert (failed.value.position, pair.values(lambda self: self.items)) == (2, [])


def change_one(orders: Any) -> None:
    for order in orders:
        if order.cents == 700:
            order.cents = -1


@pytest.mark.parametrize(
    "change",
    [
        lambda self: self.items.append({"n": 1}),
        lambda self: self.items[-1].update(n=2),
        lambda self: (self.items.pop(0), self.items.append({})),
        lambda self: heapq.heappush(self.heap, (-1, "first")),
        lambda self: heapq.heappop(self.heap),
        lambda self: change_one(self.orders.values()),
        lambda self: [order.lines.append(1) for _, order in self.orders.items() if order.cents == 7],
        lambda self: self.orders.__ior__({"new": Order()}) and None,
        lambda self: self.recent.appendleft(1),
        lambda self: self.numbers.__isub__({5}) and None,
        lambda self: (self.recent.append(1), self.oldest_first.move_to_end(5), self.counts.update("ab")),
    ],
)
def test_small_change_of_a_large_value_has_a_small_entry(change: Callable[[Any], Any]) -> None:
    numbers = range(2000)
    attributes = {
        "items": [{"n": number} for number in numbers],
        "heap": [(number, "") for number in numbers],
        "orders": {number: Order(number, [] if number % 2 else None) for number in numbers},
        "numbers": set(numbers),
        "recent": deque(numbers, 2000),
        "oldest_first": OrderedDict.fromkeys(numbers),
        "counts": Counter(numbers),
    }
    pair = Pair(**attributes)
    pair.command(lambda self: None)
    plain = type("Plain", (), copy.deepcopy(attributes))
    for _ in range(2):
        pair.command(change)
        change(plain)
        assert (len(pair.entry) < 1000, pair.run_count) == (True, 1)
    assert pair.values(lambda self: [getattr(self, name) for name in attributes]) == [
        getattr(plain, name) for name in attributes
    ]


def test_many_keys_are_one_change_and_keep_their_order_and_their_own_values() -> None:
    pair = Pair(by_name={"a": [], "b": []})
    pair.command(lambda self: self.by_name.update({"z": self.by_name.pop("a"), **{key: [key] for key in "yabx"}}))
    assert len(unpack_all(read_outcome(pair.entry).changes)) == 3  # the initial value, the removal, and the keys
    pair.command(lambda self: self.by_name["y"].append(1))
    expected = [("b", ["b"]), ("z", []), ("y", ["y", 1]), ("a", ["a"]), ("x", ["x"])]
    assert pair.values(lambda self: list(self.by_name.items())) == expected
    with pytest.raises(CommandFailed, match="two places"):
        pair.command(lambda self: self.by_name.update(dict.fromkeys("cdef", [])))  # noqa: RUF024
    with pytest.raises(ReadFailed):
        pair.query(lambda self: self.by_name["x"].clear())


def test_stored_values_work_with_the_standard_library() -> None:
    def use(self: Any) -> Any:
        copies = copy.deepcopy(self.items), pickle.loads(pickle.dumps(self.items))
        kinds = [type(one) is dict and type(one["a"]) is list and type(one["a"][0]) is Order for one in copies]
        return kinds, json.dumps(asdict(self.items["a"][0])), repr(self.items), isinstance(self.items, dict)

    items = {"a": [Order(1, {"b": [2]})], "s": {1}}
    assert Pair(items=items).values(use) == ([True, True], '{"cents": 1, "lines": {"b": [2]}}', repr(items), True)


@lru_cache
def account_of(thing: Any) -> Any:
    return thing.accounts.setdefault("ann", [])


class Caching:
    method = cache(account_of.__wrapped__)
    attribute = property(cache(account_of.__wrapped__))


@pytest.mark.parametrize("base", [geraft.ReplicatedObject, Structures])
@pytest.mark.parametrize("reach", [account_of, operator.methodcaller("method"), operator.attrgetter("attribute")])
def test_change_through_a_cached_method_is_stored(base: Any, reach: Callable[[Any], Any]) -> None:
    pair = Pair(type("Base", (Caching, base), {}), accounts={})
    for number in range(4):
        with pytest.raises(Refused):
            pair.command(lambda self: refuse(reach(self).append("refused")))
        for _ in range(2):
            pair.command(lambda self, number=number: reach(self).append(number))
            assert pair.run_count == 1
    assert pair.values(lambda self: self.accounts) == {"ann": [0, 0, 1, 1, 2, 2, 3, 3]}


@pytest.mark.parametrize("base", [geraft.ReplicatedObject, Structures])
def test_each_call_of_a_batch_has_its_own_cache(base: Any) -> None:
    pair = Pair(type("Base", (base,), {"balance": cache(lambda self: self.cents)}), cents=100)

    def withdraw(self: Any) -> bool:
        self.cents -= 80 * (is_covered := self.balance() >= 80)
        return is_covered

    assert pair.command(withdraw, withdraw) == [True, False]


@pytest.mark.parametrize("base", [geraft.ReplicatedObject, Structures])
def test_self_of_an_earlier_call_changes_nothing(base: Any) -> None:
    pair, kept = Pair(type("Base", (base,), {"__del__": lambda self: setattr(self, "cents", -1)}), cents=1), []
    pair.command(lambda self: None)
    pair.command(lambda self: kept.append(self))
    with pytest.raises(ReadOnly):
        kept[0].cents = 2
    with pytest.raises(CommandFailed, match="earlier call"):
        pair.command(lambda _: delattr(kept[0], "cents"))
    assert pair.values(lambda self: self.cents) == 1


@pytest.mark.parametrize("base", [geraft.ReplicatedObject, Structures])
def test_own_setattr_gets_only_the_assignments_of_the_user(base: Any) -> None:
    class Audited(base):
        def __setattr__(self, name: str, value: Any) -> None:
            self.audit.append(name)
            super().__setattr__(name, value)

    pair = Pair(Audited, audit=[])
    pair.command(lambda self: setattr(self, "cents", 1))
    pair.command(lambda self: base is Structures and self.queue("mail").put("hello"))
    assert pair.values(lambda self: self.audit) == ["cents"]


def test_setattr_of_each_base_runs() -> None:
    class Base(geraft.ReplicatedObject):
        def __setattr__(self, name: str, value: Any) -> None:
            super().__setattr__(name, value)

    class Checked(Base):
        def __setattr__(self, name: str, value: Any) -> None:
            refuse() if value < 0 else super().__setattr__(name, value)

    with pytest.raises(Refused):
        Pair(type("Both", (type("Plain", (Base,), {}), Checked), {})).command(lambda self: setattr(self, "cents", -1))


def test_setattr_from_a_class_decorator_does_not_get_the_attributes_of_a_new_self() -> None:
    pair = Pair(cents=0)
    pair.leader.kind.__setattr__ = lambda self, name, value: object.__setattr__(self, name, copy.copy(value))
    pair.command(lambda self: setattr(self, "cents", 1))
    assert pair.values(lambda self: self.cents) == 1


def test_command_that_replaces_the_dict_of_self_fails() -> None:
    pair = Pair(cents=0)
    with pytest.raises(CommandFailed, match="it replaces self"):
        pair.command(lambda self: [setattr(self, "cents", 1), setattr(self, "__dict__", {"cents": 2})])
    assert pair.values(lambda self: self.cents) == 0


def test_node_that_was_upgraded_with_an_earlier_class_stores_an_added_attribute() -> None:
    pair = Pair(limits=[5])
    pair.leader, earlier = ObjectApp(pair.leader.kind), ObjectApp(Pair().leader.kind)
    for app in (pair.leader, earlier):
        app.feature_level_raised(7)
        app.feature_level_raised(FEATURE_LEVEL)
    pair.follower.restore(earlier.snapshot())
    pair.command(lambda self: self.limits.append(6))
    pair.follower.restore(pair.follower.snapshot())
    assert pair.query(lambda self: self.limits) == [5, 6]


def test_cache_of_a_method_does_not_grow_with_the_calls() -> None:
    cached = cache(lambda self: 7)

    class Base(geraft.ReplicatedObject):
        rate = wraps(cached)(lambda self: cached(self))

    pair = Pair(Base)
    assert [pair.values(lambda self: self.rate()) for _ in range(3)] == [7] * 3
    assert cached.cache_info().currsize == 1


def test_cached_property_follows_a_change() -> None:
    pair = Pair(order=Order(1))
    assert pair.values(lambda self: self.order.double) == 2
    pair.command(lambda self: setattr(self.order, "cents", 5))
    assert pair.values(lambda self: self.order.double) == 10


@pytest.mark.parametrize("slots", [False, True])
def test_dataclass_with_a_registry_of_subclasses_sees_no_further_class(slots: bool) -> None:
    registry = []

    class Event:
        __slots__ = ()

        def __init_subclass__(cls, *, topic: str = "") -> None:
            registry.append(cls)

    @geraft.register_type(name="outcome event")
    @dataclass(slots=slots)
    class Sold(Event):
        tags: list[str] = field(default_factory=list)

    count, pair = len(registry), Pair(events=[Sold(), Sold()])
    pair.command(lambda self: [event.tags.append("a") for event in self.events])
    assert (pair.values(lambda self: self.events), len(registry)) == ([Sold(["a"])] * 2, count)


@geraft.register_type(name="outcome user")
@dataclass
class User:
    name: str
    score: int = 0

    def __hash__(self) -> int:
        return hash(self.name)

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)

    def reset(self) -> None:
        super().__setattr__("score", -1)


@pytest.mark.parametrize("container", [set, frozenset, dict.fromkeys])
@pytest.mark.parametrize("is_initial", [False, True])
def test_dataclass_that_serves_as_a_key_is_read_only(container: Any, is_initial: bool) -> None:
    pair = Pair(users=container([User("ann")] * is_initial))
    pair.command(
        lambda self: (
            setattr(self, "users", self.users.__or__(container([User("bob")])))
            if container is frozenset
            else self.users.update(container([User("bob")]))
        )
    )
    for call, error in ((pair.command, CommandFailed), (pair.query, ReadFailed)):
        for name in ("ann", "bob") if is_initial else ("bob",):
            with pytest.raises(error, match="read-only"):
                call(lambda self, name=name: [setattr(user, "score", 1) for user in self.users if user.name == name])
    assert pair.values(lambda self: {user.score for user in self.users}) == {0}


def work_off(self: Any) -> None:
    for job in [heapq.heappop(self.jobs) for _ in range(2)]:
        try:
            job[1].append("done")
        except:  # noqa: E722  (users write this)
            job = "failed"
        self.heaps.append(job)


def append_in_a_thread(self: Any) -> None:
    with ThreadPoolExecutor() as pool:  # it keeps the error of its function to itself
        pool.submit(lambda: self.heaps[-1].append(7))


@pytest.mark.parametrize(
    "change",
    [
        append_in_a_thread,
        lambda self: [heapq.heappush(heap, 0) for heap in self.more + self.heaps],
        lambda self: [heapq.heappush(heap, 0) for heap in [[]] + self.heaps],  # noqa: RUF005  (the operator is under test)
        lambda self: [heapq.heappush(heap, 0) for heap in self.heaps * 1],
        lambda self: heapq.heappush(vars(self)["more"], []),
        lambda self: [user.reset() for user in self.users],
        lambda self: self.more.append(len(operator.iadd(joined := [], self.heaps)) + len(joined)),
        work_off,
    ],
)
def test_change_by_an_unusual_route_is_stored(change: Callable[[Any], Any]) -> None:
    attributes = {"heaps": [[1], [2]], "more": [], "users": [User("a"), User("b")], "jobs": [(1, []), (2, [])]}
    pair, plain = Pair(**attributes), SimpleNamespace(**copy.deepcopy(attributes))
    pair.command(change)
    change(plain)
    assert pair.values(lambda self: {name: getattr(self, name) for name in attributes}) == vars(plain)


@geraft.register_type(name="outcome price")
@dataclass
class Price:
    cents: int

    @property  # type: ignore[no-redef]
    def cents(self) -> int:
        return self._cents

    @cents.setter
    def cents(self, cents: int) -> None:
        self._cents = cents


def test_field_may_be_a_property() -> None:
    pair = Pair(prices=[Price(1), Price(2)])
    pair.command(
        lambda self: (
            [setattr(price, "cents", price.cents + 1) for price in self.prices] and self.prices.append(Price(9))
        )
    )
    pair.follower.restore(pair.follower.snapshot())
    assert pair.values(lambda self: [price.cents for price in self.prices]) == [2, 3, 9]


def test_deletion_of_a_structure_is_stored() -> None:
    pair = Pair(Structures)
    pair.command(lambda self: self.counter("name").add())
    with pytest.raises(ReadFailed, match="is a query"):
        pair.query(lambda self: self.delete("name"))
    with pytest.raises(CommandFailed, match="can't call __init__"):
        pair.command(lambda self: self.__init__())
    pair.command(lambda self: (self.delete("name"), self.dict("name").setdefault("key", []).append(1)))
    assert pair.values(lambda self: self.dict("name").copy()) == {"key": [1]}


def test_refusal_leaves_the_earlier_calls_of_its_turn_their_numbers() -> None:
    pair = Pair(Structures)
    pair.functions = (
        lambda self: None,
        lambda self: self.list("scores").extend([[2], [1]]),
        lambda self: refuse(self.counter("visits").add()),
        lambda self: self.list("scores").sort(key=sum),
    )
    method = pair.leader.kind._geraft_methods["write"]
    calls = [pack_call(seal_method("Thing", method), method, [number]) for number in range(4)]
    for index, entry in enumerate(
        pair.leader.run_calls(RunPlan(1, pair.leader.context.time, 5, seconds_max=60), calls), 5
    ):
        with suppress(Refused):
            pair.follower.process_write(entry, index)
    assert pair.query(lambda self: self.list("scores").copy()) == [[1], [2]]


def test_class_attribute_may_be_changed_if_the_class_declares_that_it_is_no_state() -> None:
    class Metered(geraft.ReplicatedObject, replicated_variables=[]):
        calls: ClassVar[list[int]] = []

        @geraft.command
        def call(self) -> None:
            self.calls.append(1)

    MemoryCluster(Metered).object().call()
    assert Metered.calls == [1]
    with pytest.raises(ConfigError, match="set each variable in __init__ as an attribute"):
        type("Old", (geraft.ReplicatedObject,), {}, replicated_variables=["RATES"])


def test_call_that_no_leader_has_run_is_refused_by_each_node() -> None:
    pair = Pair(items=[])
    pair.command(lambda self: self.items.append(1))
    with pytest.raises(Refused, match="without the leader having run it"):
        pair.follower.process_write(call_in(pair.entry), 9)
    assert pair.values(lambda self: self.items) == [1]


def test_unknown_call_that_no_leader_has_run_is_refused_like_a_known_one() -> None:
    """During a deploy, some nodes have the command and others lack it."""
    pair = Pair(count=0)
    method = type(pair.thing).write
    call = pack_call(seal("command", "Thing", "added later", 1, 1), method, (0,))
    with pytest.raises(Refused, match="without the leader having run it"):
        pair.follower.process_write(call, 1)


def test_failure_within_a_built_in_command_fails_a_command_that_catches_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def catch(self: Any) -> None:
        self.dict("whole")["key"] = 1
        with suppress(ZeroDivisionError):
            self.dict("failing")["key"] = 1

    monkeypatch.setattr("geraft.structures.base.state.check_name", lambda name: 1 / (name != "failing"))
    pair = Pair(Structures)
    with pytest.raises(CommandFailed, match="ZeroDivisionError"):
        pair.command(catch)
    assert pair.values(lambda self: self.names()) == {}


def test_views_and_pop_work_as_in_a_plain_object() -> None:
    def use(self: Any) -> Any:
        for _, heap in reversed(self.heaps.items()):
            heapq.heappush(heap, self.one.pop())
        return repr(self.heaps.items()), repr(self.heaps.values())

    attributes = {"heaps": {"a": [2]}, "one": {1}}
    pair, plain = Pair(**attributes), SimpleNamespace(**copy.deepcopy(attributes))
    assert pair.command(use) == use(plain)
    assert pair.values(lambda self: (self.heaps, self.one)) == ({"a": [1, 2]}, set())


def test_later_call_of_a_batch_does_not_change_the_value_that_a_structure_has_got() -> None:
    pair = Pair(Structures, cart=[1])
    pair.command(lambda self: self.dict("orders").set("ann", self.cart), lambda self: self.cart.clear())
    assert pair.values(lambda self: (self.dict("orders")["ann"], self.cart)) == ([1], [])
