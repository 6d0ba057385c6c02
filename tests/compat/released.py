"""Runs Python with the sources of a release, which the fixture `export` returns."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

Export = Callable[..., Path]


def environment_of(source: Path) -> dict[str, str]:
    own = {name: value for name, value in os.environ.items() if not name.startswith("GERAFT_")}
    return {**own, "PYTHONPATH": str(source), "PYTHONSAFEPATH": "1", "GERAFT_PLUGINS_OFF": "all"}


def run(source: Path, *arguments: str | Path, input: bytes = b"") -> bytes:
    """Run Python with the geraft of these sources, and return its output."""
    done = subprocess.run(
        [sys.executable, *arguments],
        env=environment_of(source),
        input=input,
        capture_output=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()[-3000:]
    return done.stdout
