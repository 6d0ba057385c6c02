"""A leader raises the feature level, and withholds entries from members with a lower one. No node runs below level 7.

The level 8 of these tests stands for that of a later release.
"""

from __future__ import annotations

import random
from typing import Any

import pytest

from geraft.calls.requests import Call
from geraft.common.time_limits import time_limits
from geraft.common.versions import FEATURE_LEVELS, FeatureLevel
from geraft.core.effects import Role
from geraft.core.entries import Ballot, EntryBatch, EntryId, EntryKind
from geraft.core.leadership import Leadership
from geraft.core.log import Log
from geraft.core.membership import Birth, Configuration, Member
from geraft.core.messages import AppendEntries, Heartbeat, OfferSnapshot
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.errors import MemberTooOld, NoLeader
from geraft.runtime.loop import feature_levels
from geraft.runtime.loop.feature_levels import FeatureLevels
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.threads.waiters import fail, finish
from geraft.transport.members.member_support import MemberSupport

MEMBERS = Configuration(voters=tuple(Member(id, f"127.0.0.1:{port}") for id, port in (("n1", 1), ("n2", 2), ("n3", 3))))


class Bench:
    """n1 of three members, which leads from entry 2 on. level: as applied. proposed: levels of appended entries."""

    def __init__(self, *writes: bytes, level: int = 0, allowed: int = 8) -> None:
        log = Log()
        log.append(
            EntryBatch(term=1, first_index=1, kind=EntryKind.CONFIGURATION, commands=(b"",), configuration=MEMBERS)
        )
        if writes:
            log.append(EntryBatch(term=1, first_index=2, kind=EntryKind.COMMAND, commands=writes))
        self.raft = Raft(
            id="n1",
            store_id="s1",
            ballot=Ballot(1),
            log=log,
            settings=Settings(),
            rng=random.Random(1),
            now_seconds=0.0,
        )
        self.now = 0.0
        self.level = level
        self.proposed: list[int] = []
        self.refuses = False
        self.forwarded: list[Call] = []
        self.births: list[Birth] = []
        mail: Any = self
        driver = RaftDriver(self.raft, lambda: self.now)
        driver.step = lambda event: self.births.append(event.birth)
        self.levels = FeatureLevels(
            driver,
            mail,
            cluster_level=lambda: self.level,
            applied_birth=lambda: Birth("cluster", "identity", 0),
            allowed=allowed,
            propose=self._propose,
            label="n1",
        )
        self.raft.leadership = Leadership(
            term=self.raft.term,
            elected_by={"n1", "n2"},
            peers=["n2", "n3"],
            next_index=log.last_entry.index + 1,
            now_seconds=0.0,
            log_clock=self.raft.clock,
        )
        self.raft.role = Role.LEADER
        self.raft.last_applied = 100

    def follow(self, leader_id: str) -> None:
        self.raft.role, self.raft.leadership, self.raft.leader_id = Role.FOLLOWER, None, leader_id

    def forward(self, leader_id: str, calls: list[Call]) -> None:
        self.forwarded += calls

    def tick_after_the_delay(self) -> None:
        self.now += time_limits.member_level_seconds
        self.levels.tick()

    def _propose(self, level: int, identity: str) -> int:
        if self.refuses:
            return 0
        self.proposed.append(level)
        return 50

    def hear(self, *supports: MemberSupport) -> None:
        for support in supports:
            self.raft.peers.connected.add(support.sender)
            self.levels.record_support(support)


@pytest.fixture(autouse=True)
def level_8(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feature_levels, "FEATURE_LEVELS", (*FEATURE_LEVELS[:8], FeatureLevel(8, "9.0.0", ())))


def new(id: str, allowed: int = 8) -> MemberSupport:
    return MemberSupport(id, 8, allowed)


def old(id: str, allowed: int = 7) -> MemberSupport:
    return MemberSupport(id, 7, allowed)


def append(*batches: EntryBatch) -> AppendEntries:
    return AppendEntries(
        sender="n1", sender_store="s1", term=1, prev=EntryId(1, 1), batches=batches, commit_index=1, attempt=0
    )


def test_rule_18_level_rises_once_when_all_members_are_connected_and_allow_it() -> None:
    bench = Bench(b"x", level=7)
    bench.levels.start_leadership()
    bench.hear(new("n2"))
    bench.levels.tick()
    assert bench.proposed == [], "n3 has not said anything"
    bench.hear(new("n3"))
    bench.raft.peers.connected.discard("n2")
    bench.levels.tick()
    assert bench.proposed == [], "n2 may come back with an earlier release"
    bench.raft.peers.connected.add("n2")
    bench.levels.tick()
    bench.levels.tick()
    assert bench.proposed == [8]


@pytest.mark.parametrize("holding", ["n1", "n2", "a request of n2 says nothing of that"])
def test_any_member_can_hold_the_level_back(holding: str) -> None:
    bench = Bench(b"x", level=7, allowed=7 if holding == "n1" else 8)
    bench.hear(new("n2", 8 if holding == "n1" else 7), new("n3"))
    if holding not in ("n1", "n2"):
        bench.hear(MemberSupport("n2", 8))
    bench.levels.tick()
    assert bench.proposed == []
    bench.levels.allowed = 8
    bench.hear(new("n2"))
    bench.levels.tick()
    assert bench.proposed == [8]


def test_removed_member_does_not_hold_the_level_back() -> None:
    bench = Bench(b"x", level=7)
    bench.hear(new("n2"), old("n3"))
    bench.levels.tick()
    assert bench.proposed == []
    without = Configuration(voters=MEMBERS.voters[:2])
    bench.raft.log.append(
        EntryBatch(term=1, first_index=3, kind=EntryKind.CONFIGURATION, commands=(b"",), configuration=without)
    )
    bench.levels.tick()
    assert bench.proposed == [8]


@pytest.mark.parametrize("third", [[], [MemberSupport("n3", 8)]], ids=["is down", "has only requested a vote"])
def test_new_cluster_does_not_wait_for_the_third_founder(third: list[MemberSupport]) -> None:
    bench = Bench()
    bench.hear(new("n2"), *third)
    bench.levels.start_leadership()
    assert bench.proposed == [8] and bench.levels.has_founded


@pytest.mark.parametrize(
    ("writes", "supports"),
    [
        ((b"x",), [new("n2")]),
        ((), []),
        ((), [old("n2")]),
        ((), [new("n2"), old("n3")]),
        ((), [new("n2"), new("n3", allowed=7)]),
        ((), [new("n2", allowed=7)]),
    ],
)
def test_level_above_7_waits_for_all_members(writes: tuple[bytes, ...], supports: list[MemberSupport]) -> None:
    bench = Bench(*writes)
    bench.hear(*supports)
    bench.levels.start_leadership()
    assert bench.proposed == [7]


def test_rule_18_member_with_a_lower_level_gets_heartbeats_but_no_entries(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench(b"x", level=8)
    bench.hear(new("n2"), old("n3"))
    batch = EntryBatch(term=1, first_index=2, kind=EntryKind.COMMAND, commands=(b"x",))
    beat = Heartbeat(sender="n1", sender_store="s1", term=1, commit_index=0, round=1)
    assert bench.levels.must_withhold("n3", append(batch)) and not bench.levels.must_withhold("n3", beat)
    assert not bench.levels.must_withhold("n2", append(batch))
    message = (
        "n3 runs 0.8.0, and the cluster has feature level 8: it gets no entries until it runs geraft 9.0.0 or later"
    )
    assert message in bench.levels.excluded["n3"] and message in caplog.text
    bench.levels.connected("n3")  # after its upgrade
    bench.hear(new("n3"))
    assert not bench.levels.excluded


OFFER = OfferSnapshot(sender="n1", sender_store="s1", term=1, last_entry=EntryId(1, 9))


def test_rule_18_reconnected_member_gets_no_snapshot_before_its_level_is_known() -> None:
    bench = Bench(b"x", level=8)
    bench.hear(new("n2"), old("n3"))
    for id in ("n2", "n3"):
        bench.levels.connected(id)
        assert bench.levels.must_withhold(id, OFFER), "it may run an earlier release from now on"
    bench.hear(new("n2"))
    assert not bench.levels.must_withhold("n2", OFFER)
    assert bench.levels.must_withhold("n3", OFFER) and "n3" in bench.levels.excluded, "n2 has said nothing of n3"
    bench.hear(old("n2"))
    assert bench.levels.excluded.keys() == {"n2", "n3"}


@pytest.mark.parametrize("level", range(7))
def test_rule_18_leader_raises_an_old_log_to_level_7_at_once_without_the_absent_member(level: int) -> None:
    bench = Bench(b"x", level=level)
    bench.hear(new("n2"))
    bench.levels.start_leadership()
    assert (bench.proposed, bench.levels.level, bench.levels.raised_index) == ([7], 7, 50)
    assert bench.births == [], "an entry that is not applied yet may have another identity"
    assert not bench.levels.has_founded, "the writers of an earlier leader may still hold leases"


def test_rule_18_refused_entry_for_level_7_is_proposed_again_before_the_next_writes() -> None:
    bench = Bench(b"x", level=6)
    bench.refuses = bench.levels.became_leader = True
    bench.levels.start_leadership()
    assert bench.levels.became_leader
    bench.refuses = False
    bench.levels.start_leadership()
    assert bench.proposed == [7] and not bench.levels.became_leader


@pytest.mark.parametrize("writes", [(), (b"x",)], ids=["new cluster", "old log"])
def test_rule_18_leader_stops_instead_of_raising_a_level_that_a_member_holds(writes: tuple[bytes, ...]) -> None:
    bench = Bench(*writes)
    bench.hear(old("n2", allowed=6))
    with pytest.raises(MemberTooOld, match=r"n2 has feature_level_max=6.*remove feature_level_max"):
        bench.levels.start_leadership()
    assert bench.proposed == []


def test_setting_that_came_too_late_to_hold_the_level_stops_no_leader() -> None:
    bench = Bench(b"x")
    bench.raft.last_applied = 0  # it has just started, and has no snapshot
    bench.hear(old("n2", allowed=6), old("n3"))
    bench.levels.start_leadership()
    assert bench.levels.became_leader, "its calls wait for the replay"
    bench.raft.last_applied, bench.level = 100, 7
    bench.levels.start_leadership()
    bench.levels.tick()
    assert bench.proposed == [] and not bench.levels.became_leader


def test_rule_18_follower_stops_if_the_level_is_too_low_at_the_index_of_its_leader() -> None:
    bench = Bench(b"x", level=6)
    bench.follow("n2")
    bench.levels.tick()
    bench.levels.tick()
    assert bench.forwarded == [], "the leader may raise the level in a moment"
    bench.tick_after_the_delay()
    fail([bench.forwarded.pop()], NoLeader("the connection broke"))
    bench.tick_after_the_delay()
    finish([bench.forwarded.pop()], [101])
    bench.tick_after_the_delay()  # the follower lags, and entry 101 may raise the level
    bench.raft.last_applied = 101
    with pytest.raises(MemberTooOld, match=r"the leader n2 keeps the cluster at feature level 6.*stop the whole"):
        bench.levels.tick()


def test_follower_that_replays_an_old_log_for_long_goes_on() -> None:
    bench = Bench(b"x", level=6)
    bench.follow("n2")
    bench.levels.tick()
    bench.tick_after_the_delay()
    finish([bench.forwarded.pop()], [5000])
    bench.tick_after_the_delay()
    bench.raft.last_applied, bench.level = 5000, 7
    bench.tick_after_the_delay()
    assert bench.forwarded == []
