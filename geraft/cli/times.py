"""Times as operators type them for --at, and as the commands print them."""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta
from typing import Any

import click

from geraft.admin.command import ParamType

UNITS = {"second": 1, "minute": 60, "hour": 3600, "day": 86400, "week": 604800}
DURATION = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([a-z]+),?")


class TimestampParam(ParamType[datetime]):
    """A point in time: a date and time, a time of today, or "10 minutes ago". Without a zone it is local time."""

    name = "time"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> datetime:
        text = str(value).strip()
        try:
            if (durations := text.lower().removesuffix(" ago")) != text.lower():
                return datetime.now(UTC) - timedelta(seconds=_seconds_in(durations))
            if re.match(r"\d\d:", text):
                return datetime.combine(datetime.now(), time.fromisoformat(text)).astimezone(UTC)
            return datetime.fromisoformat(text).astimezone(UTC)
        except (ValueError, OverflowError):
            self.fail(f'{value!r} is not a time such as 2026-12-24T18:00:00Z or "10 minutes ago"', parameter, context)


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
    return moment.astimezone().isoformat(timespec="microseconds")
