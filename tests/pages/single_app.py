"""SingleApp: a DatabasesApp without a node, with a log in memory and its files in a directory."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from geraft.app import LogTime
from geraft.objects.app import ObjectApp
from geraft.pages.commands import COMMIT_HEAD, DATABASES_LEVEL, NO_TOKEN, Kind, Reply, encode_request
from geraft.pages.deltas import PAGE_BYTES, encode_whole
from geraft.pages.file import find_stores, sealed
from geraft.pages.reader import PageReader
from geraft.simple import to_raft_app
from geraft.structures import Structures

NAME = "default"


def token(letter: str) -> bytes:
    return letter.encode() * len(NO_TOKEN)


def page(letter: str) -> bytes:
    return letter.encode() * PAGE_BYTES


def store_path(directory: Path) -> str:
    """Return the newest page store of a node's directory, which has one database."""
    return find_stores(str(directory / "databases"))[-1].path


def change_store(directory: Path, script: str) -> None:
    """Change a page store behind the back of its node, as a failing disk does."""
    with closing(sqlite3.connect(store_path(directory))) as connection:
        connection.create_function("seal_of", 5, lambda *header: sealed(*header)[-1])
        connection.executescript(script)


def read_pages(directory: Path) -> dict[int, bytes]:
    with closing(PageReader(store_path(directory))) as reader:
        reader.begin()
        return {number: content for pages in reader.all_pages() for number, content in pages}


class SingleApp:
    """log: the commands, from index 1 on."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log: list[bytes] = []
        self.app: Any = None
        self.restart()

    def restart(self, snapshot_index: int = 0, *, replays: bool = True) -> None:
        """Start from this snapshot with the present files, and apply the log after it."""
        self.close()
        self.app = to_raft_app(ObjectApp(Structures))
        self.app.keep_beside(str(self.directory / "snapshots"))
        self.app._geraft_open_files(lambda index: b"".join(self.log[index - 1 : index]))
        self.app.install_snapshot(snapshot_index or None)
        self.app.feature_level_raised(DATABASES_LEVEL)
        for index in range(snapshot_index, len(self.log) if replays else 0):
            self.app.process_write(self.log[index], index + 1)

    def close(self) -> None:
        if self.app is not None:
            self.app._geraft_close_files()

    def write(self, kind: Kind, writer: str, body: bytes = b"") -> Reply:
        self.log.append(encode_request(kind, NAME, token(writer), body))
        return Reply.decode(self.app.process_write(self.log[-1], len(self.log))[0])

    def commit(self, writer: str, version: int, base: str = "\0", deltas: bytes | None = None, staged: int = 0) -> bool:
        """Commit on the version that the writer `base` has made; by default page 1, filled with the writer's letter."""
        deltas = encode_whole(1, page(writer)) if deltas is None else deltas
        return self.write(Kind.COMMIT, writer, COMMIT_HEAD.pack(version, token(base), 2, staged) + deltas).is_accepted

    def commit_in_turn(self, writers: str, version: int = 0, base: str = "\0") -> None:
        for number, writer in enumerate(writers):
            self.write(Kind.ACQUIRE, writer)
            assert self.commit(writer, version + number, (base + writers)[number])

    def pass_time(self, elapsed_seconds: float) -> None:
        self.app.time_passed(LogTime(elapsed_seconds, elapsed_seconds), len(self.log))

    def take_snapshot(self) -> int:
        self.app.copy_snapshot(len(self.log))()
        return len(self.log)

    def hash(self, *, full: bool) -> bytes | None:
        made = self.app.state_hash(len(self.log), full)
        return made() if callable(made) else made

    @property
    def pages(self) -> dict[int, bytes]:
        return read_pages(self.directory)


@contextmanager
def single_app() -> Iterator[SingleApp]:
    """In place of a fixture, which the tests of mutations can't use."""
    with tempfile.TemporaryDirectory() as directory, closing(SingleApp(Path(directory))) as node:
        yield node
