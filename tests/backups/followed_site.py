"""A node with a table of numbers, and the Savers that follow it."""

from __future__ import annotations

import sqlite3
import threading
import time
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

pytest.importorskip("apsw", reason="the extra db installs it")
pytest.importorskip("fsspec", reason="the extra fsspec installs it")

import geraft
import geraft.db
from geraft import Client, Config, ContinuousBackup
from geraft.backups import saver
from geraft.cli import main
from geraft.errors import FeedTaken, GeraftError
from geraft.feeds.marks import BACKUP_FEED
from geraft.objects import command
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until


class Shop(Structures):
    @command
    def open_doors(self) -> None:
        pass


def run(*arguments: object) -> str:
    """Run the command `geraft`, and return its output. Its errors are raised."""
    done = CliRunner().invoke(main, list(map(str, arguments)), standalone_mode=False, catch_exceptions=False)
    return done.stdout


class Site:
    """One node with a table of numbers, and the Savers that follow it."""

    def __init__(self, directory: Path, stack: ExitStack, name: str = "n1", address: str = "", **settings: Any) -> None:
        self.directory, self.bucket, self._stack = directory, directory / "bucket", stack
        self.address, self.copy_address = address or free_addresses(1)[0], free_addresses(1)[0]
        members, config = {"n1": self.address}, Config(**settings)
        self.store = stack.enter_context(geraft.open(directory / name, Shop, id="n1", members=members, config=config))
        self.connection = stack.enter_context(closing(geraft.db.connect(self.store, isolation_level=None)))
        self.connection.execute("CREATE TABLE IF NOT EXISTS numbers (number, data)")
        self.warnings: list[str] = []
        self.ends: list[GeraftError] = []

    def follow(self, **settings: Any) -> None:
        client = self._stack.enter_context(Client(self.address))
        defaults = {"url": str(self.bucket), "segment_seconds": 0.05}
        made = saver.Saver(client, ContinuousBackup(**defaults | settings), print, self.warnings.append)

        def save() -> None:
            try:
                made.run()
            except FeedTaken as error:
                self.ends.append(error)

        thread = threading.Thread(target=save, daemon=True)
        thread.start()
        self._end = lambda: wait_until(
            "it ends", lambda: self.store.node.drop_feed(BACKUP_FEED, shared=True) or not thread.is_alive()
        )
        self._stack.callback(self._end)
        self._saver = made
        self._thread = thread

    def finish_following(self) -> None:
        """End the Saver as a stopping node does."""
        self._saver.finish()
        wait_until("it has finished", lambda: not self._thread.is_alive())

    def end_following(self) -> None:
        self._end()

    def add(self, number: int, size_bytes: int = 0) -> datetime:
        """Insert a row, and return a time after it and before the next."""
        self.connection.execute("INSERT INTO numbers VALUES (?, randomblob(?))", (number, size_bytes))
        at = datetime.now(UTC)
        time.sleep(0.01)  # the next entry must have a later time
        return at

    def wait_until_saved(self) -> None:
        index = self.store.node.status().last_applied
        wait_until("it is saved", lambda: any(feed.index >= index for feed in self.store.node.status().feeds))

    def add_saved(self, number: int) -> datetime:
        at = self.add(number)
        self.wait_until_saved()
        return at

    def export(self, at: datetime | str | None, *options: object) -> list[int]:
        file, when = self.directory / "then.db", ("--at", at) if at else ()
        run("db", "export", file, "--force", *when, *(options or ("--backup", self.bucket)))
        with closing(sqlite3.connect(file)) as then:
            assert then.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            return [number for (number,) in then.execute("SELECT number FROM numbers")]
