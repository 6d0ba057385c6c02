"""The data directory that `geraft restore` fills: what it may hold before, and how the new files get into it.

The subdirectory RESTORING exists from the first step of a restore until the log is in place, and holds the new files
meanwhile. A restore deletes files only within it. Whatever else is in the way causes a refusal, or is set aside.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import click

from geraft.admin.command import Failed
from geraft.cli.log_stores import logs_in
from geraft.errors import StorageLocked
from geraft.files import DIRECTORY_MODE, make_directory, pass_on, sync
from geraft.storage.node_files import RESTORING, hide_from_git
from geraft.storage.ownership import keep_owner
from geraft.storage.set_aside import LOG_SUFFIXES, SET_ASIDE, STATE_NAMES
from geraft.storage.store_lock import lock_directory


def find_log(data_dir: Path) -> Path | None:
    return next(iter(logs_in(data_dir).values()), None)


def find_state(data_dir: Path) -> Path | None:
    """Return snapshots or databases in the directory, unless an interrupted restore may have left them."""
    return None if (data_dir / RESTORING).exists() else next(iter(_existing(data_dir, STATE_NAMES)), None)


def check_unused(data_dir: Path) -> None:
    """Raise Failed if the directory holds a node, or the rest of one."""
    if log := find_log(data_dir):
        raise Failed(
            f"{log} exists: restore does not overwrite the state of a node. Stop the node, and move its directory away."
            " Do that also after an interrupted restore, as a node may have started there without the data"
        )
    if state := find_state(data_dir):
        raise Failed(
            f"{state} exists: restore does not overwrite the state of a node. Its log is missing: put the log back,"
            " or restore into another directory"
        )


@contextmanager
def restoring(data_dir: Path, log_name: str) -> Iterator[Path]:
    """Yield an empty directory, and move its files into data_dir after the block. Raises Failed and OSError.

    An error in the block leaves data_dir as it was. An interruption leaves RESTORING, and the restore can be repeated.
    """
    temporary = data_dir / RESTORING
    was_cut_short = temporary.exists()
    new_directories = [one for one in (data_dir, *data_dir.parents) if not one.exists()]
    make_directory(data_dir)
    keep_owner(str(data_dir / log_name))
    temporary.mkdir(DIRECTORY_MODE, exist_ok=True)
    pass_on(temporary)
    sync(data_dir)
    with ExitStack() as stack:
        try:
            stack.callback(lock_directory(str(temporary)).release)
        except StorageLocked:
            raise Failed(f"another restore into {data_dir} is running: wait for its end") from None
        _clear(temporary)
        try:
            yield temporary
            check_unused(data_dir)  # A node may have started meanwhile.
        except BaseException as error:
            with suppress(OSError):
                _clear(temporary)
                if isinstance(error, Exception) and not was_cut_short:
                    temporary.rmdir()
                    for directory in new_directories:
                        directory.rmdir()
            raise
        _move_in(temporary, data_dir, log_name)
    hide_from_git(data_dir)


def _move_in(temporary: Path, data_dir: Path, log_name: str) -> None:
    """Move the files one by one, as data_dir may be the root of a volume. Only the log, which is last, makes a node."""
    lock_name = f"{log_name}.lock"
    if (data_dir / lock_name).exists():  # Other processes may wait for this very file.
        (temporary / lock_name).unlink(missing_ok=True)
    names = [made.name for made in temporary.iterdir() if made.name != log_name]
    beside_log = [log_name + suffix for suffix in LOG_SUFFIXES if suffix]  # SQLite would apply an old WAL.
    _set_aside(data_dir, _existing(data_dir, {*names, *STATE_NAMES, *beside_log}))
    for name in names:
        (temporary / name).rename(data_dir / name)
    sync(data_dir)
    (temporary / log_name).rename(data_dir / log_name)
    sync(data_dir)
    temporary.rmdir()
    sync(data_dir)


def _set_aside(data_dir: Path, paths: list[Path]) -> None:
    """Keep the files. RESTORING is no proof that a restore wrote them, as a node may have run here since."""
    if not paths:
        return
    make_directory(data_dir / SET_ASIDE)
    kept = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%dT%H%M%SZ-", time.gmtime()), dir=data_dir / SET_ASIDE))
    pass_on(kept)
    sync(kept.parent)
    for path in paths:
        path.rename(kept / path.name)
    sync(kept)
    click.echo(f"geraft: the earlier files of {data_dir} are kept in {kept}", err=True)


def _existing(directory: Path, names: Iterable[str]) -> list[Path]:
    return [directory / name for name in names if os.path.lexists(directory / name)]


def _clear(directory: Path) -> None:
    for path in list(directory.iterdir()):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
