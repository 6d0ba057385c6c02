"""A node's Raft, and who carries out each kind of its effects."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from itertools import count
from random import Random
from typing import Any, NamedTuple, TypeVar

from geraft.core.entries import NO_TIME, EntryTime, in_us
from geraft.core.events import Event, Tick
from geraft.core.log import Log
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot
from geraft.runtime.measurements import Timings
from geraft.storage.base import RaftStorage, StoredState


class Claim(NamedTuple):
    """What Raft vouches for after a step: nobody else leads before sole_until_seconds, by the clock of the node, and
    nothing that was ever answered has an index above commit_index."""

    sole_until_seconds: float
    commit_index: int


AnyRaft = TypeVar("AnyRaft", bound=Raft)


class Engine:
    """Tells Raft what happens, and hands each effect to whoever carries it out. The node loop's greenlet only.

    carry_out: by kind of effect; none of them blocks. clock: that of the calls' deadlines. wall_clock: Unix time in
    seconds. tokens: names under which Raft is asked for something, each once.
    """

    def __init__(self, raft: Raft, clock: Callable[[], float], wall_clock: Callable[[], float] = time.time) -> None:
        self.raft = raft
        self.clock = clock
        self.wall_clock = wall_clock
        self.tokens = count(1)
        self.carry_out: dict[type[Any], Callable[[Any], None]] = {}
        self.timings: Timings | None = None
        """Once somebody wants to know how long things take."""
        self.claim = Claim(-math.inf, raft.commit_index)
        """Replaced as a whole, for any thread."""
        # What comes before the first tick is answered with the time of day, too: without it a leader takes our word for
        # his, and his clock may be the one that is wrong.
        raft.clock.ticked(raft.now, in_us(wall_clock()))

    def carry_out_by(self, carriers: dict[type[Any], Callable[[Any], None]]) -> None:
        """Have these carry out effects of these kinds; each kind belongs to one part alone."""
        assert not carriers.keys() & self.carry_out.keys(), "a second one would take it from the first"
        self.carry_out |= carriers

    def tell_time(self, now_seconds: float) -> None:
        """Tell Raft what the clock says, and the wall clock."""
        self.step(Tick(now_seconds=now_seconds, wall_us=in_us(self.wall_clock())))

    def step(self, event: Event) -> None:
        raft, claim, carry_out = self.raft, self.claim, self.carry_out
        effects = raft.step(event)
        leader = raft.leadership
        sole_until_seconds = leader.sole_until_seconds if leader is not None else -math.inf
        # Before the first effect: it may answer a write that every later read must see, or let another one lead.
        if claim.commit_index != raft.commit_index or claim.sole_until_seconds != sole_until_seconds:
            self.claim = Claim(sole_until_seconds, raft.commit_index)
        for effect in effects:
            carry_out[type(effect)](effect)


def raft_from(
    id: str,
    store_id: str,
    state: StoredState,
    snapshots: Sequence[Snapshot],
    settings: Settings,
    rng: Random,
    now_seconds: float,
    kind: type[AnyRaft],
    log_time: EntryTime = NO_TIME,
    applied_index: int = 0,
) -> AnyRaft:
    """A Raft that goes on from what a store holds. snapshots: those that the app can go on from.

    log_time: of the last entry, or of the last snapshot if that is later. applied_index: up to which entry the app's
    state reaches, if that is no snapshot.
    """
    return kind(
        id=id,
        store_id=store_id,
        ballot=state.ballot,
        log=Log(base=state.base, last_entry=state.last_entry, terms=state.terms, configurations=state.configurations),
        settings=settings,
        rng=rng,
        now_seconds=now_seconds,
        snapshots=list(snapshots),
        log_time=log_time,
        applied_index=applied_index,
    )


def time_of_last_entry(storage: RaftStorage, state: StoredState) -> EntryTime:
    """What the open store has as the time of the last entry it holds. Blocks as RaftStorage.read."""
    last_index = state.last_entry.index
    if last_index == state.base.index:
        return NO_TIME
    batches = storage.read(last_index, last_index, 1)
    return batches[-1].time if batches else NO_TIME
