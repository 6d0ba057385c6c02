"""The module that a Celery app imports to use geraft. The import registers the transport for geraft:// broker URLs, and
makes Celery batch the tasks of a group and retry a worker's sends during an outage (sending.py).

GeraftScheduler lets several processes of Celery beat run, of which only one is active. If it dies, another one takes
over.

    app.conf.geraft_store = "mysite.cluster:store"

    celery -A mysite beat -S geraft
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from functools import cached_property
from typing import Any

from celery.beat import ScheduleEntry, Scheduler
from celery.utils.log import get_logger
from kombu.transport import TRANSPORT_ALIASES

from geraft.common.no_ops import do_nothing
from geraft.errors import ConfigError, Conflict, NothingHappened, OutcomeUnknown
from geraft.structures import Dict, Election
from geraft.threads.forked_greenlets import daemon_thread
from geraft_jobs import sending
from geraft_jobs.default_names import name_for_application, name_for_site
from geraft_jobs.stores import store_of

log = get_logger(__name__)

TRANSPORT_ALIASES["geraft"] = "geraft_jobs.transport:Transport"
sending.install()

NAME = "celery beat"
LEASE_SECONDS = 1.0
"""Time after the death of the active beat until another one can take over."""
LOOK_SECONDS = 0.1
"""Interval at which the other beats check whether there is an active one."""
PAUSE_SECONDS = 1.0
"""Pause after an error."""
RESIGN_SECONDS = 2.0
"""Time limit for resigning from the election when a Celery beat process stops, so that another one can take over."""

Runs = list[float]
"""A list of two numbers for a scheduled task: the Unix time at which it was last sent, and how often it was sent."""


class GeraftScheduler(Scheduler):  # type: ignore[misc]
    """A scheduler for Celery beat that sends the tasks of beat_schedule only while it is the active beat of the
    cluster. Run one on each machine.

    The cluster stores when each task was last sent, so the next active beat continues from there. Each run is recorded
    before its task is sent, and only one beat can record it. So a run is sent once, or not at all if the beat dies
    between the two steps.

    If you stop the active beat, another one takes over at once. `store.election(geraft_name).leader` shows which beat
    is active.

    Settings of the Celery app:

    - geraft_store: The Structures object that geraft.open returned, a function that returns it, or the
      "package.module:name" of either. In Django's settings, write `CELERY_GERAFT_STORE = "geraft_django:store"`.
      Required.
    - geraft_name: Beats with the same name elect one active beat. By default, each site and each name of a Celery
      application has its own, and the first one in the cluster has `celery beat`.
    - geraft_lease_seconds: How long after a failure of the active beat another beat takes over. The active beat writes
      to the cluster three times in each such period, so a higher value causes fewer writes. Default: 1.
    """

    def __init__(self, app: Any, *args: Any, **kwargs: Any) -> None:
        self._given = app.conf.get("geraft_store")
        if not self._given:
            raise ConfigError('set geraft_store in the settings of Celery, as in geraft_store = "mysite.cluster:store"')
        self._store = store_of(self._given)
        self._lease_seconds = float(app.conf.get("geraft_lease_seconds") or LEASE_SECONDS)
        self._check_site: Callable[[], None] = do_nothing
        self._held: Election | None = None
        """The election that this beat has won; None while another beat may be active."""
        self._known: dict[str, Runs] | None = None
        """The last send time and the run count of each task, cached from the cluster. None if they must be read
        again before the next task is sent."""
        super().__init__(app, *args, **kwargs)

    @cached_property
    def _name(self) -> str:
        if given := self.app.conf.get("geraft_name"):
            return str(given)
        store = self._store.get()
        of_site, self._check_site = name_for_site(store, NAME, "set geraft_name in the settings of Celery")
        return name_for_application(store, of_site, self.app.main)

    @property
    def info(self) -> str:
        return f"    . cluster -> {self._given}"

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send a due task if this beat is the active one. Returns the seconds until the next call."""
        try:
            if self._is_active() or self._take_over():
                self._check_site()
                if self._known is None:
                    self._known = self._read_runs()
                seconds: float = super().tick(*args, **kwargs)
                return seconds
            return LOOK_SECONDS
        except Conflict as error:
            log.warning("beat: this one is not the active one any more: %s", error)
            self._stand_down()
        except (NothingHappened, OutcomeUnknown) as error:
            log.warning("beat: waits for the cluster: %s", error)
            self._known = None
        return PAUSE_SECONDS

    def reserve(self, entry: ScheduleEntry) -> ScheduleEntry:
        """Record in the cluster that the task runs now. Raises Conflict if another beat has already recorded this
        run."""
        assert self._known is not None
        following = next(entry)
        runs = runs_of(following)
        if not self._runs.compare_and_set(entry.name, self._known.get(entry.name, Dict.ABSENT), runs):
            raise Conflict(f"another beat has sent {entry.name}")
        self._known[entry.name] = runs
        self.schedule[entry.name] = following
        return following

    def close(self) -> None:
        """End the beat and let another one take over at once."""
        super().close()
        if self._held is not None:
            # A signal handler may have interrupted a call of this thread, so another thread hands over.
            resigning = daemon_thread(self._stand_down, name="geraft resignation")
            resigning.start()
            resigning.join(RESIGN_SECONDS)

    # Election of the active beat

    def _is_active(self) -> bool:
        if self._held is not None and self._held.lost:
            log.warning("beat: this one may not be the active one any more")
            self._stand_down()
        return self._held is not None

    def _take_over(self) -> bool:
        store = self._store.get()
        if store.with_options(consistency="stale").election(self._name).leader is not None:
            return False
        election = store.election(self._name, lease_seconds=self._lease_seconds)
        if not election.acquire(timeout_seconds=0.0):
            return False
        self._held = election
        log.info("beat: this one is active now")
        return True

    def _stand_down(self) -> None:
        held, self._held = self._held, None
        self._known = None
        if held is not None:
            try:
                held.resign()
            except RuntimeError:
                pass  # the election was lost already

    # Stored runs

    @property
    def _runs(self) -> Dict[str, Runs]:
        return self._store.get().dict(f"{self._name} runs")

    def _read_runs(self) -> dict[str, Runs]:
        """Return each task's last send time and run count, as the last active beat stored them.

        Also adds records for tasks that are new in the schedule, and deletes the records of removed tasks.
        """
        held = self._runs
        known = held.copy()
        for name in known.keys() - self.schedule.keys():
            held.pop(name, None)
            del known[name]
        new = {name: runs_of(entry) for name, entry in self.schedule.items() if name not in known}
        if new:
            held.update(new)
        for name, (sent_at, count) in known.items():
            self.schedule[name].last_run_at = datetime.fromtimestamp(sent_at, self.app.timezone)
            self.schedule[name].total_run_count = int(count)
        self._heap = None  # Celery builds it again from the schedule
        return known | new


def runs_of(entry: ScheduleEntry) -> Runs:
    return [entry.last_run_at.timestamp(), entry.total_run_count]
