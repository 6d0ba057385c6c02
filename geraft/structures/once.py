"""Once: a job that runs at certain times, in one process of all; and its state on the nodes."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta, tzinfo
from typing import Literal, NamedTuple

from geraft.common.logs import Logger
from geraft.errors import NothingHappened, OutcomeUnknown, Refused
from geraft.objects.methods import command, query
from geraft.structures.claims import LEASE_SECONDS, in_time, retried
from geraft.structures.handle import Handle, ask, checked_time
from geraft.structures.lease_renewer import Held, Lease, keeper_of
from geraft.structures.lease_state import GONE, WAITS, LeaseCommands, Leased, Standing, check_claim
from geraft.structures.schedules import Schedule, schedule_of
from geraft.structures.state import Frame, check_seconds, structure
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, finish

log = Logger(__name__)

LATE_SECONDS = 60.0
"""A slot that no process was free for may be so late, if no other time is given."""
UNFINISHED_MAX = 100
"""So many slots are remembered whose process died."""
LOOK_SECONDS = 10.0
"""How often a process that waits for the next slot looks at the clock, which may be set."""
SPREAD_SECONDS = 0.05
"""Within this time after a slot has come the processes ask for it, so that most find it taken and write nothing."""


@structure
class OnceState(Leased):
    kind = "once"

    def __init__(self) -> None:
        super().__init__()
        self.last = 0.0
        """The latest slot that was taken, in Unix time; at first, when the job became known."""
        self.running: dict[bytes, list[float]] = {}
        """[generation, number of the token, slot] by claim."""
        self.unfinished: list[float] = []
        """Slots whose process did not come to their end, the latest last."""

    def is_empty(self) -> bool:
        return False  # or nobody would know which slots have been

    def standing(self, claim: bytes) -> Standing:
        return [int(one) for one in self.running[claim][:2]] if claim in self.running else GONE

    def remove(self, frame: Frame, name: str, claim: bytes) -> None:
        self.deadlines.pop(claim, None)
        self.unfinished = sorted([*self.unfinished, self.running.pop(claim)[2]])[-UNFINISHED_MAX:]


class OnceCommands(LeaseCommands):
    """What the processes do that share a job."""

    @command
    def once_begin(self, name: str) -> float:
        """Make the job known; the last slot that was taken, or the time now."""
        if self._find(OnceState, name) is None:
            self._find_or_add(OnceState, name).last = self.context.time.wall_seconds
        held = self._find(OnceState, name)
        assert held is not None
        return held.last

    @command
    def once_take(self, name: str, slot: float, claim: bytes, seconds: float) -> Standing:
        """Take a slot, if none so late was taken or if it is unfinished. GONE: it has been taken; WAITS: too early."""
        check_claim(claim)
        check_seconds(seconds)
        check_slot(slot)
        held = self._find_or_add(OnceState, name)
        if claim not in held.running:
            if slot > self.context.time.wall_seconds:
                return WAITS
            if slot in held.unfinished:
                held.unfinished.remove(slot)
            elif slot <= held.last:
                return GONE
            held.last = max(held.last, slot)
            held.running[claim] = [self.context.generation, self._next_number(), slot]
        self._fall_due_in(name, claim, seconds)
        return held.standing(claim)

    @command
    def once_take_later(
        self, name: str, slot: float, claim: bytes, seconds: float, apart_seconds: float, running_max: int
    ) -> Standing:
        """Take a slot that follows the last one by apart_seconds, if fewer than running_max run; 0: any number may."""
        check_slot(slot)
        check_seconds(apart_seconds)
        if type(running_max) is not int:
            raise Refused(f"running_max must be a whole number, not {running_max!r}")
        held = self._find(OnceState, name) or OnceState()
        refused = is_taken(held.last, slot, apart_seconds) or 0 < running_max <= len(held.running)
        if refused and claim not in held.running:
            return GONE
        return self.once_take(name, slot, claim, seconds)

    @command
    def once_finish(self, name: str, claim: bytes) -> bool:
        """The job of this slot is done; whether it was still this claim's."""
        held = self._find(OnceState, name)
        if held is None or claim not in held.running:
            return False
        held.deadlines.pop(claim, None)
        del held.running[claim]
        return True

    @query
    def once_slots(self, name: str) -> tuple[float, list[float], list[float]]:
        """The last one taken, those that run, and those unfinished."""
        held = self._find(OnceState, name)
        return (
            (0.0, [], []) if held is None else (held.last, [one[2] for one in held.running.values()], held.unfinished)
        )


def check_slot(slot: float) -> None:
    """Raises Refused for what is no time."""
    if type(slot) not in (int, float):
        raise Refused(f"a slot must be a Unix time, not {slot!r}")


def is_taken(last: float, slot: float, apart_seconds: float) -> bool:
    """Whether the slot is not later than the last one taken, or by less than apart_seconds."""
    return slot <= last or slot < last + apart_seconds


class Slot(Held):
    """A time at which a job is to run, and which fell to this process."""

    def __init__(self, when: datetime, lease: Lease) -> None:
        super().__init__(lease)
        self.time = when

    def __repr__(self) -> str:
        return f"<slot {self.time} of {self._lease.name!r}>"


class Slots(NamedTuple):
    """What became of a job's slots: when the last one was taken, which run now, and which never came to their end."""

    last: datetime
    running: list[datetime]
    unfinished: list[datetime]


class Once(Handle[OnceCommands]):
    """A job that runs at certain times in one of all processes that know it.

        nightly = store.once("report", "0 3 * * *", time_zone="Europe/Berlin")
        nightly.run(make_report)  # blocks, and calls make_report(slot) for each slot that falls to this process

    schedule: a cron line (needs the extra `cron`), or a number of seconds, or a timedelta: then the slots are the
    multiples of it since 1970. missed: what is done about slots at which no process was free, or none ran: "skip" takes
    what is no more than late_seconds ago, "latest" the last one however old, "all" each one.

    A slot is taken once. If its process dies, its job has run in part or not at all: again=True has another process run
    it anew, otherwise it stands in slots().unfinished. A job that raises is logged, and done.

    Without a schedule it serves a scheduler of yours, which says when: `at` tells whose turn that is.
    """

    kind = "once"

    def __init__(
        self,
        store: OnceCommands,
        name: str,
        schedule: str | float | timedelta | None = None,
        *,
        time_zone: str | tzinfo = "UTC",
        missed: Literal["skip", "latest", "all"] = "skip",
        late_seconds: float = LATE_SECONDS,
        again: bool = False,
        lease_seconds: float = LEASE_SECONDS,
    ) -> None:
        super().__init__(store, name)
        if missed not in ("skip", "latest", "all"):
            raise ValueError(f'missed must be "skip", "latest" or "all", not {missed!r}')
        self._schedule: Schedule = schedule_of(schedule, time_zone)
        self._missed = missed
        self._late_seconds = late_seconds
        self._again = again
        self._lease_seconds = checked_time(lease_seconds, "lease_seconds")
        self._passed = 0.0
        """The latest slot of which we know that another process has it."""
        self._sleeper: Waiter | None = None
        self._stopped = False

    def run(self, job: Callable[[Slot], object]) -> None:
        """Call the job for each slot that falls to this process, until stop is called."""
        for slot in self:
            try:
                job(slot)
            except Exception:
                log.exception("the job %s failed at its slot %s", self.name, slot.time)

    def stop(self) -> None:
        """Take no more slots, from any thread: run returns, once its job is done."""
        self._stopped = True
        sleeper = self._sleeper
        if sleeper is not None:
            self._sleeper = None
            finish([sleeper], [None])

    def slots(self) -> Slots:
        """What became of them so far."""
        last, running, unfinished = ask(self.store.once_slots, self.name)
        when = self._schedule.when
        return Slots(when(last), [when(one) for one in running], [when(one) for one in unfinished])

    def __iter__(self) -> Iterator[Slot]:
        """The slots that fall to this process, each when it comes. One is done when the next is asked for."""
        known = False
        while not self._stopped:
            try:
                if not known:
                    retried(lambda: ask(self.store.once_begin, self.name), monotonic())
                    known = True
                taken = self._next()
            except (NothingHappened, OutcomeUnknown) as error:
                log.info("the job %s waits for the cluster: %s", self.name, error)
                self._sleep(1.0)
                continue
            if taken is None:
                continue
            with self._held(*taken) as slot:
                yield slot

    @contextmanager
    def at(
        self, moment: datetime, *, apart_seconds: float = 0.0, running_max: int = 0, timeout_seconds: float = 30.0
    ) -> Iterator[Slot | None]:
        """The slot of a time that a scheduler of yours knows, or None if it falls to another process.

            with store.once("report").at(moment) as slot:
                if slot is not None:
                    make_report()

        The first process that asks has it. apart_seconds: by so much it must follow the last one, for processes that
        differ a little about the time. running_max: if so many run, nobody has it; 0: any number may.

        Blocks until the moment has come and the cluster has said whose it is. If it can't in time, this raises what a
        command does. A block that raises leaves its slot unfinished.
        """
        deadline = monotonic() + timeout_seconds
        slot = moment.timestamp()
        store = in_time(self.store, deadline)
        local = store.with_options(consistency="stale")
        pause_seconds = SPREAD_SECONDS
        while True:
            Waiter().wait(random.uniform(0, pause_seconds))
            last, _, _ = retried(lambda: ask(local.once_slots, self.name), deadline)
            standing = GONE
            if not is_taken(last, slot, apart_seconds):  # most find it taken, and write nothing
                standing, lease = self._take(store.once_take_later, slot, deadline, apart_seconds, running_max)
            if standing != WAITS:
                break
            if monotonic() > deadline:
                raise Refused(f"{moment} is yet to come by the clock of the cluster: set the clock of this machine")
            pause_seconds = min(2 * pause_seconds, 1.0)
        if standing == GONE:
            yield None
            return
        with self._held(slot, lease) as held:
            yield held

    def _next(self) -> tuple[float, Lease] | None:
        """Wait for the next slot, and take it; None if another process has, or it has not come yet."""
        last, _, unfinished = self.store.with_options(consistency="stale").once_slots(self.name)
        now = time.time()
        slot = unfinished[0] if self._again and unfinished else self._due(max(last, self._passed), now)
        if slot > now:
            self._sleep(min(slot - now, LOOK_SECONDS) + random.uniform(0, SPREAD_SECONDS))
            return None
        standing, lease = self._take(self.store.once_take, slot, monotonic() + self._lease_seconds)
        if len(standing) == 2:
            return slot, lease
        if standing == GONE:
            self._passed = max(self._passed, slot)
        self._sleep(random.uniform(0, SPREAD_SECONDS))  # our node lags, or the cluster's clock
        return None

    def _take(
        self, command: Callable[..., Standing], slot: float, deadline: float, *conditions: float
    ) -> tuple[Standing, Lease]:
        """Ask for a slot until the deadline, and give what came of it."""
        lease = Lease(self.kind, self.name, self._lease_seconds, True, self)

        def take() -> Standing:
            asked_at = monotonic()
            standing = ask(command, self.name, slot, lease.claim, lease.seconds, *conditions)
            if len(standing) == 2:
                lease.renewed(asked_at, standing)
            return standing

        return retried(take, deadline), lease

    @contextmanager
    def _held(self, slot: float, lease: Lease) -> Iterator[Slot]:
        """Renew the lease while the block runs. At its end the slot is done, unless it was left in the midst of it."""
        keeper = keeper_of(self.store)
        keeper.add(lease)
        try:
            yield Slot(self._schedule.when(slot), lease)
        except BaseException:  # GeneratorExit, too
            keeper.end(lease)
            raise
        self._finish(lease)

    def _due(self, last: float, now: float) -> float:
        """The slot to take next, which may be to come."""
        if self._missed == "all":
            return self._schedule.after(last)
        newest = self._schedule.until(now)
        if newest > last and (self._missed == "latest" or now - newest <= self._late_seconds):
            return newest
        return self._schedule.after(now)

    def _finish(self, lease: Lease) -> None:
        keeper_of(self.store).forget(lease)
        attempts = 0

        def end() -> bool:
            nonlocal attempts
            attempts += 1
            return ask(self.store.once_finish, self.name, lease.claim) or attempts > 1

        try:
            done = retried(end, monotonic() + lease.seconds)
        except (NothingHappened, OutcomeUnknown):
            done = False
        if not done:
            log.warning("the job %s ran to its end, which the cluster does not know: its slot is unfinished", self.name)

    def _sleep(self, seconds: float) -> None:
        sleeper = self._sleeper = Waiter()
        if not self._stopped:
            sleeper.wait(seconds)
