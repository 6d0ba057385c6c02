"""SingleApp: a DatabasesApp without a node, with a log in memory and its files in a directory."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from geraft.app import LogTime
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import StorageCorrupt
from geraft.objects.app import ObjectApp
from geraft.pages.app import DatabasesApp, FileNeeds
from geraft.pages.commands import COMMIT_HEAD, NO_TOKEN, Kind, Reply, encode_request
from geraft.pages.deltas import PAGE_BYTES, encode_whole
from geraft.pages.files.names import MARKER_SUFFIX, data_path, store_prefix
from geraft.pages.files.open_files import ENTRY
from geraft.pages.files.recovery import open_synced
from geraft.pages.files.roots import EMPTY_ROOT, RootRecord, read_root_file
from geraft.pages.files.version import Version
from geraft.pages.snapshots.references import REFERENCE_MAGIC
from geraft.simple import to_raft_app
from geraft.structures import Structures

NAME = "default"


def token(letter: str) -> bytes:
    return letter.encode() * len(NO_TOKEN)


def page(letter: str) -> bytes:
    return letter.encode() * PAGE_BYTES


def encode_pages(pages: Mapping[int, bytes]) -> bytes:
    return b"".join(encode_whole(*one) for one in sorted(pages.items()))


def prefix_of(directory: Path, name: str = NAME) -> str:
    """Return the prefix of a database's files in a node's directory."""
    return store_prefix(str(directory / "databases"), name)


def data_files(directory: Path) -> set[Path]:
    """Return the data files of all databases in a node's directory."""
    return set(directory.glob("databases/*.data"))


def markers(directory: Path) -> set[Path]:
    """Return the markers of damage in a node's directory."""
    return set(directory.glob(f"databases/*{MARKER_SUFFIX}"))


def read_version(directory: Path, name: str = NAME) -> Version:
    """Return the version in the root file as a new process reads it: without cached nodes or files that are open."""
    prefix = prefix_of(directory, name)
    stored = read_root_file(prefix)
    record = RootRecord(b"", EMPTY_ROOT) if stored is None else RootRecord.decode(stored)
    if record is None:
        raise StorageCorrupt(f"the root file of {prefix} is damaged")
    return open_synced(prefix, record.root)


def read_pages(directory: Path, name: str = NAME) -> dict[int, bytes]:
    """Return the newest pages by number. The node must be idle. Raises StorageError."""
    return {number: content for pages in read_version(directory, name).all_pages() for number, content in pages}


def place_of(directory: Path, entry: bytes, name: str = NAME) -> tuple[Path, int]:
    """Return the file and the offset of the block that an entry of the map addresses."""
    file, slot, _ = ENTRY.unpack(entry)
    return Path(data_path(prefix_of(directory, name), file)), slot * PAGE_BYTES


def flip_bit(path: Path, offset: int, bit: int = 0) -> None:
    """Change a file in place behind the back of its node, as a failing disk does."""
    with path.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1 << bit]), offset)


def damage_page(directory: Path, number: int = 1, name: str = NAME) -> Path:
    """Flip a bit in the last byte of a page of the newest version. Return its file."""
    path, offset = place_of(directory, read_version(directory, name).pages.entry(number), name)
    flip_bit(path, offset + PAGE_BYTES - 1)
    return path


class SingleApp:
    """refers: whether snapshots refer to the data files, as in a cluster of three voters.

    log: the commands, from index 1 on.
    level: the feature level of the next start.
    voter_count: the number of voters that the app sees.
    """

    def __init__(self, directory: Path, *, refers: bool = False) -> None:
        self.directory = directory
        self.level = FEATURE_LEVEL
        self.voter_count = 3 if refers else 1
        self.log: list[bytes] = []
        self.app: Any = None
        self.restart()

    def restart(self, snapshot_index: int = 0, *, replays: bool = True) -> None:
        """Start from this snapshot with the present files, and apply the log after it."""
        self.close()
        self.app = to_raft_app(ObjectApp(Structures))
        assert isinstance(self.app, DatabasesApp)  # imported above, so that the forks of mutations share that work
        self.app.keep_beside(str(self.directory / "snapshots"))
        self.app.allow_references(lambda: self.voter_count)
        self.app.open_files(lambda index: b"".join(self.log[index - 1 : index]))
        self.app.install_snapshot(snapshot_index or None)
        self.app.feature_level_raised(self.level)
        for index in range(snapshot_index, len(self.log) if replays else 0):
            self.app.process_write(self.log[index], index + 1)

    def close(self) -> None:
        if self.app is not None:
            self.app.close_files()

    def write(self, kind: Kind, writer: str, body: bytes = b"", name: str = NAME) -> Reply:
        self.log.append(encode_request(kind, name, token(writer), body))
        return Reply.decode(self.app.process_write(self.log[-1], len(self.log))[0])

    def commit(self, writer: str, version: int, base: str = "\0", deltas: bytes | None = None, staged: int = 0) -> bool:
        """Commit on the version that the writer `base` has made; by default page 1, filled with the writer's letter."""
        deltas = encode_whole(1, page(writer)) if deltas is None else deltas
        return self.write(Kind.COMMIT, writer, COMMIT_HEAD.pack(version, token(base), 2, staged) + deltas).is_accepted

    def commit_in_turn(self, writers: str, version: int = 0, base: str = "\0") -> None:
        for number, writer in enumerate(writers):
            self.write(Kind.ACQUIRE, writer)
            assert self.commit(writer, version + number, (base + writers)[number])

    def commit_pages(self, pages: Mapping[int, bytes], page_count: int = 0, name: str = NAME) -> None:
        """Commit whole pages on the newest version. page_count: by default, the database grows as the pages need."""
        head = self.app.state_of(name).head
        if not head.version:
            self.write(Kind.ACQUIRE, "w", name=name)
        start = COMMIT_HEAD.pack(head.version, head.token, page_count or max([head.page_count, *pages]), 0)
        assert self.write(Kind.COMMIT, "w", start + encode_pages(pages), name).is_accepted

    def maintain_files(self, *, reserve_bytes: int = 0, log_bytes: int = 0) -> FileNeeds:
        """Do what a node does once a second."""
        return self.app.maintain_files(reserve_bytes=reserve_bytes, log_bytes=log_bytes)

    def pass_time(self, elapsed_seconds: float) -> None:
        self.app.time_passed(LogTime(elapsed_seconds, elapsed_seconds), len(self.log))

    def take_snapshot(self) -> int:
        self.app.copy_snapshot(len(self.log))()
        return len(self.log)

    def stream(self, index: int) -> bytes:
        """Return a snapshot as a member receives it."""
        return b"".join(self.app.open_snapshot(index))

    def is_reference(self, index: int) -> bool:
        return is_reference(self.directory, index)

    def hash(self, *, full: bool) -> bytes | None:
        made = self.app.state_hash(len(self.log), full)
        return made() if callable(made) else made

    @property
    def pages(self) -> dict[int, bytes]:
        return read_pages(self.directory)


@contextmanager
def single_app(*, refers: bool = False) -> Iterator[SingleApp]:
    """In place of a fixture, which the tests of mutations can't use."""
    with tempfile.TemporaryDirectory() as directory, closing(SingleApp(Path(directory), refers=refers)) as node:
        yield node


def snapshot_path(directory: Path, index: int) -> Path:
    return directory / "snapshots" / f"snapshot-{index:020d}"


def is_reference(directory: Path, index: int) -> bool:
    return REFERENCE_MAGIC in snapshot_path(directory, index).read_bytes()[:100]


@contextmanager
def failing(function: str, code: int, is_affected: Callable[..., bool]) -> Iterator[None]:
    """Let a function of `os` raise the error with this code for the arguments that `is_affected` accepts."""
    real = getattr(os, function)

    def call(*arguments: Any, **options: Any) -> Any:
        if is_affected(*arguments):
            raise OSError(code, os.strerror(code))
        return real(*arguments, **options)

    with patch.object(os, function, call):
        yield


def is_open_as(descriptor: int, *paths: Path) -> bool:
    return any(os.path.samestat(os.fstat(descriptor), path.stat()) for path in paths)
