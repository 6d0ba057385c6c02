"""The users of a node process (spawning.py): the processes for which it goes on running, and how the last one leaves.

A user is a process that would start the same node: it has the same launch digest, and the source files of the node had
not changed when it opened the directory. So a deploy replaces the node once the old workers have ended, as it does when
one of them runs the node.

A shell or command that finds other users becomes a user too, so that the node goes on when it outlasts them. But
it counts only while no web server is present, so a forgotten shell keeps no old code running.

A container or systemd kills the node process as soon as the site has ended. So the node process lists its last users in
its record until it has stopped, or has saved what a stop would save, and a leaving process waits for that.

What the node process does then depends on the last user:

- After a worker of a gunicorn that stops, it saves its backup and snapshot, transfers leadership, and exits.
- After a worker that gunicorn reloads or recycles, it does none of this, and waits RELOAD_SECONDS for a new worker.
- After a worker of a server whose reload looks like a stop, it saves, but keeps its leadership, and waits
  LINGER_SECONDS. If it is killed meanwhile, the other nodes must elect a leader. Such servers are uWSGI, mod_wsgi and
  hypercorn, and uvicorn with --limit-max-requests or --reload. So is gunicorn with --user or --reuse-port, on a system
  other than Linux, or with a site that has no plugin and opens its node in a thread.
- After any other process, it saves, transfers leadership, and waits LINGER_SECONDS for a new user.

A process with the role "attach" is never a user.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Protocol
from weakref import WeakSet

from geraft.common.logs import Logger
from geraft.node.candidates import POLL_SECONDS, Candidacy, Candidate, RecordWatch, is_present, read_candidates
from geraft.node.gunicorn_master import GunicornMaster
from geraft.storage.disk import DiskStorage
from geraft.storage.store_lock import holder_of, is_held
from geraft.threads.native import monotonic
from geraft.threads.process_exit import ExitStep, exit_steps
from geraft.threads.waiters import sleep

log = Logger(__name__)

LINGER_SECONDS = 5.0
"""How long the node process waits for a new user after the last process has left."""
RELOAD_SECONDS = 30.0
"""The same time while gunicorn's master goes on. By default a new worker may take this long to load the site."""


class Users:
    """The node process's view of the other processes that have opened its directory.

    started_at: the Unix time before the node process imported the site's modules.
    master: the master of the worker that has started the node process, if it is known.
    save: a function that does what a stop of the node would do, so that a kill is harmless.
    """

    def __init__(
        self,
        storage: DiskStorage,
        candidacy: Candidacy,
        started_at: float,
        master: GunicornMaster | None,
        save: Callable[[], None],
    ) -> None:
        self._storage = storage
        self._candidacy = candidacy
        self._started_at = started_at
        self._master = master
        self._save = save
        self._is_user: dict[str, bool] = {}
        """Whether each process is a user, by its token. The answer is decided when the process is first seen."""
        self._needed_at = monotonic()
        self._watch = RecordWatch(storage)
        self._turn = count()

    def why_unneeded(self) -> str:
        """Return why the node process should end; "" if it should go on. Blocks while it saves."""
        lock_path = self._storage.lock_path
        if holder_of(lock_path)[0] != os.getpid() or not is_held(lock_path):
            return "its node has stopped"
        own = self._candidacy.own
        if not self._watch.may_have_changed() and self._is_next_user_present():
            self._needed_at = monotonic()
            return ""
        # A process in another container may have the same id, so the whole description is compared.
        others = [one for one in read_candidates(self._storage) if one.process != own.process]
        users = self._users_among(others)
        if not users:
            is_reloading = self._master is not None and not self._master.is_stopping()
            successors = [one for one in others if one.is_server] if is_reloading else others
            if successors:
                return "the remaining processes have other code or settings"
            if self._master is not None and not is_reloading:
                return "its web server stops"
            if self._master is None and own.users:
                self._save()
        if users != list(own.users):
            self._candidacy.update(users=users)
        if users or own.users:
            self._needed_at = monotonic()
        seconds = LINGER_SECONDS if self._master is None else RELOAD_SECONDS
        return "no process uses it" if monotonic() > self._needed_at + seconds else ""

    def _is_next_user_present(self) -> bool:
        """Check one user, because one is enough to go on. The users take turns, so a killed one is found in time."""
        users = self._candidacy.own.users
        return bool(users) and is_present(self._storage, users[next(self._turn) % len(users)])

    def _users_among(self, others: list[Candidate]) -> list[str]:
        known, self._is_user = self._is_user, {}
        for one in others:
            self._is_user[one.token] = known[one.token] if one.token in known else self._would_start_the_same(one)
        if any(self._is_user.values()):
            self._is_user |= {one.token: True for one in others if one.is_command}
        has_server = any(one.is_server for one in others)
        return sorted(one.token for one in others if self._is_user[one.token] and not (one.is_command and has_server))

    def _would_start_the_same(self, process: Candidate) -> bool:
        if process.launch != self._candidacy.own.launch:
            return False
        paths = {getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values())}
        files = [file_status(path) for path in paths if isinstance(path, str)]
        return not any(self._started_at < file.st_ctime <= process.opened_at for file in files if file)


def file_status(path: str) -> os.stat_result | None:
    with suppress(OSError):
        return os.stat(path)
    return None


# A leaving process ----------------------------------------------------------------------------------------------------


def wait_until_saved(storage: DiskStorage, timeout_seconds: float) -> None:
    """Block while a node process lists only users that have left. The caller must have withdrawn its own record, so
    that of several processes that leave together, at least one waits."""
    deadline = monotonic() + timeout_seconds
    while True:
        present = read_candidates(storage)
        listed = {token for one in present for token in one.users}
        if not listed or any(one.token in listed for one in present):
            return
        if monotonic() > deadline:
            log.warning("the node of %s has not saved its last snapshot and backup segment in time", storage.path)
            return
        sleep(POLL_SECONDS)


class LeavingUser(Protocol):
    def leave(self) -> None:
        """Stop counting as a user, and call wait_until_saved."""


leaving_at_exit: WeakSet[LeavingUser] = WeakSet()


def leave_node_processes() -> None:
    """Leave all node processes, because this process is about to end."""
    while leaving_at_exit:
        leaving_at_exit.pop().leave()


os.register_at_fork(after_in_child=leaving_at_exit.clear)
exit_steps[ExitStep.LEAVE_NODE_PROCESSES] = leave_node_processes
