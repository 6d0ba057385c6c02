"""Times as operators type them for --at, and as the commands print them."""

from __future__ import annotations

import io
import os
import re
import struct
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import cache
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import click

from geraft.admin.command import ParamType
from geraft.common.platform import variable_at_start

EXAMPLES = '18:30, "yesterday 18:30 UTC", 2026-12-24T18:30+02:00 or "10 minutes ago"'
FORMS_HELP = """The option --at accepts only these forms of a time:

\b
a time before now                  "10 minutes ago", "1 hour 30 min ago"
today or yesterday, 24-hour clock  9:30, "18:00 UTC", "yesterday 18:00"
a date and time in ISO 8601        "2026-12-24 18:00", 2026-12-24T18:00:05+02:00

To name a time zone, append `UTC`, `Z`, or an offset such as `+02:00`. A time without a zone is the machine's local
time, as the command `date` shows it. Django's setting TIME_ZONE has no effect on --at, even in manage.py. With a time
in the future, you get the newest data."""
"""The end of the help of each command that has the option --at."""
UNITS = {"second": 1, "minute": 60, "hour": 3600, "day": 86400, "week": 604800}
DURATION = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([a-z]+),?")
DAY = re.compile(r"TODAY(?=.)|YESTERDAY(?=.)|\d{4}-?(\d\d-?\d\d|W\d\d(-?\d)?)")
CLOCK = re.compile(
    r"""
    (?P<clock>
        \d?\d:\d\d (:\d\d ([.,:]\d+)?)?  # only seconds have a fraction
        | \d{4} (\d\d ([.,]\d+)?)?
        | \d\d (?!-\d\d$)  # 18-05 may mean 18:05
    )
    \s* (?: (?P<utc>Z|UTC|GMT) | (?P<offset>[+-](0\d|1[0-4]) (:?[0-5]\d){0,2}) )?
    """,
    re.VERBOSE,
)
"""The times of day that have one meaning. time.fromisoformat accepts more, and reads 18.30 as 18:00:00.3."""
ZONE_FILE = "/etc/localtime"


class TimestampParam(ParamType[datetime]):
    """A point in time, as in EXAMPLES. Without a zone it is the machine's time. Warns about a time in the future."""

    name = "time"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> datetime:
        now = datetime.now(UTC)
        try:
            moment = read_time(str(value), now).astimezone(UTC)
        except ValueError, OverflowError:
            self.fail(f"{value!r} is not a time such as {EXAMPLES}", parameter, context)
        if moment > now:
            click.echo(
                f"warning: {value!r} is in the future, so the newest state is used. It is now {local_time(now)}",
                err=True,
            )
        return moment


def read_time(text: str, now: datetime) -> datetime:
    """Parse a value of --at. Raises ValueError, or click.BadParameter if a valid text names no single moment."""
    text = text.strip().upper()
    if text.endswith(" AGO"):
        return now - timedelta(seconds=_seconds_in(text.removesuffix(" AGO").lower()))
    if re.match(r"\d?\d:", text):
        text = f"TODAY {text}"
    if not (day := DAY.match(text)):
        raise ValueError(text)
    clock = _clock_in(text[day.end() :])
    if day[0] in ("TODAY", "YESTERDAY"):
        moment = _recent(clock, now, is_yesterday=day[0] == "YESTERDAY")
    else:
        moment = datetime.combine(date.fromisoformat(day[0]), clock)
    return moment if moment.tzinfo else _in_machine_zone(moment)


def _clock_in(text: str) -> time:
    """Parse the text after a day: a separator and a time of day, or nothing for midnight. Raises ValueError."""
    if not text:
        return time()
    found = CLOCK.fullmatch(text[1:].lstrip())
    if not found or text[0] in "+0123456789":
        raise ValueError(text)
    zone = "Z" if found["utc"] else found["offset"] or ""
    return time.fromisoformat(re.sub(r"^(\d:)", r"0\1", found["clock"]) + zone)


def _recent(clock: time, now: datetime, *, is_yesterday: bool) -> datetime:
    """Return this time of today or yesterday.

    The zone of `clock` may have another date than the machine. Today's time is then the later one that has passed.
    """
    zone = machine_zone()
    earlier, later = sorted(datetime.combine(now.astimezone(each), clock) for each in (zone, clock.tzinfo or zone))
    if earlier == later:
        return later - timedelta(days=1) if is_yesterday else later
    if is_yesterday:
        raise click.BadParameter(f"yesterday is another day in {clock.tzname()} than on this machine: write the date")
    return later if later <= now else earlier


def _in_machine_zone(naive: datetime) -> datetime:
    """Return the moment at which the machine's clock shows this time. Prints the zone if the site has another one."""
    zone = machine_zone()
    first, second = (naive.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1))
    if first != second:
        offsets = (datetime.fromtimestamp(each, UTC).astimezone(zone).strftime("%z") for each in (first, second))
        change = "repeats" if first < second else "skips"
        raise click.BadParameter(f"a change of the clocks {change} {naive}: add the zone, {' or '.join(offsets)}")
    moment = naive.replace(tzinfo=zone).astimezone(zone)
    if moment.utcoffset() != (of_site := moment.astimezone()).utcoffset():
        click.echo(
            f"{naive} is read in this machine's zone, {moment:%Z (%z)}, not in the site's, {of_site:%Z (%z)}", err=True
        )
    return moment


def _seconds_in(text: str) -> float:
    """Add up durations such as "1 hour 30 min". Raises ValueError."""
    if DURATION.sub("", text):
        raise ValueError(text)
    seconds = 0.0
    for number, word in DURATION.findall(text):
        (unit,) = (unit for unit in UNITS if unit.startswith(word.removesuffix("s") if len(word) > 2 else word))
        seconds += float(number) * UNITS[unit]
    return seconds


def local_time(moment: datetime) -> str:
    """Format a time so that --at reads it back exactly."""
    return moment.astimezone(machine_zone()).isoformat(timespec="microseconds")


def machine_zone() -> tzinfo | None:
    """Return the zone of the shell that started this process; None if the process still has that zone.

    Django replaces the variable TZ when it loads its settings. Other threads of a site rely on that, so TZ stays as is.
    """
    variable = _tz_at_start()
    return None if variable == os.environ.get("TZ") else _zone_of(variable)


@cache
def _tz_at_start() -> str | None:
    try:
        return variable_at_start("TZ")
    except OSError:
        return None


def _zone_of(variable: str | None) -> tzinfo:
    """Return the zone for a value of TZ: a path, a name or a rule such as EET-2. Anything else is UTC (tzset(3))."""
    name = ZONE_FILE if variable is None else variable.removeprefix(":")
    with suppress(OSError, ValueError, ZoneInfoNotFoundError):
        if not os.path.isabs(name):
            return ZoneInfo(name)
        with open(name, "rb") as file:
            return ZoneInfo.from_file(file)
    # zoneinfo reads a rule only from the end of a zone file, so this is a file without transitions (tzfile(5)).
    block = struct.pack(">5s15x6l6x4s", b"TZif2", 0, 0, 0, 0, 1, 4, b"UTC")
    for rule in (name, f"{name},M3.2.0,M11.1.0"):  # the C library's default dates of daylight saving
        with suppress(ValueError):
            return ZoneInfo.from_file(io.BytesIO(2 * block + f"\n{rule}\n".encode()))
    return UTC
