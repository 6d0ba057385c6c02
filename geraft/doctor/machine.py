"""Checks the machine apart from its disk: the limit of file descriptors, the clock, and the SQLite library."""

from __future__ import annotations

import ctypes
import os
import resource
import sqlite3
import time
from collections.abc import Iterator
from typing import NamedTuple

from geraft.doctor.findings import Finding, with_unit

DESCRIPTORS_MIN = 512
CLOCK_STEP_SECONDS = 0.1
"""Threshold for the movement of the wall clock relative to the monotonic clock, from which it counts as a clock
jump."""
UNSYNCHRONISED = 5
"""Result of adjtimex (TIME_ERROR) for a clock without a time service."""
FIXED_SQLITE = "3.51.3, 3.50.7 or 3.44.6"
"""First SQLite releases without the WAL-reset bug, one for each release series that had the bug."""


class MachineReport(NamedTuple):
    """State of this machine."""

    descriptors_max: float
    clock_step_seconds: float
    """Size of the jump of the wall clock during the diagnosis."""
    clock_is_synchronised: bool
    preloaded: str
    """LD_PRELOAD: libraries loaded into every program."""


class ClockStepDetector:
    """Measures by how much the wall clock was set since this object was made."""

    def __init__(self) -> None:
        self._difference = time.time() - time.monotonic()

    def step_seconds(self) -> float:
        return time.time() - time.monotonic() - self._difference


def probe(clock: ClockStepDetector) -> MachineReport:
    """Return a report of this machine's limits and the state of its clock.

    clock: a detector that was created some time earlier, so that it can have observed a jump.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return MachineReport(
        descriptors_max=float("inf") if soft == resource.RLIM_INFINITY else soft,
        clock_step_seconds=clock.step_seconds(),
        clock_is_synchronised=_clock_state() != UNSYNCHRONISED,
        preloaded=os.environ.get("LD_PRELOAD", ""),
    )


def _clock_state() -> int:
    """State of the kernel's clock, as returned by adjtimex; 0 where the system has no such call."""
    try:
        state: int = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512))
    except OSError, AttributeError:
        return 0
    return state


def check(machine: MachineReport) -> Iterator[Finding]:
    """Yield the problems that the report shows."""
    if "eatmydata" in machine.preloaded:
        yield Finding(
            "machine",
            "libeatmydata is loaded into every program on this machine, so syncs write nothing to the disk",
            "remove it from LD_PRELOAD",
        )
    if machine.descriptors_max < DESCRIPTORS_MIN:
        yield Finding(
            "machine",
            f"a process may have {machine.descriptors_max:.0f} files and connections open, so a node would reject"
            " clients",
            "raise the limit with ulimit -n 4096, or LimitNOFILE= in a systemd unit",
        )
    if abs(machine.clock_step_seconds) > CLOCK_STEP_SECONDS:
        yield Finding(
            "clock",
            f"the clock was set by {with_unit(abs(machine.clock_step_seconds), 's')} during this diagnosis",
            "run a single time service that adjusts the clock slowly: chrony, or systemd-timesyncd",
            serious=False,
        )
    elif not machine.clock_is_synchronised:
        yield Finding(
            "clock",
            "no time service synchronises the clock of this machine, so apps will get a wrong time of day",
            "run a time service, such as chrony or systemd-timesyncd",
            serious=False,
        )


def check_sqlite(version: tuple[int, ...] = sqlite3.sqlite_version_info) -> Iterator[Finding]:
    """Yield a finding if this version of SQLite has the WAL-reset bug."""
    if not ((3, 44, 6) <= version < (3, 45) or (3, 50, 7) <= version < (3, 51) or version >= (3, 51, 3)):
        yield Finding(
            "disk",
            f"SQLite {'.'.join(map(str, version))} has the WAL-reset bug: a database can be damaged when two"
            " connections write to it or checkpoint it at the same moment",
            f"let other tools only read the files of a node; or run a Python with SQLite {FIXED_SQLITE}, or a later"
            " one",
            serious=False,
        )
