"""Runs the node of a data directory in a separate process, the node process, if the directory is opened with
role="spawn" (docs/sites/processes.md).

Processes with this role compete for the lock of the store like any others (takeover.py). The winner does not run the
node: it passes the lock to a new interpreter, and connects to it as a client. So at most one node process exists, or is
starting.

The node process lives as long as one of the processes that use it does (process_users.py).
"""

from __future__ import annotations

import atexit
import gc
import hashlib
import io
import logging
import os
import pickle
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, BinaryIO, NoReturn

from geraft.common.logs import Logger
from geraft.common.this_process import is_web_server
from geraft.errors import ConfigError, GeraftError, NodeStopped
from geraft.files import open_file, unpatched
from geraft.node.candidates import read_candidates
from geraft.node.gunicorn_master import GunicornMaster, find_worker, is_gunicorn_worker, known_master
from geraft.node.process_users import LINGER_SECONDS, Users, file_status
from geraft.storage.disk import DiskStorage
from geraft.storage.store_lock import FileLock, inherit_lock, is_held
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep

log = Logger(__name__)

LOG_NAME = "node.log"
LOG_BYTES_MAX = 10 * 2**20
"""Size at which the log is renamed to LOG_NAME.1, which replaces the previous file of that name."""
WATCH_SECONDS = 0.25
LOAD_SECONDS = 30.0
"""Time that the node process has for its imports, in addition to the time limit of the node's start."""
LOCK_DESCRIPTOR = 3
RELOADING_SERVERS = ("uwsgi", "mod_wsgi", "hypercorn")
"""The modules of servers that end all workers before they start new ones."""
RECYCLING_OPTIONS = ("--limit-max-requests", "--reload", "UVICORN_LIMIT_MAX_REQUESTS")
"""The options with which uvicorn does so too. Without them it replaces one worker at a time."""
SCRIPT = os.path.join(os.path.dirname(__file__), "node_process.py")

Step = Callable[[], Any]

PREPARATIONS: list[Step] = []
"""Functions that framework plugins register. The node process calls them before it imports the classes of a site."""
own_launch: dict[str, str] = {}
"""In a node process, its launch digest by the path of its lock file. In other processes the dict is empty."""


class Launcher:
    """Starts node processes for one directory.

    start: a function that opens the directory. The node process calls it last.
    preparations: a function that returns the functions which the node process calls first.

    All these functions are pickled, and travel through a private socket. Raises ConfigError if that is impossible.
    """

    def __init__(self, storage: DiskStorage, start: Step, preparations: Callable[[], Iterable[Step]]) -> None:
        self._storage, self._start, self._preparations = storage, start, preparations
        self._directory = os.path.dirname(storage.path)
        find_worker()  # for a site without a plugin
        master = os.getppid() if is_web_server() else 0  # a restarted server may have other data files too
        paths = [os.path.realpath(path) for path in (sys.executable or "", *sys.path)]
        surroundings = master, paths, sorted(os.environ.items())
        self.digest = hashlib.sha256(pickled([start], for_digest=True) + ascii(surroundings).encode()).hexdigest()

    def launch(self, lock: FileLock, timeout_seconds: float) -> None:
        """Pass the lock of the store to a new node process, and block until its node runs.

        Releases this process's share of the lock. Raises the error of the node's start, or NodeStopped.
        """
        log_path = os.path.join(self._directory, LOG_NAME)
        main = partial(serve, self._storage.lock_path, self.digest, known_master(), _may_be_reloaded())
        ours, theirs = socket.socketpair()
        with ours:
            try:
                with theirs:
                    # A debug page that shows local variables does not show the secret in a BytesIO.
                    header = sys.path, main
                    message = io.BytesIO(pickled([*header, *self._preparations(), self._start, None]))
                    with _open_log(self._directory) as output:
                        start_process(self._directory, [theirs.fileno(), *[output.fileno()] * 2, lock.fileno()])
                ours.settimeout(timeout_seconds + LOAD_SECONDS)
                ours.sendall(message.getvalue())
                with ours.makefile("rb") as replies:
                    error = pickle.load(replies)
            except (OSError, EOFError) as cause:
                raise NodeStopped(f"the node process did not start ({cause}): see {log_path}") from cause
            finally:
                lock.release()
        if error is not None:
            raise error


def _may_be_reloaded() -> bool:
    """Return whether this process is a worker of a server that may end all workers before it starts new ones."""
    if "uvicorn" in sys.modules and any(word.startswith(RECYCLING_OPTIONS) for word in (*sys.argv, *os.environ)):
        return True
    return is_gunicorn_worker() or any(name in sys.modules for name in RELOADING_SERVERS)


def start_process(title: str, descriptors: list[int]) -> None:
    """Start an interpreter that reads a search path and a function from its first descriptor, and calls the function.

    The subprocess module is avoided, as gevent's version works in one thread only.
    """
    python = sys.executable or ""
    if "python" not in os.path.basename(python).lower():  # uWSGI and mod_wsgi name their own program
        python = os.path.join(sys.prefix, "bin", "python{}.{}".format(*sys.version_info))
    actions = [(os.POSIX_SPAWN_DUP2, descriptor, place) for place, descriptor in enumerate(descriptors)]
    command = [python, "-P", *_script_arguments(), title]
    child = unpatched("os", "posix_spawn")(python, command, os.environ, file_actions=actions, setsigmask=())
    with suppress(ChildProcessError):  # the host reaps all its children
        unpatched("os", "waitpid")(child, 0)  # it forks the process at once, and ends


def _script_arguments() -> list[str]:
    """Return the arguments with which an interpreter runs SCRIPT. A file in a zipapp is passed as text."""
    if os.path.isfile(SCRIPT):
        return [SCRIPT]
    from importlib.resources import files

    return ["-c", files("geraft.node").joinpath(os.path.basename(SCRIPT)).read_text()]


def wait_until_unused_process_ends(storage: DiskStorage) -> None:
    """Block while a node process without users holds the store, at most a little longer than it lingers."""
    deadline = monotonic() + 3 * LINGER_SECONDS
    while is_held(storage.lock_path) and monotonic() < deadline:
        if not all(one.is_running and one.launch for one in read_candidates(storage)):
            return
        sleep(WATCH_SECONDS)


def pickled(values: Iterable[object], *, for_digest: bool = False) -> bytes:
    """Return one pickle for each value. Raises ConfigError.

    for_digest: give equal values equal bytes. Never load such a pickle: it copies an object for each reference to it.
    """
    output = io.BytesIO()
    try:
        for value in values:
            pickler = pickle.Pickler(output)
            pickler.fast = for_digest
            pickler.dump(value)
    except (pickle.PicklingError, AttributeError, TypeError, ValueError) as error:
        raise ConfigError(
            f'with the role "spawn", a new process must be able to import the class: {error}.'
            " Define the class in a module of its own, not in the script that you run"
        ) from None
    return output.getvalue()


def _open_log(directory: str) -> BinaryIO:
    return open(open_file(os.path.join(directory, LOG_NAME), os.O_WRONLY | os.O_CREAT | os.O_APPEND), "ab")


# The node process -----------------------------------------------------------------------------------------------------


def serve(lock_path: str, digest: str, master: GunicornMaster | None = None, may_be_reloaded: bool = True) -> NoReturn:
    """Call the functions that arrive on standard input, report the outcome there, and run the node until it is to
    end.

    may_be_reloaded: whether the end of the last user may be a reload, which is no reason to transfer leadership.
    """
    # These imports create many lasting objects and almost no garbage. The runtime comes first, because raft_node reads
    # the sources of all modules that are not loaded yet.
    gc.disable()
    import geraft.node.local_route  # noqa: F401
    from geraft.node.raft_node import prepare_nodes_for_kill
    from geraft.security.signed_pickles import MappingUnpickler

    gc.freeze()
    gc.enable()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s")
    started_at, lock_inode = time.time(), os.fstat(LOCK_DESCRIPTOR).st_ino
    inherit_lock(lock_path, LOCK_DESCRIPTOR)
    own_launch[lock_path] = digest
    try:
        # A running worker of 0.8.0 names geraft's registered types by their former paths.
        while (step := MappingUnpickler(sys.stdin.buffer).load()) is not None:
            opened = step()
    except Exception as error:
        logging.exception("the node did not start")
        advice = " (a class must be in a module other than __main__)" if "__main__" in str(error) else ""
        unloadable = ConfigError(f"the node process can't load the site's code: {error!r}{advice}")
        _report(error if isinstance(error, GeraftError) else unloadable)
        os._exit(1)
    node, signals = getattr(opened, "node", opened), []
    try:
        signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
        save = partial(prepare_nodes_for_kill, transfers_leadership=not may_be_reloaded)
        users = Users(node._storage, node._access().candidacy, started_at, master, save)
        log_file = _LogFile(os.path.dirname(node._storage.path))
        log.info("the node process has started")
        _report(None)
        while not (reason := "it got SIGTERM" if signals else users.why_unneeded()):
            time.sleep(WATCH_SECONDS)
            _exit_if_moved(lock_path, lock_inode)
            log_file.check()
        _exit_if_moved(lock_path, lock_inode)  # the move may be the reason
        log.info("the node process ends, as %s", reason)
        node.stop()
    except Exception:
        logging.exception("the node process has failed")
    atexit._run_exitfuncs()
    os._exit(0)  # a thread that the site's modules have started must not keep the process


def _exit_if_moved(lock_path: str, lock_inode: int) -> None:
    """End the process if its directory was moved or deleted. A clean stop would write into the new directory."""
    lock_file = file_status(lock_path)
    if lock_file is None or lock_file.st_ino != lock_inode:
        logging.error("the node process ends, as its directory was moved or deleted")
        os._exit(1)


def _report(error: GeraftError | None) -> None:
    with suppress(OSError), open(0, "wb", closefd=False) as channel:  # the launching process may have ended
        pickle.dump(error, channel)


class _LogFile:
    """Keeps standard output and standard error in the file LOG_NAME, also if a program such as logrotate moves it."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._path = os.path.join(directory, LOG_NAME)
        self._was_missing = False

    def check(self) -> None:
        """Rename the file if it is too long, and reopen the path if it no longer leads to the open file."""
        opened, named = os.fstat(2), file_status(self._path)
        # A missing file is created only at the second check. Otherwise logrotate could fail to create it, and `rm -r`
        # could fail to delete the directory.
        is_just_removed = named is None and not self._was_missing
        self._was_missing = named is None
        if named is not None and os.path.samestat(opened, named):
            if opened.st_size > LOG_BYTES_MAX:
                with suppress(FileNotFoundError):
                    os.replace(self._path, f"{self._path}.1")
                self._reopen()
        elif not is_just_removed:
            self._reopen()

    def _reopen(self) -> None:
        with suppress(OSError), _open_log(self._directory) as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
