"""Keeps a store usable for its owner while a process of another user, such as root, has it open.

A store belongs to the user who owns its log. A new store belongs to the user who creates it. But if root creates it, it
belongs to the owner of the directory.

When root creates a file, the file is given to the owner of the store. A user other than root may also have write access
to the log, for example through fsGroup in Kubernetes. Files that this user creates get the group and the permissions of
the log.

geraft does not follow a symbolic link that replaces the lock file, log.db.identity or log.db.processes. This protection
does not cover the files that SQLite and RocksDB open themselves. The snapshot directory may be a link.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator

from geraft.errors import StorageFailed
from geraft.files import create_files_for, give_to_owner, why_denied
from geraft.storage.node_files import STORE_SUFFIXES

SNAPSHOT_FILE = re.compile(r"(snapshot|outcomes)-\d+")


def other_owner(path: str) -> os.stat_result | None:
    """Return the os.stat result of the store at path, or of its directory, if another user owns it.

    Returns None if the current user or root is the owner.
    """
    user = os.geteuid()
    try:
        is_made = os.path.isfile(path) or (os.path.isdir(path) and bool(os.listdir(path)))
        if not is_made and user != 0:
            return None
        owner = os.stat(path if os.path.exists(path) else os.path.dirname(path))
    except OSError:
        return None
    return None if owner.st_uid in (0, user) else owner


def keep_owner(path: str, snapshots_directory: str = "") -> os.stat_result | None:
    """Make the files that this process creates beside the store usable for its owner. Returns other_owner(path)."""
    owner = other_owner(path)
    create_files_for(owner, os.path.dirname(path))
    with contextlib.suppress(OSError):
        if owner is None or os.stat(snapshots_directory).st_uid == owner.st_uid:
            create_files_for(owner, snapshots_directory or os.path.dirname(path))
    return owner


def return_files_to_owner(owner: os.stat_result | None, path: str, snapshots_path: str) -> None:
    """Make the files that the current user owns in the store usable for the store's owner.

    Libraries create such files without regard to the owner, and an old data directory may hold them.
    """
    if owner is not None:
        for file, directory in _files_of(path, snapshots_path):
            give_to_owner(owner, file if directory is None else os.path.basename(file), directory)


def check_usable(path: str, snapshots_directory: str) -> None:
    """Raise StorageFailed if this process can't use a file of the store because it belongs to another user."""
    directory = os.path.dirname(path)
    needs = [(directory, os.X_OK)]
    for file, _ in _files_of(path, snapshots_directory):
        needs.append((file, os.R_OK if os.path.dirname(file) == snapshots_directory else os.R_OK | os.W_OK))
    for file, access in needs:
        if reason := why_denied(file, access):
            raise StorageFailed(reason, path=file)


def _files_of(path: str, snapshots_directory: str) -> Iterator[tuple[str, int | None]]:
    """Yield a pair for each file and directory that a store may have: its path, and an open descriptor of its parent
    directory or None.

    Does not follow symbolic links, because the store's owner could point them to files of root.
    """
    for suffix in ("", *STORE_SUFFIXES):
        yield path + suffix, None
    yield snapshots_directory, None
    for top in (path, snapshots_directory):
        if os.path.isdir(top):  # SQLite loses its locks when the process opens and closes its file
            with contextlib.suppress(OSError):
                for parent, _, names, descriptor in os.fwalk(top):
                    for name in names:
                        if top == path or SNAPSHOT_FILE.fullmatch(name):
                            yield os.path.join(parent, name), descriptor
