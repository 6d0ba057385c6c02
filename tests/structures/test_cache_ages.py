"""The items of caches age in real time, also while log time stands still."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.replicated.query_time import last_entry_age
from geraft.runtime.startup.node_components import NodeComponents
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.testing.idle import wait_until_idle
from geraft.testing.memory import BEGAN_AT, MemoryCluster

DAY_SECONDS = 86_400


class Codes(Structures):
    @geraft.command
    def use_code(self) -> Any:
        return self.cache("codes").get("a")


class Site(MemoryCluster[Codes]):
    """A cluster whose cache has the item "a" for 12 seconds."""

    def __init__(self, level: int = 6) -> None:
        super().__init__(Codes, feature_level=level)
        self.ahead_seconds = 0.0
        self.wall_clock = lambda: BEGAN_AT + self.seconds + self.ahead_seconds
        self.store = self.object()
        self.codes = self.store.cache("codes")
        self.codes.set("a", 1, ttl_seconds=12)

    def skip(self, seconds: float) -> None:
        """Apply an entry that changes only the date."""
        self.ahead_seconds += seconds
        self.pass_time(0)


def test_item_ages_by_the_sum_of_outages_and_log_time() -> None:
    site = Site()
    site.skip(5)
    site.codes.set("b", 2, ttl_seconds=12)
    site.pass_time(2)
    site.app.restore(site.app.snapshot())
    site.app.feature_level_raised(6)
    site.skip(4)
    assert (site.codes.ttl_seconds("a"), site.codes.ttl_seconds("b"), site.app.next_deadline()) == (1, 6, 3)
    site.pass_time(1)
    assert site.codes.get_many("ab") == {"b": 2}


def test_rule_15_jump_of_the_date_removes_no_result_of_a_task() -> None:
    site = Site()
    results = site.store.cache("django task results default")
    results.set("a", "failed", ttl_seconds=12)
    site.app.restore(site.app.snapshot())
    site.app.feature_level_raised(6)
    site.skip(DAY_SECONDS)
    after_a_pause = copy_context()
    after_a_pause.run(last_entry_age.set, (site.app.context.time, DAY_SECONDS))
    assert (after_a_pause.run(results.get, "a"), results.ttl_seconds("a")) == ("failed", 12)
    site.pass_time(12)
    assert results.get("a") is None


def test_commands_do_not_find_an_item_that_expired_in_an_outage() -> None:
    site = Site()
    site.ahead_seconds = 12
    for change in (site.codes.incr, site.codes.expire):
        with pytest.raises(KeyError):
            change("a", 5)
    assert site.codes.add("a", 2)


def test_rule_15_jump_of_the_date_ends_no_lease_and_no_key_of_a_dict() -> None:
    site = Site()
    site.store.claim("lock", "report", b"holder", 12, True, 0, False, None)
    site.codes.clear()
    site.store.dict_set("codes", "a", 1, 12)  # the name, the key and the deadline of the cache's item
    site.skip(DAY_SECONDS)
    assert (site.store.lock("report").locked(), site.store.dict("codes").get("a")) == (True, 1)


def test_date_that_goes_back_prolongs_nothing_and_hides_no_later_outage() -> None:
    site = Site()
    site.skip(-DAY_SECONDS)
    site.skip(5)
    assert site.codes.ttl_seconds("a") == 7


def test_jitter_of_the_date_does_not_add_up() -> None:
    site = Site()
    for seconds in [-0.5, 0.5] * 30:
        site.skip(seconds)
    assert site.codes.ttl_seconds("a") == 12


def test_item_of_a_lower_level_ages_by_the_date_once_the_level_has_risen() -> None:
    site = Site(5)
    site.skip(DAY_SECONDS)
    site.app.feature_level_raised(6)
    site.skip(0)
    assert site.codes.ttl_seconds("a") == 12
    site.skip(12)
    assert "a" not in site.codes


def test_rule_15_only_a_query_uses_the_age_of_its_own_last_entry() -> None:
    site = Site()
    entry_time = site.app.context.time
    late = copy_context()
    late.run(last_entry_age.set, (entry_time, DAY_SECONDS))
    assert (late.run(site.codes.get, "a"), late.run(site.store.use_code)) == (None, 1)
    site.pass_time(1)  # as the installation of a snapshot does
    assert late.run(site.codes.get, "a") == 1


@pytest.mark.real_limits("member_expiry_seconds")
@pytest.mark.parametrize(("seconds", "found"), [(12.9, 1), (13.0, None)])
def test_rule_15_query_leaves_the_expiry_to_the_leader_for_a_second(seconds: float, found: int | None) -> None:
    site, late = Site(), copy_context()
    late.run(last_entry_age.set, (site.app.context.time, seconds))
    assert late.run(site.codes.get, "a") == found


@pytest.fixture
def set_ahead(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that sets the wall clock of the test's nodes ahead by a number of seconds."""
    ahead_seconds = [0.0]
    parts = partial(NodeComponents, wall_clock=lambda: time.time() + ahead_seconds[-1])
    monkeypatch.setattr("geraft.runtime.node_runtime.NodeComponents", parts)
    return ahead_seconds.append


@pytest.mark.parametrize(
    ("consistency", "restarts"), [("stale", False), ("lease", False), ("linearizable", False), ("lease", True)]
)
def test_first_read_after_a_pause_finds_no_expired_item(
    tmp_path: Path, set_ahead: Callable[[float], None], consistency: Any, restarts: bool
) -> None:
    def check(store: Structures) -> None:
        codes = store.with_options(consistency=consistency).cache("codes")
        assert codes.get_many("abc") == {"b": 1, "c": 1}
        assert ("a" in codes, codes.ttl_seconds("a"), list(codes.iter_keys())) == (False, None, ["b", "c"])

    members = {"n1": free_addresses(1)[0]}
    with geraft.open(tmp_path, Structures, id="n1", members=members) as store:
        for key, seconds in {"a": DAY_SECONDS, "b": 3 * DAY_SECONDS, "c": None}.items():
            store.cache("codes").set(key, 1, ttl_seconds=seconds)
        if not restarts:
            wait_until_idle(store)
            set_ahead(2 * DAY_SECONDS)
            check(store)
            return
    set_ahead(2 * DAY_SECONDS)
    with geraft.open(tmp_path, Structures, id="n1", members=members) as store:
        check(store)
