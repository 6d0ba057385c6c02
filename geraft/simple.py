"""SimpleRaftApp, a state machine whose state fits into bytes, and to_raft_app, which turns it into a RaftApp.

The repositories for its snapshots are defined in storage/snapshot_repositories.py, and can be imported from here.
"""

from __future__ import annotations

import contextlib
import os
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from hashlib import sha256
from typing import NamedTuple, NoReturn

from geraft.app import LogTime, MakeSnapshot, RaftApp
from geraft.common.app_base import AppBase
from geraft.common.logs import Logger
from geraft.errors import ConfigError, Refused
from geraft.replicated.simple_adapter import NodeUnknown, SimpleAdapter
from geraft.runtime.extension import NodeExtension, OffersExtras, extension_of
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
    """State machine that saves its whole state as one `bytes` value. The rules of RaftApp for threads, determinism
    and the class keyword `name` apply."""

    reads_in_callers: bool = True
    """Whether process_read may run directly in the caller's thread, where a timeout can't interrupt it. Set this
    attribute to False if process_read is slow or may hang. See RaftApp.reads_in_callers."""

    state_hash_version: int = 1
    """See RaftApp.state_hash_version."""

    @abstractmethod
    def process_read(self, request: bytes) -> bytes:
        """Answer a read without changing the state. Called concurrently with process_write."""

    @abstractmethod
    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        """Apply the command and return the reply, or (reply, snapshot request).

        Raise geraft.Refused for a command that can't be applied, before any change of the state.
        """

    @abstractmethod
    def snapshot(self) -> bytes:
        """Return the state as bytes. Never called concurrently with process_write.

        The result may be empty. A node stores an empty snapshot when it is asked for one, for example by a backup, but
        not merely because its log has grown.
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
        fresh, _ = _replay(self, old_snapshot, requests)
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
    return (TimedAppAdapter if wants_time_or_level else _SimpleAppAdapter)(app, repository)


class _Counts(NamedTuple):
    """The numbers of the commands that an app has applied, and that it has refused."""

    applied: int
    refused: int


class _FoldCopy(NamedTuple):
    """A copy of the state that stands in for a fold. make: the function that makes its snapshot."""

    counts: _Counts
    make: Callable[[], bytes | Iterable[bytes]]


class _SimpleAppAdapter(RaftApp, SimpleAdapter, OffersExtras):
    def __init__(self, app: SimpleRaftApp, repository: SnapshotRepository | None) -> None:
        self.app = app
        self._given = repository
        self._beside = ""  # path of a directory beside the log of the node
        self._made: SnapshotRepository | None = None
        self.reads_in_callers = app.reads_in_callers
        self._process_write = app.process_write  # looked up once, as it is called for every write
        self._copies: dict[int, Callable[[], bytes | Iterable[bytes]]] = {}  # by index, until they are stored
        self._fold_copies: dict[int, _FoldCopy] = {}  # by index, during a fold
        self._applied_count = self._refused_count = 0
        self._counts_at: dict[int | None, _Counts] = {None: self._counts()}  # by the index of a snapshot
        self._hashes: dict[int, bytes] = {}  # of the snapshots that were saved within a wrapper, by index
        self._memory_reads: Counter[int] = Counter()  # by the index of a snapshot
        if getattr(app.state_hash, "__func__", None) is not SimpleRaftApp.state_hash:
            self.state_hash_version = app.state_hash_version
            self.state_hash = app.state_hash  # type: ignore[method-assign]  # else this app has none

    @property
    def durable_snapshots(self) -> bool:  # type: ignore[override]
        return bool(self._beside) or (self._given is not None and self._given.durable)

    @property
    def snapshots_directory(self) -> str:  # type: ignore[override]
        return self._beside or (self._given.local_directory if self._given is not None else "")

    def keep_beside(self, path: str) -> None:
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

    def save_in_repository(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        """Save the snapshot. Within a wrapper, note its hash, because another app may overwrite it."""
        if not any(node.are_wrapped for node in self._nodes):
            self.repository.save(snapshot_index, chunks)
        elif isinstance(chunks, Collection):  # the repository may read a list twice
            self.repository.save(snapshot_index, chunks)
            self._hashes[snapshot_index] = _hash_of(chunks)
        else:
            saved = sha256()
            self.repository.save(snapshot_index, _passing(chunks, saved.update))
            self._hashes[snapshot_index] = saved.digest()

    def open_in_repository(self, snapshot_index: int) -> Iterator[bytes]:
        """Return the saved chunks, and note if they come from memory."""
        chunks = self.repository.open(snapshot_index)
        if not self.repository.durable:
            self._memory_reads[snapshot_index] += 1
            self._last_memory_read = snapshot_index
            if not self._nodes:
                self._announce()
        return chunks

    def _restores_saved_state(self, snapshot_index: int) -> bool:
        """Return whether the stored bytes, which another app has written, give a new instance the saved state."""
        try:
            fresh, _ = _replay(self.app, b"".join(self.repository.open(snapshot_index)), ())
            return _hash_of([fresh.snapshot()]) == self._saved_hash(snapshot_index)
        except Exception:  # the app may raise anything for the bytes of another
            return False

    def _is_overwritten(self, snapshot_index: int) -> bool:
        own = self._saved_hash(snapshot_index)
        others = {adapter._saved_hash(snapshot_index) for node in self._nodes for adapter in node.all()} - {own, None}
        if own is None or not others or not self._has_stored(snapshot_index):
            return False
        is_replaced = _hash_of(self.repository.open(snapshot_index)) in others
        return is_replaced and not self._restores_saved_state(snapshot_index)

    def _saved_hash(self, snapshot_index: int) -> bytes | None:
        return self._hashes.get(snapshot_index)

    def _has_in_memory(self, snapshot_index: int) -> bool:
        return not self.repository.durable and self._has_stored(snapshot_index)

    def _count_memory_reads(self, snapshot_index: int) -> int:
        return self._memory_reads[snapshot_index]

    def process_read(self, request: bytes) -> bytes:
        return self.app.process_read(request)

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        if not self._nodes:
            self._announce()
        try:
            answer = self._process_write(request, entry_index)
        except Refused:
            self._refused_count += 1
            raise
        self._applied_count += 1
        if not isinstance(answer, tuple):
            return answer, _NO_SNAPSHOT
        if answer[1:] == (MakeSnapshot.COPY,):
            # This early for the sake of a wrapper without copy_snapshot(), whose node calls open_snapshot() next.
            self._copies[entry_index] = self._copy(entry_index)
        return answer

    def _counts(self) -> _Counts:
        return _Counts(self._applied_count, self._refused_count)

    def _copy(self, snapshot_index: int) -> Callable[[], bytes | Iterable[bytes]]:
        """Copy the state, and return the function that makes its snapshot.

        An error of the copy is raised by that function, because the node must not take it for an error of an entry.
        """
        self._counts_at[snapshot_index] = self._counts()
        try:
            return _begin_snapshot(self.app)
        except SystemExit, KeyboardInterrupt:
            raise  # a newer copy may replace this one, and its error would be lost
        except BaseException as error:
            return partial(_raise, error)

    def _renew_copy(self, snapshot_index: int) -> None:
        if snapshot_index in self._copies and self._counts_at.get(snapshot_index) != self._counts():
            self._copies[snapshot_index] = self._copy(snapshot_index)

    def _has_own_fold(self) -> bool:
        return overrides_fold(self.app)

    def _copy_for_fold(self, snapshot_index: int) -> contextlib.AbstractContextManager[None]:
        return self._folding_with(_FoldCopy(self._counts(), self._copy(snapshot_index)), snapshot_index)

    @contextlib.contextmanager
    def _folding_with(self, copy: _FoldCopy, snapshot_index: int) -> Iterator[None]:
        self._fold_copies[snapshot_index] = copy
        try:
            yield
        finally:
            del self._fold_copies[snapshot_index]

    def _has_stored(self, snapshot_index: int) -> bool:
        return snapshot_index in self.repository.indexes()

    def _geraft_extension(self, outer: object) -> NodeExtension:
        return extension_of(self.app, outer)

    def begin_chunks(self, snapshot_index: int) -> Callable[[], Iterable[bytes]]:
        """Copy the app's state, and return a function that makes the chunks of its snapshot."""
        self._announce_if_unowned()
        self._renew_copy(snapshot_index)
        self._counts_at[snapshot_index] = self._counts()
        make = self._copies.pop(snapshot_index, None) or _begin_snapshot(self.app)
        return lambda: _chunks_of(make())

    def begin_unrecorded_chunks(self) -> Callable[[], Iterable[bytes]]:
        """Like begin_chunks(), for a copy that does not become a snapshot of the node."""
        make = _begin_snapshot(self.app)
        return lambda: _chunks_of(make())

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
        make = self.begin_chunks(snapshot_index)
        return lambda: self.save_in_repository(snapshot_index, make())

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self._announce()
        self._counts_at = {snapshot_index: self._counts()}
        if snapshot_index is not None:
            self.app.restore(b"".join(self.open_snapshot(snapshot_index)))
            return
        try:
            self.app.restore(None)
        except Exception as error:
            error.add_note("There is no snapshot yet, so restore(None) was called, which must set the empty state.")
            raise

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        if (copy := self._fold_copies.get(snapshot_index)) is not None:
            self.save_in_repository(snapshot_index, self._checked_chunks(copy, old_snapshot_index, requests))
            self._counts_at[snapshot_index] = copy.counts  # the deletion of an earlier attempt may have removed them
            return
        if len(self._nodes) > 1 and not self._has_own_fold():
            error = NodeUnknown(
                f"the wrapper of {type(self.app).__name__} calls it in another thread, so its node can't copy its"
                " state: let this error pass, or implement copy_snapshot() in the wrapper"
            )
            error.adapter = self
            raise error
        self.save_in_repository(snapshot_index, _chunks_of(self.app.fold(self._whole(old_snapshot_index), requests)))

    def _checked_chunks(self, copy: _FoldCopy, old_index: int | None, requests: Sequence[bytes]) -> Iterable[bytes]:
        """Return the chunks of the copy. Raises ConfigError if it may lack commands of the fold.

        A wrapper may have dropped those commands, or may pass them on later. The adapter can't tell which, so it
        accepts the copy only if a replay shows that they make no difference.
        """
        old = self._counts_at.get(old_index)
        if old is not None and sum(copy.counts) - sum(old) >= len(requests):
            return _chunks_of(copy.make())
        replayed, applied_count = _replay(self.app, self._whole(old_index), requests)
        if old is not None and copy.counts.applied - old.applied == applied_count:
            return _chunks_of(copy.make())  # the app refuses the others
        snapshot = b"".join(_chunks_of(copy.make()))
        if snapshot != replayed.snapshot():
            raise ConfigError(
                f"the wrapper of {type(self.app).__name__} folds commands that it has not passed to its"
                " process_write(): leave dropped commands out of the fold, or implement copy_snapshot() in the wrapper"
            )
        return _chunks_of(snapshot)

    def _whole(self, snapshot_index: int | None) -> bytes | None:
        return None if snapshot_index is None else b"".join(self.open_snapshot(snapshot_index))

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self._announce_if_unowned()
        self.save_in_repository(snapshot_index, chunks)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        make = self._copies.pop(snapshot_index, None)
        if make is not None:
            self.save_in_repository(snapshot_index, _chunks_of(make()))
        return self.open_in_repository(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self._copies.pop(snapshot_index, None)
        self._counts_at.pop(snapshot_index, None)
        self._hashes.pop(snapshot_index, None)
        self._memory_reads.pop(snapshot_index, None)
        self.repository.delete(snapshot_index)

    def list_snapshots(self) -> Sequence[int]:
        return self.repository.indexes()


class TimedAppAdapter(_SimpleAppAdapter):
    """The adapter for a SimpleRaftApp that uses log time or feature levels.

    It is a separate class, so that other apps avoid the cost of these calls at each write.
    """

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self.app.time_passed(time, entry_index)

    def next_deadline(self) -> float | None:
        return self.app.next_deadline()

    def feature_level_raised(self, level: int) -> None:
        self.app.feature_level_raised(level)


def overrides_fold(app: SimpleRaftApp) -> bool:
    """Whether the app overrides fold."""
    return getattr(app.fold, "__func__", None) is not SimpleRaftApp.fold


def _replay(app: SimpleRaftApp, snapshot: bytes | None, requests: Sequence[bytes]) -> tuple[SimpleRaftApp, int]:
    """Replay the commands in a new instance of the app's class. Return it, and the number of commands it applied."""
    try:
        fresh = type(app)()
    except TypeError as error:
        raise TypeError(
            f"{type(app).__name__} can't be created without arguments ({error}): override its method fold()"
        ) from error
    fresh.restore(snapshot)
    applied_count = 0
    for request in requests:
        with contextlib.suppress(Refused):
            fresh.process_write(request, 0)
            applied_count += 1
    return fresh, applied_count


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


def _passing(chunks: Iterable[bytes], note: Callable[[bytes], None]) -> Iterator[bytes]:
    for chunk in chunks:
        note(chunk)
        yield chunk


def _hash_of(chunks: Iterable[bytes]) -> bytes:
    """Return the SHA-256 of the chunks. A CRC would be equal for all snapshots that end with their own CRC."""
    found = sha256()
    for chunk in chunks:
        found.update(chunk)
    return found.digest()


def _raise(error: BaseException) -> NoReturn:
    raise error


def _chunks_of(snapshot: bytes | Iterable[bytes]) -> Iterable[bytes]:
    if not isinstance(snapshot, bytes | bytearray | memoryview):
        return snapshot
    return (bytes(snapshot[start : start + CHUNK_BYTES]) for start in range(0, len(snapshot), CHUNK_BYTES))
