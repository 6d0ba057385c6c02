"""What the workers of geraft-jobs and geraft-django share: unknown tasks, and tracebacks as stored text."""

from __future__ import annotations

import math
from traceback import format_exception
from typing import Any

from geraft.common.logs import Logger
from geraft.errors import NothingHappened, OutcomeUnknown
from geraft.structures.queues import Message
from geraft.threads.native import monotonic

log = Logger(__name__)

TRACEBACK_CHARACTERS = 50_000
"""The longest traceback that is stored; a longer one loses its beginning."""
UNKNOWN_SECONDS = 5.0
"""The shortest delay before an unknown task is delivered again."""
SPACING_FACTOR = 5
"""Unknown tasks come back at intervals of this many times the duration of a release."""
SPACING_SECONDS_MAX = 0.5
REMINDER_SECONDS = 3600.0
"""Interval between two log lines about the same unknown task."""


class UnknownTasks:
    """Leaves the tasks that a worker can't run to other workers, as during a deployment. For any thread."""

    def __init__(self) -> None:
        self._logged_at: dict[str, float] = {}
        self._last_return_at = -math.inf

    def release(self, message: Message[Any], name: str, priority: float, why: str) -> None:
        """Return the message to its queue with a delay, without counting an attempt.

        A released message keeps its place at the head of the queue. So the delays are spaced out: a large backlog of
        unknown tasks would otherwise come back faster than it is released, and starve all other tasks.
        """
        now = monotonic()
        if now - self._logged_at.get(name, -math.inf) >= REMINDER_SECONDS:
            self._logged_at[name] = now
            log.warning("task %s waits for another worker: %s", name, why)
        self._last_return_at = max(self._last_return_at, now + UNKNOWN_SECONDS)
        delay_seconds = self._last_return_at - now
        if message.attempt == 1:
            release(message, delay_seconds)
        else:  # below feature level 3 a release counts as an attempt, and only a new message begins at the first again
            queue, value = message.queue.name, message.value
            message.acknowledge(lambda new: new.put(queue, value, priority=priority, delay_seconds=delay_seconds))
        self._last_return_at += min(SPACING_FACTOR * (monotonic() - now), SPACING_SECONDS_MAX)


def release(message: Message[Any], delay_seconds: float = 0) -> None:
    """Release the message, also if the cluster can't be reached."""
    try:
        message.release(delay_seconds=delay_seconds)
    except (NothingHappened, OutcomeUnknown):
        pass  # the process completes the release in the background


def traceback_of(error: BaseException) -> str:
    """Return the end of the traceback, as text that can be stored."""
    try:
        text = "".join(format_exception(error))
    except BaseException:  # the user's code may raise anything while its error is described
        text = f"{type(error).__name__}, which can't be shown\n"
    return text[-TRACEBACK_CHARACTERS:].encode(errors="backslashreplace").decode()
