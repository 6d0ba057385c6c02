"""The processes that could run the node of a directory, and the choice of the most suitable (fittest) one.

Each such process keeps a record file in a directory beside the lock file, and holds a lock on that record. So a record
without a lock belongs to a process that has ended. All processes rank the records by the same rule, so they agree on
the fittest process.

The records only determine which process should run the node. Safety does not depend on them: the lock of the store
alone ensures that at most one process runs the node. So a record that can't be written or read is ignored.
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

from geraft.common.this_process import (
    COMMAND_SECONDS,
    describe_this_process,
    is_shell_or_command,
    is_web_server,
    seconds_until_lasting,
)
from geraft.files import DIRECTORY_MODE, FILE_MODE, close_now, give_to_owner, open_file, pass_on, write_all
from geraft.names import printable
from geraft.storage.disk import DiskStorage
from geraft.storage.ownership import other_owner
from geraft.storage.store_lock import FileLock, release_in_children
from geraft.threads.native import monotonic, native_rlock
from geraft.threads.waiters import sleep

TOKEN = re.compile(r"\d+-[0-9a-f]{8}")
REQUEST = "request"
"""Name of an empty file that a process creates to request a hand-over of the node. The process that runs the node
then looks for a more suitable process."""
POLL_SECONDS = 0.02
DEFER_SECONDS = 2.0
"""How long a process refrains from taking the store's lock, so that a more suitable process can take it.

The time is limited because the other process may be suspended.
"""
AGAIN_SECONDS = 30.0
"""Minimum time before a process repeats a hand-over of the node, or a request for one. Each hand-over interrupts the
node."""
SETTLE_SECONDS = 1.5
"""Time after which a further change gives a directory another modification time, even if its file system stores only
whole seconds."""


class Candidate(NamedTuple):
    """The record of a process that could run the node.

    token: the name of the record's file.
    process: a human-readable description of the process.
    opened_at, changed_at: Unix times at which the process opened the directory and last changed the record.
    ran_at: Unix time at which the process last started the node.
    owns_store: whether the user of the process owns the store.
    abilities: the commands, queries and types that the process's class supports (see objects/abilities.py). Empty if
    the app is not a replicated object.
    is_stuck: whether the process's class could not apply the log when the process last ran the node, or has refused a
    call while another process had further types.
    failure: why the process last failed to take the node over.
    is_command: whether the process is a shell or a management command, which its user may suspend or forget. It is
    false while the process runs the node and writes.
    is_server: whether the process belongs to a web server. Only such a process gets the node from a command, because a
    script would soon return it.
    launch: the digest of the node process that the process would start, or that it is (see spawning.py); else "".
    users: for a node process, the tokens of the processes for which it goes on running.
    lasting_after_seconds: the time after opened_at from which the process is expected to go on running.
    has_backup: whether the process would make a continuous backup.
    opener, settings, site_keys: the fields of the process's Opener (see opener.py).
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
    is_command: bool = False
    is_server: bool = False
    launch: str = ""
    users: Sequence[str] = ()
    lasting_after_seconds: float = 0.0
    has_backup: bool = False
    opener: str = ""
    settings: str = ""
    site_keys: Sequence[str] = ()

    @property
    def is_service(self) -> bool:
        """Whether the process is neither a shell, nor a command, nor a migration."""
        return self.lasting_after_seconds < COMMAND_SECONDS

    def lacks_settings_of(self, other: Candidate) -> bool:
        """Return whether the other process should run the node, because this one misses settings of the site.

        Only services are compared, because a command ends soon, and a hand-over could interrupt its work. An app
        without abilities is never handed over.
        """
        if not (self.is_service and other.is_service and self.abilities):
            return False
        if self.has_backup != other.has_backup:
            return other.has_backup
        return (self.opener, other.opener) == ("url", "site") and self.settings != other.settings

    def methods(self) -> tuple[set[str], set[str]]:
        """Return two sets: the commands and the queries that the process supports.

        The result is a key for ranking processes. Commands are compared first, and queries only if the commands are
        equal.
        """
        commands, queries = ({one for one in self.abilities if one.startswith(noun)} for noun in ("command ", "query "))
        return commands, queries


def fittest(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Return the processes that are most suitable to run the node; an empty list if all are known to be unsuitable.

    All returned processes support the same commands and queries.

    A process must support all commands of the process that ran the node last. Callers keep writing a command once the
    node has offered it, and a class without that command could not apply the log. If each of two classes has commands
    that the other lacks, the older process is preferred.

    Registered types are compared only to replace a process that could not apply the log, because they depend on which
    modules a process happens to import.
    """
    stuck = [one.abilities for one in candidates if one.is_stuck]
    fit = [one for one in candidates if not one.failure and not any(one.abilities <= other for other in stuck)]
    fit = [one for one in fit if one.owns_store] or fit
    fit.sort(key=lambda one: (-one.ran_at, one.opened_at, one.token))
    methods = [one.methods() for one in fit]
    best = methods[0] if methods else (set(), set())
    for other in methods:
        best = max(best, other)  # changes only to a strict superset
    fit = [one for one, its in zip(fit, methods, strict=True) if its == best]
    has_server = any(one.is_server and not one.is_command for one in fit)
    fit = [one for one in fit if not (has_server and one.is_command)]
    return [one for one in fit if not any(map(one.lacks_settings_of, fit))]


def why_none_runs(storage: DiskStorage) -> str:
    """Return why no process runs the node, if a process has failed to take it over; else ""."""
    candidates = read_candidates(storage)
    failed = [one for one in candidates if one.failure]
    if not failed or any(one.is_running and not one.failure for one in candidates):
        return ""
    last = max(failed, key=lambda one: one.changed_at)
    return printable(f"{last.process} can't take the node over: {last.failure}")


class Candidacy:
    """Maintains this process's record as a candidate to run the node, and decides when another process should run
    it. Thread-safe.

    The record is not written before the first call of update().

    abilities: a function that returns the commands, queries and types that this process supports.
    launch: the value of Candidate.launch.
    fields: the values of further fields of the record.
    """

    def __init__(
        self, storage: DiskStorage, abilities: Callable[[], Iterable[str]], launch: str = "", **fields: Any
    ) -> None:
        self._storage = storage
        self._abilities = abilities
        token, process = f"{os.getpid()}-{os.urandom(4).hex()}", describe_this_process()
        self.is_of_command = is_shell_or_command() and any(abilities())  # other apps may not start a second node
        self.own = Candidate(token, process, time.time(), launch=launch, lasting_after_seconds=seconds_until_lasting())
        self.own = self.own._replace(is_command=self.is_of_command, is_server=is_web_server(), **fields)
        self._guard = native_rlock()
        self._lock: FileLock | None = None
        self._is_withdrawn = False
        self._asked: dict[str, float] = {}
        """Deadlines until which callers wait for a requested hand-over, by the token of the process that was asked
        to hand the node over."""
        self._given_at: dict[str, float] = {}
        """Times at which this process last handed the node over, by the token of the receiving process."""
        self._deferred: tuple[Candidate, float] | None = None
        self._watch = RecordWatch(storage)
        self._seen_tokens: set[str] = set()
        self._seen: list[Candidate] = []
        """The records at the time when a process last came or left. Only their constant fields are current."""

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
        return read_candidates(self._storage)

    def has_lasting_user(self) -> bool:
        """Return whether a process that is expected to go on running uses the node, which runs in this process."""
        users = [one for one in self.all() if one.process != self.own.process]
        if not self.own.launch:  # a node process ends with its users
            users.append(self.own)
        return any(max(time.time() - one.opened_at, 0.0) >= one.lasting_after_seconds for one in users)

    # While attached

    def should_defer(self) -> bool:
        """Return whether this process, which has just acquired the lock of the store, should release it so that a
        more suitable process can run the node."""
        fitter = self._fitter_among([one for one in self.all() if not one.is_running])
        if fitter is not None:
            if self._deferred is None or self._deferred[0] != fitter:
                self._deferred = fitter, monotonic() + DEFER_SECONDS
            if monotonic() < self._deferred[1]:
                return True
        self._deferred = None
        return False

    def ask_if_preferred(self, timeout_seconds: float) -> None:
        """Block, at most for timeout_seconds, if the process that runs the node is about to give it up for this one.

        That holds for a process of another user than the store's owner, for a command, for a process that lacks the
        settings of this one, and for a node process without users, until it accepts this process as one. The first
        calls would otherwise meet old code or the hand-over.
        """
        own = self.own

        def is_enough(one: Candidate) -> bool:
            present = self.all() if one.is_running and one.launch else []
            users = {token for each in present for token in each.users}
            counted = [each.token for each in present if not (each.is_command and own.is_server)]
            is_unused = bool(present) and users.isdisjoint(counted)
            gives_way = (one.is_command and own.is_server) or one.lacks_settings_of(own)
            return one.owns_store and not gives_way and not is_unused

        if own.owns_store:
            self.ask_for(is_enough, timeout_seconds)

    def ask_for(self, is_enough: Callable[[Candidate], bool], timeout_seconds: float) -> None:
        """Request a hand-over of the node to a process that meets a requirement.

        is_enough: a function that returns whether a process meets the requirement.

        The request is made only if the process that runs the node fails the requirement, and the best-ranked process
        meets it. Blocks until the node is handed over, at most for timeout_seconds.
        """
        deadline = monotonic() + timeout_seconds
        awaits_hand_over = False
        while monotonic() < deadline:
            candidates = self.all()
            holder = max((one for one in candidates if one.is_running), key=lambda one: one.ran_at, default=None)
            if holder is None and not awaits_hand_over:  # during a hand-over, no process runs the node for a moment
                return
            if holder is not None and is_enough(holder):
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
            awaits_hand_over = True
            sleep(POLL_SECONDS)

    # While running the node

    def note_arrivals(self) -> None:
        """Read the records of the other processes if one has come or left since the last call."""
        if not self._watch.may_have_changed():
            return
        with suppress(OSError), _directory_of(self._storage) as directory:
            tokens = set(filter(TOKEN.fullmatch, os.listdir(directory)))
            if tokens != self._seen_tokens:
                self._seen_tokens, self._seen = tokens, self.all()

    def site_keys(self) -> tuple[str, ...]:
        """Return the value of NodeStatus.site_keys, without blocking. An operator's shell may have any key."""
        return tuple(sorted({key for one in (self.own, *self._seen) if one.is_service for key in one.site_keys}))

    def choose_successor(self, *, needs_newer_class: bool) -> Candidate | None:
        """Return a more suitable process to which the node should be handed over now; None if there is no reason for
        a hand-over, or no such process.

        An explicit request from another process always leads to a hand-over. The other reasons are needs_newer_class,
        that this process's user does not own the store, that this process is a command, and that it lacks the settings
        of another process. These reasons persist, so they select the same process at most once in AGAIN_SECONDS.
        """
        is_asked = _remove(self._storage, REQUEST)
        own = self.own
        may_give_way = not own.owns_store or own.is_command or any(map(own.lacks_settings_of, self._seen))
        if not (is_asked or needs_newer_class or may_give_way):
            return None
        fitter = self._fitter_among(self.all())
        if fitter is None:
            return None
        is_preferred = (
            fitter.owns_store > own.owns_store or fitter.is_command < own.is_command or own.lacks_settings_of(fitter)
        )
        if is_asked or ((needs_newer_class or is_preferred) and _is_due(self._given_at.get(fitter.token))):
            self._given_at[fitter.token] = monotonic()
            return fitter
        return None

    def lacks_types_of_another(self) -> bool:
        """Return whether another process has the same commands and queries, and further registered types."""
        own = self.own
        return any(own.abilities < one.abilities and own.methods() == one.methods() for one in self.all())

    def _fitter_among(self, candidates: Sequence[Candidate]) -> Candidate | None:
        own = self.own
        best = fittest([own, *(one for one in candidates if one.token != own.token)])
        return best[0] if best and own not in best else None


class RecordWatch:
    """Detects that a record was added, replaced or removed, without reading the records. For one thread.

    The end of a killed process is no such change, until another process reads and so deletes its record.
    """

    def __init__(self, storage: DiskStorage) -> None:
        self._path = _directory_path(storage)
        self._settled_at: float | None = None
        """The directory's modification time at the last call; None if a later change could have got the same time."""

    def may_have_changed(self) -> bool:
        """Return False only if no record has changed since the last call."""
        earlier, self._settled_at = self._settled_at, None
        with suppress(OSError):
            now, changed_at = time.time(), os.lstat(self._path).st_mtime
            if abs(now - changed_at) > SETTLE_SECONDS:
                self._settled_at = changed_at
        return earlier is None or earlier != self._settled_at


def _is_due(last_time: float | None) -> bool:
    return last_time is None or monotonic() > last_time + AGAIN_SECONDS


def _directory_path(storage: DiskStorage) -> str:
    return f"{storage.lock_path.removesuffix('.lock')}.processes"


@contextmanager
def _directory_of(storage: DiskStorage, *, create: bool = False) -> Iterator[int]:
    """Open the directory that holds the records of the processes, and yield its file descriptor.

    Raises OSError. A symbolic link also raises OSError, because it could lead to files of root.
    """
    path = _directory_path(storage)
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
    """Replace the candidate's record file atomically, and return the lock on it.

    The file is not synced, because a record is valid only while its process lives.
    """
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


def read_candidates(storage: DiskStorage) -> list[Candidate]:
    """Return the records of all running processes, and delete the records of processes that have ended."""
    found = []
    with suppress(OSError), _directory_of(storage) as directory:
        for name in filter(TOKEN.fullmatch, os.listdir(directory)):
            with suppress(OSError, ValueError, TypeError, KeyError):
                fields = json.loads(_read_if_locked(directory, name))
                fields["abilities"] = frozenset(map(str, fields["abilities"]))
                known = fields.keys() & Candidate._fields  # a later release may have more fields
                found.append(Candidate(**{name: fields[name] for name in known}))
    return found


def is_present(storage: DiskStorage, token: str) -> bool:
    """Return whether the process of this record runs. Deletes the record if it has ended."""
    with suppress(OSError), _directory_of(storage) as directory:
        return bool(_read_if_locked(directory, token))
    return False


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
