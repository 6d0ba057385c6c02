"""Log time follows the clocks of a majority, and advances when a deadline is due (rule 15)."""

from __future__ import annotations

import dataclasses

import pytest
from core_servers import (
    batch,
    configuration,
    from_peer,
    log_of,
    make_leader,
    make_raft,
    only,
    pass_time,
    sent,
    step,
    write,
)
from rule_helpers import answer_round, offer, record

from geraft.core.effects import Alarm, Effect, Persist
from geraft.core.election import start_pre_vote
from geraft.core.entries import EntryBatch, EntryId, EntryKind, EntryTime
from geraft.core.events import Applied, DeadlineUpdated, Propose, SnapshotFetched, Tick, TimeHoldChanged
from geraft.core.messages import AppendEntries, Heartbeat, HeartbeatReply, RequestVoteReply
from geraft.core.raft import Raft


def stamps(effects: list[Effect]) -> list[EntryTime]:
    return [batch.time for persist in only(effects, Persist) for batch in persist.batches]


def leader_after(elapsed_us: int, heard_us: int) -> tuple[Raft, EntryTime]:
    """A server with entries of elapsed_us that later received heard_us in a heartbeat, then won an election.

    Return it, and the time of its no-op.
    """
    raft = make_raft()
    entry = dataclasses.replace(batch(2, 2), time=EntryTime(elapsed_us, 9))
    step(raft, from_peer(AppendEntries, term=2, prev=EntryId(1, 1), batches=(entry,), commit_index=1))
    step(raft, from_peer(Heartbeat, term=2, commit_index=1, round=1, elapsed_us=heard_us))
    pass_time(raft, 60.0, step_seconds=0.2)
    start_pre_vote(raft)
    write(raft, step(raft, from_peer(RequestVoteReply, term=raft.term + 1, granted=True, pre_vote=True)))
    (time,) = stamps(step(raft, from_peer(RequestVoteReply, term=raft.term, granted=True)))
    return raft, time


def test_rule_15_new_leader_continues_from_the_latest_known_time() -> None:
    raft, time = leader_after(5_000_000, 7_000_000)
    assert 7_000_000 <= time.elapsed_us <= 7_000_001, "what passed without a leader does not count"
    pass_time(raft, 0.1)
    (later,) = stamps(step(raft, Propose(token=1, commands=(b"x",))))
    assert later.elapsed_us == pytest.approx(7_100_000, abs=5)
    _, time = leader_after(8_000_000, 7_000_000)
    assert time.elapsed_us > 8_000_000


@pytest.mark.parametrize(
    ("seconds", "was_quiescent", "counted_seconds"), [(60, False, 0.5), (60, True, 60), (1.9, False, 1.9)]
)
def test_rule_15_time_stands_still_while_the_leader_is_suspended(
    seconds: float, was_quiescent: bool, counted_seconds: float
) -> None:
    raft = make_leader()
    (before,) = stamps(step(raft, Propose(token=1, commands=(b"x",))))
    step(raft, Tick(now_seconds=raft.now + seconds, was_quiescent=was_quiescent))
    answer_round(raft, "2", elapsed_us=before.elapsed_us + 60_000_000)  # its machine was suspended as well
    (after,) = stamps(step(raft, Propose(token=2, commands=(b"x",))))
    assert after.elapsed_us - before.elapsed_us == pytest.approx(counted_seconds * 1e6, abs=5)


def test_rule_15_sole_voter_counts_its_pause() -> None:
    raft = make_raft(log=log_of(first=configuration("1")))
    write(raft, write(raft, pass_time(raft, 3.0)))
    (before,) = stamps(step(raft, Propose(token=1, commands=(b"x",))))
    step(raft, Tick(now_seconds=raft.now + 60, wall_us=2 * 10**15))  # the jump of the wall clock does not count
    (after,) = stamps(step(raft, Propose(token=2, commands=(b"x",))))
    assert after.elapsed_us - before.elapsed_us == pytest.approx(60e6, abs=5)


def test_rule_15_each_batch_has_a_later_time() -> None:
    raft = make_leader()
    times = [stamps(step(raft, Propose(token=token, commands=(b"x",))))[0] for token in range(5)]
    assert len(set(times)) == 5 and times == sorted(times)


def test_rule_15_time_is_no_faster_than_a_majority_measures() -> None:
    raft = make_leader()
    for _ in range(20):
        pass_time(raft, 0.5)
        for peer in "23":  # their clocks run at a tenth of our speed
            answer_round(raft, peer, elapsed_us=raft.leadership.clock.running_us(raft.now) // 10 + 1)
    (time,) = stamps(step(raft, Propose(token=1, commands=(b"x",))))
    assert 1_000_000 < time.elapsed_us < 1_500_000
    answer_round(raft, "3", elapsed_us=10_000_000)
    pass_time(raft, 0.5)
    assert stamp_us(raft) - time.elapsed_us == pytest.approx(500_000, abs=5), "with one of them we are a majority"


def stamp_us(raft: Raft) -> int:
    """Append an entry, and return its elapsed time."""
    (time,) = stamps(step(raft, Propose(token=1, commands=(b"x",))))
    return time.elapsed_us


def test_rule_15_time_that_was_withheld_from_an_entry_never_counts() -> None:
    raft = make_leader()
    pass_time(raft, 1.2)
    granted_us = stamp_us(raft)
    assert granted_us == pytest.approx(300_000, abs=5)
    answer_round(raft, elapsed_us=1_200_000)
    pass_time(raft, 0.1)
    assert stamp_us(raft) - granted_us == pytest.approx(100_000, abs=5)


def test_rule_15_entry_is_not_earlier_than_a_heartbeat_before_it() -> None:
    """The next leader continues from the heartbeat."""
    raft = make_leader()
    answer_round(raft, elapsed_us=1_000_000)
    heartbeat = sent(pass_time(raft, 1.0), Heartbeat)[-1]
    answer_round(raft, elapsed_us=1)  # an old reply that was overtaken
    assert stamp_us(raft) >= heartbeat.elapsed_us > 500_000


def test_rule_15_entry_right_after_quiescence_loses_no_time() -> None:
    raft = make_leader()
    answer_round(raft, elapsed_us=1)
    step(raft, Tick(now_seconds=raft.now + 60, was_quiescent=True))
    assert stamp_us(raft) == pytest.approx(60e6, abs=5)


def receive_entry(raft: Raft, term: int, elapsed_us: int) -> None:
    """The leader of the term sends entry 2, which replaces that of any earlier leader."""
    entry = EntryBatch(term=term, first_index=2, kind=EntryKind.NOOP, commands=(b"",), time=EntryTime(elapsed_us))
    write(raft, step(raft, from_peer(AppendEntries, term=term, prev=EntryId(1, 1), batches=(entry,), commit_index=1)))


def receive_time(raft: Raft, term: int, elapsed_us: int) -> None:
    write(raft, step(raft, from_peer(Heartbeat, term=term, commit_index=1, round=1, elapsed_us=elapsed_us)))


@pytest.mark.parametrize("entry_us", [1_000_000, 60_000_000])
def test_rule_15_time_of_a_deposed_leader_is_discarded(entry_us: int) -> None:
    """Its successor has missed that time, and grants leases from an earlier one."""
    raft = make_raft()
    receive_entry(raft, 2, entry_us)
    receive_time(raft, 2, 60_000_000)
    receive_entry(raft, 3, 2_000_000)
    assert raft.clock.latest.elapsed_us == 2_000_000


def test_rule_15_snapshot_discards_the_time_of_a_deposed_leader() -> None:
    raft = make_raft()
    receive_entry(raft, 2, 60_000_000)
    receive_time(raft, 3, 2_000_000)
    step(raft, Applied(index=1))
    step(raft, offer(3, 4))
    step(raft, SnapshotFetched(leader="2", snapshot=record(3, 4)))
    assert raft.clock.latest.elapsed_us == 2_000_000


def test_rule_15_heartbeat_counts_only_after_an_entry_of_its_leader() -> None:
    raft = make_raft()
    receive_entry(raft, 2, 1_000_000)
    receive_time(raft, 3, 60_000_000)
    assert raft.clock.latest.elapsed_us == 1_000_000
    receive_entry(raft, 3, 59_000_000)
    assert raft.clock.latest.elapsed_us == 60_000_000


def test_rule_15_follower_measures_by_its_own_clock_and_reports_a_leap() -> None:
    raft = make_raft()

    def hear(elapsed_us: int) -> tuple[int, list[Alarm]]:
        effects = step(raft, from_peer(Heartbeat, term=2, commit_index=1, round=1, elapsed_us=elapsed_us))
        replies = [send.message for persist in only(effects, Persist) for send in persist.then]
        (reply,) = [*sent(effects, HeartbeatReply), *replies]
        return reply.elapsed_us, only(effects, Alarm)

    assert hear(5_000_000) == (5_000_000, [])
    pass_time(raft, 0.5)
    assert hear(5_100_000) == (pytest.approx(5_500_000, abs=5), [])
    pass_time(raft, 0.5)
    measured, (alarm,) = hear(600_000_000)
    assert "has leapt ahead" in alarm.message
    assert measured == 600_000_000, "it is reported, and adopted"


ZERO_US = 1_800_000_000_000_000


def calendar_us(raft: Raft, own: int, others: int) -> int:
    """Return the calendar of the next entry, for these wall clocks of this server and of the others, in µs after
    ZERO_US.
    """
    step(raft, Tick(now_seconds=raft.now + 0.01, wall_us=ZERO_US + own))
    for peer in "23":
        answer_round(raft, peer, wall_us=ZERO_US + others)
    (time,) = stamps(step(raft, Propose(token=1, commands=(b"x",))))
    return time.wall_us - ZERO_US


def lead_on(raft: Raft, seconds: float) -> list[Effect]:
    """Let time pass for a leader whose followers answer, with steady wall clocks."""
    effects = []
    for _ in range(round(seconds / 0.1)):
        effects += pass_time(raft, 0.1)
        for peer in "23":
            effects += answer_round(raft, peer)
    return effects


def test_rule_15_calendar_follows_a_majority() -> None:
    raft = make_leader()
    assert calendar_us(raft, 10, 5_000_000) == 5_000_000, "our clock alone is behind"
    assert calendar_us(raft, 3_600_000_000, 6_000_000) == 6_000_000, "our clock alone is an hour ahead"


def test_rule_15_reply_to_a_heartbeat_of_an_earlier_term_confirms_no_clock() -> None:
    """Such a reply has the present term, round 0 and no clocks, like those of releases whose clocks count as ours."""
    raft = make_leader()
    step(raft, Tick(now_seconds=raft.now + 0.01, wall_us=ZERO_US + 3_600_000_000))
    answer_round(raft, "2", wall_us=ZERO_US)
    step(raft, HeartbeatReply(sender="3", sender_store=raft.peers.store_ids.get("3", ""), term=raft.term, round=0))
    (time,) = stamps(step(raft, Propose(token=1, commands=(b"x",))))
    assert time.wall_us == ZERO_US


def test_rule_15_calendar_steps_back_to_the_clocks_of_a_majority() -> None:
    raft = make_leader()
    year_us = 365 * 86400 * 1_000_000
    assert calendar_us(raft, 3 * year_us, 3 * year_us) == 3 * year_us
    elapsed_us = raft.clock.latest.elapsed_us
    for _ in range(2):
        assert calendar_us(raft, 0, 0) == 3 * year_us, "a late answer makes a clock look slow"
        assert not stamps(lead_on(raft, 2.5))
        assert calendar_us(raft, 3 * year_us, 3 * year_us) == pytest.approx(3 * year_us, abs=10_000_000)
        lead_on(raft, 0.1)
    calendar_us(raft, 3 * year_us, 0)
    effects = lead_on(raft, 3.5)
    (time,) = stamps(effects)
    assert time.wall_us - ZERO_US == pytest.approx(3_000_000, abs=200_000), "without any write"
    assert time.elapsed_us > elapsed_us, "durations go on"
    (alarm,) = only(effects, Alarm)
    assert "go back by 94607997 s" in alarm.message
    assert calendar_us(raft, 3 * year_us, 4_000_000) == 4_000_000
    assert not stamps(lead_on(raft, 5.0))


def test_rule_15_new_leader_continues_with_the_calendar_of_the_last_entry() -> None:
    """Not with the latest calendar that it has ever seen, which would put the others ahead again."""
    raft = make_raft()
    for index, time in enumerate((EntryTime(5, 90), EntryTime(6, 40)), raft.log.last_entry.index + 1):
        raft.append(EntryBatch(term=raft.term, first_index=index, kind=EntryKind.NOOP, commands=(b"",), time=time))
        raft.clock.advance_to(EntryTime(5, 90))  # the app is there by now
    assert raft.clock.latest == EntryTime(6, 40)


def test_rule_20_entries_get_the_held_time_and_a_deadline_before_it_stays_due() -> None:
    raft = make_leader(matched="23")
    lead_on(raft, 1.0)
    step(raft, DeadlineUpdated(time=raft.clock.latest, due_us=500_000))
    step(raft, TimeHoldChanged(is_held=True))
    assert stamps(lead_on(raft, 1.0)) == [], "an entry for the deadline would get the held time"
    step(raft, TimeHoldChanged(is_held=False))
    (due,) = stamps(lead_on(raft, 0.5))

    step(raft, TimeHoldChanged(is_held=True))
    times = []
    for token in (1, 2):
        lead_on(raft, 1.0)
        times += stamps(step(raft, Propose(token=token, commands=(b"x",))))
    assert times[0] == times[1]
    assert 0 < times[0].elapsed_us - due.elapsed_us <= 500_000
    step(raft, TimeHoldChanged(is_held=False))
    (later,) = stamps(step(raft, Propose(token=3, commands=(b"x",))))
    assert later.elapsed_us - times[0].elapsed_us >= 1_900_000


def test_rule_15_entry_advances_time_when_a_deadline_is_due() -> None:
    raft = make_leader(matched="23")

    def pass_and_answer(seconds: float) -> list[EntryTime]:
        return stamps(lead_on(raft, seconds))

    assert pass_and_answer(2.0) == [], "nothing is written while nothing is due"
    step(raft, DeadlineUpdated(time=raft.clock.latest, due_us=2_500_000))
    assert pass_and_answer(0.4) == []
    (time,) = pass_and_answer(0.5)
    assert 2_500_000 <= time.elapsed_us <= 2_700_000
    step(raft, DeadlineUpdated(time=time, due_us=time.elapsed_us + 1))
    due_again = 0
    for _ in range(40):  # an app that is never content
        for time in stamps(pass_time(raft, 0.05)):
            due_again += 1
            step(raft, DeadlineUpdated(time=time, due_us=time.elapsed_us + 1))
        for peer in "23":
            answer_round(raft, peer)
    assert 10 <= due_again <= 21, "at most one entry a heartbeat"
