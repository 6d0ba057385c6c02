"""Repositories that store the snapshots of an app: in memory, in local files, or below any URL of fsspec."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from zlib_ng.zlib_ng import crc32

from geraft.common.urls import raise_from, scrubbed, shows_secrets, with_safe_repr, without_secrets
from geraft.errors import ConfigError, GeraftError, StorageCorrupt, StorageFailed
from geraft.files import disk_space, make_directory, make_private, new_file, open_file, sync, wait_for_disk, write_all
from geraft.storage.file_systems import (
    delete_file,
    file_system_at,
    is_bucket,
    is_local_file_system,
    protocols_of,
    upload,
)

CHUNK_BYTES = 256 * 1024
UNSYNCED_BYTES_MAX = 4 * 1024 * 1024
"""Number of bytes after which a growing snapshot file is synced.

One large sync at the end would occupy the disk, and so delay the syncs of the log and all writes to the cluster.
"""


class SnapshotRepository(ABC):
    """Stores snapshots by index. Several threads may use it at once, but only one thread per index.

    durable: whether saved snapshots survive the end of the process. If False, the repository suits only a log in
    memory.
    local_directory: the directory of its files on this machine; "" if it has none. Two running nodes can't share a
    directory.

    A repository needs no checksum, because the node verifies snapshots with its own. If a method raises an exception,
    the node treats the snapshot as failed.
    """

    durable: bool = True
    local_directory: str = ""

    @abstractmethod
    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        """Store the snapshot durably before returning. A failed call leaves no partial snapshot.

        chunks may be an iterator, so read it only once.
        """

    @abstractmethod
    def open(self, snapshot_index: int) -> Iterator[bytes]:
        """Return the snapshot in chunks. Raises StorageFailed if there is none, and StorageCorrupt if it is damaged.

        Damage may be detected only after the last chunk, so do not use any chunk before you have all.
        """

    @abstractmethod
    def delete(self, snapshot_index: int) -> None:
        """Delete the snapshot; no error if there is none."""

    @abstractmethod
    def indexes(self) -> list[int]:
        """Return the indexes of all stored snapshots, ascending."""


class MemoryRepository(SnapshotRepository):
    """Stores snapshots in memory. They are lost when the process ends, as is a log in MemoryStorage."""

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
"""End of a snapshot file: length of the snapshot in bytes, and its CRC-32."""


def snapshot_files(directory: str) -> dict[int, str]:
    """Return the paths of the snapshots that a repository has stored in a local directory, by index. Changes nothing.

    directory: "" if there is none.
    """
    paths = Path(directory).glob("snapshot-" + "[0-9]" * 20) if os.path.isdir(directory) else ()
    return {int(path.name.rpartition("-")[2]): str(path) for path in paths}


class FileRepository(SnapshotRepository):
    """Stores each snapshot in a file of its own in one directory, which it creates if necessary.

    A file is written under a temporary name, synced and renamed, and then its directory is synced. So a crash leaves at
    most a temporary file, which the next node that starts with the directory deletes.
    directory: the directory for the snapshots. Do not share it between nodes: at its start, a node removes every
    snapshot there that is not recorded in its own log store.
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
        temporary = f"{path}.temporary"
        try:
            make_directory(self.directory)  # it may have been deleted since the start
            with contextlib.ExitStack() as stack, new_file(str(path), temporary) as descriptor:
                stack.callback(os.close, descriptor)
                offset = 0
                for block in _with_syncs(_blocks(_framed(chunks)), temporary):
                    if offset and not wait_for_disk(disk_space, temporary).has_room(len(block)):
                        raise OSError(errno.ENOSPC, "the rest of the disk is kept for the log")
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
            # Not in __init__: a node calls this once it has locked its log, when no other process writes here.
            if not self._swept:
                self._swept = True
                for leftover in self.directory.glob("snapshot-*.temporary"):
                    leftover.unlink()
            matches = (re.fullmatch(r"snapshot-(\d+)", path.name) for path in self.directory.iterdir())
            return sorted(int(match[1]) for match in matches if match)

    def _path(self, snapshot_index: int) -> Path:
        return self.directory / f"snapshot-{snapshot_index:020d}"


class FsspecRepository(SnapshotRepository):
    """Stores each snapshot as a file or object of its own below any fsspec URL. Needs the extra `fsspec`.

        FsspecRepository("s3://bucket/cluster/n1", key=..., secret=...)

    url: the location of the snapshots, which is created if necessary. It must belong to this node alone.
    options: arguments of the fsspec file system.

    A snapshot file gets its final name only when it is completely written. Every file ends with its length and
    checksum, so a partial file is never read as a snapshot. On the local file system files are synced; elsewhere
    durability depends on the file system. On the local file system, only the owner of a snapshot can read it.

    Raises ConfigError if fsspec or the package for the URL's protocol is missing. Also raises ConfigError for a network
    file system in a process patched by gevent, because the event loop of fsspec does not work there.
    """

    def __init__(self, url: str, **options: Any) -> None:
        self.url = with_safe_repr(url)
        self._shown_url = without_secrets(str(url))
        with self._hiding_secrets("used"):
            self._files, self._root = file_system_at(url, **options)
        protocols = protocols_of(self._files)
        self._is_local = "file" in protocols
        self.local_directory = self._root if self._is_local else ""
        self.durable = "memory" not in protocols
        self._swept = False
        with self._errors("used"):
            self._make_directory()
            try:
                self._files.makedirs(self._root, exist_ok=True)
            except PermissionError:
                if not is_bucket(self._files):  # A key that is limited to its prefix may not ask about the bucket.
                    raise
            except NotImplementedError as error:
                message = (
                    f"{self._shown_url} can't be used here: {self._scrubbed(error)}. Network file systems of fsspec do"
                    " not work in a process patched by gevent: store snapshots in files, or run the node in its own"
                    " process by geraft serve"
                )
                raise_from(ConfigError(message), error, str(url))

    def _make_directory(self) -> None:
        if self._is_local:
            make_directory(self._root)

    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        path = self._path(snapshot_index)
        temporary = path + ".temporary"
        with self._errors("written"):
            if not self._is_local:
                return upload(self._files, path, _framed(chunks))
            self._make_directory()  # see FileRepository.save
            try:
                pieces = _framed(chunks)
                if is_local_file_system(self._files):
                    make_private(temporary)
                    pieces = _with_syncs(pieces, temporary)
                with self._files.open(temporary, "wb") as file:
                    for piece in pieces:
                        file.write(piece)
                sync(temporary)
                # In older releases of fsspec, mv() copies a local file, which is neither atomic nor durable.
                rename = os.replace if is_local_file_system(self._files) else self._files.mv
                rename(temporary, path)
                sync(self._root)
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
                yield from _checked_chunks(file.read, without_secrets(path), size_bytes)

        return chunks()

    def delete(self, snapshot_index: int) -> None:
        with self._errors("removed"), contextlib.suppress(FileNotFoundError):
            delete_file(self._files, self._path(snapshot_index))

    def indexes(self) -> list[int]:
        with self._errors("listed"):
            if not self._swept:  # see FileRepository.indexes
                self._swept = True
                for path in self._paths(r"snapshot-\d+\.temporary"):
                    delete_file(self._files, path)
            return sorted(int(path.rpartition("-")[2]) for path in self._paths(r"snapshot-\d+"))

    def _path(self, snapshot_index: int) -> str:
        return f"{self._root.rstrip('/')}/snapshot-{snapshot_index:020d}"

    def _paths(self, pattern: str) -> list[str]:
        self._files.invalidate_cache()  # another process may have changed the directory since it was listed
        try:
            names = self._files.ls(self._root, detail=False)
        except FileNotFoundError:
            return []  # an object store has no empty directories
        return [name for name in names if re.fullmatch(pattern, name.rpartition("/")[2])]

    @contextlib.contextmanager
    def _errors(self, done: str) -> Iterator[None]:
        """Convert an OSError of the file system to StorageFailed.

        Errors of geraft, and other errors of the code that produces the chunks, propagate unchanged.

        done: the past participle for the error message, such as "read".
        """
        with self._hiding_secrets(done):
            try:
                yield
            except FileNotFoundError as error:
                self._fail("there is no snapshot", error)
            except OSError as error:
                self._fail(f"{self._shown_url} can't be {done}:", error)

    @contextlib.contextmanager
    def _hiding_secrets(self, done: str) -> Iterator[None]:
        """Convert a library's error of any type to StorageFailed if it repeats a secret of the URL."""
        try:
            yield
        except Exception as error:
            if isinstance(error, GeraftError) or not shows_secrets(error, str(self.url)):
                raise
            self._fail(f"{self._shown_url} can't be {done}:", error)

    def _fail(self, message: str, cause: Exception) -> NoReturn:
        raise_from(StorageFailed(f"{message} {self._scrubbed(cause)}", path=self._shown_url), cause, str(self.url))

    def _scrubbed(self, error: Exception) -> str:
        return scrubbed(str(error), str(self.url))


def _framed(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the content of a snapshot file: MAGIC, the chunks, and a TRAILER that lets readers detect damage."""
    length, checksum = 0, 0
    yield MAGIC
    for chunk in chunks:
        yield chunk
        length += len(chunk)
        checksum = crc32(chunk, checksum)
    yield TRAILER.pack(length, checksum)


def _blocks(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Join small pieces into blocks of at least CHUNK_BYTES; only the last block may be smaller.

    This avoids many small writes if an app yields its snapshot row by row.
    """
    waiting: list[bytes] = []
    size_bytes = 0
    for piece in pieces:
        waiting.append(piece)
        size_bytes += len(piece)
        if size_bytes >= CHUNK_BYTES:
            yield b"".join(waiting)
            waiting, size_bytes = [], 0
    yield b"".join(waiting)


def _with_syncs(pieces: Iterable[bytes], path: str) -> Iterator[bytes]:
    """Yield the pieces unchanged to the code that writes the file, and sync the file after every UNSYNCED_BYTES_MAX
    bytes."""
    unsynced_bytes = 0
    for piece in pieces:
        yield piece
        unsynced_bytes += len(piece)
        if unsynced_bytes >= UNSYNCED_BYTES_MAX:
            sync(path)
            unsynced_bytes = 0


def _checked_chunks(read: Callable[..., bytes], path: Path | str, size_bytes: int) -> Iterator[bytes]:
    length = size_bytes - len(MAGIC) - TRAILER.size
    if length < 0 or read(len(MAGIC)) != MAGIC:
        raise StorageCorrupt(f"{path} is not a snapshot, or is truncated", path=str(path))
    left, checksum = length, 0
    while left > 0 and (chunk := read(min(CHUNK_BYTES, left))):
        left -= len(chunk)
        checksum = crc32(chunk, checksum)
        yield chunk
    if read() != TRAILER.pack(length, checksum):
        raise StorageCorrupt(f"snapshot {path} is damaged: length or checksum differ", path=str(path))
