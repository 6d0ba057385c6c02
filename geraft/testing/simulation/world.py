"""What a simulated server, its parts and its callers find around them: time, chance, the others, and what befalls all.

World and Server say what each may ask of the cluster and of its servers, so that nobody needs to know who does it:
cluster.py, server.py and injector.py.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from geraft.calls.requests import Call, RemoteCall, Transfer
from geraft.core.effects import Role
from geraft.core.entries import EntryId
from geraft.core.membership import Member, MembershipChange
from geraft.core.messages import PeerMessage
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageFailed
from geraft.feeds.items import Page
from geraft.replicated.sessions import Limits
from geraft.runtime.node_loop import NodeLoop
from geraft.testing.simulation.agenda import Agenda
from geraft.testing.simulation.app_under_test import AppFactory, AppUnderTest, Commands, Comparison
from geraft.testing.simulation.disk import SimulatedDisk, SimulatedFiles
from geraft.testing.simulation.faults import Faults
from geraft.testing.simulation.own_disk import AppDisk
from geraft.transport.services import SnapshotSink

GAP_SECONDS_MAX = 4.0
"""Between two calls of a client: long enough for a group to quiesce, and so short that two of them, around a session
that expired, fit into the time in which everybody must be served after the faults."""
WALL_ZERO = 1_800_000_000.0
"""Unix time at which each simulation begins."""


class Server(ABC):
    """A server as the others of its cluster know it.

    raft: None while it is down. life: how often it was started; process: how often its process was, which among many
    groups outlives a node that fails. calls: unanswered ones, each with what a crash means for it.
    """

    world: World
    id: str
    store_id: str
    raft: Raft | None
    loop: NodeLoop
    disk: SimulatedDisk
    repository: SimulatedFiles
    app_disk: AppDisk
    app_under_test: AppUnderTest | None
    term: int
    life: int
    process: int
    process_runs: bool
    paused_until: float
    awake_since: float
    """When it began to run, started or after a pause."""
    heard: dict[str, float]
    """When a message of each peer last came."""
    transfers: list[tuple[float, Transfer]]
    """Each with the time at which it was asked for."""
    transfer_ended_at: float
    """The last one."""
    calls: dict[int, tuple[RemoteCall, Callable[[], None]]]
    on_their_way: dict[int, Call]
    """To the leader, or back."""
    arrives_damaged: SnapshotSink | None
    app_errors_due: int

    @property
    @abstractmethod
    def stays_awake(self) -> bool:
        """Whether its nodes never quiesce."""

    @abstractmethod
    def clock(self) -> float: ...

    @abstractmethod
    def wall_clock(self) -> float: ...

    @abstractmethod
    def start(self, settings: Settings) -> None: ...

    @abstractmethod
    def at_once(self, action: Callable[..., None], *args: Any) -> None:
        """Do it now, if the server runs, or as soon as the process goes on."""

    @abstractmethod
    def later(self, seconds: float, action: Callable[..., None], *args: Any) -> None:
        """Do it then, if this life still lasts, or as soon as the process goes on; power may fail in it."""

    @abstractmethod
    def put(self, item: Any) -> None:
        """Into the node's inbox."""

    @abstractmethod
    def amid_effects(self, action: Callable[..., None], *args: Any) -> None:
        """Do it while the node loop carries out what Raft wants, or the disk or the app tells it something."""

    @abstractmethod
    def read_here(self, call: RemoteCall) -> None:
        """A thread of this process reads, and asks the node only if it can't do so by itself."""

    @abstractmethod
    def arrived(self, message: PeerMessage) -> None:
        """A message of a peer's comes in."""

    @abstractmethod
    def answered(self, number: int) -> None:
        """A call of this server's has its answer."""

    @abstractmethod
    def tick_soon(self) -> None:
        """At the ticker's next tick there is something to do."""

    @abstractmethod
    def may_lose_power(self) -> None:
        """Between two effects."""

    @abstractmethod
    def fail(self, error: StorageFailed) -> None:
        """The disk let it down: the node ends as any does, and every caller is told."""

    @abstractmethod
    def crash_and_return(self, life: int) -> None:
        """Lose power, if this life still lasts, and come back."""

    @abstractmethod
    def read_applied(self, after: int, bytes_max: int, *, from_disk: bool) -> Page:
        """For a consumer of a feed: what was applied after that entry. from_disk: memory has nothing of it."""

    @abstractmethod
    def read_snapshot(self, last_entry: EntryId, read: list[tuple[Snapshot, bytes] | str]) -> None:
        """For a follower: the snapshot and its bytes, or why they can't be had."""


class Injector(ABC):
    """Brings faults over the cluster, some of them at awkward moments, which it is told of.

    raging: whether faults still come.
    """

    raging: bool

    @abstractmethod
    def reaches(self, sender: str, to: str) -> bool:
        """Whether a message gets through now."""

    @abstractmethod
    def process_ended(self, id: str) -> None:
        """A server has no process any more, and its machine tells others so."""

    @abstractmethod
    def leads(self, id: str) -> None:
        """A server was elected."""

    @abstractmethod
    def campaigns(self, id: str) -> None:
        """A server asks for votes."""

    @abstractmethod
    def changes_configuration(self, id: str) -> None:
        """A leader has appended a configuration, which nobody else has got yet."""


class World(ABC):
    """The cluster around one of its servers or callers.

    rng: what the seed decides. chance: of its own, so that what is drawn from it leaves the rest of the history as it
    is. at: does something so many seconds from now.
    """

    seed: int
    nodes: int
    seconds: float
    rng: random.Random
    chance: random.Random
    agenda: Agenda
    at: Callable[..., None]
    tracing: bool
    counters: Counter[str]
    faults: Faults
    settings: Settings
    servers: Mapping[str, Server]
    injector: Injector
    app_factory: AppFactory | None
    commands: Commands | None
    comparison: Comparison
    session_limits: Limits
    followers_read: bool
    own_disks: bool
    folds: bool
    fold_share: float
    snapshot_chance: float
    compaction_interval_seconds: float
    compaction_log_bytes: int
    latency: float
    disk_mean: float
    turn_mean: float
    calls_per_second: float
    patience_seconds: float
    """Within which a leader without a quorum must have stepped down."""
    _last_number: int

    @property
    def now(self) -> float:
        return self.agenda.now

    def wall_clock(self) -> float:
        """Unix time, as it truly is."""
        return WALL_ZERO + self.agenda.now

    def count(self, situation: str, times: int = 1) -> None:
        self.counters[situation] += times

    def next_number(self) -> int:
        self._last_number += 1
        return self._last_number

    def with_command(self, write: bytes) -> bytes:
        """The write, and with it a command for the user's app if there is one."""
        commands = self.commands
        if commands is None:
            return write
        return write + b"\n" + (commands(self.rng) if callable(commands) else self.rng.choice(commands))

    def address(self, id: str) -> str:
        """The address of a server, for a newcomer."""
        return f"{id}.test:1"

    def named(self, ids: Iterable[str], asked: Raft) -> tuple[Member, ...]:
        """As members, for a server that may know their addresses already."""
        known = asked.configuration.members
        return tuple(Member(id, "" if id in known else self.address(id)) for id in sorted(ids))

    def members(self) -> list[str]:
        """As who leads the latest term knows them; everyone if nobody does."""
        leading = [server.raft for server in self.servers.values() if server.raft and server.raft.role is Role.LEADER]
        if not self.faults.members or not leading:
            return list(self.servers)
        members = max(leading, key=lambda raft: raft.term).configuration.members
        return sorted(id for id in members if id in self.servers)

    def leaders(self) -> list[str]:
        """Those that believe to lead."""
        return [id for id, server in self.servers.items() if server.raft and server.raft.role is Role.LEADER]

    def gap_seconds(self) -> float:
        """Until a client asks for the next thing."""
        return min(self.rng.expovariate(self.calls_per_second), GAP_SECONDS_MAX)

    def turn_seconds(self) -> float:
        return self.rng.random() * self.turn_mean

    def app_seconds(self) -> float:
        return self.rng.random() * 0.002

    @abstractmethod
    def snapshot_seconds(self) -> float:
        """Until the next piece of a snapshot has come."""

    @abstractmethod
    def disk_seconds(self, server: Server) -> float:
        """Until the next write of its disk is done."""

    @abstractmethod
    def log(self, server: str, line: str) -> None:
        """Into the trace."""

    @abstractmethod
    def start(self, server: Server) -> None:
        """Unless it runs."""

    @abstractmethod
    def restart_later(self, server: Server) -> None: ...

    @abstractmethod
    def send(self, server: Server, to: str, message: PeerMessage) -> None:
        """A message leaves."""

    @abstractmethod
    def arrive(self, to: str, message: PeerMessage) -> None: ...

    @abstractmethod
    def forward(self, origin: Server, leader_id: str, call: Call) -> None:
        """A call goes on to the leader over a stream that may break: then nobody knows, or it comes back."""

    @abstractmethod
    def ask_for(self, server: Server, change: MembershipChange, timeout_seconds: float) -> None:
        """Somebody asks a server for other members, and waits for its answer."""

    @abstractmethod
    def end_faults_in(self, seconds: float) -> None: ...

    @abstractmethod
    def rage(self, seconds: float) -> None:
        """Let faults befall the cluster for so long, then let it recover."""

    @abstractmethod
    def wait_until(self, what_lacks: Callable[[], str], seconds: float) -> None:
        """Raises InvariantBroken with what still lacks then."""
