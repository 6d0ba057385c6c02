"""Helpers that the tests of the core's safety rules share between topics (test_*_rules.py)."""

from __future__ import annotations

import dataclasses
from typing import Any

from core_servers import (
    acknowledge,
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

from geraft.core.effects import CompactLog, Effect, LeaderConfirmed, Persist, ReadConfirmed, Send
from geraft.core.election import start_pre_vote
from geraft.core.entries import Ballot, EntryId, StateCheck, StateHash
from geraft.core.events import (
    Applied,
    ChangeMembership,
    LogCompacted,
    ProcessHealth,
    ReadRequested,
    SettingsChanged,
    SnapshotRecorded,
    StateHashed,
)
from geraft.core.membership import Configuration, MembershipChange
from geraft.core.messages import (
    AcknowledgedState,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    RequestVote,
    RequestVoteReply,
)
from geraft.core.raft import Raft
from geraft.core.snapshots import Snapshot


def following(*terms: int) -> Raft:
    """A follower of 2 in term 3."""
    raft = make_raft(terms, Ballot(3))
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    return raft


def vote_request(term: int = 3, last_entry: EntryId = EntryId(2, 9), sender: str = "2", **fields: bool) -> RequestVote:
    return from_peer(RequestVote, sender, term=term, last_entry=last_entry, **fields)


def retune(raft: Raft, **changes: float) -> None:
    step(raft, SettingsChanged(settings=dataclasses.replace(raft.settings, **changes)))  # type: ignore[arg-type]


def has_lease(raft: Raft) -> bool:
    return bool(only(step(raft, ReadRequested(token=1, lease=True)), ReadConfirmed))


def replies_at_once_or_later(effects: list[object]) -> tuple[list[object], list[object]]:
    """Split the messages into those sent at once and those sent after the Persist."""
    at_once = [effect.message for effect in effects if isinstance(effect, Send)]
    later = [send.message for effect in effects if isinstance(effect, Persist) for send in effect.then]
    return at_once, later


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


def shape(value: Configuration) -> tuple[str, str, str]:
    """Ids of voters, learners, outgoing voters."""
    groups = (value.voters, value.learners, value.outgoing)
    return tuple("".join(member.id for member in group) for group in groups)  # type: ignore[return-value]


def receive_heartbeat(raft: Raft, round: int = 1, lease_seconds: float = 0.0) -> None:
    """2 leads term 3."""
    heartbeat = from_peer(Heartbeat, term=3, commit_index=0, round=round, lease_seconds=lease_seconds)
    step(raft, heartbeat)


def would_vote(raft: Raft) -> bool:
    effects = step(raft, vote_request(4, EntryId(3, 9), pre_vote=True))
    return sent(effects, RequestVoteReply)[0].granted


def heartbeat_with_acknowledged(
    entry: EntryId, store_id: str = "s1", *, counted: bool = True, commit_index: int = 0
) -> Heartbeat:
    """A heartbeat of the leader of term 3 that names what we have acknowledged."""
    acknowledged = AcknowledgedState(store_id, entry, counted)
    return from_peer(Heartbeat, term=3, commit_index=commit_index, round=2, acknowledged=acknowledged)


def answer_round(raft: Raft, peer: str = "2", **fields: Any) -> list[Effect]:
    """The peer answers the last round."""
    return step(raft, from_peer(HeartbeatReply, peer, term=raft.term, round=raft.leadership.round, **fields))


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
