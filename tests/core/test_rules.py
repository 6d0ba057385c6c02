"""The safety rules. Each test is a run that breaks a cluster without its rule; tests/core/mutations.py proves that.

1  one loop owns the state                 6  reads are linearizable
2  every message has a term                7  members change one step at a time, starting as learners
3  append: check, truncate, keep commits   8  snapshots
4  commit by counting                      9  pre-vote, check-quorum, no votes while a leader lives
5  durable before sent                    10  waiting calls always end
11 invalid messages are harmless
14 members with lost data count for no majority; a node can start from either of two snapshots
15 deadlines follow log time
17 the state of a majority is right
20 edited code applies no old entries, and differences are reported
21 an empty server founds no second cluster, and does not vote in place of a lost one
"""

from __future__ import annotations

import dataclasses
import math
import random
from typing import Any

import pytest
from core_servers import (
    acknowledge,
    batch,
    configuration,
    configuration_batch,
    from_peer,
    log_of,
    make_candidate,
    make_leader,
    make_raft,
    only,
    ours,
    pass_time,
    reject,
    sent,
    step,
    write,
    written,
)

from geraft.core import admission, election, leaving, reads, replication
from geraft.core.admission import Contact
from geraft.core.effects import (
    Alarm,
    Apply,
    CancelFetch,
    ChangeEnded,
    ChangeOutcome,
    Committed,
    CompactLog,
    ConfigurationChanged,
    CreateSnapshot,
    DiscardSnapshot,
    Effect,
    FailProbation,
    FetchSnapshot,
    InstallSnapshot,
    LeaderConfirmed,
    LeaderLost,
    Persist,
    ProposalAccepted,
    ProposalRefused,
    ProposalsOutcomeUnknown,
    ReadConfirmed,
    ReadRefused,
    RecordSnapshot,
    RefusalReason,
    RemovedFromCluster,
    Role,
    Send,
    TransferEnded,
)
from geraft.core.election import start_pre_vote
from geraft.core.entries import (
    INDEX_MAX,
    NO_ENTRY,
    VOTING_DISABLED,
    Ballot,
    EntryBatch,
    EntryId,
    EntryKind,
    EntryTime,
    StateCheck,
    StateHash,
)
from geraft.core.events import (
    AppCodeEdited,
    Applied,
    AppStateDiverged,
    Born,
    ChangeMembership,
    CommitNoticeDue,
    CommitReported,
    DeadlineUpdated,
    Event,
    HeartbeatRequested,
    LogCompacted,
    LogRetentionChanged,
    NewcomerMarkChanged,
    PeerConnected,
    PeerExited,
    Persisted,
    ProbationPassed,
    ProcessHealth,
    ProcessStopping,
    Propose,
    ReadRequested,
    ReplaceDivergedState,
    RivalMet,
    SettingsChanged,
    SnapshotCreated,
    SnapshotDamaged,
    SnapshotFetched,
    SnapshotRecorded,
    StateHashed,
    StepBackAllowed,
    Tick,
    TransferRequested,
)
from geraft.core.founding import UNNAMED, Applicant, Enter, Request, Wait, next_move
from geraft.core.leadership import Leadership
from geraft.core.log import Log
from geraft.core.membership import (
    AddServer,
    Birth,
    Configuration,
    DemoteServer,
    Member,
    MembershipChange,
    PeerRefusal,
    PromoteServer,
    RemoveServer,
    ReplaceMembers,
)
from geraft.core.messages import (
    AcknowledgedState,
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    PeerMessage,
    RaftMessage,
    ReadIndexAnswer,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.core.parts.app import AppHandOver, StateCheckMode
from geraft.core.parts.stores import RIVAL_SECONDS, StoreStanding
from geraft.core.raft import HANDLERS, IGNORED, Raft, Settings
from geraft.core.snapshots import Snapshot
from geraft.core.standing import Standing


def following(*terms: int) -> Raft:
    """A follower of 2 in term 3."""
    raft = make_raft(terms, Ballot(3))
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    return raft


def vote_request(term: int = 3, last_entry: EntryId = EntryId(2, 9), sender: str = "2", **fields: bool) -> RequestVote:
    return from_peer(RequestVote, sender, term=term, last_entry=last_entry, **fields)


def retune(raft: Raft, **changes: float) -> None:
    step(raft, SettingsChanged(settings=dataclasses.replace(raft.settings, **changes)))  # type: ignore[arg-type]


PATIENT = {"election_timeout_seconds": 4.0, "heartbeat_interval_seconds": 0.4}
"""Settings under which followers grant leases of four seconds."""


def restart(raft: Raft, ballot: Ballot) -> Raft:
    """Restart the server with this ballot on its disk, and a short election timeout."""
    return Raft(
        id=raft.id,
        store_id=raft.store_id,
        ballot=ballot,
        log=log_of([2]),
        settings=Settings(election_timeout_seconds=0.5),
        rng=random.Random(1),
        now_seconds=raft.now,
    )


def heartbeat_round(leader: Raft, follower: Raft) -> list[Effect]:
    """Deliver a heartbeat of the leader to the follower, and its reply, without delay. Return the follower's effects.

    Both servers have the id "1", so each message gets another sender.
    """
    leader.leadership.leases_wanted_until_seconds = math.inf
    heartbeats = sent(step(leader, ReadRequested(token=99)), Heartbeat, "2")
    request = dataclasses.replace(heartbeats[-1], sender="3", sender_store="s3", commit_index=0)
    effects = step(follower, request)
    (reply,) = sent(effects, HeartbeatReply)
    step(leader, dataclasses.replace(reply, sender="2", sender_store="s2"))
    return effects


def has_lease(raft: Raft) -> bool:
    return bool(only(step(raft, ReadRequested(token=1, lease=True)), ReadConfirmed))


def lease_reply(raft: Raft, peer: str) -> HeartbeatReply:
    """The peer's reply to the newest round, which grants a lease of one second."""
    return from_peer(HeartbeatReply, peer, term=raft.term, round=raft.leadership.round, silent_seconds=1.0)


def replies_at_once_or_later(effects: list[object]) -> tuple[list[object], list[object]]:
    """Split the messages into those sent at once and those sent after the Persist."""
    at_once = [effect.message for effect in effects if isinstance(effect, Send)]
    later = [send.message for effect in effects if isinstance(effect, Persist) for send in effect.then]
    return at_once, later


# 1: one loop owns term, vote, role, log and commit --------------------------------------------------------------------


def test_rule_01_every_event_has_one_place_in_every_role() -> None:
    kinds = [*PeerMessage.__args__, *(kind for kind in Event.__args__ if kind not in PeerMessage.__args__)]
    assert len(kinds) == 47
    for role in Role:
        for kind in kinds:
            assert ((role, kind) in HANDLERS) != ((role, kind) in IGNORED), (role, kind)
    assert len(HANDLERS) + len(IGNORED) == len(kinds) * len(Role)
    assert all(reason for reason in IGNORED.values())


def test_rule_01_equal_state_and_event_give_equal_effects() -> None:
    def history() -> list[object]:
        raft = make_leader([2, 2])
        return [
            *step(raft, Propose(token=1, commands=(b"x",))),
            *acknowledge(raft, 5),
            *pass_time(raft, 3.0),
            *step(raft, vote_request(9)),
        ]

    assert history() == history()


# 2: every request and reply carries sender, store and term ------------------------------------------------------------


def test_rule_02_every_message_names_its_sender_its_store_and_its_term() -> None:
    for kind in PeerMessage.__args__:
        assert issubclass(kind, RaftMessage)
        assert {"sender", "sender_store", "term"} <= {field.name for field in dataclasses.fields(kind)}


@pytest.mark.parametrize("kind", [AppendEntries, Heartbeat, RequestVote])
def test_rule_02_lower_term_is_refused_with_ours(kind: type[PeerMessage]) -> None:
    """A deposed leader's append fits our log, and is refused all the same."""
    raft = make_raft([2], Ballot(5))
    request = {
        AppendEntries: from_peer(AppendEntries, term=4, prev=EntryId(2, 2), batches=(batch(4, 3),), commit_index=2),
        Heartbeat: from_peer(Heartbeat, term=4, commit_index=2, round=1),
        RequestVote: vote_request(4),
    }[kind]
    at_once, _ = replies_at_once_or_later(step(raft, request))
    assert [reply.term for reply in at_once] == [5]
    assert (raft.log.last_entry, raft.commit_index, raft.leader_id) == (EntryId(2, 2), 0, "")


@pytest.mark.parametrize(
    "message",
    [
        from_peer(AppendEntries, term=9, prev=EntryId(3, 2), batches=(), commit_index=0),
        from_peer(AppendEntriesReply, term=9, match_index=0, rejected=EntryId(3, 2)),
        from_peer(Heartbeat, term=9, commit_index=0, round=1),
        from_peer(HeartbeatReply, term=9, round=0),
        from_peer(RequestVoteReply, term=9, granted=False),
        from_peer(RequestVoteReply, term=9, granted=False, pre_vote=True),
    ],
    ids=lambda message: type(message).__name__,
)
def test_rule_02_higher_term_is_adopted_and_a_leader_steps_down(message: PeerMessage) -> None:
    """Replies count too: a follower with a later term would otherwise never be reached."""
    raft = make_leader()
    effects = step(raft, message)
    assert (raft.role, raft.term, raft.voted_for) == (Role.FOLLOWER, 9, "")
    assert ProposalsOutcomeUnknown(term=3) in effects
    assert [persist.ballot for persist in only(effects, Persist)] == [written(9)]


@pytest.mark.parametrize(
    "reply",
    [from_peer(AppendEntriesReply, term=2, match_index=3), from_peer(HeartbeatReply, term=2, round=2)],
)
def test_rule_02_reply_of_another_term_does_not_count(reply: PeerMessage) -> None:
    """It describes a log that a later leader may have changed."""
    raft = make_leader()
    write(raft, step(raft, Propose(token=1, commands=(b"x",))))
    step(raft, ReadRequested(token=2))
    assert step(raft, reply) == []
    assert raft.leadership.progress["2"].match_index == 2


def test_rule_02_replaced_store_is_refused() -> None:
    """Its votes and entries are lost, so its vote would be a second one in the same term."""
    raft = make_candidate()
    report_lost_data = RequestVoteReply(sender="2", sender_store="another", term=3, granted=True)
    assert step(raft, report_lost_data) == []
    assert raft.role is Role.CANDIDATE


CLAIMS = [
    from_peer(AppendEntries, "9", term=9, prev=EntryId(1, 1), batches=(), commit_index=0),
    from_peer(Heartbeat, "9", term=9, commit_index=0, round=1),
    from_peer(OfferSnapshot, "9", term=9, last_entry=EntryId(9, 9)),
]
"""Messages of a server outside our configuration that leads a later term."""


@pytest.mark.parametrize("claim", CLAIMS, ids=lambda message: type(message).__name__)
def test_rule_02_leader_outside_the_configuration_is_followed_only_without_another_leader(claim: PeerMessage) -> None:
    """It may lead under a configuration that we missed. While we hear our own leader, it is ignored."""
    leader = make_leader()
    assert step(leader, claim) == []
    raft = following(2)
    for seconds in (0.0, 0.9):
        pass_time(raft, seconds)
        assert step(raft, claim) == []
        assert (raft.term, raft.leader_id) == (3, "2")
    pass_time(raft, 0.2)
    step(raft, claim)
    assert (raft.term, raft.leader_id) == (9, "9")


def test_rule_02_second_leader_of_our_term_outside_the_configuration_is_ignored() -> None:
    raft = following(2)
    assert step(raft, from_peer(Heartbeat, "9", term=3, commit_index=3, round=1)) == []
    assert raft.leader_id == "2"


@pytest.mark.parametrize(
    "message",
    [
        from_peer(AppendEntriesReply, "9", term=9, match_index=0, rejected=EntryId(3, 2)),
        from_peer(HeartbeatReply, "9", term=9, round=0),
        from_peer(RequestVoteReply, "9", term=9, granted=False),
        from_peer(TimeoutNow, "9", term=9),
    ],
    ids=lambda message: type(message).__name__,
)
def test_rule_02_terms_in_other_messages_of_unknown_servers_are_ignored(message: PeerMessage) -> None:
    for raft in (make_leader(), make_candidate(), make_raft([2], Ballot(3))):
        assert step(raft, message) == []
        assert raft.term == 3


def test_rule_02_only_a_member_may_force_an_election() -> None:
    raft = following(2)
    for term, sender, granted in ((4, "9", False), (4, "3", True)):
        effects = step(raft, vote_request(term, EntryId(3, 9), sender, forced=True))
        at_once, later = replies_at_once_or_later(effects)
        assert [reply.granted for reply in at_once + later] == [granted]


@pytest.mark.parametrize(
    "message",
    [
        *(dataclasses.replace(claim, sender="2", sender_store="s2", term=INDEX_MAX) for claim in CLAIMS),
        from_peer(AppendEntriesReply, term=INDEX_MAX, match_index=0, rejected=EntryId(3, 2)),
        from_peer(HeartbeatReply, term=4 + 2**32, round=0),
        vote_request(INDEX_MAX),
    ],
    ids=lambda message: type(message).__name__,
)
def test_rule_02_implausible_term_is_refused(message: PeerMessage) -> None:
    """Even from a member: a cluster that adopted it would have no term left for its next election."""
    for raft in (make_leader(), make_raft([2], Ballot(3))):
        effects = step(raft, message)
        assert raft.term == 3
        assert len(only(effects, Alarm)) == 1
        assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [False] * isinstance(
            message, RequestVote
        )


def test_rule_02_new_server_adopts_any_term() -> None:
    raft = make_raft(log=Log(), ballot=Ballot(0))
    step(raft, from_peer(Heartbeat, term=2**40, commit_index=0, round=1))
    assert (raft.term, raft.leader_id) == (2**40, "2")


# 3: appends -----------------------------------------------------------------------------------------------------------


def test_rule_03_entries_that_do_not_follow_the_log_are_rejected() -> None:
    raft = following(2, 2)
    for prev in (EntryId(3, 3), EntryId(2, 9)):
        step(raft, from_peer(AppendEntries, term=3, prev=prev, batches=(batch(3, prev.index + 1),), commit_index=0))
        assert raft.log.last_entry == EntryId(2, 3)


def test_rule_03_a_conflict_drops_everything_after_it() -> None:
    """A remaining suffix would make a log that no leader ever had."""
    raft = following(2, 2, 2, 2)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(batch(3, 3),), commit_index=0))
    assert raft.log.last_entry == EntryId(3, 3)
    assert raft.log.term_at(4) is None


def test_rule_03_late_append_removes_nothing() -> None:
    raft = following(2, 3, 3)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(1, 1), batches=(batch(2, 2),), commit_index=0))
    assert raft.log.last_entry == EntryId(3, 4)


def test_rule_03_removed_configuration_is_rolled_back() -> None:
    """Otherwise the server would count a quorum of a configuration that was never committed."""
    log = log_of([2])
    log.append(configuration_batch(2, 3, configuration("12345")))
    raft = make_raft(log=log, ballot=Ballot(3))
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(batch(3, 3),), commit_index=0))
    assert raft.configuration == configuration("123")


def test_rule_03_committed_entries_are_never_removed() -> None:
    """Whatever a leader sends."""
    raft = following(2, 2)
    step(raft, from_peer(Heartbeat, term=3, commit_index=3, round=2))
    conflict = from_peer(AppendEntries, term=3, prev=EntryId(1, 1), batches=(batch(3, 2),), commit_index=0)
    effects = step(raft, conflict)
    assert len(only(effects, Alarm)) == 1
    assert (raft.log.last_entry, raft.commit_index) == (EntryId(2, 3), 3)


def test_rule_03_no_more_is_committed_than_the_message_verified() -> None:
    """Our entries after it may be those of a deposed leader."""
    raft = following(2, 2, 2)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(), commit_index=9))
    assert raft.commit_index == 2


def test_rule_03_heartbeat_commits_no_more_than_the_follower_acknowledged() -> None:
    """A heartbeat does not compare logs, so its commit index must need no comparison."""
    raft = make_leader([2, 2], matched="2")
    effects = pass_time(raft, 0.1)
    assert raft.commit_index == 4
    assert {beat.commit_index for beat in sent(effects, Heartbeat, "3")} == {0}


# 4: commit by counting ------------------------------------------------------------------------------------------------


def test_rule_04_entry_of_an_earlier_term_is_not_committed_by_counting() -> None:
    """Figure 3.7: a server with a later term may still be elected, and replace the entry."""
    raft = make_leader([2, 2], matched="")  # 1.1, 2.2, 2.3, and its own 3.4
    for peer in "23":
        acknowledge(raft, 3, peer)
    assert raft.commit_index == 0
    acknowledge(raft, 4, "2")
    assert raft.commit_index == 4, "with an entry of our term, all before it is safe"


def test_rule_04_leader_counts_itself_only_once_durable() -> None:
    raft = make_leader(matched="2")
    effects = step(raft, Propose(token=1, commands=(b"x",)))
    acknowledge(raft, 3, "2")
    assert raft.commit_index == 2
    write(raft, effects)
    assert raft.commit_index == 3


def test_rule_04_voters_of_the_latest_configuration_count() -> None:
    raft = make_leader(log=log_of(first=configuration("123", learners="4")), matched="")
    acknowledge(raft, 2, "4")
    assert raft.commit_index == 0, "a learner does not count"
    acknowledge(raft, 2, "3")
    assert raft.commit_index == 2


def test_rule_04_leader_outside_the_configuration_does_not_count_itself() -> None:
    """Raft dissertation 4.2.2."""
    log = log_of([])
    log.append(configuration_batch(2, 2, configuration("23")))
    raft = make_raft(log=log)
    pass_time(raft, 3.0)
    for pre_vote in (True, False):
        for peer in "23":
            write(raft, step(raft, from_peer(RequestVoteReply, peer, term=3, granted=True, pre_vote=pre_vote)))
    assert raft.role is Role.LEADER
    acknowledge(raft, 3, "2")
    assert raft.commit_index == 0
    acknowledge(raft, 3, "3")
    assert raft.commit_index == 3


# 5: durable before sent ----------------------------------------------------------------------------------------------


def test_rule_05_vote_is_durable_before_it_is_granted() -> None:
    raft = make_raft([2])
    at_once, later = replies_at_once_or_later(step(raft, vote_request()))
    assert at_once == []
    assert later == [ours(RequestVoteReply, term=3, granted=True)]
    at_once, later = replies_at_once_or_later(step(raft, vote_request()))
    assert at_once == [], "asked again while the disk is at it"
    assert later == [ours(RequestVoteReply, term=3, granted=True)]


def test_rule_05_term_is_durable_before_it_is_sent() -> None:
    raft = make_raft([2])
    at_once, later = replies_at_once_or_later(step(raft, from_peer(Heartbeat, term=7, commit_index=0, round=1)))
    assert at_once == []
    assert later == [ours(HeartbeatReply, term=7, round=1, silent_seconds=1.0)]


def test_rule_05_entries_are_durable_before_they_are_acknowledged() -> None:
    raft = following(2)
    request = from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(batch(3, 3),), commit_index=0)
    for _ in range(2):  # the second time they are in memory already
        at_once, later = replies_at_once_or_later(step(raft, request))
        assert at_once == []
        assert later == [ours(AppendEntriesReply, term=3, match_index=3)]


def test_rule_05_own_vote_counts_once_durable() -> None:
    raft = make_raft([2])
    start_pre_vote(raft)
    effects = step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True))
    at_once, later = replies_at_once_or_later(effects)
    assert at_once == []
    assert {type(message) for message in later} == {RequestVote}
    step(raft, from_peer(RequestVoteReply, term=3, granted=True))
    assert raft.role is Role.CANDIDATE, "one vote, as ours is not written down"
    write(raft, effects)
    assert raft.role is Role.LEADER


def test_rule_05_truncated_entries_do_not_count_as_durable() -> None:
    raft = following(2)
    old = batch(3, 3, b"a", b"b")
    request = from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(old,), commit_index=0)
    persist = only(step(raft, request), Persist)[0]
    step(raft, from_peer(AppendEntries, term=4, prev=EntryId(2, 2), batches=(batch(4, 3),), commit_index=0))
    step(raft, Persisted(sequence=persist.sequence, last_entry=old.last_entry, ballot=None))
    assert raft.durable_index == 2


# 6: reads -------------------------------------------------------------------------------------------------------------


def test_rule_06_read_waits_for_an_entry_of_our_own_term() -> None:
    """Before that, a leader may not know all entries that its predecessor has committed."""
    raft = make_leader([2], matched="")
    for peer in "23":
        step(raft, lease_reply(raft, peer))  # so it would hold a lease
    for lease in (False, True):
        assert only(step(raft, ReadRequested(token=int(lease), lease=lease)), ReadConfirmed) == []
    for peer in "23":
        assert only(step(raft, lease_reply(raft, peer)), ReadConfirmed) == []


def test_rule_06_read_needs_a_round_that_started_after_it() -> None:
    raft = make_leader()
    earlier = raft.leadership.round
    assert only(step(raft, ReadRequested(token=1)), ReadConfirmed) == []
    assert step(raft, from_peer(HeartbeatReply, term=3, round=earlier)) == []
    confirmed = step(raft, from_peer(HeartbeatReply, term=3, round=earlier + 1))
    assert confirmed == [ReadConfirmed(tokens=(1,), read_index=2)]


def test_rule_06_read_requested_during_a_round_needs_the_next_one() -> None:
    raft = make_leader()
    step(raft, ReadRequested(token=1))
    round = raft.leadership.round
    step(raft, ReadRequested(token=2))
    effects = step(raft, from_peer(HeartbeatReply, term=3, round=round))
    assert only(effects, ReadConfirmed) == [ReadConfirmed(tokens=(1,), read_index=2)]


def test_rule_06_a_lease_ends_before_any_follower_may_vote() -> None:
    leader, follower = make_leader(now=100.0), make_raft(ballot=Ballot(3), now=100.0)
    heartbeat_round(leader, follower)
    while only(step(leader, ReadRequested(token=1, lease=True)), ReadConfirmed):
        for raft in (leader, follower):
            step(raft, Tick(now_seconds=raft.now + 0.01))
        refused = sent(step(follower, vote_request(4, EntryId(9, 9))), RequestVoteReply)
        assert [reply.granted for reply in refused] == [False]
    assert 100.85 < leader.now < 100.95, "a tenth of the election timeout before the granted lease ends"


def test_rule_06_late_reply_counts_from_the_sending_of_its_own_round() -> None:
    """The follower may have counted its lease since then; later rounds have not reached it."""
    leader = make_leader(now=100.0)
    first = leader.leadership.round
    pass_time(leader, 0.5)
    assert leader.leadership.round > first
    step(leader, from_peer(HeartbeatReply, term=3, round=first, silent_seconds=1.0))
    while has_lease(leader):
        step(leader, Tick(now_seconds=leader.now + 0.01))
    assert leader.now == pytest.approx(100.9, abs=0.02)


@pytest.mark.parametrize("leaders_timeout_seconds", [0.5, 1.0, 4.0])
def test_rule_06_lease_lasts_as_long_as_the_follower_grants(leaders_timeout_seconds: float) -> None:
    """While a cluster is being tuned, its nodes have different election timeouts."""
    leader, follower = make_leader(now=100.0), make_raft(ballot=Ballot(3), now=100.0)
    retune(leader, election_timeout_seconds=leaders_timeout_seconds)
    heartbeat_round(leader, follower)
    while has_lease(leader):
        for raft in (leader, follower):
            step(raft, Tick(now_seconds=raft.now + 0.01))
        refused = sent(step(follower, vote_request(4, EntryId(9, 9))), RequestVoteReply)
        assert [reply.granted for reply in refused] == [False]
    least = min(leaders_timeout_seconds, 1.0)
    assert leader.now == pytest.approx(100.0 + 0.9 * least, abs=0.02)


@pytest.mark.parametrize("heard_again", [False, True])
def test_rule_06_lower_election_timeout_does_not_shorten_a_granted_lease(heard_again: bool) -> None:
    """The follower neither votes nor campaigns while a lease rests on it."""
    leader, follower = make_leader(now=100.0, **PATIENT), make_raft(ballot=Ballot(3), now=100.0, **PATIENT)
    heartbeat_round(leader, follower)
    retune(follower, election_timeout_seconds=0.5)
    if heard_again:
        step(follower, Tick(now_seconds=follower.now + 0.05))
        heartbeat_round(leader, follower)
    while has_lease(leader):
        for raft in (leader, follower):
            effects = step(raft, Tick(now_seconds=raft.now + 0.05))
        assert sent(effects, RequestVote) == [], f"it campaigns at {follower.now}"
        refused = sent(step(follower, vote_request(4, EntryId(9, 9))), RequestVoteReply)
        assert [reply.granted for reply in refused] == [False]
    assert leader.now > 103.5
    assert sent(pass_time(follower, 5.0), RequestVote), "the lease ends"


@pytest.mark.parametrize("is_written", [False, True])
def test_rule_06_lease_is_no_longer_than_a_restart_respects(is_written: bool) -> None:
    """Whatever its settings are after the restart: the granted lease is in the ballot on disk."""
    on_disk = Ballot(3, silent_seconds=0.7)
    leader, follower = make_leader(now=100.0, **PATIENT), make_raft(ballot=on_disk, now=100.0, **PATIENT)
    effects = heartbeat_round(leader, follower)
    if is_written:
        write(follower, effects)
        (persist,) = only(effects, Persist)
        assert persist.ballot is not None
        on_disk = persist.ballot
    heartbeat_round(leader, follower)
    restarted = restart(follower, on_disk)
    while has_lease(leader):
        for raft in (leader, restarted):
            step(raft, Tick(now_seconds=raft.now + 0.01))
        refused = sent(step(restarted, vote_request(4, EntryId(9, 9))), RequestVoteReply)
        assert [reply.granted for reply in refused] == [False]
    assert leader.now == pytest.approx(100.0 + 0.9 * (4.0 if is_written else 0.7), abs=0.02)


def test_rule_06_later_ballot_keeps_a_granted_lease() -> None:
    """It is shorter by the time that has passed since."""
    raft = make_raft(ballot=Ballot(3), now=100.0, **PATIENT)
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    retune(raft, election_timeout_seconds=0.5)
    step(raft, Tick(now_seconds=101.0))
    (persist,) = only(step(raft, from_peer(Heartbeat, "3", term=4, commit_index=0, round=1)), Persist)
    assert persist.ballot == Ballot(4, "", 4.0)
    step(raft, Tick(now_seconds=102.5))
    (persist,) = only(step(raft, from_peer(Heartbeat, "2", term=5, commit_index=0, round=1)), Persist)
    assert persist.ballot == Ballot(5, "", 2.5)


def test_rule_06_granted_lease_is_counted_from_the_next_tick() -> None:
    """The last tick may be older than the heartbeat, and the leader counts from when it sent that."""
    raft = following(2)
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=2))
    step(raft, Tick(now_seconds=100.2))
    for now, granted in ((101.1, False), (101.2, True)):
        step(raft, Tick(now_seconds=now))
        effects = step(raft, vote_request(4, EntryId(3, 9), pre_vote=True))
        assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [granted]


def test_rule_06_transfer_ends_the_lease() -> None:
    raft = make_leader()
    step(raft, lease_reply(raft, "2"))
    step(raft, TransferRequested(token=1, target="2"))
    assert only(step(raft, ReadRequested(token=2, lease=True)), ReadConfirmed) == []


def test_rule_06_removed_leader_has_no_lease() -> None:
    """The last remaining voter elects itself, and respects no lease when it restarts."""
    raft = make_leader()
    change(raft, RemoveServer(id="1"))
    pass_time(raft, 0.15)
    for peer in "23":
        step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round, silent_seconds=1.0))
    assert only(step(raft, ReadRequested(token=1, lease=True)), ReadConfirmed) == []
    for peer in "23":  # a round confirms it as ever
        effects = step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round, silent_seconds=1.0))
    assert only(effects, ReadConfirmed) == [ReadConfirmed(tokens=(1,), read_index=raft.commit_index)]


def test_rule_06_no_other_server_leads_before_the_exclusive_lease_ends() -> None:
    """So work that only the leader may do can end in time."""
    leader, follower = make_leader(now=100.0), make_raft(ballot=Ballot(3), now=100.0)
    heartbeat_round(leader, follower)
    assert only(step(leader, Tick(now_seconds=100.01)), LeaderConfirmed) == [LeaderConfirmed(term=3)]
    lost: list[LeaderLost] = []
    while not lost:
        lost = only(step(leader, Tick(now_seconds=leader.now + 0.01)), LeaderLost)
    assert lost[0].seconds_left == pytest.approx(0.3, abs=0.02)
    step(follower, Tick(now_seconds=leader.now + lost[0].seconds_left))
    refused = sent(step(follower, vote_request(4, EntryId(9, 9))), RequestVoteReply)
    assert [reply.granted for reply in refused] == [False]


def test_rule_06_transfer_target_is_asked_after_the_exclusive_lease() -> None:
    """The target may be elected before the followers' leases end."""
    raft = make_leader()
    step(raft, ProcessHealth(needs_exclusive_lease=True))
    step(raft, lease_reply(raft, "2"))
    assert only(pass_time(raft, 0.05), LeaderConfirmed)
    effects = step(raft, TransferRequested(token=1, target="2"))
    (lost,) = only(effects, LeaderLost)
    assert effects[0] is lost and sent(effects, TimeoutNow) == []
    until = raft.now + lost.seconds_left
    while not sent(step(raft, Tick(now_seconds=raft.now + 0.01)), TimeoutNow):
        assert raft.now < until + 0.1
    assert raft.now >= until > 100.25


def leader_with_exclusive_lease(voters: str = "123") -> Raft:
    """A leader with an exclusive lease, on which work in its process relies."""
    raft = make_leader(log=log_of(first=configuration(voters)))
    step(raft, ProcessHealth(needs_exclusive_lease=True))
    step(raft, lease_reply(raft, "2"))
    assert only(pass_time(raft, 0.05), LeaderConfirmed) and raft.leadership.exclusive_lease_in_use
    return raft


def test_rule_06_leader_that_hands_over_serves_no_more_lease_reads() -> None:
    """Reads under the lease use the announced time, but the target may lead at once if no work relies on the lease."""
    raft = make_leader()
    step(raft, ReadRequested(token=1, lease=True))
    step(raft, lease_reply(raft, "2"))
    assert only(pass_time(raft, 0.05), LeaderConfirmed)
    while not (lost := only(step(raft, Tick(now_seconds=raft.now + 0.01)), LeaderLost)):
        pass
    until = raft.now + lost[0].seconds_left
    assert raft.leadership.exclusive_until_seconds == pytest.approx(until)
    assert sent(step(raft, TransferRequested(token=2, target="2")), TimeoutNow)
    assert raft.leadership.exclusive_until_seconds <= raft.now < until


def test_rule_06_leader_that_hands_over_accepts_writes_until_its_exclusive_lease_ends() -> None:
    """Work under the lease continues until then. New work cannot start."""
    raft = leader_with_exclusive_lease()
    until = raft.leadership.exclusive_until_seconds
    effects = step(raft, TransferRequested(token=1, target="2"))
    assert raft.leadership.exclusive_until_seconds == -math.inf
    assert only(effects, LeaderLost) == [LeaderLost(term=3, seconds_left=pytest.approx(until - raft.now))]
    while raft.now < until:
        assert sent(effects, TimeoutNow) == []
        effects = step(raft, Propose(token=2, commands=(b"x",)))
        assert only(effects, ProposalAccepted)
        write(raft, effects)
        everyone_acknowledges(raft, "2")
        effects = step(raft, Tick(now_seconds=raft.now + 0.01))
    assert sent(effects, TimeoutNow, "2")
    assert only(step(raft, Propose(token=3, commands=(b"x",))), ProposalRefused)


def test_rule_06_deposed_leader_withholds_votes_until_its_exclusive_lease_ends() -> None:
    """Otherwise its vote and that of a follower without a granted lease would be a majority."""
    raft = leader_with_exclusive_lease()
    until = raft.leadership.exclusive_until_seconds
    effects = step(raft, from_peer(HeartbeatReply, "3", term=4, round=0))
    assert effects[0] == LeaderLost(term=3, seconds_left=pytest.approx(until - raft.now))
    write(raft, effects)
    while raft.now < until:
        (refused,) = sent(step(raft, vote_request(5, EntryId(9, 9), "3")), RequestVoteReply)
        assert not refused.granted
        assert sent(step(raft, Tick(now_seconds=raft.now + 0.01)), RequestVote) == []
    effects = step(raft, vote_request(5, EntryId(9, 9), "3", pre_vote=True))
    assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [True]


def only_voter(*, needs_exclusive_lease: bool) -> Raft:
    """The leader of a cluster of one, with an exclusive lease."""
    raft = make_raft(log=log_of(first=configuration("1")))
    start_pre_vote(raft)
    effects = raft.finish_step()
    while effects:
        effects = write(raft, effects)
    step(raft, ProcessHealth(needs_exclusive_lease=needs_exclusive_lease))
    assert only(pass_time(raft, 0.05), LeaderConfirmed)
    return raft


def test_rule_06_exclusive_lease_of_the_only_voter_is_kept_when_voters_are_added() -> None:
    raft = only_voter(needs_exclusive_lease=True)
    until = raft.leadership.exclusive_until_seconds
    assert raft.now < until <= raft.now + 1.0
    effects = change(raft, AddServer(id="2", address="2.test:1", store_id="s2"))
    effects += everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("12", "", ""), "which elect no leader without us"
    assert only(effects, LeaderLost) == [LeaderLost(term=raft.term, seconds_left=pytest.approx(until - raft.now))]
    everyone_acknowledges(raft, "2")
    change(raft, AddServer(id="3", address="3.test:1", store_id="s3"), 51)
    everyone_acknowledges(raft, "23")
    assert shape(raft.configuration) == ("12", "3", ""), "2 and 3 could elect one of them, and have granted no lease"
    while raft.now < until:
        assert shape(raft.configuration) == ("12", "3", "")
        for peer in "23":
            answer_round(raft, peer)
        pass_time(raft, 0.01, 0.01)
    assert shape(raft.configuration) == ("123", "", "")


def test_rule_06_unused_exclusive_lease_ends_when_voters_are_added() -> None:
    """Each read checks the lease again, so no time has to be kept."""
    raft = only_voter(needs_exclusive_lease=False)
    until = raft.leadership.exclusive_until_seconds
    pass_time(raft, 0.01, 0.001)
    assert raft.leadership.exclusive_until_seconds > until
    change(raft, AddServer(id="2", address="2.test:1", store_id="s2"))
    everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("12", "", "")
    assert raft.leadership.exclusive_until_seconds == -math.inf


def test_rule_06_leader_is_removed_after_its_exclusive_lease() -> None:
    """A single remaining voter needs no other vote, and respects no lease if it restarts."""
    raft = leader_with_exclusive_lease("12")
    until = raft.leadership.exclusive_until_seconds
    effects = step(raft, ChangeMembership(token=50, change=RemoveServer(id="1"), timeout_seconds=30.0))
    assert effects == [LeaderLost(term=3, seconds_left=pytest.approx(until - raft.now))]
    while raft.now < until:
        assert shape(raft.configuration) == ("12", "", "")
        step(raft, lease_reply(raft, "2"))
        assert not only(pass_time(raft, 0.01, 0.01), LeaderConfirmed)
    assert shape(raft.configuration) == ("2", "", "")


def test_rule_06_exclusive_lease_needs_a_committed_entry_of_the_term() -> None:
    """Otherwise reads under the lease could miss entries that an earlier leader has committed."""
    raft = make_leader(matched="")
    step(raft, ProcessHealth(needs_exclusive_lease=True))
    step(raft, lease_reply(raft, "2"))
    assert only(pass_time(raft, 0.05), LeaderConfirmed) == []
    assert raft.leadership.exclusive_until_seconds == -math.inf
    everyone_acknowledges(raft, "2")
    assert only(pass_time(raft, 0.05), LeaderConfirmed) == [LeaderConfirmed(term=3)]


def test_rule_06_step_down_refuses_waiting_reads() -> None:
    raft = make_leader()
    step(raft, ReadRequested(token=1))
    effects = step(raft, from_peer(HeartbeatReply, term=4, round=0))
    assert ReadRefused(tokens=(1,), reason=RefusalReason.STEPPED_DOWN) in effects


# 8: snapshots ---------------------------------------------------------------------------------------------------------


def record(term: int, index: int, voters: str = "123") -> Snapshot:
    return Snapshot(
        last_entry=EntryId(term, index),
        configuration=configuration(voters),
        configuration_index=1,
        size_bytes=10,
        checksum=7,
    )


def cut_leader(base: int = 5, *, matched: str = "23", **settings: int) -> Raft:
    """Leads term 3 over entries 1 to 9, all applied and of term 2 except its no-op. The log is cut up to base.

    It has snapshots of entries 7 and 8.
    """
    raft = make_leader([2] * 7, matched=matched, trailing_entries=8 - base, **settings)
    step(raft, Applied(index=raft.commit_index))
    step(raft, SnapshotRecorded(snapshot=record(2, 7)))
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    (cut,) = only(pass_time(raft, 0.05), CompactLog)
    assert cut.index == base
    step(raft, LogCompacted(base=EntryId(2, base)))
    return raft


def offer(term: int, index: int, *, leader_term: int = 3, sender: str = "2") -> OfferSnapshot:
    return from_peer(OfferSnapshot, sender, term=leader_term, last_entry=EntryId(term, index))


def test_rule_08_log_is_cut_behind_a_durable_snapshot_only() -> None:
    raft = make_leader([2] * 7, trailing_entries=0)
    step(raft, Applied(index=raft.commit_index))
    step(raft, SnapshotRecorded(snapshot=record(2, 7)))
    (effect,) = only(step(raft, SnapshotCreated(index=8, size_bytes=10, checksum=7)), RecordSnapshot)
    assert effect.snapshot == record(2, 8)
    assert not only(pass_time(raft, 0.2), CompactLog), "the catalogue does not have it yet"
    step(raft, SnapshotRecorded(snapshot=effect.snapshot))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 7


def test_rule_14_log_reaches_back_to_the_older_of_two_snapshots() -> None:
    raft = make_leader([2] * 7, trailing_entries=0)
    step(raft, Applied(index=raft.commit_index))
    step(raft, SnapshotRecorded(snapshot=record(2, 4)))
    assert not only(pass_time(raft, 0.2), CompactLog), "were it damaged, nothing but the log would be left"
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    step(raft, SnapshotDamaged(last_entry=EntryId(2, 8)))
    assert not only(pass_time(raft, 0.2), CompactLog), "one that can't be read does not count"
    step(raft, SnapshotRecorded(snapshot=record(2, 6)))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 4


def test_rule_08_cut_that_frees_nothing_is_not_repeated() -> None:
    """A snapshot may end in the middle of a batch, and a store removes whole batches."""
    raft = make_leader([2] * 7, trailing_entries=0)
    step(raft, Applied(index=raft.commit_index))
    for index in (6, 7):
        step(raft, SnapshotRecorded(snapshot=record(2, index)))
    assert only(pass_time(raft, 0.2), CompactLog)
    step(raft, LogCompacted(base=EntryId(0, 0)))
    assert not only(pass_time(raft, 0.2), CompactLog)
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 7


def test_rule_14_damaged_snapshot_is_offered_only_without_a_readable_one() -> None:
    raft = cut_leader(matched="2")
    reject(raft, EntryId(2, 8), EntryId(1, 1), "3")
    reject(raft, EntryId(2, 5), EntryId(1, 1), "3")

    def offered_after(refused: int) -> EntryId:
        reject(raft, EntryId(2, refused), EntryId(1, 1), "3")
        (message, *_) = sent(pass_time(raft, 0.3), OfferSnapshot, "3")
        return message.last_entry

    step(raft, SnapshotDamaged(last_entry=EntryId(2, 8)))
    assert offered_after(8) == EntryId(2, 7)
    step(raft, SnapshotDamaged(last_entry=EntryId(2, 7)))
    assert offered_after(7) == EntryId(2, 8), "the fetch fails with the reason"
    step(raft, SnapshotRecorded(snapshot=record(3, 9)))
    assert offered_after(8) == EntryId(3, 9)


def test_rule_08_trailing_and_unapplied_entries_stay() -> None:
    raft = make_leader([2] * 7, trailing_entries=3)
    step(raft, SnapshotRecorded(snapshot=record(2, 7)))
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    assert not only(pass_time(raft, 0.2), CompactLog), "nothing is applied"
    step(raft, Applied(index=4))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 4
    step(raft, LogCompacted(base=EntryId(2, 4)))
    step(raft, Applied(index=9))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 5
    assert raft.log.configuration == configuration(), "its entry was cut, but it is still in force"


def test_rule_08_entries_needed_by_feeds_stay_up_to_a_limit() -> None:
    raft = make_leader([2] * 9, trailing_entries=0)
    step(raft, Applied(index=9))
    step(raft, LogRetentionChanged(after=3, entries_max=1000))
    step(raft, SnapshotRecorded(snapshot=record(2, 7)))
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 3
    step(raft, LogCompacted(base=EntryId(2, 3)))
    step(raft, LogRetentionChanged(after=3, entries_max=4))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 5
    step(raft, LogCompacted(base=EntryId(2, 5)))
    step(raft, LogRetentionChanged(after=INDEX_MAX, entries_max=1000))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 7, "no feed needs entries"


def test_rule_08_trailing_entries_are_limited_by_the_cache() -> None:
    """Ten thousand entries of a MiB each would fill the disk."""
    raft = make_leader([2] * 7, trailing_entries=1000, cache_bytes_max=4000)
    for number in range(20):
        write(raft, step(raft, Propose(token=number + 1, commands=(b"x" * 500,))))
        acknowledge(raft, raft.log.last_entry.index)
    step(raft, Applied(index=raft.commit_index))
    for index in (27, 28):
        step(raft, SnapshotRecorded(snapshot=record(3, index)))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert 20 <= cut.index < 27


def test_rule_08_entries_after_a_fetched_snapshot_stay() -> None:
    raft = cut_leader(matched="2", heartbeat_interval_seconds=10)
    reject(raft, EntryId(2, 8), EntryId(1, 1), "3")
    (message,) = sent(reject(raft, EntryId(2, 5), EntryId(1, 1), "3"), OfferSnapshot, "3")
    assert message.last_entry == EntryId(2, 8)
    retune(raft, trailing_entries=0)
    step(raft, Propose(token=1, commands=(b"x",) * 10))
    acknowledge(raft, 19, "2")
    write(raft, [Persist(sequence=raft.writes.next_persist - 1, batches=(batch(3, 10, *(b"x",) * 10),))])
    step(raft, Applied(index=19))
    step(raft, SnapshotRecorded(snapshot=record(3, 18)))
    step(raft, SnapshotRecorded(snapshot=record(3, 19)))
    (cut,) = only(pass_time(raft, 0.1), CompactLog)
    assert cut.index == 8, "what follows the snapshot that it fetches is needed next"
    step(raft, LogCompacted(base=EntryId(2, 8)))
    acknowledge(raft, 12, "3")
    (cut,) = only(pass_time(raft, 0.1), CompactLog)
    assert cut.index == 12, "and what it lacks behind our newest one, or it would need that as well"
    step(raft, LogCompacted(base=EntryId(3, 12)))
    acknowledge(raft, 19, "3")
    (cut,) = only(pass_time(raft, 0.1), CompactLog)
    assert cut.index == 18


def test_rule_08_follower_is_offered_the_same_snapshot_again() -> None:
    raft = cut_leader(matched="2")
    reject(raft, EntryId(2, 8), EntryId(1, 1), "3")
    reject(raft, EntryId(2, 5), EntryId(1, 1), "3")
    step(raft, SnapshotRecorded(snapshot=record(3, 9)))
    (again,) = sent(step(raft, PeerConnected(peer="3")), OfferSnapshot, "3")
    assert again.last_entry == EntryId(2, 8), "another one would restart the fetch"
    refused = reject(raft, EntryId(2, 8), EntryId(1, 1), "3")
    assert not sent(refused, OfferSnapshot), "it may refuse at once, and again"
    (newer, *_) = sent(pass_time(raft, 0.3), OfferSnapshot, "3")
    assert newer.last_entry == EntryId(3, 9)


def test_rule_08_snapshot_of_committed_entries_is_acknowledged_without_a_fetch() -> None:
    log = Log(base=EntryId(2, 5), last_entry=EntryId(2, 9), terms=[(6, 2)], configurations=[(1, configuration())])
    raft = make_raft(ballot=Ballot(3), log=log, snapshot=record(2, 8))
    for index in (3, 8):
        effects = step(raft, offer(2, index))
        assert not only(effects, FetchSnapshot)
        assert sent(effects, AppendEntriesReply) == [ours(AppendEntriesReply, term=3, match_index=index)]
    assert raft.commit_index == 8


def test_rule_08_log_that_passes_the_snapshot_ends_the_fetch() -> None:
    raft = following(2, 2, 2)
    assert only(step(raft, offer(3, 9)), FetchSnapshot)
    entries = batch(3, 5, *(b"x",) * 5)
    append = from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(entries,), commit_index=9)
    effects = step(raft, append)
    assert only(effects, CancelFetch)
    write(raft, effects)
    late = step(raft, SnapshotFetched(leader="2", snapshot=record(3, 9)))
    assert late == [DiscardSnapshot(index=9, fetched=True)]


def test_rule_08_conflicting_log_is_replaced_by_the_snapshot() -> None:
    raft = following(2, 2, 2, 2, 2)  # entry 4 of the leader is of term 3
    assert only(step(raft, offer(3, 4)), FetchSnapshot) == [FetchSnapshot(leader="2", last_entry=EntryId(3, 4))]
    snapshot = record(3, 4, voters="124")
    effects = step(raft, SnapshotFetched(leader="2", snapshot=snapshot))
    (persist,) = only(effects, Persist)
    assert persist.reset == snapshot
    assert only(effects, InstallSnapshot) == [InstallSnapshot(snapshot=snapshot)]
    assert raft.log.last_entry == raft.log.base == EntryId(3, 4)
    assert raft.commit_index == 4
    assert not sent(effects, AppendEntriesReply), "it is acknowledged once it is durable"
    assert [send.message for send in persist.then] == [ours(AppendEntriesReply, term=3, match_index=4)]


def test_rule_08_configuration_of_an_installed_snapshot_is_in_force() -> None:
    raft = following(2)
    step(raft, offer(3, 40))
    effects = step(raft, SnapshotFetched(leader="2", snapshot=record(3, 40, voters="124")))
    (changed,) = only(effects, ConfigurationChanged)
    assert changed.configuration == raft.configuration == configuration("124")


def test_rule_08_log_that_agrees_with_the_snapshot_is_kept() -> None:
    raft = following(2, 2, 2)
    step(raft, offer(3, 9))
    entries = batch(3, 5, *(b"x",) * 7)
    append = from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(entries,), commit_index=0)
    write(raft, step(raft, append))
    effects = step(raft, SnapshotFetched(leader="2", snapshot=record(3, 9)))
    assert only(effects, RecordSnapshot) == [RecordSnapshot(snapshot=record(3, 9))]
    assert not only(effects, InstallSnapshot)
    assert (raft.commit_index, raft.log.last_entry) == (9, EntryId(3, 11))


def test_rule_08_snapshot_is_installed_after_the_entries_given_to_the_app() -> None:
    raft = following(2, 2, 2)
    write(raft, step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(), commit_index=3)))
    assert raft.app.handed_index == 3
    step(raft, offer(3, 40))
    effects = step(raft, SnapshotFetched(leader="2", snapshot=record(3, 40)))
    assert not only(effects, InstallSnapshot)
    effects = step(raft, Applied(index=3))
    assert only(effects, InstallSnapshot) == [InstallSnapshot(snapshot=record(3, 40))]
    assert raft.last_applied == 3
    step(raft, Applied(index=40))
    assert raft.last_applied == 40


def test_rule_08_snapshot_is_fetched_from_the_present_leader_only() -> None:
    raft = following(2)
    step(raft, offer(2, 40))
    effects = step(raft, from_peer(Heartbeat, "3", term=4, commit_index=0, round=1))
    assert only(effects, CancelFetch)
    assert step(raft, SnapshotFetched(leader="2", snapshot=record(2, 40))) == [DiscardSnapshot(index=40, fetched=True)]
    (fetch,) = only(step(raft, offer(4, 50, leader_term=4, sender="3")), FetchSnapshot)
    assert fetch.leader == "3"


def test_rule_08_appends_and_heartbeats_are_answered_during_a_fetch() -> None:
    raft = following(2, 2)
    step(raft, offer(3, 40))
    effects = step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 3), batches=(), commit_index=3))
    assert sent(effects, AppendEntriesReply) == [ours(AppendEntriesReply, term=3, match_index=3)]
    assert sent(step(raft, from_peer(Heartbeat, term=3, commit_index=3, round=2)), HeartbeatReply)
    assert not only(step(raft, offer(3, 40)), FetchSnapshot), "and it goes on where it is when it is offered again"


# 7: members change one step at a time, learners first ---------------------------------------------------------------


def change(raft: Raft, wanted: MembershipChange, token: int = 50) -> list[object]:
    """Request a membership change. Our own disk writes what is appended."""
    effects = step(raft, ChangeMembership(token=token, change=wanted, timeout_seconds=30.0))
    return [*effects, *write(raft, effects)]


def everyone_acknowledges(raft: Raft, peers: str) -> list[object]:
    """Let the peers acknowledge the whole log, and our disk write what follows from that."""
    effects: list[object] = []
    for peer in peers:
        if peer in raft.leadership.progress:
            got = acknowledge(
                raft, raft.leadership.progress[peer].next_index - 1, peer
            )  # a probe's answer, or the last that was sent
            got += acknowledge(raft, raft.log.last_entry.index, peer)
            effects += [*got, *write(raft, got)]
    return effects


def ended(effects: list[object]) -> list[ChangeOutcome]:
    return [effect.outcome for effect in only(effects, ChangeEnded)]


def shape(value: Configuration) -> tuple[str, str, str]:
    """Ids of voters, learners, outgoing voters."""
    groups = (value.voters, value.learners, value.outgoing)
    return tuple("".join(member.id for member in group) for group in groups)  # type: ignore[return-value]


ADD_4 = AddServer(id="4", address="4.test:1", store_id="s4")


def test_rule_07_new_server_is_a_learner_until_it_has_caught_up() -> None:
    """As a voter at once, a server with a mistyped address could cost the quorum for good."""
    raft = make_leader()
    effects = change(raft, ADD_4)
    assert shape(raft.configuration) == ("123", "4", "")
    effects += everyone_acknowledges(raft, "23")
    assert raft.commit_index == raft.log.configuration_index
    assert shape(raft.configuration) == ("123", "4", ""), "committed, but 4 has nothing yet"
    effects += everyone_acknowledges(raft, "4")
    assert shape(raft.configuration) == ("1234", "", "")
    assert ended(effects) == [], "a step is under way"
    assert ended(everyone_acknowledges(raft, "23")) == [ChangeOutcome.DONE]


def test_rule_07_catching_up_goes_in_rounds() -> None:
    """A server that holds the entries from the start of the round may still lack minutes of writes (4.2.1)."""
    raft = make_leader()
    change(raft, ADD_4)
    everyone_acknowledges(raft, "23")
    raft.leadership.progress["4"].heard_at_seconds = raft.now
    held = raft.log.last_entry.index
    step(raft, Propose(token=1, commands=(b"x", b"y")))
    raft.leadership.change.catching_up["4"].began_at_seconds -= 1.5  # type: ignore[union-attr]
    acknowledge(raft, 0, "4")
    acknowledge(raft, held, "4")
    assert shape(raft.configuration) == ("123", "4", ""), "the round took longer than an election timeout"
    acknowledge(raft, held + 2, "4")
    assert shape(raft.configuration) == ("1234", "", "")


@pytest.mark.parametrize("answered", [False, True])
def test_rule_07_server_that_does_not_catch_up_is_removed_again(answered: bool) -> None:
    raft = make_leader()
    effects = change(raft, ADD_4) + everyone_acknowledges(raft, "23")
    if answered:
        effects += step(raft, from_peer(HeartbeatReply, "4", term=3, round=raft.leadership.round))
        acknowledge(raft, 0, "4")
    for _ in range(60 if not answered else 320):
        effects += pass_time(raft, 0.1)
        for peer in "234" if answered else "23":
            effects += step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round))
        if raft.leadership.change is not None and raft.leadership.change.given_up:
            break
    effects += everyone_acknowledges(raft, "23")
    assert ended(effects) == [ChangeOutcome.GIVEN_UP]
    (last,) = only(effects, ChangeEnded)
    assert last.message.startswith("4 at 4.test:1 still lacks" if answered else "4 at 4.test:1 never answered")
    assert shape(raft.configuration) == ("123", "", "")


def test_rule_07_one_change_at_a_time() -> None:
    """Of two that start from one configuration, one is lost, and their majorities need not share a voter."""
    raft = make_leader()
    change(raft, RemoveServer(id="3"))
    before = raft.log.last_entry
    effects = change(raft, RemoveServer(id="2"), token=51)
    assert [(effect.token, effect.outcome) for effect in only(effects, ChangeEnded)] == [(51, ChangeOutcome.PENDING)]
    assert raft.log.last_entry == before
    assert ended(everyone_acknowledges(raft, "2")) == [ChangeOutcome.DONE]
    change(raft, RemoveServer(id="2"), token=52)
    assert shape(raft.configuration) == ("1", "", "")


def test_rule_07_step_waits_for_the_previous_one() -> None:
    raft = make_leader()
    change(raft, AddServer(id="4", address="4.test:1", learner=True))
    everyone_acknowledges(raft, "4")
    assert shape(raft.configuration) == ("123", "4", "")
    assert raft.commit_index < raft.log.configuration_index
    raft.leadership.change = None  # as if the first change had ended
    change(raft, PromoteServer(id="4"))
    everyone_acknowledges(raft, "4")
    assert shape(raft.configuration) == ("123", "4", ""), "the learner's entry is not committed"
    everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("1234", "", "")


def test_rule_07_change_waits_for_an_entry_of_our_term() -> None:
    """An earlier leader's change may exist whose majority shares no voter with ours (raft-dev, 2015)."""
    raft = make_leader(matched="")
    raft.commit_index = 1  # as received from an earlier leader
    change(raft, RemoveServer(id="3"))
    assert shape(raft.configuration) == ("123", "", "")
    everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("12", "", "")


def test_rule_07_configuration_is_in_force_when_it_is_appended() -> None:
    raft = following(2)
    wider = configuration("1234")
    request = from_peer(
        AppendEntries, term=3, prev=EntryId(2, 2), batches=(configuration_batch(3, 3, wider),), commit_index=0
    )
    assert only(step(raft, request), ConfigurationChanged) == [ConfigurationChanged(configuration=wider, index=3)]
    assert (raft.configuration, raft.commit_index) == (wider, 0)


def test_rule_07_several_voters_change_through_a_joint_configuration() -> None:
    """Majorities of 1 2 3 and of 1 4 5 need not meet (4.3)."""
    raft = make_leader(log=log_of(first=configuration("123", learners="45")))
    effects = change(raft, ReplaceMembers(voters=(Member("1", ""), Member("4", ""), Member("5", ""))))
    effects += everyone_acknowledges(raft, "45")
    assert shape(raft.configuration) == ("145", "", "123")
    effects += everyone_acknowledges(raft, "45")
    assert raft.commit_index < raft.log.configuration_index, "no majority of the old voters holds it"
    assert shape(raft.configuration) == ("145", "", "123")
    effects += everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("145", "", ""), "left as soon as it is committed"
    assert ended(effects) == []
    assert ended(everyone_acknowledges(raft, "45")) == [ChangeOutcome.DONE]


def test_rule_07_new_leader_leaves_the_joint_configuration_of_a_dead_one() -> None:
    raft = make_leader(log=log_of(first=configuration("124", outgoing="123")), matched="")
    everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("124", "", "")


def test_rule_07_last_voter_cannot_be_removed() -> None:
    """Otherwise no write and no membership change would ever be possible again."""
    raft = make_raft(log=log_of(first=configuration("1", learners="2")))
    write(raft, write(raft, write(raft, pass_time(raft, 3.0))))
    assert raft.role is Role.LEADER
    before = raft.log.last_entry
    for wanted in (RemoveServer(id="1"), DemoteServer(id="1"), ReplaceMembers(voters=())):
        (refused,) = only(change(raft, wanted), ChangeEnded)
        assert refused.outcome is ChangeOutcome.REFUSED
        assert "without a voter" in refused.message
    assert raft.log.last_entry == before


def test_rule_07_server_with_another_store_cannot_take_the_id_of_a_member() -> None:
    """Its votes and entries were lost with the old one (3.8)."""
    raft = make_leader()
    (refused,) = only(change(raft, AddServer(id="3", address="3.test:1", store_id="another")), ChangeEnded)
    assert refused.outcome is ChangeOutcome.REFUSED
    assert "taken by another store" in refused.message
    assert ended(change(raft, AddServer(id="3", address="3.test:1", store_id="s3"))) == [ChangeOutcome.DONE]


def test_rule_07_change_that_could_not_be_committed_is_refused() -> None:
    raft = make_leader()
    raft.leadership.progress["2"].heard_at_seconds -= 10
    assert ended(change(raft, RemoveServer(id="3"))) == [ChangeOutcome.REFUSED]
    assert shape(raft.configuration) == ("123", "", "")


def test_rule_07_removed_leader_leads_until_the_removal_is_committed() -> None:
    """It does not count itself (4.2.2)."""
    raft = make_leader()
    effects = change(raft, RemoveServer(id="1"))
    effects += acknowledge(raft, raft.log.last_entry.index, "2")
    assert ended(effects) == []
    assert sent(pass_time(raft, 0.15), Heartbeat, "3"), "it still leads"
    effects = acknowledge(raft, raft.log.last_entry.index, "3")
    assert ended(effects) == [ChangeOutcome.DONE]
    assert only(effects, RemovedFromCluster) == [RemovedFromCluster(index=raft.log.configuration_index)]
    assert len(sent(effects, TimeoutNow)) == 1
    assert not election.may_campaign(raft)
    round = raft.leadership.round
    for _ in range(12):
        pass_time(raft, 0.1)
        step(raft, from_peer(HeartbeatReply, "2", term=raft.term, round=round))
    assert raft.role is Role.FOLLOWER, "whether the target took over or not"


def test_rule_07_removed_leader_learns_at_once_of_the_election_of_its_target() -> None:
    """Otherwise it would continue to lead until a heartbeat is answered, and keep its callers waiting."""
    heir = make_raft([1])
    removal = configuration_batch(2, 3, configuration("13"))
    write(heir, step(heir, from_peer(AppendEntries, term=2, prev=EntryId(1, 2), batches=(removal,), commit_index=3)))
    effects = step(heir, from_peer(TimeoutNow, term=2))
    asked = {send.to for persist in only(effects, Persist) for send in persist.then}
    assert asked == {"2", "3"}
    assert "2" in heir.peers.addresses, "so it must stay reachable"
    write(heir, effects)
    step(heir, from_peer(RequestVoteReply, term=3, granted=True))
    assert heir.role is Role.CANDIDATE, "its vote counts for nothing"
    step(heir, from_peer(RequestVoteReply, "3", term=3, granted=True))
    assert heir.role is Role.LEADER
    assert heir.peers.addresses.keys() == {"3"}


def test_rule_07_removed_server_receives_its_removal() -> None:
    raft = make_leader()
    effects = change(raft, RemoveServer(id="3"))
    assert [message.batches[-1].configuration for message in sent(effects, AppendEntries, "3")] == [raft.configuration]
    everyone_acknowledges(raft, "23")
    beats = sent(pass_time(raft, 0.15), Heartbeat, "3")
    assert beats[-1].commit_index == raft.log.configuration_index, "and that it is committed"
    step(raft, from_peer(HeartbeatReply, "2", term=3, round=raft.leadership.round))
    pass_time(raft, 0.5)
    step(raft, from_peer(HeartbeatReply, "2", term=3, round=raft.leadership.round))
    assert sent(pass_time(raft, 0.9), Heartbeat, "3")[5:] == [], "then it is left alone"


def test_rule_07_server_whose_removal_is_not_committed_campaigns() -> None:
    """Of two servers, the removed leader alone has the entry of its removal, and restarts (4.2.2)."""
    log = log_of(first=configuration("12"))
    log.append(configuration_batch(2, 2, configuration("2")))
    raft = make_raft(log=log)
    pass_time(raft, 3.0)
    assert raft.role is Role.PRE_CANDIDATE
    write(raft, step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True)))
    assert raft.role is Role.CANDIDATE, "it asks for votes, and does not count its own"
    step(raft, from_peer(RequestVoteReply, term=3, granted=True))
    assert raft.role is Role.LEADER


def test_rule_07_removed_server_stops_campaigning() -> None:
    raft = make_raft([2])
    start_pre_vote(raft)
    reply = from_peer(RequestVoteReply, term=2, granted=False, pre_vote=True, removed_at=7)
    assert only(step(raft, reply), RemovedFromCluster) == [RemovedFromCluster(index=7)]
    assert raft.role is Role.FOLLOWER
    assert sent(pass_time(raft, 10.0), RequestVote) == []
    again = configuration_batch(3, 9, configuration())
    filler = tuple(batch(2, index) for index in range(3, 9))
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(*filler, again), commit_index=0))
    assert sent(pass_time(raft, 10.0), RequestVote), "let in again, it takes part again"


def test_rule_07_older_configuration_without_us_is_ignored() -> None:
    log = log_of([2] * 6)
    log.append(configuration_batch(2, 8, configuration()))
    raft = make_raft(log=log)
    start_pre_vote(raft)
    reply = from_peer(RequestVoteReply, term=2, granted=False, pre_vote=True, removed_at=7)
    assert only(step(raft, reply), RemovedFromCluster) == []
    assert raft.role is Role.PRE_CANDIDATE


def test_rule_07_removed_candidate_learns_of_its_removal() -> None:
    log = log_of([2], first=configuration("1234"))
    log.append(configuration_batch(2, 3, configuration("123")))
    raft = make_raft(log=log, ballot=Ballot(3))
    request = vote_request(term=4, last_entry=EntryId(2, 2), sender="4", pre_vote=True)
    assert [reply.removed_at for reply in sent(step(raft, request), RequestVoteReply)] == [0], "not committed yet"
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 3), batches=(), commit_index=3))
    assert [reply.removed_at for reply in sent(step(raft, request), RequestVoteReply)] == [3]


def test_rule_07_vote_does_not_depend_on_our_configuration() -> None:
    """Neither the candidate nor this server is in it: others may have a later one (4.1)."""
    raft = make_raft([2], log=log_of([2], first=configuration("23")))
    effects = step(raft, vote_request(sender="4"))
    (reply,) = [send.message for persist in only(effects, Persist) for send in persist.then]
    assert isinstance(reply, RequestVoteReply)
    assert reply.granted


def test_rule_07_nothing_is_committed_without_voters() -> None:
    """An empty configuration has no majority, and causes no error."""
    raft = make_raft(log=Log())
    assert pass_time(raft, 10.0) == []
    assert raft.role is Role.FOLLOWER
    leader = Leadership(term=1, elected_by=set(), peers=(), next_index=1, now_seconds=raft.now, log_clock=raft.clock)
    assert replication.agreed_index(raft, leader, 9) == 0


# 9: elections do not disturb a live leader ---------------------------------------------------------------------------


def test_rule_09_campaign_starts_with_a_pre_vote_that_changes_nothing() -> None:
    raft = make_raft([2])
    effects = pass_time(raft, 10.0)
    assert raft.term == 2
    assert only(effects, Persist) == []
    assert {message.pre_vote for message in sent(effects, RequestVote)} == {True}


def test_rule_09_leader_without_its_quorum_steps_down() -> None:
    raft = make_leader()
    pass_time(raft, 1.6)
    assert raft.role is Role.FOLLOWER


@pytest.mark.parametrize("pre_vote", [False, True])
def test_rule_09_leader_refuses_votes(pre_vote: bool) -> None:
    """Otherwise one follower with a one-way network fault could depose it again and again."""
    raft = make_leader()
    effects = step(raft, vote_request(9, EntryId(9, 9), pre_vote=pre_vote))
    assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [False]
    assert (raft.role, raft.term) == (Role.LEADER, 3)


@pytest.mark.parametrize("pre_vote", [False, True])
def test_rule_09_follower_with_a_live_leader_refuses_votes(pre_vote: bool) -> None:
    raft = following(2)
    effects = step(raft, vote_request(9, EntryId(9, 9), sender="3", pre_vote=pre_vote))
    assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [False]
    assert raft.term == 3


def test_rule_09_restarted_server_withholds_votes() -> None:
    raft = Raft(
        id="1", store_id="s1", ballot=Ballot(3), log=log_of([2]), settings=Settings(), rng=random.Random(1),
        now_seconds=5.0,
    )  # fmt: skip
    assert [reply.granted for reply in sent(step(raft, vote_request(4)), RequestVoteReply)] == [False]
    step(raft, Tick(now_seconds=6.0))
    assert only(step(raft, vote_request(4)), Persist)[0].ballot == written(4, "2")


@pytest.mark.parametrize(
    "message",
    [
        from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(), commit_index=0),
        from_peer(Heartbeat, term=3, commit_index=0, round=2),
        vote_request(3),
    ],
    ids=lambda message: type(message).__name__,
)
def test_rule_09_appends_heartbeats_and_granted_votes_delay_a_campaign(message: PeerMessage) -> None:
    """Each is a sign that a leader lives, or soon will."""
    raft = make_raft([2], Ballot(3))
    wait = raft.watch.detector.suspect_after_seconds()
    if not isinstance(message, RequestVote):
        step(raft, message)  # it is known as the leader already
    pass_time(raft, wait - 0.1)
    write(raft, step(raft, message))
    pass_time(raft, wait - 0.1)
    assert (raft.role, raft.campaign.at_seconds) == (Role.FOLLOWER, None)
    pass_time(raft, 5.0)  # a real silence is detected
    assert raft.role is Role.PRE_CANDIDATE


def test_rule_09_regular_heartbeats_cause_no_suspicion() -> None:
    """Because of the least deviation, and the allowed pause."""
    raft = following(2)
    for round in range(2, 200):
        step(raft, Tick(now_seconds=raft.now + 0.1))
        step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=round))
    pass_time(raft, 1.1)  # beyond the granted lease
    assert raft.role is Role.FOLLOWER
    assert raft.campaign.at_seconds is None


def receive_heartbeat(raft: Raft, round: int = 1, lease_seconds: float = 0.0) -> None:
    """2 leads term 3."""
    heartbeat = from_peer(Heartbeat, term=3, commit_index=0, round=round, lease_seconds=lease_seconds)
    step(raft, heartbeat)


def would_vote(raft: Raft) -> bool:
    effects = step(raft, vote_request(4, EntryId(3, 9), pre_vote=True))
    return sent(effects, RequestVoteReply)[0].granted


def test_rule_09_exit_of_the_leader_allows_an_election_at_once() -> None:
    raft = make_raft(ballot=Ballot(3))
    receive_heartbeat(raft)
    assert not would_vote(raft)
    step(raft, PeerExited(peer="2"))
    assert would_vote(raft)
    asked = sent(pass_time(raft, 0.15), RequestVote)
    assert [ask.pre_vote for ask in asked] == [True, True]


def test_rule_09_leader_that_is_heard_again_has_not_exited() -> None:
    """Only our own path to it was blocked."""
    raft = make_raft(ballot=Ballot(3))
    receive_heartbeat(raft)
    step(raft, PeerExited(peer="2"))
    receive_heartbeat(raft, round=2)
    assert not would_vote(raft)
    assert sent(pass_time(raft, 1.15), RequestVote) == []


def test_rule_09_exit_of_another_server_changes_nothing() -> None:
    raft = make_raft(ballot=Ballot(3))
    receive_heartbeat(raft)
    step(raft, PeerExited(peer="3"))
    assert not would_vote(raft)


@pytest.mark.parametrize("knows_before", [True, False])
def test_rule_09_server_that_has_voted_gives_the_new_leader_time(knows_before: bool) -> None:
    """The exit of the last leader is no reason to campaign against the new one."""
    raft = make_raft(ballot=Ballot(3))
    receive_heartbeat(raft)
    if knows_before:
        step(raft, PeerExited(peer="2"))
    else:
        pass_time(raft, 1.05)  # long enough to vote, but not to campaign
    assert only(step(raft, vote_request(4, EntryId(3, 9), sender="3")), Persist)[0].ballot == written(4, "3")
    step(raft, PeerExited(peer="2"))
    assert sent(pass_time(raft, 0.9), RequestVote) == []


def test_rule_09_deposed_leader_ignores_the_exit_of_its_predecessor() -> None:
    raft = make_raft(ballot=Ballot(2))
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1, lease_seconds=0.0))
    step(raft, PeerExited(peer="3"))
    pass_time(raft, 0.15)
    write(raft, step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True)))
    write(raft, step(raft, from_peer(RequestVoteReply, term=3, granted=True)))
    assert raft.role is Role.LEADER
    step(raft, from_peer(HeartbeatReply, term=4, round=0))
    assert raft.role is Role.FOLLOWER
    assert sent(pass_time(raft, 0.9), RequestVote) == []


def test_rule_09_repeated_exits_of_a_leader_are_ignored() -> None:
    raft = make_raft(ballot=Ballot(3))
    for round in (1, 2, 3):
        receive_heartbeat(raft, round)
        step(raft, PeerExited(peer="2"))
        assert would_vote(raft) is (round < 3)
        pass_time(raft, 0.05)
    pass_time(raft, 10.0)
    receive_heartbeat(raft, round=4)
    step(raft, PeerExited(peer="2"))
    assert would_vote(raft)


def test_rule_09_reply_to_an_earlier_campaign_is_ignored() -> None:
    """The sender may have heard a leader since."""
    raft = make_raft()
    election.start_pre_vote(raft)
    election.start_pre_vote(raft)
    step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True, campaign=1))
    assert raft.role is Role.PRE_CANDIDATE
    step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True, campaign=2))
    assert raft.role is Role.CANDIDATE


@pytest.mark.parametrize("ticks", [0, 1])
def test_rule_06_lease_survives_the_exit_of_the_leader(ticks: int) -> None:
    """Perhaps only its connections are closed, and it still answers reads under its lease."""
    raft = make_raft(ballot=Ballot(3))
    receive_heartbeat(raft, lease_seconds=1.0)
    for _ in range(ticks):
        step(raft, Tick(now_seconds=raft.now + 0.01))
    step(raft, PeerExited(peer="2"))
    assert not would_vote(raft)
    assert sent(pass_time(raft, 0.95), RequestVote) == []
    pass_time(raft, 0.15)
    assert would_vote(raft)


def test_rule_06_lease_is_granted_only_on_request() -> None:
    leader, follower = make_leader(), make_raft(ballot=Ballot(3))
    asked = [beat.lease_seconds for beat in sent(pass_time(leader, 0.2), Heartbeat, "2")]
    assert asked and set(asked) == {0.0}
    step(leader, ReadRequested(token=1, lease=True))
    asked = [beat.lease_seconds for beat in sent(pass_time(leader, 0.2), Heartbeat, "2")]
    assert asked and set(asked) == {1.0}
    for wanted in (0.0, 0.5):
        effects = step(follower, from_peer(Heartbeat, term=3, commit_index=0, round=1, lease_seconds=wanted))
        assert [reply.silent_seconds for reply in sent(effects, HeartbeatReply)] == [wanted]


# 10: waiting calls always end -----------------------------------------------------------------------------------------


def test_rule_10_proposal_is_registered_before_any_server_sees_it() -> None:
    """Otherwise the reply could arrive before its caller is registered."""
    raft = make_leader()
    effects = step(raft, Propose(token=7, commands=(b"a", b"b")))
    assert effects[0] == ProposalAccepted(token=7, term=3, first_index=3, count=2)
    assert len(effects) > 1


def test_rule_10_step_down_ends_all_waits() -> None:
    raft = make_leader()
    pass_time(raft, 1.0)
    step(raft, Propose(token=1, commands=(b"x",)))
    step(raft, TransferRequested(token=2, target="2"))
    step(raft, ReadRequested(token=3))
    effects = pass_time(raft, 0.6)
    assert only(effects, ProposalsOutcomeUnknown) == [ProposalsOutcomeUnknown(term=3)]
    assert only(effects, TransferEnded) == [TransferEnded(token=2, reason=RefusalReason.STEPPED_DOWN, target="2")]
    assert only(effects, ReadRefused) == [ReadRefused(tokens=(3,), reason=RefusalReason.STEPPED_DOWN)]


def test_rule_10_commits_are_announced_once_and_without_gaps() -> None:
    raft = make_leader()
    committed_index = 2
    for token in range(5):
        step(raft, Propose(token=token, commands=(b"x",) * (token + 1)))
        effects = acknowledge(raft, raft.log.last_entry.index, "2")
        effects += acknowledge(raft, raft.log.last_entry.index, "3")
        for committed in only(effects, Committed):
            assert committed.first_index == committed_index + 1
            committed_index = committed.last_index
    assert committed_index == raft.log.last_entry.index


def test_rule_10_transfer_target_is_asked_once_all_entries_are_committed() -> None:
    """Uncommitted entries would end with an unknown outcome when we step down, though most are committed later."""
    raft = make_leader()
    effects = step(raft, Propose(token=1, commands=(b"x",)))
    effects += step(raft, TransferRequested(token=2, target="2"))
    effects += acknowledge(raft, raft.log.last_entry.index, "2")
    assert sent(effects, TimeoutNow) == [], "our own disk does not have it yet, nor has 3"
    assert sent(acknowledge(raft, raft.log.last_entry.index, "3"), TimeoutNow, "2")


def test_rule_10_transfer_always_ends() -> None:
    raft = make_leader()
    step(raft, TransferRequested(token=1, target="2"))
    ended = []
    for _ in range(12):
        ended += only(pass_time(raft, 0.1), TransferEnded)
        step(raft, from_peer(HeartbeatReply, "3", term=3, round=raft.leadership.round))
    assert ended == [TransferEnded(token=1, reason=RefusalReason.UNANSWERED, target="2")]


# 11: invalid messages are harmless; test_properties.py sends any message in any role ----------------------------------


def test_rule_11_highest_possible_term_is_harmless() -> None:
    """The next one would not fit into the store."""
    raft = make_raft([2], Ballot(INDEX_MAX - 1))
    write(raft, step(raft, vote_request(INDEX_MAX, EntryId(1, 1))))
    effects = pass_time(raft, 10.0)
    assert raft.term == INDEX_MAX
    assert sent(effects, RequestVote) == []


def test_rule_11_replies_about_unsent_entries_are_harmless() -> None:
    raft = make_leader()
    absurd = EntryId(INDEX_MAX, INDEX_MAX)
    for reply in (
        from_peer(AppendEntriesReply, term=3, match_index=INDEX_MAX),
        from_peer(AppendEntriesReply, term=3, match_index=0, rejected=absurd, hint=absurd),
        from_peer(AppendEntriesReply, term=3, match_index=0, rejected=EntryId(0, 0), hint=EntryId(0, 0)),
        from_peer(HeartbeatReply, term=3, round=INDEX_MAX),
    ):
        step(raft, reply)
    assert raft.leadership.progress["2"].match_index == 2
    assert raft.role is Role.LEADER


@pytest.mark.parametrize(
    "request_",
    [
        from_peer(AppendEntries, term=3, prev=EntryId(1, 1), batches=(batch(1, 2, *[b"x"] * 9),), commit_index=9),
        from_peer(AppendEntries, term=3, prev=EntryId(1, 3), batches=(batch(1, 4), batch(3, 5)), commit_index=0),
        from_peer(AppendEntries, term=3, prev=EntryId(1, 4), batches=(batch(1, 5),), commit_index=0),
        from_peer(AppendEntries, term=3, prev=EntryId(3, 4), batches=(), commit_index=0),
    ],
    ids=["over the base", "up to the base", "after another base", "another base"],
)
def test_rule_11_append_with_another_entry_at_the_base_is_refused(request_: AppendEntries) -> None:
    """The entry at the base is committed, so no valid leader has another one there."""
    raft = cut_log()
    (alarm,) = step(raft, request_)
    assert isinstance(alarm, Alarm)
    assert (raft.log.base, raft.log.last_entry) == (EntryId(2, 4), EntryId(2, 6))


def test_rule_11_append_across_the_base_is_accepted_if_it_agrees_there() -> None:
    raft = cut_log()
    span = (batch(2, 3, b"x", b"x", b"x"), batch(3, 6))
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(1, 2), batches=span, commit_index=0))
    assert raft.log.last_entry == EntryId(3, 6)


def cut_log() -> Raft:
    """In term 3, following 2; the log is entries 5 and 6, after 2.4, which is part of a snapshot."""
    base = EntryId(2, 4)
    snapshot = Snapshot(last_entry=base, configuration=configuration(), configuration_index=1, size_bytes=1, checksum=1)
    log = Log(base=base, last_entry=EntryId(2, 6), terms=[(5, 2)], configurations=[(1, configuration())])
    raft = make_raft(log=log, ballot=Ballot(3), snapshot=snapshot)
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    return raft


def test_rule_11_forged_second_leader_of_our_term_is_harmless() -> None:
    raft = make_leader([2])
    for message in (
        from_peer(AppendEntries, term=3, prev=EntryId(1, 1), batches=(batch(3, 2),), commit_index=9),
        from_peer(Heartbeat, term=3, commit_index=INDEX_MAX, round=1),
        from_peer(TimeoutNow, term=3),
    ):
        assert step(raft, message) == []
    assert (raft.role, raft.log.last_entry, raft.commit_index) == (Role.LEADER, EntryId(3, 3), 3)


# 14: members with lost data count for no majority (docs/hazards.md)
# ----------------------------------------------------


def heartbeat_with_acknowledged(
    entry: EntryId, store_id: str = "s1", *, counted: bool = True, commit_index: int = 0
) -> Heartbeat:
    """A heartbeat of the leader of term 3 that names what we have acknowledged."""
    acknowledged = AcknowledgedState(store_id, entry, counted)
    return from_peer(Heartbeat, term=3, commit_index=commit_index, round=2, acknowledged=acknowledged)


def report_lost_data(raft: Raft, peer: str = "2", **fields: float) -> list[Effect]:
    """The leader receives a peer's reply saying that its store has lost data."""
    return step(
        raft, from_peer(HeartbeatReply, peer, term=raft.term, round=raft.leadership.round, lost_data=True, **fields)
    )


def test_rule_14_voter_that_lost_acknowledged_entries_never_votes_again() -> None:
    """2 committed entry 9 with us alone. We restart over an older copy of our store, and 3 requests our vote."""
    raft = following(2)
    effects = step(raft, heartbeat_with_acknowledged(EntryId(3, 9)))
    assert "geraft remove-server 1" in only(effects, Alarm)[0].message
    (persist,) = only(effects, Persist)
    assert persist.ballot == written(3, VOTING_DISABLED)
    (answer,) = persist.then  # not before that is durable
    assert isinstance(answer.message, HeartbeatReply) and answer.message.lacks_acknowledged and answer.message.lost_data
    assert sent(effects, HeartbeatReply) == []
    raft.now += 10
    effects = step(raft, vote_request(4))
    assert [reply.granted for reply in sent(write(raft, effects) + effects, RequestVoteReply)] in ([False], [])
    assert raft.voted_for == VOTING_DISABLED


def test_rule_14_voter_that_lost_a_term_never_votes_again() -> None:
    """We voted in term 3, but our store has term 2: we might vote in term 3 once more."""
    raft = make_raft([2], Ballot(2))
    effects = step(raft, heartbeat_with_acknowledged(NO_ENTRY))
    assert only(effects, Persist)[0].ballot == written(3, VOTING_DISABLED)


def test_rule_21_heartbeat_before_the_first_append_leaves_the_log_to_catch_up_with() -> None:
    """A restarted voter has elected the leader, and would otherwise be ready with an empty state."""
    raft = make_raft([2, 2], Ballot(3))
    step(raft, heartbeat_with_acknowledged(NO_ENTRY))
    assert (raft.standing.is_counted, raft.standing.catch_up_index > raft.log.last_entry.index) == (True, True)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 1), batches=(), commit_index=1))
    assert raft.standing.catch_up_index == 1


def test_rule_21_voter_that_was_demoted_while_it_was_down_is_confirmed_only_with_the_demotion() -> None:
    """The leader has demoted us, as another copy of our directory had lost data. This copy lacks that entry."""
    raft = make_raft([2, 2], Ballot(3))
    last = raft.log.last_entry
    heartbeat = heartbeat_with_acknowledged(last, counted=False, commit_index=last.index)
    step(raft, heartbeat)
    assert not raft.standing.is_counted
    demotion = EntryBatch(
        term=3,
        first_index=last.index + 1,
        kind=EntryKind.CONFIGURATION,
        commands=(b"",),
        configuration=dataclasses.replace(configuration("23", learners="1"), lossy_stores=("s1",)),
    )
    step(raft, from_peer(AppendEntries, term=3, prev=last, batches=(demotion,), commit_index=last.index + 1))
    step(raft, heartbeat)
    assert (raft.standing.is_counted, raft.lost_data) == (True, True)


def test_rule_21_heartbeat_from_before_a_promotion_leaves_the_store_confirmed() -> None:
    raft = make_raft([2, 2], Ballot(3))
    for counted in (True, False):
        step(raft, heartbeat_with_acknowledged(raft.log.last_entry, counted=counted))
        assert raft.standing.is_counted


@pytest.mark.parametrize("leads", [False, True])
def test_rule_21_store_is_confirmed_only_after_the_index_to_catch_up_with_is_known(leads: bool) -> None:
    """Other threads ask whether the node is ready in the middle of a step, and a ready node stays caught up."""
    raft = make_candidate([2, 2]) if leads else make_raft([2, 2], Ballot(3))
    seen: list[int] = []

    class Watched(StoreStanding):
        __slots__ = ()

        def __setattr__(self, name: str, value: object) -> None:
            super().__setattr__(name, value)
            if self.is_counted:
                seen.append(self.catch_up_index)

    raft.standing.__class__ = Watched
    if leads:
        step(raft, from_peer(RequestVoteReply, term=3, granted=True))
    else:
        step(raft, heartbeat_with_acknowledged(NO_ENTRY))
    assert set(seen) == {4}


def test_rule_14_probe_reveals_a_lost_term_too() -> None:
    """It may arrive before any heartbeat, and is then the message by which we enter the leader's term."""
    raft = make_raft([2], Ballot(2))
    acknowledged = AcknowledgedState("s1", NO_ENTRY, True)
    effects = step(
        raft,
        from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(), commit_index=0, acknowledged=acknowledged),
    )
    assert only(effects, Persist)[0].ballot == written(3, VOTING_DISABLED)


def test_rule_14_lost_entries_are_detected_before_they_are_restored() -> None:
    """A snapshot would restore the acknowledged entries, and the next heartbeat would detect nothing."""
    acknowledged = AcknowledgedState("s1", EntryId(0, 5), True)
    for message in (
        from_peer(OfferSnapshot, term=3, last_entry=EntryId(3, 9), acknowledged=acknowledged),
        from_peer(AppendEntries, term=3, prev=EntryId(3, 9), batches=(), commit_index=9, acknowledged=acknowledged),
    ):
        raft = following(2)
        effects = step(raft, message)
        (persist,) = only(effects, Persist)
        assert (persist.ballot, persist.then) == (written(3, VOTING_DISABLED), ()), "a heartbeat reply reports it"
        assert not only(effects, FetchSnapshot) and not only(effects, Send)


def test_rule_14_probes_and_offers_carry_the_acknowledged_state() -> None:
    raft = cut_leader(matched="2")
    for peer, acknowledged in (("2", AcknowledgedState("s2", EntryId(3, 9), True)), ("3", None)):
        (probe,) = sent(step(raft, PeerConnected(peer=peer)), AppendEntries, peer)
        assert probe.acknowledged == acknowledged
    reject(raft, EntryId(3, 9), EntryId(1, 1), "3")
    step(raft, from_peer(HeartbeatReply, "3", term=3, round=1))
    (offer,) = sent(reject(raft, EntryId(2, 5), EntryId(1, 1), "3"), OfferSnapshot)
    assert offer.acknowledged == AcknowledgedState("s3", NO_ENTRY, True)


def test_rule_14_acknowledgements_of_another_store_are_ignored() -> None:
    """A heartbeat for an earlier server with our id arrives late."""
    raft = following(2)
    step(raft, heartbeat_with_acknowledged(EntryId(3, 9), "another store"))
    assert not raft.lost_data
    fresh = make_raft([2], Ballot(2))
    step(fresh, heartbeat_with_acknowledged(NO_ENTRY, "another store"))
    assert not fresh.lost_data


def test_rule_14_learner_receives_lost_entries_again() -> None:
    raft = following(2)
    (answer,) = sent(step(raft, heartbeat_with_acknowledged(EntryId(3, 9), counted=False)), HeartbeatReply)
    assert (answer.lacks_acknowledged, answer.lost_data) == (True, False)


def test_rule_14_heartbeat_commits_nothing_in_a_log_that_lost_entries() -> None:
    """An older copy may end in entries that were replaced since."""
    raft = following(2, 2, 2)
    step(raft, heartbeat_with_acknowledged(EntryId(3, 3), commit_index=3))
    step(raft, heartbeat_with_acknowledged(EntryId(0, 3), commit_index=3))  # the leader's log no longer holds it
    assert raft.commit_index == 0


def test_rule_14_disabled_vote_stays_disabled() -> None:
    raft = make_raft([2], Ballot(2, VOTING_DISABLED))
    assert pass_time(raft, 10.0) == []
    (answer,) = sent(step(raft, vote_request(3, pre_vote=True)), RequestVoteReply)
    assert (answer.granted, answer.lost_data) == (False, True)
    assert only(step(raft, vote_request(3)), Persist)[0].ballot == written(3, VOTING_DISABLED)


def test_rule_14_member_with_lost_data_counts_for_no_majority() -> None:
    """2 lost an entry that was committed with it, and 3 is away: nothing is committed, read or handed over with 2."""
    raft = make_leader(matched="23")
    report_lost_data(raft, silent_seconds=1.0)
    write(raft, step(raft, Propose(token=1, commands=(b"x",))))
    committed = raft.commit_index
    acknowledge(raft, raft.log.last_entry.index, "2")
    assert raft.commit_index == committed
    assert only(step(raft, ReadRequested(token=2)), ReadConfirmed) == []
    report_lost_data(raft, silent_seconds=1.0)
    assert raft.leadership.reads_confirming and not has_lease(raft)
    (ended,) = only(step(raft, TransferRequested(token=3, target="2")), TransferEnded)
    assert ended.reason is RefusalReason.NO_TARGET


def leader_with_2_alone() -> Raft:
    """3 has been silent for longer than an election timeout."""
    raft = make_leader(matched="23")
    for _ in range(12):
        step(raft, from_peer(HeartbeatReply, term=3, round=raft.leadership.round))
        pass_time(raft, 0.1)
    return raft


def test_rule_14_leader_alone_with_a_member_that_lost_data_steps_down() -> None:
    raft = leader_with_2_alone()
    for _ in range(10):
        if raft.role is Role.LEADER:
            report_lost_data(raft)
            pass_time(raft, 0.1)
    assert (raft.role, raft.configuration) == (Role.FOLLOWER, configuration("123"))


def test_rule_14_voter_with_lost_data_becomes_a_learner_for_good() -> None:
    raft = make_leader(matched="23")
    report_lost_data(raft)
    write(raft, pass_time(raft, 0.05))
    assert raft.configuration == configuration("13", learners="2")
    acknowledge(raft, raft.log.last_entry.index, "3")
    (ended,) = only(change(raft, PromoteServer(id="2")), ChangeEnded)
    assert ended.outcome is ChangeOutcome.REFUSED and "geraft remove-server 2" in ended.message


def test_rule_14_voter_with_lost_data_is_not_demoted_without_a_quorum() -> None:
    raft = leader_with_2_alone()
    report_lost_data(raft)
    pass_time(raft, 0.05)
    assert raft.configuration == configuration("123")


def test_rule_14_follower_receives_lost_entries_again() -> None:
    raft = make_leader([2, 2], matched="23")
    effects = report_lost_data(raft, lacks_acknowledged=True)
    assert raft.leadership.progress["2"].match_index == 0
    assert sent(effects, AppendEntries, "2")
    rejected = from_peer(AppendEntriesReply, term=3, match_index=0, rejected=EntryId(3, 4), hint=EntryId(2, 2))
    (probe,) = sent(step(raft, rejected), AppendEntries, "2")
    assert probe.prev == EntryId(2, 2)


def test_rule_14_new_store_counts_again() -> None:
    raft = make_leader(matched="23")
    report_lost_data(raft)
    change(raft, RemoveServer(id="2"))
    assert raft.peers.with_lost_data == set()


def stamps(effects: list[Effect]) -> list[EntryTime]:
    return [batch.time for persist in only(effects, Persist) for batch in persist.batches]


def answer_round(raft: Raft, peer: str = "2", **fields: Any) -> list[Effect]:
    """The peer answers the last round."""
    return step(raft, from_peer(HeartbeatReply, peer, term=raft.term, round=raft.leadership.round, **fields))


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


def test_rule_15_calendar_stands_still_until_all_members_allow_a_step_back() -> None:
    raft = make_leader()
    assert calendar_us(raft, 6_000_000, 6_000_000) == 6_000_000
    assert calendar_us(raft, -60_000_000, -60_000_000) == 6_000_000
    (alarm,) = only(lead_on(raft, 5.0), Alarm)
    assert "66 s behind" in alarm.message
    assert calendar_us(raft, -50_000_000, -50_000_000) == 6_000_000


def test_rule_15_calendar_steps_back_to_the_clocks_of_a_majority() -> None:
    raft = make_leader()
    step(raft, StepBackAllowed(is_allowed=True))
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
    step(raft, StepBackAllowed(is_allowed=True))
    for index, time in enumerate((EntryTime(5, 90), EntryTime(6, 40)), raft.log.last_entry.index + 1):
        raft.append(EntryBatch(term=raft.term, first_index=index, kind=EntryKind.NOOP, commands=(b"",), time=time))
        raft.clock.advance_to(EntryTime(5, 90))  # the app is there by now
    assert raft.clock.latest == EntryTime(6, 40)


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


# 17: state checks and quarantine --------------------------------------------------------------------------------------


def made(index: int, state: bytes, *, full: bool = False) -> StateHash:
    return StateHash(index, b"\0\0\0\1" + state, full)


def checks(effects: list[Effect]) -> list[tuple[int, StateCheck]]:
    """Return the entries appended for state checks."""
    batches = [batch for persist in only(effects, Persist) for batch in persist.batches]
    return [(batch.first_index, batch.check) for batch in batches if batch.check is not None]


def report_hashes(raft: Raft, index: int, one: bytes, two: bytes, three: bytes, *, full: bool = False) -> list[Effect]:
    """Each server reports the hash of its state after that entry; then a heartbeat interval passes."""
    effects = step(raft, StateHashed(made=made(index, one, full=full)))
    for peer, state in (("2", two), ("3", three)):
        if state:
            effects += answer_round(raft, peer, state_hashes=(made(index, state, full=full),))
    return effects + pass_time(raft, 0.15)


def leader_after_state_check() -> tuple[Raft, int]:
    """A leader that has just appended a state check, and the index of that entry."""
    raft = make_leader(matched="23", state_check_entries=1)
    raft.checks.mode = StateCheckMode.BINDING
    ((index, check),) = checks(pass_time(raft, 0.05))
    assert check == StateCheck()
    return raft, index


def test_rule_17_states_are_compared_after_the_configured_entries() -> None:
    raft = make_leader(matched="23", state_check_entries=2)
    assert not checks(pass_time(raft, 0.2)), "the app makes no hashes"
    raft.checks.mode = StateCheckMode.BINDING
    ((index, _),) = checks(pass_time(raft, 0.2))
    step(raft, Propose(token=1, commands=(b"x",)))
    assert not checks(pass_time(raft, 0.2))
    step(raft, Propose(token=2, commands=(b"y",)))
    ((next_index, _),) = checks(pass_time(raft, 0.2))
    assert next_index == index + 3


def test_rule_17_state_of_a_majority_is_right_whatever_the_leader_has() -> None:
    raft, index = leader_after_state_check()
    ((whole, check),) = checks(report_hashes(raft, index, b"turned", b"same", b"same"))
    assert check == StateCheck(full=True), "an incremental hash proves nothing"
    ((_, check),) = checks(report_hashes(raft, whole, b"turned", b"same", b"same", full=True))
    assert check == StateCheck(agreed=made(whole, b"same", full=True))


def test_rule_17_wrong_incremental_hash_proves_nothing() -> None:
    raft, index = leader_after_state_check()
    ((whole, _),) = checks(report_hashes(raft, index, b"same", b"same", b"kept wrong"))
    effects = report_hashes(raft, whole, b"same", b"same", b"same", full=True)
    assert not [check for _, check in checks(effects) if check.agreed is not None and check.agreed.hash[4:] != b"same"]
    (alarm,) = only(effects, Alarm)
    assert alarm.message.startswith("3 reported another hash")


def test_rule_17_full_hash_of_another_version_causes_no_alarm() -> None:
    raft, index = leader_after_state_check()
    ((whole, _),) = checks(report_hashes(raft, index, b"same", b"same", b"with a new field"))
    effects = report_hashes(raft, whole, b"same", b"same", b"", full=True)
    effects += answer_round(raft, "3", state_hashes=(StateHash(whole, b"next" + b"with a new field", full=True),))
    assert not only(effects, Alarm)


def report_with_schemas(raft: Raft, index: int, *reports: tuple[bytes, bytes], full: bool = False) -> list[Effect]:
    """Like report_hashes, but each server reports a state and its schemas."""
    own, *others = [made(index, state, full=full)._replace(schemas=schemas) for state, schemas in reports]
    effects = step(raft, StateHashed(made=own))
    for peer, hash in zip("23", others, strict=True):
        effects += answer_round(raft, peer, state_hashes=(hash,))
    return effects + pass_time(raft, 0.15)


@pytest.mark.parametrize("full", [False, True])
def test_rule_17_hashes_with_different_fields_of_one_type_are_not_compared(full: bool) -> None:
    raft, index = leader_after_state_check()
    older, newer = (b"same", b"cart0001page0001"), (b"with a new field", b"page0002cart0001")
    effects = report_with_schemas(raft, index, older, older, newer, full=full)
    assert not [check for _, check in checks(effects) if check.full]
    assert raft.leadership.tally.proven_index == 0


def test_rule_17_servers_that_know_different_types_are_compared() -> None:
    raft, index = leader_after_state_check()
    reports = (b"same", b"page0001"), (b"same", b"cart0001page0001"), (b"with a fee", b"page0001fees0001")
    ((whole, _),) = checks(report_with_schemas(raft, index, *reports))
    ((_, proof),) = checks(report_with_schemas(raft, whole, *reports, full=True))
    assert proof.agreed.matches(made(whole, b"same", full=True))
    assert raft.leadership.tally.proven_index == whole


def test_rule_17_no_state_is_judged_wrong_without_a_majority() -> None:
    raft, index = leader_after_state_check()
    ((whole, _),) = checks(report_hashes(raft, index, b"a", b"b", b"c"))
    effects = report_hashes(raft, whole, b"a", b"b", b"", full=True)
    assert not only(effects, Alarm), "the third may agree with one of them"
    effects = answer_round(raft, "3", state_hashes=(made(whole, b"c", full=True),)) + pass_time(raft, 0.15)
    (alarm,) = only(effects, Alarm)
    assert "no majority has the same" in alarm.message
    assert not [check for _, check in checks(effects) if check.agreed is not None]


def test_rule_17_hashes_of_two_versions_are_not_compared() -> None:
    raft, index = leader_after_state_check()
    step(raft, StateHashed(made=made(index, b"x")))
    other = StateHash(index, b"\0\0\0\2x")
    effects = [effect for peer in "23" for effect in answer_round(raft, peer, state_hashes=(other,))]
    assert not [check for _, check in checks(effects + pass_time(raft, 0.15)) if check.full]


def test_rule_17_diverged_server_applies_nothing_and_takes_no_leadership() -> None:
    raft = following(2, 2, 2)
    assert step(raft, AppStateDiverged(index=0)) == []
    entries = batch(3, 5, b"x")
    effects = step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(entries,), commit_index=5))
    assert not only(effects, Apply)
    assert only(effects, Persist), "its log is right, and counts"
    reply = answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=5, round=1)))
    assert reply.starved, "it should not lead"
    step(raft, from_peer(TimeoutNow, term=3))
    assert raft.role is Role.FOLLOWER


def seconds_to_campaign(raft: Raft) -> float:
    began = raft.now
    while not sent(pass_time(raft, 0.01, 0.01), RequestVote):
        assert raft.now < began + 20.0, "it never does"
    return raft.now - began


def test_rule_17_diverged_server_campaigns_last() -> None:
    """It would have to hand over again."""
    sound, raft = following(2, 2, 2), following(2, 2, 2)
    step(raft, AppStateDiverged(index=0))
    assert seconds_to_campaign(raft) == pytest.approx(seconds_to_campaign(sound) + 1.0)


def test_rule_17_diverged_server_campaigns_if_another_lacks_entries() -> None:
    """They may be committed, and no other live server may have them."""
    raft = following(2, 2, 2)
    step(raft, AppStateDiverged(index=0))
    pass_time(raft, 1.7)
    assert raft.campaign.at_seconds is not None
    (reply,) = sent(step(raft, vote_request(4, EntryId(2, 3), pre_vote=True)), RequestVoteReply)
    assert not reply.granted
    assert sent(pass_time(raft, 0.01, 0.01), RequestVote)
    (reply,) = sent(step(raft, vote_request(4, EntryId(2, 4), "3", pre_vote=True)), RequestVoteReply)
    assert reply.granted and raft.role is Role.FOLLOWER, "an equal log is enough for the other one to lead"


def test_rule_17_diverged_leader_hands_over_to_the_first_voter_with_its_log() -> None:
    raft = make_leader(matched="2")
    assert sent(step(raft, AppStateDiverged(index=1)), TimeoutNow, "2")
    raft = make_leader(matched="")
    step(raft, AppStateDiverged(index=0))
    for _ in range(30):
        assert sent(pass_time(raft, 0.1), TimeoutNow) == []
        for peer in "23":
            answer_round(raft, peer)
    assert raft.role is Role.LEADER, "the others need its log"
    acknowledge(raft, 1, "3")
    assert sent(acknowledge(raft, 2, "3"), TimeoutNow, "3")


def test_rule_17_diverged_leader_serves_no_call() -> None:
    raft = make_leader(matched="")
    step(raft, ProcessHealth(needs_exclusive_lease=True))
    step(raft, AppStateDiverged(index=0))
    assert only(step(raft, Propose(token=1, commands=(b"x",))), ProposalRefused)
    step(raft, ReadRequested(token=1))
    step(raft, ReadRequested(token=2, lease=True))
    answer_round(raft, "2", state_wanted_from=1, silent_seconds=1.0)
    acknowledge(raft, 1, "2")
    effects = acknowledge(raft, 2, "2")
    assert sent(effects, TimeoutNow, "2") and raft.commit_index == 2
    effects += answer_round(raft, "2", state_wanted_from=1, silent_seconds=1.0) + pass_time(raft, 0.1)
    assert not only(effects, ReadConfirmed | CreateSnapshot | LeaderConfirmed)
    effects = step(raft, from_peer(HeartbeatReply, term=4, round=0))
    assert ReadRefused(tokens=(1, 2), reason=RefusalReason.STEPPED_DOWN) in effects, "the next leader answers them"


def test_rule_17_diverged_only_voter_adds_another_and_hands_over() -> None:
    """Otherwise it could never receive another state, nor serve a call."""
    raft = only_voter(needs_exclusive_lease=False)
    change(raft, AddServer(id="2", address="2.test:1", store_id="s2", learner=True))
    everyone_acknowledges(raft, "2")
    step(raft, AppStateDiverged(index=0))
    change(raft, PromoteServer(id="2"), 51)
    effects = everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("12", "", "")
    assert sent(effects + everyone_acknowledges(raft, "2") + pass_time(raft, 0.1), TimeoutNow, "2")


def test_rule_17_diverged_leader_offers_no_snapshot() -> None:
    """The incremental hash may have been right while the state was wrong."""
    for is_wrong in (False, True):
        raft = cut_leader(matched="2")
        if is_wrong:
            step(raft, AppStateDiverged(index=9))
        reject(raft, EntryId(2, 8), EntryId(1, 1), "3")
        effects = reject(raft, EntryId(2, 5), EntryId(1, 1), "3") + pass_time(raft, 0.5)
        assert bool(sent(effects, OfferSnapshot)) is not is_wrong
        assert bool(sent(answer_round(raft, "3", state_wanted_from=1), OfferSnapshot)) is not is_wrong


def test_rule_17_starved_voter_takes_over_only_if_there_is_no_other() -> None:
    """It may be in quarantine too: two such servers would hand over to each other forever."""
    raft = make_leader(matched="")
    answer_round(raft, "2", starved=True)
    step(raft, AppStateDiverged(index=0))
    acknowledge(raft, 1, "2")
    assert not sent(acknowledge(raft, 2, "2"), TimeoutNow)
    for _ in range(11):
        answer_round(raft, "2", starved=True)
        effects = pass_time(raft, 0.1)
    assert sent(effects, TimeoutNow, "2")


def test_rule_17_diverged_state_is_replaced_by_a_later_snapshot_on_request() -> None:
    raft = following(2, 2, 2)
    step(
        raft,
        from_peer(
            Heartbeat, term=3, commit_index=4, round=1, acknowledged=AcknowledgedState("s1", EntryId(2, 4), True)
        ),
    )
    step(raft, AppStateDiverged(index=2))
    assert not only(step(raft, offer(2, 4)), FetchSnapshot), "no replacement was requested"
    step(raft, ReplaceDivergedState())
    assert answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=4, round=2))).state_wanted_from == 3
    assert not only(step(raft, offer(2, 2)), FetchSnapshot), "it may hold what is wrong, too"
    assert only(step(raft, offer(2, 4)), FetchSnapshot)
    effects = step(raft, SnapshotFetched(leader="2", snapshot=record(2, 4)))
    assert only(effects, InstallSnapshot) and only(effects, RecordSnapshot)
    assert raft.log.last_entry == EntryId(2, 4), "the log was right"
    step(raft, Applied(index=4))
    effects = step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(batch(3, 5),), commit_index=5))
    assert [apply.first_index for apply in only(effects, Apply)] == [5]


def test_rule_17_replacement_is_later_than_the_wrong_state_of_an_earlier_run() -> None:
    raft = following(2, 2, 2)
    step(raft, AppStateDiverged(index=0, last_wrong_index=3))
    step(raft, ReplaceDivergedState())
    assert answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=1, round=1))).state_wanted_from == 4
    assert not only(step(raft, offer(2, 3)), FetchSnapshot)
    assert only(step(raft, offer(2, 4)), FetchSnapshot)


def test_rule_17_follower_on_probation_applies_entries_but_is_not_trusted() -> None:
    raft = following(2, 2, 2)
    raft.app = AppHandOver(applied_index=0, edited_index=0, on_probation=True)
    effects = step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(batch(3, 5),), commit_index=5))
    assert only(effects, Apply)
    reply = answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=5, round=1)))
    assert reply.on_probation and reply.starved
    step(raft, AppStateDiverged(index=2))
    step(raft, ProbationPassed())
    reply = answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=5, round=2)))
    assert not reply.on_probation and reply.starved


def test_rule_17_probation_causes_one_full_check_for_each_start() -> None:
    raft = make_leader(matched="23", state_check_entries=1000)
    raft.checks.mode = StateCheckMode.BINDING

    def new_checks(lag: int = 0) -> list[tuple[int, StateCheck]]:
        index = raft.log.last_entry.index
        raft.commit_to(index)
        step(raft, Applied(index=index))
        answer_round(raft, "3", last_applied=index - lag, on_probation=True)
        return checks(pass_time(raft, 0.15))

    assert not new_checks(lag=1)
    ((whole, check),) = new_checks()
    assert check == StateCheck(full=True)
    ((_, check),) = checks(report_hashes(raft, whole, b"same", b"same", b"", full=True))
    assert check == StateCheck(agreed=made(whole, b"same", full=True))
    assert not new_checks()
    step(raft, PeerConnected(peer="2"))
    assert [check for _, check in new_checks()] == [StateCheck(full=True)]
    answer_round(raft, "3")  # in a host, a node restarts without a new connection
    assert [check for _, check in new_checks()] == [StateCheck(full=True)]


def test_rule_17_check_for_a_probation_delays_no_other_check() -> None:
    raft = make_leader(matched="23", state_check_entries=1000)
    raft.checks.mode = StateCheckMode.BINDING
    step(raft, Applied(index=raft.commit_index))
    answer_round(raft, "3", last_applied=raft.commit_index, on_probation=True)
    ((whole, _),) = checks(pass_time(raft, 0.15))
    ((_, check),) = checks(report_hashes(raft, whole + 1, b"same", b"same", b"wrong again"))
    assert check == StateCheck(full=True)


def test_rule_17_server_on_probation_keeps_its_log() -> None:
    raft = make_leader([2] * 7, matched="23", trailing_entries=3)
    step(raft, Applied(index=raft.commit_index))
    raft.app = AppHandOver(applied_index=raft.commit_index, edited_index=0, on_probation=True)
    step(raft, SnapshotRecorded(snapshot=record(2, 7)))
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    assert not only(pass_time(raft, 0.05), CompactLog)
    step(raft, ProbationPassed())
    assert only(pass_time(raft, 0.05), CompactLog)


def test_rule_17_probation_is_given_up_only_for_an_offered_snapshot() -> None:
    raft = following(2, 2, 2)
    raft.app = AppHandOver(applied_index=0, edited_index=0, on_probation=True)
    assert not only(step(raft, offer(2, 2)), FailProbation), "no replacement was requested"
    step(raft, ReplaceDivergedState())
    reply = answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=2, round=1)))
    assert reply.on_probation and reply.state_wanted_from
    assert only(step(raft, offer(2, 4)), FailProbation | FetchSnapshot) == [FailProbation()]
    step(raft, ProbationPassed())
    assert not answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=2, round=2))).state_wanted_from


def test_rule_17_only_voter_on_probation_checks_itself_before_it_serves() -> None:
    raft = only_voter(needs_exclusive_lease=False)
    raft.checks.mode = StateCheckMode.BINDING
    raft.settings = dataclasses.replace(raft.settings, state_check_entries=1000)
    raft.app = AppHandOver(applied_index=raft.commit_index, edited_index=0, on_probation=True)
    step(raft, Applied(index=raft.commit_index))
    assert only(step(raft, Propose(token=1, commands=(b"x",))), ProposalRefused)
    effects = step(raft, ReadRequested(token=1)) + pass_time(raft, 0.15)
    assert [check.full for _, check in checks(effects)] == [True] and not only(effects, ReadConfirmed)
    assert only(step(raft, ProbationPassed()), ReadConfirmed)


def test_rule_17_leader_on_probation_hands_over_only_to_a_healthy_voter() -> None:
    raft = make_leader(matched="23")
    raft.app = AppHandOver(applied_index=raft.commit_index, edited_index=0, on_probation=True)
    for _ in range(15):
        effects = answer_round(raft, "2", starved=True) + answer_round(raft, "3", starved=True) + pass_time(raft, 0.1)
        assert not sent(effects, TimeoutNow)
    assert sent(answer_round(raft, "3") + pass_time(raft, 0.1), TimeoutNow, "3")


def answer_of(effects: list[Effect]) -> HeartbeatReply:
    replies = [send.message for persist in only(effects, Persist) for send in persist.then]
    (reply,) = [*sent(effects, HeartbeatReply), *(reply for reply in replies if isinstance(reply, HeartbeatReply))]
    return reply


def test_rule_17_leader_has_a_snapshot_created_for_a_diverged_follower() -> None:
    raft = make_leader(matched="23")
    step(raft, Applied(index=raft.commit_index))
    wanted = raft.commit_index
    assert only(answer_round(raft, "2", state_wanted_from=wanted), CreateSnapshot)
    assert not only(answer_round(raft, "2", state_wanted_from=wanted), CreateSnapshot), "one is on its way"
    step(raft, SnapshotRecorded(snapshot=record(raft.term, wanted)))
    (offered,) = sent(answer_round(raft, "2", state_wanted_from=wanted), OfferSnapshot)
    assert offered.last_entry == EntryId(raft.term, wanted)


# 20 Edits of the app --------------------------------------------------------------------------------------------------


def test_rule_20_follower_gets_a_snapshot_instead_of_entries_that_earlier_code_applied() -> None:
    for is_edited in (False, True):
        raft = cut_leader(matched="2")
        assert raft.snapshot is not None
        base = raft.log.base
        step(raft, AppCodeEdited(index=raft.snapshot.index if is_edited else 0))
        assert base.index < raft.snapshot.index
        effects = reject(raft, EntryId(2, 8), base, "3") + pass_time(raft, 0.5)
        entries = [message for message in sent(effects, AppendEntries, "3") if message.prev == base]
        assert (bool(sent(effects, OfferSnapshot)), bool(entries)) == (is_edited, not is_edited)


def advisory_leader() -> Raft:
    raft = make_leader(matched="23", state_check_entries=1000)
    raft.checks.mode = StateCheckMode.ADVISORY
    raft.peers.connected = {"2", "3"}
    return raft


def checks_within(raft: Raft, seconds: int) -> list[tuple[int, StateCheck]]:
    """Let time pass while the followers answer; return the checks that the leader appends."""
    effects = []
    for _ in range(2 * seconds):
        effects += answer_round(raft, "2") + answer_round(raft, "3") + pass_time(raft, 0.5)
    return checks(effects)


def test_rule_20_advisory_checks_follow_writes_restarts_and_the_cost_of_a_hash() -> None:
    raft = advisory_leader()
    ((index, check),) = checks_within(raft, 15)
    assert check == StateCheck(full=True)
    step(raft, StateHashed(made=made(index, b"same", full=True), seconds=0.3))
    step(raft, Propose(token=1, commands=(b"x",)))
    assert not checks_within(raft, 14), "a hundred times the duration of the hash has not passed"
    assert len(checks_within(raft, 40)) == 1
    raft.peers.connected = {"2"}
    assert not checks_within(raft, 1)
    raft.peers.connected = {"2", "3"}
    assert len(checks_within(raft, 1)) == 1


def test_rule_20_advisory_difference_is_reported_once_and_quarantines_no_server() -> None:
    raft = advisory_leader()
    assert raft.leadership is not None
    alarms, reports = [], []
    for third in (b"other", b"other", b"", b"same"):
        step(raft, Propose(token=1, commands=(b"x",)))
        ((index, check),) = checks_within(raft, 11)
        assert check.agreed is None
        alarms += only(report_hashes(raft, index, b"same", b"same", third, full=True), Alarm)
        reports.append(raft.leadership.tally.difference.startswith("the state of 3 differs"))
    assert (len(alarms), reports) == (1, [True, True, True, False])


def test_rule_20_leaving_follower_stores_no_command_and_learns_which_are_committed() -> None:
    raft = following(2, 2, 2)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(batch(3, 5, b"x"),), commit_index=4))
    step(raft, ProcessStopping())
    raft.peers.connected = {raft.leader_id}
    assert not leaving.is_settled(raft)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(3, 5), batches=(batch(3, 6, b"y"),), commit_index=6))
    assert (raft.log.last_entry.index, raft.commit_index, leaving.is_settled(raft)) == (5, 5, True)


def test_rule_20_leaving_follower_commits_no_entry_of_an_earlier_leader() -> None:
    raft = following(2, 2, 2)
    step(raft, ProcessStopping())
    committed = raft.commit_index
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 3), batches=(batch(3, 4, b"x"),), commit_index=4))
    assert raft.commit_index == committed < 4


def test_leaving_leader_takes_commands_while_its_transfer_waits_for_a_lease() -> None:
    raft = make_leader(matched="23")
    assert raft.leadership is not None
    step(raft, ProcessStopping())
    raft.peers.connected = {"2", "3"}
    raft.leadership.guaranteed_until_seconds = raft.now + 0.8
    step(raft, TransferRequested(token=1, target="2"))
    assert not only(step(raft, Propose(token=2, commands=(b"x",))), ProposalRefused)


def test_requested_heartbeats_are_sent_at_the_next_tick() -> None:
    raft = make_leader(matched="23")
    assert sent(step(raft, Tick(now_seconds=raft.now + 0.001)), Heartbeat) == []
    assert step(raft, HeartbeatRequested()) == []
    assert len(sent(step(raft, Tick(now_seconds=raft.now + 0.001)), Heartbeat)) == 2


def test_rule_20_leaving_leader_takes_no_command_and_waits_for_its_followers() -> None:
    raft = make_leader(matched="23")
    step(raft, ProcessStopping())
    raft.peers.connected = {"2", "3"}
    assert only(step(raft, Propose(token=1, commands=(b"x",))), ProposalRefused)
    answer_round(raft, "2", last_applied=raft.commit_index)
    assert not leaving.is_settled(raft)
    answer_round(raft, "3", last_applied=raft.commit_index)
    assert leaving.is_settled(raft)


# 21 -------------------------------------------------------------------------------------------------------------------

LISTED = {id: f"{id}.test:1" for id in "123"}


def applicant(id: str = "1", *, store_id: str = "new", has_secret: bool = True) -> Applicant:
    return Applicant(id=id, store_id=store_id, listed=LISTED, has_secret=has_secret)


def standing(id: str, members: Configuration | None = None, **changes: Any) -> Standing:
    """The answer of an undecided server; with members, that of a server whose cluster "old" has had an election."""
    answer = Standing(
        cluster_id=applicant().list_id if members is None else "old",
        store_id=f"s{id}",
        is_undecided=members is None,
        term=0 if members is None else 2,
        leader_id="" if members is None else id,
        configuration=members or configuration(""),
        listed=LISTED,
    )
    return dataclasses.replace(answer, **changes)


def test_rule_21_founding_needs_every_listed_server_with_a_secret_and_else_a_majority() -> None:
    two = {"2": standing("2")}
    assert isinstance(next_move(applicant(), two), Wait)
    assert isinstance(next_move(applicant(), {**two, "3": standing("3", cluster_id="another list")}), Wait)
    assert isinstance(next_move(applicant(), {**two, "3": standing("3")}), Enter)
    assert isinstance(next_move(applicant(has_secret=False), {}), Wait)
    assert isinstance(next_move(applicant(has_secret=False), two), Enter)


def test_rule_21_founding_with_a_secret_names_every_store() -> None:
    others = {"2": standing("2"), "3": standing("3")}
    first, second = (next_move(applicant(store_id=store_id), others) for store_id in ("s1", "new"))
    assert isinstance(first, Enter) and isinstance(second, Enter)
    assert first.configuration == configuration("123")
    assert first.cluster_id != second.cluster_id
    founder = standing("1", first.configuration, cluster_id=first.cluster_id, term=1)
    assert next_move(applicant("2", store_id="s2"), {"1": founder}) == first


def test_rule_21_empty_majority_joins_the_cluster_of_a_listed_server() -> None:
    for has_secret in (False, True):
        move = next_move(applicant(has_secret=has_secret), {"2": standing("2"), "3": standing("3", configuration("3"))})
        assert move == Request("old", AddServer(id="1", address="1.test:1", store_id="new", learner=True), "3")


def test_rule_21_empty_majority_waits_while_a_member_that_it_has_seen_restarts() -> None:
    own = dataclasses.replace(applicant(has_secret=False), seen_decided=frozenset("3"))
    assert isinstance(next_move(own, {"2": standing("2")}), Wait)
    assert isinstance(next_move(own, {"2": standing("2"), "3": standing("3")}), Enter)


def test_rule_21_server_joins_no_cluster_that_does_not_list_it() -> None:
    for listed in ({"3": "3.test:1"}, {**LISTED, "1": "elsewhere:1"}):
        assert isinstance(next_move(applicant(), {"3": standing("3", configuration("3"), listed=listed)}), Wait)


def test_rule_21_empty_server_never_enters_as_the_voter_that_it_replaces() -> None:
    unidentified = Configuration(voters=(Member("1", "1.test:1"), *configuration("23").voters))
    for members in (configuration("123"), unidentified):
        move = next_move(applicant(), {"2": standing("2", members)})
        assert move == Request("old", RemoveServer(id="1", replaced_by="new"), "2")
    assert isinstance(next_move(applicant(has_secret=False), {"2": standing("2", configuration("123"))}), Wait)
    outdated = {"2": standing("2", unidentified, term=3), "3": standing("3", configuration("123"))}
    assert isinstance(next_move(applicant(has_secret=False), outdated), Wait)


def test_rule_21_empty_server_is_a_first_voter_of_a_restored_cluster_only_before_any_election() -> None:
    unidentified = Configuration(voters=tuple(Member(id, address) for id, address in LISTED.items()))
    restored = standing("2", unidentified, term=1, leader_id="")
    assert next_move(applicant(), {"2": restored, "3": standing("3")}) == Enter("old", unidentified, is_first=False)
    assert isinstance(next_move(applicant(), {"2": restored}), Wait)
    assert isinstance(next_move(applicant(), {"2": restored, "3": dataclasses.replace(restored, term=2)}), Wait)


def replacement(raft: Raft, replaced_by: str) -> list[Effect]:
    change = RemoveServer(id="3", replaced_by=replaced_by)
    return step(raft, ChangeMembership(token=1, change=change, timeout_seconds=30.0))


def test_rule_21_member_that_answers_is_not_replaced() -> None:
    raft = make_leader()
    assert [ended.outcome for ended in only(replacement(raft, "new"), ChangeEnded)] == [ChangeOutcome.REFUSED]
    for _ in range(4):
        answer_round(raft, "2")
        pass_time(raft, 0.5)
    replacement(raft, "new")
    assert raft.configuration == configuration("12")


def test_rule_21_repeated_replacement_does_not_remove_the_new_member() -> None:
    raft = make_leader()
    assert [ended.outcome for ended in only(replacement(raft, "s3"), ChangeEnded)] == [ChangeOutcome.DONE]
    assert raft.configuration == configuration("123")


def newcomer(*voters: Member) -> Raft:
    """A new server whose log ends with these voters. If its store is among them, it was a learner before."""
    log = log_of(first=Configuration(voters=voters))
    if configuration("1").voters[0] in voters:
        log = log_of(first=configuration("23", learners="1"))
        log.append(configuration_batch(1, 2, Configuration(voters=voters)))
    raft = make_raft(ballot=Ballot(1), log=log)
    step(raft, NewcomerMarkChanged(is_set=True))
    return raft


def test_rule_21_newcomer_does_not_campaign_as_the_founder_that_it_replaces() -> None:
    for store_id, role in (("", Role.FOLLOWER), ("lost", Role.FOLLOWER), ("s1", Role.CANDIDATE)):
        raft = newcomer(Member("1", "1.test:1", store_id))
        raft.campaign.at_seconds = raft.now
        pass_time(raft, 0.1)
        assert raft.role is role


def test_rule_21_newcomer_does_not_vote_before_its_admission() -> None:
    for store_id, granted in (("", False), ("s1", True)):
        raft = newcomer(Member("1", "1.test:1", store_id), *configuration("23").voters)
        effects = step(raft, from_peer(RequestVote, term=3, last_entry=EntryId(1, 2), pre_vote=True))
        assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [granted]


def test_rule_21_newcomer_does_not_take_a_learner_without_a_store_id_for_itself() -> None:
    members = Configuration(voters=configuration("23").voters, learners=(Member("1", "1.test:1"),))
    raft = make_raft(ballot=Ballot(1), log=log_of(first=members))
    assert raft.was_member
    step(raft, NewcomerMarkChanged(is_set=True))
    assert not raft.was_member


def test_rule_21_founder_that_is_admitted_again_does_not_take_the_first_entry_for_its_admission() -> None:
    raft = make_raft(ballot=Ballot(1))
    step(raft, NewcomerMarkChanged(is_set=True))
    assert not raft.was_member
    for index, members, is_member, is_promoted in (
        (2, configuration("23"), False, False),
        (3, configuration("23", learners="1"), True, False),
        (4, configuration("123"), True, True),
    ):
        raft.log.append(configuration_batch(1, index, members))
        assert (raft.was_member, raft.was_promoted_by(index)) == (is_member, is_promoted)
    assert not raft.was_promoted_by(3)


def test_rule_21_newcomer_follows_a_leader_that_has_replaced_a_member_of_its_first_entries() -> None:
    for own, leader_id in (((), "2"), (configuration("1").voters, "")):
        raft = newcomer(*own, Member("2", "2.test:1", "lost"))
        step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
        assert raft.leader_id == leader_id


def test_rule_21_only_voter_keeps_its_log_against_the_leader_of_a_second_cluster() -> None:
    for term in (2, 5):
        log = log_of([2])
        log.append(configuration_batch(2, 3, configuration("1")))
        raft = make_raft(log=log)
        append = from_peer(AppendEntries, term=term, prev=EntryId(1, 1), batches=(batch(term, 2),), commit_index=2)
        assert step(raft, append) == []
        assert (raft.term, raft.leader_id, raft.log.last_entry) == (2, "", EntryId(2, 3))


def test_rule_21_newcomer_follows_a_leader_although_its_first_entry_names_it_the_only_voter() -> None:
    raft = newcomer(Member("1", "1.test:1", "lost"))
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    assert raft.leader_id == "2"


def test_rule_21_joiner_that_is_no_newcomer_does_not_lead_as_the_founder_that_it_replaces() -> None:
    for store_id in ("", "lost"):
        log = log_of([2], first=Configuration(voters=(Member("1", "1.test:1"),)))
        log.append(configuration_batch(2, 3, Configuration(voters=(Member("1", "1.test:1", store_id),))))
        raft = make_raft(ballot=Ballot(5), log=log)
        raft.campaign.at_seconds = raft.now
        pass_time(raft, 0.1)
        assert raft.role is Role.FOLLOWER
        step(raft, from_peer(Heartbeat, term=5, commit_index=0, round=1))
        assert raft.leader_id == "2"


BIRTH = Birth("old", "identity", 0)
FOREIGN, REPLACED = PeerRefusal.FOREIGN_CLUSTER, PeerRefusal.STORE_REPLACED


def born(members: Configuration, birth: Birth = BIRTH) -> Configuration:
    return dataclasses.replace(members, birth=birth)


def refusals(own_birth: str, sender: str, store_id: str, birth: str) -> list[PeerRefusal | None]:
    """The answers of a server with the members 1, 2 and 3 to an opening, a request and a reply."""
    contacts = (Contact.OPENING, Contact.REQUEST, Contact.REPLY)
    return [admission.refusal_of(make_raft(), own_birth, sender, store_id, birth, contact) for contact in contacts]


def test_rule_21_server_of_another_birth_is_refused_even_with_a_known_store() -> None:
    for other in (Birth("old", "another", 0), Birth("old", "identity", 1)):
        assert refusals(BIRTH.name, "2", "s2", other.name) == [FOREIGN] * 3
    assert refusals(BIRTH.name, "2", "s2", BIRTH.name) == [None] * 3


def test_rule_21_unknown_store_of_the_same_birth_may_ask_but_its_replies_do_not_count() -> None:
    assert refusals(BIRTH.name, "2", "new", BIRTH.name) == [None, None, REPLACED]


def test_rule_21_store_ids_decide_if_a_server_has_no_birth() -> None:
    for own_birth, birth in (("", ""), (BIRTH.name, ""), ("", BIRTH.name)):
        assert refusals(own_birth, "2", "s2", birth) == [None] * 3
        assert refusals(own_birth, "2", "new", birth) == [REPLACED] * 3


def test_rule_21_server_with_a_birth_refuses_requests_of_a_stranger_without_one() -> None:
    assert refusals(BIRTH.name, "9", "s9", "") == [None, FOREIGN, None]
    assert refusals("", "9", "s9", "") == refusals("", "9", "s9", BIRTH.name) == [None] * 3


def test_rule_21_birth_from_before_a_recovery_does_not_name_the_recovered_cluster() -> None:
    assert born(configuration()).birth_in("old") == BIRTH
    assert born(configuration()).birth_in("recovered") is None


def test_rule_21_member_that_was_away_follows_a_leader_with_a_new_store() -> None:
    for members, leader_id in ((born(configuration()), "2"), (configuration(), "")):
        raft = make_raft(log=log_of(first=members))
        step(raft, Heartbeat(sender="2", sender_store="new", term=3, commit_index=0, round=1))
        assert raft.leader_id == leader_id


def test_rule_21_two_stores_of_one_name_do_not_share_a_vote() -> None:
    for first, second in (("s2", "new"), ("new", "s2"), ("new", "newer")):
        raft = make_raft(log=log_of(first=born(configuration())))
        granted = []
        for store_id in (first, second, first):
            effects = step(raft, RequestVote(sender="2", sender_store=store_id, term=3, last_entry=EntryId(2, 9)))
            write(raft, effects)
            sends = [*only(effects, Send), *(send for persist in only(effects, Persist) for send in persist.then)]
            granted += [send.message.granted for send in sends]
        assert granted == [True, False, True]


def replicate_all(raft: Raft, peers: str = "2345") -> None:
    """Let the peers store each entry of the leader, until it appends no more."""
    for _ in range(10):
        for peer in peers:
            if raft.progress_of(peer) is not None:
                write(raft, acknowledge(raft, raft.log.last_entry.index, peer))


def test_rule_21_leader_records_the_birth_once_the_configuration_in_force_is_committed() -> None:
    raft = make_leader(matched="")
    step(raft, Born(birth=BIRTH))
    assert raft.configuration.birth is None
    replicate_all(raft)
    write(raft, step(raft, Born(birth=BIRTH)))
    assert (raft.configuration, raft.configuration.birth) == (configuration(), BIRTH)
    assert step(make_raft(), Born(birth=BIRTH)) == []


@pytest.mark.parametrize(
    ("change", "after"),
    [
        (AddServer(id="5", address="5.test:1", store_id="s5"), configuration("1235", "4")),
        (AddServer(id="5", address="5.test:1", store_id="s5", learner=True), configuration("123", "45")),
        (RemoveServer(id="3"), configuration("12", "4")),
        (PromoteServer(id="4"), configuration("1234")),
        (DemoteServer(id="3"), configuration("12", "34")),
        (ReplaceMembers(voters=configuration("145").voters), configuration("145")),
    ],
)
def test_rule_21_birth_survives_each_step_of_a_membership_change(
    change: MembershipChange, after: Configuration
) -> None:
    raft = make_leader(log=log_of(first=born(configuration("123", "4"))), matched="234")
    write(raft, step(raft, ChangeMembership(token=1, change=change, timeout_seconds=30.0)))
    replicate_all(raft)
    assert raft.configuration == after
    assert {known.birth for _, known in raft.log.configurations} == {BIRTH}


def test_rule_21_leader_records_the_birth_only_after_the_entry_that_determines_it_is_committed() -> None:
    raft = make_leader()
    write(raft, step(raft, Propose(token=1, commands=(b"level",))))
    step(raft, Born(birth=BIRTH, index=raft.log.last_entry.index))
    assert raft.configuration.birth is None
    acknowledge(raft, raft.log.last_entry.index)
    assert raft.configuration.birth == BIRTH


def test_rule_21_birth_survives_the_record_of_a_store_id() -> None:
    first = born(Configuration(voters=(*configuration("12").voters, Member("3", "3.test:1"))))
    raft = make_leader(log=log_of(first=first), matched="3")
    assert (raft.configuration, raft.configuration.birth) == (configuration(), BIRTH)


def test_rule_21_only_voter_does_not_lead_for_a_while_after_it_has_met_a_rival() -> None:
    for contact in (RivalMet(leader="2"), from_peer(Heartbeat, term=9, commit_index=0, round=1)):
        raft = only_voter(needs_exclusive_lease=False)
        step(raft, contact)
        write(raft, pass_time(raft, RIVAL_SECONDS - 0.1))
        assert (raft.role, raft.term, raft.leader_id) == (Role.FOLLOWER, 3, "")
        for _ in range(20):
            write(raft, pass_time(raft, 0.05))
        assert raft.role is Role.LEADER


@pytest.mark.parametrize("pre_vote", [True, False])
@pytest.mark.parametrize("learners", ["", "2"])
def test_rule_21_only_voter_elects_only_itself(learners: str, pre_vote: bool) -> None:
    """Our store may be an image from before 2 and 3 became voters, and 2 may lack a write that we committed with 3."""
    raft = make_raft(log=log_of(first=born(configuration("1", learners))))
    effects = step(raft, vote_request(pre_vote=pre_vote))
    when_durable = [send for persist in only(effects, Persist) for send in persist.then]
    assert [reply.granted for reply in sent(effects + when_durable, RequestVoteReply)] == [False]
    write(raft, effects)
    for _ in range(60):
        write(raft, pass_time(raft, 0.05))
    assert raft.role is Role.LEADER


def test_rule_21_leader_of_several_voters_ignores_a_rival() -> None:
    raft = make_leader()
    assert step(raft, RivalMet(leader="9")) == []
    assert (raft.role, raft.has_rival) == (Role.LEADER, False)


def test_rule_21_server_whose_secret_names_a_cluster_joins_only_that_one_and_founds_none() -> None:
    empty = {"2": standing("2"), "3": standing("3")}
    running = {**empty, "3": standing("3", born(configuration("3")), identity=BIRTH.identity)}
    for name, move in ((BIRTH.identity, Request), (UNNAMED, Request), ("another", Wait)):
        own = dataclasses.replace(applicant(), identity_in_secret=name)
        assert isinstance(next_move(own, empty), Wait)
        assert isinstance(next_move(own, running), move)


def test_rule_21_server_with_credentials_joins_a_cluster_whose_voters_its_longer_list_has() -> None:
    own = dataclasses.replace(applicant(), has_credentials=True)
    answer = standing("2", configuration("23"), listed={id: LISTED[id] for id in "23"})
    change = AddServer(id="1", address="1.test:1", store_id="new", learner=True)
    assert next_move(own, {"2": answer}) == Request("old", change, "2")
    assert isinstance(next_move(applicant(), {"2": answer}), Wait)
    for changes in (
        {"has_other_name": True},
        {"configuration": configuration("24")},
        {"configuration": configuration()},
    ):
        assert isinstance(next_move(own, {"2": dataclasses.replace(answer, **changes)}), Wait)


def test_rule_21_server_joins_neither_of_two_births_with_one_cluster_id() -> None:
    first = standing("2", born(configuration("23")))
    for birth, move in ((BIRTH, Request), (Birth("old", "another", 0), Wait), (Birth("old", "identity", 1), Wait)):
        assert isinstance(
            next_move(applicant(), {"2": first, "3": standing("3", born(configuration("23"), birth))}), move
        )


def test_only_voter_campaigns_before_and_after_its_store_is_recorded() -> None:
    for store_id, ballot in (("", Ballot(1)), ("", Ballot(2, "1")), ("s1", Ballot(5))):
        raft = make_raft(ballot=ballot, log=log_of(first=Configuration(voters=(Member("1", "1.test:1", store_id),))))
        raft.campaign.at_seconds = raft.now
        pass_time(raft, 0.1)
        assert raft.role is Role.CANDIDATE


def test_only_voter_campaigns_after_a_restore_that_kept_the_term_of_its_backup() -> None:
    """The first release restores a store that way."""
    raft = make_raft(ballot=Ballot(7), log=log_of([7], first=Configuration(voters=(Member("1", "1.test:1"),))))
    raft.campaign.at_seconds = raft.now
    pass_time(raft, 0.1)
    assert raft.role is Role.CANDIDATE


# 23: a follower confirms its leader -----------------------------------------------------------------------------------


def read_index_for(raft: Raft, sender: str = "2") -> int:
    return reads.answer_follower(raft, sender, f"s{sender}", raft.term).read_index


def leader_of(members: Configuration) -> Raft:
    """A leader with a committed no-op that has heard from all members of this configuration."""
    raft = make_leader()
    raft.append_own(EntryKind.CONFIGURATION, (b"",), members)
    raft.peers.store_ids |= {id: f"s{id}" for id in members.members}
    for id in raft.leadership.progress:
        acknowledge(raft, raft.leadership.noop_index, id)
    return raft


def test_rule_23_question_confirms_only_the_leader_of_its_term() -> None:
    """A follower in term 4 may have elected another leader. The log of one in term 2 may differ from ours."""
    raft = make_leader()
    assert reads.answer_follower(raft, "2", "s2", 3) == ReadIndexAnswer(3, commit_index=2, read_index=2)
    for term in (2, 4):
        assert reads.answer_follower(raft, "2", "s2", term) == ReadIndexAnswer(term)
    assert reads.answer_follower(make_candidate(), "2", "s2", 3) == ReadIndexAnswer(3)


@pytest.mark.parametrize(
    ("members", "confirming"),
    [
        (configuration("123"), "23"),
        (configuration("1234"), ""),
        (configuration("12345"), ""),
        (configuration("123", learners="4"), "23"),
        (configuration("124", outgoing="123"), "2"),
        (configuration("145", outgoing="123"), ""),
        (configuration("234"), ""),
        (configuration("12"), "2"),
    ],
    ids=["three", "four", "five", "learner", "joint", "disjoint", "removed leader", "removed follower"],
)
def test_rule_23_leader_and_follower_must_be_a_quorum(members: Configuration, confirming: str) -> None:
    raft = leader_of(members)
    assert "".join(id for id in "2345" if read_index_for(raft, id)) == confirming


def test_rule_23_question_waits_for_an_entry_of_the_leaders_term() -> None:
    """Before that, the leader may not know all entries that its predecessor has committed."""
    raft = make_leader([2, 2], matched="")
    step(raft, from_peer(AppendEntriesReply, term=3, match_index=2))
    raft.commit_to(2)
    assert reads.answer_follower(raft, "2", "s2", 3) == ReadIndexAnswer(3, commit_index=2)


def test_rule_48_leader_names_no_index_to_a_follower_that_has_accepted_no_probe() -> None:
    raft = make_leader(matched="3")
    assert reads.answer_follower(raft, "3", "s3", 3) == ReadIndexAnswer(3, commit_index=2, read_index=2)
    assert reads.answer_follower(raft, "2", "s2", 3) == ReadIndexAnswer(3)


def test_rule_23_question_of_another_store_confirms_nothing() -> None:
    for store_id in ("another", "s3"):
        assert reads.answer_follower(make_leader(), "2", store_id, 3).read_index == 0


def test_rule_23_question_of_a_member_with_lost_data_confirms_nothing() -> None:
    raft = make_leader()
    raft.peers.with_lost_data.add("2")
    assert (read_index_for(raft, "2"), read_index_for(raft, "3")) == (0, 2)


def test_rule_23_leader_in_quarantine_confirms_no_question() -> None:
    raft = make_leader()
    raft.app.diverged = True
    assert read_index_for(raft) == 0


def test_rule_23_follower_confirms_only_after_a_heartbeat_has_checked_its_store() -> None:
    """An append does not show that the store is an older copy, which may lack a vote in a later term."""
    raft = make_raft(ballot=Ballot(3))
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(1, 1), batches=(), commit_index=0))
    assert (raft.leader_id, reads.confirming_term(raft)) == ("2", 0)
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    assert reads.confirming_term(raft) == 3


def test_rule_23_follower_with_lost_data_confirms_no_leader() -> None:
    raft = make_raft(ballot=Ballot(3, VOTING_DISABLED))
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    assert reads.confirming_term(raft) == 0


# 24: early news of a commit -------------------------------------------------------------------------------------------


def test_rule_24_reported_commit_index_counts_only_for_a_log_that_ends_in_its_term() -> None:
    """Entries 2 and 3 of a deposed leader are not those that the leader of term 3 has committed."""
    raft = make_raft([2, 2], Ballot(3))
    assert step(raft, CommitReported(term=3, index=3)) == []
    raft = make_raft([2, 3], Ballot(3))
    step(raft, CommitReported(term=3, index=9))
    assert raft.commit_index == 3


def test_rule_24_commit_notice_names_the_last_entry_also_to_a_follower_that_has_not_acknowledged_it() -> None:
    raft = make_leader()
    write(raft, step(raft, Propose(token=1, commands=(b"x",))))
    acknowledge(raft, 3, "2")
    effects = step(raft, CommitNoticeDue())
    for peer in "23":
        (notice,) = sent(effects, AppendEntries, peer)
        assert (notice.prev, notice.batches, notice.commit_index) == (EntryId(3, 3), (), 3)


def test_rule_24_no_commit_notice_is_sent_after_a_later_append() -> None:
    raft = make_leader()
    step(raft, Propose(token=1, commands=(b"x",)))
    assert step(raft, CommitNoticeDue()) == []
