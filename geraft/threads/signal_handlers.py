"""Recognises exceptions that a signal handler of the user's program has raised, such as Ctrl-C or a task's time limit,
so that geraft passes them on and does not treat them as its own errors. They are called interrupts.

An interrupt is raised in whatever code the main thread is running, at any function call. In a monkey-patched process
that may be the app, or a greenlet of the node. It is never the failure of the code that it interrupted. An exit is an
interrupt that ends the program: a SystemExit or a KeyboardInterrupt.

One function, interrupt_in, recognises an interrupt by its traceback. Three rules use it:

1. In a user's call, the interrupt reaches the caller unchanged. Code that converts or ignores errors there calls
   raise_interrupt first.
2. In a greenlet that geraft has started, an exit goes on in the main greenlet. Code that catches BaseException there
   calls forward_exit. UserHubGreenlets and forwards_exit do that for all exceptions that end their greenlets.
3. If the applier is interrupted, the node stops, because the app's state is unknown (raised_by_signal_handler).

State that callers share must be valid at each function call. tests/client/interruptions.py raises at all of them.

geraft does not postpone interrupts until a call waits or returns. A signal mask does not stop a handler while another
thread accepts the signal. Replacing the handlers during a call costs more than a local read, and removes those that C
code has installed, such as gevent.signal_handler. A postponed interrupt could not end a long query either.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # signal.getsignal takes 50 times as long
import inspect
import signal
from collections.abc import Callable, Iterator
from traceback import walk_tb
from types import CodeType, FrameType
from typing import Any

import gevent
from gevent import monkey

from geraft.common.private_names import find_private
from geraft.threads.native import existing_hub, on_main_thread

CHAIN_MAX = 10
"""Maximum number of chained exceptions (`__cause__`, `__context__`) that are searched."""
_SIGNALS = tuple(map(int, signal.valid_signals()))
_HANDLE_OF_GEVENT = find_private(
    "gevent:signal_handler.handle", "an exception of a gevent.signal_handler may count as an error of the app"
)


def interrupt_in(error: BaseException | None) -> BaseException | None:
    """Return the exception or its cause if a signal handler has raised that one; otherwise None."""
    handlers = {_code_of(handler) for handler in filter(callable, map(_signal.getsignal, _SIGNALS))}
    if _HANDLE_OF_GEVENT is not None:
        handlers.add(_code_of(_HANDLE_OF_GEVENT))
    for link in _chain_of(error):
        for frame, _ in walk_tb(link.__traceback__):
            if frame.f_code in handlers or (isinstance(link, SystemExit) and _is_called_as_handler(frame)):
                return link
    return None


def raise_interrupt(error: BaseException) -> None:
    """If the exception is an interrupt, or was made from one, raise that interrupt."""
    interrupt = interrupt_in(error)
    if interrupt is not None:
        raise interrupt from interrupt.__cause__


def is_exit(error: BaseException) -> bool:
    """Return whether the exception is Ctrl-C, or the sys.exit() of a signal handler."""
    if isinstance(error, KeyboardInterrupt):
        return True
    return isinstance(error, SystemExit) and interrupt_in(error) is not None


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


def forwards_exit[**P](run: Callable[P, None]) -> Callable[P, None]:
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
    return interrupt_in(error) is not None


def raised_by_signal_handler(error: BaseException | None) -> bool:
    """Return whether a signal handler raised the exception or one of its causes."""
    if isinstance(error, KeyboardInterrupt):
        return True
    # In an unpatched process handlers run in the main thread, and user code on other threads.
    return monkey.is_module_patched("threading") and interrupt_in(error) is not None


def _chain_of(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the exception and its causes, except those that the callers were already handling.

    A task that cleans up after its time limit calls geraft from an `except` block. Each error of that call then has the
    earlier interrupt as its context, although the call was not interrupted.
    """
    callers = set()
    frame = _catching_frame(error)
    while frame is not None and frame.f_back is not None:
        frame = frame.f_back
        callers.add(frame)
    for _ in range(CHAIN_MAX):
        if error is None or _catching_frame(error) in callers:
            return
        yield error
        error = error.__cause__ or error.__context__


def _catching_frame(error: BaseException | None) -> FrameType | None:
    """Return the outermost frame that the exception has reached."""
    if error is None or error.__traceback__ is None:
        return None
    return error.__traceback__.tb_frame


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
