"""Selects the failed requests that are reported to a site's error tracker, so that an outage does not flood it."""

from __future__ import annotations

import logging
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus

from geraft.calls.web_requests import may_have_committed, present_request, request_block
from geraft.errors import Rejected
from geraft.threads.native import monotonic

PERIOD_SECONDS = 600.0
UNAVAILABLE_REPORTS_MAX = 3
"""Maximum number of reports in a period for one class of errors with the status 503. These requests changed nothing."""
REPORTS_MAX = 10
"""The same limit for each other status. These requests may have left data that the site's owner has to check."""


def is_failure(error: BaseException, status: int) -> bool:
    """Return whether the present request has failed. A refusal is an ordinary answer, unless it follows a change."""
    return status >= HTTPStatus.INTERNAL_SERVER_ERROR or not isinstance(error, Rejected) or may_have_committed()


@contextmanager
def reporting() -> Iterator[None]:
    """Keep the log handlers and signal receivers that run in the block from changing the answer to the request.

    They may use the cluster, for example to queue a mail. Their writes do not count as changes of the request. Their
    errors are printed, because logging them could fail in the same way.
    """
    with request_block(present_request().description):
        present_request().commits = set()
        try:
            yield
        except Exception:
            traceback.print_exc()


@dataclass
class _Period:
    """The failures of one kind, counted from the first of them."""

    ends_at: float
    reports_max: int
    failures: int = 0


class FailureReports:
    """The limits on the reports of one site in one process.

    Each pair of a status and an error class has its own limit, so that frequent failures do not hide rare ones. Any
    thread may call the methods. They take no lock, so a count may be slightly inexact.
    """

    def __init__(self) -> None:
        self._periods: dict[tuple[int, str], _Period] = {}
        self._left_out: dict[tuple[int, str], int] = {}

    def admit(self, error: BaseException, status: int) -> bool:
        """Count a failure, and return whether to report it.

        Notes on the error mention the failures that are left out, because some trackers receive only exceptions.
        """
        reports_max = UNAVAILABLE_REPORTS_MAX if status == HTTPStatus.SERVICE_UNAVAILABLE else REPORTS_MAX
        kind = status, type(error).__name__
        period = self._periods.setdefault(kind, _Period(monotonic() + PERIOD_SECONDS, reports_max))
        period.failures += 1
        if left_out := self._left_out.pop(kind, 0):
            error.add_note(f"{left_out} failures like this were left out since the last report.")
        if period.failures == reports_max:
            error.add_note(f"More failures like this are only logged as warnings for up to {PERIOD_SECONDS:.0f} s.")
        return period.failures <= reports_max

    def has_expired_periods(self) -> bool:
        """Return whether end_periods() is due. Check this before each request."""
        return bool(self._periods) and any(one.ends_at <= monotonic() for one in self._periods.copy().values())

    def end_periods(self, logger: logging.Logger) -> None:
        """End the expired periods, and log how many failures each has left out. Blocks while the log handlers run."""
        for kind, period in self._periods.copy().items():
            has_ended = period.ends_at <= monotonic() and self._periods.pop(kind, None) is period
            if has_ended and period.failures > period.reports_max:
                left_out = self._left_out[kind] = period.failures - period.reports_max
                with reporting():
                    logger.error(
                        "%d more requests have failed with status %d (%s), and were logged only as warnings",
                        left_out,
                        *kind,
                    )
