"""Finds the log store of a directory and the id of its node, without loading the code of the stores."""

from __future__ import annotations

import os
from contextlib import closing
from urllib.parse import quote

LOG_NAMES = {"sqlite": "log.db", "file": "log", "rocksdb": "log.rocksdb"}
"""Name of each kind of log in a node's data directory."""

opened_by_parents: set[str] = set()
"""Paths of the stores that were open when this process was forked. SQLite and RocksDB consider them open here too."""


def peek_node_id(path: str) -> str:
    """Return the id in the SQLite store at this path; "" if it has none or can't be read."""
    import sqlite3  # the other stores do not need it

    path = os.path.realpath(path)
    if path in opened_by_parents:
        return ""
    try:
        with closing(sqlite3.Connection(f"file:{quote(os.fsencode(path))}?mode=ro", uri=True)) as reader:
            return next((str(id) for (id,) in reader.execute("SELECT node_id FROM meta").fetchall()), "")
    except sqlite3.Error:
        return ""
