"""The paths in a node's data directory that only the node may write."""

from __future__ import annotations

import os
import re
from pathlib import Path

from geraft.storage.base import LOG_NAMES

LOGS = "|".join(map(re.escape, LOG_NAMES.values()))
NODE_FILE = re.compile(
    rf"(?:{LOGS})(?:-wal|-shm|-journal|\.lock|\.identity|\.joining|\.sock|\.processes)?(?:/.+)?"
    r"|snapshots/snapshot-\d+|databases/.+\.pages(?:-\w+)?"
)
"""Paths relative to a data directory."""


def check_no_node_file(path: str | os.PathLike[str]) -> None:
    """Raise FileExistsError if the output of a command would replace a file of a node, or be taken for one."""
    real = Path(os.path.realpath(path))
    for directory in real.parents:
        if NODE_FILE.fullmatch(real.relative_to(directory).as_posix()) and _is_data_directory(directory):
            raise FileExistsError(f"{os.fspath(path)} belongs to the node of {directory}: choose another name")


def _is_data_directory(directory: Path) -> bool:
    has_log = any(os.path.exists(directory / name) for name in LOG_NAMES.values())
    return has_log and os.path.isdir(directory / "snapshots")
