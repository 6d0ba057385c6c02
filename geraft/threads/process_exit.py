"""The orderly stop at the end of a process: its steps, and the ways in which a process gets there.

Python's exit handlers cover most programs. Two ways to end skip them: uvicorn raises SIGTERM again after its shutdown,
and a forked child of multiprocessing, such as a worker of granian, calls os._exit.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable
from enum import Enum, auto
from functools import cache
from typing import Any

import geraft.threads.hub  # noqa: F401  # its exit handler stops the hubs, so it must be registered before ours
from geraft.common.logs import Logger
from geraft.common.private_names import report_missing
from geraft.common.time_limits import time_limits
from geraft.threads.log_queue import flush_logs
from geraft.threads.native import fork_generation
from geraft.threads.uwsgi import run_at_exit

log = Logger(__name__)

UWSGI_EXIT_SECONDS = 30.0


class ExitStep(Enum):
    """The steps of the stop, in their order. The pending writes come first, as they may need a takeover of the node."""

    STORE_UNCLOSED_UPLOADS = auto()
    SEND_PENDING_CALLS = auto()
    CANCEL_TAKEOVERS = auto()
    STOP_HOSTS = auto()
    STOP_NODES = auto()
    LEAVE_NODE_PROCESSES = auto()
    LOG_UNREAD_FAILURES = auto()


exit_steps: dict[ExitStep, Callable[[], None]] = {}
"""The function of each step. A module registers its step when it is imported."""


def stop_in_order() -> None:
    """Take all steps, because the process is about to end. May be called again."""
    for step in ExitStep:
        try:
            if step in exit_steps:
                exit_steps[step]()
        except Exception:
            log.exception("the step %s of the stop has failed", step.name)
    flush_logs(time_limits.local_last_records_seconds)


atexit.register(run_at_exit, stop_in_order, UWSGI_EXIT_SECONDS)


def prepare_exit() -> None:
    """Stop in order even if this process skips the exit handlers. Call this when the process has something to stop."""
    _prepare_uvicorn()
    _prepare_forked_child(fork_generation())


# multiprocessing


@cache
def _prepare_forked_child(generation: int) -> None:
    """Register the stop if this process is a forked child of multiprocessing.

    generation: the fork counter, by which the function runs once in each process.
    """
    multiprocessing: Any = sys.modules.get("multiprocessing")
    is_child = "multiprocessing.util" in sys.modules and multiprocessing.parent_process() is not None
    if is_child and multiprocessing.get_start_method(allow_none=True) != "spawn":
        multiprocessing.util.Finalize(None, _stop_after_threads, exitpriority=-1)


def _stop_after_threads() -> None:
    """Wait for the program's threads, which multiprocessing would do next, and stop. They may still use a node."""
    try:
        threading._shutdown()  # type: ignore[attr-defined]
    finally:
        stop_in_order()


# uvicorn


class _SignalsOfUvicorn:
    """Stands for the module `signal` within uvicorn.server, and stops before uvicorn raises a deadly signal."""

    def __getattr__(self, name: str) -> Any:
        return getattr(signal, name)

    def raise_signal(self, number: int) -> None:
        # The program goes on if it has a handler, or if it is the first process of a container.
        if signal.getsignal(number) is signal.SIG_DFL and os.getpid() != 1:
            signal.signal(number, lambda *_: None)  # both systemd and uvicorn's parent process signal a worker
            try:
                stop_in_order()
            finally:
                signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


class _UvicornWatch:
    """A finder that finds no module. It notices uvicorn in a script that imports it below geraft.open."""

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        if name.startswith("uvicorn."):
            _adapt_uvicorn()


@cache
def _prepare_uvicorn() -> None:
    if not _adapt_uvicorn():
        sys.meta_path.insert(0, _UvicornWatch())


def _adapt_uvicorn() -> bool:
    server: Any = sys.modules.get("uvicorn.server")
    if getattr(server, "signal", None) is signal:
        server.signal = _SignalsOfUvicorn()
        return True
    is_imported = hasattr(sys.modules.get("uvicorn"), "Server")
    if is_imported and not hasattr(getattr(server, "signal", None), "raise_signal"):
        report_missing("uvicorn.server.signal", "SIGTERM may end this process without an orderly stop of its node")
    return False
