"""DatabaseUser: a node or a worker with databases, in the process of a test or in one of another release.

As a program, this module reads calls of a DatabaseUser from stdin, and writes their results to stdout.
"""

from __future__ import annotations

import pickle
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import geraft
import geraft.db
from geraft.errors import GeraftError
from geraft.storage.lease_file import LeaseFileReader
from geraft.structures import Structures


class DatabaseUser:
    """Uses only names that 0.8.0 has. Its connections stay open until close()."""

    def __init__(self) -> None:
        self.store: Any = None
        self._stack = ExitStack()
        self._connections: dict[tuple[str, str], Any] = {}
        self._lease_readers: dict[str, Any] = {}

    def open(self, directory: Path, settings: dict[str, Any], **options: Any) -> None:
        """Open the directory of a node. settings: the arguments of Config. options: those of geraft.open."""
        opened = geraft.open(directory, Structures, id=directory.name, config=geraft.Config(**settings), **options)
        self.store = self._stack.enter_context(opened)

    def failure(self) -> str:
        """Return the error with which the node fails to report its status; "" while it runs."""
        try:
            self.store.node.status()
        except GeraftError as error:
            return str(error)
        return ""

    def close(self) -> None:
        self._stack.close()

    def execute(self, sql: str, name: str = "default", consistency: str = "linearizable") -> Any:
        """Return the rows of a statement, or its error as text."""
        key = name, consistency
        if key not in self._connections:
            connection = geraft.db.connect(self.store, name, isolation_level=None, consistency=consistency)
            self._connections[key] = self._stack.enter_context(closing(connection))
        try:
            return self._connections[key].execute(sql).fetchall()
        except sqlite3.Error as error:
            return f"{type(error).__name__}: {error}"

    def has_lease(self, path: str) -> bool:
        """Return whether the lease file shows this process a lease."""
        return self._lease_readers.setdefault(path, LeaseFileReader(path)).read() is not None

    def prolong_leases(self) -> None:
        """Make read leases last an hour, and outlive their node as after kill -9."""
        self._stack.enter_context(patch("geraft.core.read_leases.WAIT_SECONDS", 3600.0))
        self._stack.enter_context(patch("geraft.runtime.reads.lease_publisher.LeasePublisher.withdraw"))

    def take_snapshot(self) -> int:
        return int(self.store.node.take_snapshot())

    def status(self, field: str) -> Any:
        return getattr(self.store.node.status(), field)

    def version(self) -> str:
        return geraft.__version__


class ReleasedUser:
    """Has the methods of a DatabaseUser that runs in another process. An exception there raises AssertionError."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process: Any = process

    def __getattr__(self, method: str) -> Any:
        return partial(self._call, method)

    def _call(self, method: str, *arguments: Any, **options: Any) -> Any:
        pickle.dump((method, arguments, options), self._process.stdin)
        self._process.stdin.flush()
        result, error = pickle.load(self._process.stdout)
        assert not error, error
        return result


@contextmanager
def released_user(environment: dict[str, str]) -> Iterator[ReleasedUser]:
    """Start a process with the geraft that the environment selects, and kill it at the end of the block."""
    command = [sys.executable, __file__]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield ReleasedUser(process)
        finally:
            process.kill()


def main() -> None:
    user = DatabaseUser()
    while sys.stdin.buffer.peek():
        method, arguments, options = pickle.load(sys.stdin.buffer)
        try:
            answer = getattr(user, method)(*arguments, **options), ""
        except Exception as error:
            answer = None, f"{type(error).__name__}: {error}"
        pickle.dump(answer, sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
