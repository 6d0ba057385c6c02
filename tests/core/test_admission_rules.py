"""A server checks the sender and the term of each message, and invalid messages are harmless (rules 2, 11)."""

from __future__ import annotations

import dataclasses

import pytest
from core_servers import (
    batch,
    configuration,
    from_peer,
    make_candidate,
    make_leader,
    make_raft,
    only,
    pass_time,
    sent,
    step,
    write,
    written,
)
from rule_helpers import following, replies_at_once_or_later, vote_request

from geraft.core.effects import Alarm, Persist, ProposalsOutcomeUnknown, Role
from geraft.core.entries import INDEX_MAX, Ballot, EntryId
from geraft.core.events import Propose, ReadRequested
from geraft.core.log import Log
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    PeerMessage,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.core.raft import Raft
from geraft.core.snapshots import Snapshot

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
