"""SimpleRaftApp, a state machine whose state fits into bytes, and to_raft_app, which turns it into a RaftApp.

The repositories for its snapshots are defined in storage/snapshot_repositories.py, and can be imported from here.
"""

from __future__ import annotations

import contextlib
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from geraft.app import LogTime, MakeSnapshot, RaftApp
from geraft.common.app_base import AppBase
from geraft.common.logs import Logger
from geraft.errors import ConfigError, Refused
from geraft.replicated.adapters import Adapter
from geraft.replicated.whole_commands import WholeCommands
from geraft.runtime.extension import NodeExtension, OffersExtras, extension_of, is_users_machine
from geraft.storage.snapshot_repositories import (
    CHUNK_BYTES,
    FileRepository,
    FsspecRepository,
    MemoryRepository,
    SnapshotRepository,
)

__all__ = [
    "FileRepository",
    "FsspecRepository",
    "MemoryRepository",
    "SimpleRaftApp",
    "SnapshotRepository",
    "TimedAppAdapter",
    "to_raft_app",
]

log = Logger(__name__)

_NO_SNAPSHOT = MakeSnapshot.NONE  # looked up once, as each write needs it


class SimpleRaftApp(AppBase, ABC):
    """State machine that saves its whole state as one `bytes` value. The rules of RaftApp for determinism and the
    class keyword `name` apply. Reads and writes take turns, so the app needs no lock."""

    reads_in_callers: bool = True
    """Whether process_read may run directly in the caller's thread, where a timeout can't interrupt it. Set this
    attribute to False if process_read is slow or may hang. Reads then run concurrently with writes, so the app must
    lock shared data itself. See RaftApp.reads_in_callers."""

    state_hash_version: int = 1
    """See RaftApp.state_hash_version."""

    @abstractmethod
    def process_read(self, request: bytes) -> bytes:
        """Answer a read without changing the state."""

    @abstractmethod
    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        """Apply the command and return the reply, or (reply, snapshot request).

        Raise geraft.Refused for a command that can't be applied, before any change of the state. After any other
        exception, the node rebuilds the state from its snapshot and log, and retries the command.
        """

    @abstractmethod
    def snapshot(self) -> bytes:
        """Return the state as bytes. Never called concurrently with process_write.

        The result may be empty. A node stores an empty snapshot when it is asked for one, for example by a backup, but
        not merely because its log has grown or because it stops.
        """

    def begin_snapshot(self) -> Callable[[], bytes | Iterable[bytes]]:
        """Copy the present state in memory, and return a function that makes the snapshot from the copy.

        begin_snapshot() is never called concurrently with process_write(), but the returned function runs concurrently
        with later writes. The function returns the snapshot as a whole or in pieces. Producing one piece should not
        hold the interpreter lock for long.

        The default implementation makes the whole snapshot at once while writes wait. Override this method if your
        state is large.
        """
        snapshot = self.snapshot()
        return lambda: snapshot

    @abstractmethod
    def restore(self, snapshot: bytes | None) -> None:
        """Replace the state with that of the snapshot. With None, set the empty state. For exceptions,
        see RaftApp.install_snapshot."""

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        """Remove the data that has expired by the given time, which comes from the log; see RaftApp.time_passed. Does
        nothing by default."""
        return None

    def feature_level_raised(self, level: int) -> None:
        """Receive the cluster's feature level, which is the version of the rules for applying later entries; see
        RaftApp.feature_level_raised. Does nothing by default."""
        return None

    def next_deadline(self) -> float | None:
        """Return when time_passed must be called next; see RaftApp.next_deadline. Returns None by default."""
        return None

    def state_hash(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        """Return a hash of the state; see RaftApp.state_hash. For a small state, `return self.snapshot()` is enough."""
        return None

    def fold(self, old_snapshot: bytes | None, requests: Sequence[bytes]) -> bytes:
        """Make a new snapshot from old_snapshot and the commands after it. Called in the background.

        A node calls this method only if you override it. Otherwise the node copies the state with snapshot().

        An override may call this implementation, which replays the commands in a new instance of the class, created
        without arguments. Each command gets entry index 0, and refused commands are skipped.
        """
        try:
            fresh = type(self)()
        except TypeError as error:
            raise TypeError(
                f"{type(self).__name__} can't be created without arguments ({error}): override its method fold()"
            ) from error
        fresh.restore(old_snapshot)
        for request in requests:
            with contextlib.suppress(Refused):
                fresh.process_write(request, 0)
        return fresh.snapshot()


def to_raft_app(app: SimpleRaftApp, repository: SnapshotRepository | None = None) -> RaftApp:
    """Return a RaftApp that runs the app and stores its snapshots in the repository.

    RaftNode calls this function by itself, so you need it only to choose the repository, or to wrap the app.

    Without a repository, snapshots are stored beside the log of the node:
    - in n1/snapshots for the log n1/log.db;
    - in counter.db-snapshots for a log with another name, such as counter.db;
    - in memory for a log in memory.

    A log on disk needs snapshots that survive a restart, because the node deletes the entries that a snapshot covers.
    So with a log on disk, a repository that is not durable is ignored. The node stores the snapshots beside the log
    instead, and reports their path in its log output.

    Raises ConfigError if the app is not a SimpleRaftApp or the repository not a SnapshotRepository.
    """
    if not isinstance(app, SimpleRaftApp):
        raise ConfigError(f"to_raft_app takes a SimpleRaftApp, not {app!r}")
    if repository is not None and not isinstance(repository, SnapshotRepository):
        raise ConfigError(
            f"repository must be a SnapshotRepository, such as FileRepository(directory), not {repository!r}"
        )
    make_adapter = extension_of(app).make_adapter
    if make_adapter is not None:
        return make_adapter(app, repository)
    kind = type(app)
    wants_time_or_level = kind.time_passed is not SimpleRaftApp.time_passed
    wants_time_or_level = wants_time_or_level or kind.feature_level_raised is not SimpleRaftApp.feature_level_raised
    return (TimedAppAdapter if wants_time_or_level else SimpleAdapter)(app, repository)


_place_users: dict[object, object] = {}
"""For each place of snapshots, the token of the adapter that has used it last in this process."""


class SimpleAdapter(RaftApp, Adapter, OffersExtras):
    """The RaftApp that runs a SimpleRaftApp. It refuses each snapshot that a restart could lose, which only a user's
    wrapper can cause (docs/internals/hazards.md, rule 44)."""

    def __init__(self, app: SimpleRaftApp, repository: SnapshotRepository | None) -> None:
        self.app = app
        self._given = repository
        self._beside = ""  # path of a directory beside the log of the node
        self._made: SnapshotRepository | None = None
        self._is_placed = repository is not None and repository.durable
        self._is_stored_by_wrapper = False
        self._token: object | None = None  # from the first use of the place on
        self.reads_in_callers = app.reads_in_callers
        self.state_hash_version = app.state_hash_version
        self.can_fold = overrides_fold(app)
        self._process_read: Callable[[bytes], bytes] = app.process_read
        self._process_write: Callable[[bytes, int], bytes | tuple[bytes, MakeSnapshot]] = app.process_write
        self._time_passed: Callable[[LogTime, int], None] = app.time_passed
        self._feature_level_raised: Callable[[int], None] = app.feature_level_raised
        if type(self).process_write is SimpleAdapter.process_write and is_users_machine(app, extension_of(app)):
            commands = self.commands = WholeCommands(takes_turns=app.reads_in_callers)
            self._process_read = partial(commands.read, app.process_read)
            self.process_write = partial(commands.change, app.process_write)  # type: ignore[method-assign]
            self._time_passed = partial(commands.change, app.time_passed)
            self._feature_level_raised = partial(commands.change, _pass_level, app)
        if getattr(app.state_hash, "__func__", None) is not SimpleRaftApp.state_hash:
            self.state_hash = app.state_hash  # type: ignore[method-assign]  # else this app has none

    @property
    def durable_snapshots(self) -> bool:  # type: ignore[override]
        return bool(self._beside) or (self._given is not None and self._given.durable)

    @property
    def snapshots_directory(self) -> str:  # type: ignore[override]
        return self._beside or (self._given.local_directory if self._given is not None else "")

    def keep_beside(self, path: str) -> None:
        self._is_placed, self._token = True, None
        if self._given is not None and self._given.durable:
            self._beside = path if _is_default_repository(self._given, path) else ""
            self._made = self._given
            return
        if self._given is not None and path:
            log.warning("snapshots are kept in %s, beside the log: the repository given is not durable", path)
        self._beside, self._made = path, None

    @property
    def repository(self) -> SnapshotRepository:
        """The snapshot repository, which is created at its first use.

        By then the node has locked its log. Before that, another process may still be using the directory.
        """
        if self._made is None:
            if self._beside:
                self._made = FileRepository(self._beside)
            else:
                self._made = self._given if self._given is not None else MemoryRepository()
        return self._made

    def leave_snapshots_to_wrapper(self) -> None:
        self._is_stored_by_wrapper = True

    def _check_not_shared(self, *, takes: bool) -> None:
        """Raise ConfigError if another adapter has used this adapter's place since.

        takes: whether this use counts. The adapter of a stopped node is never used again, so it raises nothing.
        """
        repository = self.repository
        directory = repository.local_directory and os.path.realpath(repository.local_directory)
        place = directory or getattr(repository, "url", "") or id(repository)
        if self._is_stored_by_wrapper or not repository.durable:
            return
        if self._token is not None and _place_users[place] is not self._token:
            raise ConfigError(
                f"{type(self.app).__name__} shares the place of its snapshots with another app, so each would"
                " overwrite the other's: give each app its own, with to_raft_app(app, FileRepository(directory)), and"
                " copy any existing snapshot files into each"
            )
        if takes and self._token is None:
            self._token = _place_users[place] = object()

    def check_is_placed(self) -> None:
        if not (self._is_placed or self._is_stored_by_wrapper):
            raise ConfigError(
                f"{type(self.app).__name__} has no durable place for its snapshots: pass keep_beside() on to it, or"
                " use to_raft_app(app, FileRepository(directory)). If its wrapper stores the snapshots by itself, set"
                " durable_snapshots = True in the wrapper's class"
            )

    def save_in_repository(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        """Save the snapshot. Raises ConfigError if a restart could lose it."""
        self.check_is_placed()
        self._check_not_shared(takes=True)
        self.repository.save(snapshot_index, chunks)

    def open_in_repository(self, snapshot_index: int) -> Iterator[bytes]:
        """Return the saved chunks."""
        self._check_not_shared(takes=False)
        return self.repository.open(snapshot_index)

    def process_read(self, request: bytes) -> bytes:
        return self._process_read(request)

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        answer = self._process_write(request, entry_index)
        return answer if isinstance(answer, tuple) else (answer, _NO_SNAPSHOT)

    def _geraft_extension(self, outer: object) -> NodeExtension:
        extension = extension_of(self.app, outer)
        if (commands := self.commands) is not None:
            extension.is_locked_for = lambda read: commands.is_locked()  # type: ignore[method-assign]
        return extension

    def begin_chunks(self) -> Callable[[], Iterable[bytes]]:
        """Copy the app's state, and return a function that makes the chunks of its snapshot."""
        if self.commands is not None:
            self.commands.check()
        make = _begin_snapshot(self.app)
        return lambda: _chunks_of(make())

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
        make = self.begin_chunks()
        return lambda: self.save_in_repository(snapshot_index, make())

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self._check_not_shared(takes=True)
        try:
            self.app.restore(None if snapshot_index is None else b"".join(self.open_snapshot(snapshot_index)))
        except Exception as error:
            if snapshot_index is None:
                error.add_note("There is no snapshot yet, so restore(None) was called, which must set the empty state.")
            raise
        if self.commands is not None:
            self.commands.is_torn = False

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        if not self.can_fold:
            raise NotImplementedError(
                f"{type(self.app).__name__} has no fold() of its own, so its wrapper must pass copy_snapshot() on"
            )
        old = None if old_snapshot_index is None else b"".join(self.open_snapshot(old_snapshot_index))
        self.save_in_repository(snapshot_index, _chunks_of(self.app.fold(old, requests)))

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self.save_in_repository(snapshot_index, chunks)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.open_in_repository(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self.repository.delete(snapshot_index)

    def list_snapshots(self) -> Sequence[int]:
        return self.repository.indexes()


class TimedAppAdapter(SimpleAdapter):
    """The adapter for a SimpleRaftApp that uses log time or feature levels.

    It is a separate class, so that other apps avoid the cost of these calls at each write.
    """

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self._time_passed(time, entry_index)

    def next_deadline(self) -> float | None:
        return self.app.next_deadline()

    def feature_level_raised(self, level: int) -> None:
        self._feature_level_raised(level)


def overrides_fold(app: SimpleRaftApp) -> bool:
    """Whether the app overrides fold."""
    return getattr(app.fold, "__func__", None) is not SimpleRaftApp.fold


def _pass_level(app: SimpleRaftApp, level: int) -> None:
    app.feature_level_raised(level)


def _is_default_repository(repository: SnapshotRepository, path: str) -> bool:
    """Return whether the repository equals the one that an app gets by default, in the directory `path`.

    A subclass is another repository, as it may also store its snapshots elsewhere.
    """
    is_plain = type(repository) is FileRepository
    return is_plain and bool(path) and os.path.realpath(repository.local_directory) == os.path.realpath(path)


def _begin_snapshot(app: SimpleRaftApp) -> Callable[[], bytes | Iterable[bytes]]:
    """Begin a snapshot with the app's snapshot() or begin_snapshot(), and return the function that finishes it.

    The method that the most derived class overrides is used, because a subclass may extend only one of the two.
    """
    most_derived = next(vars(kind) for kind in type(app).__mro__ if {"snapshot", "begin_snapshot"} & vars(kind).keys())
    return app.begin_snapshot() if "begin_snapshot" in most_derived else SimpleRaftApp.begin_snapshot(app)


def _chunks_of(snapshot: bytes | Iterable[bytes]) -> Iterable[bytes]:
    if not isinstance(snapshot, bytes | bytearray | memoryview):
        return snapshot
    return (bytes(snapshot[start : start + CHUNK_BYTES]) for start in range(0, len(snapshot), CHUNK_BYTES))
