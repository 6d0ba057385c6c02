"""The sessions of clients, what came of their writes, and the time: the replicated state that is geraft's own.

A client opens a session through the log, numbers its writes, and sends a write again when no answer came. The table
knows which numbers were applied and with what answer, so a repeated write is not applied again and gets its first
answer (Raft dissertation 6.3). Every node makes the same table of the same log: nothing here depends on a clock, on
chance, or on a node's own settings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from geraft.core.entries import EntryBatch, EntryKind, StateHash
from geraft.errors import GeraftError, ProposalDropped, Refused, Rejected, SessionExpired
from geraft.feeds.marks import FeedMarks
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.applied_time import AppliedTime
from geraft.replicated.encoding import BadRecord, decode_session_write, decode_state_hash, encode_state_hash
from geraft.rights import AccessRules, changed, decode_rules, encode_rules

ANSWER_BYTES = 64
SESSION_BYTES = 128
"""What an answer and a session count for in the table, beside the replies."""
NOT_APPLIED_MAX = 10_000
"""So many writes that the app was not given are remembered, for those who read them in the log."""


class Limits(NamedTuple):
    """As in Config; a leader writes its own into the entry that opens a session."""

    sessions_max: int = 1000
    writes_max: int = 1000
    answer_bytes_max: int = 1024 * 1024
    table_bytes_max: int = 8 * 1024 * 1024


class Answer(NamedTuple):
    """What came of a write, an opening or a closing. index: of the entry that was applied.

    reply: the app's, None if it is no longer kept, or was none; for an opening, an OpenSessionRep.
    refusal: the sentence with which the app refused.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    reply: bytes | None = b""
    refusal: str | None = None

    @property
    def size_bytes(self) -> int:
        return len(self.reply or b"") + len((self.refusal or "").encode())


def opening(limits: Limits, name: int = 0) -> bytes:
    """The command that opens a session.

    name: a random number that the leader draws for this entry. An index would come back after a recovery, and a name
    of the client's choice with each attempt to open: then a late attempt could begin a session anew that had expired,
    and apply its writes again. 0: the index of the entry, for a log that nobody ever recovers.
    """
    return pb.SessionCommand(session=name, limits=pb.SessionLimits(**limits._asdict())).SerializeToString()


def closing(session: int) -> bytes:
    """The command that closes it. The one that has the app apply another is records.encode_session_write."""
    return pb.SessionCommand(session=session).SerializeToString()


def expiring_all(generation: int = 0) -> bytes:
    """The command that ends every session: another cluster begins here, which owes nobody an answer of the old one.

    generation: as in AppliedTime.begin_generation; 0 for the one that there is.
    """
    return pb.SessionCommand(expire_all=True, generation=generation).SerializeToString()


def made_anew(time: pb.AppliedTime, before: bytes = b"") -> bytes:
    """The encoded table with which a cluster begins that is made of a backup. time: of the backup. before: the table in
    it, of which the rules for clients go on: nobody may do more because a cluster was restored."""
    beginning = pb.AppliedTime(
        elapsed_us=time.elapsed_us, wall_us=time.wall_us, generation=time.generation, begins=True
    )
    return pb.SessionTable(time=beginning, access=pb.SessionTable.FromString(before).access).SerializeToString()


def marking(mark: bytes) -> bytes:
    """The command that says how far the consumer of a feed is. mark: an encoded FeedMark."""
    return pb.SessionCommand(feed=pb.FeedMark.FromString(mark)).SerializeToString()


def recording(act: bytes) -> bytes:
    """The command that says what an admin did, and has it done if it was to give a rule. act: an encoded AdminAct."""
    return pb.SessionCommand(act=pb.AdminAct.FromString(act)).SerializeToString()


def act_in(command: bytes) -> bytes | None:
    """The encoded AdminAct, if the command is one."""
    record = pb.SessionCommand.FromString(command)
    return record.act.SerializeToString() if record.HasField("act") else None


class _Session:
    """answers: by number, of the writes from answered_below on that were applied, in the order of the log."""

    __slots__ = ("answer_bytes", "answer_bytes_max", "answered_below", "answers", "used_index", "writes_max")

    def __init__(self, used_index: int, writes_max: int, answer_bytes_max: int) -> None:
        self.used_index = used_index
        self.writes_max = writes_max
        self.answer_bytes_max = answer_bytes_max
        self.answered_below = 1
        self.answer_bytes = 0
        self.answers: dict[int, Answer] = {}

    @property
    def writes(self) -> int:
        """How many of its writes were applied, as far as its client tells."""
        return self.answered_below - 1 + len(self.answers)

    def forget_below(self, number: int) -> None:
        answers = self.answers
        steps = number - self.answered_below
        self.answered_below = number
        # Most often the next number only; a client may also name one far away.
        gone = range(number - steps, number) if steps <= len(answers) else [old for old in answers if old < number]
        for old in gone:
            answer = answers.pop(old, None)
            if answer is not None:
                self.answer_bytes -= answer.size_bytes

    def keep(self, number: int, answer: Answer) -> None:
        """Remember it; what it says only as far as there is room."""
        size_bytes = answer.size_bytes
        if self.answer_bytes + size_bytes > self.answer_bytes_max:
            answer = Answer(answer.index, None)
        else:
            self.answer_bytes += size_bytes
        self.answers[number] = answer

    def forget_replies(self, bytes_max: int) -> None:
        """Keep so much of them, the newest. The writes stay known."""
        for number, answer in self.answers.items():
            if self.answer_bytes <= bytes_max:
                return
            if answer.size_bytes:
                self.answer_bytes -= answer.size_bytes
                self.answers[number] = Answer(answer.index, None)


class SessionTable:
    """All open sessions after some entry of the log, and the time of that. For one thread at a time.

    A session expires when another one is opened while as many are open as that one's entry allows, or when all of them
    have too many unacknowledged writes. Which ones expire depends on the log alone and never on a reply: who folds the
    log knows none.
    """

    def __init__(self) -> None:
        self._sessions: dict[int, _Session] = {}
        self._bytes_max = Limits().table_bytes_max
        self._answers = 0  # of all sessions
        self._reply_bytes = 0
        self._changed: set[int] | None = None  # sessions, since changes() was called last; None if nobody wants to know
        self.time = AppliedTime()
        self.feeds = FeedMarks()
        self.access: AccessRules | None = None
        """What clients may do with keys; None if nobody has a rule. Any thread."""
        self.state_hashes: tuple[StateHash, ...] = ()
        """What was made of the app's state at the last checks: of this node, or of whose snapshot it has become."""
        self._not_applied: dict[int, None] = {}
        """Ascending. Repeats are rare, so this holds what a log of millions of writes has of them."""
        self._passed_over = 0  # grows with each of them
        self._told: tuple[Any, ...] = ()  # what changes() has told of feeds, of these, and of rules

    def __len__(self) -> int:
        return len(self._sessions)

    def apply(
        self, index: int, encoded: bytes, write: Callable[[bytes, int], bytes | GeraftError]
    ) -> Answer | GeraftError:
        """Take the command at index, calling write(command, index) if it is one for the app and was not applied before.

        Gives the answer, or the error if it is not taken, which is then the same on every node. `write` gives the
        reply, or the error that stands for it. Whatever it raises comes out, and then the command is not taken.
        """
        apart = decode_session_write(encoded)
        if apart is None:
            return self._take_other(index, pb.SessionCommand.FromString(encoded))
        id, number, answered_below, command = apart
        session = self._sessions.get(id)
        if session is None:
            self._pass_over(index)
            return SessionExpired(f"session {id} has expired: this attempt of its write {number} is not applied")
        session.used_index = index
        if self._changed is not None:
            self._changed.add(id)
        if answered_below > session.answered_below:
            self._count(session, -1)
            session.forget_below(answered_below)
            self._count(session, 1)
        known = session.answers.get(number)
        if known is not None:
            self._pass_over(index)
            return known
        ahead = number - session.answered_below
        if ahead < 0:
            self._pass_over(index)
            return Rejected(f"write {number} of session {id} was sent again after its answer was acknowledged")
        if ahead >= session.writes_max:
            self._pass_over(index)
            return ProposalDropped(
                f"more than {session.writes_max} writes of session {id} wait for their answers: slow down, or raise"
                " session_writes_max"
            )
        reply = write(command, index)
        if isinstance(reply, bytes):
            answer = Answer(index, reply)
        else:
            answer = Answer(index, None, str(reply) if isinstance(reply, Refused) else None)
        self._count(session, -1)
        session.keep(number, answer)
        self._count(session, 1)
        self._make_room()
        return answer

    def _pass_over(self, index: int) -> None:
        """The app is not given the write at index."""
        self._not_applied[index] = None
        self._passed_over += 1
        if len(self._not_applied) > NOT_APPLIED_MAX:
            del self._not_applied[next(iter(self._not_applied))]

    def was_applied(self, index: int) -> bool:
        """Whether the app was given the write of a session at index, which the table has seen. Any thread."""
        return index not in self._not_applied

    @property
    def _records_bytes(self) -> int:
        """What the table takes without the replies."""
        return self._answers * ANSWER_BYTES + len(self._sessions) * SESSION_BYTES

    def _count(self, session: _Session, sign: int) -> None:
        """Put the session into the sums, or take it out with a sign of -1."""
        self._answers += sign * len(session.answers)
        self._reply_bytes += sign * session.answer_bytes

    def _expire(self, name: int) -> None:
        session = self._sessions.pop(name, None)
        if session is not None:
            self._count(session, -1)
            if self._changed is not None:
                self._changed.add(name)

    def _make_room(self) -> None:
        """Who takes the most gives first: sessions with very many unacknowledged writes expire, then replies go."""
        sessions = self._sessions
        while self._records_bytes > self._bytes_max // 2 and sessions:
            self._expire(max(sessions, key=lambda name: (len(sessions[name].answers), -sessions[name].used_index)))
        while self._reply_bytes + self._records_bytes > self._bytes_max and self._reply_bytes:
            name, largest = max(sessions.items(), key=lambda item: (item[1].answer_bytes, -item[1].used_index))
            if self._changed is not None:
                self._changed.add(name)
            self._count(largest, -1)
            largest.forget_replies(largest.answer_bytes // 2)
            self._count(largest, 1)

    def _expire_for_another(self) -> None:
        """Let the one go that was used longest ago, but never those who write for those who only open sessions.

        Sessions that wrote nothing, one write and more are three groups. The first of them that has more than a quarter
        of the places gives one up.
        """
        groups: tuple[list[int], ...] = ([], [], [])
        for name, session in self._sessions.items():
            groups[min(session.writes, 2)].append(name)
        group = next(group for group in groups if 4 * len(group) > len(self._sessions))
        self._expire(min(group, key=lambda name: self._sessions[name].used_index))

    def _take_other(self, index: int, record: pb.SessionCommand) -> Answer | GeraftError:
        """Whatever is no write."""
        sessions, limits = self._sessions, record.limits
        if record.HasField("feed"):
            mark = self.feeds.take(record.feed)
            return mark if isinstance(mark, GeraftError) else Answer(index, mark.SerializeToString())
        if record.HasField("act"):
            if record.act.HasField("access"):
                rules = changed(self.access, record.act.access)
                if isinstance(rules, GeraftError):
                    return rules
                self.access = rules
            return Answer(index)
        if record.expire_all:
            self.feeds.clear()
            for name in list(sessions):
                self._expire(name)
            if record.generation:
                self.time.begin_generation(record.generation)
            return Answer(index)
        if not record.HasField("limits"):
            self._expire(record.session)
            return Answer(index)
        name = record.session or index
        if name in sessions:
            return ProposalDropped(f"another session has the name {name}: open it again, under another one")
        self._bytes_max = limits.table_bytes_max or Limits().table_bytes_max
        while sessions and len(sessions) >= limits.sessions_max:
            self._expire_for_another()
        sessions[name] = _Session(index, max(limits.writes_max, 1), limits.answer_bytes_max)
        if self._changed is not None:
            self._changed.add(name)
        self._make_room()
        return Answer(index, pb.OpenSessionRep(session=name, index=index).SerializeToString())

    def encode(self) -> bytes:
        """The table for a snapshot: equal tables give equal bytes."""
        sessions = (self._encoded_session(id) for id in sorted(self._sessions))
        return b"".join(
            (
                self._encoded_time(),
                self._encoded_feeds(),
                self._encoded_not_applied(),
                self._encoded_access(),
                *sessions,
            )
        )

    def note_changes(self) -> None:
        """Remember from now on what changes() is to give, first of all everything there is."""
        self._changed = set(self._sessions)
        self._told = ()

    def changes(self) -> dict[str, bytes | None]:
        """What has changed since the last call, as parts by name; None for one that is gone.

        For who keeps the table where it can be changed in place, and has called note_changes before the table was first
        used. The parts, in any order, are joined to what decode takes.
        """
        changed = self._changed
        assert changed is not None, "who was not noted when he went would come back"
        parts: dict[str, bytes | None] = {"": self._encoded_time()}
        told = self.feeds.changes, self._passed_over, self.access
        before = self._told or (None, None, "")
        if told[0] != before[0]:
            parts["feeds"] = self._encoded_feeds()
        if told[1] != before[1]:
            parts["not applied"] = self._encoded_not_applied()
        if told[2] is not before[2]:
            parts["access"] = self._encoded_access()
        for id in sorted(changed):
            parts[str(id)] = self._encoded_session(id) if id in self._sessions else None
        self._changed, self._told = set(), told
        return parts

    # Parts of an encoded table: protobuf reads several, one behind the other, as one message with all that they hold.

    def _encoded_time(self) -> bytes:
        hashes = map(encode_state_hash, self.state_hashes)
        return pb.SessionTable(
            bytes_max=self._bytes_max, time=self.time.encode(), state_hashes=hashes
        ).SerializeToString()

    def _encoded_feeds(self) -> bytes:
        return pb.SessionTable(feeds=self.feeds.records).SerializeToString(deterministic=True)

    def _encoded_not_applied(self) -> bytes:
        return pb.SessionTable(not_applied=self._not_applied).SerializeToString()

    def _encoded_access(self) -> bytes:
        return pb.SessionTable(access=encode_rules(self.access)).SerializeToString()

    def _encoded_session(self, id: int) -> bytes:
        session = self._sessions[id]
        record = pb.Session(
            id=id,
            used_index=session.used_index,
            answered_below=session.answered_below,
            writes_max=session.writes_max,
            answer_bytes_max=session.answer_bytes_max,
        )
        for number, answer in session.answers.items():
            record.answers.add(number=number, index=answer.index, reply=answer.reply, refusal=answer.refusal)
        return pb.SessionTable(sessions=[record]).SerializeToString()

    @classmethod
    def decode(cls, encoded: bytes) -> SessionTable:
        """The table again; no bytes are the empty one. Raises BadRecord."""
        table = cls()
        try:
            record = pb.SessionTable.FromString(encoded)
        except DecodeError as error:
            raise BadRecord(f"not a table of sessions: {error}") from None
        table._bytes_max = record.bytes_max or table._bytes_max
        table.time = AppliedTime.decode(record.time)
        table.feeds = FeedMarks(record.feeds)
        table.access = decode_rules(record.access)
        table._not_applied = dict.fromkeys(record.not_applied)
        table.state_hashes = tuple(map(decode_state_hash, record.state_hashes))
        for one in record.sessions:
            session = _Session(one.used_index, one.writes_max, one.answer_bytes_max)
            session.answered_below = one.answered_below
            for answer in one.answers:
                reply = answer.reply if answer.HasField("reply") else None
                refusal = answer.refusal if answer.HasField("refusal") else None
                known = session.answers[answer.number] = Answer(answer.index, reply, refusal)
                session.answer_bytes += known.size_bytes
            table._sessions[one.id] = session
            table._count(session, 1)
        return table


def commands_applied(table: SessionTable, batches: Iterable[EntryBatch]) -> list[bytes]:
    """What the app is given of the batches, which follow the table's index: no repeated write, and none of ours.

    The table goes on with them, but knows no replies: it serves to go on filtering, not to answer.
    """
    applied: list[bytes] = []

    def write(command: bytes, index: int) -> bytes:
        applied.append(command)
        return b""

    for batch in batches:
        if batch.kind is EntryKind.COMMAND:
            applied += batch.commands
        elif batch.kind is EntryKind.SESSION:
            for index, command in enumerate(batch.commands, batch.first_index):
                table.apply(index, command, write)
    return applied
