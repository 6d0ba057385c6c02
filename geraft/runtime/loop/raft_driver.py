"""RaftDriver: passes events to the Raft core and its effects to their handlers. Also reads a store for the core."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from itertools import count
from typing import Any, NamedTuple, Protocol

from geraft.calls.requests import AdminRequest, Call
from geraft.core.entries import NO_TIME, EntryTime, to_microseconds
from geraft.core.events import Event, Tick
from geraft.core.log import Log
from geraft.core.messages import PeerMessage
from geraft.core.raft import Raft
from geraft.runtime.reports.measurements import Timings
from geraft.storage.base import RaftStorage, StoredState
from geraft.transport.members.read_questions import OnReadIndex
from geraft.transport.services import SnapshotSink


class LeaseView(NamedTuple):
    """The two values that lease reads depend on, as of the core's last step.

    sole_until_seconds: the time, on the node's clock, before which no other node can lead.
    commit_index: the commit index. No write that was ever acknowledged has a higher index.
    """

    sole_until_seconds: float
    commit_index: int


class RaftDriver:
    """Passes events to Raft and each effect to its handler. For the node loop's greenlet only.

    handlers: one function for each kind of effect. None of them may block.
    clock: the monotonic clock that the deadlines of calls refer to.
    wall_clock: a function that returns the Unix time in seconds.
    tokens: a source of unique numbers that identify requests to Raft.
    """

    def __init__(self, raft: Raft, clock: Callable[[], float], wall_clock: Callable[[], float] = time.time) -> None:
        self.raft = raft
        self.clock = clock
        self.wall_clock = wall_clock
        self.tokens = count(1)
        self.handlers: dict[type[Any], Callable[[Any], None]] = {}
        self.timings: Timings | None = None
        """Time measurements of the driver; None until measurements are requested."""
        self.lease_view = LeaseView(-math.inf, raft.commit_index)
        """The LeaseView after the last step. It is replaced as a whole, so any thread may read it."""
        self.before_effects: Callable[[], None] | None = None
        """A function that is called after each step, before its effects are carried out."""

    def add_handlers(self, handlers: dict[type[Any], Callable[[Any], None]]) -> None:
        """Register handlers; each kind of effect has exactly one."""
        assert not handlers.keys() & self.handlers.keys(), "an effect has one handler"
        self.handlers |= handlers

    def update_time(self, now_seconds: float) -> None:
        """Pass the monotonic and the wall clock time to Raft."""
        self.step(Tick(now_seconds=now_seconds, wall_us=to_microseconds(self.wall_clock())))

    def step(self, event: Event) -> None:
        raft, lease_view, handlers = self.raft, self.lease_view, self.handlers
        effects = raft.step(event)
        leader = raft.leadership
        sole_until_seconds = leader.exclusive_until_seconds if leader is not None else -math.inf
        # Before any effect: one may acknowledge a write that every later read must see, or let another node lead.
        if lease_view.commit_index != raft.commit_index or lease_view.sole_until_seconds != sole_until_seconds:
            self.lease_view = LeaseView(sole_until_seconds, raft.commit_index)
        if self.before_effects is not None:
            self.before_effects()
        for effect in effects:
            handlers[type(effect)](effect)


def log_from(state: StoredState) -> Log:
    """Return the core's record of the log that a store holds."""
    return Log(base=state.base, last_entry=state.last_entry, terms=state.terms, configurations=state.configurations)


def time_of_last_entry(storage: RaftStorage, state: StoredState) -> EntryTime:
    """Log time of the last entry in the open store. Blocks as RaftStorage.read does.

    The entries of a recovery have a date, but no elapsed time. The time continues from the entry before them.
    """
    index = state.last_entry.index
    while index > state.base.index and (batches := storage.read(index, index, 1)):
        if (time := batches[-1].time).elapsed_us or not time.wall_us:
            return time
        index -= 1
    return NO_TIME


class PeerTransport(Protocol):
    """The part of the transport that the node loop uses (transport.transport.Transport). Nothing in it blocks."""

    @property
    def command_bytes_max(self) -> int:
        """Size of the largest command that fits into a message to every member."""

    def send(self, to: str, message: PeerMessage) -> None: ...

    def set_peers(self, peers: dict[str, str]) -> None: ...

    def forward(self, leader_id: str, calls: list[Call]) -> None: ...

    def forward_admin_request(self, leader_id: str, admin_request: AdminRequest) -> None: ...

    def fetch_snapshot(self, leader_id: str, sink: SnapshotSink) -> None: ...

    def keep_connected(self, peer: str) -> bool:
        """Open a connection to the peer if there is none. Returns whether calls can reach the peer now."""
        return True

    def is_unresolved(self, peer: str) -> bool:
        """Return whether the lookups of the peer's host name fail at present."""
        return False

    def can_ask_read_index(self, leader_id: str) -> bool:
        """Whether ask_read_index can reach the leader now. Any thread."""
        return False

    def ask_read_index(self, leader_id: str, term: int, answered: OnReadIndex) -> None:
        """Ask the leader of the term for its read index and commit index. answered: called once, with the result. Any
        thread."""
        answered(None)

    def request_progress(self, leader_id: str, on_answer: Callable[[int, int], None]) -> None:
        """Ask the leader for the indexes of its last applied entry and of its last entry. Any thread."""
        return None
