"""AppDeadlines: passes log time to the app, and reports when the app wants it next."""

from __future__ import annotations

import contextlib
from functools import partial

from geraft.app import RaftApp, overrides_time_passed
from geraft.common.logs import Logger
from geraft.core.entries import EntryTime
from geraft.errors import Refused
from geraft.replicated.applied_time import AppliedTime, due_in_us
from geraft.runtime.applying.callbacks import NodeLinks
from geraft.runtime.applying.retries import Retrier

log = Logger(__name__)


class AppDeadlines:
    """Calls the app's time_passed() and next_deadline(). Use it only on the applier's thread.

    wants_time: whether the app defines time_passed().
    time_came_last: whether the app has received no command since the last time_passed().
    label: the node's name in log messages.
    """

    def __init__(self, app: RaftApp, retrier: Retrier, links: NodeLinks, label: str) -> None:
        self._app = app
        self._retrier = retrier
        self._label = label
        self._links = links
        self.wants_time = overrides_time_passed(app)
        self.time_came_last = False
        self._reported_due_us: int | None = 0
        self._logged_error = ""

    def pass_time(self, time: AppliedTime, index: int) -> None:
        """Call time_passed() before the batch that begins at index, so that the app can handle its due deadlines.

        Raises Stopped.
        """
        log_time = time.log_time
        with contextlib.suppress(Refused):  # a refusal changes nothing, on any node
            self._retrier.call("time_passed", partial(self._app.time_passed, log_time, index), index)

    def report(self, time: EntryTime) -> None:
        """Report when the app wants time_passed() to be called next, even if that has not changed."""
        self._reported_due_us = None
        self.report_if_changed(time)

    def report_if_changed(self, time: EntryTime) -> None:
        """Report when the app wants time_passed() to be called next. time: the log time of the last applied entry."""
        due_us, error = self._next_due_us(time)
        if error and error != self._logged_error:
            log.error("%s: %s: expiry waits for the next entry", self._label, error)
        self._logged_error = error
        if due_us != self._reported_due_us:
            self._reported_due_us = due_us
            self._links.events.deadline_changed(time, due_us)

    def _next_due_us(self, time: EntryTime) -> tuple[int, str]:
        """Return the elapsed_us of the app's next deadline, or 0 for none, and the app's error, or ""."""
        try:
            due_us = due_in_us(self._app.next_deadline())
        except Exception as raised:
            return 0, f"next_deadline raised {raised!r}"
        if not due_us or due_us > time.elapsed_us:
            return due_us, ""
        if not self.time_came_last:  # a command has set a deadline that is due with the next entry
            return time.elapsed_us + 1, ""
        # For such a deadline the leader would append time entries without end.
        return 0, f"next_deadline returns {due_us / 1e6} s, which time_passed has already got"
