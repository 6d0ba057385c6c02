"""Moves the files of an outdated store into `set-aside/TIME` in its directory, so that the node can start empty.

The directory itself stays, as it may be the root of a volume, and as other processes wait for the lock in it. The move
takes several renames. So the process that holds the store first marks it, and the next process that starts the node
makes or completes the move.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from geraft.common.logs import Logger
from geraft.errors import StorageFailed
from geraft.files import make_directory, sync
from geraft.storage.base import LOG_NAMES, RaftStorage
from geraft.storage.disk import DiskStorage
from geraft.storage.store_lock import lock_store

log = Logger(__name__)

SET_ASIDE = "set-aside"
MOVING = "moving"
"""The subdirectory of SET_ASIDE that receives the files. While it exists, the store is marked."""
LOG_SUFFIXES = ("", "-wal", "-shm", "-journal", ".identity", ".joining", ".learner")
STATE_NAMES = ("snapshots", "databases", "data.db", "data.db-wal", "data.db-shm", "data.db-journal")


def can_be_set_aside(storage: RaftStorage, snapshots_directory: str) -> bool:
    """Return whether the log and the snapshots are in one data directory, so that the move keeps all of them."""
    if not isinstance(storage, DiskStorage) or Path(storage.path).name not in LOG_NAMES.values():
        return False
    return bool(snapshots_directory) and Path(snapshots_directory).resolve() == Path(storage.snapshots_path).resolve()


def mark_as_outdated(store_path: str) -> None:
    """Mark the store durably. Raises StorageFailed."""
    moving = _moving(store_path)
    with _errors(store_path):
        make_directory(moving)
        sync(moving.parent)


def set_aside_if_marked(storage: RaftStorage) -> None:
    """Move the files of a marked store, which must not be open. Raises StorageLocked and StorageFailed."""
    if not isinstance(storage, DiskStorage) or not (moving := _moving(storage.path)).is_dir():
        return
    lock, log_path = lock_store(storage.lock_path, storage.path), Path(storage.path)
    try:
        with _errors(storage.path):
            if not moving.is_dir():
                return  # another process had the lock before
            directory = log_path.parent
            paths = [directory / name for name in (*(log_path.name + end for end in LOG_SUFFIXES), *STATE_NAMES)]
            if log_path.is_dir():  # it stays, as it shows the kind of the store and may contain the lock
                make_directory(moving / log_path.name)
                paths[:1] = [path for path in log_path.iterdir() if path != Path(storage.lock_path)]
            moves = {path: moving / path.relative_to(directory) for path in paths if os.path.lexists(path)}
            for path, target in moves.items():
                path.rename(target)
            for changed in {directory, moving, *(path.parent for path in (*moves, *moves.values()))}:
                sync(changed)
            kept = moving.with_name(time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()))
            while kept.exists():
                kept = kept.with_name(f"{kept.name}+")
            moving.rename(kept)
            sync(kept.parent)
    finally:
        lock.release()
    log.warning("the outdated store is kept in %s. Delete it once you are sure that you need none of its data", kept)


def _moving(store_path: str) -> Path:
    return Path(store_path).parent / SET_ASIDE / MOVING


@contextmanager
def _errors(store_path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StorageFailed(f"{store_path} is outdated, but can't be set aside: {error}", path=store_path) from error
