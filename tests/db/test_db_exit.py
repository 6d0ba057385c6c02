"""A process may end while a connection is open."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

pytest.importorskip("apsw", reason="make .venv/dev installs it")

PROGRAM = """
import sys
import apsw
from geraft.db.vfs import VFS_NAME, DatabaseFile

file = DatabaseFile(sys.argv[1], "default", owner=sys)
# The last collection frees this cycle. It holds modules, as the objects of a large framework do.
sys.cycle = [apsw.Connection(file.path, vfs=VFS_NAME)]
modules = [module for name, module in sys.modules.items() if name.startswith(("geraft", "__main__"))]
sys.cycle += [sys.cycle, [*modules, apsw]]
"""


def test_connection_that_outlives_the_modules_is_closed_without_a_crash(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, tmp_path], capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
