"""Settings of a node. Plugins also import the helpers of common/environment.py from here."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import Field, dataclass, field, fields, replace
from functools import partial
from typing import Any, NamedTuple

from geraft.common.environment import QUOTES as QUOTES
from geraft.common.environment import from_environment as from_environment
from geraft.common.environment import typed as typed
from geraft.common.environment import typed_path as typed_path
from geraft.common.environment import typed_size
from geraft.common.environment import whole_number as whole_number
from geraft.common.versions import OLDEST_WRITTEN_LEVEL, explain_held_level
from geraft.errors import ConfigError

MIB = 1024 * 1024
ENVELOPE_BYTES = 4096
"""Bytes reserved in a message for the overhead around one command or answer: headers with the longest names, and
numbers."""
MESSAGE_BYTES = 16 * MIB
"""Default of Config.message_bytes_max."""
MESSAGE_BYTES_LEAST = 2 * MIB
"""Lowest allowed message_bytes_max. Batches of small messages and the pieces of snapshots can have this size."""
MESSAGE_BYTES_MOST = 2**31 - 1
"""Highest allowed message_bytes_max. No connection carries larger messages."""
COMMAND_BYTES_MOST = 900 * MIB
"""Highest allowed command_bytes_max. An SQLite store writes a command into one row, whose limit is a little higher."""
EARLIER_MESSAGE_BYTES = 256 * MIB
"""Default message size limit of the first release, before 0.1.0.

A store of that release may hold entries and values up to this size. So a member accepts messages of this size from
other members, and a caller accepts them as answers to its own requests.
"""

SESSION_TABLE_BYTES_MAX = 256 * MIB
"""Highest allowed size of the session table. Every node holds the table in memory, and three copies of it while it
makes a snapshot."""


SECONDS_MAX = 100_000_000
"""Highest allowed time in a setting: three years. Longer times overflow in some system calls."""
NUMBER_MAX = 2**63 - 1
"""Largest integer in the records of stores and messages."""
BOUNDS: dict[str, tuple[float, float]] = {
    # With shorter intervals a node spends all its time on heartbeats.
    "heartbeat_interval_seconds": (0.001, SECONDS_MAX),
    "election_timeout_seconds": (0.004, SECONDS_MAX),
    "acceptable_pause_seconds": (0.001, SECONDS_MAX),
    # A snapshot can't be sent in smaller messages.
    "message_bytes_max": (MESSAGE_BYTES_LEAST, MESSAGE_BYTES_MOST),
    "command_bytes_max": (1, COMMAND_BYTES_MOST),
    "client_streams_max": (8, 10_000),
    "reflection_streams_max": (1, 100),
    "compaction_interval_seconds": (0.001, SECONDS_MAX),
    "leader_priority": (0, 1000),
    # A healthy disk occasionally takes longer, which would stop the node.
    "storage_stall_seconds": (0.1, SECONDS_MAX),
    # The number of threads.
    "read_threads": (1, 1000),
    # 32-bit fields in the log.
    "sessions_max": (1, 2**31 - 1),
    "session_writes_max": (1, 2**31 - 1),
    "session_answer_bytes_max": (1, 2**31 - 1),
}
"""Lowest and highest value of each setting whose range is narrower than SECONDS_MAX or NUMBER_MAX. 0 is checked
separately.

The comment beside a bound gives its reason.
"""


def _fixed(default: float, *, may_be_zero: bool = False) -> Any:
    """A setting that is read once, when the node starts."""
    return field(default=default, metadata={"tunable": False, "may_be_zero": may_be_zero})


def _tunable(default: float, *, cluster: bool = False, may_be_zero: bool = False) -> Any:
    """Declare a setting that can be changed while the node runs. cluster: whether its value must be equal on all
    nodes."""
    return field(default=default, metadata={"tunable": True, "cluster": cluster, "may_be_zero": may_be_zero})


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """Settings of one node.

    Times are in seconds, sizes in bytes. The heartbeat interval and the election timeout must be equal on all nodes of
    a cluster. RaftNode.tune can change all settings that docs/reference/settings.md does not mark with "start".
    """

    heartbeat_interval_seconds: float = _tunable(0.1, cluster=True)
    """Time between two heartbeats of the leader. The value may be at most a quarter of the election timeout.

    While there is nothing to replicate, the leader uses twice the heartbeat interval, but at most a quarter of the
    election timeout. On a slow network, raise the interval.
    """
    election_timeout_seconds: float = _tunable(1.0, cluster=True)
    """Minimum time without a message of its leader before a follower starts an election. Raise it for slow networks.
    Read leases and exclusive leases depend on it.

    With an election timeout below 1 s, a busy Python interpreter may cause needless elections. A leader steps down if
    it has not reached a majority for the election timeout plus acceptable_pause_seconds. For "lease" reads or an
    exclusive lease, the leader can ask a follower to vote for no other node during a period. That period is the
    election timeout or ten heartbeat intervals, whichever is shorter. When the leader's process ends, the followers
    hold an election at once. They do not do so if that process has ended three times within ten election timeouts.
    """
    phi_threshold: float = _tunable(8.0)
    """How sure a follower must be that the leader has failed. Higher values cause fewer needless elections, but detect
    failures later.

    The value is a threshold for phi, the output of the phi accrual failure detector. A follower estimates the
    probability p that a working leader would stay silent for as long as its leader has. Phi is `-log10(p)`, so a phi of
    8 means a probability of one in 100 million.
    """
    phi_deviation_min_seconds: float = _tunable(0.1)
    """A follower assumes that the arrival times of heartbeats vary by at least this standard deviation, however regular
    they were."""
    acceptable_pause_seconds: float = _tunable(0.5)
    """Additional delay of heartbeats that a follower tolerates, such as that of a garbage collection or a busy
    interpreter. Raise it if high load causes elections."""
    clock_drift_max: float = _tunable(0.1)
    """How much the clock speeds of two machines may differ. 0.1 means 10 %. Read leases and exclusive leases are
    shortened by this fraction."""
    append_bytes_max: int = _tunable(1 * MIB)
    """How many bytes of entries the leader puts into one message. A larger entry is sent alone."""
    inflight_messages_max: int = _tunable(64)
    """How many messages the leader sends to a member before it waits for a reply. Raise it for networks with high
    latency."""
    inflight_bytes_max: int = _tunable(32 * MIB)
    """How many bytes the leader sends to a member before it waits for a reply. A single message may exceed the
    limit."""
    uncommitted_bytes_max: int = _tunable(128 * MIB)
    """Maximum total size of the writes that wait for a majority. Beyond it, the leader refuses new writes.

    A single proposed write may exceed uncommitted_bytes_max. While 4 MiB of writes are uncommitted, the leader holds
    back commands over 64 KiB, so that small commands can overtake them.
    """
    cache_bytes_max: int = _tunable(8 * MIB)
    """How many bytes of the newest entries a node keeps in memory, to send them to other members and to apply them.
    This is not your site's cache."""
    apply_bytes_max: int = _tunable(8 * MIB)
    """How many bytes of committed entries the node passes to the state machine at a time."""
    command_bytes_max: int = _tunable(0, may_be_zero=True)
    """Maximum size of a command, up to 900 MiB. 0 allows any command that fits into a message."""
    message_bytes_max: int = _fixed(MESSAGE_BYTES)
    """Maximum size of a message between processes, which limits the size of a command.

    message_bytes_max may be from 2 MiB to 2 GiB, and must be at least 4 KiB more than the largest command. If you leave
    it at its default, it is raised automatically to fit command_bytes_max and append_bytes_max.

    The log may already hold entries that are larger than message_bytes_max. So that these entries still replicate,
    messages between members have their own limit, which is the larger of 256 MiB and message_bytes_max. Together, the
    oversized entries take at most twice that limit in a node's memory. Over gRPC, however, message_bytes_max limits all
    messages. If a member must receive oversized entries over gRPC, set its message_bytes_max to 268435456 (256 MiB).

    To raise message_bytes_max in a running cluster, restart the nodes with the new value, one at a time. Until all
    nodes have restarted, the leader accepts only commands that are small enough for every member.
    """
    client_streams_max: int = _fixed(512)
    """Maximum number of clients with calls in progress. Further clients are referred to another member.

    If clients use certificates, a single client can't take all connections. The last eighth of client_streams_max is
    reserved for clients that hold less than half of client_streams_max. In a process that gevent has not patched, each
    gRPC client takes two threads.
    """
    reflection_streams_max: int = _fixed(0, may_be_zero=True)
    """Maximum number of concurrent callers of gRPC reflection, which lists services and messages; 0 disables it."""
    waiting_bytes_max: int = _fixed(128 * MIB)
    """Maximum total size of the unanswered calls from other processes and the answers that callers have not yet
    read.

    The limit always leaves room for two messages, even if you set waiting_bytes_max lower. A single caller may use half
    of the limit, and two callers may use a third each. A call beyond the limit raises ProposalDropped, or AnswerLost if
    its write was already applied. The node's web pages answer with HTTP status 503 instead. Answers up to 1 KiB and
    HTTP answers up to 16 KiB are exempt.
    """
    apply_retry_seconds: float = _tunable(0.1)
    """Pause before the node retries a call of process_write or install_snapshot that has raised. It doubles with each
    retry."""
    apply_retry_max_seconds: float = _tunable(10.0)
    """Longest pause between two retries of process_write or install_snapshot."""
    apply_stuck_seconds: float = _tunable(30.0, may_be_zero=True)
    """If the leader's state machine is stuck at one entry for this long, leadership moves to a voter that is not stuck.
    0 means no limit."""
    compaction_log_bytes: int = _tunable(16 * MIB, may_be_zero=True)
    """How much the log must grow, at least, before the next snapshot. With 0, only the state machine asks for
    snapshots.

    If the last snapshot is larger than compaction_log_bytes, the log has to grow by the size of that snapshot to
    trigger the next one.

    With a lower value, a node makes snapshots more often. It then starts faster, because it has fewer log entries to
    apply again. With a higher value, the nodes keep a longer log. A stopped node can then miss more writes, and still
    catch up without fetching a whole snapshot.
    """
    compaction_interval_seconds: float = _tunable(0.0, may_be_zero=True)
    """Interval at which the node makes a snapshot, in addition to those that the state machine asks for. 0 disables
    these snapshots.

    The node calls fold_snapshot if the state machine folds (docs/toolkit/snapshots.md). A state machine that is always
    copied, such as a replicated object or a SimpleRaftApp without its own fold(), is copied at this interval. Leave the
    setting at 0 if your own code makes the snapshots with copy_snapshot().
    """
    trailing_entries: int = _tunable(10_000, may_be_zero=True)
    """How many entries from before the newest snapshot stay in the log, so that slow followers can catch up.

    The node keeps only as many trailing entries as fit into cache_bytes_max. It also keeps the entries that an absent
    member lacks while they cost less than a snapshot, unless this setting is below its default. A follower that needs
    older entries fetches the snapshot.
    """
    feed_log_bytes_max: int = _tunable(1024 * MIB, may_be_zero=True)
    """Maximum number of bytes of the log that are kept for lagging consumers of feeds; 0 to keep nothing for them.

    The node estimates the size of the kept log from the average size of entries. Consumers that lag by more than
    feed_log_bytes_max start again from a snapshot.
    """
    compact_bytes_max: int = _tunable(1 * MIB)
    """How much of the log a node deletes in one step. Writes continue between the steps."""
    state_check_entries: int = _tunable(1000, may_be_zero=True)
    """Number of entries between two checks that all nodes have the same state, if the state machine has a state_hash. A
    check also follows each restart of a member. 0 disables the checks.

    Only the leader's state_check_entries is used. The nodes also compare replicated objects that have no state_hash
    method, and the replies of your state machine. The value 0 turns these comparisons off too.
    """
    leader_priority: int = _tunable(0, may_be_zero=True)
    """Preference for this node as the leader, from 0 to 1000. Leadership moves to the voter with the highest value.

    A leader transfers leadership to a voter of higher priority as soon as that voter has the whole log. Leadership
    moves for this reason at most once in ten election timeouts, and never if all nodes have the same priority.
    """
    storage_stall_seconds: float = _tunable(10.0)
    """Time limit of a write to the log store. Each MiB of the write adds one second to the limit.

    A write to the log store that exceeds its time limit counts as failed: the node gives up leadership and stops.
    """
    disk_reserve_bytes: int = _tunable(0, may_be_zero=True)
    """Disk space that the node keeps free: below it, writes that add data raise DiskFull. With 0, the size of the disk
    determines the amount. The setting also limits fetched snapshots (docs/operations/disks.md).

    If disk_reserve_bytes is 0, the reserve is a tenth of the disk, but at least 64 MiB and at most 256 MiB. On a very
    small disk it is a third of the disk. A database temporarily needs extra disk space while it frees space. The node
    adds that amount to the reserve, unless you set disk_reserve_bytes to a smaller value.
    """
    stop_timeout_seconds: float = _tunable(10.0)
    """Timeout of a clean stop of the node, including the transfer of leadership. The time for sending commands that
    were queued with later() does not count."""
    read_threads: int = _fixed(4)
    """Number of native threads that run the state machine's process_read.

    The read threads serve the reads that do not run in their caller's thread. In a process patched by gevent they are
    greenlets.
    """
    sessions_max: int = _tunable(1000)
    """Maximum number of open sessions. Beyond it the least recently used session expires, so keep it above the number
    of concurrent clients.

    The leader writes its values of sessions_max, session_writes_max and session_answer_bytes_max into the entry that
    opens a session, so that all nodes apply the same values.
    """
    session_writes_max: int = _tunable(1000)
    """Maximum number of writes that one session may have in flight, counted from its oldest unanswered write.

    A write beyond session_writes_max is rejected with ProposalDropped, and the session retries it.
    """
    session_answer_bytes_max: int = _tunable(1 * MIB)
    """Maximum size of the unacknowledged answers stored for one session. Answers beyond it are not stored.

    If a session retries a write that was already applied, and the answer was not stored, the write raises
    AnswerForgotten.
    """
    feature_level_max: int = _tunable(0, may_be_zero=True)
    """Highest feature level to which this node lets the cluster rise. It holds back new data formats, so that you can
    return to an earlier release (docs/operations/upgrades.md). The lowest level is 7, and 0 holds nothing back."""
    session_table_bytes_max: int = _tunable(0, may_be_zero=True)
    """Maximum size of all sessions together. Beyond it the largest sessions lose stored answers, so raise it if calls
    raise AnswerForgotten. With 0, geraft derives the limit from the other settings.

    The derived limit is 8 KiB times sessions_max, but at least four times session_answer_bytes_max. With their
    defaults, that is about 8 MiB. session_table_bytes_max may be at most 256 MiB. The session table, which holds all
    sessions and their stored answers, is also part of each snapshot.
    """

    def __post_init__(self) -> None:
        for setting in fields(self):
            name, value = setting.name, getattr(self, setting.name)
            if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
                raise ConfigError(f"{name} must be a number, not {value!r}")
            if value < 0 or (value == 0 and not setting.metadata.get("may_be_zero")):
                raise ConfigError(f"{name} must be above 0, not {value!r}")
            if setting.type == "int" and value != int(value):
                raise ConfigError(f"{name} must be a whole number, not {value!r}")
            kind_max = SECONDS_MAX if name.endswith("_seconds") else NUMBER_MAX
            least, most = BOUNDS.get(name, (0, kind_max))
            if value and not least <= value <= most:
                raise ConfigError(f"{name} must be from {least} to {most}, not {value!r}")
        if self.election_timeout_seconds < 4 * self.heartbeat_interval_seconds:
            raise ConfigError(
                "election_timeout_seconds must be at least four times heartbeat_interval_seconds,"
                " or one lost heartbeat starts an election"
            )
        if 0 < self.feature_level_max < OLDEST_WRITTEN_LEVEL:
            raise ConfigError(explain_held_level(f"feature_level_max is {int(self.feature_level_max)}"))
        if self.clock_drift_max >= 1:
            raise ConfigError("clock_drift_max must be a fraction below 1")
        for name in ("command_bytes_max", "append_bytes_max"):
            needed = int(getattr(self, name)) + ENVELOPE_BYTES
            if needed > self.message_bytes_max:
                if self.message_bytes_max != MESSAGE_BYTES or needed > MESSAGE_BYTES_MOST:
                    raise _message_too_small(name)
                object.__setattr__(self, "message_bytes_max", needed)
        least = max(2 * self.session_answer_bytes_max, 1024 * self.sessions_max)
        if self.session_table_bytes_max and not least <= self.session_table_bytes_max <= SESSION_TABLE_BYTES_MAX:
            raise ConfigError(
                f"session_table_bytes_max must be from {least} to {SESSION_TABLE_BYTES_MAX}, not"
                f" {self.session_table_bytes_max}: the table needs at least 1 KiB times sessions_max, and at least"
                " twice session_answer_bytes_max"
            )

    @property
    def largest_command_bytes(self) -> int:
        """Size of the largest command that the node accepts."""
        return int(self.command_bytes_max or min(self.message_bytes_max - ENVELOPE_BYTES, COMMAND_BYTES_MOST))

    @property
    def largest_message_bytes(self) -> int:
        """Size of the largest message that is accepted from a member, or as the answer to a request of this process.

        largest_message_bytes can exceed message_bytes_max, because a node may still hold larger entries and values that
        were stored before 0.1.0.
        """
        return max(int(self.message_bytes_max), EARLIER_MESSAGE_BYTES)

    @property
    def session_table_bytes(self) -> int:
        """Effective size limit of the session table."""
        derived = max(8 * 1024 * self.sessions_max, 4 * self.session_answer_bytes_max)
        return int(self.session_table_bytes_max or min(derived, SESSION_TABLE_BYTES_MAX))

    @classmethod
    def of(cls, settings: Mapping[str, float]) -> Config:
        """Build a Config from a mapping of setting names to values, such as settings from a command line or a file.

        An integer setting may be given as a float, such as 4.0. Raises ConfigError for unknown names and invalid
        values.
        """
        return replace(cls(), **_declared(settings))

    def tuned(self, changes: Mapping[str, float]) -> Config:
        """Return a copy of this Config with new values for settings that can change while the node runs.

        Raises ConfigError for unknown settings, for those that are only read when the node starts, and for invalid
        values or combinations.
        """
        declared = _declared(changes)
        for setting in fields(self):
            if setting.name in declared and not is_tunable(setting):
                raise ConfigError(f"{setting.name} is read when a node starts: change its Config and restart the node")
        config = replace(self, **declared)
        if config.message_bytes_max != self.message_bytes_max:
            raise _message_too_small(max(("command_bytes_max", "append_bytes_max"), key=partial(getattr, config)))
        return config


class Setting(NamedTuple):
    """One setting of a node, with its present value.

    tunable: whether the setting can be changed while the node runs.
    cluster: whether the setting must be equal on all nodes of a cluster.
    """

    name: str
    value: float
    tunable: bool
    cluster: bool


def is_tunable(setting: Field[Any]) -> bool:
    """Whether RaftNode.tune may change this field of Config."""
    return bool(setting.metadata.get("tunable"))


def is_same_on_all(setting: Field[Any]) -> bool:
    """Whether this field of Config must be equal on all nodes of a cluster."""
    return bool(setting.metadata.get("cluster"))


def _message_too_small(name: str) -> ConfigError:
    return ConfigError(
        f"message_bytes_max must exceed {name} by {ENVELOPE_BYTES}, or an accepted command could never be sent: set"
        " both when the node starts"
    )


def _declared(settings: Mapping[str, float]) -> dict[str, Any]:
    """Convert the values to the types that Config declares. Raises ConfigError for an unknown name."""
    known = {setting.name: setting for setting in fields(Config)}
    for name in settings:
        if name not in known:
            raise ConfigError(f"there is no setting {name!r}; there are {', '.join(known)}")
    return {name: _as_declared(known[name], value) for name, value in settings.items()}


def _as_declared(setting: Field[Any], value: float) -> float:
    """Convert a whole number to an int where Config declares one. __post_init__ checks the rest."""
    whole = setting.type == "int" and isinstance(value, float) and value.is_integer()
    return int(value) if whole else value


def typed_number(name: str, text: str) -> float:
    """Parse the value of a setting of Config. A setting in bytes may have a unit.

    Raises ValueError if the text is not a number, or is ambiguous: for an integer setting, 10.000 may mean 10 or 10000.
    """
    declared = {setting.name: setting.type for setting in fields(Config)}
    try:
        number = float(typed(text))
    except ValueError:
        if "bytes" in name:
            return typed_size(name, text)
        raise ValueError(f"{name} must be a number, not {text!r}") from None
    if declared.get(name) == "int" and re.fullmatch(r"[+-]?[1-9]\d{0,2}(\.\d{3})+", typed(text)):
        raise ValueError(f"{name} must be a whole number, not {text!r}: write {number:.0f} or {text.replace('.', '')}")
    return number
