"""Helpers that create servers, entries and messages for the tests of the core.

The server under test is "1" of the voters "1", "2" and "3". Messages come from "2" by default. The store of a server is
"s" + its id.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Any

from geraft.core.effects import Effect, Persist, Role, Send
from geraft.core.election import start_pre_vote
from geraft.core.entries import Ballot, EntryBatch, EntryId, EntryKind, EntryTime
from geraft.core.events import Event, Persisted, Tick
from geraft.core.invariants import check_server
from geraft.core.log import Log
from geraft.core.membership import Configuration, Member
from geraft.core.messages import AppendEntriesReply, Heartbeat, RequestVoteReply
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot


def members(ids: str) -> tuple[Member, ...]:
    return tuple(Member(id, f"{id}.test:1", f"s{id}") for id in ids)


def configuration(voters: str = "123", learners: str = "", outgoing: str = "") -> Configuration:
    return Configuration(voters=members(voters), learners=members(learners), outgoing=members(outgoing))


def batch(term: int, first_index: int, *commands: bytes, elapsed_us: int = 0) -> EntryBatch:
    """Commands, by default one, at first_index and after."""
    kind, time = EntryKind.COMMAND, EntryTime(elapsed_us)
    return EntryBatch(term=term, first_index=first_index, kind=kind, commands=commands or (b"x",), time=time)


def noop(term: int, index: int, *, elapsed_us: int = 0) -> EntryBatch:
    time = EntryTime(elapsed_us)
    return EntryBatch(term=term, first_index=index, kind=EntryKind.NOOP, commands=(b"",), time=time)


def configuration_batch(term: int, index: int, value: Configuration) -> EntryBatch:
    return EntryBatch(term=term, first_index=index, kind=EntryKind.CONFIGURATION, commands=(b"",), configuration=value)


def log_of(terms: Sequence[int] = (), first: Configuration | None = None) -> Log:
    """Entry 1 is the configuration, of term 1; terms are those of the entries after it."""
    log = Log()
    log.append(configuration_batch(1, 1, first or configuration()))
    for term in terms:
        log.append(batch(term, log.last_entry.index + 1))
    return log


def written(term: int, voted_for: str = "", **settings: Any) -> Ballot:
    """The ballot as a server with these settings writes it, with the longest lease that it may grant."""
    return Ballot(term, voted_for, Settings(**settings).election_timeout_seconds if term else 0.0)


def make_raft(
    terms: Sequence[int] = (),
    ballot: Ballot = Ballot(2),  # noqa: B008  # a NamedTuple never changes
    *,
    now: float = 100.0,
    log: Log | None = None,
    snapshot: Snapshot | None = None,
    **settings: Any,
) -> Raft:
    """A follower that knows no leader, and has been up for so long that it has no lease to respect."""
    raft = Raft(
        id="1",
        store_id="s1",
        ballot=ballot if ballot.silent_seconds else written(*ballot[:2], **settings),
        log=log or log_of(terms),
        settings=Settings(**settings),
        rng=random.Random(1),
        now_seconds=now - 50,
        snapshots=[snapshot] if snapshot is not None else [],
    )
    raft.now = now
    raft.watch.detector.restart(now)
    return raft


def step(raft: Raft, event: Event) -> list[Effect]:
    """Step, and check the invariants of a server."""
    effects = raft.step(event)
    check_server(raft)
    return effects


def write(raft: Raft, effects: Sequence[Effect]) -> list[Effect]:
    """Let the disk finish every Persist among the effects. Return the effects of that."""
    after: list[Effect] = []
    for effect in effects:
        if isinstance(effect, Persist):
            last_entry = effect.batches[-1].last_entry if effect.batches else None
            after += step(raft, Persisted(sequence=effect.sequence, last_entry=last_entry, ballot=effect.ballot))
    return after


def from_peer[E](kind: type[E], sender: str = "2", **fields: Any) -> E:
    if kind is Heartbeat:
        fields.setdefault("lease_seconds", math.inf)  # asks for the longest lease
    return kind(sender=sender, sender_store=f"s{sender}", **fields)  # type: ignore[call-arg]


def ours[E](kind: type[E], **fields: Any) -> E:
    return from_peer(kind, "1", **fields)


def only[E](effects: Sequence[Effect], kind: type[E]) -> list[E]:
    return [effect for effect in effects if isinstance(effect, kind)]


def sent[E](effects: Sequence[Effect], kind: type[E], to: str = "") -> list[E]:
    """Return the messages of that kind that are sent at once."""
    return [
        effect.message
        for effect in effects
        if isinstance(effect, Send) and isinstance(effect.message, kind) and to in ("", effect.to)
    ]


def make_candidate(terms: Sequence[int] = (), **settings: Any) -> Raft:
    """A candidate of term 3 whose own vote is durable."""
    raft = make_raft(terms, **settings)
    start_pre_vote(raft)
    effects = step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True))
    write(raft, effects)
    assert (raft.role, raft.term) == (Role.CANDIDATE, 3)
    return raft


def make_leader(terms: Sequence[int] = (), *, matched: str = "23", **settings: Any) -> Raft:
    """The leader of term 3. Its no-op is durable on itself and on those of `matched`, so it is committed."""
    raft = make_candidate(terms, **settings)
    write(raft, step(raft, from_peer(RequestVoteReply, term=3, granted=True)))
    assert raft.role is Role.LEADER
    before = raft.leadership.noop_index - 1
    for peer in matched:
        acknowledge(raft, before, peer)  # the probe
        acknowledge(raft, raft.leadership.noop_index, peer)
    return raft


def acknowledge(raft: Raft, match_index: int, peer: str = "2") -> list[Effect]:
    return step(raft, from_peer(AppendEntriesReply, peer, term=raft.term, match_index=match_index))


def reject(raft: Raft, rejected: EntryId, hint: EntryId, peer: str = "2") -> list[Effect]:
    """Reject `rejected`, in reply to the latest append."""
    attempt = raft.leadership.progress[peer].attempt
    reply = from_peer(
        AppendEntriesReply, peer, term=raft.term, match_index=0, rejected=rejected, hint=hint, attempt=attempt
    )
    return step(raft, reply)


def pass_time(raft: Raft, seconds: float, step_seconds: float = 0.05) -> list[Effect]:
    effects: list[Effect] = []
    for _ in range(round(seconds / step_seconds)):
        effects += step(raft, Tick(now_seconds=raft.now + step_seconds))
    return effects
