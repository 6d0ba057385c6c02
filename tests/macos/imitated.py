"""Runs programs on the imitation of macOS, which imitation/sitecustomize.py describes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
IMITATION = str(Path(__file__).with_name("imitation"))


def run_python(*arguments: object, processes: Path | None = None, timeout_seconds: float = 270.0) -> str:
    """Run a program to its end, and return what it has printed. Fails if its exit status is not 0.

    processes: a file that gets a line for each process that imitates macOS and has imported geraft.
    """
    path = [IMITATION, str(ROOT), os.environ.get("PYTHONPATH", "")]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, path))}
    if processes is not None:
        environment["IMITATIONS"] = str(processes)
    done = subprocess.run(
        [sys.executable, *map(str, arguments)],
        env=environment,
        capture_output=True,
        text=True,
        timeout=timeout_seconds,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout[-6000:]}\n{done.stderr[-3000:]}"
    return done.stdout
