"""Each command and parameter has a feature level, and callers write nothing above the level of their cluster."""

from __future__ import annotations

from typing import Any

import pytest

import geraft
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import FeatureLevelTooLow, Refused
from geraft.objects import link
from geraft.objects.calls import (
    describe_call,
    pack_call,
    pack_method_check,
    pack_value,
    read_answer,
    read_call,
    seal_method,
)
from geraft.pb import kv_pb2
from geraft.structures import Structures, Transaction
from geraft.structures.base import levels
from geraft.structures.base.levels import INTRODUCED
from geraft.testing.memory import MemoryCluster

COMMANDS = [method for method in Structures._geraft_methods.values() if method.noun == "command"]
OF_EVERY_CLUSTER = {
    "barrier_break": "name parties",
    "barrier_reset": "name",
    "cache_add": "name key value seconds maxsize cull_frequency",
    "cache_clear": "name",
    "cache_delete": "name keys",
    "cache_expire": "name key seconds",
    "cache_fill": "name fills maxsize cull_frequency",
    "cache_increase": "name key amount",
    "cache_set": "name items seconds maxsize cull_frequency",
    "change_and_put": "guards changes puts",
    "claim": "kind name claim seconds exclusive limit wait about",
    "claim_end": "name claim if_waiting",
    "claims_renew": "claims",
    "counter_add": "name amount",
    "counter_set": "name value",
    "delete": "name",
    "dict_clear": "name",
    "dict_expire": "name key seconds",
    "dict_increase": "name key amount start",
    "dict_pop": "name key",
    "dict_pop_last": "name",
    "dict_set": "name key value seconds",
    "dict_set_default": "name key value",
    "dict_update": "name items",
    "dict_watch": "name",
    "dicts_change": "guards changes",
    "event_clear": "name",
    "event_set": "name",
    "limiter_take": "name key amount limit seconds wait_seconds",
    "list_delete": "name place",
    "list_insert": "name values index",
    "list_pop": "name index",
    "list_remove": "name value",
    "list_replace": "name changes values",
    "list_reverse": "name",
    "list_set": "name place values",
    "list_sort": "name reverse",
    "once_begin": "name",
    "once_finish": "name claim",
    "once_take": "name slot claim seconds",
    "once_take_later": "name slot claim seconds apart_seconds running_max",
    "queue_acknowledge": "name claim got",
    "queue_bury": "name numbers",
    "queue_clear": "name",
    "queue_give_back": "name claim delay_seconds why counts",
    "queue_put": "name values priority delay_seconds size_max",
    "queue_revive": "name numbers",
    "queue_take": "name claim seconds attempts_max wait_seconds",
    "queue_task_done": "name",
    "queues_exchange": "finished guards changes puts wanted wait_seconds",
    "set_add": "name values",
    "set_keep": "name values",
    "set_pop": "name",
    "set_remove": "name values",
    "set_swap": "name values",
    "sorted_clear": "name",
    "sorted_increase": "name member amount",
    "sorted_pop": "name last",
    "sorted_put": "name scores",
    "sorted_remove": "name members",
    "sorted_set_default": "name member score",
}
"""The commands and parameters that need no level. Never change this table: stored logs have these calls."""


@pytest.fixture
def later_parameters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let two commands of the queues and one parameter need level 7."""
    for added in (("change_and_put", "puts"), ("queue_clear", "name"), ("queue_take", "wait_seconds")):
        monkeypatch.setitem(levels._LEVELS, added, 7)


class Shop(Structures):
    @geraft.command
    def order(self, item: str) -> None:
        self.queue_put("orders", [item])


class HeldCluster(MemoryCluster[Any]):
    """A cluster at feature level 6. written: its log as Python source. reads: the number of read requests."""

    def __init__(self, kind: type[Structures] = Structures) -> None:
        super().__init__(kind, feature_level=6)
        self.written: list[str | None] = []
        self.reads = 0

    def apply(self, command: bytes, timeout_seconds: float = 0.0) -> bytes:
        self.written.append(describe_call(command))
        return super().apply(command)

    def read(self, request: bytes, consistency: str = "", timeout_seconds: float = 0.0, **others: Any) -> bytes:
        self.reads += 1
        return super().read(request)


def test_every_command_and_parameter_has_a_level() -> None:
    listed = {(name, 1): parameters.split() for name, parameters in OF_EVERY_CLUSTER.items()}
    for level in sorted(INTRODUCED):
        for name, parameters in INTRODUCED[level].items():
            listed.setdefault((name, 1), []).extend(parameters.split())
    found = {(method.name, method.version): list(method.parameters) for method in COMMANDS}
    assert found == listed, f"add what is new to level {FEATURE_LEVEL} in geraft/structures/base/levels.py"
    assert max(INTRODUCED) <= FEATURE_LEVEL


def test_parameters_of_later_levels_have_defaults() -> None:
    for method in COMMANDS:
        first = next(one[method.name] for one in (OF_EVERY_CLUSTER, *INTRODUCED.values()) if method.name in one)
        assert method.required <= len(first.split()), method.name


def test_key_value_store_has_only_the_commands_of_level_0() -> None:
    """Members refuse an unknown operation, and ignore an unknown field. Both need a level first."""
    operations = kv_pb2.Command.DESCRIPTOR.fields
    assert {one.name: [field.name for field in one.message_type.fields] for one in operations} == {
        "put": ["key", "value"],
        "delete": ["key"],
        "compare_and_set": ["key", "expected", "value"],
    }


@pytest.mark.parametrize("kind", [Structures, Shop])
@pytest.mark.usefixtures("later_parameters")
def test_parameter_of_a_higher_level_is_left_out_in_each_way_of_calling(kind: type[Structures]) -> None:
    cluster = HeldCluster(kind)
    take = cluster.object().queue_take
    take("q", b"c", 5.0)
    take.commit("q", b"c", 5.0)
    take.later("q", b"c", seconds=5.0).get(30)
    take.many([("q", b"c", 5.0), {"name": "q", "claim": b"c", "seconds": 5.0}])
    call = f"{kind.__name__}.queue_take('q', b'c', 5.0, 0)"
    assert cluster.written == [call, call, call, f"{call}; {call}"]


@pytest.mark.parametrize("kind", [Structures, Shop])
@pytest.mark.usefixtures("later_parameters")
def test_call_without_an_older_form_is_refused_before_anything_is_written(kind: type[Structures]) -> None:
    cluster = HeldCluster(kind)
    store = cluster.object()

    def change(transaction: Transaction) -> None:
        transaction.dict("d")["key"] = 1
        transaction.put("q", 1)

    for call, named in (
        (store.queue("q").clear, "queue_clear"),
        (lambda: store.transact(change), "change_and_put"),
        (lambda: store.queue_clear.commit("q"), "queue_clear"),
        (lambda: store.queue_clear.later("q").get(30), "queue_clear"),
        (lambda: store.queue_take("q", b"c", 5.0, wait_seconds=1), "queue_take with wait_seconds"),
        (lambda: store.queue_take.many([("q", b"c", 5.0), ("q", b"d", 5.0, 0, 1)]), "queue_take with wait_seconds"),
    ):
        with pytest.raises(FeatureLevelTooLow) as refused:
            call()
        assert str(refused.value) == (
            f"{named} was not written: it needs feature level 7, and the cluster has level 6. The level rises once"
            " every member runs geraft 0.8.0 or later and no feature_level_max holds it; see geraft status"
        )
    assert cluster.written == []


@pytest.mark.usefixtures("later_parameters")
def test_refused_background_call_does_not_affect_the_others() -> None:
    store = HeldCluster(Shop).object()
    before, refused, after = store.order.later("tea"), store.queue_clear.later("orders"), store.order.later("milk")
    assert (before.get(30), after.get(30), store.queue("orders").qsize()) == (None, None, 2)
    with pytest.raises(FeatureLevelTooLow):
        refused.get(30)


@pytest.mark.usefixtures("later_parameters")
def test_callers_use_the_new_forms_once_the_level_has_risen(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr(link, "monotonic", lambda: now)
    cluster = HeldCluster()
    store = cluster.object()
    store.queue_take("q", b"c", 5.0)
    with pytest.raises(FeatureLevelTooLow):
        store.queue_clear("q")
    cluster.app.feature_level_raised(7)
    store.queue_clear("q")
    now += link.AGAIN_SECONDS
    store.queue_take("q", b"c", 5.0)
    assert cluster.written[1:] == ["Structures.queue_clear('q')", "Structures.queue_take('q', b'c', 5.0, 0, 0)"]


@pytest.mark.usefixtures("later_parameters")
def test_new_parameter_can_be_passed_as_soon_as_the_level_has_risen() -> None:
    cluster = HeldCluster()
    store = cluster.object()
    store.queue_take("q", b"c", 5.0)
    cluster.app.feature_level_raised(7)
    assert store.queue_take("q", b"c", 5.0, 0, 1.0) == [0]


@pytest.mark.parametrize("level", [6, FEATURE_LEVEL])
@pytest.mark.usefixtures("later_parameters")
def test_level_is_not_asked_for_at_each_call(level: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "monotonic", lambda: 1000.0)
    cluster = HeldCluster()
    cluster.app.feature_level_raised(level)
    for _ in range(3):
        cluster.object().queue_take("q", b"c", 5.0)
    assert cluster.reads == 1


@pytest.mark.usefixtures("later_parameters")
def test_other_commands_do_not_confirm_one_of_a_higher_level() -> None:
    store = HeldCluster().object()
    store.queue("q").put(1)
    with pytest.raises(FeatureLevelTooLow):
        store.queue("q").clear()


@pytest.mark.usefixtures("later_parameters")
def test_command_of_a_higher_level_is_not_written_to_a_cluster_of_another_class() -> None:
    cluster = HeldCluster(Shop)
    cluster.app.feature_level_raised(FEATURE_LEVEL)
    with pytest.raises(Refused, match="it is for a Structures"):
        Structures.over(cluster).queue("q").clear()
    assert cluster.written == []


@pytest.mark.usefixtures("later_parameters")
def test_node_reports_commands_above_its_level_as_missing() -> None:
    take, clear = Structures.queue_take, Structures.queue_clear
    request = pack_method_check([seal_method("Structures", one) for one in (take.before(4), take.before(5), clear)])
    cluster = HeldCluster()
    assert [reason[:24] for reason in read_answer(cluster.read(request))] == ["", *["it needs feature level 7"] * 2]
    cluster.app.feature_level_raised(7)
    assert read_answer(cluster.read(request)) == ["", "", ""]


def test_member_that_reports_a_built_in_parameter_as_missing_does_not_shorten_the_call() -> None:
    """A member of 0.8.0 reports that while it replays the start of its log, before the entry that raised the level."""
    give_back = Structures.queue_give_back
    newest = seal_method("Structures", give_back)

    class WithReplayingMember(HeldCluster):
        def read_everywhere(self, request: bytes, timeout_seconds: float) -> dict[str, bytes]:
            asked = read_call(request)[1:]
            return {"n2": pack_value(["it needs feature level 3" if one == newest else "" for one in asked])}

    cluster = WithReplayingMember()
    cluster.object().queue_give_back("q", b"c", 0, "", False)
    assert cluster.written == ["Structures.queue_give_back('q', b'c', 0, '', False)"]


def test_entries_above_the_level_that_0_2_0_wrote_are_applied() -> None:
    cluster = MemoryCluster(Structures, feature_level=1)

    def apply(method: Any, *arguments: Any) -> Any:
        return read_answer(cluster.apply(pack_call(seal_method("Structures", method), method, arguments)))

    assert apply(Structures.change_and_put, [], [], [("q", ["a", "b", "c"], 0, 0)]) is True
    assert apply(Structures.queue_take, "q", b"c", 5.0, 0, 60.0)[1:] == ["a", 1]
    assert apply(Structures.queue_clear, "q") == 2
    assert apply(Structures.queue_take, "q", b"d", 5.0, 0, 60.0) == []
