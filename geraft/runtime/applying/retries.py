"""Retrier: repeats a failed call to the app with growing pauses. Also defines which exceptions allow a retry."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import gevent
import tenacity

from geraft.app import MakeSnapshot
from geraft.common.logs import Logger
from geraft.errors import ClassEdited, Refused
from geraft.runtime.applying.callbacks import NodeLinks
from geraft.runtime.applying.pauses import Stopped
from geraft.runtime.extension import AppFilesDamaged
from geraft.threads.signal_handlers import raised_by_signal_handler

log = Logger(__name__)

Errors = tuple[type[BaseException], ...]

APP_ERRORS = (Exception, gevent.Timeout, gevent.GreenletExit)
"""Errors after which the same entry is retried. gevent.Timeout and GreenletExit are not subclasses of Exception."""

REFUSAL_CHARACTERS_MAX = 2000
"""Maximum length of the message with which an app refuses a command. Sessions store the message, and it is sent over
the network."""


class NeedsRepair(Exception):
    """Ends the retries of a call that has found damaged files, because a snapshot is to replace them."""


def may_retry(error: BaseException, final: Errors = ()) -> bool:
    """Whether the exception means that the app has changed nothing and may be called again.

    After an exception from a signal handler, the app may have changed its state, so a retry might apply an entry twice.
    """
    is_final = isinstance(error, (Stopped, ClassEdited, NeedsRepair, *final))
    return isinstance(error, APP_ERRORS) and not is_final and not raised_by_signal_handler(error)


def refusal(raised: Refused) -> tuple[Refused, MakeSnapshot]:
    """Convert the app's exception to a plain Refused, so that every node stores and returns the same refusal."""
    message = str(raised)[:REFUSAL_CHARACTERS_MAX].encode(errors="replace").decode()
    return Refused(message), MakeSnapshot.NONE


class Retrier:
    """Retries calls to the app until they succeed. To skip a call would make the replicas diverge.

    Use it only on the applier's thread. Any thread may change the two durations.

    first_seconds, max_seconds: the first and the longest pause. Each pause is twice as long as the one before it.
    pause: a function that sleeps for the given seconds, and raises Stopped if the node stops.
    raise_if_stopping: a function that raises Stopped if the node stops.
    undo: a function that takes back what a failed call has changed. It receives the name and the index of the call, and
    raises what the app raises.
    show_error: a callback that receives the description of each failure, and "" when the call has succeeded.
    label: the node's name in log messages.
    """

    def __init__(
        self,
        *,
        first_seconds: float,
        max_seconds: float,
        pause: Callable[[float], None],
        raise_if_stopping: Callable[[], None],
        undo: Callable[[str, int], None],
        show_error: Callable[[str], None],
        links: NodeLinks,
        label: str,
    ) -> None:
        self.first_seconds = first_seconds
        self.max_seconds = max_seconds
        self._pause = pause
        self._raise_if_stopping = raise_if_stopping
        self._undo = undo
        self._show_error = show_error
        self._label = label
        self._links = links

    def may_repair(self) -> bool:
        """Return whether another member can replace damaged files. If so, `call` and `retry` raise NeedsRepair for
        AppFilesDamaged."""
        cluster = self._links.cluster
        return cluster is not None and cluster.has_other_voters()

    def call(self, called: str, call: Callable[[], None], index: int, *, final: Errors = ()) -> None:
        """Call the app, and retry while it raises. Raises Stopped, and Refused if the first attempt raises it.

        called: the name of the call in messages. index: the entry for which the call is made.
        final: further errors that end the retries, and are raised.
        """
        try:
            call()
        except Refused:
            raise
        except APP_ERRORS as error:
            if not may_retry(error, final):
                raise
            self.retry(called, call, index, error, final=final)

    def retry(
        self, called: str, call: Callable[[], Any], index: int, error: BaseException, *, final: Errors = ()
    ) -> Any:
        """Retry a call whose first attempt has raised `error`. Return its result or its refusal. Raises Stopped."""
        self._note_failure(called, index, 1, error)

        def note(state: tenacity.RetryCallState) -> None:
            outcome = state.outcome
            again = outcome.exception() if outcome is not None else None
            if again is not None:
                self._note_failure(called, index, state.attempt_number + 1, again)

        def call_again() -> Any:
            self._raise_if_stopping()
            self._undo(called, index)  # only if the last attempt to do so has failed
            try:
                return call()
            except Refused as refused:
                return refusal(refused)

        self.pause_once()
        retrying = tenacity.Retrying(
            wait=self._wait,
            retry=tenacity.retry_if_exception(lambda again: may_retry(again, final)),
            sleep=self._pause,
            after=note,
            reraise=True,
        )
        result = retrying(call_again)
        log.warning("%s: entry %d is applied after retries", self._label, index)
        self._show_error("")
        return result

    def pause_once(self) -> None:
        """Sleep for as long as before a first retry. Raises Stopped."""
        self._pause(self.first_seconds)

    def _wait(self, state: tenacity.RetryCallState) -> float:
        # The pause before tenacity's first attempt was the first one, so the multiplier starts with the second. No
        # jitter: a single node calls a single app.
        wait = tenacity.wait_exponential(multiplier=2 * self.first_seconds, max=self.max_seconds)
        return float(wait(state))

    def _note_failure(self, called: str, index: int, attempt: int, error: BaseException) -> None:
        if isinstance(error, AppFilesDamaged) and self.may_repair():
            raise NeedsRepair(str(error)) from error
        failure = f"{called} of entry {index} raised {error!r} (attempt {attempt})"
        self._show_error(failure)
        message = "%s: %s; the node keeps running and tries again"
        if attempt == 1 and called == "process_write":
            message += ". If the command itself is invalid, process_write must raise geraft.Refused"
        log.error(message, self._label, failure, exc_info=error if attempt == 1 else None)
        self._links.events.apply_failed(index, attempt, error)
        try:
            self._undo(called, index)  # at once, so that reads go on during the pause
        except APP_ERRORS as other:
            if not may_retry(other):
                raise
