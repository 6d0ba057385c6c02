"""Exceptions that a signal handler of the user's program has raised.

Such an exception is raised in whatever code the main thread is running. In a monkey-patched process that may be the
app, or a greenlet of the node: a soft time limit that is meant for a web request can interrupt the app while it applies
a log entry. The command is then not the cause of the exception.

An exit is a SystemExit or KeyboardInterrupt of a signal handler. It ends the program, and is never the failure of the
code that it interrupted. Code that catches BaseException therefore does one of two things with an exit:

- On the caller's thread, it raises the exit again (is_exit, ends_process).
- In a greenlet that geraft has started, it calls forward_exit, and does not pass the exception on. UserHubGreenlets and
  forwards_exit do that for all exceptions that end their greenlets.
"""

from __future__ import annotations

import inspect
import signal
from collections.abc import Callable
from traceback import walk_tb
from types import CodeType, FrameType
from typing import Any, ParamSpec

import gevent
from gevent import monkey

from geraft.threads.native import existing_hub, on_main_thread

P = ParamSpec("P")

CHAIN_MAX = 10
"""Maximum number of chained exceptions (`__cause__`, `__context__`) that are searched."""


def is_exit(error: BaseException) -> bool:
    """Return whether the exception is Ctrl-C, or the sys.exit() of a signal handler."""
    return isinstance(error, KeyboardInterrupt) or (isinstance(error, SystemExit) and passed_signal_handler(error))


def forward_exit(error: BaseException) -> bool:
    """If the exception is an exit, raise it in the main greenlet. Return whether that was done.

    The main greenlet runs at once, and the caller continues when the main greenlet waits. So hold no lock.
    """
    hub: Any = existing_hub()
    if hub is None or not on_main_thread() or not is_exit(error):
        return False
    # With the traceback, so that code of geraft in the main greenlet recognises the exit too.
    hub.handle_system_error(type(error), error, error.__traceback__)
    return True


def forwards_exit(run: Callable[P, None]) -> Callable[P, None]:
    """Decorate the target of a `threading.Thread`, so that an exit which ends the thread also ends the program.

    In a monkey-patched process a thread is a greenlet of the main thread, and `threading` would discard the exit.
    """

    def guarded(*args: P.args, **options: P.kwargs) -> None:
        try:
            run(*args, **options)
        except BaseException as error:
            if not forward_exit(error):
                raise

    return guarded


def ends_process(error: BaseException) -> bool:
    """Return whether an exception from a user's function is meant to end the process, and is not an error of that
    function.

    That is true for exceptions of signal handlers, for Ctrl-C and for the end of a greenlet. It is false for every
    exception that the function raises itself, SystemExit and KeyboardInterrupt included.
    """
    if isinstance(error, Exception):
        return False
    if isinstance(error, gevent.GreenletExit):
        return True
    if isinstance(error, KeyboardInterrupt) and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        return on_main_thread()
    return passed_signal_handler(error)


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
    handlers = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()}
    handlers.add(gevent.signal_handler.handle.__code__)
    for _ in range(CHAIN_MAX):
        if error is None:
            break
        for frame, _ in walk_tb(error.__traceback__):
            if frame.f_code in handlers or (isinstance(error, SystemExit) and _is_called_as_handler(frame)):
                return True
        error = error.__cause__ or error.__context__
    return False


def _is_called_as_handler(frame: FrameType) -> bool:
    """Return whether a function got the frame that it interrupted as an argument, as a signal handler does.

    This finds a handler that is no longer installed. Many handlers ignore further signals before they exit.
    """
    names, rest, _, values = inspect.getargvalues(frame)
    others = values.get(rest or "")
    arguments = [*map(values.get, names), *(others if isinstance(others, tuple) else ())]
    return any(argument is frame.f_back for argument in arguments if argument is not None)


def _code_of(handler: Any) -> CodeType | None:
    """Return the code object of a signal handler, which may be a function, method, partial or callable object."""
    handler = getattr(handler, "func", handler)
    code: CodeType | None = getattr(handler, "__code__", None)
    if code is None and callable(handler):
        code = getattr(handler.__call__, "__code__", None)
    return code
