"""The state of a replicated object on one node, after successful, refused and failed commands."""

from __future__ import annotations

import inspect
import re
import threading
import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import geraft
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import (
    ArgumentRefused,
    CommandFailed,
    ConfigError,
    OutcomeUnknown,
    PartlyApplied,
    ReadFailed,
    Refused,
    StorageCorrupt,
    StorageForeign,
)
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_batch, seal_method
from geraft.objects.methods import on_caller
from geraft.objects.old_data.exact_copy import ExactCopy
from geraft.objects.snapshots import items_of, load, save
from geraft.objects.state_machine import live_object
from geraft.objects.values import DEPTH_MAX, pack
from geraft.structures import Structures


class Bank(geraft.ReplicatedObject):
    LIMIT = 1000

    def __init__(self) -> None:
        self.balances: dict[str, int] = {}
        self.history: list[str] = []

    @geraft.command
    def deposit(self, account: str, cents: int = 1, *, note: str = "") -> int:
        if cents < 0:
            raise Refused(f"{cents} cents are no deposit")
        self.balances[account] = self.balances.get(account, 0) + cents
        if note:
            self.history.append(note)
        return self.balances[account]

    @geraft.command
    def transfer(self, giver: str, taker: str, cents: int) -> None:
        """Written wrongly on purpose: it changes the state before it fails."""
        self.history.append(f"{giver} gives {taker} {cents}")
        self.balances[giver] -= cents
        self.balances[taker] += cents

    @geraft.command
    def run_into(self, error: str) -> None:
        self.history.append(error)
        self.balances["ann"] += 1000
        raise {"disk": OSError("disk"), "memory": MemoryError(), "Refused": Refused("late")}[error]

    @geraft.command
    def give_back(self) -> Any:
        self.history.append("x")
        return object()

    @geraft.query
    def balance(self, account: str) -> int:
        return self.balances[account]

    @geraft.query
    def everything(self) -> tuple[dict[str, int], list[str]]:
        return self.balances, self.history


class Alone:
    """One app as a cluster of its own, which answers at once. Below feature level 8, its log has the calls."""

    def __init__(self, make: Callable[[], Any] = Bank, level: int = FEATURE_LEVEL) -> None:
        self.app = ObjectApp(make)
        self.app.accept_old_calls()
        self.app.feature_level_raised(level)
        self._level = level
        self.requests: list[bytes] = []

    def restore(self, snapshot: bytes | None) -> None:
        self.app.restore(snapshot)
        self.app.feature_level_raised(self._level)

    def apply(self, command: bytes, timeout_seconds: float = 5.0) -> bytes:
        self.requests.append(command)
        (entry,) = self.app.entries_for(command, len(self.requests))
        return self.app.process_write(entry, len(self.requests))

    def commit(self, command: bytes, timeout_seconds: float = 5.0) -> int:
        self.apply(command)
        return len(self.requests)

    def read(self, request: bytes, consistency: str = "linearizable", timeout_seconds: float = 5.0) -> bytes:
        return self.app.process_read(request)


@pytest.fixture
def alone() -> Alone:
    return Alone()


@pytest.fixture
def bank(alone: Alone) -> Bank:
    return Bank.over(alone)


def test_methods_work_as_on_a_plain_object(alone: Alone) -> None:
    for bank in (Bank.over(alone), Bank()):
        assert bank.deposit("ann", 500) == 500
        assert bank.deposit("ann") == 501
        assert bank.deposit(cents=1, account="ann", note="by name") == 502
        assert bank.deposit.many([("ann", 1), {"account": "bob", "note": "two"}]) == [503, 1]
        assert bank.deposit.later("ann").get() == 504
        assert bank.with_options(timeout_seconds=1.0).balance("ann") == 504
        assert bank.deposit.commit("ann", 1) >= 0
        assert bank.everything() == ({"ann": 505, "bob": 1}, ["by name", "two"])
        with bank as same, pytest.raises(Refused, match="no deposit"):
            same.deposit("ann", -1)


def test_on_caller_method_runs_in_the_callers_process(alone: Alone) -> None:
    """Such a method may call commands and queries, and keeps its own state only in the caller's process."""

    class Purse(geraft.ReplicatedObject):
        def __init__(self) -> None:
            self.cents = 0

        @geraft.command
        def put(self, cents: int) -> int:
            self.cents += cents
            return self.cents

        @on_caller
        def put_all(self, purse: list[int]) -> int:
            self._geraft_kept()["turns"] = self._geraft_kept().get("turns", 0) + 1
            return [self.put(cents) for cents in purse][-1]

        @on_caller
        def peek(self) -> int:
            return self.cents

    purse = Purse.over(Alone(Purse))
    assert purse.put_all([1, 2]) == 3
    assert purse.with_options(timeout_seconds=5.0).put_all([4]) == 7
    assert purse._geraft_kept() == {"turns": 2}
    with pytest.raises(AttributeError, match=r"belongs to the state|proxy without state"):
        purse.peek()
    plain = Purse()
    assert (plain.put_all([1, 2]), plain.peek()) == (3, 3)


def test_misspelt_method_gets_a_suggestion(bank: Bank) -> None:
    with pytest.raises(AttributeError, match=r"^Bank\.depositt: did you mean deposit\?"):
        bank.depositt("ann", 1)
    with pytest.raises(AttributeError, match=r"^Bank\.with_option: did you mean with_options\?"):
        bank.with_option(timeout_seconds=5.0)
    with pytest.raises(AttributeError, match=r"^Bank\.colour: this object is a proxy"):
        _ = bank.colour


def test_the_same_call_gives_the_same_bytes(alone: Alone, bank: Bank) -> None:
    bank.deposit("ann", 1)
    bank.deposit("ann")
    bank.deposit(cents=1, account="ann")
    bank.deposit("ann", note="", cents=1)
    assert len(set(alone.requests)) == 1


def test_command_that_raises_is_undone(bank: Bank, caplog: pytest.LogCaptureFixture) -> None:
    for number in range(50):
        bank.deposit("ann", 10, note=str(number))
        before = bank.everything()
        with pytest.raises(CommandFailed, match=r"transfer raised KeyError\('nobody'\)"):
            bank.transfer("ann", "nobody", 5)
        assert bank.everything() == before
    assert "Bank.transfer has failed, and has changed nothing" in caplog.text


@pytest.mark.parametrize("refused", [("log", "no list"), ("log", 5)])
def test_undo_does_not_run_the_calls_that_a_batch_refused(refused: tuple[str, Any]) -> None:
    class Shop(Structures):
        @geraft.command
        def fail(self) -> None:
            raise KeyError("mistake")

    alone = Alone(Shop, 2)
    shop = Shop.over(alone)
    shop.dict("stock").update({f"item {number}": number for number in range(500)})
    alone.app.snapshot()  # the undo begins with this copy
    with pytest.raises(PartlyApplied):
        shop.list_insert.many([("log", ["first"]), refused, ("log", ["last"])])
    with pytest.raises(CommandFailed):
        shop.fail()
    assert shop.list("log").copy() == ["first", "last"]


def test_failure_does_not_quote_a_set_in_the_order_of_one_node(bank: Bank) -> None:
    with pytest.raises(CommandFailed, match=r"^transfer raised KeyError about a set$"):
        bank.transfer((frozenset({"ann", "bob"}),), "eve", 1)  # type: ignore[arg-type]


def test_undo_keeps_the_commands_before_snapshots_that_were_given_up() -> None:
    class Shop(Structures):
        @geraft.command
        def fail(self) -> None:
            raise KeyError("mistake")

    alone = Alone(Shop, 7)
    shop = Shop.over(alone)
    shop.dict("stock").update({f"item {number}": number for number in range(500)})
    alone.app.snapshot()
    for _ in range(2):
        shop.counter("visits").add()
        alone.app.begin_snapshot()  # nothing encodes it
    with pytest.raises(CommandFailed):
        shop.fail()
    assert shop.counter("visits").add() == 3


def test_changes_before_an_old_refusal_are_equal_on_every_node() -> None:
    """That includes a node whose copy of the state is newer than the refusal, when a later command is undone."""
    states = []
    for copies in (True, False):
        alone = Alone(level=7)
        bank = Bank.over(alone)
        bank.deposit("ann", 10, note="x" * 2000)
        with pytest.raises(Refused, match="late"):
            bank.run_into("Refused")
        if copies:
            alone.app.snapshot()
        with pytest.raises(CommandFailed):
            bank.transfer("ann", "nobody", 5)
        states.append(alone.app.snapshot())
        assert bank.everything()[1][1:] == ["Refused"]
    assert states[0] == states[1]


@pytest.mark.parametrize("error", ["disk", "memory"])
def test_local_errors_fail_a_command_like_any_other(bank: Bank, error: str) -> None:
    bank.deposit("ann", 10)
    with pytest.raises(CommandFailed, match=r"run_into raised (OS|Memory)Error"):
        bank.run_into(error)
    assert bank.everything() == ({"ann": 10}, [])


@pytest.mark.parametrize("error", ["disk", "memory"])
def test_local_errors_of_old_calls_are_retried_by_the_node(error: str) -> None:
    bank = Bank.over(Alone(level=7))
    bank.deposit("ann", 10)
    before = bank.everything()
    for _ in range(3):  # like the node, which pauses in between
        with pytest.raises((OSError, MemoryError)):
            bank.run_into(error)
    assert bank.deposit("ann", 1) == 11
    with pytest.raises((OSError, MemoryError)):
        bank.run_into(error)
    assert bank.everything() == ({"ann": 11}, before[1])


def test_failed_undo_is_repeated_before_the_next_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    bank = Bank.over(Alone(level=7))
    bank.deposit("ann", 10)

    def no_memory(*_: object) -> Any:
        raise MemoryError

    with monkeypatch.context() as patched:
        patched.setattr(ExactCopy, "load", no_memory)
        for _ in range(2):
            with pytest.raises(MemoryError):
                bank.transfer("ann", "nobody", 5)
            with pytest.raises(MemoryError):
                bank.balance("ann")
    assert bank.balance("ann") == 10
    assert bank.everything()[1] == []


def test_unserializable_result_raises_answer_lost(bank: Bank) -> None:
    with pytest.raises(geraft.errors.AnswerLost, match="give_back was applied"):
        bank.give_back()
    assert bank.everything()[1] == ["x"]


@pytest.mark.parametrize("plain", [True, False])
def test_many_returns_the_outcome_of_each_call(bank: Bank, plain: bool) -> None:
    if plain:  # a plain object in a user's test gives the same result
        bank = Bank()
    with pytest.raises(PartlyApplied, match="1 of 3 calls") as raised:
        bank.deposit.many([("ann", 1), ("ann", -1), ("ann", 2)])
    first, refused, last = raised.value.outcomes
    assert (first, str(refused), last) == (1, "-1 cents are no deposit", 3)
    assert isinstance(refused, Refused)
    if plain:
        return
    with pytest.raises(CommandFailed) as failed:
        bank.transfer.many([("ann", "ann", 1), ("ann", "nobody", 1)])
    assert failed.value.position == 1
    assert bank.everything() == ({"ann": 3}, [])
    assert bank.deposit.many([]) == []


def test_end_of_a_with_block_waits_for_background_calls() -> None:
    """Their results need not be requested. Otherwise the calls would be lost when the block ends the node."""
    begins = threading.Event()

    class Slow(Alone):
        def apply(self, command: bytes, timeout_seconds: float = 5.0) -> bytes:
            begins.wait(60)
            return super().apply(command)

    with Bank.over(Slow()) as bank:
        laters = [bank.with_options(timeout_seconds=30.0 + number % 2).deposit.later("ann") for number in range(9)]
        assert not any(later.done for later in laters)
        with pytest.raises(OutcomeUnknown, match="call get"):
            laters[0].get(0.01)
        threading.Timer(0.01, begins.set).start()
    assert all(later.done for later in laters)


def test_background_calls_fail_independently(bank: Bank) -> None:
    bank.deposit("ann", 100)
    laters = [bank.transfer.later("ann", "ann" if number % 3 else "nobody", 1) for number in range(30)]
    for number, later in enumerate(laters):
        if number % 3:
            assert later.get() is None
        else:
            with pytest.raises(CommandFailed):
                later.get()
    assert bank.everything() == ({"ann": 100}, ["ann gives ann 1"] * 20)


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda bank: bank.deposit(), "missing a required argument: 'account'"),
        (lambda bank: bank.deposit("ann", 1, 2, 3), "too many positional"),
        (lambda bank: bank.deposit("ann", object()), "deposit: cents: a value of the type object can't be sent"),
        (lambda bank: bank.balance([{1: {2}, 3: bank}]), "balance: account: a value of the type Bank can't be sent"),
        (lambda bank: bank.deposit.many(["ann"]), r"call 0 is a \w+: for one argument write \(argument,\)"),
        (lambda bank: bank.deposit.many([("ann",), ("ann", "a", "b")]), "call 1: deposit: too many"),
        (lambda bank: bank.deposit(deep(100)), "are nested too deeply"),
    ],
)
def test_unserializable_argument_is_refused_at_the_call(
    alone: Alone, bank: Bank, call: Callable[[Any], object], says: str
) -> None:
    with pytest.raises(ArgumentRefused, match=says) as raised:
        call(bank)
    assert isinstance(raised.value, TypeError)
    assert not alone.requests


def deep(depth: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(depth):
        value = [value]
    return value


def test_stand_in_has_no_state(bank: Bank) -> None:
    assert isinstance(bank, Bank)
    assert bank.LIMIT == 1000
    for wrong in (lambda: bank.balances, lambda: setattr(bank, "balances", {}), lambda: bank.unheard_of):
        with pytest.raises(AttributeError, match="@query"):
            wrong()


def test_stand_in_has_its_own_repr_and_comparison() -> None:
    @dataclass
    class Shop(geraft.ReplicatedObject):
        items: dict[str, int] = field(default_factory=dict)

        @geraft.command
        def add(self, name: str, count: int = 1) -> None: ...

        @geraft.query
        def __len__(self) -> int:
            return len(self.items)

    shop = Shop.over(Alone(Shop))
    assert re.fullmatch("<Shop of <.*Alone.*>>", f"{shop}") and str(shop) == repr(shop)
    assert shop == shop and shop != Shop() and shop in {shop}
    assert len(shop) == 0, "that one is asked of the state"
    assert str(inspect.signature(shop.add)) == "(name: 'str', count: 'int' = 1) -> 'None'"
    assert shop.add.__name__ == "add"  # type: ignore[attr-defined]


# Any bytes may stand in a log ----------------------------------------------------------------------------------------


def outcome(alone: Alone, request: bytes) -> str:
    """Return the result of applying these bytes. An exception would stop the node at this entry."""
    try:
        return alone.apply(request).hex()
    except Refused as refused:
        return str(refused)


@pytest.mark.slow
@given(st.lists(st.binary(max_size=60), max_size=5), st.data())
@settings(max_examples=300)
def test_invalid_entries_do_not_block_the_node(garbage: list[bytes], data: st.DataObject) -> None:
    alone = Alone()
    bank = Bank.over(alone)
    bank.deposit("ann", 500, note="a note")
    bank.deposit.many([("ann", 500), ("bob", 1)])
    for request in list(alone.requests):
        changed = bytearray(request)
        for _ in range(data.draw(st.integers(1, 3))):
            changed[data.draw(st.integers(0, len(changed) - 1))] = data.draw(st.integers(0, 255))
        garbage.append(bytes(changed))
    one, other = Alone(), Alone()
    for entry in garbage:
        for request in (entry, pack_batch([entry, entry])):
            assert outcome(one, request) == outcome(other, request)
    assert one.app.snapshot() == other.app.snapshot()


def test_nodes_refuse_arguments_nested_too_deeply() -> None:
    """The caller's side checks this too, but a client may send bytes of its own."""
    deep: Any = "a note"
    for _ in range(DEPTH_MAX + 1):
        deep = [deep]
    alone = Alone()
    with pytest.raises(Refused, match="too many lists and dicts"):
        alone.apply(pack([seal_method("Bank", Bank.deposit), "ann", 5, deep]))
    assert Bank.over(alone).everything() == ({}, [])


def test_call_of_another_class_is_refused(alone: Alone, caplog: pytest.LogCaptureFixture) -> None:
    class Shop(geraft.ReplicatedObject):
        @geraft.command
        def sell(self, what: str) -> None: ...

        @geraft.query
        def stock(self) -> int:
            return 1

    shop = Shop.over(alone)
    with pytest.raises(Refused, match="it is for a Shop"):
        shop.sell("bread")
    with pytest.raises(ReadFailed, match="it is for a Shop"):
        shop.stock()
    assert not caplog.messages

    of_before = Alone(Shop)
    Shop.over(of_before).sell("bread")
    for _ in range(2):  # the entry has an earlier name of the class, or the directory belongs to another app
        with pytest.raises(Refused, match="it is for a Shop"):
            alone.app.process_write(of_before.requests[0], 1)
    (reported,) = caplog.messages
    assert "left out, as it is none of a Bank: it is for a Shop" in reported and "name=" in reported
    (entry,) = Alone(Shop).app.entries_for(of_before.requests[0], 1)
    with pytest.raises(Refused, match="it is the outcome of another class"):
        alone.app.process_write(entry, 1)


@pytest.mark.parametrize("answer", [b"", b"5", b"\x00\x05", b"\x00\x90", b"\x07\x92\xa1a\x00"])
def test_stand_in_refuses_a_cluster_with_another_app(answer: bytes) -> None:
    class Other(Alone):
        def read(self, request: bytes, consistency: str = "linearizable", timeout_seconds: float = 5.0) -> bytes:
            return answer

    other = Other()
    with pytest.raises(Refused, match="holds no Bank, so nothing was written"):
        Bank.over(other).deposit("ann", 5)
    assert not other.requests


# Snapshots -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_snapshots_hold_the_attributes_and_their_order(alone: Alone, bank: Bank) -> None:
    bank.deposit.many([(f"account {number * 7 % 5000}", number) for number in range(5000)])
    for number in range(1100):
        bank.deposit("ann", note=str(number))
    snapshot = alone.app.snapshot()
    other = Alone()
    other.restore(snapshot)
    balances, history = Bank.over(other).everything()
    assert (list(balances.items()), history) == tuple(map(list, (bank.everything()[0].items(), bank.everything()[1])))
    assert other.app.snapshot() == snapshot
    items = items_of(snapshot)
    assert items["balances['ann']"] == 1100
    assert items["history"] == history
    with pytest.raises(NotImplementedError, match="the state is copied instead"):
        other.app.fold(snapshot, [alone.requests[-1]])
    other.restore(None)
    assert Bank.over(other).everything() == ({}, [])


def test_attributes_come_and_go_with_the_class_and_with_commands() -> None:
    class Old(geraft.ReplicatedObject, name="Thing"):
        def __init__(self) -> None:
            self.one, self.two = 1, 2

        @geraft.command
        def change(self) -> None:
            del self.two
            self.three = 3

    class New(geraft.ReplicatedObject, name="Thing"):
        def __init__(self) -> None:
            self.one, self.two, self.added = 0, 2, {"new"}

        @geraft.query
        def names(self) -> dict[str, Any]:
            return vars(self)

    old, new = Alone(Old), Alone(New)
    Old.over(old).change()
    new.restore(old.app.snapshot())
    assert New.over(new).names() == {"one": 1, "three": 3, "added": {"new"}}
    with pytest.raises(StorageForeign, match="is of a Thing, not of a Bank"):
        ObjectApp(Bank).restore(old.app.snapshot())


def test_class_can_define_its_own_snapshot_methods() -> None:
    class Own(geraft.ReplicatedObject):
        def __init__(self) -> None:
            self.lock = object()
            self.value = 0

        def snapshot(self) -> bytes:
            return b"%d" % self.value

        def restore(self, snapshot: bytes) -> None:
            self.value = int(snapshot)

        @geraft.command
        def add(self, value: int) -> int:
            self.value += value
            return 100 // self.value

    alone = Alone(Own)
    own = Own.over(alone)
    own.add(2)
    with pytest.raises(CommandFailed, match="ZeroDivisionError"):
        own.add(-2)
    assert own.add(2) == 25
    other = Alone(Own)
    other.restore(alone.app.snapshot())
    assert Own.over(other).add(6) == 10


class Blob(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.content = b""

    def snapshot(self) -> bytes:
        return self.content

    def restore(self, snapshot: bytes) -> None:
        self.content = snapshot


def snapshot_of_blob(content: bytes) -> bytes:
    blob = Blob()
    blob.content = content
    return save(blob, "Blob", frozenset())


@pytest.mark.parametrize("size_bytes", [0, 255, 256, 65_535, 65_536, 70_000])
def test_own_snapshot_of_any_size_is_restored(size_bytes: int) -> None:
    content = bytes(number % 251 for number in range(size_bytes))
    assert load(Blob, "Blob", snapshot_of_blob(content)).content == content


def test_large_own_snapshot_is_copied_once_to_be_restored() -> None:
    """Each copy of hundreds of MB blocks the interpreter, and with it the heartbeats."""
    size_bytes = 16 * 1024 * 1024
    snapshot = snapshot_of_blob(bytes(size_bytes))
    tracemalloc.start()
    try:
        load(Blob, "Blob", snapshot)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.5 * size_bytes


def test_large_own_snapshot_after_invalid_bytes_is_rejected() -> None:
    with pytest.raises(StorageCorrupt):
        load(Blob, "Blob", b"\xc1" + snapshot_of_blob(bytes(70_000)))


@pytest.mark.parametrize(
    ("value", "says"),
    [(object(), "attribute value: a value"), ({"x": [bytearray(b"x")]}, "bytearray"), ([[]] * 2, "in two places")],
)
def test_unserializable_initial_state_is_refused(value: Any, says: str) -> None:
    class Wrong(geraft.ReplicatedObject):
        def __init__(self) -> None:
            self.value = value

    with pytest.raises(ConfigError, match=says):
        ObjectApp(Wrong)


def test_state_is_copied_less_often_as_it_grows(monkeypatch: pytest.MonkeyPatch) -> None:
    written = []

    def counted(*arguments: Any) -> bytes:
        written.append(len(saved := save(*arguments)))
        return saved

    monkeypatch.setattr(live_object, "save", counted)
    bank = Bank.over(Alone())
    for number in range(5000):
        bank.deposit(f"account {number}", 1, note="x" * 100)
    assert 0 < sum(written) < 3 * 5000 * 300


def test_call_by_position_gets_the_defaults_that_it_leaves_out() -> None:
    method = geraft.command(lambda self, what, times=1, note="none": None)
    assert method.bind(("tea",), {}) == ("tea", 1, "none")
    assert method.bind(("tea", 2), {}) == ("tea", 2, "none")
    assert method.bind(("tea",), {"note": "hot"}) == ("tea", 1, "hot")
    assert method.before(2).bind(("tea",), {}) == ("tea", 1)
    for args in [(), ("tea", 2, "hot", 4)]:
        with pytest.raises(ArgumentRefused):
            method.bind(args, {})


def test_parameter_added_with_a_default_is_compatible() -> None:
    class Old(geraft.ReplicatedObject, name="Shop"):
        def __init__(self) -> None:
            self.sold: list[Any] = []

        @geraft.command
        def sell(self, what: str) -> int:
            self.sold.append(what)
            return len(self.sold)

        @geraft.query
        def count(self, what: str) -> int:
            return self.sold.count(what)

    class New(geraft.ReplicatedObject, name="Shop"):
        def __init__(self) -> None:
            self.sold: list[Any] = []

        @geraft.command
        def sell(self, what: str, times: int = 1) -> int:
            self.sold.append((what, times))
            return len(self.sold)

        @geraft.query
        def count(self, what: str, times: int = 1) -> int:
            return self.sold.count((what, times))

    old, new = Alone(Old), Alone(New)
    assert Old.over(new).sell("bread") == 1  # an older caller, or an older entry of the log
    assert New.over(new).sell("bread", 2) == 2
    assert vars(new.app._live.state) == {"sold": [("bread", 1), ("bread", 2)]}
    Old.over(old).sell("salt")
    newer = New.over(old)
    assert newer.sell("bread") == 2, "who does not give it need not wait for the nodes"
    assert newer.sell.many([("bread",), {"what": "bread"}]) == [3, 4]
    assert newer.sell.commit("bread") and newer.sell.later("bread").get() == 6
    assert (newer.count("bread"), newer.count(what="bread")) == (5, 5)
    written = len(old.requests)
    for call in (
        lambda: newer.sell("bread", 2),
        lambda: newer.sell.many([("bread", 2)]),
        lambda: newer.sell.commit("bread", times=2),
        lambda: newer.sell.later("bread", 2).get(),
    ):
        with pytest.raises(Refused, match=r"can't be called with times before the leader has .*: nothing was written"):
            call()
    with pytest.raises(ReadFailed, match="2 arguments, and the Shop of this node takes 1"):
        newer.count("bread", 2)
    assert len(old.requests) == written
    for entry in (new.requests[1], pack_batch([old.requests[0], new.requests[1]])):
        with pytest.raises(Refused, match="the leader's Shop can't run this call"):  # nor any that is sent with it
            old.apply(entry)
    assert vars(old.app._live.state) == {"sold": ["salt", *["bread"] * 5]}


# Classes -------------------------------------------------------------------------------------------------------------


def test_invalid_classes_are_refused_at_their_definition() -> None:
    def declare(attributes: dict[str, Any], *bases: type) -> None:
        type("Wrong", bases or (geraft.ReplicatedObject,), attributes)

    async def waits(self: Any) -> None: ...

    def counts(self: Any) -> Any:
        yield 1

    def takes_any(self: Any, *args: int) -> None: ...

    def plain(self: Any) -> None: ...

    for function, says in ((waits, "neither async"), (counts, "nor a generator"), (takes_any, "take a list")):
        with pytest.raises(ConfigError, match=says):
            geraft.command(function)
    with pytest.raises(ConfigError, match="add self"):
        geraft.query(lambda: None)  # type: ignore[arg-type, misc]
    assert type(geraft.query()(plain)) is type(geraft.query(plain))
    with pytest.raises(ConfigError, match="whole number"):
        geraft.command(version=0)(plain)
    for attributes, says in (
        ({"snapshot": plain}, "needs restore"),
        ({"__slots__": ("x",)}, "__slots__"),
        ({"node": geraft.command(plain)}, "another one"),
        ({"one": geraft.command(plain), "two": geraft.command(plain)}, "another version"),
    ):
        with pytest.raises(ConfigError, match=says):
            declare(attributes)
    with pytest.raises(ConfigError, match="put the same decorator above it"):
        declare({"deposit": plain}, Bank)
    with pytest.raises(ConfigError, match="takes a RaftNode or a Client"):
        Bank.over(7)  # type: ignore[arg-type]


def test_replicated_class_can_inherit_from_another() -> None:
    class Strict(Bank):
        @geraft.command
        def deposit(self, account: str, cents: int = 1, *, note: str = "") -> int:
            if cents > self.LIMIT:
                raise Refused("too much")
            return super().deposit(account, cents, note=note)

    strict = Strict.over(Alone(Strict))
    assert strict.deposit("ann", 5) == 5
    with pytest.raises(Refused, match="too much"):
        strict.deposit("ann", 5000)
