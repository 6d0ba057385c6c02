"""Recognises exceptions that a signal handler of the user's program has raised.

Such an exception is raised in whatever code the main thread is running. In a monkey-patched process that may be the
app, or a greenlet of the node: a soft time limit that is meant for a web request can interrupt the app while it applies
a log entry. The command is then not the cause of the exception.
"""

from __future__ import annotations

import signal
from types import CodeType
from typing import Any

from gevent import monkey

CHAIN_MAX = 10
"""Maximum number of chained exceptions (`__cause__`, `__context__`) that are searched."""


def raised_by_signal_handler(error: BaseException | None) -> bool:
    """Return whether a signal handler raised the exception or one of its causes. This is slow, so call it only after a
    failure."""
    if isinstance(error, KeyboardInterrupt):
        return True
    # In an unpatched process handlers run in the main thread, and user code on other threads.
    return monkey.is_module_patched("threading") and passed_signal_handler(error)


def passed_signal_handler(error: BaseException | None) -> bool:
    """Return whether the traceback of the exception, or of one of its causes, passes through a signal handler.

    Use this for an exception that may have been raised in the main thread.
    """
    handlers = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()} - {None}
    for _ in range(CHAIN_MAX):
        if error is None or not handlers:
            break
        traceback = error.__traceback__
        while traceback is not None:
            if traceback.tb_frame.f_code in handlers:
                return True
            traceback = traceback.tb_next
        error = error.__cause__ or error.__context__
    return False


def _code_of(handler: Any) -> CodeType | None:
    """Return the code object of a signal handler, which may be a function, method, partial or callable object."""
    handler = getattr(handler, "func", handler)
    code: CodeType | None = getattr(handler, "__code__", None)
    if code is None and callable(handler):
        code = getattr(handler.__call__, "__code__", None)
    return code
