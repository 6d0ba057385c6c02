"""Transfers: lists, reads, writes and deletes the files below a URL, with few requests and bounded memory."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator, Iterable, Iterator
from functools import partial
from typing import Any

from geraft.backups.connections import Connections, is_sftp
from geraft.backups.denials import is_denial
from geraft.backups.ftp import confirm_empty, is_ftp, retrieve
from geraft.common.urls import raise_from, scrubbed, without_secrets
from geraft.errors import GeraftError, StorageFailed
from geraft.files import disk_space, make_directory, new_file, write_all
from geraft.storage.file_systems import (
    TEMPORARY,
    delete_file,
    is_bucket,
    is_local_file_system,
    protocols_of,
    upload,
)

PIECE_BYTES = 4 * 2**20


class TransferDenied(StorageFailed):
    """The file system has denied access."""


class Transfers:
    """The files below an fsspec URL, by their names relative to it. Any thread.

    Raises ConfigError for the URL, and StorageFailed or its subclass TransferDenied for errors of its file system.
    url: the URL without its secrets, for messages.
    """

    def __init__(self, url: str) -> None:
        self.url = without_secrets(url.rstrip("/"))
        self._secret_url = url
        self._connections = Connections(url)
        # This checks the URL. A server that is away may be back for the first transfer.
        with contextlib.suppress(StorageFailed), self._explaining_errors("reached"):
            self._connections.run_once(lambda files, root: None)

    def list(self, directory: str) -> dict[str, int]:
        """Return the size of each name in a directory, which may be missing. An unknown size is 0."""

        def list_sizes(files: Any, root: str) -> dict[str, int]:
            files.invalidate_cache()
            path = f"{root}/{directory}".removesuffix("/")
            try:
                if is_local_file_system(files):
                    return _list_locally(path)
                found = files.ls(path, detail=True)
            except FileNotFoundError, NotADirectoryError:
                found = []
            if not found and is_ftp(files):
                confirm_empty(files, path)
            return {one["name"].rstrip("/").rpartition("/")[2]: one["size"] or 0 for one in found}

        with self._explaining_errors("listed"):
            return self._connections.run(list_sizes)

    def size_of(self, name: str) -> int:
        with self._explaining_errors("read"):
            return int(self._connections.run(lambda files, root: files.size(f"{root}/{name}")) or 0)

    def read(self, name: str, size_bytes: int) -> bytes:
        """Return a small file with one request. size_bytes: its size according to list()."""

        def read_whole(files: Any, root: str) -> bytes:
            if size_bytes and _reads_ranges(files):
                return _read_range(name, 0, size_bytes, files, root)
            return bytes(files.cat_file(f"{root}/{name}"))

        with self._explaining_errors("read"):
            return self._connections.run(read_whole)

    def read_pieces(self, name: str) -> Generator[bytes]:
        """Yield a file of any size. A bucket, an SFTP server and an FTP server get one request for each piece."""
        with self._explaining_errors("read"):
            with self._connections.use() as (files, root):
                if not _reads_ranges(files):
                    block_bytes = 0 if "http" in protocols_of(files) else PIECE_BYTES  # 0 asks for no ranges.
                    with files.open(f"{root}/{name}", block_size=block_bytes) as file:
                        yield from iter(partial(file.read, PIECE_BYTES), b"")
                    return
            size_bytes = self.size_of(name)
            for start in range(0, size_bytes, PIECE_BYTES):
                yield self._connections.run(partial(_read_range, name, start, min(start + PIECE_BYTES, size_bytes)))

    def make_directory(self, directory: str) -> None:
        """Create a directory on a server. A bucket needs none, and a local write creates its own."""

        def make(files: Any, root: str) -> None:
            if not is_bucket(files) and not is_local_file_system(files):
                files.makedirs(f"{root}/{directory}".removesuffix("/"), exist_ok=True)

        with self._explaining_errors("written"):
            self._connections.run(make)

    def write(self, name: str, data: bytes) -> None:
        """Write a file, which gets its name once it is complete."""

        def write_whole(files: Any, root: str) -> None:
            if is_bucket(files):
                files.pipe_file(f"{root}/{name}", data)
            else:
                _write(name, [data], files, root)

        with self._explaining_errors("written"):
            self._connections.run(write_whole)

    def write_pieces(self, name: str, pieces: Iterable[bytes]) -> None:
        """As write(), for a file of any size. A lost connection is an error, as the pieces can be read only once."""
        with self._explaining_errors("written"):
            self._connections.run_once(partial(_write, name, pieces))

    def delete(self, name: str) -> None:
        with self._explaining_errors("cleaned up"):
            self._connections.run(lambda files, root: delete_file(files, f"{root}/{name}"))

    def delete_directory(self, directory: str) -> None:
        with self._explaining_errors("cleaned up"):
            self._connections.run(lambda files, root: files.rm(f"{root}/{directory}/", recursive=True))
            if any(self.list(directory).values()):  # An older s3fs ignores a refusal to delete several files.
                raise PermissionError(f"the files in {directory} were not deleted")

    @contextlib.contextmanager
    def _explaining_errors(self, action: str) -> Iterator[None]:
        """Convert exceptions to StorageFailed, because each fsspec file system has its own types."""
        try:
            yield
        except GeraftError:  # from the source of a backup
            raise
        except Exception as error:
            reason = scrubbed(str(error), self._secret_url) or type(error).__name__
            kind = TransferDenied if is_denial(error, self._secret_url) else StorageFailed
            raise_from(kind(f"{self.url} can't be {action}: {reason}"), error, self._secret_url)


def _list_locally(path: str) -> dict[str, int]:
    sizes = {}
    for name in os.listdir(path):
        with contextlib.suppress(FileNotFoundError):  # A temporary file may have got its final name meanwhile.
            sizes[name] = os.path.getsize(f"{path}/{name}")
    return sizes


def _reads_ranges(files: Any) -> bool:
    return is_bucket(files) or is_sftp(files) or is_ftp(files)


def _read_range(name: str, start: int, end: int, files: Any, root: str) -> bytes:
    if is_sftp(files):
        with files.open(f"{root}/{name}") as file:
            (piece,) = file.readv([(start, end - start)])  # read() would wait for an answer after each 32 KiB.
    elif is_ftp(files):
        piece = retrieve(files, f"{root}/{name}", start, end - start)
    else:
        piece = files.cat_file(f"{root}/{name}", start=start, end=end)
    if len(piece) != end - start:
        raise OSError(f"{len(piece)} bytes of {name} have arrived in place of {end - start}")
    return bytes(piece)


def _write(name: str, pieces: Iterable[bytes], files: Any, root: str) -> None:
    if is_local_file_system(files):
        _write_locally(f"{root}/{name}", pieces)
    else:
        upload(files, f"{root}/{name}", pieces)


def _write_locally(path: str, pieces: Iterable[bytes]) -> None:
    """Write a file atomically and durably. It leaves the reserve of the disk free, as a node may use that disk too."""
    make_directory(directory := os.path.dirname(path))
    with contextlib.ExitStack() as stack, new_file(path, path + TEMPORARY) as descriptor:
        stack.callback(os.close, descriptor)
        offset = 0
        for piece in pieces:
            if (space := disk_space(directory)).is_low:
                raise OSError(f"its disk is nearly full: {space}")
            write_all(descriptor, [piece], offset)
            offset += len(piece)
