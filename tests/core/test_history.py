"""Members that were started from old copies: a follower keeps what it has seen committed, and states are compared."""

from __future__ import annotations

from dataclasses import replace

import pytest
from core_servers import batch, configuration, from_peer, log_of, make_leader, make_raft, only, pass_time, sent, step

from geraft.core.effects import Alarm, AlarmCause, Apply, Effect, FetchSnapshot, Persist
from geraft.core.entries import NO_ENTRY, TERM_MARKS_MAX, Ballot, EntryId, EntryTime, StateHash, TermMark
from geraft.core.events import Applied, PeerConnected, Persisted, SnapshotFetched, StateHashed
from geraft.core.log_time import TERM_STEP_US, LeaderClock, LogClock
from geraft.core.membership import Configuration
from geraft.core.messages import AppendEntries, Heartbeat, HeartbeatReply, OfferSnapshot
from geraft.core.parts.app import OwnStateChecks, StateCheckMode
from geraft.core.parts.history import History
from geraft.core.raft import Raft
from geraft.core.snapshots import Snapshot
from geraft.core.store_validation import OtherHistory, ServerReport, find_store_problem

SECOND, FOURTH = TermMark(2, 2, 2000), TermMark(4, 4, 4000)
OTHER_HISTORIES = {
    "a later term begins among the committed entries": (SECOND, FOURTH, TermMark(5, 5, 5000)),
    "an earlier term reaches over them": (SECOND, TermMark(5, 30, 5000)),
    "their term had a second leader": (SECOND, TermMark(4, 4, 4001), TermMark(5, 30, 5000)),
    "an earlier term begins after them": (TermMark(3, 20, 3000), TermMark(5, 30, 5000)),
}
SAME_HISTORY = (SECOND, FOURTH, TermMark(5, 6, 5000))


def restarted() -> Raft:
    """A follower with six entries, of which its earlier run has seen five committed."""
    raft = make_raft([2, 2, 4, 4, 4])
    raft.history = History(earlier_commit_index=5)
    raft.history.end_at(raft.log.last_entry, [SECOND, FOURTH])
    return raft


def causes(effects: list[Effect]) -> list[AlarmCause]:
    return [alarm.cause for alarm in only(effects, Alarm)]


def replacement_of(index: int) -> AppendEntries:
    entries = replace(batch(5, index), time=EntryTime(1, 5000))
    return from_peer(AppendEntries, term=5, prev=EntryId(4, index - 1), batches=(entries,), commit_index=0)


@pytest.mark.parametrize("is_term_durable", [False, True])
def test_rule_39_follower_applies_nothing_while_a_crash_could_bring_back_its_old_log(is_term_durable: bool) -> None:
    """The app's files would then show a commit, and the old term or the old entries would give it another meaning."""
    raft = make_raft(ballot=Ballot(5 if is_term_durable else 4), log=log_of([2, 2, 4, 4, 4], configuration("123")))
    index = 6 if is_term_durable else 7  # the last entry is replaced, or one is added
    effects = step(raft, replace(replacement_of(index), commit_index=index))
    assert raft.commit_index == index and not only(effects, Apply)
    (persist,) = only(effects, Persist)
    assert only(step(raft, Persisted(sequence=persist.sequence, ballot=persist.ballot, last_entry=None)), Apply)


def test_rule_39_restarted_follower_replaces_only_uncommitted_entries() -> None:
    raft = restarted()
    assert causes(step(raft, replacement_of(5))) == [AlarmCause.OTHER_HISTORY]
    assert raft.log.last_entry == EntryId(4, 6)
    raft = restarted()
    assert causes(step(raft, replacement_of(6))) == []
    assert (raft.log.last_entry, raft.history.marks) == (EntryId(5, 6), SAME_HISTORY)


@pytest.mark.parametrize("marks", OTHER_HISTORIES.values(), ids=OTHER_HISTORIES)
def test_rule_39_probe_and_offer_of_another_history_are_refused(marks: tuple[TermMark, ...]) -> None:
    probe = from_peer(AppendEntries, term=5, prev=EntryId(2, 3), batches=(), commit_index=40, term_marks=marks)
    assert causes(step(restarted(), probe)) == [AlarmCause.OTHER_HISTORY]
    effects = step(restarted(), from_peer(OfferSnapshot, term=5, last_entry=EntryId(5, 40), term_marks=marks))
    assert (causes(effects), only(effects, FetchSnapshot)) == ([AlarmCause.OTHER_HISTORY], [])


def test_rule_39_offer_without_marks_is_compared_with_the_log() -> None:
    effects = step(restarted(), from_peer(OfferSnapshot, term=5, last_entry=EntryId(5, 5)))
    assert (causes(effects), only(effects, FetchSnapshot)) == ([AlarmCause.OTHER_HISTORY], [])


@pytest.mark.parametrize("marks", [SAME_HISTORY, SAME_HISTORY[2:], ()])
def test_snapshot_of_the_same_history_brings_its_marks(marks: tuple[TermMark, ...]) -> None:
    raft, last_entry = restarted(), EntryId(5, 40)
    step(raft, from_peer(OfferSnapshot, term=5, last_entry=last_entry, term_marks=marks))
    snapshot = Snapshot(
        last_entry=last_entry, configuration=configuration(), configuration_index=1, size_bytes=1, checksum=1
    )
    step(raft, SnapshotFetched(leader="2", snapshot=snapshot))
    assert (raft.log.base, raft.history.marks) == (last_entry, marks)


def test_rule_48_two_starts_of_one_image_get_different_marks_although_the_clock_is_behind() -> None:
    in_log, voters = EntryTime(5, 2 * 10**15), configuration("1")

    def first_mark(behind_us: int) -> int:
        clock = LogClock(id="1", latest=in_log, settings=make_raft().settings)
        clock.read_clocks(1.0, in_log.wall_us - behind_us)
        leader = LeaderClock(clock, 1.0)
        clock.advance_to(first := leader.stamp(1.0, voters))
        assert in_log.wall_us <= first.wall_us == leader.stamp(1.5, voters).wall_us < in_log.wall_us + TERM_STEP_US
        return first.wall_us

    assert first_mark(600_000_123) != first_mark(600_000_456)


def test_mark_of_a_truncated_term_is_dropped() -> None:
    raft = restarted()
    raft.history.earlier_commit_index = 3
    step(raft, replace(replacement_of(4), prev=EntryId(2, 3)))
    assert raft.history.marks == (SECOND, TermMark(5, 4, 5000))


def test_marks_are_bounded_and_have_no_gap() -> None:
    history = History()
    for term in range(2, 100):
        history.begin_term(TermMark(term, term, 1))
    assert [mark.term for mark in history.marks] == list(range(100 - TERM_MARKS_MAX, 100))
    history.begin_term(TermMark(100, 100, 0))
    assert history.marks == ()


def test_rule_17_restarted_follower_asks_for_a_check_until_it_has_hashed_at_a_new_entry() -> None:
    raft = restarted()
    raft.checks = OwnStateChecks(StateCheckMode.BINDING, resumed_index=6)
    for index, is_wanted in ((6, True), (7, False)):
        step(raft, StateHashed(made=StateHash(index, b"hash")))
        (reply,) = sent(step(raft, from_peer(Heartbeat, term=4, commit_index=0, round=index)), HeartbeatReply)
        assert reply.wants_state_check is is_wanted


@pytest.mark.parametrize("started", ["leader", "follower"])
def test_rule_17_start_causes_a_bounded_number_of_checks(started: str) -> None:
    raft = make_leader(state_check_entries=1000)
    raft.checks = OwnStateChecks(StateCheckMode.BINDING, resumed_index=int(started == "leader"))

    def is_checked(lag: int = 0) -> bool:
        index = raft.log.last_entry.index
        raft.commit_to(index)
        step(raft, Applied(index=index))
        wants = started == "follower"
        step(raft, from_peer(HeartbeatReply, term=3, round=0, last_applied=index - lag, wants_state_check=wants))
        return any(each.check for persist in only(pass_time(raft, 0.2), Persist) for each in persist.batches)

    assert [is_checked(lag=1), is_checked(), is_checked(), is_checked()] == [False, True, True, False]
    step(raft, PeerConnected(peer="2"))
    assert is_checked()


def objection_of(
    members: Configuration,
    marks: tuple[TermMark, ...],
    voters: str = "2",
    *,
    commit_index: int = 0,
    committed_before: EntryId = NO_ENTRY,
) -> object:
    """Return how server 1, which is in term 4, judges the answer of the leader 2 with these marks and voters."""
    raft = make_raft(ballot=Ballot(4), log=log_of([2, 2, 4, 4, 4], members))
    raft.history = restarted().history
    answer = ServerReport(
        cluster_id="ours",
        store_id="s2",
        is_undecided=False,
        term=marks[-1].term,
        leader_id="2",
        configuration=configuration(voters),
        listed={},
        node_id="2",
        commit_index=commit_index,
        term_marks=marks,
    )
    assert raft.term == 4
    return find_store_problem(raft, "ours", {}, [answer], committed_before)


@pytest.mark.parametrize(
    ("marks", "committed_before", "stops"),
    [
        pytest.param((SECOND, FOURTH), EntryId(4, 5), True, id="the leader has forgotten a commit"),
        pytest.param((SECOND, FOURTH), EntryId(4, 4), False, id="the learner has gone on since it asked"),
        pytest.param(SAME_HISTORY, EntryId(4, 5), False, id="a new leader has committed nothing yet"),
    ],
)
def test_rule_39_learner_stops_if_the_commit_index_of_its_leader_has_fallen(
    marks: tuple[TermMark, ...], committed_before: EntryId, stops: bool
) -> None:
    members = configuration("2", learners="1")
    objection = objection_of(members, marks, commit_index=4, committed_before=committed_before)
    assert isinstance(objection, OtherHistory) if stops else objection is None


@pytest.mark.parametrize("marks", [*OTHER_HISTORIES.values(), (TermMark(2, 2, 2001),)])
def test_rule_39_learner_stops_if_a_leader_that_does_not_know_it_has_another_history(
    marks: tuple[TermMark, ...],
) -> None:
    assert isinstance(objection_of(configuration("2", learners="1"), marks), OtherHistory)


@pytest.mark.parametrize("marks", [SAME_HISTORY, (SECOND,), (SECOND, TermMark(3, 4, 3000))])
def test_learner_goes_on_beside_a_leader_of_its_history_or_a_deposed_one(marks: tuple[TermMark, ...]) -> None:
    assert objection_of(configuration("2", learners="1"), marks) is None


@pytest.mark.parametrize(
    ("members", "voters"), [(configuration("234", learners="1"), "2"), (configuration("12"), "12")]
)
def test_outdated_leader_stops_no_voter_and_no_learner_of_other_voters(members: Configuration, voters: str) -> None:
    assert objection_of(members, (SECOND, TermMark(5, 4, 5000)), voters) is None
