"""The kinds of log stores, for every command that takes or finds one: the included stores, and those of plugins."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

import click

from geraft.admin.command import Failed, explain_state_errors, make_app
from geraft.errors import StorageError
from geraft.plugins import STORES, find, names
from geraft.storage.peeking import LOG_NAMES

if TYPE_CHECKING:
    from geraft.core.snapshots import Snapshot
    from geraft.storage.base import RaftStorage, StoredState

STORAGES = [*LOG_NAMES, "memory"]


class StorageParam(click.Choice):  # type: ignore[type-arg]  # It is not generic in click 8.1.
    """One of the included kinds of store, or a store that a plugin provides."""

    def __init__(self, included: Sequence[str] = STORAGES) -> None:
        super().__init__(included)

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> str:
        if value not in STORAGES and value in names(STORES):
            return str(value)
        return str(super().convert(value, parameter, context))


def log_name(kind: str) -> str:
    """Return the name of a log in a data directory. kind: a value of the option --storage."""
    return LOG_NAMES.get(kind, f"log.{kind}")


def logs_in(directory: Path) -> dict[str, Path]:
    """Return the paths of the logs in a data directory, by kind.

    If the directory has no log of a known kind, the result has those of plugins that are missing or switched off.
    """
    from geraft.storage.node_files import kinds_of_other_logs

    paths = {kind: directory / log_name(kind) for kind in (*LOG_NAMES, *names(STORES))}
    known = {kind: path for kind, path in paths.items() if path.exists() or path.is_symlink()}
    return known or {kind: directory / log_name(kind) for kind in kinds_of_other_logs(directory)}


def make_store(kind: str, path: Path, sync: str = "full") -> RaftStorage:
    """Return the unopened store. Raises Failed, and ConfigError if its plugin can't be loaded."""
    import geraft.storage

    if kind == "sqlite":
        return geraft.storage.SqliteStorage(path, synchronous=cast('Literal["FULL", "NORMAL", "OFF"]', sync.upper()))
    if kind in LOG_NAMES:
        return geraft.storage.RocksdbStorage(path) if kind == "rocksdb" else geraft.storage.FileStorage(path)
    make = find(STORES, kind)
    if make is None:
        raise Failed(f"{path} is a log of the store plugin {kind}, which is not installed or is switched off")
    made: RaftStorage = make(path)
    return made


def store_for_node(kind: str, data_dir: Path, sync: str) -> RaftStorage:
    """Return the unopened store of a node that is to run in the directory. Raises UsageError if the directory holds a
    log of another kind, and the errors of make_store."""
    from geraft.files import make_directory

    for other, path in logs_in(data_dir).items():
        if other != kind and path.exists():
            is_known = other in LOG_NAMES or other in names(STORES)
            advice = "pass that option" if is_known else f"install the plugin of {path.name}, and pass that option"
            raise click.UsageError(
                f"{data_dir} holds a log of --storage {other}: {advice}, because with a new store the node would lose"
                " its vote and entries"
            )
    if sync != "full" and kind != "sqlite":
        raise click.UsageError(f"--sync {sync} is for --storage sqlite: {kind} syncs every write")
    if kind not in LOG_NAMES:
        make_directory(data_dir)  # the included stores do this as they are opened
    return make_store(kind, data_dir / log_name(kind), sync)


def find_store(place: Path) -> tuple[str, RaftStorage]:
    """Return the kind of the log store at the path, and the unopened store.

    place: a data directory, or the store itself. Nothing is created. Raises Failed if there is no store.
    """
    in_directory = logs_in(place) if place.is_dir() else {}
    for named, path in in_directory.items():
        if kind := _kind_by_content(path) if named in LOG_NAMES else named:
            return kind, make_store(kind, path)
    by_name = [kind for kind in names(STORES) if kind not in LOG_NAMES and log_name(kind) == place.name]
    if kind := by_name[0] if by_name else _kind_by_content(place):
        return kind, make_store(kind, place)
    raise Failed(f"{place} holds no log store: give the data directory of a node, or the store itself")


def _kind_by_content(path: Path) -> str:
    """Return the kind of the included store at the path, whatever its name; "" if there is none."""
    from geraft.storage.segment import FILE_NAME

    if path.is_file():
        return "sqlite"
    files = {file.name for file in path.iterdir()} if path.is_dir() else set()
    if "CURRENT" in files:
        return "rocksdb"
    return "file" if any(map(FILE_NAME.fullmatch, files)) else ""


@contextmanager
def open_log_store(place: Path) -> Iterator[tuple[RaftStorage, StoredState]]:
    """Open the store at a path. Raises Failed if there is none, and StorageError."""
    _, storage = find_store(place)
    state = storage.open()
    try:
        yield storage, state
    finally:
        storage.close()


def open_snapshot_of_node(directory: str, record: Snapshot, factory: Callable[[], Any] | None) -> Iterator[bytes]:
    """Return a snapshot of a stopped node in chunks. Raises Failed and StorageError.

    A RaftApp chooses the format and the place of its snapshots. So unless a FileRepository in the directory has the
    recorded bytes, a new app of the factory reads them. A DiskRaftApp would have to open the node's state for that.
    """
    from geraft.app import DiskRaftApp, RaftApp
    from geraft.pages.snapshots.references import open_stored_snapshot
    from geraft.runtime.snapshots.snapshot_catalogue import measure

    def is_in_repository() -> bool:
        with suppress(StorageError):
            return measure(open_stored_snapshot(directory, record.index)) == (record.size_bytes, record.checksum)
        return False

    app = None if factory is None or is_in_repository() else make_app(factory)
    if not isinstance(app, RaftApp) or isinstance(app, DiskRaftApp):
        yield from open_stored_snapshot(directory, record.index)
        return
    app.keep_beside(directory)
    with explain_state_errors(directory):
        yield from app.open_snapshot(record.index)
