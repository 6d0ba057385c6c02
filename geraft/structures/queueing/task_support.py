"""Common code of the workers of geraft-jobs and geraft-django: unknown tasks, dead letters, and stored tracebacks."""

from __future__ import annotations

from traceback import format_exception
from typing import Any

from geraft.common.logs import Logger
from geraft.errors import NothingHappened, OutcomeUnknown
from geraft.structures.coordination.locks import Lock
from geraft.structures.queueing.postponing import Postponer
from geraft.structures.queueing.queues import Message
from geraft.structures.store import Structures
from geraft.threads.signal_handlers import ends_process

log = Logger(__name__)

TRACEBACK_CHARACTERS = 50_000
"""The longest traceback that is stored; a longer one loses its beginning."""
UNKNOWN_SECONDS = 5.0
"""The shortest delay before an unknown task is delivered again."""
SPARE_ATTEMPTS = 7
"""Number of additional deliveries of a task's message, during which workers only try to record the task's failure.
After these deliveries the message becomes a dead letter."""
NO_TASK = "the message is no task"
"""The error text (`why`) of a dead letter whose message is not a task. Never change it: `geraft tasks` uses this
text to recognise task queues."""


class UnknownTasks:
    """Returns tasks that this worker can't run to their queue for other workers, for example during a deployment.
    Safe in any thread."""

    def __init__(self) -> None:
        self._postponer = Postponer()

    def release(self, message: Message[Any], name: str, why: str) -> None:
        """Return the message to its queue with a delay, without counting an attempt."""
        if self._postponer.is_log_due(name):
            log.warning("task %s waits for another worker: %s", name, why)
        with self._postponer.delay(UNKNOWN_SECONDS) as seconds:
            release(message, seconds)


def refuse(message: Message[Any]) -> None:
    """Give back a message that is not a task. This counts as an attempt, so the message soon becomes a dead letter."""
    if message.attempt == 1:
        log.error("a message of %r is not a task, and becomes a dead letter", message.queue)
    message.give_back(why=NO_TASK)


def release(message: Message[Any], delay_seconds: float = 0) -> None:
    """Release the message, also if the cluster can't be reached."""
    try:
        message.release(delay_seconds=delay_seconds)
    except NothingHappened, OutcomeUnknown:
        pass  # the process completes the release in the background


def result_lock(store: Structures, results: str, id: str) -> Lock:
    """Return the lock to hold while a failed task of django.tasks is requeued or forgotten.

    results: the name of the cache that holds the task's result.
    """
    return store.lock(f"{results} {id}")


def traceback_of(error: BaseException) -> str:
    """Return the end of the traceback, as text that can be stored."""
    try:
        text = "".join(format_exception(error))
    except BaseException as other:  # the user's code may raise anything while its error is described
        if ends_process(other):
            raise
        text = f"{type(error).__name__}, which can't be shown\n"
    return text[-TRACEBACK_CHARACTERS:].encode(errors="backslashreplace").decode()
