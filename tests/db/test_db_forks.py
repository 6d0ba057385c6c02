"""A forked child can use SQLite, whichever of its global mutexes another thread has held at the fork."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from geraft.testing.cluster import free_addresses

pytestmark = [pytest.mark.slow, pytest.mark.interpreter, pytest.mark.linux]

FORK_WITH_LOCKED_MUTEXES = """
import os, signal, sqlite3, sys, threading
import geraft, geraft.db
from geraft.common.sqlite_mutexes import all_copies
from geraft.structures import Structures

store = geraft.open(sys.argv[1], Structures, members={"n1": sys.argv[2]})
geraft.db.connect(store).close()
MAIN, MEM, PRNG, PMEM, VFS1 = 2, 3, 5, 7, 11
mutexes = [(copy, copy.find(number)) for copy in all_copies() for number in (MAIN, VFS1, PRNG, PMEM, MEM)]
assert len(all_copies()) == 2
local, locked, forked = threading.local(), threading.Event(), threading.Event()

def hold():
    local.connection = geraft.db.connect(store)  # The child frees it before any hook runs.
    local.connection.execute("SELECT 1").fetchall()
    local.rows = local.connection.execute("WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n) SELECT i FROM n")
    held = dict((mutex, copy) for copy, mutex in mutexes)  # Both modules may use the same copy of SQLite.
    for mutex, copy in held.items():
        while copy.try_to_lock(mutex):
            pass
    locked.set()
    forked.wait()
    for mutex, copy in held.items():
        copy.unlock(mutex)

holder = threading.Thread(target=hold)
holder.start()
locked.wait()
child = os.fork()
if child == 0:
    for connection in (geraft.db.connect(store), sqlite3.connect(sys.argv[1] + "/plain.db")):
        connection.execute("ATTACH ? AS other", [sys.argv[1] + "/other.db"])
        connection.execute("SELECT random(), count(*) FROM sqlite_master").fetchall()
        connection.close()
    os._exit(0)
forked.set()
holder.join()
signal.signal(signal.SIGALRM, lambda *_: os.kill(child, signal.SIGKILL))
signal.alarm(60)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_child_uses_sqlite_although_another_thread_has_held_its_mutexes(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FORK_WITH_LOCKED_MUTEXES, str(tmp_path), *free_addresses(1)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.stdout.strip() == "0", done.stderr
