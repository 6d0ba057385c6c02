"""State machines whose snapshot is bytes: SimpleRaftApp, two places to keep the bytes, and to_raft_app."""

from __future__ import annotations

import contextlib
import os
import re
import struct
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from geraft.app import LogTime, MakeSnapshot, RaftApp
from geraft.common.logs import Logger
from geraft.errors import ConfigError, Refused, StorageCorrupt, StorageFailed
from geraft.files import make_directory, new_file, open_file, sync, wait_for_disk, write_all

log = Logger(__name__)

CHUNK_BYTES = 256 * 1024


class SimpleRaftApp(ABC):
    """A state machine whose whole state fits into bytes. RaftApp tells what its methods must keep to."""

    reads_in_callers: bool = True
    """As RaftApp.reads_in_callers."""

    state_hash_version: int = 1
    """As RaftApp.state_hash_version."""

    @abstractmethod
    def process_read(self, request: bytes) -> bytes:
        """Answer a read; must not change the state. Called at any time beside process_write."""

    @abstractmethod
    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        """Apply the command and give the reply, or (reply, snapshot request).

        Raise geraft.Refused for a command that can't be applied, before anything is changed.
        """

    @abstractmethod
    def snapshot(self) -> bytes:
        """The state as bytes. Called between two process_write, never beside one."""

    def begin_snapshot(self) -> Callable[[], bytes | Iterable[bytes]]:
        """Hold the state as it is now, and give a function that makes its snapshot, beside the writes that follow.

        It gives the snapshot as a whole, or in pieces: none of them should keep the interpreter from others for long.
        Called between two process_write. This one makes it at once, and the writes wait: write your own if your state
        is large.
        """
        snapshot = self.snapshot()
        return lambda: snapshot

    @abstractmethod
    def restore(self, snapshot: bytes | None) -> None:
        """Become the state of the snapshot; None: become the empty state."""

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        """Hear the time of the log, as RaftApp.time_passed tells. This one does nothing."""
        return None

    def next_deadline(self) -> float | None:
        """Say when time_passed is to be called next, as RaftApp.next_deadline tells. This one gives None."""
        return None

    def state_hash(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        """Give a hash of the state, as RaftApp.state_hash tells: `return self.snapshot()` will do for a small one."""
        return None

    def fold(self, old_snapshot: bytes | None, requests: Sequence[bytes]) -> bytes:
        """The snapshot that old_snapshot and the commands after it lead to. Called beside the normal work.

        This one replays them in a fresh instance of the class, made without arguments; each command gets entry index 0,
        and those that process_write refuses change nothing here either.
        Write your own if your class needs arguments, or if process_write makes use of the index.
        """
        try:
            fresh = type(self)()
        except TypeError as error:
            raise TypeError(
                f"{type(self).__name__} can't be made without arguments ({error}), so it must have a fold() of its own"
            ) from error
        fresh.restore(old_snapshot)
        for request in requests:
            with contextlib.suppress(Refused):
                fresh.process_write(request, 0)
        return fresh.snapshot()


class SnapshotRepository(ABC):
    """Keeps snapshots by index. Several threads may use it at once, one at most for each index.

    durable: whether what is saved outlives the process. One that is not goes with a log in memory only.
    local_directory: where it keeps files on this machine, "" if nowhere: two nodes that run are not given the same.
    """

    durable: bool = True
    local_directory: str = ""

    @abstractmethod
    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        """Store the snapshot; on return it is there and durable. Never leaves a part of one behind."""

    @abstractmethod
    def open(self, snapshot_index: int) -> Iterator[bytes]:
        """The snapshot in chunks. Raises StorageFailed if there is none, StorageCorrupt if it is not what was saved.

        Damage may be found as late as after the last chunk, so use nothing before you have all of it.
        """

    @abstractmethod
    def delete(self, snapshot_index: int) -> None:
        """Drop the snapshot; none there is no error."""

    @abstractmethod
    def indexes(self) -> list[int]:
        """The indexes of the snapshots held, ascending."""


class MemoryRepository(SnapshotRepository):
    """Keeps snapshots in memory: gone with the process, as is a log in MemoryStorage."""

    durable = False

    def __init__(self) -> None:
        self._snapshots: dict[int, bytes] = {}

    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        self._snapshots[snapshot_index] = b"".join(chunks)

    def open(self, snapshot_index: int) -> Iterator[bytes]:
        snapshot = self._snapshots.get(snapshot_index)
        if snapshot is None:
            raise StorageFailed(f"there is no snapshot of index {snapshot_index}")
        return (bytes(snapshot[start : start + CHUNK_BYTES]) for start in range(0, len(snapshot), CHUNK_BYTES))

    def delete(self, snapshot_index: int) -> None:
        self._snapshots.pop(snapshot_index, None)

    def indexes(self) -> list[int]:
        return sorted(self._snapshots)


MAGIC = b"geraft snapshot 1\n"
TRAILER = struct.Struct(">QI")
"""What ends a file: how many bytes the snapshot has, and their CRC-32."""


class FileRepository(SnapshotRepository):
    """Keeps each snapshot in a file of its own in one directory, which it makes if need be.

    A file is written under a temporary name, synced, renamed, and its directory synced, so a crash leaves nothing
    behind but a temporary file, which the next node that starts with the directory removes.
    directory: of this node alone: at its start a node deletes all snapshots there that are not its own.
    """

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        self.directory = Path(os.path.abspath(directory))
        self.local_directory = str(self.directory)
        self._swept = False
        with self._errors():
            make_directory(self.directory)

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageFailed(f"{self.directory} can't be used: {error}", path=str(self.directory)) from error

    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        path = self._path(snapshot_index)
        try:
            make_directory(self.directory)  # somebody may have cleaned up since
            with contextlib.ExitStack() as stack, new_file(str(path), f"{path}.temporary") as descriptor:
                stack.callback(os.close, descriptor)
                offset = 0
                for block in _blocks(_framed(chunks)):
                    wait_for_disk(write_all, descriptor, [block], offset)
                    offset += len(block)
        except OSError as error:
            raise StorageFailed(f"snapshot {path} could not be written: {error}", path=str(path)) from error

    def open(self, snapshot_index: int) -> Iterator[bytes]:
        path = self._path(snapshot_index)
        try:
            file = os.fdopen(open_file(path, os.O_RDONLY), "rb")
        except FileNotFoundError:
            raise StorageFailed(f"there is no snapshot {path}", path=str(path)) from None
        except OSError as error:
            raise StorageFailed(f"snapshot {path} can't be read: {error}", path=str(path)) from error

        def chunks() -> Iterator[bytes]:
            with file:
                try:
                    size_bytes = os.fstat(file.fileno()).st_size
                    yield from _checked_chunks(partial(wait_for_disk, file.read), path, size_bytes)
                except OSError as error:
                    raise StorageFailed(f"snapshot {path} can't be read: {error}", path=str(path)) from error

        return chunks()

    def delete(self, snapshot_index: int) -> None:
        path = self._path(snapshot_index)
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise StorageFailed(f"snapshot {path} could not be removed: {error}", path=str(path)) from error

    def indexes(self) -> list[int]:
        with self._errors():
            make_directory(self.directory)
            if not self._swept:  # not earlier: a node asks once it holds its log, so that nobody else is writing here
                self._swept = True
                for leftover in self.directory.glob("snapshot-*.temporary"):
                    leftover.unlink()
            matches = (re.fullmatch(r"snapshot-(\d+)", path.name) for path in self.directory.iterdir())
            return sorted(int(match[1]) for match in matches if match)

    def _path(self, snapshot_index: int) -> Path:
        return self.directory / f"snapshot-{snapshot_index:020d}"


def files_at(url: str, **options: Any) -> tuple[Any, str]:
    """The file system of fsspec that the URL is about, and the path there. Raises ConfigError."""
    try:
        from fsspec.core import url_to_fs
    except ImportError:
        raise ConfigError(f"{url} needs fsspec: install geraft[fsspec]") from None
    try:
        files, path = url_to_fs(url, **options)
    except (ImportError, ValueError) as error:
        raise ConfigError(f"{url} can't be used: {error}") from error
    return files, path


class FsspecRepository(SnapshotRepository):
    """Keeps each snapshot as a file or object of its own below any fsspec URL. Needs the extra `fsspec`.

        FsspecRepository("s3://bucket/cluster/n1", key=..., secret=...)

    url: a place that belongs to this node alone; made if need be. options: for the file system, as fsspec takes them.
    Writes under a temporary name first, and reads back nothing that is not whole: every file ends with its length and
    checksum. How durable a file is when it was written is the file system's word; on the local one it is synced.
    Raises ConfigError if fsspec or the package for the URL's protocol is missing, and for a file system over a network
    in a process that gevent has patched: fsspec's event loop does not work there.
    """

    def __init__(self, url: str, **options: Any) -> None:
        self.url = url
        self._files, self._root = files_at(url, **options)
        protocols = _protocols(self._files)
        self._is_local = "file" in protocols
        self.local_directory = self._root if self._is_local else ""
        self.durable = "memory" not in protocols
        self._swept = False
        with self._errors("used"):
            self._make_directory()
            try:
                self._files.makedirs(self._root, exist_ok=True)
            except NotImplementedError as error:
                raise ConfigError(
                    f"{url} can't be used here: {error}. fsspec's file systems over a network don't work in a process"
                    " that gevent has patched: keep snapshots in files, or run the node beside it, with geraft serve"
                ) from error

    def _make_directory(self) -> None:
        if self._is_local:
            make_directory(self._root)

    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        path = self._path(snapshot_index)
        temporary = path + ".temporary"
        with self._errors("written"):
            self._make_directory()  # as in FileRepository
            try:
                with self._files.open(temporary, "wb") as file:
                    for piece in _framed(chunks):
                        file.write(piece)
                self._sync(temporary)
                self._files.mv(temporary, path)
                self._sync(self._root)
            except BaseException:
                with contextlib.suppress(Exception):
                    self._files.rm_file(temporary)
                raise

    def open(self, snapshot_index: int) -> Iterator[bytes]:
        path = self._path(snapshot_index)
        with self._errors("read"):
            file = self._files.open(path, "rb")
            size_bytes = int(self._files.info(path)["size"])

        def chunks() -> Iterator[bytes]:
            with file, self._errors("read"):
                yield from _checked_chunks(file.read, path, size_bytes)

        return chunks()

    def delete(self, snapshot_index: int) -> None:
        with self._errors("removed"), contextlib.suppress(FileNotFoundError):
            self._files.rm_file(self._path(snapshot_index))

    def indexes(self) -> list[int]:
        with self._errors("listed"):
            if not self._swept:  # as in FileRepository
                self._swept = True
                for path in self._paths(r"snapshot-\d+\.temporary"):
                    self._files.rm_file(path)
            return sorted(int(path.rpartition("-")[2]) for path in self._paths(r"snapshot-\d+"))

    def _path(self, snapshot_index: int) -> str:
        return f"{self._root.rstrip('/')}/snapshot-{snapshot_index:020d}"

    def _paths(self, pattern: str) -> list[str]:
        self._files.invalidate_cache()  # of listings: another process may have been here before us
        try:
            names = self._files.ls(self._root, detail=False)
        except FileNotFoundError:
            return []  # an object store knows of no directory before there is something in it
        return [name for name in names if re.fullmatch(pattern, name.rpartition("/")[2])]

    def _sync(self, path: str) -> None:
        if self._is_local:
            sync(path)

    @contextlib.contextmanager
    def _errors(self, done: str) -> Iterator[None]:
        """What file systems raise has as many kinds as there are of them; ours, and the chunks' own, pass."""
        try:
            yield
        except FileNotFoundError as error:
            raise StorageFailed(f"there is no snapshot {error}", path=self.url) from error
        except OSError as error:
            raise StorageFailed(f"{self.url} can't be {done}: {error}", path=self.url) from error


def _framed(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """What a file holds: the snapshot, with what tells later whether it is whole."""
    length, checksum = 0, 0
    yield MAGIC
    for chunk in chunks:
        yield chunk
        length += len(chunk)
        checksum = zlib.crc32(chunk, checksum)
    yield TRAILER.pack(length, checksum)


def _blocks(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """The same bytes in pieces of CHUNK_BYTES or more, but for the last one: an app may give them row by row."""
    waiting: list[bytes] = []
    size_bytes = 0
    for piece in pieces:
        waiting.append(piece)
        size_bytes += len(piece)
        if size_bytes >= CHUNK_BYTES:
            yield b"".join(waiting)
            waiting, size_bytes = [], 0
    yield b"".join(waiting)


def _protocols(files: Any) -> set[str]:
    """The protocols of an fsspec file system, and of those that it stands before: a cache, a directory."""
    protocols: set[str] = set()
    while files is not None:
        protocols |= {files.protocol} if isinstance(files.protocol, str) else set(files.protocol)
        files = getattr(files, "fs", None)
    return protocols


def _checked_chunks(read: Callable[..., bytes], path: Path | str, size_bytes: int) -> Iterator[bytes]:
    length = size_bytes - len(MAGIC) - TRAILER.size
    if length < 0 or read(len(MAGIC)) != MAGIC:
        raise StorageCorrupt(f"{path} is no snapshot, or one cut off", path=str(path))
    left, checksum = length, 0
    while left > 0 and (chunk := read(min(CHUNK_BYTES, left))):
        left -= len(chunk)
        checksum = zlib.crc32(chunk, checksum)
        yield chunk
    if read() != TRAILER.pack(length, checksum):
        raise StorageCorrupt(f"snapshot {path} is damaged: length or checksum differ", path=str(path))


def to_raft_app(app: SimpleRaftApp, repository: SnapshotRepository | None = None) -> RaftApp:
    """The app as a RaftApp that keeps its snapshots in the repository.

    Without one they lie beside the log of its node: in n1/snapshots for n1/log.db, in counter.db-snapshots for a log
    of another name, counter.db, and in memory for a log in memory. So they do in place of a repository that does not
    outlive the process, if the log does: it is cut behind them.
    Raises ConfigError if the app is no SimpleRaftApp, or the repository is none.
    """
    if not isinstance(app, SimpleRaftApp):
        raise ConfigError(f"to_raft_app takes a SimpleRaftApp, not {app!r}")
    if repository is not None and not isinstance(repository, SnapshotRepository):
        raise ConfigError(f"repository must be a SnapshotRepository, as FileRepository(directory), not {repository!r}")
    hears_time = type(app).time_passed is not SimpleRaftApp.time_passed
    return (_AdaptedAppWithTime if hears_time else _AdaptedApp)(app, repository)


class _AdaptedApp(RaftApp):
    def __init__(self, app: SimpleRaftApp, repository: SnapshotRepository | None) -> None:
        self.app = app
        self._given = repository
        self._beside = ""  # a directory beside the log of the node
        self._made: SnapshotRepository | None = None
        self.reads_in_callers = app.reads_in_callers
        self._process_write = app.process_write  # looked up once: it is called for every write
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
            return
        if self._given is not None and path:
            sentence = "snapshots are kept in %s, beside their log: in memory they would not outlive the process"
            log.warning(sentence, path)
        self._beside, self._made = path, None

    @property
    def repository(self) -> SnapshotRepository:
        """Made by its first use, when the node holds its log: another process may have the directory until then."""
        if self._made is None:
            if self._beside:
                self._made = FileRepository(self._beside)
            else:
                self._made = self._given if self._given is not None else MemoryRepository()
        return self._made

    def process_read(self, request: bytes) -> bytes:
        return self.app.process_read(request)

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        answer = self._process_write(request, entry_index)
        return answer if isinstance(answer, tuple) else (answer, MakeSnapshot.NONE)

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
        make = _begin_snapshot(self.app)
        return lambda: self.repository.save(snapshot_index, _chunks_of(make()))

    def install_snapshot(self, snapshot_index: int | None) -> None:
        if snapshot_index is not None:
            self.app.restore(b"".join(self.repository.open(snapshot_index)))
            return
        try:
            self.app.restore(None)
        except Exception as error:
            error.add_note("There is no snapshot yet, so restore(None) was called: it has to make the empty state.")
            raise

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        old = None if old_snapshot_index is None else b"".join(self.repository.open(old_snapshot_index))
        self.repository.save(snapshot_index, _chunks_of(self.app.fold(old, requests)))

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self.repository.save(snapshot_index, chunks)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.repository.open(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self.repository.delete(snapshot_index)

    def list_snapshots(self) -> Sequence[int]:
        return self.repository.indexes()


class _AdaptedAppWithTime(_AdaptedApp):
    """Apart from the others, whose writes cost nothing for it."""

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self.app.time_passed(time, entry_index)

    def next_deadline(self) -> float | None:
        return self.app.next_deadline()


def _begin_snapshot(app: SimpleRaftApp) -> Callable[[], bytes | Iterable[bytes]]:
    """The snapshot of whichever method the most special class has: what it adds to one of them alone is not lost."""
    has_one = next(vars(kind) for kind in type(app).__mro__ if {"snapshot", "begin_snapshot"} & vars(kind).keys())
    return app.begin_snapshot() if "begin_snapshot" in has_one else SimpleRaftApp.begin_snapshot(app)


def _chunks_of(snapshot: bytes | Iterable[bytes]) -> Iterable[bytes]:
    if not isinstance(snapshot, bytes | bytearray | memoryview):
        return snapshot
    return (bytes(snapshot[start : start + CHUNK_BYTES]) for start in range(0, len(snapshot), CHUNK_BYTES))
