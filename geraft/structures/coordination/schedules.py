"""Schedules: the times of a job, by a cron expression or an interval."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, tzinfo
from typing import Protocol
from zoneinfo import ZoneInfo

from geraft.errors import ConfigError

CLOCK_CHANGE_SECONDS = 3 * 3600.0
"""Upper bound for the time by which clocks move at a daylight saving change."""

CRON_ALIASES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
"""The nicknames of crontab(5)."""


class Schedule(Protocol):
    """The slots of a job, in Unix time."""

    def after(self, moment: float) -> float:
        """Return the first slot later than the moment."""

    def until(self, moment: float) -> float:
        """Return the last slot not later than the moment."""

    def when(self, moment: float) -> datetime:
        """Return the moment as a datetime in the time zone of the schedule."""


class Interval:
    """Slots at the multiples of an interval since 1970."""

    def __init__(self, seconds: float, zone: tzinfo) -> None:
        if not 1e-6 <= seconds < 1e9:
            raise ConfigError(f"an interval must be above 0, not {seconds!r}")
        self._microseconds = round(seconds * 1e6)  # integers, as a rounding error could return the same slot again
        self._zone = zone

    def after(self, moment: float) -> float:
        return (round(moment * 1e6) // self._microseconds + 1) * self._microseconds / 1e6

    def until(self, moment: float) -> float:
        return round(moment * 1e6) // self._microseconds * self._microseconds / 1e6

    def when(self, moment: float) -> datetime:
        return datetime.fromtimestamp(moment, self._zone)


class Cron:
    """Slots of a cron expression. Daylight saving changes are handled as Debian's cron does."""

    def __init__(self, line: str, zone: tzinfo) -> None:
        try:
            from cronsim import CronSim, CronSimError
        except ImportError:
            raise ConfigError("cron expressions need the package cronsim: run `pip install cronsim`") from None
        self._line = line
        self._zone = zone
        self._simulate = CronSim
        try:
            next(CronSim(line, datetime.now(zone)))
        except (CronSimError, StopIteration) as error:
            raise ConfigError(f"{line!r} is not a valid cron expression, or matches no date: {error}") from None

    def after(self, moment: float) -> float:
        # In the repeated hour of a daylight saving change, CronSim starts with its first occurrence.
        slots = (slot.timestamp() for slot in self._simulate(self._line, self.when(moment)))
        return next(slot for slot in slots if slot > moment)

    def until(self, moment: float) -> float:
        begin = moment
        while True:
            # Backwards, CronSim may return other times near a clock change, so search forwards from there.
            later = self.when(int(begin) + 1)
            begin = next(self._simulate(self._line, later, reverse=True)).timestamp() - CLOCK_CHANGE_SECONDS
            found = None
            for slot in self._simulate(self._line, self.when(begin)):
                if slot.timestamp() > moment:
                    break
                found = slot.timestamp()
            if found is not None:
                return found

    def when(self, moment: float) -> datetime:
        return datetime.fromtimestamp(moment, self._zone)


class Unscheduled:
    """The schedule of a job whose slots an external scheduler passes to Once.at."""

    def __init__(self, zone: tzinfo) -> None:
        self._zone = zone

    def after(self, moment: float) -> float:
        raise ConfigError("this job has no schedule: pass one to once(), or call at() for each time that it should run")

    until = after

    def when(self, moment: float) -> datetime:
        return datetime.fromtimestamp(moment, self._zone)


def parse_schedule(given: str | float | timedelta | None, time_zone: str | tzinfo) -> Schedule:
    """Return the schedule. Raises ConfigError for an invalid one, and for a time zone unknown to this machine."""
    try:
        zone = time_zone if isinstance(time_zone, tzinfo) else UTC if time_zone == "UTC" else ZoneInfo(time_zone)
    except (KeyError, ValueError, TypeError, OSError) as error:
        raise ConfigError(f"{time_zone!r} is not a time zone that this machine knows: {error}") from None
    if given is None:
        return Unscheduled(zone)
    if isinstance(given, str):
        return Cron(CRON_ALIASES.get(given, given), zone)
    return Interval(given.total_seconds() if isinstance(given, timedelta) else given, zone)
