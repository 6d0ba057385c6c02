"""The names of a node's own files in its data directory. They are used to find these files, and to keep the output file
of a command from replacing one of them.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from fnmatch import fnmatch
from glob import glob
from pathlib import Path

from geraft.files import open_file
from geraft.storage.base import LOG_NAMES, RaftStorage

STORE_SUFFIXES = (
    ".lock",
    ".identity",
    ".app",
    ".defaults",
    ".joining",
    ".learner",
    ".deferred",
    ".superseded",
    ".diverged",
    ".spared",
    "-wal",
    "-shm",
)
"""Suffixes that are added to the path of a log to name the other files of its store."""
TRANSIENT_SUFFIXES = (
    "-journal",
    ".sock",
    ".lease",
    ".lease.sock",
    ".clock",
    ".commit",
    ".replies",
    ".processes",
    ".addresses",
    ".origin",
)
"""Suffixes of further files beside a log, which hold none of its data."""
RESTORING = ".restoring"
"""Subdirectory of a data directory that exists from the first step of a restore until the log is in place."""
GIT_IGNORE = ".gitignore"
OWN_NAMES = (
    *(name + suffix for name in LOG_NAMES.values() for suffix in ("", *STORE_SUFFIXES, *TRANSIENT_SUFFIXES)),
    *("snapshots", "databases", "data.db*", "set-aside", "node.log*", "own-class", "backup-settings", "founded-by-url"),
)
"""Patterns for the entries that geraft creates in a data directory."""

SUFFIXES = "|".join(map(re.escape, STORE_SUFFIXES + TRANSIENT_SUFFIXES))
LOGS = "|".join(map(re.escape, LOG_NAMES.values()))
NODE_FILE = re.compile(
    rf"(?:{LOGS})(?:{SUFFIXES})?(?:/.+)?"
    r"|snapshots/snapshot-\d+|databases/.+\.(?:pages|data)(?:-\w+)?|data\.db(?:-wal|-shm|-journal)?|\.gitignore"
)
"""Paths relative to a data directory."""


def hide_from_git(directory: str | os.PathLike[str]) -> None:
    """Give a data directory a .gitignore, so that git neither commits its files nor deletes them with `clean -d`.

    An existing file stays. A new one ignores everything, or only geraft's files if the user may have others there.
    """
    with suppress(OSError):
        names = [name for name in os.listdir(directory) if not any(fnmatch(name, own) for own in OWN_NAMES)]
        patterns = [f"/{own}" for own in OWN_NAMES] if names or os.path.samefile(directory, ".") else ["*"]
        with open(open_file(os.path.join(directory, GIT_IGNORE), os.O_WRONLY | os.O_CREAT | os.O_EXCL), "w") as file:
            print(*patterns, sep="\n", file=file)


def check_no_node_file(path: str | os.PathLike[str]) -> None:
    """Raise FileExistsError if an output file at this path would replace a file of a node, or be mistaken for one."""
    for target in (Path(os.path.abspath(path)), Path(os.path.realpath(path))):  # a link may lead in or out
        for directory in target.parents:
            if _is_node_file(target.relative_to(directory).as_posix(), directory):
                raise FileExistsError(f"{os.fspath(path)} belongs to the node of {directory}: choose another name")


def _is_node_file(name: str, directory: Path) -> bool:
    """Return whether the directory is that of a node, and the relative path is one that only the node may write."""
    if NODE_FILE.fullmatch(name):
        return _is_data_directory(directory) or bool(kinds_of_other_logs(directory))
    if not name.startswith("log."):
        return False
    logs = (rf"log\.{re.escape(kind)}" for kind in kinds_of_other_logs(directory))
    return any(re.fullmatch(rf"{log}(?:{SUFFIXES}|-snapshots|-databases|-data\.db)?(?:/.+)?", name) for log in logs)


def kinds_of_other_logs(directory: Path) -> list[str]:
    """Return each KIND for which the directory has a log `log.KIND` of a plugin, even if that plugin is missing.

    The files that a node writes beside its log distinguish it from other files with such a name.
    """
    records = [name for suffix in (".app", ".commit") for name in glob(f"log.*{suffix}", root_dir=directory)]
    logs = {name.rpartition(".")[0] for name in records} - {*LOG_NAMES.values()}
    kinds = {name.removeprefix("log.") for name in logs if os.path.exists(directory / name)}
    return sorted(kinds - LOG_NAMES.keys())


def find_snapshots(storage: RaftStorage) -> str:
    """Return the directory in which to look for the snapshots of a stopped node.

    `geraft serve` keeps those of a SimpleRaftApp in `snapshots` also if the log is that of a plugin, whose
    snapshots_path is named after the log.
    """
    directory, name = os.path.split(storage.path)
    usual = os.path.join(directory, "snapshots")
    is_of_plugin = name.startswith("log.") and not _is_data_directory(Path(directory))
    if is_of_plugin and _has_snapshots(usual) and not _has_snapshots(storage.snapshots_path):
        return usual
    return storage.snapshots_path


def _has_snapshots(directory: str) -> bool:
    return bool(glob("snapshot-*", root_dir=directory))


def _is_data_directory(directory: Path) -> bool:
    """Return whether the directory has a log together with the log's lock or identity file.

    A file named "log" is not enough, because other programs use that name too.
    """
    suffixes = ".lock", "/lock", ".identity"
    return any(os.path.isfile(directory / f"{name}{suffix}") for name in LOG_NAMES.values() for suffix in suffixes)
