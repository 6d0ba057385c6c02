"""SqliteStorage beyond the common suite: SQL tools, the WAL, and errors of the disk."""

from __future__ import annotations

import _thread
import runpy
import shutil
import sqlite3
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import storage_children as children
from storage_batches import UNLIMITED, commands, entry_ids

from geraft import files as files_module
from geraft.core.entries import Ballot, EntryId
from geraft.errors import (
    ConfigError,
    StorageCorrupt,
    StorageError,
    StorageFailed,
    StorageForeign,
    StorageFormatTooNew,
    StorageLocked,
)
from geraft.storage import Identity, SqliteStorage, sqlite_file
from geraft.storage import sqlite as sqlite_store
from geraft.testing.cluster import wait_until
from geraft.testing.storage_suite import membership, snapshot_of

pytestmark = pytest.mark.slow


def written(path: Path, last_index: int = 20) -> SqliteStorage:
    """Return an open store with entries 1 to last_index."""
    storage = SqliteStorage(path)
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1)])
    storage.write(Ballot(1, "n1"), [commands(1, 2, last_index)])
    return storage


def files(directory: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in directory.iterdir() if path.is_file()}


def test_store_loads_in_a_python_built_with_an_older_sqlite(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (name for name in dir(sqlite3) if name in NEWER_CODES):
        monkeypatch.delattr(sqlite3, name)
    loaded = runpy.run_path(sqlite_store.__file__)
    assert loaded["DAMAGE_ERRORS"] == sqlite_store.DAMAGE_ERRORS == {522, 8458}


NEWER_CODES = {
    "SQLITE_CANTOPEN_SYMLINK",
    "SQLITE_CONSTRAINT_DATATYPE",
    "SQLITE_CONSTRAINT_PINNED",
    "SQLITE_CORRUPT_INDEX",
    "SQLITE_IOERR_CORRUPTFS",
    "SQLITE_IOERR_DATA",
    "SQLITE_NOTICE_RBU",
}
"""Names that the module sqlite3 lacks if Python was built with SQLite 3.26."""


# Files --------------------------------------------------------------------------------------------------------------


def test_sql_tools_can_read_the_log(tmp_path: Path) -> None:
    storage = written(tmp_path / "n1.db", 20)
    storage.write(None, [commands(2, 15, 30), commands(2, 31, 31)])
    with sqlite3.connect(tmp_path / "n1.db") as tool:  # while the node is running
        assert tool.execute("SELECT first_index, last_index, term, kind FROM log").fetchall() == [
            (1, 1, 1, 3),
            (2, 14, 1, 2),
            (15, 30, 2, 2),
            (31, 31, 2, 2),
        ]
        assert tool.execute("SELECT cluster_id, node_id, store_id FROM meta").fetchall() == [
            ("cluster", "n1", "store-1")
        ]
        assert tool.execute("SELECT term, voted_for FROM ballot").fetchall() == [(1, "n1")]
        assert tool.execute("SELECT first_index, term FROM terms").fetchall() == [(1, 1), (15, 2)]
        assert tool.execute("SELECT entry_index FROM configurations").fetchall() == [(1,)]
    tool.close()
    storage.close()


def test_missing_directories_are_created_and_any_path_works(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b" / "what? #100% ü.db"
    storage = written(path)
    storage.close()
    assert storage.open().last_entry == EntryId(1, 20)
    assert len(storage.read(1, 20, UNLIMITED)) == 2
    storage.close()
    assert {file.name for file in path.parent.iterdir()} == {path.name + end for end in ("", ".lock", ".identity")}


@pytest.mark.parametrize("path", ["", ":memory:"])
def test_path_must_name_a_file(path: str) -> None:
    with pytest.raises(ConfigError):
        SqliteStorage(path)


def test_synchronous_is_one_of_three(tmp_path: Path) -> None:
    with pytest.raises(ConfigError):
        SqliteStorage(tmp_path / "n1.db", synchronous="EXTRA")  # type: ignore[arg-type]
    for level, number in (("FULL", 2), ("NORMAL", 1), ("OFF", 0)):
        storage = SqliteStorage(tmp_path / f"{level}.db", synchronous=level)  # type: ignore[arg-type]
        storage.open()
        assert storage._writer is not None
        assert storage._writer.execute("PRAGMA synchronous").fetchone() == (number,)
        storage.close()


@pytest.mark.slow
def test_file_shrinks_after_a_long_log_is_cut_to_its_usual_size(tmp_path: Path) -> None:
    storage = written(tmp_path / "n1.db", 2)
    for index in range(3, 103):
        storage.write(None, [commands(1, index, index, command_bytes=1_000_000)])
    storage.record_snapshot(snapshot_of(1, 82))
    assert storage.compact(82, UNLIMITED).index == 82
    storage.close()
    assert 20_000_000 < (tmp_path / "n1.db").stat().st_size < 25_000_000


def test_checkpoint_moves_the_wal_into_the_file_and_restarts_it(tmp_path: Path) -> None:
    storage = written(tmp_path / "n1.db", 2)
    for index in range(3, 403):  # 40 MB
        storage.write(None, [commands(1, index, index, command_bytes=100_000)])
    assert (tmp_path / "n1.db").stat().st_size > 30_000_000
    assert (tmp_path / "n1.db-wal").stat().st_size < 2 * sqlite_store.WAL_BYTES_MAX
    storage.close()
    assert not (tmp_path / "n1.db-wal").exists()


def test_wal_space_is_allocated_ahead_of_writes(tmp_path: Path) -> None:
    storage = written(tmp_path / "n1.db")
    wal = tmp_path / "n1.db-wal"
    sizes = []
    for index in range(21, 421):
        storage.write(None, [commands(1, index, index)])
        sizes.append(wal.stat().st_size)
    assert len(set(sizes)) < 20
    assert sizes[-1] < sqlite_store.WAL_BYTES_MAX + sqlite_store.AHEAD_BYTES
    storage.close()
    storage = SqliteStorage(tmp_path / "n1.db")
    assert storage.open().last_entry == EntryId(1, 420)
    storage.close()


def test_wal_does_not_grow_with_each_restart_after_an_early_kill(tmp_path: Path) -> None:
    written(tmp_path / "n1.db").close()
    for life in range(2, 42):
        storage = SqliteStorage(tmp_path / "n1.db")
        storage.open()
        for term in range(10):
            storage.write(Ballot(life * 10 + term, "n1"), [])
        left = {name: (tmp_path / name).read_bytes() for name in ("n1.db", "n1.db-wal")}
        storage.close()
        for name, content in left.items():
            (tmp_path / name).write_bytes(content)
    assert len(left["n1.db-wal"]) < sqlite_store.WAL_BYTES_MAX + sqlite_store.AHEAD_BYTES


def test_space_of_the_wal_is_written_page_by_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After one large write, Linux would count all its bytes as changed by each small commit."""
    sizes: list[int] = []
    monkeypatch.setattr(files_module, "write_all", lambda _, pieces, offset: sizes.append(sum(map(len, pieces))))
    (tmp_path / "wal").write_bytes(b"header")
    files_module.lengthen(str(tmp_path / "wal"), 10_000, 10**6)
    assert sizes == [4096, 4096, 1808]


def test_emptied_wal_gets_no_space_before_it_has_a_header(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A crash at that moment would leave a WAL that looks damaged."""
    storage = written(tmp_path / "n1.db")
    with sqlite3.connect(tmp_path / "n1.db") as tool:
        tool.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    tool.close()
    assert (tmp_path / "n1.db-wal").stat().st_size == 0
    (tmp_path / "crashed").mkdir()

    def lengthen_and_crash(*way: Any) -> None:
        files_module.lengthen(*way)
        for name in ("n1.db", "n1.db-wal"):
            shutil.copy(tmp_path / name, tmp_path / "crashed")

    monkeypatch.setattr(sqlite_store, "lengthen", lengthen_and_crash)
    storage._room_bytes = 0
    storage.write(None, [commands(1, 21, 21)])
    storage.close()
    crashed = SqliteStorage(tmp_path / "crashed" / "n1.db")
    assert crashed.open().last_entry == EntryId(1, 20)
    crashed.close()


def test_full_disk_prevents_only_the_allocation_of_wal_space(small_disk: Path) -> None:
    storage = written(small_disk / "n1.db")
    wal = small_disk / "n1.db-wal"
    free_bytes = shutil.disk_usage(small_disk).free
    (small_disk / "ballast").write_bytes(bytes(free_bytes - sqlite_store.AHEAD_BYTES // 2))
    size = wal.stat().st_size
    for index in range(21, 41):
        storage.write(None, [commands(1, index, index)])
    assert size < wal.stat().st_size < size + 25 * (24 + sqlite_store.PAGE_BYTES)
    storage.close()


def test_sql_tool_never_deletes_the_wal_of_an_open_store(tmp_path: Path) -> None:
    """The system drops SQLite's locks when the process closes any descriptor of the file."""
    storage = written(tmp_path / "n1.db", 20)
    copied = files(tmp_path)
    assert len(copied) == 5, "the WAL and its index too"
    with pytest.raises(StorageLocked):
        SqliteStorage(tmp_path / "n1.db").open()
    children.run("sqlite3.connect(sys.argv[1]).execute('SELECT count(*) FROM log').fetchone()", tmp_path / "n1.db")
    storage.write(None, [commands(1, 21, 30)])
    shutil.copytree(tmp_path, tmp_path / "killed")
    storage.close()
    after = SqliteStorage(tmp_path / "killed" / "n1.db")
    assert after.open().last_entry == EntryId(1, 30)
    after.close()


def test_open_does_not_read_the_whole_log(tmp_path: Path) -> None:
    storage = written(tmp_path / "n1.db", 2)
    storage.write(None, [commands(1, index, index, command_bytes=100_000) for index in range(3, 203)])
    storage.close()
    with open(tmp_path / "n1.db", "r+b") as file:  # damages the middle of the log, which open does not read
        file.seek(10_000_000)
        file.write(b"damaged!")
    assert storage.open().last_entry == EntryId(1, 202)
    assert len(storage.read(1, 50, UNLIMITED)) == 50
    with pytest.raises(StorageCorrupt, match=r"n1\.db.*Only if the other voters have"):
        storage.read(1, 202, UNLIMITED)
    storage.close()


# Foreign and incomplete stores --------------------------------------------------------------------------------------


def make_text(path: Path) -> None:
    path.write_text("Dear diary, " * 100)


def make_other_database(path: Path) -> None:
    with sqlite3.connect(path) as other:
        other.execute("CREATE TABLE log (first_index INTEGER)")
    other.close()


def make_newer(path: Path) -> None:
    written(path).close()
    with sqlite3.connect(path) as tool:
        tool.execute("PRAGMA user_version = 99")
    tool.close()


def make_empty(path: Path) -> None:
    path.touch()


def make_orphan_wal(path: Path) -> None:
    storage = written(path)
    wal = path.with_name(path.name + "-wal")
    content = wal.read_bytes()
    storage.close()
    path.unlink()
    wal.write_bytes(content)


def make_headless(path: Path) -> None:
    written(path).close()
    with open(path, "r+b") as file:
        file.write(bytes(4096))


def make_short(path: Path) -> None:
    written(path).close()
    with open(path, "r+b") as file:
        file.truncate(8192)


def make_directory(path: Path) -> None:
    path.mkdir()


def make_without_wal(path: Path) -> None:
    written(path).close()
    with sqlite3.connect(path) as tool:
        tool.execute("PRAGMA journal_mode = DELETE")
    tool.close()


@pytest.mark.parametrize(
    ("make", "error"),
    [
        (make_text, StorageForeign),
        (make_other_database, StorageForeign),
        (make_newer, StorageFormatTooNew),
        (make_empty, StorageCorrupt),
        (make_orphan_wal, StorageCorrupt),
        (make_headless, StorageCorrupt),
        (make_short, StorageCorrupt),
        (make_without_wal, StorageCorrupt),
        (make_directory, StorageFailed),
    ],
)
def test_foreign_or_incomplete_store_is_rejected_and_unchanged(
    tmp_path: Path, make: object, error: type[StorageError]
) -> None:
    path = tmp_path / "n1.db"
    make(path)  # type: ignore[operator]
    before = files(tmp_path)
    for _ in range(2):
        with pytest.raises(error, match=r"n1\.db") as caught:
            SqliteStorage(path).open()
        assert caught.value.path == str(path)
        after = files(tmp_path)
        for name in (path.name + ".lock", path.name + "-shm", path.name + "-wal"):
            if name not in before and not after.get(str(tmp_path / name)):
                after.pop(str(tmp_path / name), None)
        assert {name: after.get(name) for name in before} == before


def test_crash_during_creation_leaves_no_store(tmp_path: Path) -> None:
    (tmp_path / "n1.db.new").write_bytes(b"half a file")
    storage = SqliteStorage(tmp_path / "n1.db")
    assert storage.open().identity is None
    storage.close()
    assert not (tmp_path / "n1.db.new").exists()


def test_native_threads_of_a_monkey_patched_process_read_and_write(tmp_path: Path) -> None:
    children.run(
        """
from gevent import monkey; monkey.patch_all()
import gevent
storage = SqliteStorage(sys.argv[1])
pool = gevent.get_hub().threadpool
pool.apply(storage.open)
pool.apply(storage.write, (None, [commands(1, 1, 50)]))
jobs = [pool.spawn(storage.read, first, 50, UNLIMITED) for first in range(1, 41)]
for index in range(51, 151):
    pool.apply(storage.write, (None, [commands(1, index, index)]))
for first, job in enumerate(jobs, 1):
    assert entry_ids(job.get())[0] == (1, first)
pool.apply(storage.close)
""",
        tmp_path / "n1.db",
    )


# Errors of the disk -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("what_fails", "wal_bytes_max"),
    [("writing", sqlite_store.WAL_BYTES_MAX), ("moving the WAL into the file", 100_000)],
)
def test_file_size_limit_fails_the_write_and_loses_nothing_earlier(
    tmp_path: Path, what_fails: str, wal_bytes_max: int
) -> None:
    children.run(
        children.FILL
        + """
from geraft.storage import sqlite
sqlite.WAL_BYTES_MAX = int(sys.argv[2])
storage = SqliteStorage(sys.argv[1])
storage.open()
last_index = 0
for limit in (300_000, 900_000):
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
    last_index = fill(storage, last_index)
    assert last_index > 3, last_index
    check_refused_and_readable(storage, last_index, sys.argv[3])
    storage.close()
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    last_index = check_whole(storage.open(), last_index)
    assert entry_ids(storage.read(1, last_index, UNLIMITED)) == [(1, index) for index in range(1, last_index + 1)]
    storage.write(Ballot(last_index + 1), [commands(1, last_index + 1, last_index + 3, command_bytes=2000)])
    last_index += 3
storage.close()
""",
        tmp_path / "n1.db",
        wal_bytes_max,
        what_fails,
    )


def test_full_disk_fails_the_write_and_keeps_the_store(small_disk: Path) -> None:
    ballast = small_disk / "ballast"
    ballast.write_bytes(bytes(500_000))
    children.run(
        children.FILL
        + """
storage = SqliteStorage(sys.argv[1])
storage.open()
last_index = fill(storage, 0)
assert last_index > 3
check_refused_and_readable(storage, last_index)
storage.close()
os.unlink(sys.argv[2])
last_index = check_whole(storage.open(), last_index)
assert fill(storage, last_index) > last_index
storage.close()
""",
        small_disk / "n1.db",
        ballast,
    )


def test_full_disk_prevents_a_new_store(small_disk: Path) -> None:
    ballast = small_disk / "ballast"
    ballast.write_bytes(bytes(1024 * 1024 - 8192))
    with pytest.raises(StorageFailed, match="free space"):
        SqliteStorage(small_disk / "n1.db").open()
    assert not (small_disk / "n1.db").exists()
    ballast.unlink()
    written(small_disk / "n1.db").close()


@pytest.fixture
def public_directory() -> Iterator[Path]:
    """A directory that is accessible to other users than the one who runs the tests."""
    directory = Path(tempfile.mkdtemp(prefix="geraft-storage-"))
    directory.chmod(0o755)
    yield directory
    directory.chmod(0o755)
    shutil.rmtree(directory)


@pytest.mark.parametrize("mode", [0o555, 0o777])
def test_unwritable_store_is_rejected_at_open(public_directory: Path, mode: int) -> None:
    written(public_directory / "n1.db").close()
    (public_directory / "n1.db").chmod(0o444)
    (public_directory / "n1.db.lock").chmod(0o666)
    public_directory.chmod(mode)
    before = (public_directory / "n1.db").read_bytes()
    children.run(
        """
if os.geteuid() == 0:
    os.setgid(65534), os.setuid(65534)
try:
    SqliteStorage(sys.argv[1]).open()
except StorageFailed as error:
    assert sys.argv[1] in str(error) and "writable" in str(error), error
else:
    sys.exit("it was opened")
""",
        public_directory / "n1.db",
    )
    assert (public_directory / "n1.db").read_bytes() == before


def test_write_waits_for_a_sql_tool_and_fails_after_a_time_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (sqlite_store, sqlite_file):
        monkeypatch.setattr(module, "BUSY_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(sqlite_store, "TOOL_SECONDS_MAX", 0.5)
    storage = written(tmp_path / "n1.db")
    tool = sqlite3.connect(tmp_path / "n1.db", isolation_level=None)
    tool.execute("BEGIN IMMEDIATE")
    with pytest.raises(StorageFailed, match="SQL tool"):
        storage.write(Ballot(2), [])
    tool.execute("ROLLBACK")
    tool.close()
    storage.close()
    assert storage.open().ballot == Ballot(1, "n1")
    assert entry_ids(storage.read(20, 30, UNLIMITED)) == [EntryId(1, 20)]
    storage.close()


def test_write_waits_longer_than_sqlite_and_names_the_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (sqlite_store, sqlite_file):
        monkeypatch.setattr(module, "BUSY_TIMEOUT_SECONDS", 0.05)
    storage = written(tmp_path / "n1.db")
    tool = sqlite3.connect(tmp_path / "n1.db", isolation_level=None, check_same_thread=False)
    tool.execute("BEGIN IMMEDIATE")
    # For a single statement, and for a transaction.
    for batches, ballot in (([commands(1, 21, 21)], None), ([], Ballot(2))):
        if not tool.in_transaction:
            tool.execute("BEGIN IMMEDIATE")
        writer = threading.Thread(target=storage.write, args=(ballot, batches))
        writer.start()
        wait_until("it tells", lambda: "SQL tool has kept writes out" in storage.warning)
        tool.execute("ROLLBACK")
        writer.join(60)
        assert storage.warning == ""
    assert (storage.close(), storage.open())[1].last_entry == EntryId(1, 21)
    tool.close()
    storage.close()


def test_backlog_of_a_long_reader_is_moved_in_a_background_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Moving gigabytes between two writes would look like a disk that hangs."""
    monkeypatch.setattr(sqlite_store, "WAL_BYTES_MAX", 100_000)
    monkeypatch.setattr(sqlite_store, "BACKLOG_BYTES_MAX", 400_000)
    storage = written(tmp_path / "n1.db")
    tool = sqlite3.connect(tmp_path / "n1.db", isolation_level=None)
    tool.execute("BEGIN")
    tool.execute("SELECT count(*) FROM log").fetchone()
    index = 21
    while "keeps a transaction open" not in storage.warning:
        assert index < 500
        storage.write(None, [commands(1, index, index, 10_000)])
        index += 1
    movers, move = set(), storage._checkpoint_wal
    moving, may_end = threading.Event(), threading.Event()

    def slow(connection: sqlite3.Connection) -> None:
        movers.add(threading.get_ident())
        moving.set()
        assert may_end.wait(60)
        move(connection)

    monkeypatch.setattr(storage, "_checkpoint_wal", slow)
    tool.execute("COMMIT")
    tool.close()
    while not moving.is_set():
        assert index < 1000
        storage.write(None, [commands(1, index, index, 10_000)])
        index += 1
    for _ in range(20):  # during the move
        storage.write(None, [commands(1, index, index, 10_000)])
        index += 1
    may_end.set()
    assert threading.get_ident() not in movers
    monkeypatch.setattr(storage, "_checkpoint_wal", move)
    wait_until("all is moved", lambda: storage._background_move is None)
    for _ in range(30):
        storage.write(None, [commands(1, index, index, 10_000)])
        index += 1
    assert storage.warning == ""
    storage.close()
    assert not (tmp_path / "n1.db-wal").exists()
    assert storage.open().last_entry == EntryId(1, index - 1)
    assert len(entry_ids(storage.read(1, index, UNLIMITED))) == index - 1
    storage.close()


def test_without_a_background_thread_writes_continue_and_the_store_closes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite_store, "WAL_BYTES_MAX", 100_000)
    monkeypatch.setattr(sqlite_store, "BACKLOG_BYTES_MAX", 0)
    storage, asked = written(tmp_path / "n1.db"), []

    def refuse(*arguments: object) -> int:
        asked.append(arguments)
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(_thread, "start_new_thread", refuse)
    for index in range(21, 61):
        storage.write(None, [commands(1, index, index, 10_000)])
    assert len(asked) > 1
    storage.close()
    monkeypatch.undo()
    assert storage.open().last_entry == EntryId(1, 60)
    storage.close()


def test_read_during_a_truncation_returns_the_remaining_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = written(tmp_path / "n1.db", 20)
    select = storage._select

    def cut_first(*arguments: int) -> object:
        storage.write(None, [commands(2, 10, 11)])
        return select(*arguments)

    monkeypatch.setattr(storage, "_select", cut_first)
    assert entry_ids(storage.read(9, 20, UNLIMITED)) == [(1, 9), (2, 10), (2, 11)]
    storage.write(None, [commands(2, 12, 20)])
    assert storage.read(15, 20, UNLIMITED) == []
    storage.close()
