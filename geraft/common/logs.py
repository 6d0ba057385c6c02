"""Loggers that work on every thread of geraft, and never block one.

They take no lock of `logging`. Records reach the handlers through threads/log_queue.py.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from types import CodeType
from typing import Any, NamedTuple

from geraft.names import printable

LINES_MAX = 30
LINES_SECONDS = 10.0
"""Period of the rate limit for logging: each line of code logs at most LINES_MAX warnings and errors per period. The
rate is limited because clients can cause some of these records."""


class LogLine(NamedTuple):
    """One log record.

    at: the Unix time of the record.
    name: the name of the logger.
    """

    at: float
    level: int
    name: str
    message: str


recent: deque[LogLine] = deque(maxlen=300)
"""The last events, warnings and errors of this process, independent of log levels. The web page shows them."""

_lines: dict[tuple[str, int], tuple[float, int]] = {}  # (file, line) -> start of the current period, and records in it

RECORD_BYTES = 500
ERROR_BYTES = 20_000
"""Estimated memory of an exception with its frames. RECORD_BYTES is the estimate for a record without its text."""
_KEPT_TYPES = (str, bytes, int, float, type(None), BaseException)
"""Types of log arguments that can be formatted later, because their text does not change while the record is queued."""


@dataclass(slots=True)
class PendingRecord:
    """A logged record that any thread can pass to the handlers later.

    at: Unix time of the logging call.
    thread: ident and name of the logging thread.
    """

    logger: logging.Logger
    level: int
    code: CodeType
    line: int
    at: float
    template: str
    values: tuple[Any, ...]
    exc_info: Any
    thread: tuple[int, str] | None = None

    def detach(self, thread_name: str) -> int:
        """Capture the calling thread and the current text of the values, so that the record can be written later.

        Returns the record's estimated size in bytes.

        thread_name: the name of geraft's calling thread; "" for a thread of the user's program.
        """
        self.thread = threading.get_ident(), thread_name or threading.current_thread().name
        size_bytes = RECORD_BYTES + ERROR_BYTES * sum(
            isinstance(value, BaseException) for value in (*self.values, *(self.exc_info or ()))
        )
        with suppress(Exception):  # logging reports values that do not fit the template
            is_mapping = len(self.values) == 1 and isinstance(self.values[0], dict)
            message = self.template % (self.values[0] if is_mapping else self.values) if self.values else self.template
            size_bytes += len(message)
            if not all(isinstance(value, _KEPT_TYPES) for value in self.values):
                self.template, self.values = message, ()
        return size_bytes

    def handlers(self) -> Iterator[logging.Handler]:
        """The handlers that get the record."""
        logger: logging.Logger | None = self.logger
        found: list[logging.Handler] = []
        while logger is not None:
            found += logger.handlers
            logger = logger.parent if logger.propagate else None
        if not found and logging.lastResort is not None:
            found.append(logging.lastResort)
        return (handler for handler in found if self.level >= handler.level)

    def write(self) -> None:
        """Pass the record to the handlers, which may block."""
        logger, code = self.logger, self.code
        logger.disabled = False
        record = logger.makeRecord(
            logger.name,
            self.level,
            code.co_filename,
            self.line,
            self.template,
            self.values,
            self.exc_info,
            code.co_name,
        )
        record.relativeCreated -= (record.created - self.at) * 1000
        record.created = self.at
        record.msecs = int(self.at % 1 * 1000)
        if self.thread is not None:
            record.thread, record.threadName = self.thread
        logger.handle(record)


submit: Callable[[PendingRecord], None] = PendingRecord.write
"""Writes a record now or later. Set by geraft.threads."""


class Logger:
    """A logger that behaves like logging.getLogger(name), with the same name, level and handlers.

    Unlike a standard logger, it can't be disabled. The reason is that logging.config disables all existing loggers by
    default, so a site that configures logging after it has started the node would lose all errors. To log less, set the
    level of its name or of a parent, such as "geraft".

    Line breaks and control characters in string and exception arguments are escaped, because these arguments may
    contain untrusted text.
    """

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)

    def debug(self, sentence: str, *values: object) -> None:
        """Log at DEBUG."""
        self._log(logging.DEBUG, sentence, values)

    def info(self, sentence: str, *values: object) -> None:
        """Log at INFO."""
        self._log(logging.INFO, sentence, values)

    def event(self, sentence: str, *values: object) -> None:
        """Log at INFO and keep the record in `recent`."""
        recent.append(LogLine(time.time(), logging.INFO, self._logger.name, sentence % values))
        self._log(logging.INFO, sentence, values)

    def warning(self, sentence: str, *values: object, exc_info: BaseException | None = None) -> None:
        """Log at WARNING, with the traceback of exc_info if it is given."""
        self._log(logging.WARNING, sentence, values, exc_info)

    def error(self, sentence: str, *values: object, exc_info: BaseException | None = None) -> None:
        """Log at ERROR, with the traceback of exc_info if it is given."""
        self._log(logging.ERROR, sentence, values, exc_info)

    def exception(self, sentence: str, *values: object) -> None:
        """Log at ERROR with the exception that is being handled."""
        self._log(logging.ERROR, sentence, values, sys.exception())

    def log(self, level: int, sentence: str, *values: object, exc_info: BaseException | None = None) -> None:
        self._log(level, sentence, values, exc_info)

    def _log(self, level: int, template: str, values: Any, error: BaseException | None = None) -> None:
        logger = self._logger
        frame = sys._getframe(2)
        code, line, at = frame.f_code, frame.f_lineno, time.time()
        if level >= logging.WARNING:
            count = _count_line((code.co_filename, line))
            if count > LINES_MAX:
                return
            if count == LINES_MAX:
                template += f" (more lines like this are left out for up to {LINES_SECONDS:.0f} s)"
            recent.append(LogLine(at, level, logger.name, template % values if values else template))
        if level > logger.manager.disable and level >= logger.getEffectiveLevel():  # isEnabledFor may take a lock
            exc_info = (type(error), error, error.__traceback__) if error is not None else None
            submit(PendingRecord(logger, level, code, line, at, template, tuple(map(_shown, values)), exc_info))


def _shown(value: object) -> object:
    """Return the value unchanged, or its escaped text if the text has characters that are not printable."""
    if not isinstance(value, str | BaseException):
        return value
    text = str(value)
    return value if text.isprintable() else printable(text)


def _count_line(place: tuple[str, int]) -> int:
    """Count a record from this line of code, and return the line's count in the current period.

    The count may be slightly inexact, as it has no lock.
    """
    now = time.monotonic()
    since, count = _lines.get(place, (now, 0))
    if now - since > LINES_SECONDS:
        since, count = now, 0
    _lines[place] = since, count + 1
    return count + 1


audit = Logger("geraft.audit")
"""Logs admin actions, including refused ones, with the name of the client."""
