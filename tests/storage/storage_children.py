"""Child processes for tests of stores: they hold a lock, are killed, or run out of disk space."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from geraft.testing.fork_server import run_script

HERE = Path(__file__).parent

PRELUDE = """
import os, resource, signal, sqlite3, sys, time
import sqlite_utils
from geraft.core.entries import Ballot
from geraft.errors import *
from geraft.storage import FileStorage, Identity, RocksdbStorage, SqliteStorage
from storage_batches import UNLIMITED, commands, entry_ids
"""

FILL = """
def fill(storage, last_index):
    "Write until the disk refuses; the index of the last entry that it took."
    try:
        while True:
            storage.write(Ballot(last_index + 1), [commands(1, last_index + 1, last_index + 3, command_bytes=2000)])
            last_index += 3
    except StorageFailed as error:
        assert sys.argv[1] in str(error) and "then open the store again" in str(error), error
    return last_index

def check_refused_and_readable(storage, last_index, what_fails="writing"):
    for use in (lambda: storage.write(Ballot(1000000), []), lambda: storage.compact(1, 1)):
        try:
            use()
        except StorageFailed as error:
            assert "accepts no more writes" in str(error) and what_fails + " failed" in str(error), error
        else:
            sys.exit("a write was taken after one had failed")
    assert entry_ids(storage.read(1, last_index + 99, UNLIMITED)) == [(1, index) for index in range(1, last_index + 1)]

def check_whole(state, last_index):
    # The write that failed may have reached the disk whole, or not at all.
    assert (state.ballot.term, state.last_entry.index) in (
        (last_index - 2, last_index), (last_index + 1, last_index + 3)), (state, last_index)
    return state.last_entry.index
"""
"""Code for a store on a disk that fills up, or with a file size limit. Its path is the first argument."""


def start(code: str, *arguments: object) -> subprocess.Popen[str]:
    """Start a child that runs the code after PRELUDE, with pipes as input and output."""
    return subprocess.Popen(
        [sys.executable, "-c", PRELUDE + code, *map(str, arguments)],
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(HERE.parents[1]), str(HERE)])},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def run(code: str, *arguments: object) -> str:
    """Return the child's output. Fails unless it ends with exit code 0."""
    done = run_script(PRELUDE + code, [*map(str, arguments)], python_path=[HERE.parents[1], HERE])
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
