"""The session table: client sessions, and the answers to their writes.

A client opens a session through the log, numbers its writes, and repeats a write that was not answered. The table
records which numbers were applied and with what answer, so a repeated write is not applied again and gets its first
answer (Raft dissertation 6.3).

The table is part of the ClusterState: every node computes the same table from the same log. Nothing here may depend on
a clock, on chance, or on a node's own settings.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from geraft.common.level_rules import Rules
from geraft.errors import GeraftError, ProposalDropped, Refused, Rejected, SessionExpired
from geraft.pb import geraft_pb2 as pb

ANSWER_BYTES = 64
SESSION_BYTES = 128
"""Overhead in bytes that each answer and each session adds to the size of the session table, not counting the
replies."""
NOT_APPLIED_MAX = 10_000
"""Maximum number of skipped writes, such as repetitions, whose indexes the table remembers. Readers of the log, such
as feeds, use them to omit these writes."""


class SessionLimits(NamedTuple):
    """Limits of sessions, as in Config. The leader writes its limits into the entry that opens a session."""

    sessions_max: int = 1000
    writes_max: int = 1000
    answer_bytes_max: int = 1024 * 1024
    table_bytes_max: int = 8 * 1024 * 1024


class SessionAnswer(NamedTuple):
    """The result of a session command.

    index: the index of the entry that was applied.
    reply: the app's reply; None if there was no reply or it is no longer kept. If the command opened a session, the
    reply is an OpenSessionRep.
    refusal: the app's message, if the app refused the command.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    reply: bytes | None = b""
    refusal: str | None = None

    @property
    def size_bytes(self) -> int:
        return len(self.reply or b"") + len((self.refusal or "").encode())


def open_session_command(limits: SessionLimits, name: int = 0) -> bytes:
    """Encode the command that opens a session.

    name: the session's name, a random number that the leader draws for this entry. If it is 0, the entry's index
    becomes the name. That is safe only if the cluster is never recovered, because a recovered cluster reuses indexes.

    The client must not choose the name. A delayed request could then reopen an expired session, and the session's
    writes would be applied again.
    """
    return pb.SessionCommand(session=name, limits=pb.SessionLimits(**limits._asdict())).SerializeToString()


def close_session_command(session: int) -> bytes:
    """Encode the command that closes a session."""
    return pb.SessionCommand(session=session).SerializeToString()


def expire_sessions_command(generation: int = 0) -> bytes:
    """Encode the command that ends all sessions, because a recovered or restored cluster begins at this entry.

    generation: the number of the new generation, which is the present Unix time in seconds; 0 keeps the current
    generation.
    """
    return pb.SessionCommand(expire_all=True, generation=generation).SerializeToString()


class _Session:
    """One client session.

    answers: the answers to the session's applied writes, by write number and in log order. Only writes numbered
    answered_below or higher are kept, because the client has acknowledged the earlier answers.
    """

    __slots__ = ("answer_bytes", "answer_bytes_max", "answered_below", "answers", "used_index", "writes_max")

    def __init__(self, used_index: int, writes_max: int, answer_bytes_max: int) -> None:
        self.used_index = used_index
        self.writes_max = writes_max
        self.answer_bytes_max = answer_bytes_max
        self.answered_below = 1
        self.answer_bytes = 0
        self.answers: dict[int, SessionAnswer] = {}

    @property
    def writes(self) -> int:
        """Number of the session's applied writes. It includes both acknowledged writes and writes whose answers are
        still stored."""
        return self.answered_below - 1 + len(self.answers)

    def drop_answers_below(self, number: int) -> None:
        answers = self.answers
        steps = number - self.answered_below
        self.answered_below = number
        # Usually only the next number; a client may also name one far ahead.
        gone = range(number - steps, number) if steps <= len(answers) else [old for old in answers if old < number]
        for old in gone:
            answer = answers.pop(old, None)
            if answer is not None:
                self.answer_bytes -= answer.size_bytes

    def keep(self, number: int, answer: SessionAnswer) -> None:
        """Keep the answer. Its reply or refusal is kept only if there is room."""
        size_bytes = answer.size_bytes
        if self.answer_bytes + size_bytes > self.answer_bytes_max:
            answer = SessionAnswer(answer.index, None)
        else:
            self.answer_bytes += size_bytes
        self.answers[number] = answer

    def drop_replies(self, bytes_max: int) -> None:
        """Drop the oldest replies until the remaining replies take at most bytes_max. The writes stay recorded as
        applied."""
        for number, answer in self.answers.items():
            if self.answer_bytes <= bytes_max:
                return
            if answer.size_bytes:
                self.answer_bytes -= answer.size_bytes
                self.answers[number] = SessionAnswer(answer.index, None)


class SessionTable:
    """The session table after an entry of the log. For one thread at a time.

    A session expires when another one is opened while sessions_max are open, or when all sessions together have too
    many unacknowledged writes. Which sessions expire depends only on the log, and never on the app's replies. The
    reason is that a snapshot made by a fold replays the log without these replies, and must get the same table.
    """

    def __init__(self) -> None:
        self._sessions: dict[int, _Session] = {}
        self.bytes_max = SessionLimits().table_bytes_max
        self._answers = 0  # in all sessions
        self._reply_bytes = 0
        # Sessions changed since the last call of changed_sessions(); None if changes are not tracked.
        self._changed: set[int] | None = None
        self.not_applied: dict[int, None] = {}
        """Indexes of the latest writes that were skipped instead of applied, in ascending order.

        Skipped writes are rare, so a short list reaches far back in the log.
        """
        self.skipped = 0
        """Number of writes that this object has skipped so far."""

    def __len__(self) -> int:
        return len(self._sessions)

    def __contains__(self, id: int) -> bool:
        """Return whether the session is open. Any thread."""
        return id in self._sessions

    def is_new_write(self, id: int, number: int, answered_below: int) -> bool:
        """Return whether apply_write would pass this write to the app. Any thread, while no entry is being applied."""
        session = self._sessions.get(id)
        if session is None or number in session.answers:
            return False
        return 0 <= number - max(answered_below, session.answered_below) < session.writes_max

    def apply_write(
        self,
        index: int,
        write_parts: tuple[int, int, int, bytes],
        write: Callable[[bytes, int], bytes | GeraftError],
        rules: Rules,
    ) -> SessionAnswer | GeraftError:
        """Apply a numbered write at most once. See ClusterState.apply() for `write` and for the result.

        write_parts: the result of decode_session_write().
        rules: those of the cluster's feature level before this entry.
        """
        id, number, answered_below, command = write_parts
        session = self._sessions.get(id)
        if session is None:
            self._skip(index)
            return SessionExpired(f"session {id} has expired: this attempt of its write {number} is not applied")
        session.used_index = index
        if self._changed is not None:
            self._changed.add(id)
        if answered_below > session.answered_below:
            self._add_to_totals(session, -1)
            session.drop_answers_below(answered_below)
            self._add_to_totals(session, 1)
        known = session.answers.get(number)
        if known is not None:
            self._skip(index)
            return known
        ahead = number - session.answered_below
        if ahead < 0:
            self._skip(index)
            return Rejected(f"write {number} of session {id} was sent again after its answer was acknowledged")
        if ahead >= session.writes_max:
            self._skip(index)
            return ProposalDropped(
                f"more than {session.writes_max} writes of session {id} wait for their answers: slow down, or raise"
                " session_writes_max"
            )
        reply = write(command, index)
        if isinstance(reply, bytes):
            answer = SessionAnswer(index, reply)
        else:
            answer = SessionAnswer(index, None, str(reply) if isinstance(reply, Refused) else None)
        bytes_before = session.answer_bytes
        session.keep(number, answer)
        self._answers += 1
        self._reply_bytes += session.answer_bytes - bytes_before
        self._make_room(rules)
        return answer

    def open(self, index: int, name: int, limits: pb.SessionLimits, rules: Rules) -> SessionAnswer | GeraftError:
        """Apply the entry at index, which opens a session.

        name: the session's name, a random number. Logs of feature level 0 have 0, and the index is then the name.
        """
        sessions = self._sessions
        name = name or index
        if name in sessions:
            return ProposalDropped(f"another session has the name {name}: open the session again")
        self.bytes_max = limits.table_bytes_max or SessionLimits().table_bytes_max
        while sessions and len(sessions) >= limits.sessions_max:
            self._expire_oldest(rules)
        sessions[name] = _Session(index, max(limits.writes_max, 1), limits.answer_bytes_max)
        if self._changed is not None:
            self._changed.add(name)
        self._make_room(rules)
        return SessionAnswer(index, pb.OpenSessionRep(session=name, index=index).SerializeToString())

    def _skip(self, index: int) -> None:
        """Note that the write at index was not given to the app."""
        self.not_applied[index] = None
        self.skipped += 1
        if len(self.not_applied) > NOT_APPLIED_MAX:
            del self.not_applied[next(iter(self.not_applied))]

    def was_applied(self, index: int) -> bool:
        """Whether the app was given the session write at index, which the table must have processed. Any thread."""
        return index not in self.not_applied

    @property
    def _records_bytes(self) -> int:
        """Size of the table without replies."""
        return self._answers * ANSWER_BYTES + len(self._sessions) * SESSION_BYTES

    def _add_to_totals(self, session: _Session, sign: int) -> None:
        """Add the session to the totals, or subtract it with a sign of -1."""
        self._answers += sign * len(session.answers)
        self._reply_bytes += sign * session.answer_bytes

    def expire_all(self) -> None:
        """End all sessions."""
        for name in list(self._sessions):
            self.expire(name)

    def expire(self, name: int) -> None:
        """End the session, if it is open."""
        session = self._sessions.pop(name, None)
        if session is not None:
            self._add_to_totals(session, -1)
            if self._changed is not None:
                self._changed.add(name)

    def _make_room(self, rules: Rules) -> None:
        """Enforce the table's size limit: expire sessions with many unacknowledged writes, then drop the largest
        replies."""
        sessions = self._sessions
        while rules.bounded_sessions and self._records_bytes > self.bytes_max // 2 and sessions:
            self.expire(max(sessions, key=lambda name: (len(sessions[name].answers), -sessions[name].used_index)))
        while self._reply_bytes + self._records_bytes > self.bytes_max and self._reply_bytes:
            name, largest = max(sessions.items(), key=lambda item: (item[1].answer_bytes, -item[1].used_index))
            if self._changed is not None:
                self._changed.add(name)
            self._add_to_totals(largest, -1)
            largest.drop_replies(largest.answer_bytes // 2)
            self._add_to_totals(largest, 1)

    def _expire_oldest(self, rules: Rules) -> None:
        """Expire the least recently used session, but prefer sessions that have written little or nothing.

        The sessions form three groups, in this order: sessions with no write, with one write, and with more writes. The
        session is taken from the first group that has more than a quarter of all sessions.
        """
        if not rules.bounded_sessions:
            self.expire(min(self._sessions, key=lambda name: self._sessions[name].used_index))
            return
        groups: tuple[list[int], ...] = ([], [], [])
        for name, session in self._sessions.items():
            groups[min(session.writes, 2)].append(name)
        group = next(group for group in groups if 4 * len(group) > len(self._sessions))
        self.expire(min(group, key=lambda name: self._sessions[name].used_index))

    def track_changes(self) -> None:
        """Begin to track changes for changed_sessions(), whose next call returns all sessions."""
        self._changed = set(self._sessions)

    def changed_sessions(self) -> dict[str, bytes | None]:
        """Return the encoded sessions that changed since the last call, by name; None for a session that has ended."""
        changed = self._changed
        assert changed is not None, "call track_changes first"
        self._changed = set()
        return {str(id): self._encoded_session(id) if id in self._sessions else None for id in sorted(changed)}

    def encoded_sessions(self) -> list[bytes]:
        """Encode each session as a protobuf SessionTable of its own, in the order of their names."""
        return [self._encoded_session(id) for id in sorted(self._sessions)]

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
    def from_record(cls, record: pb.SessionTable) -> SessionTable:
        """Return a table with the sessions and the skipped writes of the record."""
        table = cls()
        table.bytes_max = record.bytes_max or table.bytes_max
        table.not_applied = dict.fromkeys(record.not_applied)
        for one in record.sessions:
            session = _Session(one.used_index, one.writes_max, one.answer_bytes_max)
            session.answered_below = one.answered_below
            for answer in one.answers:
                reply = answer.reply if answer.HasField("reply") else None
                refusal = answer.refusal if answer.HasField("refusal") else None
                known = session.answers[answer.number] = SessionAnswer(answer.index, reply, refusal)
                session.answer_bytes += known.size_bytes
            table._sessions[one.id] = session
            table._add_to_totals(session, 1)
        return table
