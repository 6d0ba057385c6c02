"""Restores the newest moment of a backup with the code of `geraft restore`, and checks the state and each database."""

from __future__ import annotations

import os
import sqlite3
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from datetime import datetime
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

import click
from google.protobuf.message import DecodeError

from geraft.app import RaftApp
from geraft.backups.joints import Stamp
from geraft.backups.location import history_of
from geraft.cli.history import Moment, moment_in_backup
from geraft.cli.progress import progress_bar
from geraft.cli.replay import has_snapshot
from geraft.cli.restore import RestoreChecks, fill_directory
from geraft.cli.stored_class import advise_app, class_name_in
from geraft.common.urls import without_secrets
from geraft.errors import StorageForeign
from geraft.files import write_all
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.snapshots.stream import MAGIC, SnapshotPages, decode_snapshot, peek
from geraft.pb import geraft_pb2 as pb
from geraft.sites import LONE_ADDRESS

SQLITE_MAGIC = b"SQLite format 3\0"
NODE_ID = "rehearsal"


class CheckedDatabase(NamedTuple):
    """A restored database. damage: the first fault that SQLite has found in it; "" if it is intact."""

    name: str
    size_bytes: int
    damage: str


class Rehearsal(NamedTuple):
    """A completed restore, which has led from a full backup of the time `begun_at` to the entry `last_index` at `at`.

    differing: the entries at which the state was not that of the cluster, according to the hashes in the log.
    """

    history: str
    begun_at: datetime
    at: datetime
    last_index: int
    differing: list[int]
    databases: list[CheckedDatabase]


def rehearse(source: str, key_file: Path | None, factory: Callable[[], Any] | None) -> Rehearsal:
    """Restore into a temporary directory. Raises the errors of a restore, and UsageError without a suitable app.

    factory: None for the key-value store or Structures, whichever the backup holds.
    """
    with tempfile.TemporaryDirectory() as directory, moment_in_backup(source, None, key_file) as moment:
        assert moment.begin is not None, "it begins with a backup"
        checks, app = _Checks(moment), factory or _included_app(moment)
        try:
            fill_directory(Path(directory), source, moment, NODE_ID, {NODE_ID: LONE_ADDRESS}, "", "sqlite", app, checks)
        except Exception as error:
            # The checksum of the state was right, so the default app can't decode it only if it is that of another app.
            is_foreign = any(isinstance(one, StorageForeign | DecodeError) for one in (error, error.__cause__))
            if factory is None and is_foreign:
                raise click.UsageError(
                    f"the state in {without_secrets(source)} is not that of the default app: name its app with --app"
                    " MODULE:CLASS"
                ) from error
            raise
        history = history_of(pb.BackupHead(sessions=moment.begin.sessions))
        begun_at = Stamp.of_snapshot(moment.begin).at
        return Rehearsal(history, begun_at, moment.at, moment.last_entry.index, checks.differing, checks.databases)


def _included_app(moment: Moment) -> Callable[[], Any] | None:
    """Return Structures, or None for the key-value store. Raises UsageError for the backup of another class."""
    from geraft.structures import Structures

    name = class_name_in(moment.chunks())
    if name not in ("", Structures.__name__):
        raise click.UsageError(f"the backup is of the class {name}: {advise_app(name)}")
    return Structures if name else None


class _Checks(RestoreChecks):
    def __init__(self, moment: Moment) -> None:
        self._indexes = {moment.begin.index if moment.begin else 0, moment.last_entry.index}
        self.differing: list[int] = []
        self.databases: list[CheckedDatabase] = []

    def before_loading(self, app: RaftApp) -> None:
        """Refuse an app that uses the snapshots of a node, because the restore would replace and delete them."""
        if app.list_snapshots() or any(has_snapshot(app, index) for index in self._indexes):
            raise click.UsageError(
                "the app has snapshots already, which may be those of a node: give --app a factory that creates the app"
                " with new, empty storage"
            )

    def after_replay(self, differing: list[int]) -> None:
        self.differing = differing

    def after_loading(self, app: RaftApp, snapshot_index: int) -> None:
        try:
            self.databases = list(_check_databases(app.open_snapshot(snapshot_index)))
        finally:
            app.delete_snapshot(snapshot_index)  # The app may store it outside of the temporary directory.


def _check_databases(snapshot: Iterable[bytes]) -> Iterator[CheckedDatabase]:
    """Check the databases of geraft.db in the snapshot, or the one of geraft.sql. Copies one at a time to a file."""
    start, chunks = peek(snapshot, len(MAGIC))
    if start.startswith(SQLITE_MAGIC):
        yield _check_sql_database(chunks)
    elif start.startswith(MAGIC):
        decoded = decode_snapshot(chunks)
        decoded.pieces.clear()
        for name, batches in groupby(decoded.pages, lambda batch: batch.name):
            state = decoded.databases.get(name)
            if state is not None and state.head.version and not state.head.is_dropped:
                yield _check_pages(name, state.head.page_count, batches)


def _check_pages(name: str, page_count: int, batches: Iterable[SnapshotPages]) -> CheckedDatabase:
    if find_spec("apsw") is None:
        raise click.UsageError("the backup has databases, whose check needs apsw: install geraft with its extra db")
    from geraft.db.files import find_damage_in_copy

    with tempfile.NamedTemporaryFile() as copy:
        with progress_bar("copying a database", page_count) as show:
            for batch in batches:
                if batch.deltas and not batch.is_staged:
                    for page in batch.deltas:
                        write_all(copy.fileno(), [page.blocks], (page.number - 1) * PAGE_BYTES)
                    show(page.number)
        os.ftruncate(copy.fileno(), page_count * PAGE_BYTES)
        with progress_bar("checking a database"):
            return CheckedDatabase(name, page_count * PAGE_BYTES, find_damage_in_copy(copy.name))


def _check_sql_database(chunks: Iterable[bytes]) -> CheckedDatabase:
    """The check leaves out the content of indexes, which may depend on the functions that geraft.sql replaces."""
    with tempfile.NamedTemporaryFile() as copy, progress_bar("checking a database"):
        copy.writelines(chunks)
        copy.flush()
        try:
            with closing(sqlite3.Connection(f"{Path(copy.name).as_uri()}?immutable=1", uri=True)) as connection:
                connection.execute("PRAGMA ignore_check_constraints = ON")
                (verdict,) = connection.execute("PRAGMA quick_check(1)").fetchone()
        except sqlite3.DatabaseError as error:
            verdict = str(error)
        return CheckedDatabase("main", copy.tell(), "" if verdict == "ok" else verdict)
