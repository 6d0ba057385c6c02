"""Checks the members' wall clocks, as their leader compares them, and the date and time that apps get."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from geraft.doctor.findings import Finding

TOLERATED_SECONDS = 1.0
"""Largest clock offset from the majority of the members that is not reported.

The tolerance is needed because the leader can only estimate a member's clock from its messages.
"""
UNITS = ((365.25 * 86400, "year"), (86400.0, "day"), (3600.0, "hour"), (60.0, "minute"), (1.0, "second"))


def check(statuses: Iterable[Mapping[str, Any]]) -> Iterator[Finding]:
    """Yield the problems of clocks. statuses: the fields of each member's NodeStatus."""
    for leader in statuses:
        for id, message in _wrong_clocks(leader):
            yield Finding(
                id,
                f"{message}: once a majority has such clocks, all apps get a wrong date and time",
                "set its clock, and run a time service on each machine, such as chrony or systemd-timesyncd",
            )
        if ahead := _time_ahead(leader):
            yield Finding(
                "cluster",
                f"{ahead}: a majority of the clocks was ahead when something was written",
                "keep the clocks synchronised: date and time then return within seconds",
            )


def summarize_clocks(statuses: Iterable[Mapping[str, Any]]) -> str:
    """Describe the clocks in one line. Returns "" if there is no leader that compares them."""
    for leader in statuses:
        if leader.get("role") == "leader":
            wrong = [message for _, message in _wrong_clocks(leader)]
            if ahead := _time_ahead(leader):
                wrong.append(ahead)
            return "; ".join(wrong) or ("their clocks agree" if leader["peers"] else "")
    return ""


def _wrong_clocks(leader: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for one in (leader, *leader.get("peers", ())):
        seconds = one.get("clock_ahead_seconds", 0.0)
        if abs(seconds) >= TOLERATED_SECONDS:
            side = "ahead of" if seconds > 0 else "behind"
            yield one["id"], f"the clock of {one['id']} is {duration_in_words(abs(seconds))} {side} those of a majority"


def _time_ahead(leader: Mapping[str, Any]) -> str:
    seconds = leader.get("date_ahead_seconds", 0.0)
    if seconds < TOLERATED_SECONDS:
        return ""
    return f"date and time of the cluster are {duration_in_words(seconds)} ahead"


def duration_in_words(seconds: float) -> str:
    """Format a duration in the largest unit in which the number is at least 2, such as "3 years" or "90 seconds"."""
    for size, unit in UNITS:
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}s"
    return f"{seconds:.1f} seconds"
