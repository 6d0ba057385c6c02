"""Once: a scheduled job that runs in one process of many; and its state on the nodes."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta, tzinfo
from typing import Literal, NamedTuple

from geraft.calls.timeouts import Deadline
from geraft.common.logs import Logger
from geraft.errors import NodeForked, NothingHappened, OutcomeUnknown, Refused
from geraft.objects.context import Context
from geraft.objects.methods import command, query
from geraft.structures.base.handle import StructureHandle, call_store, checked_seconds
from geraft.structures.base.state import StructureState, check_seconds, describe_argument, register_structure
from geraft.structures.coordination.claims import LEASE_SECONDS, retry_idempotent, with_deadline
from geraft.structures.coordination.lease_groups import claim_ended
from geraft.structures.coordination.lease_renewer import Lease, LeasedItem, renewer_of
from geraft.structures.coordination.lease_state import GONE, WAITING, ClaimStatus, LeaseCommands, Leased, check_claim
from geraft.structures.coordination.schedules import Schedule, parse_schedule
from geraft.structures.queueing.workers import ends_process
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, finish

log = Logger(__name__)

LATE_SECONDS = 60.0
"""Default for how late a missed slot (a scheduled time of a job) may still run, in seconds."""
UNFINISHED_MAX = 100
"""Maximum number of unfinished slots (scheduled times) that are stored for a job. A slot is unfinished if the
process that ran it died."""
CLOCK_CHECK_SECONDS = 10.0
"""Longest sleep of a process that waits for the next run of a job. After each sleep the process reads the clock
again, because the clock may have been adjusted."""
CLOCK_STEP_SECONDS = 60.0
"""A slot begins a new range of OnceState.spans if its offset from log time differs from that of the previous slot by
more than this.

That happens when the clock is adjusted, when a slot is taken late, and after a long time without a leader.
"""
SPANS_MAX = 20
"""Maximum length of OnceState.spans. Beyond it, the two earliest spans are merged."""
JITTER_SECONDS = 0.05
"""Length of the random delay with which each process requests a slot (a scheduled time of a job).

Because the requests are spread out, most processes find the slot already taken, and write nothing.
"""


@register_structure
class OnceState(Leased):
    """The state of a scheduled job: which of its slots (scheduled times) processes have taken.

    The wall clock may go back when a clock that ran ahead is corrected. The job then continues after the last slot that
    was taken before the clock went wrong. Slots that were taken too early, by the wrong clock, are not repeated.
    """

    kind = "once"
    spans: list[list[float]] | None = None
    """The ranges of taken slots (scheduled times), as [first slot, last slot] in ascending order. All times within a
    range count as taken. CLOCK_STEP_SECONDS describes when a new range begins.

    None until a slot is taken under the rule `date_may_go_back`: snapshots and hashes of level 1 lack this attribute.
    """
    ahead_seconds = -math.inf
    """The offset of the last slot from the log time at which it was taken. Set together with `spans`."""

    def __init__(self) -> None:
        super().__init__()
        self.last = 0.0
        """The slot that was taken last, in Unix time; initially the time at which the job was registered."""
        self.running: dict[bytes, list[float]] = {}
        """The slots that are running. Maps each claim id to [token generation, token number, slot]."""
        self.unfinished: list[float] = []
        """Slots whose process did not finish the job, the latest last."""

    def is_empty(self) -> bool:
        return False  # the taken slots must be remembered

    def claim_status(self, claim: bytes) -> ClaimStatus:
        return [int(one) for one in self.running[claim][:2]] if claim in self.running else GONE

    def remove(self, state: StructureState, name: str, claim: bytes) -> None:
        self.deadlines.pop(claim, None)
        claim_ended(state, name, claim)
        self.unfinished = sorted([*self.unfinished, self.running.pop(claim)[2]])[-UNFINISHED_MAX:]

    def latest(self, now: float) -> float:
        """Return the latest slot that was taken, ignoring slots that were taken too early because of a wrong clock.

        now: the present Unix time.
        """
        if self.spans is None:
            return self.last
        return max((last for first, last in self.spans if first <= now), default=0.0)

    def take(self, slot: float, context: Context) -> None:
        """Record a slot as taken."""
        if not context.rules.date_may_go_back:
            self.last = max(self.last, slot)
            return
        if self.spans is None:
            self.spans = [[0.0, self.last]] if self.last else []
        # Measured from the wall clock, as in logs of levels 2 and 3, an overdue slot that a fast clock takes shares a
        # range with the slots of that clock. All times between them then count as taken.
        moment = slot if context.rules.slot_offsets else context.time.wall_seconds
        ahead_seconds = moment - context.elapsed_seconds
        span = next((span for span in self.spans if span[1] == self.last), None)
        if span is None or slot < self.last or abs(ahead_seconds - self.ahead_seconds) > CLOCK_STEP_SECONDS:
            span = [slot, slot]
        first = span[0]
        others = [one for one in self.spans if not first <= one[0] <= slot]
        self.spans = sorted([*others, [first, slot]])
        if len(self.spans) > SPANS_MAX:
            (first, _), (_, last), *others = self.spans
            self.spans = [[first, last], *others]
        self.last, self.ahead_seconds = slot, ahead_seconds

    def clock_set_back(self, now: float) -> bool:
        if self.spans is None:
            if self.last <= now:
                return False
            self.spans = [[self.last, self.last]]
        if all(first > now for first, _ in self.spans):  # all were taken too early: treat the job as registered now
            self.spans = [[now, now], *self.spans]
        return True


class OnceCommands(LeaseCommands):
    """Commands and queries of scheduled jobs."""

    @command
    def once_begin(self, name: str) -> float:
        """Register the job; return the last slot taken, or the present time for a new job."""
        now = self.context.time.wall_seconds
        held = self._find(OnceState, name)
        if held is None:
            held = self._find_or_add(OnceState, name)
            held.take(now, self.context)
        return held.latest(now)

    @command
    def once_take(self, name: str, slot: float, claim: bytes, seconds: float) -> ClaimStatus:
        """Take a slot (a scheduled time) under a lease of `seconds`. The slot must be unfinished, or later than all
        slots taken so far.

        Returns GONE if the slot was already taken, and WAITING if it is in the future.
        """
        check_claim(claim)
        check_seconds(seconds)
        check_slot(slot)
        held = self._find_or_add(OnceState, name)
        if claim not in held.running:
            now = self.context.time.wall_seconds
            if slot in held.unfinished:
                held.unfinished.remove(slot)
            elif slot > now:
                return WAITING
            elif slot <= held.latest(now):
                return GONE
            else:
                held.take(slot, self.context)
            held.running[claim] = [self.context.generation, self._next_number(), slot]
        self._set_deadline(name, claim, seconds)
        return held.claim_status(claim)

    @command
    def once_take_later(
        self, name: str, slot: float, claim: bytes, seconds: float, apart_seconds: float, running_max: int
    ) -> ClaimStatus:
        """Take a slot if it is at least apart_seconds after the last one, and fewer than running_max slots are running.

        A running_max of 0 means no limit.
        """
        check_slot(slot)
        check_seconds(apart_seconds)
        if type(running_max) is not int:
            raise Refused(f"running_max must be a whole number, not {describe_argument(running_max)}")
        held = self._find(OnceState, name) or OnceState()
        last = held.latest(self.context.time.wall_seconds)
        refused = is_taken(last, slot, apart_seconds) or 0 < running_max <= len(held.running)
        if refused and claim not in held.running:
            return GONE
        return self.once_take(name, slot, claim, seconds)

    @command
    def once_finish(self, name: str, claim: bytes) -> bool:
        """Mark the slot of this claim as finished; return whether the claim still held it."""
        held = self._find(OnceState, name)
        if held is None or claim not in held.running:
            return False
        held.deadlines.pop(claim, None)
        del held.running[claim]
        claim_ended(self, name, claim)
        return True

    @query
    def once_slots(self, name: str) -> tuple[float, list[float], list[float]]:
        """Return the scheduled times of the last run that started, of the runs in progress, and of the runs that never
        finished.
        """
        held = self._find(OnceState, name)
        if held is None:
            return 0.0, [], []
        return held.latest(self._geraft_date), [one[2] for one in held.running.values()], held.unfinished


def check_slot(slot: float) -> None:
    """Raises Refused for a slot that is not a number."""
    if type(slot) not in (int, float):
        raise Refused(f"a slot must be a Unix time, not {describe_argument(slot)}")


def is_taken(last: float, slot: float, apart_seconds: float) -> bool:
    """Return whether `slot` counts as taken.

    That is the case if it is not later than `last`, the last slot taken, or follows `last` by less than apart_seconds.
    """
    return slot <= last or slot < last + apart_seconds


class Slot(LeasedItem):
    """A time at which the job is to run, assigned to this process.

    The attribute `token` increases with each run of the job, so another system can use it to reject writes from an
    older run.
    """

    def __init__(self, when: datetime, lease: Lease) -> None:
        super().__init__(lease)
        self.time = when

    def __repr__(self) -> str:
        return f"<slot {self.time} of {self._lease.name!r}>"


class Slots(NamedTuple):
    """The scheduled times of a job's runs: the last run that started, the runs in progress, and the runs that never
    finished.
    """

    last: datetime
    running: list[datetime]
    unfinished: list[datetime]


class Once(StructureHandle[OnceCommands]):
    """A scheduled job. Each run takes place in one of the processes that have registered the job.

        nightly = store.once("report", "0 3 * * *", time_zone="Europe/Berlin")
        nightly.run(make_report)  # blocks; calls make_report(slot) for each slot assigned to this process

    schedule: a cron expression (needs the extra `cron`), or an interval in seconds or as a timedelta. Each scheduled
    time is called a slot. Intervals are counted from the start of 1970, so an interval of 60 seconds has a slot at
    every full minute.
    missed: what happens to slots that no process could take in time. "skip" runs the last missed slot if it is at most
    late_seconds old, "latest" runs the last missed slot however old it is, and "all" runs every missed slot.

    Only one process takes each slot (scheduled time). If that process dies, the job has run in part or not at all. With
    again=True, another process then repeats the job. Otherwise the slot is listed in slots().unfinished. If the job
    raises, SystemExit included, the error is logged, and the slot counts as finished.

    If an external scheduler decides when the job runs, omit `schedule`, and call at() for each run.

    A job first runs at the next scheduled time after its registration. time_zone is UTC by default, and all machines
    need the same time zone data. When daylight saving time ends, one hour occurs twice. A job with a fixed time of day
    runs only in the first of these hours, while a schedule such as `*/20 * * * *` runs in both. When daylight saving
    time begins, a job in the skipped hour runs at the end of that hour. If the clocks of a majority of the nodes were
    wrong and are corrected, the job follows the corrected time. It does not run twice for the same scheduled time.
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
        self._schedule: Schedule = parse_schedule(schedule, time_zone)
        self._missed = missed
        self._late_seconds = late_seconds
        self._again = again
        self._lease_seconds = checked_seconds(lease_seconds, "lease_seconds")
        self._passed = 0.0
        """The latest slot that is known to belong to another process."""
        self._pause_seconds = JITTER_SECONDS
        """Pause before this process repeats its request for a slot, if the cluster answered that the slot is still
        in the future."""
        self._sleeper: Waiter | None = None
        self._stopped = False

    def run(self, job: Callable[[Slot], object]) -> None:
        """Call `job` at each scheduled time that is assigned to this process, until stop() is called."""
        for slot in self:
            try:
                job(slot)
            except BaseException as error:
                if ends_process(error):
                    raise
                log.exception("the job %s failed at its slot %s", self.name, slot.time)

    def stop(self) -> None:
        """Start no further runs of the job in this process. run() returns when the current job ends. Safe in any
        thread.
        """
        self._stopped = True
        sleeper = self._sleeper
        if sleeper is not None:
            self._sleeper = None
            finish([sleeper], [None])

    def slots(self) -> Slots:
        """Return the scheduled times of the last run that started, of the runs in progress, and of the runs that never
        finished.
        """
        last, running, unfinished = call_store(self.store.once_slots, self.name)
        when = self._schedule.when
        return Slots(when(last), [when(one) for one in running], [when(one) for one in unfinished])

    def __iter__(self) -> Iterator[Slot]:
        """Iterate over the slots assigned to this process, each at its time. Asking for the next slot finishes the
        previous one.
        """
        known = False
        while not self._stopped:
            try:
                if not known:
                    retry_idempotent(lambda: call_store(self.store.once_begin, self.name), monotonic())
                    known = True
                taken = self._next()
            except NodeForked:
                raise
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
        """Choose one process to run the job for `moment`, a time that comes from an external scheduler. The context
        manager returns a Slot in the chosen process, and None in all others.

            with store.once("report").at(moment) as slot:
                if slot is not None:
                    make_report()

        The cluster chooses the process whose request for `moment` arrives first. Each process waits for a short random
        time before it asks.

        apart_seconds: the minimum time between the `moment` of the previous run and this `moment`. Use it if the
        scheduler's times differ slightly between processes.
        running_max: the maximum number of runs that may be in progress at once, 0 for no limit. If the limit is
        reached, no process runs the job for this `moment`.

        Blocks until `moment` has come and the cluster has answered. If that takes longer than timeout_seconds, the call
        raises the same errors as any write, such as NoLeader. It raises Refused if `moment` is then still in the future
        by the cluster's clock. If your `with` block raises, the cluster records the run as not finished, and lists its
        time in slots().unfinished.
        """
        deadline = Deadline.after(timeout_seconds)
        slot = moment.timestamp()
        store = with_deadline(self.store, deadline)
        local = store.with_options(consistency="stale")
        pause_seconds = JITTER_SECONDS
        while True:
            Waiter().wait(random.uniform(0, pause_seconds))
            last, running, unfinished = retry_idempotent(lambda: call_store(local.once_slots, self.name), deadline)
            status = GONE
            # Most processes find the slot taken, and write nothing. `last` omits the slots that were taken too early.
            if not is_taken(last, slot, apart_seconds) and slot not in (*running, *unfinished):
                status, lease = self._take(store.once_take_later, slot, deadline, apart_seconds, running_max)
            if status != WAITING:
                break
            if monotonic() > deadline:
                raise Refused(f"{moment} is yet to come by the clock of the cluster: correct the clock of this machine")
            pause_seconds = min(2 * pause_seconds, 1.0)
        if status == GONE:
            yield None
            return
        with self._held(slot, lease) as held:
            yield held

    def _next(self) -> tuple[float, Lease] | None:
        """Wait for the next slot, take it, and return it with its lease. Returns None if another process has taken
        the slot, or if the slot is still in the future."""
        last, running, unfinished = self.store.with_options(consistency="stale").once_slots(self.name)
        now = time.time()
        if self._passed > now:  # the clock of this machine was set back
            self._passed = 0.0
        if self._again and unfinished:
            slot = unfinished[0]
        else:
            slot = self._due(max(last, self._passed), now)
            if slot > now:
                self._sleep(min(slot - now, CLOCK_CHECK_SECONDS) + random.uniform(0, JITTER_SECONDS))
                return None
            if slot in (*running, *unfinished):  # taken too early, so `last` omits it, and a request could repeat it
                self._passed = slot
                return None
        deadline = monotonic() + self._lease_seconds
        if self._again:
            status, lease = self._take(self.store.once_take, slot, deadline)
        else:  # once_take would repeat the slot if another process has left it unfinished since the query
            status, lease = self._take(self.store.once_take_later, slot, deadline, 0.0, 0)
        if status == WAITING:  # the clock of this machine is ahead of the cluster's
            self._sleep(random.uniform(0, self._pause_seconds))
            self._pause_seconds = min(2 * self._pause_seconds, CLOCK_CHECK_SECONDS)
            return None
        self._pause_seconds = JITTER_SECONDS
        if status != GONE:
            return slot, lease
        self._passed = max(self._passed, slot)
        self._sleep(random.uniform(0, JITTER_SECONDS))  # the queried node lags
        return None

    def _take(
        self, command: Callable[..., ClaimStatus], slot: float, deadline: float, *conditions: float
    ) -> tuple[ClaimStatus, Lease]:
        """Request a slot until the deadline; return the result and the lease."""
        lease = Lease(self.kind, self.name, self._lease_seconds, True, self)

        def take() -> ClaimStatus:
            asked_at = monotonic()
            status = call_store(command, self.name, slot, lease.claim, lease.seconds, *conditions)
            if len(status) == 2:
                lease.renewed(asked_at, status)
            return status

        try:
            return retry_idempotent(take, deadline), lease
        except BaseException as error:
            renewer_of(self.store).end_failed([lease], error)  # the slot may have been taken
            raise

    @contextmanager
    def _held(self, slot: float, lease: Lease) -> Iterator[Slot]:
        """Renew the lease while the `with` block runs. Mark the slot as finished when the block ends without an
        exception."""
        try:  # covers all lines, as a signal handler may raise at any of them
            held = Slot(self._schedule.when(slot), lease)
            renewer_of(self.store).add(lease, held)
            yield held
            self._finish(lease)
        except BaseException:  # GeneratorExit, too
            renewer_of(self.store).end(lease)
            raise

    def _due(self, last: float, now: float) -> float:
        """Return the slot to take next, which may be in the future."""
        if self._missed == "all":
            return self._schedule.after(last)
        newest = self._schedule.until(now)
        if newest > last and (self._missed == "latest" or now - newest <= self._late_seconds):
            return newest
        return self._schedule.after(now)

    def _finish(self, lease: Lease) -> None:
        renewer_of(self.store).forget(lease)
        attempts = 0

        def end() -> bool:
            nonlocal attempts
            attempts += 1
            return call_store(self.store.once_finish, self.name, lease.claim) or attempts > 1

        try:
            done = retry_idempotent(end, monotonic() + lease.seconds)
        except NothingHappened, OutcomeUnknown:
            done = False
        if not done:
            log.warning(
                "the job %s has finished, but the cluster could not record that: its slot is unfinished", self.name
            )

    def _sleep(self, seconds: float) -> None:
        sleeper = self._sleeper = Waiter()
        if not self._stopped:
            sleeper.wait(seconds)
