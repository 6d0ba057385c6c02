"""Loggers that may be used on every thread of geraft's.

In a monkey-patched process the locks of `logging` are gevent's, which lose wake-ups between native threads and
greenlets. So what our native threads log there is written by a greenlet of the host's.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable
from typing import Any

LINES_MAX = 30
LINES_SECONDS = 10.0
"""The time in which one place in the code writes LINES_MAX warnings and errors at most: others may cause them."""

_lines: dict[tuple[str, int], tuple[float, int]] = {}  # by file and line: since when, and how many

hand_over: Callable[[Callable[[], None]], bool] | None = None
"""Has a greenlet of the host's call what it is given, and is True, if the caller is a native thread that must not
log."""


class Logger:
    """Logs as logging.getLogger(name) does, under the same name, level and handlers."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)

    def debug(self, sentence: str, *values: object) -> None:
        self._log(logging.DEBUG, sentence, values)

    def info(self, sentence: str, *values: object) -> None:
        self._log(logging.INFO, sentence, values)

    def warning(self, sentence: str, *values: object, exc_info: BaseException | None = None) -> None:
        self._log(logging.WARNING, sentence, values, exc_info)

    def error(self, sentence: str, *values: object, exc_info: BaseException | None = None) -> None:
        self._log(logging.ERROR, sentence, values, exc_info)

    def exception(self, sentence: str, *values: object) -> None:
        """As error, with the exception that is being handled."""
        self._log(logging.ERROR, sentence, values, sys.exception())

    def log(self, level: int, sentence: str, *values: object, exc_info: BaseException | None = None) -> None:
        self._log(level, sentence, values, exc_info)

    def _log(self, level: int, sentence: str, values: Any, error: BaseException | None = None) -> None:
        logger = self._logger
        frame = sys._getframe(2)
        code, line, at = frame.f_code, frame.f_lineno, time.time()
        if level >= logging.WARNING:
            count = _count_line((code.co_filename, line))
            if count > LINES_MAX:
                return
            if count == LINES_MAX:
                sentence += f" (more lines like this are left out for up to {LINES_SECONDS:.0f} s)"
        exc_info = (type(error), error, error.__traceback__) if error is not None else None

        def write() -> None:
            if logger.isEnabledFor(level):
                record = logger.makeRecord(
                    logger.name, level, code.co_filename, line, sentence, values, exc_info, code.co_name
                )
                late_seconds = record.created - at
                record.created = at
                record.msecs = int(at % 1 * 1000)
                record.relativeCreated -= late_seconds * 1000
                logger.handle(record)

        if hand_over is None or not hand_over(write):
            write()


def _count_line(place: tuple[str, int]) -> int:
    """How many lines that place has written lately, this one included. Threads may miscount a little."""
    now = time.monotonic()
    since, count = _lines.get(place, (now, 0))
    if now - since > LINES_SECONDS:
        since, count = now, 0
    _lines[place] = since, count + 1
    return count + 1


audit = Logger("geraft.audit")
"""Who did what only admins may, and who was not allowed to do what he tried."""
