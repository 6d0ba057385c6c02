"""The session table: client sessions with the answers to their writes, log time, feature level and identity.

A client opens a session through the log, numbers its writes, and repeats a write that was not answered. The table knows
which numbers were applied and with what answer, so a repeated write is not applied again and gets its first answer
(Raft dissertation 6.3).

The table is replicated state: every node computes the same table from the same log. Nothing here may depend on a clock,
on chance, or on a node's own settings.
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
from geraft.replicated.encoding import (
    BadRecord,
    check_level,
    decode_level,
    decode_session_write,
    decode_state_hash,
    encode_state_hash,
    identity_in_level,
)
from geraft.rights import AccessRules, changed, decode_rules, encode_rules

ANSWER_BYTES = 64
SESSION_BYTES = 128
"""Size that each answer and each session counts in the table, in addition to the replies."""
NOT_APPLIED_MAX = 10_000
"""Number of skipped writes that the table remembers, for readers of the log."""
REFUSED_MAX = 1000
"""Number of refused entries that the table remembers. A leader takes about a minute to refuse one."""


class SessionLimits(NamedTuple):
    """Limits as in Config. The leader writes its own into the entry that opens a session."""

    sessions_max: int = 1000
    writes_max: int = 1000
    answer_bytes_max: int = 1024 * 1024
    table_bytes_max: int = 8 * 1024 * 1024


class SessionAnswer(NamedTuple):
    """The result of a session command. index: of the entry that was applied.

    reply: the app's reply, or None if there was none or it is no longer kept; for an opening, an OpenSessionRep.
    refusal: the message with which the app refused.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    reply: bytes | None = b""
    refusal: str | None = None

    @property
    def size_bytes(self) -> int:
        return len(self.reply or b"") + len((self.refusal or "").encode())


def open_session_command(limits: SessionLimits, name: int = 0) -> bytes:
    """Encode the command that opens a session.

    name: a random number that the leader draws for this entry. The index of the entry would not do, because a recovered
    cluster uses indexes again. Nor would a name chosen by the client: a delayed attempt to open could begin an expired
    session anew, and its writes would be applied again. 0 stands for the index, in logs that are never recovered.
    """
    return pb.SessionCommand(session=name, limits=pb.SessionLimits(**limits._asdict())).SerializeToString()


def close_session_command(session: int) -> bytes:
    """Encode the command that closes a session."""
    return pb.SessionCommand(session=session).SerializeToString()


def expire_sessions_command(generation: int = 0) -> bytes:
    """Encode the command that ends all sessions, because a new cluster begins here.

    generation: as in AppliedTime.begin_generation; 0 leaves it as it is.
    """
    return pb.SessionCommand(expire_all=True, generation=generation).SerializeToString()


def restored_session_table(time: pb.AppliedTime, before: bytes = b"") -> bytes:
    """Encode the session table of a cluster that is restored from a backup.

    time: log time of the backup. before: session table of the backup. Its access rules stay in force, so that no client
    gains rights by a restore. Its feature level stays, because the state was made by the rules of that level.
    Its identity stays, so that clients continue with the restored cluster.
    """
    beginning = pb.AppliedTime(
        elapsed_us=time.elapsed_us, wall_us=time.wall_us, generation=time.generation, begins=True
    )
    kept = pb.SessionTable.FromString(before)
    table = pb.SessionTable(
        time=beginning, access=kept.access, feature_level=kept.feature_level, identity=kept.identity
    )
    return table.SerializeToString()


def feed_mark_command(mark: bytes) -> bytes:
    """Encode the command that stores the position of a feed's consumer. mark: an encoded FeedMark."""
    return pb.SessionCommand(feed=pb.FeedMark.FromString(mark)).SerializeToString()


def admin_act_command(act: bytes) -> bytes:
    """Encode the command that records an admin action, and sets its access rules if it has any.

    act: an encoded AdminAct.
    """
    return pb.SessionCommand(act=pb.AdminAct.FromString(act)).SerializeToString()


def admin_act_in(command: bytes) -> bytes | None:
    """Return the encoded AdminAct in a session command, or None."""
    record = pb.SessionCommand.FromString(command)
    return record.act.SerializeToString() if record.HasField("act") else None


class _Session:
    """One session. answers: by write number, of the applied writes from answered_below on, in the order of the log."""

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
        """Number of its applied writes, as far as the client's acknowledgements show."""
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
        """Drop the oldest replies until the others take at most bytes_max. The numbers of the writes stay."""
        for number, answer in self.answers.items():
            if self.answer_bytes <= bytes_max:
                return
            if answer.size_bytes:
                self.answer_bytes -= answer.size_bytes
                self.answers[number] = SessionAnswer(answer.index, None)


class SessionTable:
    """The session table after an entry of the log. For one thread at a time.

    A session expires when another one is opened while sessions_max are open, or when all sessions together have too
    many unacknowledged writes. Which sessions expire depends on the log alone and never on the app's replies, because
    snapshots are also made by replaying the log without them.
    """

    def __init__(self) -> None:
        self._sessions: dict[int, _Session] = {}
        self._bytes_max = SessionLimits().table_bytes_max
        self._answers = 0  # in all sessions
        self._reply_bytes = 0
        # Sessions changed since the last call of changes(); None if changes are not tracked.
        self._changed: set[int] | None = None
        self.time = AppliedTime()
        self.feeds = FeedMarks()
        self.access: AccessRules | None = None
        """Access rules of clients; None if there are none. Any thread."""
        self.state_hashes: tuple[StateHash, ...] = ()
        """Hashes of the app's state at the last checks, computed here or taken over with a snapshot."""
        self.feature_level = 0
        """The cluster's feature level (geraft/common/versions.py). Never falls. Any thread.

        No entry raises it to 1: the first entry that needs level 1 shows that all members support it.
        """
        self.identity = ""
        """The cluster's random identity; "" below feature level 3. Never changes once it is set. Any thread."""
        self.refused: tuple[int, ...] = ()
        """Indexes of the latest costly entries that were refused, ascending, at most REFUSED_MAX."""
        self._not_applied: dict[int, None] = {}
        """Indexes of writes that were not applied, ascending. Few cover a long log, because repeated writes are
        rare."""
        self._skipped = 0  # number of skipped writes so far
        # Feeds, skipped and refused writes and access rules as the last call of changes() returned them.
        self._returned: tuple[Any, ...] = ()

    def __len__(self) -> int:
        return len(self._sessions)

    def apply(
        self, index: int, encoded: bytes, write: Callable[[bytes, int], bytes | GeraftError]
    ) -> SessionAnswer | GeraftError:
        """Apply the session command at index.

        Calls write(command, index) if it is a command for the app that was not applied before. `write` returns the
        app's reply, or an error in its place. If it raises, the exception propagates and the table does not count the
        command as applied. Returns the answer, or an error if the command is rejected; both are the same on every node.
        """
        write_parts = decode_session_write(encoded)
        if write_parts is None:
            return self._apply_other(index, pb.SessionCommand.FromString(encoded))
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
        self._add_to_totals(session, -1)
        session.keep(number, answer)
        self._add_to_totals(session, 1)
        self._make_room()
        return answer

    def refuse(self, index: int) -> None:
        """Record that the costly entry at index was refused, for members that get a snapshot instead of the verdict."""
        self.refused = (*self.refused, index)[-REFUSED_MAX:]

    def _skip(self, index: int) -> None:
        """Note that the write at index was not given to the app."""
        self._not_applied[index] = None
        self._skipped += 1
        if len(self._not_applied) > NOT_APPLIED_MAX:
            del self._not_applied[next(iter(self._not_applied))]

    def was_applied(self, index: int) -> bool:
        """Whether the app was given the session write at index, which the table must have processed. Any thread."""
        return index not in self._not_applied

    @property
    def _records_bytes(self) -> int:
        """Size of the table without replies."""
        return self._answers * ANSWER_BYTES + len(self._sessions) * SESSION_BYTES

    def _add_to_totals(self, session: _Session, sign: int) -> None:
        """Add the session to the totals, or subtract it with a sign of -1."""
        self._answers += sign * len(session.answers)
        self._reply_bytes += sign * session.answer_bytes

    def _expire(self, name: int) -> None:
        session = self._sessions.pop(name, None)
        if session is not None:
            self._add_to_totals(session, -1)
            if self._changed is not None:
                self._changed.add(name)

    def _make_room(self) -> None:
        """Enforce the size limit: expire sessions with many unacknowledged writes, then drop the largest replies.

        At feature level 0 no session expires for its size, because members of that level do not do so.
        """
        sessions = self._sessions
        while self.feature_level and self._records_bytes > self._bytes_max // 2 and sessions:
            self._expire(max(sessions, key=lambda name: (len(sessions[name].answers), -sessions[name].used_index)))
        while self._reply_bytes + self._records_bytes > self._bytes_max and self._reply_bytes:
            name, largest = max(sessions.items(), key=lambda item: (item[1].answer_bytes, -item[1].used_index))
            if self._changed is not None:
                self._changed.add(name)
            self._add_to_totals(largest, -1)
            largest.drop_replies(largest.answer_bytes // 2)
            self._add_to_totals(largest, 1)

    def _expire_oldest(self) -> None:
        """Expire the least recently used session, but protect sessions that write from those that are only opened.

        Sessions with no write, one write and more writes form three groups. The first group with more than a quarter of
        all sessions loses one. At feature level 0 there are no groups.
        """
        if not self.feature_level:
            self._expire(min(self._sessions, key=lambda name: self._sessions[name].used_index))
            return
        groups: tuple[list[int], ...] = ([], [], [])
        for name, session in self._sessions.items():
            groups[min(session.writes, 2)].append(name)
        group = next(group for group in groups if 4 * len(group) > len(self._sessions))
        self._expire(min(group, key=lambda name: self._sessions[name].used_index))

    def raise_level(self, command: bytes) -> bool:
        """Apply the command of a LEVEL entry; return whether the feature level has risen."""
        level = decode_level(command)
        self.identity = self.identity or identity_in_level(command)
        if level <= self.feature_level:
            return False
        self.feature_level = level
        return True

    def _apply_other(self, index: int, record: pb.SessionCommand) -> SessionAnswer | GeraftError:
        """Apply a session command that is no write."""
        sessions, limits = self._sessions, record.limits
        if _needs_level_1(record):
            self.feature_level = max(self.feature_level, 1)
        if record.HasField("feed"):
            mark = self.feeds.take(record.feed, index if self.feature_level > 1 else None)
            return mark if isinstance(mark, GeraftError) else SessionAnswer(index, mark.SerializeToString())
        if record.HasField("act"):
            if record.act.HasField("access"):
                rules = changed(self.access, record.act.access)
                if isinstance(rules, GeraftError):
                    return rules
                self.access = rules
            return SessionAnswer(index)
        if record.expire_all:
            self.feeds.clear()
            for name in list(sessions):
                self._expire(name)
            if record.generation:
                self.time.begin_generation(record.generation)
            return SessionAnswer(index)
        if not record.HasField("limits"):
            self._expire(record.session)
            return SessionAnswer(index)
        name = record.session or index
        if name in sessions:
            return ProposalDropped(f"another session has the name {name}: open the session again")
        self._bytes_max = limits.table_bytes_max or SessionLimits().table_bytes_max
        while sessions and len(sessions) >= limits.sessions_max:
            self._expire_oldest()
        sessions[name] = _Session(index, max(limits.writes_max, 1), limits.answer_bytes_max)
        if self._changed is not None:
            self._changed.add(name)
        self._make_room()
        return SessionAnswer(index, pb.OpenSessionRep(session=name, index=index).SerializeToString())

    def encode(self) -> bytes:
        """Encode the table for a snapshot. Equal tables give equal bytes."""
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

    def track_changes(self) -> None:
        """Track changes for changes(). Its first call returns the whole table."""
        self._changed = set(self._sessions)
        self._returned = ()

    def changes(self) -> dict[str, bytes | None]:
        """Return the parts of the encoded table that changed since the last call, by name; None for a removed part.

        For apps that store the table in a place that can be updated. Call track_changes before the table is first used.
        All current parts, joined in any order, can be passed to decode.
        """
        changed = self._changed
        assert changed is not None, "call track_changes first"
        parts: dict[str, bytes | None] = {"": self._encoded_time()}
        current = self.feeds.changes, (self._skipped, self.refused), self.access
        before = self._returned or (None, None, "")
        if current[0] != before[0]:
            parts["feeds"] = self._encoded_feeds()
        if current[1] != before[1]:
            parts["not applied"] = self._encoded_not_applied()
        if current[2] is not before[2]:
            parts["access"] = self._encoded_access()
        for id in sorted(changed):
            parts[str(id)] = self._encoded_session(id) if id in self._sessions else None
        self._changed, self._returned = set(), current
        return parts

    # Parts of the encoded table. protobuf decodes several messages in a row as one message with all their fields.

    def _encoded_time(self) -> bytes:
        hashes = map(encode_state_hash, self.state_hashes)
        return pb.SessionTable(
            bytes_max=self._bytes_max,
            time=self.time.encode(),
            state_hashes=hashes,
            feature_level=self.feature_level,
            identity=self.identity,
        ).SerializeToString()

    def _encoded_feeds(self) -> bytes:
        return pb.SessionTable(feeds=self.feeds.records).SerializeToString(deterministic=True)

    def _encoded_not_applied(self) -> bytes:
        return pb.SessionTable(not_applied=self._not_applied, refused=self.refused).SerializeToString()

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
        """Decode a table. Empty bytes give an empty table. Raises BadRecord, also for an unknown feature level."""
        table = cls()
        try:
            record = pb.SessionTable.FromString(encoded)
        except DecodeError as error:
            raise BadRecord(f"not a table of sessions: {error}") from None
        check_level(record.feature_level)
        table.feature_level = record.feature_level or _level_shown_by(record)
        table.identity = record.identity
        table._bytes_max = record.bytes_max or table._bytes_max
        table.time = AppliedTime.decode(record.time)
        table.feeds = FeedMarks(record.feeds)
        table.access = decode_rules(record.access)
        table._not_applied = dict.fromkeys(record.not_applied)
        table.refused = tuple(record.refused)
        table.state_hashes = tuple(map(decode_state_hash, record.state_hashes))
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


def _needs_level_1(record: pb.SessionCommand) -> bool:
    """Whether members of level 0 misread the command, which is no write. Some of them would end their sessions."""
    opens_by_name = record.HasField("limits") and record.session != 0
    return opens_by_name or record.expire_all or record.HasField("feed") or record.HasField("act")


def need_higher_level(batches: Iterable[EntryBatch], level: int) -> bool:
    """Whether a member that supports no higher feature level would misread one of the entries."""
    for batch in batches:
        if batch.kind is EntryKind.LEVEL:
            if any(decode_level(command) > level for command in batch.commands):
                return True
        elif batch.kind is EntryKind.VERDICT and level < 2:
            return True
        elif batch.kind is EntryKind.SESSION and not level:
            others = (command for command in batch.commands if decode_session_write(command) is None)
            if any(_needs_level_1(pb.SessionCommand.FromString(command)) for command in others):
                return True
    return False


def _level_shown_by(record: pb.SessionTable) -> int:
    """Derive the feature level of a table written by release 0.1.0, which did not store it.

    Session names of level 1 are random 64-bit numbers. Those of level 0 are entry indexes, and no session is used
    before the entry that opened it.
    """
    has_names = any(session.id > session.used_index for session in record.sessions)
    return int(bool(has_names or record.feeds or record.access or record.time.generation or record.time.begins))


def commands_for_app(table: SessionTable, batches: Iterable[EntryBatch]) -> list[bytes]:
    """Return the commands of the batches that the app is given: without repeated writes and geraft's own commands.

    The batches must follow the table's last entry. Updates the table, but without the app's replies: afterwards it can
    filter further batches and not answer clients.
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
        elif batch.kind is EntryKind.LEVEL:
            for command in batch.commands:
                table.raise_level(command)
    return applied
