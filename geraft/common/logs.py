"""Loggers that work on every thread of geraft.

In a monkey-patched process `logging` uses gevent's locks, which lose wake-ups between native threads and greenlets.
There a greenlet of the user hub writes the records of geraft's native threads.
"""

from __future__ import annotations

import logging
import sys
import time
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from geraft.names import printable

LINES_MAX = 30
LINES_SECONDS = 10.0
"""Time in which one line of code writes at most LINES_MAX warnings and errors, because clients can cause some of
them."""


class LogLine(NamedTuple):
    """One log record. at: Unix time. name: of the logger."""

    at: float
    level: int
    name: str
    sentence: str


recent: deque[LogLine] = deque(maxlen=300)
"""The last events, warnings and errors of this process, independent of log levels. The web page shows them."""

_lines: dict[tuple[str, int], tuple[float, int]] = {}  # (file, line) -> start of the current period, and records in it

defer_write: Callable[[Callable[[], None]], bool] | None = None
"""Takes a function that writes a record. Returns True if it will run elsewhere, because the calling thread must not
log. Set by geraft.threads."""


class Logger:
    """Logs as logging.getLogger(name) does, with the same name, level and handlers.

    It can't be disabled. logging.config disables all existing loggers by default, so a site that configures logging
    after it has started the node would lose all errors. To log less, set the level of "geraft".

    Strings and exceptions among the values may contain text of other parties: line breaks and control characters are
    escaped.
    """

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)

    def debug(self, sentence: str, *values: object) -> None:
        self._log(logging.DEBUG, sentence, values)

    def info(self, sentence: str, *values: object) -> None:
        self._log(logging.INFO, sentence, values)

    def event(self, sentence: str, *values: object) -> None:
        """Log at INFO and keep the record in `recent`."""
        recent.append(LogLine(time.time(), logging.INFO, self._logger.name, sentence % values))
        self._log(logging.INFO, sentence, values)

    def warning(self, sentence: str, *values: object, exc_info: BaseException | None = None) -> None:
        self._log(logging.WARNING, sentence, values, exc_info)

    def error(self, sentence: str, *values: object, exc_info: BaseException | None = None) -> None:
        self._log(logging.ERROR, sentence, values, exc_info)

    def exception(self, sentence: str, *values: object) -> None:
        """Log at ERROR with the exception that is being handled."""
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
            recent.append(LogLine(at, level, logger.name, sentence % values if values else sentence))
        exc_info = (type(error), error, error.__traceback__) if error is not None else None

        def write() -> None:
            logger.disabled = False
            if logger.isEnabledFor(level):
                shown = tuple(map(_shown, values))
                record = logger.makeRecord(
                    logger.name, level, code.co_filename, line, sentence, shown, exc_info, code.co_name
                )
                late_seconds = record.created - at
                record.created = at
                record.msecs = int(at % 1 * 1000)
                record.relativeCreated -= late_seconds * 1000
                logger.handle(record)

        if defer_write is None or not defer_write(write):
            write()


def _shown(value: object) -> object:
    """Return the value, or its escaped text if that has characters that are not printable."""
    if not isinstance(value, str | BaseException):
        return value
    text = str(value)
    return value if text.isprintable() else printable(text)


def _count_line(place: tuple[str, int]) -> int:
    """Count a record of that place; return how many it wrote in the current period. Threads may miscount a little."""
    now = time.monotonic()
    since, count = _lines.get(place, (now, 0))
    if now - since > LINES_SECONDS:
        since, count = now, 0
    _lines[place] = since, count + 1
    return count + 1


audit = Logger("geraft.audit")
"""Logs admin actions and refused ones, with the name of the client."""
