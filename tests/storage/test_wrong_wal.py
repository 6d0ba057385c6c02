"""A WAL that is too old or too new for its log, or of another log, is refused by name. The log stays as it is."""

from __future__ import annotations

import random
import secrets
import shutil
import sqlite3
import tarfile
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from storage_batches import UNLIMITED, commands

from geraft.cli import main
from geraft.core.entries import Ballot
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageCorrupt, StorageForeign
from geraft.storage import Identity, SqliteStorage, wal_match
from geraft.storage import sqlite as sqlite_store
from geraft.storage.sqlite_schema import migrate
from geraft.storage.write_numbers import newest_in
from geraft.testing.storage_suite import membership

pytestmark = pytest.mark.slow

REFUSAL = r"move \S+log\.db-wal away"


def new_store(directory: Path) -> SqliteStorage:
    storage = SqliteStorage(directory / "log.db", synchronous="OFF")
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1)])
    return storage


def wal_of(storage: SqliteStorage) -> bytes:
    return Path(f"{storage.path}-wal").read_bytes()


def snapshot_at(storage: SqliteStorage) -> Snapshot:
    state = storage._open_state()
    index, configuration = state.configurations[-1]
    return Snapshot(
        last_entry=state.last_entry, configuration=configuration, configuration_index=index, size_bytes=1, checksum=0
    )


def write_history(directory: Path, seed: int, steps: int) -> list[bytes]:
    """Write a log of appends, votes, truncations and compactions, and close it. Return its WAL after each step."""
    chance, storage, term, wals = random.Random(seed), new_store(directory), 1, []
    for _ in range(steps):
        state, step = storage._open_state(), chance.random()
        last = state.last_entry.index
        if step < 0.1:
            term += 1
            storage.write(Ballot(term, "n1"), [])
        elif step < 0.2 and last > max([1, *(snapshot.index for snapshot in state.snapshots)]):
            term += 1
            storage.write(Ballot(term), [commands(term, last, last)])
        elif step < 0.3 and last > state.base.index:
            storage.record_snapshot(snapshot_at(storage))
            storage.compact(last, UNLIMITED)
        else:
            storage.write(None, [commands(term, last + 1, last + 1, chance.choice((10, 10, 3000, 40_000)))])
        wals.append(wal_of(storage))
    storage.write(None, [commands(term, storage._open_state().last_entry.index + 1, last + 3)])
    storage.close()
    return wals


def check_refused(path: Path, wal: bytes, kind: type[Exception]) -> None:
    before = path.read_bytes()
    Path(f"{path}-wal").write_bytes(wal)
    with pytest.raises(kind, match=REFUSAL):
        SqliteStorage(path).open()
    assert path.read_bytes() == before
    assert Path(f"{path}-wal").read_bytes() == wal
    Path(f"{path}-wal").unlink()


@pytest.fixture
def small_wal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the WAL start over, and the file shrink, many times in a short history."""
    monkeypatch.setattr(sqlite_store, "WAL_BYTES_MAX", 128 * 1024)
    monkeypatch.setattr(sqlite_store, "AHEAD_BYTES", 16 * 1024)
    monkeypatch.setattr(sqlite_store, "REWRITTEN_BYTES_MAX", 100_000)


@pytest.mark.usefixtures("small_wal")
@pytest.mark.parametrize("seed", range(1, 4))
def test_rule_40_each_earlier_or_foreign_wal_is_refused(tmp_path: Path, seed: int) -> None:
    path = tmp_path / "ours" / "log.db"
    for wal in write_history(path.parent, seed, 60):
        check_refused(path, wal, StorageCorrupt)
    for wal in write_history(tmp_path / "theirs", seed, 60):
        check_refused(path, wal, StorageForeign)
    with closing(SqliteStorage(path)) as storage:
        state = storage.open()
        assert storage.read(state.first_index, state.last_entry.index, UNLIMITED)


def states_around_checkpoints(directory: Path, *, by_tool: bool = False) -> list[tuple[bytes, bytes]]:
    """Return the file and the WAL of a growing log, after each checkpoint.

    by_tool: whether a SQL tool makes checkpoints too. These leave the number in the table `checkpoint` behind.
    """
    states = [(b"", b"")]
    with closing(new_store(directory)) as storage:
        for index in range(2, 200):
            storage.write(None, [commands(1, index, index, 3000)])
            if by_tool and index % 5 == 0:
                with closing(sqlite3.connect(storage.path)) as tool:
                    tool.execute("PRAGMA wal_checkpoint").fetchall()
            if (file := Path(storage.path).read_bytes()) != states[-1][0]:
                states.append((file, wal_of(storage)))
    return states[1:]


@pytest.mark.usefixtures("small_wal")
def test_rule_40_wal_that_is_too_new_is_refused(tmp_path: Path) -> None:
    states = states_around_checkpoints(tmp_path / "running")
    assert len(states) > 4
    for (file, _), (_, wal) in zip(states, states[2:], strict=False):
        (tmp_path / "log.db").write_bytes(file)
        check_refused(tmp_path / "log.db", wal, StorageCorrupt)


@pytest.mark.usefixtures("small_wal")
def test_rule_40_wal_that_is_too_new_brings_back_no_old_vote(tmp_path: Path) -> None:
    """A log that is compacted uses its pages again. So SQLite may find no fault in two files of different moments."""
    chance, states, refused = random.Random(3), [], 0
    with closing(new_store(tmp_path / "running")) as storage:
        for index in range(2, 300):
            if index % 40 == 0:
                storage.record_snapshot(snapshot_at(storage))
                storage.compact(index - 10, UNLIMITED)
            if index % 17 == 0:
                storage.write(Ballot(index, "n1"), [])
            storage.write(None, [commands(1, index, index, chance.choice((10, 100, 3000)))])
            states.append((Path(storage.path).read_bytes(), wal_of(storage), storage._open_state()))
    for (file, _, _), (_, wal, expected) in zip(states, states[20:], strict=False):
        (tmp_path / "log.db").write_bytes(file)
        (tmp_path / "log.db-wal").write_bytes(wal)
        try:
            storage = SqliteStorage(tmp_path / "log.db", synchronous="OFF")
            state = storage.open()
        except StorageCorrupt:
            refused += 1
            continue
        with closing(storage):
            assert state == expected
            assert storage.read(state.first_index, state.last_entry.index, UNLIMITED)[-1].last_entry == state.last_entry
    assert refused > 100


@pytest.mark.usefixtures("small_wal")
@pytest.mark.parametrize("by_tool", [False, True])
def test_wal_is_applied_to_any_part_of_its_checkpoint(tmp_path: Path, by_tool: bool) -> None:
    """After a power failure, the file may have any of the pages that the checkpoint has written."""
    chance, size = random.Random(1), sqlite_store.PAGE_BYTES
    for (before, _), (after, wal) in pairwise(states_around_checkpoints(tmp_path / "running", by_tool=by_tool)):
        before = before.ljust(len(after), b"\0")
        for _ in range(4):
            pages = [chance.choice((before, after))[at : at + size] for at in range(0, len(after), size)]
            (tmp_path / "log.db").write_bytes(b"".join(pages))
            (tmp_path / "log.db-wal").write_bytes(wal)
            with closing(SqliteStorage(tmp_path / "log.db", synchronous="OFF")) as storage:
                last_index = storage.open().last_entry.index
                assert len(storage.read(1, last_index, UNLIMITED)) == last_index


@pytest.mark.usefixtures("small_wal")
def test_rule_40_wrong_wal_is_refused_beside_a_file_whose_checkpoint_has_only_begun(tmp_path: Path) -> None:
    """The header already has the new size of the file, so SQLite calls the file alone damaged."""
    states, size = states_around_checkpoints(tmp_path / "running"), sqlite_store.PAGE_BYTES
    (_, old_wal), _, (before, _), (after, _), _, (_, new_wal) = states[:6]
    (tmp_path / "log.db").write_bytes(after[:size] + before[size:])
    for wal in (old_wal, new_wal):
        check_refused(tmp_path / "log.db", wal, StorageCorrupt)


def test_rule_40_wal_from_before_a_sql_tool_has_moved_the_pages_is_refused(tmp_path: Path) -> None:
    """The WAL has the last write of the file, as the tool has stored no number."""
    with closing(new_store(tmp_path / "running")) as storage, closing(sqlite3.connect(storage.path)) as tool:
        for index in range(2, 100):
            storage.write(None, [commands(1, index, index, 1000)])
        storage.record_snapshot(snapshot_at(storage))
        storage.compact(50, UNLIMITED)
        tool.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        storage.write(None, [commands(1, 100, 100, 3000)])
        wal = wal_of(storage)
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    with closing(sqlite3.connect(tmp_path / "killed" / "log.db")) as tool:
        tool.execute("VACUUM")
    check_refused(tmp_path / "killed" / "log.db", wal, StorageCorrupt)


@pytest.mark.parametrize("sql", ["VACUUM", "CREATE INDEX by_term ON log (term)"])
def test_rule_40_wal_is_refused_if_a_sql_tool_has_written_to_the_file_while_it_was_away(
    tmp_path: Path, sql: str
) -> None:
    """The WAL continues the file. But the tool has moved the page of the last entry, or has taken a free page."""
    with closing(new_store(tmp_path / "running")) as storage:
        for index in range(2, 100):
            storage.write(None, [commands(1, index, index, 1000)])
        storage.record_snapshot(snapshot_at(storage))
        storage.compact(90, UNLIMITED)
    with closing(SqliteStorage(storage.path, synchronous="OFF")) as storage:
        storage.open()
        storage.write(Ballot(1), [])
        if sql == "VACUUM":
            with closing(sqlite3.connect(storage.path)) as tool:
                tool.execute("PRAGMA wal_checkpoint").fetchall()  # the next WAL lacks the header of the file
        storage.write(None, [commands(1, 100, 100)])
        storage.write(Ballot(2), [])
        wal = wal_of(storage)
        shutil.copy(storage.path, tmp_path)
    with closing(sqlite3.connect(tmp_path / "log.db")) as tool:
        tool.execute(sql)
    check_refused(tmp_path / "log.db", wal, StorageCorrupt)


def continue_copy(original: Path, directory: Path, size_bytes: int) -> list[tuple[bytes, bytes]]:
    """Append to a copy of a closed log. Return its file and its WAL after each write."""
    shutil.copytree(original, directory)
    states = []
    with closing(SqliteStorage(directory / "log.db", synchronous="OFF")) as storage:
        storage.open()
        for index in range(2, 80):
            storage.write(None, [replace(commands(1, index, index), commands=[secrets.token_bytes(size_bytes)])])
            states.append((Path(storage.path).read_bytes(), wal_of(storage)))
    return states


@pytest.mark.usefixtures("small_wal")
@pytest.mark.parametrize("size_bytes", [10, 3000])
def test_rule_40_wal_of_a_copy_that_has_run_separately_is_refused(tmp_path: Path, size_bytes: int) -> None:
    """Both copies make the same number of writes to the same pages, and differ only in the content of the entries."""
    new_store(tmp_path / "original").close()
    one, other = (continue_copy(tmp_path / "original", tmp_path / name, size_bytes) for name in ("one", "other"))
    for ours, theirs in (one, other), (other, one):
        changed = [(file, wal) for (file, _), (_, wal) in zip(ours, theirs, strict=True) if file != ours[0][0]]
        assert len(changed) > 50
        for file, wal in changed:
            (tmp_path / "log.db").write_bytes(file)
            check_refused(tmp_path / "log.db", wal, StorageCorrupt)


@pytest.mark.usefixtures("small_wal")
def test_rule_40_earlier_part_of_a_wal_is_refused_beside_a_file_that_its_checkpoint_has_torn(tmp_path: Path) -> None:
    """The tables of the file alone still show the write that this WAL continues."""
    new_store(tmp_path / "original").close()
    states = continue_copy(tmp_path / "original", tmp_path / "running", 3000)
    before, first_wal = states[0]
    after = next(file for file, _ in states if file != before)
    (tmp_path / "log.db").write_bytes(before + after[len(before) :])
    check_refused(tmp_path / "log.db", first_wal, StorageCorrupt)


def without_page(file: bytes, content: bytes) -> bytes:
    """Return the file with zeros in place of the page that has this content."""
    size = sqlite_store.PAGE_BYTES
    start = file.index(content) // size * size
    return file[:start] + bytes(size) + file[start + size :]


def test_rule_40_wal_of_another_copy_is_refused_beside_a_torn_file(tmp_path: Path) -> None:
    """The WAL replaces the only page that is missing."""
    new_store(tmp_path / "original").close()
    for name in "one", "other":
        shutil.copytree(tmp_path / "original", tmp_path / name)
        with closing(SqliteStorage(tmp_path / name / "log.db", synchronous="OFF")) as storage:
            storage.open()
            storage.write(None, [replace(commands(1, 2, 2), commands=[b"entry of " + name.encode()])])
            wal = wal_of(storage)
    file = (tmp_path / "one" / "log.db").read_bytes()
    (tmp_path / "log.db").write_bytes(without_page(file, b"entry of one"))
    check_refused(tmp_path / "log.db", wal, StorageCorrupt)


def test_rule_40_wal_that_is_too_new_is_refused_beside_a_damaged_entry(tmp_path: Path) -> None:
    """The WAL replaces the missing page of the file, but not the damaged one. Only a vote lies in the gap."""
    with closing(new_store(tmp_path / "running")) as storage, closing(sqlite3.connect(storage.path)) as tool:
        storage.write(None, [replace(commands(1, 2, 2), commands=[b"intact" * 5000]), commands(1, 3, 3, 3000)])
        storage.write(None, [replace(commands(1, 4, 4), commands=[b"last" * 750])])
        tool.execute("PRAGMA wal_checkpoint").fetchall()
        file = Path(storage.path).read_bytes().replace(b"intact", b"broken")
        (tmp_path / "log.db").write_bytes(without_page(file, b"lastlast"))
        storage.write(Ballot(2, "n2"), [])
        tool.execute("PRAGMA wal_checkpoint").fetchall()
        storage.write(None, [commands(1, 5, 5)])
        check_refused(tmp_path / "log.db", wal_of(storage), StorageCorrupt)


def test_damaged_entry_does_not_make_the_right_wal_seem_wrong(tmp_path: Path) -> None:
    """A node may never read that entry again, and would lose writes if the operator moved the WAL away."""
    with closing(new_store(tmp_path / "running")) as storage:
        storage.write(None, [replace(commands(1, 2, 2), commands=[b"intact" * 5000]), commands(1, 3, 3, 3000)])
    with closing(SqliteStorage(storage.path, synchronous="OFF")) as storage:
        storage.open()
        storage.write(Ballot(2), [commands(2, 4, 4)])
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    path = tmp_path / "killed" / "log.db"
    path.write_bytes(path.read_bytes().replace(b"intact", b"broken"))
    with closing(SqliteStorage(path)) as storage:
        assert storage.open().last_entry == (2, 4)


def test_rule_40_wal_of_a_copy_is_refused_if_the_original_has_made_only_one_more_write(tmp_path: Path) -> None:
    with closing(new_store(tmp_path / "original")) as storage, closing(sqlite3.connect(storage.path)) as tool:
        shutil.copytree(tmp_path / "original", tmp_path / "copy")
        storage.write(Ballot(7, "n2"), [])
        tool.execute("PRAGMA wal_checkpoint").fetchall()
        shutil.copy(storage.path, tmp_path)
    with closing(SqliteStorage(tmp_path / "copy" / "log.db", synchronous="OFF")) as storage:
        storage.open()
        storage.write(Ballot(7, "n3"), [])
        check_refused(tmp_path / "log.db", wal_of(storage), StorageCorrupt)


@pytest.mark.parametrize("original_votes", [False, True])
def test_rule_40_wal_of_a_copy_is_refused_after_checkpoints_by_a_sql_tool(tmp_path: Path, original_votes: bool) -> None:
    """The last writes have the same number. One of the two files then lacks the tag that would tell them apart."""
    with closing(new_store(tmp_path / "original")) as storage, closing(sqlite3.connect(storage.path)) as tool:
        shutil.copytree(tmp_path / "original", tmp_path / "copy")
        storage.write(None, [commands(1, 2, 2)])
        storage.write(*((Ballot(7), []) if original_votes else (None, [commands(1, 3, 3, 10)])))
        tool.execute("PRAGMA wal_checkpoint").fetchall()
        shutil.copy(storage.path, tmp_path)
    with closing(SqliteStorage(tmp_path / "copy" / "log.db", synchronous="OFF")) as storage:
        storage.open()
        storage.write(None, [commands(1, 2, 2)])
        if original_votes:
            with closing(sqlite3.connect(storage.path)) as tool:
                tool.execute("PRAGMA wal_checkpoint").fetchall()
        storage.write(None, [commands(1, 3, 3, 20)])
        check_refused(tmp_path / "log.db", wal_of(storage), StorageCorrupt)


def test_rule_40_first_wal_after_an_upgrade_is_refused_if_it_would_damage_another_copy(tmp_path: Path) -> None:
    """Both copies have made the same number of writes, and have the first id, as under an earlier release."""
    new_store(tmp_path / "original").close()
    for name, size_bytes in ("one", 10), ("other", 20_000):
        path = Path(shutil.copytree(tmp_path / "original", tmp_path / name), "log.db")
        with closing(SqliteStorage(path, synchronous="OFF")) as storage:
            storage.open()
            storage.write(None, [commands(1, 2, 2, size_bytes)])
        with closing(sqlite3.connect(path)) as tool:
            tool.executescript("UPDATE checkpoint SET id = 1")
    with closing(storage):
        storage.open()
        storage.write(None, [commands(1, 3, 3, 20_000)])
        check_refused(tmp_path / "one" / "log.db", wal_of(storage), StorageCorrupt)


def test_rule_40_wal_is_named_if_a_vacuum_has_moved_the_pages_and_the_schema_version_is_equal(tmp_path: Path) -> None:
    """SQLite's backup function resets that version."""
    with closing(new_store(tmp_path / "running")) as storage:
        for index in range(2, 100):
            storage.write(None, [commands(1, index, index, 1000)])
        storage.record_snapshot(snapshot_at(storage))
        storage.compact(50, UNLIMITED)
    with closing(storage):
        storage.open()
        storage.write(None, [commands(1, 100, 100, 3000)])
        wal = wal_of(storage)
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    with closing(sqlite3.connect(tmp_path / "killed" / "log.db")) as tool:
        (version,) = tool.execute("PRAGMA schema_version").fetchone()
        tool.executescript(f"VACUUM; PRAGMA schema_version = {version}")
    check_refused(tmp_path / "killed" / "log.db", wal, StorageCorrupt)


def test_rule_40_wal_without_tags_is_refused_if_it_would_damage_the_file(tmp_path: Path) -> None:
    """The WAL begins with the next write number, and agrees with the size and the schema of the file."""
    new_store(tmp_path / "original").close()
    for name, size_bytes in ("one", 10), ("other", 20_000):
        path = Path(shutil.copytree(tmp_path / "original", tmp_path / name), "log.db")
        with closing(SqliteStorage(path, synchronous="OFF")) as storage, closing(sqlite3.connect(path)) as tool:
            storage.open()
            storage.write(None, [commands(1, 2, 2, size_bytes)])
            tool.execute("PRAGMA wal_checkpoint").fetchall()
            shutil.copy(path, tmp_path / f"{name}.db")
            storage.write(None, [commands(1, 3, 3, 20_000)])
            wal = wal_of(storage)
    check_refused((tmp_path / "one.db").rename(tmp_path / "log.db"), wal, StorageCorrupt)


def test_rule_40_wal_is_refused_if_a_sql_tool_has_filled_its_own_table_while_the_wal_was_away(tmp_path: Path) -> None:
    """The tool has changed no schema, but has taken free pages that the WAL uses too."""
    with closing(new_store(tmp_path / "running")) as storage, closing(sqlite3.connect(storage.path)) as tool:
        storage.write(None, [commands(1, 2, 2, 100_000)])
        storage.record_snapshot(snapshot_at(storage))
        storage.compact(2, UNLIMITED)
        tool.execute("CREATE TABLE notes (note)")
    with closing(SqliteStorage(storage.path, synchronous="OFF")) as storage:
        storage.open()
        storage.write(None, [commands(1, 3, 3, 10_000)])
        wal = wal_of(storage)
        shutil.copy(storage.path, tmp_path)
    with closing(sqlite3.connect(tmp_path / "log.db")) as tool:
        tool.executescript("INSERT INTO notes VALUES (zeroblob(20000))")
    check_refused(tmp_path / "log.db", wal, StorageCorrupt)


def test_each_write_has_the_next_number_also_after_a_start(tmp_path: Path) -> None:
    """After a downgrade, an earlier release would take a torn write with any other number for lost data."""
    with closing(new_store(tmp_path)) as storage:
        storage.write(Ballot(2), [])
    with closing(storage):
        storage.open()
        last = storage._last_write
        storage.write(None, [commands(1, 2, 2)])
        assert newest_in([wal_of(storage)], last) == last.number + 1
        assert wal_of(storage).count(last.next.stamp) == 2, "the write stamps its row and the table `checkpoint`"


@pytest.mark.usefixtures("small_wal")
def test_start_after_a_kill_does_not_read_the_whole_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kills come at each place of a WAL: after its first write, and also right after its checkpoint."""
    monkeypatch.setattr(wal_match, "_is_whole", lambda _: pytest.fail("the start has read the whole log"))
    new_store(tmp_path / "original").close()
    states = continue_copy(tmp_path / "original", tmp_path / "running", 500)
    assert len({file for file, _ in states}) > 4
    for last_index, (file, wal) in enumerate(states, start=2):
        (tmp_path / "log.db").write_bytes(file)
        (tmp_path / "log.db-wal").write_bytes(wal)
        with closing(SqliteStorage(tmp_path / "log.db", synchronous="OFF")) as storage:
            assert storage.open().last_entry.index == last_index


def test_wal_is_applied_if_its_first_write_changes_the_table_checkpoint_twice(tmp_path: Path) -> None:
    with closing(new_store(tmp_path / "running")) as storage:
        storage.write(None, [commands(1, 2, 5)])
    with closing(storage):
        storage.open()
        storage.write(Ballot(2), [commands(2, 3, 3)])
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    with closing(SqliteStorage(tmp_path / "killed" / "log.db")) as storage:
        assert storage.open().last_entry == (2, 3)


@pytest.mark.parametrize("change", [1, -1, 2**20, -(2**40)])
def test_damaged_tag_does_not_make_the_right_wal_seem_wrong(tmp_path: Path, change: int) -> None:
    new_store(tmp_path / "running").close()
    with closing(SqliteStorage(tmp_path / "running" / "log.db", synchronous="OFF")) as storage:
        storage.open()
        storage.write(Ballot(2), [])
        wal = wal_of(storage)
        shutil.copy(storage.path, tmp_path)
    with closing(sqlite3.connect(tmp_path / "log.db")) as tool:
        tool.executescript(f"UPDATE checkpoint SET id = id + {change}")
    (tmp_path / "log.db-wal").write_bytes(wal)
    with closing(SqliteStorage(tmp_path / "log.db")) as storage:
        assert storage.open().ballot == Ballot(2)


def test_write_repairs_an_id_that_damage_has_made_negative(tmp_path: Path) -> None:
    new_store(tmp_path / "running").close()
    with closing(sqlite3.connect(tmp_path / "running" / "log.db")) as tool:
        tool.executescript("UPDATE checkpoint SET id = -1000000")
    with closing(SqliteStorage(tmp_path / "running" / "log.db", synchronous="OFF")) as storage:
        storage.open()
        storage.write(Ballot(2), [])
        with closing(sqlite3.connect(storage.path)) as tool:
            tool.execute("PRAGMA wal_checkpoint").fetchall()
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    with closing(SqliteStorage(tmp_path / "killed" / "log.db")) as storage:
        assert storage.open().ballot == Ballot(2)


def test_rule_40_wal_from_after_a_vacuum_is_refused_beside_the_file_from_before(tmp_path: Path) -> None:
    """The VACUUM has moved the pages, and has kept their number."""
    with closing(new_store(tmp_path / "running")) as storage:
        for index in range(2, 30):
            storage.write(None, [commands(1, index, index, 10_000)])
    shutil.copy(storage.path, tmp_path)
    with closing(sqlite3.connect(storage.path)) as tool:
        tool.execute("VACUUM")
    assert Path(storage.path).stat().st_size == (tmp_path / "log.db").stat().st_size
    with closing(SqliteStorage(storage.path, synchronous="OFF")) as storage:
        storage.open()
        storage.write(None, [commands(1, 30, 30)])
        check_refused(tmp_path / "log.db", wal_of(storage), StorageCorrupt)


def test_wal_that_a_sql_tool_empties_during_the_start_is_not_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def empty_wal_first(path: str, *arguments: Any) -> wal_match.WalMatch | None:
        with closing(sqlite3.connect(path)) as tool:
            assert tool.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall() == [(0, 0, 0)]
        return match_of(path, *arguments)

    with closing(new_store(tmp_path / "running")) as storage:
        expected, match_of = storage._open_state(), wal_match.WalMatch.of
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    monkeypatch.setattr(wal_match.WalMatch, "of", empty_wal_first)
    with closing(SqliteStorage(tmp_path / "killed" / "log.db")) as storage:
        assert storage.open() == expected


@pytest.mark.parametrize("restarts", [False, True])
def test_wal_is_applied_to_a_torn_file_that_has_lost_its_newest_stamps(tmp_path: Path, restarts: bool) -> None:
    """A tool's checkpoint has overwritten the last rows by parts of a large entry, which have no stamp."""
    path, size = tmp_path / "running" / "log.db", sqlite_store.PAGE_BYTES
    with ExitStack() as stack:
        storage = stack.enter_context(closing(new_store(path.parent)))
        for index in range(2, 30):
            storage.write(None, [commands(1, index, index, size // 4)])
        storage.record_snapshot(snapshot_at(storage))
        storage.write(None, [commands(1, 30, 30)])
        newest = storage._last_write.stamp
        if restarts:
            path = Path(shutil.copytree(path.parent, tmp_path / "killed"), "log.db")
            storage = stack.enter_context(closing(SqliteStorage(path, synchronous="OFF")))
            storage.open()
        tool = stack.enter_context(closing(sqlite3.connect(path)))
        tool.execute("PRAGMA wal_checkpoint").fetchall()
        before = path.read_bytes()
        storage.record_snapshot(snapshot_at(storage))
        storage.compact(30, UNLIMITED)
        storage.write(None, [commands(1, 31, 31, 20 * size)])
        wal, expected = wal_of(storage), storage._open_state()
        tool.execute("PRAGMA wal_checkpoint").fetchall()
        after = path.read_bytes()
    pages = [(before[at : at + size], after[at : at + size]) for at in range(0, len(before), size)]
    torn = b"".join(new if newest in old else old for old, new in pages)
    assert newest not in torn
    (tmp_path / "log.db").write_bytes(torn)
    (tmp_path / "log.db-wal").write_bytes(wal)
    with closing(SqliteStorage(tmp_path / "log.db")) as storage:
        assert storage.open() == expected


@pytest.mark.parametrize(
    ("earlier", "sql"),
    [
        ("", "ANALYZE"),
        ("", "UPDATE meta SET id = id"),
        ("", "CREATE INDEX by_term ON log (term)"),
        ("", "CREATE TABLE notes (note); DROP TABLE notes"),
        ("CREATE TABLE notes (note)", "INSERT INTO notes SELECT checksum FROM log, (VALUES (1), (2), (3))"),
    ],
)
def test_wal_of_a_killed_sql_tool_is_applied(tmp_path: Path, earlier: str, sql: str) -> None:
    """The tool gets pages that a compaction has freed, and the old stamps in them reach its WAL."""
    with closing(new_store(tmp_path / "running")) as storage:
        for index in range(2, 600):
            storage.write(None, [commands(1, index, index, 100)])
        storage.record_snapshot(snapshot_at(storage))
        storage.compact(400, UNLIMITED)
        expected = storage._open_state()
    with closing(sqlite3.connect(storage.path)) as tool:
        tool.executescript(f"PRAGMA secure_delete = OFF; {earlier}")
    with closing(sqlite3.connect(storage.path)) as tool:
        tool.executescript(f"PRAGMA secure_delete = OFF; {sql}")
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    with closing(SqliteStorage(tmp_path / "killed" / "log.db")) as storage:
        assert storage.open() == expected


def test_rule_40_old_wal_that_changes_only_the_vote_is_refused_beside_the_table_of_a_tool(tmp_path: Path) -> None:
    """The last write is an append, and its stamp stays visible with the old WAL."""
    new_store(tmp_path / "running").close()
    with closing(sqlite3.connect(tmp_path / "running" / "log.db")) as tool:
        tool.execute("CREATE TABLE notes (note)")
    with closing(SqliteStorage(tmp_path / "running" / "log.db", synchronous="OFF")) as storage:
        storage.open()
        storage.write(Ballot(2), [])
        old = wal_of(storage)
        storage.write(Ballot(2, "n2"), [commands(2, 2, 2)])
    check_refused(Path(storage.path), old, StorageCorrupt)


def test_old_wal_is_refused_after_a_checkpoint_by_a_sql_tool(tmp_path: Path) -> None:
    """Unlike the store, a tool does not record its checkpoint in the table `checkpoint`."""
    with closing(new_store(tmp_path / "running")) as storage:
        old = wal_of(storage)
        storage.write(None, [commands(1, 2, 5)])
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    with closing(sqlite3.connect(tmp_path / "killed" / "log.db")) as tool:
        tool.execute("SELECT * FROM meta").fetchall()
    check_refused(tmp_path / "killed" / "log.db", old, StorageCorrupt)


@pytest.mark.usefixtures("small_wal")
def test_wal_from_just_before_the_file_has_shrunk_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wals, shrink = [], SqliteStorage._shrink
    monkeypatch.setattr(SqliteStorage, "_shrink", lambda self, db: (wals.append(wal_of(self)), shrink(self, db)))
    with closing(new_store(tmp_path)) as storage:
        storage.write(None, [commands(1, 2, 2, 500_000)])
        storage.record_snapshot(snapshot_at(storage))
        storage.compact(2, UNLIMITED)
    assert (tmp_path / "log.db").stat().st_size < 100_000
    check_refused(tmp_path / "log.db", wals[0], StorageCorrupt)


def test_wal_of_another_program_is_refused(tmp_path: Path) -> None:
    new_store(tmp_path).close()
    with closing(sqlite3.connect(tmp_path / "other.db")) as other:
        other.executescript("PRAGMA journal_mode = WAL; CREATE TABLE notes (note)")
        check_refused(tmp_path / "log.db", (tmp_path / "other.db-wal").read_bytes(), StorageForeign)


def test_wrong_wal_is_refused_before_a_migration(tmp_path: Path) -> None:
    with tarfile.open(Path(__file__).parent / "formats" / "sqlite-2.tar.xz") as archive:
        content = archive.extractfile("./log")
        assert content is not None
        (tmp_path / "log.db").write_bytes(content.read())
    with closing(new_store(tmp_path / "theirs")) as theirs:
        check_refused(tmp_path / "log.db", wal_of(theirs), StorageForeign)


@pytest.mark.parametrize("version", [1, 2])
def test_wal_of_a_migration_is_applied_to_any_part_of_its_checkpoint(tmp_path: Path, version: int) -> None:
    path, size = tmp_path / "running.db", sqlite_store.PAGE_BYTES
    with tarfile.open(Path(__file__).parent / "formats" / f"sqlite-{version}.tar.xz") as archive:
        content = archive.extractfile("./log")
        assert content is not None
        path.write_bytes(before := content.read())
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        assert migrate(connection) == ""
        wal = Path(f"{path}-wal").read_bytes()
    after = path.read_bytes()
    with closing(SqliteStorage(path)) as storage:
        expected = storage.open()
    for end in range(0, len(after), size):
        (tmp_path / "log.db").write_bytes(after[:end] + before[end:])
        (tmp_path / "log.db-wal").write_bytes(wal)
        with closing(SqliteStorage(tmp_path / "log.db", synchronous="OFF")) as storage:
            assert storage.open() == expected


RECOVER = ("recover", "--voters", "n1=127.0.0.1:7001", "--yes-i-accept-that-acknowledged-writes-may-be-lost")


@pytest.mark.parametrize("verb", [("log", "dump"), (*RECOVER, "--data-dir")], ids=["log", "recover"])
def test_commands_refuse_an_old_wal(tmp_path: Path, verb: tuple[str, ...]) -> None:
    wals = write_history(tmp_path, 1, 5)
    before = (tmp_path / "log.db").read_bytes()
    (tmp_path / "log.db-wal").write_bytes(wals[0])
    done = CliRunner().invoke(main, [*verb, str(tmp_path)])
    assert done.exit_code and "log.db-wal away" in " ".join(done.output.split())
    assert (tmp_path / "log.db").read_bytes() == before
