"""The sources of released commits, from the history of the repository."""

from __future__ import annotations

import subprocess
import tarfile
from collections.abc import Callable
from functools import cache
from io import BytesIO
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent.parent


@pytest.fixture(scope="session")
def export(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Path]:
    """Return a function that takes a commit and paths in it, and returns a directory with these files."""

    @cache
    def export(commit: str, *paths: str) -> Path:
        archive = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, capture_output=True, check=False)
        if archive.returncode:
            pytest.skip(f"needs the history of the repository: {archive.stderr.decode().strip()}")
        directory = tmp_path_factory.mktemp(commit)
        with tarfile.open(fileobj=BytesIO(archive.stdout)) as opened:
            opened.extractall(directory)
        return directory

    return export
