"""Exceptions that the host's signal handlers raise, which hit whatever the main thread does just then.

In a patched process that may be users' code and ours, on a greenlet of the node's: a soft time limit that was meant for
a view strikes the app. It says nothing of the command that the app had in hand.
"""

from __future__ import annotations

import signal
from types import CodeType
from typing import Any

from gevent import monkey

CHAIN_MAX = 10
"""So many exceptions are looked at, each raised while the one before was handled."""


def raised_by_signal_handler(error: BaseException | None) -> bool:
    """Whether a signal handler raised it, or what it was raised in place of. Slow, so only for what went wrong."""
    if isinstance(error, KeyboardInterrupt):
        return True
    # In other processes handlers run in the main thread, and users' code on others.
    return monkey.is_module_patched("threading") and passed_signal_handler(error)


def passed_signal_handler(error: BaseException | None) -> bool:
    """The same, of what was raised in a thread that may be the main one."""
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
    """What runs when the handler is called: of a function, a method, a partial of one, or an object that is called."""
    handler = getattr(handler, "func", handler)
    code: CodeType | None = getattr(handler, "__code__", None)
    if code is None and callable(handler):
        code = getattr(handler.__call__, "__code__", None)
    return code
