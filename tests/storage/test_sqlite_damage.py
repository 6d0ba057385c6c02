"""Damaged bytes in a SqliteStorage: it returns what was written, or an error."""

from __future__ import annotations

import random
import shutil
import sqlite3
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest
from storage_batches import UNLIMITED
from storage_damage import fill

from geraft.core.entries import Ballot, EntryBatch, EntryId
from geraft.errors import StorageCorrupt, StorageError, StorageForeign, StorageFormatTooNew
from geraft.storage import Identity, SqliteStorage, StoredState
from geraft.storage.sqlite import Synchronous
from geraft.testing.storage_suite import Entry, commands, entries_of, membership

pytestmark = pytest.mark.slow

PAGE = 4096

Content = tuple[StoredState, list[Entry]]


@pytest.fixture(scope="module")
def closed_store(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Content]:
    """The directory of a closed store, and its contents."""
    directory = tmp_path_factory.mktemp("closed")
    storage = SqliteStorage(directory / "n1.db", synchronous="OFF")
    storage.open()
    fill(storage, random.Random(1), steps=300, kept_entries=400)
    storage.close()
    return directory, content_of(directory)


def content_of(directory: Path, synchronous: Synchronous = "OFF") -> Content:
    """Return all that an opened store returns."""
    storage = SqliteStorage(directory / "n1.db", synchronous=synchronous)
    state = storage.open()
    try:
        return state, entries_of(storage.read(state.first_index, UNLIMITED, UNLIMITED))
    finally:
        storage.close()


def damaged_copy(directory: Path, target: Path, name: str, offset: int, content: bytes) -> None:
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(directory, target)
    (target / "n1.db.lock").unlink()
    with open(target / name, "r+b") as file:
        file.seek(offset)
        file.write(content)


def flipped(rng: random.Random, content: bytes) -> bytes:
    return bytes(byte ^ rng.randint(1, 255) for byte in content)


def test_undecodable_name_is_reported_as_damage(closed_store: tuple[Path, Content], tmp_path: Path) -> None:
    """SQLite quotes the damaged name in its message, which Python can't decode. Found by tests/fuzz."""
    directory, _ = closed_store
    # Some versions of SQLite leave an unused copy of the name in the file, so every copy is damaged.
    damaged = (directory / "n1.db").read_bytes().replace(b"tablesnapshots", b"table\xcenapshots")
    damaged_copy(directory, tmp_path, "n1.db", 0, damaged)
    with pytest.raises(StorageCorrupt, match="is damaged"):
        content_of(tmp_path)


@pytest.mark.parametrize("seed", range(10))
def test_flipped_byte_is_rejected_or_has_no_effect(
    closed_store: tuple[Path, Content], tmp_path: Path, seed: int
) -> None:
    directory, expected = closed_store
    original = (directory / "n1.db").read_bytes()
    rng = random.Random(seed)
    refused = 0
    for _ in range(25):
        # The first bytes of a page hold its B-tree structure, so half of the flips go there.
        offset = rng.randrange(len(original) // PAGE) * PAGE + rng.choice((rng.randrange(16), rng.randrange(PAGE - 8)))
        length = rng.choice((1, 1, 8))
        damaged_copy(directory, tmp_path / "copy", "n1.db", offset, flipped(rng, original[offset : offset + length]))
        try:
            found = content_of(tmp_path / "copy")
        except StorageCorrupt:
            refused += 1
        except StorageForeign, StorageFormatTooNew:
            assert offset < 100, "the header tells whose the file is, and of which format"
            refused += 1
        else:
            assert found == expected, f"{length} bytes at {offset}"
    assert refused > 5


def test_flipped_byte_of_the_header_is_rejected_or_has_no_effect(
    closed_store: tuple[Path, Content], tmp_path: Path
) -> None:
    directory, expected = closed_store
    original = (directory / "n1.db").read_bytes()
    rng = random.Random(100)
    for offset in range(100):
        damaged_copy(directory, tmp_path / "copy", "n1.db", offset, flipped(rng, original[offset : offset + 1]))
        try:
            assert content_of(tmp_path / "copy") == expected, offset
        except StorageError as error:
            assert str(tmp_path / "copy" / "n1.db") in str(error)


def test_zeroed_or_misplaced_page_is_rejected_or_has_no_effect(
    closed_store: tuple[Path, Content], tmp_path: Path
) -> None:
    directory, expected = closed_store
    original = (directory / "n1.db").read_bytes()
    pages = [original[start : start + PAGE] for start in range(0, len(original), PAGE)]
    rng = random.Random(4096)
    refused = 0
    for number in rng.sample(range(1, len(pages)), 60):
        for content in (bytes(PAGE), rng.choice(pages)):
            damaged_copy(directory, tmp_path / "copy", "n1.db", number * PAGE, content)
            try:
                assert content_of(tmp_path / "copy") == expected, number
            except StorageCorrupt:
                refused += 1
    assert refused > 60


def test_log_page_without_its_last_rows_is_rejected(closed_store: tuple[Path, Content], tmp_path: Path) -> None:
    """SQLite considers such a file valid: the log seems to end earlier."""
    directory, expected = closed_store
    original = (directory / "n1.db").read_bytes()
    last_rows = original.rindex(b"%d.%d " % (expected[0].last_entry.term, expected[0].last_entry.index))
    page = last_rows // PAGE * PAGE
    assert original[page] == 0x0D, "a leaf of a table"
    rows = int.from_bytes(original[page + 3 : page + 5], "big")
    for kept in range(1, rows):
        damaged_copy(directory, tmp_path / "copy", "n1.db", page + 3, kept.to_bytes(2, "big"))
        with pytest.raises(StorageCorrupt, match=r"checkpoint|gone"):
            content_of(tmp_path / "copy")


@pytest.mark.parametrize(
    "table", ["meta", "ballot", "checkpoint", "terms", "configurations", "log", "base", "snapshots"]
)
def test_row_changed_or_deleted_by_a_tool_is_rejected(
    closed_store: tuple[Path, Content], tmp_path: Path, table: str
) -> None:
    directory, _ = closed_store
    column = {"meta": "store_id", "ballot": "voted_for", "checkpoint": "last_index", "terms": "term"}.get(
        table, "checksum"
    )
    for statement in (
        f"UPDATE {table} SET {column} = {column} || '1'",
        f"DELETE FROM {table} WHERE rowid = (SELECT max(rowid) FROM {table})",
        f"DELETE FROM {table} WHERE rowid = (SELECT min(rowid) FROM {table})",
        f"DELETE FROM {table}",
        f"DROP TABLE {table}",
    ):
        if table == "configurations" and "DELETE" in statement:
            continue  # the remaining rows are valid; the missing ones are in the log
        shutil.rmtree(tmp_path / "copy", ignore_errors=True)
        shutil.copytree(directory, tmp_path / "copy")
        with sqlite3.connect(tmp_path / "copy" / "n1.db") as tool:
            tool.execute(statement)
        tool.close()
        with pytest.raises(StorageCorrupt, match=r"copy/n1\.db"):
            content_of(tmp_path / "copy")


@pytest.mark.parametrize("column", ["first_index", "last_index", "term", "kind", "checksum", "entries"])
def test_row_with_wrong_indexes_is_rejected(closed_store: tuple[Path, Content], tmp_path: Path, column: str) -> None:
    directory, _ = closed_store
    shutil.copytree(directory, tmp_path / "copy")
    with sqlite3.connect(tmp_path / "copy" / "n1.db") as tool:
        (row,) = tool.execute("SELECT max(first_index) FROM log WHERE last_index > first_index + 1").fetchone()
        tool.execute(f"UPDATE log SET {column} = {column} + 1 WHERE first_index = ?", (row,))
    tool.close()
    with pytest.raises(StorageCorrupt):
        content_of(tmp_path / "copy")


# The WAL that a crash leaves ----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def crashed_store(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[Content]]:
    """A copy of the files of an open store, and its contents after each of the last two writes, the newest first."""
    directory = tmp_path_factory.mktemp("crashed")
    storage = SqliteStorage(tmp_path_factory.mktemp("open") / "n1.db")
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1)])
    contents: list[Content] = []
    for index in range(2, 42, 2):
        storage.write(Ballot(1, "n1"), [commands(1, index, index + 1, 3000)])
        for name in ("n1.db", "n1.db-wal", "n1.db.lock"):
            shutil.copy(Path(storage.path).with_name(name), directory / name)
        shutil.rmtree(directory / "look", ignore_errors=True)
        shutil.copytree(directory, directory / "look")
        contents.insert(0, content_of(directory / "look", "FULL"))
        shutil.rmtree(directory / "look")
    storage.close()
    return directory, contents[:2]


def test_wal_is_read_after_a_crash(crashed_store: tuple[Path, list[Content]], tmp_path: Path) -> None:
    directory, (newest, _) = crashed_store
    shutil.copytree(directory, tmp_path / "copy")
    assert newest[0].last_entry == EntryId(1, 41)
    assert content_of(tmp_path / "copy", "FULL") == newest


def test_damaged_wal_is_rejected_unless_a_crash_could_have_torn_it(
    crashed_store: tuple[Path, list[Content]], tmp_path: Path
) -> None:
    directory, (newest, before) = crashed_store
    original = (directory / "n1.db-wal").read_bytes()
    rng = random.Random(7)
    frame_bytes = 24 + PAGE
    end = frames_of(original)[-1][1]  # zeros follow, as space for later writes
    frames = (end - 32) // frame_bytes
    last_commits = [
        frame
        for frame in range(frames)
        if original[32 + frame * frame_bytes + 4 : 32 + frame * frame_bytes + 8] != bytes(4)
    ]
    last_transaction = 32 + (last_commits[-2] + 1) * frame_bytes
    offsets = [*range(32), *(rng.randrange(end) for _ in range(120))]
    offsets += [rng.randrange(last_transaction, end) for _ in range(10)]
    outcomes = {"refused": 0, "torn": 0}
    for offset in offsets:
        damaged_copy(directory, tmp_path / "copy", "n1.db-wal", offset, flipped(rng, original[offset : offset + 1]))
        try:
            found = content_of(tmp_path / "copy", "FULL")
        except StorageCorrupt as error:
            assert "WAL" in str(error)
            outcomes["refused"] += 1
        else:
            if offset < last_transaction:
                assert found == newest, offset
            else:
                assert found == before, "the last transaction is torn, and no other"
                outcomes["torn"] += 1
    assert outcomes["refused"] > 100
    assert outcomes["torn"] >= 10


def frames_of(wal: bytes) -> list[tuple[int, int]]:
    """Return the offsets at which each transaction begins and ends."""
    frame_ends = range(32 + 24 + PAGE, len(wal) + 1, 24 + PAGE)
    ends = [end for end in frame_ends if wal[end - PAGE - 20 : end - PAGE - 16] != bytes(4)]
    return list(pairwise([32, *ends]))


WRITES: dict[str, Callable[[int], tuple[Ballot | None, list[EntryBatch]]]] = {
    "an entry": lambda index: (None, [commands(1, index, index, 100)]),
    "a vote": lambda index: (Ballot(index, "n2"), []),
    "an entry and a vote": lambda index: (Ballot(index, "n2"), [commands(1, index, index, 100)]),
    "an entry of many pages": lambda index: (None, [commands(1, index, index, 30_000)]),
}


@pytest.mark.parametrize("lost", WRITES)
@pytest.mark.parametrize("last", WRITES)
def test_loss_of_an_earlier_synced_write_is_detected(tmp_path: Path, lost: str, last: str) -> None:
    """Whatever part of it is lost. Damage in the last write could be the work of a crash."""
    storage = SqliteStorage(tmp_path / "n1.db")
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1)])
    index = 2
    for kind in ("an entry", "a vote", lost, last):
        ballot, batches = WRITES[kind](index)
        storage.write(ballot, batches)
        index += len(batches)
    (tmp_path / "crashed").mkdir()
    for name in ("n1.db", "n1.db-wal"):
        shutil.copy(tmp_path / name, tmp_path / "crashed")
    storage.close()
    original = (tmp_path / "crashed" / "n1.db-wal").read_bytes()
    *_, (start, end), (last_start, last_end) = frames_of(original)
    single_bytes = (start, start + 4, start + 8, start + 16, end - 1)
    damages = [
        *((at, flipped(random.Random(at), original[at : at + 1])) for at in single_bytes),
        (start, bytes(512)),
        (start, bytes(end - start)),
        (end - PAGE - 24, bytes(24)),
    ]
    for at, content in damages:
        shutil.copy(tmp_path / "crashed" / "n1.db", tmp_path / "n1.db")
        (tmp_path / "n1.db-wal").write_bytes(original[:at] + content + original[at + len(content) :])
        with pytest.raises(StorageCorrupt, match="WAL"):
            SqliteStorage(tmp_path / "n1.db").open()
    (tmp_path / "n1.db-wal").write_bytes(original[:last_start] + bytes(last_end - last_start))
    SqliteStorage(tmp_path / "n1.db").open()


def test_lost_vote_is_detected_after_a_checkpoint_of_later_writes(tmp_path: Path) -> None:
    """SQLite takes the pages before the damage from the WAL, and all others, which are newer, from the file."""
    storage = SqliteStorage(tmp_path / "n1.db")
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1), commands(1, 2, 40, 100)])
    assert storage._writer is not None
    storage._checkpoint(storage._writer, 40)  # the next write starts the WAL over
    for term in range(2, 8):
        storage.write(Ballot(term, "n2"), [])
    for index in (41, 42, 43):
        storage.write(None, [commands(1, index, index)])
    storage._checkpoint(storage._writer, 43)
    file, wal = (tmp_path / "n1.db").read_bytes(), (tmp_path / "n1.db-wal").read_bytes()
    storage.close()
    expected = content_of(tmp_path, "FULL")
    refused = 0
    for at in range(32, len(wal), 24 + PAGE):
        if wal[at + 8 : at + 16] != wal[16:24]:
            break  # from before the WAL started over
        (tmp_path / "n1.db").write_bytes(file)
        (tmp_path / "n1.db-wal").write_bytes(wal[: at + 900] + bytes([wal[at + 900] ^ 1]) + wal[at + 901 :])
        try:
            assert content_of(tmp_path, "FULL") == expected, at
        except StorageCorrupt:
            refused += 1
    assert refused > 10


def test_write_of_a_sql_tool_is_not_taken_for_damage(tmp_path: Path) -> None:
    storage = SqliteStorage(tmp_path / "n1.db")
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1), commands(1, 2, 40, 100)])
    for term in range(2, 8):
        storage.write(Ballot(term, "n2"), [])
    assert storage._writer is not None
    storage._checkpoint(storage._writer, 40)
    with sqlite3.connect(tmp_path / "n1.db") as tool:  # the first write after the WAL started over
        tool.execute("CREATE TABLE notes (note)")
    tool.close()
    storage.write(Ballot(8, "n2"), [])
    (tmp_path / "crashed").mkdir()
    for name in ("n1.db", "n1.db-wal"):
        shutil.copy(tmp_path / name, tmp_path / "crashed")
    storage.close()
    wal = tmp_path / "crashed" / "n1.db-wal"
    original = wal.read_bytes()
    frames = [at for at in range(32, len(original), 24 + PAGE) if original[at + 8 : at + 16] == original[16:24]]
    wal.write_bytes(original[: frames[-1]] + bytes(24 + PAGE) + original[frames[-1] + 24 + PAGE :])  # torn
    assert content_of(tmp_path / "crashed", "FULL")[0].ballot == Ballot(7, "n2")


def test_remains_of_a_killed_write_in_the_wal_are_not_taken_for_damage(tmp_path: Path) -> None:
    """It follows the writes of the next process, until one of those is torn."""
    storage = SqliteStorage(tmp_path / "n1.db")
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1)])
    storage.write(None, [commands(1, 2, 2, 60_000)])
    (tmp_path / "killed").mkdir()
    for name in ("n1.db", "n1.db-wal"):
        shutil.copy(tmp_path / name, tmp_path / "killed")
    storage.close()
    wal = tmp_path / "killed" / "n1.db-wal"
    wal.write_bytes(wal.read_bytes()[: -24 - PAGE])  # the process ended before it wrote the last frame
    storage = SqliteStorage(tmp_path / "killed" / "n1.db")
    assert storage.open().last_entry == EntryId(1, 1)
    for index in (2, 3, 4):
        storage.write(None, [commands(1, index, index, 10)])
    (tmp_path / "torn").mkdir()
    for name in ("n1.db", "n1.db-wal"):
        shutil.copy(tmp_path / "killed" / name, tmp_path / "torn")
    storage.close()
    torn = tmp_path / "torn" / "n1.db-wal"
    content = torn.read_bytes()
    end = next(end for _, end in reversed(frames_of(content)) if b"1.4 " in content[end - PAGE : end])
    torn.write_bytes(content[: end - 2000] + b"q" * 2000 + content[end:])
    storage = SqliteStorage(tmp_path / "torn" / "n1.db")
    assert storage.open().last_entry == EntryId(1, 3)
    storage.close()


def test_wal_truncated_by_a_crash_ends_with_a_complete_write(
    crashed_store: tuple[Path, list[Content]], tmp_path: Path
) -> None:
    directory, (newest, before) = crashed_store
    end = frames_of((directory / "n1.db-wal").read_bytes())[-1][1]
    for missing in (1, 100, PAGE, PAGE + 24):
        shutil.rmtree(tmp_path / "copy", ignore_errors=True)
        shutil.copytree(directory, tmp_path / "copy")
        with open(tmp_path / "copy" / "n1.db-wal", "r+b") as wal:
            wal.truncate(end - missing)
        assert content_of(tmp_path / "copy", "FULL") == before
    assert newest != before


def test_log_truncated_below_the_checkpoint_is_valid_after_a_crash(tmp_path: Path) -> None:
    path = tmp_path / "n1.db"
    storage = SqliteStorage(path)
    storage.open()
    storage.write(None, [commands(1, 1, 20)])
    storage.close()
    storage.open()
    storage.write(None, [commands(2, 5, 6)])
    (tmp_path / "copy").mkdir()
    for name in ("n1.db", "n1.db-wal"):
        shutil.copy(tmp_path / name, tmp_path / "copy")
    storage.close()
    state, entries = content_of(tmp_path / "copy", "FULL")
    assert (state.last_entry, len(entries)) == (EntryId(2, 6), 6)
