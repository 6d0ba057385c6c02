"""The processes that could run the node of a directory, and which of them is the fittest.

Each such process keeps a record in a directory beside the lock file, and holds a lock on it: a record without a lock is
that of a process that has ended. All processes rank the records by the same rule, so they agree on the fittest one.

The records only say which process should run the node. The lock of the store alone ensures that at most one does, so a
record that can't be written or read is ignored.
"""

from __future__ import annotations

import fcntl
import json
import os
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from geraft.common.this_process import describe_this_process
from geraft.files import DIRECTORY_MODE, close_now, open_file, pass_on, write_all
from geraft.names import printable
from geraft.storage.disk import DiskStorage
from geraft.storage.ownership import other_owner
from geraft.storage.store_lock import FileLock, release_in_children
from geraft.threads.native import monotonic, native_rlock
from geraft.transport.grpc_mode import sleep

REQUEST = "request"
"""Name of the empty file that asks the process which runs the node to look for a fitter one."""
POLL_SECONDS = 0.02
DEFER_SECONDS = 2.0
"""How long a process leaves the free lock to a fitter one, which may be suspended."""


class Candidate(NamedTuple):
    """The record of a process.

    token: name of its file. process: description for people. opened_at, changed_at: Unix times. owns_store: whether its
    user owns the store. abilities: see objects/abilities.py; empty for other apps. is_stuck: whether its class could
    not apply the log when it last ran the node. failure: why it last failed to take the node over.
    """

    token: str
    process: str
    opened_at: float
    changed_at: float = 0.0
    owns_store: bool = True
    abilities: frozenset[str] = frozenset()
    is_running: bool = False
    is_stuck: bool = False
    failure: str = ""


def fittest(candidates: Sequence[Candidate]) -> Candidate | None:
    """Return the process that should run the node; None if all are known to be unfit.

    Processes of the owner come first. Among them, one whose class has all that another's has, and more, comes before
    that one. Among the rest, the one that opened the directory last has the newest code.
    """
    stuck = [one.abilities for one in candidates if one.is_stuck]
    fit = [one for one in candidates if not one.failure and not any(one.abilities <= other for other in stuck)]
    fit = [one for one in fit if one.owns_store] or fit
    fit = [one for one in fit if not any(one.abilities < other.abilities for other in fit)]
    return max(fit, key=lambda one: (one.opened_at, one.token), default=None)


def why_none_runs(storage: DiskStorage) -> str:
    """Return why no process runs the node, if one has failed to take it over; else ""."""
    candidates = _read_all(_directory_of(storage))
    failed = [one for one in candidates if one.failure]
    if not failed or any(one.is_running and not one.failure for one in candidates):
        return ""
    last = max(failed, key=lambda one: one.changed_at)
    return printable(f"{last.process} can't take the node over: {last.failure}")


class Candidacy:
    """The record of this process, and its decisions about the others. Safe in any thread.

    abilities: returns those of this process. Nothing is written before the first update.
    """

    def __init__(self, storage: DiskStorage, abilities: Callable[[], Iterable[str]]) -> None:
        self._storage = storage
        self._directory = _directory_of(storage)
        self._abilities = abilities
        self.own = Candidate(f"{os.getpid()}-{os.urandom(4).hex()}", describe_this_process(), time.time())
        self._guard = native_rlock()
        self._lock: FileLock | None = None
        self._is_withdrawn = False
        self._asked: dict[str, float] = {}
        """By token of a process that was asked to give the node up: until when callers wait for that."""
        self._given_to: set[str] = set()
        self._deferred: tuple[Candidate, float] | None = None

    def update(self, **changes: Any) -> None:
        """Write the record with these fields changed."""
        changes.update(owns_store=other_owner(self._storage.path) is None, abilities=frozenset(self._abilities()))
        with self._guard, suppress(OSError):
            self.own = self.own._replace(changed_at=time.time(), **changes)
            if not self._is_withdrawn:
                earlier, self._lock = self._lock, _write(self._directory, self.own)
                if earlier is not None:
                    earlier.release()

    def withdraw(self) -> None:
        """Remove the record for good."""
        with self._guard:
            self._is_withdrawn = True
            if self._lock is not None:
                with suppress(OSError):
                    os.unlink(os.path.join(self._directory, self.own.token))
                self._lock.release()

    def all(self) -> list[Candidate]:
        """Return the records of all running processes, and delete the others."""
        return _read_all(self._directory)

    # While attached

    def should_defer(self) -> bool:
        """Whether to leave the lock of the store, which this process has just got, to a fitter process."""
        fitter = self._fitter_among([one for one in self.all() if not one.is_running])
        if fitter is None:
            return False
        if self._deferred is None or self._deferred[0] != fitter:
            self._deferred = fitter, monotonic() + DEFER_SECONDS
        return monotonic() < self._deferred[1]

    def ask_for(self, is_enough: Callable[[Candidate], bool], timeout_seconds: float) -> None:
        """Have the node handed over if its process is not enough and the fittest one is. Blocks until then.

        Each process is asked once, so that no two processes hand the node back and forth.
        """
        deadline, waits = monotonic() + timeout_seconds, False
        while monotonic() < deadline:
            candidates = self.all()
            holder = max((one for one in candidates if one.is_running), key=lambda one: one.changed_at, default=None)
            if not waits if holder is None else is_enough(holder):
                return
            if holder is not None and holder.token not in self._asked and self.own.failure:
                self.update(failure="")  # the snapshot of a clean stop removes the cause of ClassEdited
                continue
            best = fittest(candidates)
            if best is None or not is_enough(best):
                return
            if holder is not None:
                if holder.token not in self._asked:
                    self._asked[holder.token] = deadline
                    with suppress(OSError):
                        close_now(open_file(os.path.join(self._directory, REQUEST), os.O_WRONLY | os.O_CREAT))
                deadline = min(deadline, self._asked[holder.token])
            waits = True
            sleep(POLL_SECONDS)

    # While running the node

    def take_request(self) -> bool:
        """Whether a process has asked for the node since the last call."""
        try:
            os.unlink(os.path.join(self._directory, REQUEST))
        except OSError:
            return False
        return True

    def choose_successor(self) -> Candidate | None:
        """Return a fitter process to give the node to, but none twice: it may be unable to take the node."""
        fitter = self._fitter_among(self.all())
        if fitter is None or fitter.token in self._given_to:
            return None
        self._given_to.add(fitter.token)
        return fitter

    def _fitter_among(self, candidates: Sequence[Candidate]) -> Candidate | None:
        best, own = fittest(candidates), self.own
        return None if best is None or (best.owns_store, best.abilities) == (own.owns_store, own.abilities) else best


def _directory_of(storage: DiskStorage) -> str:
    return f"{storage.lock_path.removesuffix('.lock')}.processes"


def _write(directory: str, candidate: Candidate) -> FileLock:
    """Replace the record atomically, and return its lock. Does not sync, as no record outlasts its process."""
    with suppress(FileExistsError):
        os.mkdir(directory, DIRECTORY_MODE)
        pass_on(directory)
    path = os.path.join(directory, candidate.token)
    descriptor = open_file(f"{path}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    lock = release_in_children(FileLock(descriptor))
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        write_all(descriptor, [json.dumps(candidate._asdict(), default=sorted).encode()], 0)
        os.replace(f"{path}.new", path)
    except OSError:
        lock.release()
        os.unlink(f"{path}.new")
        raise
    return lock


def _read_all(directory: str) -> list[Candidate]:
    try:
        names = [name for name in os.listdir(directory) if name != REQUEST and not name.endswith(".new")]
    except OSError:
        return []
    found = []
    for name in names:
        with suppress(OSError, ValueError, TypeError, KeyError):
            fields = json.loads(_read_if_locked(os.path.join(directory, name)))
            fields["abilities"] = frozenset(fields["abilities"])
            found.append(Candidate(*(fields[field] for field in Candidate._fields)))  # a later release may add some
    return found


def _read_if_locked(path: str) -> bytes:
    """Return the content of a record. Deletes one without a lock. Raises OSError."""
    while True:
        descriptor = open_file(path, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(descriptor), os.stat(path)):  # else its process has just replaced it
                os.unlink(path)
        except BlockingIOError:
            return os.pread(descriptor, os.fstat(descriptor).st_size, 0)
        finally:
            close_now(descriptor)
