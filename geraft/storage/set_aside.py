"""Keeps files that a node can't use in `set-aside/TIME`: a whole outdated store, or the files of another log.

When a whole store is moved, its directory stays, as it may be the root of a volume, and as other processes wait for the
lock in it. The move takes several renames. So the process that holds the store first marks it, and the next process
that starts the node makes or completes the move.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterable, Iterator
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
LOG_SUFFIXES = (
    "",
    "-wal",
    "-shm",
    "-journal",
    ".identity",
    ".app",
    ".defaults",
    ".joining",
    ".learner",
    ".deferred",
    ".superseded",
    ".diverged",
    ".commit",
    ".replies",
    ".spared",
)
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
            kept = _unused_place(moving.parent)
            moving.rename(kept)
            sync(kept.parent)
    finally:
        lock.release()
    log.warning("the outdated store is kept in %s. Delete it once you are sure that you need none of its data", kept)


def keep_copies(paths: Iterable[str], store_path: str) -> None:
    """Give each file a second name below SET_ASIDE, so that the node may use or delete the first. Raises StorageFailed.

    paths: files that no node changes in place.
    store_path: the path of the log; "" if it has none. Files of directories beside the log are kept beside the log too.
    All others are kept within their own directory, which may be on another disk.
    """
    places: dict[Path, Path] = {}
    for path in map(Path, paths):
        try:
            home = _home_of(path, store_path)
            name = path.relative_to(home)
            earlier = [place / name for place in (home / SET_ASIDE).glob("*")]
            if not any(copy.exists() and copy.samefile(path) for copy in earlier):  # a failing start may be repeated
                _link_or_copy(path, places.setdefault(home, _unused_place(home / SET_ASIDE)) / name)
        except OSError as error:
            message = f"{path} may belong to another log, but can't be set aside: {error}"
            raise StorageFailed(message, path=str(path)) from error
    for place in places.values():
        log.warning(
            "files that may belong to another log are kept in %s. Delete them once you are sure that you need none of"
            " their data",
            place,
        )


def _home_of(path: Path, store_path: str) -> Path:
    """Return the directory whose subdirectory SET_ASIDE receives the file."""
    directory = Path(store_path).parent
    is_beside = bool(store_path) and path.parent.parent == directory and path.stat().st_dev == directory.stat().st_dev
    return directory if is_beside else path.parent


def _link_or_copy(path: Path, target: Path) -> None:
    make_directory(target.parent)
    try:
        os.link(path, target)
    except OSError:  # some file systems have no hard links
        try:
            shutil.copy(path, target)
        except OSError:
            target.unlink(missing_ok=True)
            raise
    sync(target)
    sync(target.parent)


def _unused_place(directory: Path) -> Path:
    place = directory / time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    while place.exists():
        place = place.with_name(f"{place.name}+")
    return place


def _moving(store_path: str) -> Path:
    return Path(store_path).parent / SET_ASIDE / MOVING


@contextmanager
def _errors(store_path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StorageFailed(f"{store_path} is outdated, but can't be set aside: {error}", path=store_path) from error
