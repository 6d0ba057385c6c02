"""Copying a database through a temporary file, which both APSW's SQLite and that of `sqlite3` can read."""

from __future__ import annotations

from contextlib import closing

import apsw


def _copy(source: apsw.Connection, name: str, target: apsw.Connection) -> None:
    with target.backup("main", source, name) as backup:
        backup.step()


def copy_to_file(source: apsw.Connection, name: str, path: str) -> None:
    """Copy the schema `name` of the source to a temporary file."""
    with closing(apsw.Connection(path)) as target:
        target.pragma("synchronous", "OFF")
        _copy(source, name, target)


def copy_from_file(path: str, target: apsw.Connection) -> int:
    """Replace the main database of the target with the file. Return the number of pages."""
    with closing(apsw.Connection(path)) as source:
        _copy(source, "main", target)
        return int(source.pragma("page_count"))
