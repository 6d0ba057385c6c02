"""A copy of the files that belong to this tree, for tests that build packages: building leaves files behind."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CONFTEST_PATH = os.pathsep.join([str(ROOT / "tests"), str(ROOT / "tests" / "helpers")])
"""The PYTHONPATH with which another process can import tests/conftest.py."""
DIRECTORIES = ("benchmarks", "deploy", "docs", "examples", "geraft", "plugins", "proto", "tests", "tools")
FILES = (
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "LICENSE",
    "MANIFEST.in",
    "Makefile",
    "README.md",
    "SECURITY.md",
)
SETTINGS = ("pyproject.toml", "setup.cfg", "setup.py")
LEFT_BY_TOOLS = ("__pycache__", "*.pyc", "*.egg-info", "found", "data", ".*")


def copy_tree(target: Path) -> None:
    """Copy the tree as it stands into a directory, which may exist."""
    for name in DIRECTORIES:
        shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns(*LEFT_BY_TOOLS))
    for name in (*FILES, *SETTINGS):
        shutil.copy(ROOT / name, target)
