"""ClusterState: the state that geraft itself replicates, beside the state of the app.

It consists of client sessions, log time, the positions of feeds, access rules, state hashes, the checksum of replies,
the feature level, and the identity and the app's name of the cluster. Entries of the kind SESSION carry the commands
for sessions, feeds and access rules. Snapshots store the whole state in their field `sessions`, as the protobuf message
SessionTable.

Every node computes the same state from the same log. Nothing here may depend on a clock, on chance, or on a node's own
settings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from google.protobuf.message import DecodeError

from geraft.common.level_rules import RULES, Rules
from geraft.core.entries import EntryBatch, EntryKind, StateHash
from geraft.core.membership import Birth
from geraft.errors import GeraftError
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
)
from geraft.replicated.reply_checksum import ReplyChecksum
from geraft.replicated.sessions import SessionAnswer, SessionTable
from geraft.rights import AccessRules, changed, decode_rules, encode_rules

REFUSED_MAX = 1000
"""Maximum number of refused costly entries whose indexes the state keeps. That covers a long time, because a leader
takes about a minute to refuse one entry."""


def restored_cluster_state(time: pb.AppliedTime, before: bytes = b"") -> bytes:
    """Return the encoded ClusterState for a cluster that is restored from a backup.

    These parts of the backup's state are kept. The access rules stay, so that no client gains rights by a restore. The
    feature level stays, because the state was made by the rules of that level. The cluster identity stays, so that
    clients accept the restored cluster. The name of the app stays, and the checksum of its replies goes on.

    time: the log time of the backup.
    before: the encoded ClusterState of the backup.
    """
    beginning = pb.AppliedTime(
        elapsed_us=time.elapsed_us, wall_us=time.wall_us, generation=time.generation, begins=True
    )
    kept = pb.SessionTable.FromString(before)
    table = pb.SessionTable(
        time=beginning,
        access=kept.access,
        feature_level=kept.feature_level,
        identity=kept.identity,
        app_name=kept.app_name,
        replies=kept.replies if kept.HasField("replies") else None,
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


class ClusterState:
    """The replicated state of geraft itself after an entry of the log. For one thread at a time."""

    def __init__(self) -> None:
        self.sessions = SessionTable()
        self.time = AppliedTime()
        self.feeds = FeedMarks()
        self.access: AccessRules | None = None
        """Access rules of clients; None if there are none. Any thread."""
        self.state_hashes: tuple[StateHash, ...] = ()
        """Hashes of the app's state at the last checks. They were computed on this node, or came with a snapshot."""
        self.feature_level = 0
        """The cluster's feature level (geraft/common/versions.py). Never decreases. Any thread.

        Stored logs have no LEVEL entry for level 1. That level begins with the first entry that needs it.
        """
        self.identity = ""
        """The cluster's random identity; "" before the first LEVEL entry that has one. Any thread.

        It never changes afterwards, and survives a restore. Entries of feature level 2 have no identity.
        """
        self.app_name = ""
        """The name of the cluster's app; "" below feature level 8. It never changes, and survives a restore."""
        self.replies: ReplyChecksum | None = None
        """The checksum of the replies of a user's app; None for other apps, and below feature level 8."""
        self.refused: tuple[int, ...] = ()
        """Indexes of the latest costly entries that were refused, ascending, at most REFUSED_MAX."""
        # Feeds, skipped and refused writes and access rules as the last call of changes() returned them.
        self._returned: tuple[Any, ...] = ()

    @property
    def rules(self) -> Rules:
        """The rules by which the next entry is applied."""
        return RULES[self.feature_level]

    def apply(
        self, index: int, encoded: bytes, write: Callable[[bytes, int], bytes | GeraftError]
    ) -> SessionAnswer | GeraftError:
        """Apply the session command at index, and return its answer, or an error if the command is rejected.

        The result is the same on every node.

        write: a function that passes a command to the app. It is called as write(command, index), unless the command is
        geraft's own or was applied before. It returns the app's reply or an error. If it raises, the exception
        propagates and the command does not count as applied.
        """
        write_parts = decode_session_write(encoded)
        if write_parts is None:
            return self._apply_other(index, pb.SessionCommand.FromString(encoded))
        return self.sessions.apply_write(index, write_parts, write, self.rules)

    def _apply_other(self, index: int, record: pb.SessionCommand) -> SessionAnswer | GeraftError:
        """Apply a session command that is not a write."""
        if _needs_level_1(record):
            self.feature_level = max(self.feature_level, 1)
        if record.HasField("feed"):
            mark = self.feeds.take(record.feed, index, self.rules)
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
            self.sessions.expire_all()
            if record.generation:
                self.time.begin_generation(record.generation)
            return SessionAnswer(index)
        if not record.HasField("limits"):
            self.sessions.expire(record.session)
            return SessionAnswer(index)
        return self.sessions.open(index, record.session, record.limits, self.rules)

    def raise_level(self, command: bytes) -> bool:
        """Apply the command of a LEVEL entry; return whether the feature level has risen."""
        level = decode_level(command)
        record = pb.LevelCommand.FromString(command)
        self.identity = self.identity or record.identity
        if RULES[level].named_app:
            self.app_name = self.app_name or record.app_name
        if level <= self.feature_level:
            return False
        self.feature_level = level
        return True

    def birth_in(self, cluster_id: str) -> Birth:
        """Return the birth according to the applied entries. Its identity may still be "". Any thread."""
        return Birth(cluster_id, self.identity, self.time.generation)

    def refuse(self, index: int) -> None:
        """Record that the costly entry at index was refused, for members that get a snapshot instead of the verdict."""
        self.refused = (*self.refused, index)[-REFUSED_MAX:]

    def encode(self) -> bytes:
        """Encode the state for a snapshot. Equal states give equal bytes."""
        return b"".join(
            (
                self._encoded_time(),
                self._encoded_feeds(),
                self._encoded_not_applied(),
                self._encoded_access(),
                *self.sessions.encoded_sessions(),
            )
        )

    def track_changes(self) -> None:
        """Begin to track changes. The next call of changes() returns the whole state."""
        self.sessions.track_changes()
        self._returned = ()

    def changes(self) -> dict[str, bytes | None]:
        """Return the parts of the encoded state that changed since the last call, by name; None for a removed part.

        This is for apps that store the state on their own disk, and update it part by part. Call track_changes() before
        the state is first used. To restore the state, concatenate all current parts in any order and pass them to
        decode().
        """
        parts: dict[str, bytes | None] = {"": self._encoded_time()}
        current = self.feeds.changes, (self.sessions.skipped, self.refused), self.access
        before = self._returned or (None, None, "")
        if current[0] != before[0]:
            parts["feeds"] = self._encoded_feeds()
        if current[1] != before[1]:
            parts["not applied"] = self._encoded_not_applied()
        if current[2] is not before[2]:
            parts["access"] = self._encoded_access()
        parts.update(self.sessions.changed_sessions())
        self._returned = current
        return parts

    # Parts of the encoded state. protobuf decodes several messages in a row as one message with all their fields.

    def _encoded_time(self) -> bytes:
        hashes = map(encode_state_hash, self.state_hashes)
        return pb.SessionTable(
            bytes_max=self.sessions.bytes_max,
            time=self.time.encode(),
            state_hashes=hashes,
            feature_level=self.feature_level,
            identity=self.identity,
            app_name=self.app_name,
            replies=None if self.replies is None else self.replies.encode(),
        ).SerializeToString()

    def _encoded_feeds(self) -> bytes:
        return pb.SessionTable(feeds=self.feeds.records).SerializeToString(deterministic=True)

    def _encoded_not_applied(self) -> bytes:
        return pb.SessionTable(not_applied=self.sessions.not_applied, refused=self.refused).SerializeToString()

    def _encoded_access(self) -> bytes:
        return pb.SessionTable(access=encode_rules(self.access)).SerializeToString()

    @classmethod
    def decode(cls, encoded: bytes) -> ClusterState:
        """Decode a state. Empty bytes give an empty state. Raises BadRecord, also for an unknown feature level."""
        state = cls()
        try:
            record = pb.SessionTable.FromString(encoded)
        except DecodeError as error:
            raise BadRecord(f"not a table of sessions: {error}") from None
        check_level(record.feature_level)
        state.feature_level = record.feature_level or _level_shown_by(record)
        state.identity = record.identity
        state.app_name = record.app_name
        state.replies = ReplyChecksum.decode(record.replies) if record.HasField("replies") else None
        state.time = AppliedTime.decode(record.time)
        state.feeds = FeedMarks(record.feeds)
        state.access = decode_rules(record.access)
        state.refused = tuple(record.refused)
        state.state_hashes = tuple(map(decode_state_hash, record.state_hashes))
        state.sessions = SessionTable.from_record(record)
        return state


def _needs_level_1(record: pb.SessionCommand) -> bool:
    """Whether this session command raises a stored log from feature level 0 to 1. It must not be a write."""
    opens_by_name = record.HasField("limits") and record.session != 0
    return opens_by_name or record.expire_all or record.HasField("feed") or record.HasField("act")


def _level_shown_by(record: pb.SessionTable) -> int:
    """Derive the feature level of a state written by release 0.1.0, which did not store the level.

    The session names show the level. At level 1 they are random 64-bit numbers. At level 0 a name is the index of the
    entry that opened the session, so it can't exceed the index at which the session was last used.
    """
    has_names = any(session.id > session.used_index for session in record.sessions)
    return int(bool(has_names or record.feeds or record.access or record.time.generation or record.time.begins))


def commands_for_app(state: ClusterState, batches: Iterable[EntryBatch]) -> list[bytes]:
    """Return the commands in the batches that the app must get. Repeated writes and geraft's own commands are
    omitted.

    The batches must directly follow the last entry that `state` has applied. `state` is updated, but it does not get
    the app's replies. So afterwards it can filter further batches, but must not be used to answer clients.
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
                state.apply(index, command, write)
        elif batch.kind is EntryKind.LEVEL:
            for command in batch.commands:
                state.raise_level(command)
    return applied
