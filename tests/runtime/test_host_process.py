"""geraft keeps the C signal handlers of its host process, and fits into a limit of address space."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from geraft.testing.ports import free_addresses

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]  # each test starts an interpreter

needs_glibc = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has these arenas")

OPEN = """
import sys, geraft
from geraft.structures import Structures
store = geraft.open("n1", Structures, id="n1", members={"n1": sys.argv[1]})
"""
C_HANDLERS = """
import ctypes, signal
libc = ctypes.CDLL(None)
for number in (signal.SIGINT, signal.SIGTERM):
    libc.signal(number, libc._exit)  # the exit status is then the number of the signal
"""
WORK = """
from geraft.structures import Worker
Worker([store.queue("jobs")], print).run(until_empty=True)
"""
WRITE = """
for _ in range(20):
    store.dict("notes")["text"] = bytes(1_000_000)
"""
COUNT_ARENAS = """
import ctypes
ctypes.CDLL(None).malloc_stats()
"""


def run(directory: Path, code: str, limit_kib: str = "unlimited", **variables: str) -> subprocess.CompletedProcess[str]:
    """Run the code in an interpreter that inherits the limit of address space."""
    environment = {name: value for name, value in os.environ.items() if name != "MALLOC_ARENA_MAX"} | variables
    command = ["sh", "-c", f'ulimit -v {limit_kib}; exec "$@"', "sh", sys.executable, "-c", code, *free_addresses(1)]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("code", "number"), [("import geraft; geraft.Config", 2), (OPEN + WORK, 15)], ids=["lazy-import", "queue-worker"]
)
def test_c_handler_of_the_host_stays_in_effect(tmp_path: Path, code: str, number: int) -> None:
    done = run(tmp_path, f"{C_HANDLERS}\n{code}\nsignal.raise_signal({number})")
    assert done.returncode == number, done.stderr


@needs_glibc
def test_node_runs_under_an_inherited_limit_of_512_mib(tmp_path: Path) -> None:
    done = run(tmp_path, OPEN + WRITE + "room = bytes(100_000_000)" + COUNT_ARENAS, str(512 * 1024))
    assert (done.returncode, done.stderr.count("Arena ")) == (0, 1), done.stderr


@needs_glibc
@pytest.mark.parametrize(
    ("limit_kib", "variables"), [("unlimited", {}), (str(1024 * 1024), {"MALLOC_ARENA_MAX": "2"})], ids=["none", "own"]
)
def test_arenas_are_unchanged_without_a_limit_or_with_a_setting_of_the_user(
    tmp_path: Path, limit_kib: str, variables: dict[str, str]
) -> None:
    done = run(tmp_path, OPEN + COUNT_ARENAS, limit_kib, **variables)
    assert done.stderr.count("Arena ") > 1, done.stderr
