"""The paths in a node's data directory that only the node may write."""

from __future__ import annotations

import os
import re
from pathlib import Path

from geraft.storage.base import LOG_NAMES

STORE_SUFFIXES = (".lock", ".identity", ".joining", ".learner", ".deferred", ".superseded", ".spared", "-wal", "-shm")
"""Suffixes that are added to the path of a log to name the other files of its store."""
TRANSIENT_SUFFIXES = ("-journal", ".sock", ".lease", ".lease.sock", ".clock", ".commit", ".processes", ".addresses")
"""Suffixes of further files beside a log, which hold none of its data."""
RESTORING = ".restoring"
"""Subdirectory of a data directory that exists from the first step of a restore until the log is in place."""

SUFFIXES = "|".join(map(re.escape, STORE_SUFFIXES + TRANSIENT_SUFFIXES))
LOGS = "|".join(map(re.escape, LOG_NAMES.values()))
NODE_FILE = re.compile(
    rf"(?:{LOGS})(?:{SUFFIXES})?(?:/.+)?"
    r"|snapshots/snapshot-\d+|databases/.+\.(?:pages|data)(?:-\w+)?|data\.db(?:-wal|-shm|-journal)?"
)
"""Paths relative to a data directory."""


def check_no_node_file(path: str | os.PathLike[str]) -> None:
    """Raise FileExistsError if an output file at this path would replace a file of a node, or be mistaken for one."""
    for target in (Path(os.path.abspath(path)), Path(os.path.realpath(path))):  # a link may lead in or out
        for directory in target.parents:
            if NODE_FILE.fullmatch(target.relative_to(directory).as_posix()) and _is_data_directory(directory):
                raise FileExistsError(f"{os.fspath(path)} belongs to the node of {directory}: choose another name")


def _is_data_directory(directory: Path) -> bool:
    """Return whether the directory has a log together with the log's lock or identity file.

    A file named "log" is not enough, because other programs use that name too.
    """
    suffixes = ".lock", "/lock", ".identity"
    return any(os.path.isfile(directory / f"{name}{suffix}") for name in LOG_NAMES.values() for suffix in suffixes)
