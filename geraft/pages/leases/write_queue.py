"""WriteQueue: the writers of one database in the order of their arrival, on the leader.

The first writer gets the lease once a quorum has confirmed the leader, as for a read, and all earlier commits are
durable and accepted. Its place ends when its commit is appended. If that commit is the next entry to be applied, the
leader can foresee its result, and passes the lease on as soon as the entry is committed. Otherwise it applies the entry
first.

A writer that overlaps does not wait for earlier commits. While such writers wait, the leader holds their commits back
until its next tick, so that they share one message and one sync.

Writers that overlap and follow each other on one machine get the answer NEXT in advance. Their node then passes the
lease on without a round trip to the leader (local_writers.py).

A lease may also be in the log (pages/app.py): that of a database's first transaction, or of a large one. Its
ACQUIRE command takes its turn in this queue before it is appended, and no lease is granted here until it has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile

from geraft.calls.requests import Call, CallKind, RemoteCall, RemoteCaller
from geraft.errors import ProposalDropped
from geraft.pages.commands import LEASE_SECONDS, Commit, Kind, Request, decode_commit, encode_request
from geraft.pages.leases.recent_commits import RecentCommits
from geraft.pages.state import DatabaseState, Head
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.node_view import LoopView
from geraft.threads.waiters import fail, finish

RECONNECT_SECONDS = 0.5
"""How long a place is kept after the connection of its last request has ended, as when its node changes process."""
UNWRITTEN_COMMITS = 2
"""How many of the commits that a node has applied are still sent with a grant, as it may not have written them yet."""


@dataclass(eq=False, slots=True)
class Place:
    """A writer's place in the queue. All times are those of the node's clock.

    since: when the writer began to wait. until: when the place expires, unless it is renewed.
    answer_at: when the writer is to get the answer WAITING.
    calls: the writer's unanswered call, if any.
    is_confirmed: whether a quorum has confirmed this leader since the writer began to wait.
    holds: whether the writer may be in its transaction. is_granted: whether that is so by an answer of this queue.
    """

    request: pb.LeaseReq
    since: float
    until: float = 0.0
    answer_at: float = 0.0
    caller: RemoteCaller | None = None
    calls: list[Call] = field(default_factory=list)
    is_confirmed: bool = False
    holds: bool = False
    is_granted: bool = False

    def answer(self, reply: pb.LeaseRep) -> None:
        finish([self.calls.pop()], [reply.SerializeToString()])

    def drop_call(self, reason: str) -> None:
        if self.calls:
            fail([self.calls.pop()], ProposalDropped(reason))


class WriteQueue:
    """The queue of one database during one term. For the node loop only.

    state: a function that returns the database's applied state, which the applier may be changing.
    """

    def __init__(self, loop: LoopView, state: Callable[[], DatabaseState]) -> None:
        self._raft = loop.raft
        self._waiting = loop.held_calls
        self._propose = loop.submit
        self._state = state
        self.places: dict[bytes, Place] = {}
        self._commits = RecentCommits()
        self._held: list[Call] = []
        """The commits that have ended their leases, and are not appended yet."""
        self._ended: dict[bytes, float] = {}
        """The tokens of the leases that have ended lately, with the times. A late renewal must not revive them."""
        self._opaque_index = 0
        """The last appended entry whose effect on the database is known only once it is applied."""
        self._foreseen = Head()
        """The version that the last foreseen commit makes. It is durable once its entry is committed."""
        self._holder = b"", 0.0
        """The token of the last holder, and the time since when it has held the lease."""

    @property
    def awaits_app(self) -> bool:
        """Whether the first writer may be waiting until an entry is applied."""
        return any(place.calls for place in islice(self.places.values(), 1))

    @property
    def is_empty(self) -> bool:
        return not (self.places or self._ended or self._commits or self._opaque_index > self._raft.last_applied)

    # Requests

    def enter(self, request: pb.LeaseReq, call: Call, now: float) -> Place:
        """Return the writer's place, in which its call now waits."""
        place = self._place_of(request, call, now)
        place.drop_call("the writer has asked again")
        place.is_confirmed &= not place.request.is_spare  # the transaction has begun only now
        place.request, place.answer_at = request, now + request.patience_seconds
        place.calls.append(call)
        waiting = [one.request for one in self.places.values() if not one.holds]
        for spare in [one for one in waiting if one.is_spare and len(waiting) > 1]:  # it would overtake the others
            self.leave(spare.token)
        return place

    def renew(self, request: pb.LeaseReq, call: Call, now: float) -> bool:
        """Extend a lease, or take over one that is unknown here if no other writer has one. Return whether it holds."""
        if not self._holds(request.token):
            if request.token in self._ended or self.is_held_by_other(request.token) or self._state().writers:
                return False
            self._place_of(request, call, now).holds = True
            self._sort()
        self._place_of(request, call, now).request.is_spare = request.is_spare
        return True

    def _place_of(self, request: pb.LeaseReq, call: Call, now: float) -> Place:
        place = self.places.get(request.token)
        if place is None:
            last = next(reversed(self.places.values()), None)
            since = min(now - request.waited_seconds, self._ended.get(request.token, now))
            place = self.places[request.token] = Place(request, since)
            self._waiting[id(place)] = place.calls
            if last is not None and last.since > place.since:  # it has asked before, perhaps an earlier leader
                self._sort()
        place.until, place.caller = now + LEASE_SECONDS, call.caller
        return place

    def _sort(self) -> None:
        self.places = dict(
            sorted(self.places.items(), key=lambda item: (0, 0.0) if item[1].holds else (1, item[1].since))
        )

    def end(self, token: bytes, now: float) -> None:
        """Remove the place of a writer whose transaction has ended."""
        self._ended.setdefault(token, now)
        self.leave(token)

    def leave(self, token: bytes) -> None:
        if (place := self.places.pop(token, None)) is not None:
            place.drop_call("the writer has lost its place in the queue")
            del self._waiting[id(place)]

    def _holds(self, token: bytes) -> bool:
        return token in self.places and self.places[token].holds

    def is_held_by_other(self, token: bytes) -> bool:
        """Return whether another writer holds the lease, and this one has none, neither here nor in the log."""
        return not self.has_lease(token) and any(place.holds for place in self.places.values())

    def has_lease(self, token: bytes) -> bool:
        return self._holds(token) or token in self._state().writers

    def longest_wait_seconds(self, now: float) -> float:
        """Return how long the first writer behind the holder has waited; 0 if there is none."""
        places = [place for place in self.places.values() if not place.request.is_spare]
        waiting = places if self._state().writers else places[1:]
        return max((now - place.since for place in waiting), default=0.0)

    # The log

    def hold(self, token: bytes, commit: Call, now: float, bytes_max: int) -> bool:
        """Hold the commit of the first writer back if two more are soon to follow. Return whether it is held."""
        first = list(islice(self.places.values(), 3))
        is_busy = len(first) == 3 and all(place.request.overlaps for place in first)
        size_bytes = sum(len(call.message) for call in (*self._held, commit))
        if not is_busy or first[0].request.token != token or not first[0].holds or size_bytes > bytes_max // 4:
            return False
        self._held.append(commit)
        self._waiting[id(self)] = self._held
        self.end(token, now)
        return True

    def take_held(self) -> list[Call]:
        held, self._held = self._held, []
        self._waiting.pop(id(self), None)
        return held

    def appended(self, request: Request, command: bytes, entry_index: int, now: float, bytes_max: int) -> None:
        """Note a command of this database that the leader has appended."""
        if request.kind is Kind.COMMIT and len(command) <= bytes_max:
            self._commits.add(entry_index, now, decode_commit(command))
        elif request.kind in (Kind.COMMIT, Kind.ACQUIRE):
            self._opaque_index = entry_index
        if request.kind is Kind.ACQUIRE:
            self.leave(request.token)
        elif request.kind is not Kind.RENEW:
            self.end(request.token, now)

    def foresee(self, commit: Commit, entry_index: int) -> None:
        """Note the result of an appended commit. It must be the next command that the app applies."""
        if self._state().is_sure_to_accept(commit):
            self._foreseen = Head(commit.base_version + 1, commit.token, entry_index, commit.page_count)

    # Answers

    def grant(self, now: float, bytes_max: int) -> None:
        """Answer the writers whose turn it is. bytes_max: the limit for the commits in an answer."""
        before: Place | None = None
        for place in self.places.values():
            if place.calls and before is None:
                self._grant_first(place, bytes_max)
            elif place.calls and before is not None and _may_follow(place, before, now):
                place.holds = place.is_granted = True
                place.answer(self._reply(pb.LEASE_PLACE_NEXT, now, after=before.request.token))
            if place.holds and before is None and self._holder[0] != place.request.token:
                self._holder = place.request.token, now
            if not place.is_granted:
                break
            before = place

    def _grant_first(self, place: Place, bytes_max: int) -> None:
        if place.calls[0].kind is not CallKind.LEASE:
            place.holds = True
            self._propose(place.calls.pop())
            return
        applied_index, state = self._raft.last_applied, self._state()  # the state is at least as new as the index
        if not place.is_confirmed or applied_index < self._opaque_index or state.writers:
            return
        head = state.head  # after the writers, as the applier changes the head first
        if head.entry_index < self._foreseen.entry_index <= self._raft.commit_index:
            head = self._foreseen
        pending = self._commits.following(head, applied_index) + [call.message for call in self._held]
        bytes_max -= sum(map(len, pending))
        if pending and not (place.request.overlaps and bytes_max >= 0):
            return
        commits = self._commits.leading_to(head, self._version_at(place.request), bytes_max) + pending
        place.holds = place.is_granted = True
        reply = pb.LeaseRep(place=pb.LEASE_PLACE_HOLDER, version=head.version, entry_index=head.entry_index)
        reply.commits.extend(commits)
        reply.is_alone = len(self.places) == 1
        reply.term_began_us = self._raft.term_began_us()
        place.answer(reply)

    def _version_at(self, request: pb.LeaseReq) -> int:
        """Return the version that the machine of a waiting writer can be expected to have by now.

        The last request from that machine shows it. The writer's own request is older by one commit for each writer
        that was before it.
        """
        last = next(place.request for place in reversed(self.places.values()) if place.request.node == request.node)
        return max(request.version, last.version - UNWRITTEN_COMMITS)

    def answer_if_due(self, place: Place, now: float) -> None:
        """Answer a writer whose patience is over, if another writer is the reason for its wait."""
        if not place.calls or now < min(place.answer_at, place.calls[0].deadline):
            return
        first = next(one for one in self.places.values() if one is place or not one.request.is_spare)
        is_behind = first is not place or self._state().writers
        if now < place.answer_at or not is_behind:
            if now >= place.calls[0].deadline:
                place.drop_call("the write lease was not granted in time")
        elif place.calls[0].kind is CallKind.LEASE:
            place.answer(self._reply(pb.LEASE_PLACE_WAITING, now))
        else:
            release = encode_request(Kind.RELEASE, place.request.database, place.request.token)
            self._propose(instead_of(place.calls.pop(), release))

    def _reply(self, place: pb.LeasePlace.ValueType, now: float, after: bytes = b"") -> pb.LeaseRep:
        state = self._state()
        logged = state.writers.get(state.holder or b"")
        return pb.LeaseRep(
            place=place,
            version=state.head.version,
            entry_index=state.head.entry_index,
            holder=logged.description if logged else next(iter(self.places.values())).request.description,
            held_seconds=now - self._holder[1] if self._holder[0] else 0.0,
            after=after,
        )

    def tick(self, now: float) -> None:
        """End the places that have expired, and answer the writers whose patience is over."""
        self._commits.drop_old(self._raft.last_applied, now)
        for token in list(takewhile(lambda token: self._ended[token] < now - LEASE_SECONDS, self._ended)):
            del self._ended[token]
        for token, place in list(self.places.items()):
            if place.caller is not None and place.caller.gone:
                place.until = min(place.until, now + RECONNECT_SECONDS)
            if now > place.until:
                self.leave(token)
            else:
                self.answer_if_due(place, now)


def _may_follow(place: Place, before: Place, now: float) -> bool:
    """Return whether the writer's node may give it the lease as soon as the writer before it has ended."""
    request = place.request
    is_beside = request.node and request.node == before.request.node
    return bool(request.overlaps and is_beside and place.is_confirmed and now < place.answer_at)


def instead_of(call: Call, command: bytes) -> Call:
    """Return a write of another command under the call's number in its session, which answers the call.

    If an earlier attempt of the call was applied, the session returns the answer of that attempt.
    """

    def answered(calls: Sequence[RemoteCall]) -> None:
        if calls[0].error is not None:
            fail([call], calls[0].error)
        else:
            finish([call], [calls[0].value])

    return RemoteCall(
        call.kind, command, deadline=call.deadline, number=0, sink=answered, session=call.session, forwarded=True
    )
