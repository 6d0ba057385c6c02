"""Interfaces through which simulated servers, their components and clients use the simulation: time, random numbers,
other servers and faults.

World, Server and Injector are abstract, so that their users do not depend on the implementations in cluster.py,
server.py and injector.py.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from geraft.calls.requests import Call, Consistency, RemoteCall, TransferRequest
from geraft.core.effects import Role
from geraft.core.entries import EntryId
from geraft.core.membership import Member, MembershipChange
from geraft.core.messages import PeerMessage
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageFailed
from geraft.feeds.items import FeedPage
from geraft.replicated.sessions import SessionLimits
from geraft.runtime.loop.node_loop import NodeLoop
from geraft.testing.simulation.agenda import Agenda
from geraft.testing.simulation.app_under_test import AppFactory, AppUnderTest, Commands, Comparison
from geraft.testing.simulation.disk import SimulatedDisk, SimulatedFiles
from geraft.testing.simulation.faults import Faults
from geraft.testing.simulation.own_disk import SimulatedAppDisk
from geraft.testing.simulation.published_leases import SimulatedLeaseFile
from geraft.transport.members.read_questions import OnReadIndex
from geraft.transport.services import SnapshotSink

GAP_SECONDS_MAX = 4.0
"""Longest pause between two calls of a client.

The pause is long enough for a group to quiesce. It must also be short: a client whose session has expired pauses twice,
and must still be served within the time limit after the faults.
"""
WALL_ZERO = 1_800_000_000.0
"""Unix time at which each simulation begins."""


class Server(ABC):
    """Interface of a simulated server.

    raft: the server's Raft instance, or None while the server is down.
    life: the number of times that the server's node was started.
    process: the number of times that the server's process was started. It can be lower than `life`, because a process
    with many groups outlives a node that fails.
    store_ids: the ids of all stores that the server has had.
    calls: the unanswered calls, each with the function to run if the server crashes.
    """

    world: World
    id: str
    store_id: str
    store_ids: list[str]
    lease_file: SimulatedLeaseFile
    raft: Raft | None
    loop: NodeLoop
    disk: SimulatedDisk
    repository: SimulatedFiles
    app_disk: SimulatedAppDisk
    app_under_test: AppUnderTest | None
    term: int
    life: int
    process: int
    process_runs: bool
    paused_until: float
    awake_since: float
    """Time of the server's last start, or of the end of its last pause."""
    heard: dict[str, float]
    """Time of the last message from each peer."""
    transfers: list[tuple[float, TransferRequest]]
    """Requested leadership transfers, each with the time of the request."""
    transfer_ended_at: float
    """Time at which the last transfer ended."""
    calls: dict[int, tuple[RemoteCall, Callable[[], None]]]
    on_their_way: dict[int, Call]
    """Forwarded calls whose request or reply is in transit."""
    arrives_damaged: SnapshotSink | None
    app_errors_due: int

    @property
    @abstractmethod
    def stays_awake(self) -> bool:
        """Whether the nodes of this server never quiesce."""

    @abstractmethod
    def clock(self) -> float: ...

    @abstractmethod
    def wall_clock(self) -> float: ...

    @abstractmethod
    def start(self, settings: Settings) -> None: ...

    @abstractmethod
    def at_once(self, action: Callable[..., None], *args: Any) -> None:
        """Run the action now, or at the end of a pause. Does nothing if the server is down."""

    @abstractmethod
    def later(self, seconds: float, action: Callable[..., None], *args: Any) -> None:
        """Run the action after the given time. If the server is paused then, run it at the end of the pause.

        Does nothing if the server has crashed or restarted by then. The power may fail during the action.
        """

    @abstractmethod
    def put(self, item: Any) -> None:
        """Put an item into the node's inbox."""

    @abstractmethod
    def amid_effects(self, action: Callable[..., None], *args: Any) -> None:
        """Run the action while the node loop carries out effects, or while the disk or the app reports to the loop."""

    @abstractmethod
    def read_here(self, call: RemoteCall) -> None:
        """Run a read in a thread of the server's process.

        The thread passes the read to the node loop only if it can't answer the read itself.
        """

    @abstractmethod
    def arrived(self, message: PeerMessage) -> None:
        """Receive a message from a peer."""

    @abstractmethod
    def answered(self, number: int) -> None:
        """Remove an answered call from the server's open calls."""

    @abstractmethod
    def tick_soon(self) -> None:
        """Schedule the next tick soon, because it has work to do."""

    @abstractmethod
    def may_lose_power(self) -> None:
        """Mark a point between two effects. Raises PowerFailed if the power fails here."""

    @abstractmethod
    def fail(self, error: StorageFailed) -> None:
        """Stop the node after a storage error, as a real node stops. Every caller gets an error."""

    @abstractmethod
    def crash_and_return(self, life: int) -> None:
        """Crash the server and restart it later. Does nothing if the server has restarted since its start number
        `life`."""

    @abstractmethod
    def read_applied(self, after: int, bytes_max: int, *, from_disk: bool) -> FeedPage:
        """Return a page of the commands that were applied after the index `after`, for the consumer of a feed.

        from_disk: read the commands from the log store instead of memory.
        """

    @abstractmethod
    def read_snapshot(self, last_entry: EntryId, read: list[tuple[Snapshot, bytes] | str]) -> None:
        """Read a snapshot for a follower, and append the result to the list `read`.

        The result is the snapshot record with the snapshot's bytes, or the reason why the snapshot is unavailable.
        """


class Injector(ABC):
    """Interface of the component that injects faults into the cluster.

    Servers report to it the events after which a fault would be most harmful.

    is_active: whether faults still occur.
    """

    is_active: bool

    @abstractmethod
    def reaches(self, sender: str, to: str) -> bool:
        """Whether a message from the sender would reach the receiver now."""

    @abstractmethod
    def process_ended(self, id: str) -> None:
        """Handle the end of a server's process. Other servers may be notified of it, as if by the operating system."""

    @abstractmethod
    def leads(self, id: str) -> None:
        """Handle the election of a server."""

    @abstractmethod
    def campaigns(self, id: str) -> None:
        """Handle the start of a server's campaign."""

    @abstractmethod
    def changes_configuration(self, id: str) -> None:
        """Handle a configuration that a leader has appended and no other server has received yet."""


class World(ABC):
    """Interface through which servers and clients use the simulation.

    rng: the main random generator, which the seed determines.
    chance: a separate random generator. Drawing from it leaves the rest of the history unchanged.
    read_leases: whether the nodes may hold read leases. Otherwise lease reads use the exclusive lease.
    read_consistencies: those from which clients choose for a read.
    at: a function that runs an action after the given number of seconds.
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
    session_limits: SessionLimits
    followers_read: bool
    read_leases: bool
    read_consistencies: tuple[Consistency, ...]
    own_disks: bool
    clock_jumps: bool
    folds: bool
    fold_share: float
    snapshot_chance: float
    compaction_interval_seconds: float
    compaction_log_bytes: int
    latency: float
    disk_mean: float
    turn_mean: float
    calls_per_second: float
    clients_rest_until_seconds = 0.0
    patience_seconds: float
    """Time within which a leader without a majority must step down."""
    _last_number: int

    @property
    def now(self) -> float:
        return self.agenda.now

    def wall_clock(self) -> float:
        """Return the true Unix time. The wall clock of a server may differ."""
        return WALL_ZERO + self.agenda.now

    def count(self, situation: str, times: int = 1) -> None:
        self.counters[situation] += times

    def next_number(self) -> int:
        self._last_number += 1
        return self._last_number

    def with_command(self, write: bytes) -> bytes:
        """Return the write, followed by a command for the user's app if there is one."""
        commands = self.commands
        if commands is None:
            return write
        return write + b"\n" + (commands(self.rng) if callable(commands) else self.rng.choice(commands))

    def address(self, id: str) -> str:
        """Return the address with which a server joins the cluster."""
        return f"{id}.test:1"

    def named(self, ids: Iterable[str], asked: Raft) -> tuple[Member, ...]:
        """Return a Member for each id, for a membership request to the server `asked`.

        The address is left empty for members that are already in that server's configuration.
        """
        known = asked.configuration.members
        return tuple(Member(id, "" if id in known else self.address(id)) for id in sorted(ids))

    def members(self) -> list[str]:
        """Return the members according to the leader of the latest term, or all servers if there is no leader."""
        leading = [server.raft for server in self.servers.values() if server.raft and server.raft.role is Role.LEADER]
        if not self.faults.members or not leading:
            return list(self.servers)
        members = max(leading, key=lambda raft: raft.term).configuration.members
        return sorted(id for id in members if id in self.servers)

    def leaders(self) -> list[str]:
        """Return the servers in the role of leader. Deposed leaders that have not noticed it yet are among them."""
        return [id for id, server in self.servers.items() if server.raft and server.raft.role is Role.LEADER]

    def gap_seconds(self) -> float:
        """Return a random pause before a client's next call."""
        return self.after_rest(min(self.rng.expovariate(self.calls_per_second), GAP_SECONDS_MAX))

    def after_rest(self, seconds: float) -> float:
        """Return a client's pause, extended to the end of a rest of all clients."""
        return max(seconds, self.clients_rest_until_seconds - self.now)

    def turn_seconds(self) -> float:
        return self.rng.random() * self.turn_mean

    def app_seconds(self) -> float:
        return self.rng.random() * 0.002

    @abstractmethod
    def snapshot_seconds(self) -> float:
        """Return the seconds until the next piece of a snapshot arrives."""

    @abstractmethod
    def disk_seconds(self, server: Server) -> float:
        """Return the seconds until the server's next disk write is complete."""

    @abstractmethod
    def log(self, server: str, line: str) -> None:
        """Write a line to the trace."""

    @abstractmethod
    def start(self, server: Server) -> None:
        """Start the server unless it runs."""

    @abstractmethod
    def restart_later(self, server: Server) -> None: ...

    @abstractmethod
    def send(self, server: Server, to: str, message: PeerMessage) -> None:
        """Send a message to another server."""

    @abstractmethod
    def arrive(self, to: str, message: PeerMessage) -> None: ...

    @abstractmethod
    def forward(self, origin: Server, leader_id: str, call: Call) -> None:
        """Forward a call to the leader over a stream that may break.

        If the stream breaks, a write that may have reached the leader fails with OutcomeUnknown. Any other call returns
        to the origin server and waits there for a leader.
        """

    @abstractmethod
    def ask_read_index(self, origin: Server, leader_id: str, term: int, answered: OnReadIndex) -> None:
        """Send a follower's read-index request to the leader, over a connection that may break."""

    @abstractmethod
    def ask_for(self, server: Server, change: MembershipChange, timeout_seconds: float) -> None:
        """Request a membership change from a server, which must answer the request."""

    @abstractmethod
    def end_faults_in(self, seconds: float) -> None: ...

    @abstractmethod
    def rage(self, seconds: float) -> None:
        """Inject faults for the given time, then let the cluster recover."""

    @abstractmethod
    def wait_until(self, what_lacks: Callable[[], str], seconds: float) -> None:
        """Run the simulation until what_lacks() returns an empty string.

        Raises InvariantBroken with the last returned text if that takes longer than `seconds`.
        """
