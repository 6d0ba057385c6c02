"""A leader raises the feature level once all members allow it, and withholds entries from members with a lower one."""

from __future__ import annotations

import random
from typing import Any

import pytest

from geraft.core.effects import Role
from geraft.core.entries import Ballot, EntryBatch, EntryId, EntryKind
from geraft.core.leadership import Leadership
from geraft.core.log import Log
from geraft.core.membership import Birth, Configuration, Member
from geraft.core.messages import AppendEntries, Heartbeat, OfferSnapshot, PeerMessage
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.errors import MemberTooOld
from geraft.replicated.cluster_state import feed_mark_command
from geraft.replicated.encoding import encode_level, encode_session_write
from geraft.replicated.sessions import SessionLimits, open_session_command
from geraft.runtime.loop.feature_levels import ASK_SECONDS, SILENT_SECONDS, FeatureLevels
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.transport.members.member_support import MemberSupport

MEMBERS = Configuration(voters=tuple(Member(id, f"127.0.0.1:{port}") for id, port in (("n1", 1), ("n2", 2), ("n3", 3))))


class Bench:
    """n1 of three members, which leads from entry 2 on. level: as applied. proposed: levels of appended entries."""

    def __init__(self, *writes: bytes, allowed: int = 2, elected_by: tuple[str, ...] = ("n1", "n2")) -> None:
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
        self.level = 0
        self.proposed: list[int] = []
        self.asked: list[str] = []
        mail: Any = self
        self.levels = FeatureLevels(
            RaftDriver(self.raft, lambda: self.now),
            mail,
            cluster_level=lambda: self.level,
            applied_birth=lambda: Birth("cluster", "identity", 0),
            allowed=allowed,
            propose=self._propose,
            label="n1",
        )
        self.raft.leadership = Leadership(
            term=self.raft.term,
            elected_by=set(elected_by),
            peers=["n2", "n3"],
            next_index=log.last_entry.index + 1,
            now_seconds=0.0,
            log_clock=self.raft.clock,
        )
        self.raft.role = Role.LEADER
        self.raft.last_applied = 100

    def request_feature_level(self, member: str) -> None:
        self.asked.append(member)

    def _propose(self, level: int, identity: str) -> int:
        self.proposed.append(level)
        return 50

    def hear(self, *supports: MemberSupport) -> None:
        for support in supports:
            self.raft.peers.connected.add(support.sender)
            self.levels.record_support(support)


def new(id: str, allowed: int = 2) -> MemberSupport:
    return MemberSupport(id, 2, allowed)


def old(id: str, level: int | None) -> MemberSupport:
    return MemberSupport(id, level, level or 0, "0.1.0" if level else "")


def append(*batches: EntryBatch) -> AppendEntries:
    return AppendEntries(
        sender="n1", sender_store="s1", term=1, prev=EntryId(1, 1), batches=batches, commit_index=1, attempt=0
    )


def test_rule_18_level_rises_once_when_all_members_are_connected_and_allow_it() -> None:
    bench = Bench(b"x")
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
    assert bench.proposed == [2]


@pytest.mark.parametrize("holding", ["n1", "n2", "a request of n2 says nothing of that"])
def test_any_member_can_hold_the_level_back(holding: str) -> None:
    bench = Bench(b"x", allowed=1 if holding == "n1" else 2)
    bench.hear(new("n2", 2 if holding == "n1" else 1), new("n3"))
    if holding not in ("n1", "n2"):
        bench.hear(MemberSupport("n2", 2))
    bench.levels.tick()
    assert bench.proposed == []
    bench.levels.allowed = 2
    bench.hear(new("n2"))
    bench.levels.tick()
    assert bench.proposed == [2]


def test_removed_member_does_not_hold_the_level_back() -> None:
    bench = Bench(b"x")
    bench.hear(new("n2"), old("n3", 1))
    bench.levels.tick()
    assert bench.proposed == []
    without = Configuration(voters=MEMBERS.voters[:2])
    bench.raft.log.append(
        EntryBatch(term=1, first_index=3, kind=EntryKind.CONFIGURATION, commands=(b"",), configuration=without)
    )
    bench.levels.tick()
    assert bench.proposed == [2]


@pytest.mark.parametrize("third", [[], [MemberSupport("n3", 2)]], ids=["is down", "has only requested a vote"])
def test_new_cluster_does_not_wait_for_the_third_founder(third: list[MemberSupport]) -> None:
    bench = Bench()
    bench.hear(new("n2"), *third)
    bench.levels.start_leadership()
    assert bench.proposed == [2]


@pytest.mark.parametrize(
    ("writes", "supports"),
    [
        ((b"x",), [new("n2")]),
        ((), []),
        ((), [old("n2", 1)]),
        ((), [new("n2"), old("n3", 1)]),
        ((), [new("n2"), old("n3", None)]),
        ((), [new("n2"), new("n3", allowed=1)]),
        ((), [new("n2", allowed=1)]),
    ],
)
def test_existing_cluster_waits_for_all_members(writes: tuple[bytes, ...], supports: list[MemberSupport]) -> None:
    bench = Bench(*writes)
    bench.hear(*supports)
    bench.levels.start_leadership()
    assert bench.proposed == []


def test_rule_18_member_with_a_lower_level_gets_heartbeats_but_no_entries(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench(b"x")
    bench.level = 2
    bench.hear(new("n2"), old("n3", 1))
    batch = EntryBatch(term=1, first_index=2, kind=EntryKind.COMMAND, commands=(b"x",))
    beat = Heartbeat(sender="n1", sender_store="s1", term=1, commit_index=0, round=1)
    assert bench.levels.must_withhold("n3", append(batch)) and not bench.levels.must_withhold("n3", beat)
    assert not bench.levels.must_withhold("n2", append(batch))
    message = (
        "n3 runs 0.1.0, and the cluster has feature level 2: it gets no entries until it runs geraft 0.2.0 or later"
    )
    assert message in bench.levels.excluded["n3"] and message in caplog.text
    bench.levels.connected("n3")  # after its upgrade
    bench.hear(new("n3"))
    assert not bench.levels.excluded


OFFER = OfferSnapshot(sender="n1", sender_store="s1", term=1, last_entry=EntryId(1, 9))


def test_rule_18_reconnected_member_gets_no_snapshot_before_its_level_is_known() -> None:
    bench = Bench(b"x")
    bench.level = 2
    bench.hear(new("n2"), old("n3", 1))
    for id in ("n2", "n3"):
        bench.levels.connected(id)
        assert bench.levels.must_withhold(id, OFFER), "it may run an earlier release from now on"
    bench.hear(new("n2"))
    assert not bench.levels.must_withhold("n2", OFFER)
    assert bench.levels.must_withhold("n3", OFFER) and "n3" in bench.levels.excluded, "n2 has said nothing of n3"
    bench.hear(old("n2", 1))
    assert bench.levels.excluded.keys() == {"n2", "n3"}


@pytest.mark.parametrize(
    ("kind", "command", "level"),
    [
        (EntryKind.COMMAND, b"x", 0),
        (EntryKind.SESSION, encode_session_write(1, 1, 1, b"x"), 0),
        (EntryKind.SESSION, open_session_command(SessionLimits(), 0), 0),
        (EntryKind.SESSION, open_session_command(SessionLimits(), 2**63), 1),
        (EntryKind.SESSION, feed_mark_command(b""), 1),
        (EntryKind.LEVEL, encode_level(2), 2),
    ],
    ids=["write", "write of a session", "opening", "opening with a name", "mark of a feed", "level 2"],
)
def test_rule_18_unapplied_entry_is_withheld_from_members_that_would_misread_it(
    kind: EntryKind, command: bytes, level: int
) -> None:
    """An earlier leader may have appended it while that member was down."""
    bench = Bench(b"x")
    bench.hear(new("n2"), old("n3", 0))
    message: PeerMessage = append(EntryBatch(term=1, first_index=3, kind=kind, commands=(command,)))
    for supported in (0, 1, 2):
        bench.hear(new("n3") if supported == 2 else old("n3", supported))
        assert bench.levels.must_withhold("n3", message) is (supported < level)
    assert not bench.levels.must_withhold("n2", message)


def test_member_of_an_earlier_release_gets_entries_once_its_level_is_known() -> None:
    bench = Bench(b"x")
    bench.level = 1
    bench.hear(new("n2"), old("n3", None))
    assert bench.levels.must_withhold("n3", append()) and bench.asked == ["n3"]
    bench.levels.tick()
    assert bench.asked == ["n3"], "the answer is on its way"
    bench.now += ASK_SECONDS
    bench.levels.tick()
    assert bench.asked == ["n3", "n3"]
    bench.hear(old("n3", 1), old("n3", None))
    assert not bench.levels.must_withhold("n3", append())


def test_rule_18_with_a_member_of_level_0_sessions_have_no_names_and_misread_entries_are_rejected() -> None:
    bench = Bench(b"x")
    bench.hear(new("n2"))
    assert not bench.levels.can_name_sessions, "n3 may be of any release"
    assert not bench.levels.check_level_1(), "it is asked first"
    bench.hear(old("n3", 0))
    assert not bench.levels.can_name_sessions
    with pytest.raises(MemberTooOld, match=r"n3 runs a release before 0\.1\.0.*Upgrade it, or remove it"):
        bench.levels.check_level_1()
    bench.levels.connected("n3")
    bench.hear(old("n3", 1))
    assert bench.levels.can_name_sessions and bench.levels.check_level_1()


def test_rule_18_sessions_have_names_beside_a_member_of_0_1_0_whoever_is_down() -> None:
    """It expires sessions by the rules of level 1 in any case, and a name makes all others do so."""
    bench = Bench(b"x")
    bench.hear(old("n2", 1))
    assert bench.levels.can_name_sessions
    bench.hear(old("n3", None))
    assert bench.levels.can_name_sessions
    bench.hear(old("n3", 0))
    assert not bench.levels.can_name_sessions


def test_entries_of_level_1_do_not_wait_for_a_member_that_is_down() -> None:
    bench = Bench(b"x")
    bench.hear(new("n2"))
    assert not bench.levels.check_level_1()
    bench.now += SILENT_SECONDS
    assert bench.levels.check_level_1()
    bench.level = 1  # as the log shows by then
    bench.hear(old("n3", 0))
    assert "n3" in bench.levels.excluded
