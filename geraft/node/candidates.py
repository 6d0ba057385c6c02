"""The processes that could run the node of a directory, and the choice of the fittest one.

Each such process keeps a record in a directory beside the lock file, and holds a lock on the record. So a record
without a lock belongs to a process that has ended. All processes rank the records by the same rule, so they agree on
the fittest one.

The records only determine which process should run the node. The lock of the store alone ensures that at most one
process runs it, so a record that can't be written or read is ignored.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from geraft.common.this_process import describe_this_process
from geraft.files import DIRECTORY_MODE, FILE_MODE, close_now, give_to_owner, open_file, pass_on, write_all
from geraft.names import printable
from geraft.storage.disk import DiskStorage
from geraft.storage.ownership import other_owner
from geraft.storage.store_lock import FileLock, release_in_children
from geraft.threads.native import monotonic, native_rlock
from geraft.threads.waiters import sleep

TOKEN = re.compile(r"\d+-[0-9a-f]{8}")
REQUEST = "request"
"""Name of an empty file that a process creates to request a hand-over. The process that runs the node then looks for a
fitter process."""
POLL_SECONDS = 0.02
DEFER_SECONDS = 2.0
"""How long a process leaves the free lock of the store to a fitter process. The time is limited, as that process may be
suspended."""
AGAIN_SECONDS = 30.0
"""Pause before a process repeats a hand-over, or a request for a hand-over. Each attempt interrupts the node."""


class Candidate(NamedTuple):
    """The record of a process.

    token: the name of the record's file.
    process: a human-readable description of the process.
    opened_at, changed_at: Unix times at which the process opened the directory and last changed the record.
    ran_at: Unix time at which the process last started the node.
    owns_store: whether the user of the process owns the store.
    abilities: see objects/abilities.py; empty for other apps.
    is_stuck: whether the process's class could not apply the log when it last ran the node.
    failure: why the process last failed to take the node over.
    """

    token: str
    process: str
    opened_at: float
    changed_at: float = 0.0
    ran_at: float = 0.0
    owns_store: bool = True
    abilities: frozenset[str] = frozenset()
    is_running: bool = False
    is_stuck: bool = False
    failure: str = ""

    def methods(self) -> tuple[set[str], set[str]]:
        """Return the set of the process's commands and the set of its queries.

        When two results are compared, the first set that differs decides.
        """
        commands, queries = ({one for one in self.abilities if one.startswith(noun)} for noun in ("command ", "query "))
        return commands, queries


def fittest(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Return the processes that should run the node; an empty list if all are known to be unfit.

    All returned processes have the same commands and queries.

    Once the node has offered a command, callers keep writing it, and a class without that command would be stuck. So a
    process must have all commands of the process that ran the node last. If neither of two classes includes the other,
    the older process is preferred. Registered types count only when a stuck process is replaced, as they depend on the
    modules that a process happens to import.
    """
    stuck = [one.abilities for one in candidates if one.is_stuck]
    fit = [one for one in candidates if not one.failure and not any(one.abilities <= other for other in stuck)]
    fit = [one for one in fit if one.owns_store] or fit
    fit.sort(key=lambda one: (-one.ran_at, one.opened_at, one.token))
    methods = [one.methods() for one in fit]
    best = methods[0] if methods else (set(), set())
    for other in methods:
        best = max(best, other)  # changes only to a strict superset
    return [one for one, its in zip(fit, methods, strict=True) if its == best]


def why_none_runs(storage: DiskStorage) -> str:
    """Return why no process runs the node, if a process has failed to take it over; else ""."""
    candidates = _read_all(storage)
    failed = [one for one in candidates if one.failure]
    if not failed or any(one.is_running and not one.failure for one in candidates):
        return ""
    last = max(failed, key=lambda one: one.changed_at)
    return printable(f"{last.process} can't take the node over: {last.failure}")


class Candidacy:
    """Maintains the record of this process, and decides when another process should run the node. Safe in any thread.

    The record is not written before the first call of `update`.

    abilities: returns the abilities of this process.
    """

    def __init__(self, storage: DiskStorage, abilities: Callable[[], Iterable[str]]) -> None:
        self._storage = storage
        self._abilities = abilities
        self.own = Candidate(f"{os.getpid()}-{os.urandom(4).hex()}", describe_this_process(), time.time())
        self._guard = native_rlock()
        self._lock: FileLock | None = None
        self._is_withdrawn = False
        self._asked: dict[str, float] = {}
        """For each process that was asked to hand the node over, by token: the time until which callers wait for the
        hand-over."""
        self._given_at: dict[str, float] = {}
        """For each process, by token: the time at which this process last handed the node over to it."""
        self._deferred: tuple[Candidate, float] | None = None

    def update(self, **changes: Any) -> None:
        """Write the record with these fields changed."""
        changes.update(owns_store=other_owner(self._storage.path) is None, abilities=frozenset(self._abilities()))
        with self._guard, suppress(OSError):
            self.own = self.own._replace(changed_at=time.time(), **changes)
            if not self._is_withdrawn:
                earlier, self._lock = self._lock, _write(self._storage, self.own)
                if earlier is not None:
                    earlier.release()

    def withdraw(self) -> None:
        """Remove the record for good."""
        with self._guard:
            self._is_withdrawn = True
            if self._lock is not None:
                _remove(self._storage, self.own.token)
                self._lock.release()

    def all(self) -> list[Candidate]:
        """Return the records of all running processes, and delete the records of processes that have ended."""
        return _read_all(self._storage)

    # While attached

    def should_defer(self) -> bool:
        """Return whether this process, which has just acquired the lock of the store, should release it for a fitter
        process."""
        fitter = self._fitter_among([one for one in self.all() if not one.is_running])
        if fitter is not None:
            if self._deferred is None or self._deferred[0] != fitter:
                self._deferred = fitter, monotonic() + DEFER_SECONDS
            if monotonic() < self._deferred[1]:
                return True
        self._deferred = None
        return False

    def ask_for(self, is_enough: Callable[[Candidate], bool], timeout_seconds: float) -> None:
        """Request a hand-over if the process that runs the node fails `is_enough` and the fittest process passes it.

        Blocks until the node is handed over, at most for timeout_seconds.
        """
        deadline, waits = monotonic() + timeout_seconds, False
        while monotonic() < deadline:
            candidates = self.all()
            holder = max((one for one in candidates if one.is_running), key=lambda one: one.ran_at, default=None)
            if not waits if holder is None else is_enough(holder):
                return
            may_ask = holder is not None and _is_due(self._asked.get(holder.token))
            if may_ask and self.own.failure:
                self.update(failure="")  # the snapshot of a clean stop removes the cause of ClassEdited
                continue
            if not any(map(is_enough, fittest(candidates))):
                return
            if holder is not None:
                if may_ask:
                    self._asked[holder.token] = deadline
                    with suppress(OSError), _directory_of(self._storage) as directory:
                        close_now(_create(self._storage, directory, REQUEST))
                deadline = min(deadline, self._asked[holder.token])
            waits = True
            sleep(POLL_SECONDS)

    # While running the node

    def choose_successor(self, *, needs_newer_class: bool) -> Candidate | None:
        """Return a fitter process to which the node should be handed over now; None if there is no reason or no such
        process.

        A request for a hand-over is always followed. The other reasons persist, so a process that did not take the node
        is chosen for them again only after AGAIN_SECONDS.
        """
        is_asked = _remove(self._storage, REQUEST)
        if not is_asked and not needs_newer_class and self.own.owns_store:
            return None
        fitter = self._fitter_among(self.all())
        if fitter is None:
            return None
        if is_asked or ((needs_newer_class or fitter.owns_store) and _is_due(self._given_at.get(fitter.token))):
            self._given_at[fitter.token] = monotonic()
            return fitter
        return None

    def _fitter_among(self, candidates: Sequence[Candidate]) -> Candidate | None:
        own = self.own
        best = fittest([own, *(one for one in candidates if one.token != own.token)])
        return best[0] if best and own not in best else None


def _is_due(last_time: float | None) -> bool:
    return last_time is None or monotonic() > last_time + AGAIN_SECONDS


@contextmanager
def _directory_of(storage: DiskStorage, *, create: bool = False) -> Iterator[int]:
    """Open the directory of the records.

    Raises OSError, also if it is a symbolic link, as a link could lead to files of root.
    """
    path = f"{storage.lock_path.removesuffix('.lock')}.processes"
    if create:
        with suppress(FileExistsError):
            os.mkdir(path, DIRECTORY_MODE)
            pass_on(path)
    descriptor = open_file(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        close_now(descriptor)


def _create(storage: DiskStorage, directory: int, name: str) -> int:
    descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, FILE_MODE, dir_fd=directory)
    if owner := other_owner(storage.path):
        give_to_owner(owner, name, directory)
    return descriptor


def _remove(storage: DiskStorage, name: str) -> bool:
    with suppress(OSError), _directory_of(storage) as directory:
        os.unlink(name, dir_fd=directory)
        return True
    return False


def _write(storage: DiskStorage, candidate: Candidate) -> FileLock:
    """Replace the record atomically, and return its lock. Does not sync, as no record outlasts its process."""
    temporary = f"{candidate.token}.new"
    with _directory_of(storage, create=True) as directory:
        descriptor = _create(storage, directory, temporary)
        lock = release_in_children(FileLock(descriptor))
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            write_all(descriptor, [json.dumps(candidate._asdict(), default=sorted).encode()], 0)
            os.replace(temporary, candidate.token, src_dir_fd=directory, dst_dir_fd=directory)
        except OSError:
            lock.release()
            os.unlink(temporary, dir_fd=directory)
            raise
    return lock


def _read_all(storage: DiskStorage) -> list[Candidate]:
    found = []
    with suppress(OSError), _directory_of(storage) as directory:
        for name in filter(TOKEN.fullmatch, os.listdir(directory)):
            with suppress(OSError, ValueError, TypeError, KeyError):
                fields = json.loads(_read_if_locked(directory, name))
                fields["abilities"] = frozenset(map(str, fields["abilities"]))
                found.append(Candidate(*(fields[field] for field in Candidate._fields)))  # later releases may add some
    return found


def _read_if_locked(directory: int, name: str) -> bytes:
    """Return the content of a record, or delete the record if no process holds its lock. Raises OSError."""
    while True:
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            if os.path.samestat(
                os.fstat(descriptor), os.stat(name, dir_fd=directory)
            ):  # else the record was just replaced
                os.unlink(name, dir_fd=directory)
        except BlockingIOError:
            return os.pread(descriptor, os.fstat(descriptor).st_size, 0)
        finally:
            close_now(descriptor)
