"""The master of gunicorn, as seen from a worker: whether it stops, and how it treats a worker that loads slowly.

Within a worker, a stop looks the same as a reload or as the recycling of that worker.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from operator import attrgetter
from traceback import walk_stack
from types import FrameType
from typing import Any, NamedTuple

from geraft.common.private_names import find_private, report_missing

LOADING_CALLS = ("load_wsgi", "finish_loading_site")
"""The functions of gunicorn and of web_servers.py within which a worker loads its site."""

NO_EARLY_START = "the node starts only at its first use"
NO_MASTER = "a node process can't distinguish the stop of gunicorn from a reload"
NO_PATIENCE = "gunicorn may end a worker that waits for the other machines while it loads"
NO_WORKER = f"{NO_EARLY_START}, {NO_MASTER}, and {NO_PATIENCE}"


class GunicornMaster(NamedTuple):
    """The master of this process's server. At a stop it closes its listening sockets before it ends the workers.

    path: the descriptor of one such socket, below /proc.
    socket: the target of that link.
    """

    path: str
    socket: str

    def is_stopping(self) -> bool:
        """Return whether the master stops or has ended, so that no further worker will start."""
        return _target_of(self.path) != self.socket


_master: GunicornMaster | None = None


def worker_has(worker: Any, *names: str, effect: str) -> bool:
    """Return whether gunicorn's worker has these attributes, and report a missing one. Returns False for None."""
    if worker is None:
        return False
    for name in names:
        try:
            attrgetter(name)(worker)
        except AttributeError:
            report_missing(f"gunicorn.workers.base.Worker.{name}", effect)
            return False
    return True


def _check_functions() -> None:
    """Report missing functions among those that this module looks for in the stack."""
    if "gunicorn.app.base" in sys.modules and find_private("gunicorn.arbiter:Arbiter.spawn_worker", NO_WORKER):
        find_private("gunicorn.arbiter:Arbiter.setup", "the stop of a master with --preload transfers no leadership")
        find_private("gunicorn.workers.base:Worker.load_wsgi", NO_PATIENCE)


def _remember_master(worker: Any) -> None:
    """Record the master of this process, which is the given worker of gunicorn."""
    global _master
    if not worker_has(worker, "sockets", "ppid", effect=NO_MASTER):
        return
    for listener in worker.sockets:
        path = f"/proc/{worker.ppid}/fd/{listener.fileno()}"
        socket = _target_of(path)
        if socket and socket == _target_of(f"/proc/self/fd/{listener.fileno()}"):
            _master = GunicornMaster(path, socket)


def find_worker() -> Any:
    """Return gunicorn's object for this worker, and record its master. Returns None outside a worker's main thread."""
    _check_functions()
    for frame in _calls_of_this_thread():
        if frame.f_code.co_qualname == "Arbiter.spawn_worker":
            if worker := frame.f_locals.get("worker"):
                _remember_master(worker)
                return worker
            if "worker" not in frame.f_code.co_varnames:
                report_missing("gunicorn.arbiter.Arbiter.spawn_worker.<locals>.worker", NO_WORKER)
    return None


class LoadingWorker:
    """The worker of gunicorn for which the caller loads the site. For any other caller, the methods do nothing."""

    def __init__(self) -> None:
        is_loading = any(frame.f_code.co_name in LOADING_CALLS for frame, _ in walk_stack(sys._getframe(1)))
        self._worker: Any = find_worker() if is_loading else None

    def extend_timeout(self, seconds: float) -> None:
        """Give the worker more time to load.

        The master reads the time of a file. Worker.notify() would set that time, but in some releases that starts a
        timeout which does not otherwise apply to the load.
        """
        if worker_has(self._worker, "tmp.fileno", effect=NO_PATIENCE):
            descriptor = self._worker.tmp.fileno()
            later = os.fstat(descriptor).st_mtime + seconds
            os.utime(descriptor, (later, later))

    def replace_on_failure(self) -> None:
        """Make the master start another worker if this one fails to load. By default the master then ends."""
        if worker_has(self._worker, "booted", effect="gunicorn ends if a worker fails to load during an outage"):
            self._worker.booted = True

    def exit_if_stopped(self) -> None:
        """Raise SystemExit if the worker has received SIGTERM, or has lost its master."""
        is_known = worker_has(self._worker, "alive", "ppid", effect="a stop does not end the wait for other machines")
        if is_known and not (self._worker.alive and self._worker.ppid == os.getppid()):
            sys.exit(0)


def is_gunicorn_worker() -> bool:
    """Return whether this process belongs to gunicorn, unless it is the master, and is loading the site."""
    if "gunicorn.arbiter" not in sys.modules:
        return False
    return not any(frame.f_code.co_qualname == "Arbiter.setup" for frame in _calls_of_this_thread())


def _calls_of_this_thread() -> Iterator[FrameType]:
    """Yield the calls of this thread's first greenlet."""
    from greenlet import getcurrent

    first: Any = getcurrent()
    while first.parent is not None:
        first = first.parent
    for frame, _ in walk_stack(first.gr_frame or sys._getframe(1)):
        yield frame


def known_master() -> GunicornMaster | None:
    """Return the recorded master if this process can watch it. It can't without /proc, if the master has another user,
    and with --reuse-port."""
    return None if _master is None or _master.is_stopping() else _master


def _target_of(path: str) -> str:
    try:
        return os.readlink(path)
    except OSError:
        return ""
