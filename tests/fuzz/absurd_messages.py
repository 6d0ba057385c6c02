"""One server that receives any message that the wire allows, from members and unknown servers, as the bytes of an input
say.

Each message is encoded and decoded as by a node's transport, so the core gets only messages that a node's core could
get. Numbers are those at which behaviour changes: the beginning, the commit index and the end of the log, and their
neighbours. Between messages time passes, the disk writes and the app applies, in any order. No assertion of geraft may
fail, and the invariants of a single server must hold after each step.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, TypeVar

from virtual_server import VirtualServer

from geraft.core.effects import (
    Apply,
    CompactLog,
    FetchSnapshot,
    InstallSnapshot,
    LoadEntries,
    Persist,
    RecordSnapshot,
    Role,
)
from geraft.core.entries import INDEX_MAX, NO_ENTRY, Ballot, EntryBatch, EntryId, EntryKind
from geraft.core.events import (
    Applied,
    ChangeMembership,
    Event,
    PeerConnected,
    PeerDisconnected,
    Propose,
    ReadRequested,
    SettingsChanged,
    SnapshotCreated,
    SnapshotFetched,
    SnapshotFetchFailed,
    Tick,
    TransferRequested,
)
from geraft.core.invariants import check_server
from geraft.core.membership import (
    AddServer,
    Configuration,
    DemoteServer,
    Member,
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
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import BadRecord, decode_snapshot, encode_snapshot
from geraft.testing.virtual import bootstrap_batch, configuration_of
from geraft.transport.protocol import wire

T = TypeVar("T")

PARSERS: dict[type[PeerMessage], tuple[Any, Callable[[Any], PeerMessage]]] = {
    AppendEntries: (pb.AppendEntryReq, wire.append_entries),
    OfferSnapshot: (pb.AppendEntryReq, wire.append_entries),
    AppendEntriesReply: (pb.AppendEntryRep, wire.append_entries_reply),
    Heartbeat: (pb.HeartbeatReq, wire.heartbeat),
    HeartbeatReply: (pb.HeartbeatRep, wire.heartbeat_reply),
    RequestVote: (pb.RequestVoteReq, wire.request_vote),
    RequestVoteReply: (pb.RequestVoteRep, wire.request_vote_reply),
    TimeoutNow: (pb.TimeoutNowReq, wire.timeout_now),
}
OTHERS = ("2", "2", "3", "4", "9")
"""Senders: members, a possible new member, and an unknown server."""


class NothingMore(Exception):
    """All bytes of the input are used."""


class Choices:
    """Choices determined by the bytes, one by one. Raises NothingMore at their end."""

    def __init__(self, data: bytes) -> None:
        self._bytes = iter(data)

    def pick(self, options: Sequence[T]) -> T:
        for byte in self._bytes:
            return options[byte % len(options)]
        raise NothingMore


class Patient:
    """Server 1 of three, with its disk, app and log readers."""

    def __init__(self, choices: Choices) -> None:
        self.choices = choices
        self.settings = Settings(trailing_entries=choices.pick((0, 2)), compact_bytes_max=choices.pick((1, 1 << 20)))
        ids = choices.pick(("123", "123", "1", "12"))
        first = bootstrap_batch(configuration_of({id: choices.pick((f"s{id}", "")) for id in ids}))
        self.server = VirtualServer("1", "s1", [first])
        if choices.pick((True, False)):
            self._write_log(first, cut_to=choices.pick((0, 1, 3, 6)))
        self.raft: Raft = self.server.start(self.settings, random.Random(1))
        self.applying: deque[int] = deque()
        self.loads: deque[LoadEntries] = deque()
        self.fetches: deque[FetchSnapshot] = deque()
        self.rounds = 0
        if choices.pick((True, False, False)):
            self._lead()

    def _write_log(self, first: EntryBatch, *, cut_to: int) -> None:
        """Write entries 2 to 7, of terms 2 and 3. Those up to cut_to exist only in a snapshot."""
        assert first.configuration is not None
        self.server.write(
            Ballot(4, "1" if len(first.configuration.voters) == 1 else ""),  # an only voter starts each term itself
            [
                EntryBatch(term=2, first_index=2, kind=EntryKind.COMMAND, commands=(b"x", b"x")),
                EntryBatch(term=3, first_index=4, kind=EntryKind.NOOP, commands=(b"",)),
                EntryBatch(term=3, first_index=5, kind=EntryKind.COMMAND, commands=(b"x", b"x")),
                EntryBatch(term=3, first_index=7, kind=EntryKind.COMMAND, commands=(b"x",)),
            ],
        )
        if cut_to:
            storage = self.server.storage
            storage.open()
            storage.record_snapshot(
                Snapshot(
                    last_entry=EntryId(1 if cut_to == 1 else 2 if cut_to == 3 else 3, cut_to),
                    configuration=first.configuration,
                    configuration_index=1,
                    size_bytes=1,
                    checksum=1,
                )
            )
            storage.compact(cut_to, 1 << 20)
            storage.close()

    def _lead(self) -> None:
        """Win an election with the votes of all other servers."""
        for _ in range(100):
            if self.raft.role is Role.LEADER:
                break
            self.tell(Tick(now_seconds=self.raft.now + 0.1))
            for pre_vote in (True, False):
                self.finish_writes()
                for id in sorted(self.raft.configuration.voter_ids - {"1"}):
                    term = self.raft.term + pre_vote
                    self.tell(
                        RequestVoteReply(sender=id, sender_store=f"s{id}", term=term, granted=True, pre_vote=pre_vote)
                    )
        assert self.raft.role is Role.LEADER

    def tell(self, event: Event) -> None:
        if isinstance(event, PeerMessage):
            sender, store = event.sender, event.sender_store
            if self.raft.refusal_of(sender, store) is not None:
                return
        effects = self.raft.step(event)
        check_server(self.raft)
        for effect in effects:
            match effect:
                case Persist() | RecordSnapshot() | CompactLog():
                    self.server.for_disk.append(effect)
                case Apply():
                    self.applying.append(effect.last_index)
                case InstallSnapshot():
                    self.applying.append(effect.snapshot.index)
                case LoadEntries():
                    self.loads.append(effect)
                case FetchSnapshot():
                    self.fetches.append(effect)

    # Events

    def live(self) -> None:
        """Take one step: a local event, or a message."""
        work = self.choices.pick((*[self.hear] * 6, self.pass_time, self.write, self.write, self.apply, self.be_asked))
        work()

    def pass_time(self) -> None:
        self.tell(Tick(now_seconds=self.raft.now + self.choices.pick((0.05, 0.1, 0.4, 2.0, -1.0))))

    def write(self) -> None:
        """The disk completes all pending writes, or the oldest one."""
        self.finish_writes(self.choices.pick((1, 100)))

    def finish_writes(self, count: int = 100) -> None:
        for _ in range(min(count, len(self.server.for_disk))):
            for event in self.server.write_next()[1]:
                self.tell(event)

    def apply(self) -> None:
        """The app, the log readers and a snapshot transfer complete their work."""
        while self.applying:
            self.tell(Applied(index=self.applying.popleft()))
        while self.loads:
            self.tell(self.server.load(self.loads.popleft()))
        while self.fetches:
            fetch = self.fetches.popleft()
            snapshot = self._snapshot(fetch.last_entry)
            if snapshot is None:
                self.tell(SnapshotFetchFailed(leader=fetch.leader, last_entry=fetch.last_entry))
            else:
                self.tell(SnapshotFetched(leader=fetch.leader, snapshot=snapshot))

    def be_asked(self) -> None:
        """A request from any caller, from the app or from a stream."""
        raft, pick = self.raft, self.choices.pick
        peer = pick(OTHERS)
        timeouts = Settings(election_timeout_seconds=pick((0.5, 4.0)), trailing_entries=pick((0, 2)))
        events: tuple[Event, ...] = (
            Propose(token=1, commands=(b"x",) * pick((1, 5))),
            ReadRequested(token=2, lease=pick((False, True))),
            TransferRequested(token=3, target=pick(("", "1", *OTHERS)), applied_index=self._index()),
            ChangeMembership(
                token=4,
                change=pick(
                    (
                        AddServer(id=peer, address=f"{peer}.test:1", learner=pick((False, True))),
                        RemoveServer(id=pick(("1", peer))),
                        PromoteServer(id=peer),
                        DemoteServer(id=pick(("1", peer))),
                        ReplaceMembers(voters=self._members(), learners=()),
                    )
                ),
                timeout_seconds=5.0,
            ),
            PeerConnected(peer=peer),
            PeerDisconnected(peer=peer),
            SettingsChanged(settings=replace(timeouts, heartbeat_interval_seconds=0.1)),
        )
        made = SnapshotCreated(index=raft.last_applied, size_bytes=1, checksum=1)
        self.tell(pick((*events, *((made,) * 3 if raft.last_applied else ()))))

    def hear(self) -> None:
        message = self._message()
        try:
            parser, parse = PARSERS[type(message)]
            self.tell(parse(parser.FromString(wire.encode(message, "c", "1"))))
        except wire.BadMessage, ValueError:
            pass  # the server rejects it before that

    # Messages

    def _message(self) -> PeerMessage:
        raft, pick = self.raft, self.choices.pick
        sender = raft.leader_id if raft.leader_id not in ("", "1") and pick((True, False)) else pick(OTHERS)
        kind = pick((AppendEntries, AppendEntries, AppendEntries, *PARSERS))
        term = raft.term if pick((True, True, False)) else self._term()
        forgot = pick((*[False] * 15, True))
        head: dict[str, Any] = {"sender": sender, "sender_store": f"s{sender}", "term": term, "lost_data": forgot}
        acknowledged = pick((None, None, AcknowledgedState("s1", self._entry(), pick((True, False)))))
        if kind is AppendEntries:
            prev = self._entry()
            return AppendEntries(
                **head,
                prev=prev,
                batches=tuple(self._batches(prev, term)),
                commit_index=self._index(),
                attempt=self._index(),
                acknowledged=acknowledged,
            )
        if kind is OfferSnapshot:
            return OfferSnapshot(**head, last_entry=self._entry(), acknowledged=acknowledged)
        if kind is AppendEntriesReply:
            rejected = pick((None, None, self._entry()))
            known = raft.progress_of(sender)
            attempt = known.attempt if known is not None and pick((True, False)) else self._index()
            return AppendEntriesReply(
                **head, match_index=self._index(), rejected=rejected, hint=self._entry(), attempt=attempt
            )
        if kind is Heartbeat:
            self.rounds += 1
            round = pick((self.rounds, 0, INDEX_MAX))
            return Heartbeat(**head, commit_index=self._index(), round=round, acknowledged=acknowledged)
        if kind is HeartbeatReply:
            known_round = raft.leadership.round if raft.leadership is not None else 0
            round = pick((known_round, known_round, 0, INDEX_MAX))
            silent_seconds = pick((0.0, 1.0, 1e300))
            lacks = pick((False, False, True))
            return HeartbeatReply(
                **head, round=round, last_applied=self._index(), silent_seconds=silent_seconds, lacks_acknowledged=lacks
            )
        if kind is RequestVote:
            flags = {"pre_vote": pick((False, True)), "forced": pick((False, True))}
            return RequestVote(**head, last_entry=self._entry(), **flags)
        if kind is RequestVoteReply:
            pre_vote = pick((False, True))
            head["term"] += pre_vote
            return RequestVoteReply(**head, granted=pick((True, False)), pre_vote=pre_vote, removed_at=self._index())
        return TimeoutNow(**head)

    def _term(self) -> int:
        term, last = self.raft.term, self.raft.log.last_entry.term
        return max(self.choices.pick((term + 1, term + 1, term + 2, term - 1, last, 1, term + 2**33, INDEX_MAX)), 1)

    def _index(self) -> int:
        raft = self.raft
        base, commit, last = raft.log.base.index, raft.commit_index, raft.log.last_entry.index
        places = (last, last, commit, base, last + 1, last - 1, commit + 1, commit - 1, base + 1, base - 1, last + 5)
        return max(self.choices.pick((*places, 0, 1, INDEX_MAX)), 0)

    def _entry(self) -> EntryId:
        """Return the id of an entry in the server's log, or one close to it."""
        index = self._index()
        if index == 0:
            return NO_ENTRY
        term = self.raft.log.term_at(index)
        return EntryId(self._term() if term is None or self.choices.pick((False, False, False, True)) else term, index)

    def _batches(self, prev: EntryId, term_max: int) -> Iterator[EntryBatch]:
        pick = self.choices.pick
        last = prev
        for _ in range(pick((0, 1, 1, 2, 3))):
            term = pick((max(last.term, 1), term_max, self.raft.log.base.term or 1))
            kind = pick((EntryKind.COMMAND, EntryKind.COMMAND, EntryKind.NOOP, EntryKind.CONFIGURATION))
            configuration = None
            commands: tuple[bytes, ...] = (b"",)
            if kind is EntryKind.CONFIGURATION:
                configuration = self._configuration()
            elif kind is EntryKind.COMMAND:
                commands = (b"x",) * pick((1, 2, 9))
            batch = EntryBatch(
                term=term, first_index=last.index + 1, kind=kind, commands=commands, configuration=configuration
            )
            yield batch
            last = batch.last_entry

    def _members(self) -> tuple[Member, ...]:
        pick = self.choices.pick
        ids = pick(("123", "12", "1", "23", "234", "9", "1234", ""))
        return tuple(Member(id, f"{id}.test:1", pick((f"s{id}", f"s{id}", "", "another"))) for id in ids)

    def _configuration(self) -> Configuration:
        pick = self.choices.pick
        return Configuration(
            voters=self._members(),
            learners=self._members() if pick((False, False, True)) else (),
            outgoing=self._members() if pick((False, False, True)) else (),
        )

    def _snapshot(self, last_entry: EntryId) -> Snapshot | None:
        """Return a snapshot as its leader describes it, or none."""
        if self.choices.pick((False, False, True)):
            return None
        snapshot = Snapshot(
            last_entry=last_entry,
            configuration=self._configuration(),
            configuration_index=min(max(self._index(), 1), last_entry.index),
            size_bytes=1,
            checksum=1,
        )
        try:
            return decode_snapshot(encode_snapshot(snapshot))
        except BadRecord:
            return None


def tell_absurd_things(data: bytes) -> None:
    choices = Choices(data)
    try:
        patient = Patient(choices)
        while True:
            patient.live()
    except NothingMore:
        pass


def absurd_examples() -> list[bytes]:
    return [random.Random(seed).randbytes(400) for seed in range(300)]
