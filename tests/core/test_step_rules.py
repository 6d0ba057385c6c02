"""Each step of the core is deterministic, persists before it sends, and leaves no call waiting (rules 1, 5, 10)."""

from __future__ import annotations

from core_servers import acknowledge, batch, from_peer, make_leader, make_raft, only, ours, pass_time, sent, step, write
from rule_helpers import following, replies_at_once_or_later, vote_request

from geraft.core.effects import (
    Committed,
    Persist,
    ProposalAccepted,
    ProposalsOutcomeUnknown,
    ReadRefused,
    RefusalReason,
    Role,
    TransferEnded,
)
from geraft.core.election import start_pre_vote
from geraft.core.entries import EntryId
from geraft.core.events import Event, Persisted, Propose, ReadRequested, TransferRequested
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    PeerMessage,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.core.raft import HANDLERS, IGNORED

# 1: one loop owns term, vote, role, log and commit --------------------------------------------------------------------


def test_rule_01_every_event_has_one_place_in_every_role() -> None:
    kinds = [*PeerMessage.__args__, *(kind for kind in Event.__args__ if kind not in PeerMessage.__args__)]
    assert len(kinds) == 49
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
