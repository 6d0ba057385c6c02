"""Raises geraft's short time limits to a minute during tests, so that a slow machine can't change the result of a test.
Such a limit is called patient.

geraft/common/time_limits.py lists the limits. The fixture patient_limits and the marker real_limits use this module.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict

from geraft.common.time_limits import VARIABLE, TimeLimits, time_limits
from geraft.errors import ConfigError

PATIENT_SECONDS = 60.0
"""The value of a patient limit. No busy machine delays a step for so long, and yet every wait ends."""


def patient_except(*names: str, **seconds: float) -> dict[str, float]:
    """Return patient values for all limits, except those under test. Raises ConfigError for an unknown name.

    names: limits, or groups such as "member", that keep their real values.
    seconds: other values for single limits.
    """
    real = asdict(TimeLimits())
    groups = {name.partition("_")[0] for name in real}
    unknown = (set(names) - groups | set(seconds)) - set(real)
    if unknown:
        raise ConfigError(
            f"there is no time limit {', '.join(sorted(unknown))}: the groups are {', '.join(sorted(groups))}, and"
            " geraft.common.time_limits lists their limits"
        )
    kept = {name: value for name, value in real.items() if name in names or name.partition("_")[0] in names}
    return {**dict.fromkeys(real, PATIENT_SECONDS), **kept, **seconds}


@contextmanager
def using_limits(seconds: Mapping[str, float]) -> Iterator[None]:
    """Within the block, this process and the processes that it starts use these limits, and the real values of others.

    A node reads member_patience_seconds and slow_process_seconds at its start, and a client call_seconds.
    """
    earlier_limits, earlier_text = asdict(time_limits), os.environ.get(VARIABLE, "")
    os.environ[VARIABLE] = ",".join(f"{name}={value}" for name, value in seconds.items())
    time_limits.read_environment()
    try:
        yield
    finally:
        os.environ[VARIABLE] = earlier_text
        for name, value in earlier_limits.items():
            setattr(time_limits, name, value)
