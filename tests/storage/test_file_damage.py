"""Damaged bytes in a FileStorage: it returns what was written, or an error that names the place."""

from __future__ import annotations

import dataclasses
import errno
import os
import random
import re
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
from storage_batches import UNLIMITED
from storage_damage import fill

from geraft.core.entries import Ballot
from geraft.errors import StorageCorrupt, StorageError, StorageFormatTooNew
from geraft.storage import FileStorage, Identity, StoredState
from geraft.storage.segment import (
    ALIGNMENT,
    HEAD_BYTES,
    HEADER_BYTES,
    SEAL_BYTES,
    SECTOR_BYTES,
    STEP_MAGIC,
    Window,
    open_segment,
)
from geraft.testing.storage_suite import Entry, commands, entries_of, membership, snapshot_of

Content = tuple[StoredState, list[Entry]]


def content_of(path: Path) -> Content:
    """Return all that an opened store returns."""
    storage = FileStorage(path)
    state = storage.open()
    try:
        return state, entries_of(storage.read(state.first_index, UNLIMITED, UNLIMITED))
    finally:
        storage.close()


@pytest.fixture(scope="module")
def closed_store(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Content]:
    """A closed store and its contents: several segments, the last one with several steps."""
    path = tmp_path_factory.mktemp("closed") / "log"
    storage = FileStorage(path, segment_bytes=12_000)
    storage.open()
    fill(storage, random.Random(1), steps=120, kept_entries=60)
    storage.close()
    shutil.copytree(path, path.with_name("look"))
    return path, content_of(path.with_name("look"))


@pytest.fixture(scope="module")
def crashed_store(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Content, Content, int]:
    """A store after a power failure, its contents, those one step earlier, and the offset of the last step."""
    path = tmp_path_factory.mktemp("crashed") / "log"
    storage = FileStorage(path)
    storage.open()
    fill(storage, random.Random(2), steps=120, kept_entries=60)
    shutil.copytree(path, path.with_name("before"))
    state, offset = storage._writable_state(), storage._offset
    # A vote and a command without zero bytes, so that no sector ends with one.
    storage.write(Ballot(state.ballot.term + 7, "n3"), [commands(9, state.last_entry.index + 1, 10**3 - 1, 1100)])
    unsealed_copy(storage, path.with_name("crash"))
    storage.close()
    shutil.copytree(path.with_name("crash"), path.with_name("look"))
    return path.with_name("crash"), content_of(path.with_name("look")), content_of(path.with_name("before")), offset


def damaged_copy(path: Path, target: Path, name: str, offset: int, content: bytes) -> Path:
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(path, target)
    with open(target / name, "r+b") as file:
        file.seek(offset)
        file.write(content)
    return target


def unsealed_copy(storage: FileStorage, target: Path) -> Path:
    """Copy an open store as a power failure leaves it if the seal of the last step has not reached the disk."""
    return damaged_copy(Path(storage.path), target, "00000001.log", storage._offset - SEAL_BYTES, bytes(SEAL_BYTES))


def flipped(rng: random.Random, content: bytes) -> bytes:
    return bytes(byte ^ rng.randint(1, 255) for byte in content)


def used_bytes(path: Path) -> int:
    return len(path.read_bytes().rstrip(b"\0"))


@pytest.mark.parametrize("bits", ["one bit", "one byte", "eight bytes"])
@pytest.mark.slow
def test_changed_byte_is_reported_with_its_place_or_has_no_effect(
    closed_store: tuple[Path, Content], tmp_path: Path, bits: str
) -> None:
    path, expected = closed_store
    rng = random.Random(bits)
    refused = 0
    for number in range(150):
        segment = rng.choice(sorted(path.glob("*.log")))
        offset = rng.randrange(used_bytes(segment) - 8)
        if number < 30:
            segment, offset = sorted(path.glob("*.log"))[-1], rng.randrange(200)
        with open(segment, "rb") as file:
            file.seek(offset)
            original = file.read(8 if bits == "eight bytes" else 1)
        changed = bytes([original[0] ^ 1 << rng.randrange(8)]) if bits == "one bit" else flipped(rng, original)
        copy = damaged_copy(path, tmp_path / "copy", segment.name, offset, changed)
        try:
            found = content_of(copy)
        except StorageCorrupt as error:
            refused += 1
            assert error.path == str(copy / segment.name)
            reported = re.search(r"damaged at byte (\d+)", str(error))
            assert offset < HEADER_BYTES or (reported is not None and int(reported[1]) <= offset + len(changed))
        except StorageFormatTooNew:
            assert 8 <= offset < 12
            refused += 1
        else:
            assert found == expected, f"{bits} at {offset} of {segment.name}"
    assert refused > 100


@pytest.mark.slow
def test_changed_header_byte_is_rejected_or_has_no_effect(closed_store: tuple[Path, Content], tmp_path: Path) -> None:
    path, expected = closed_store
    rng = random.Random(64)
    for segment in (sorted(path.glob("*.log"))[0], sorted(path.glob("*.log"))[-1]):
        original = segment.read_bytes()
        refused = 0
        for offset in range(HEADER_BYTES):
            content = flipped(rng, original[offset : offset + 1])
            copy = damaged_copy(path, tmp_path / "copy", segment.name, offset, content)
            try:
                assert content_of(copy) == expected, offset
            except StorageError as error:
                refused += 1
                assert segment.name in str(error)
        assert refused == 44


@pytest.mark.parametrize(
    "what", ["the vote", "the identity", "the catalogue", "a configuration", "an entry", "the place of a step"]
)
def test_flipped_bit_in_essential_state_is_detected_at_open(
    tmp_path: Path, what: str, closed_store: tuple[Path, Content]
) -> None:
    path = tmp_path / "log"
    storage = FileStorage(path)
    storage.open()
    storage.initialise(Identity("cluster-of-mine", "n1", "store-of-mine"), [membership(1, 1)])
    storage.write(Ballot(5, "voted-for-n2"), [commands(5, 2, 9)])
    storage.record_snapshot(snapshot_of(5, 9, sessions=b"sessions-of-9"))
    storage.write(None, [commands(5, 10, 10)])
    storage.close()
    marks = {
        "the vote": b"voted-for-n2",
        "the identity": b"store-of-mine",
        "the catalogue": b"sessions-of-9",
        "a configuration": b"127.0.0.1:7001",
        "an entry": b"5.7 ",
        "the place of a step": STEP_MAGIC,
    }
    content = (path / "00000001.log").read_bytes()
    at = content.index(marks[what], HEADER_BYTES + 4)
    damaged_copy(path, tmp_path / "copy", "00000001.log", at + 2, bytes([content[at + 2] ^ 4]))
    storage = FileStorage(tmp_path / "copy")
    with pytest.raises(StorageCorrupt, match=r"copy/00000001\.log is damaged at byte \d+"):
        storage.open()


def test_misplaced_step_is_rejected(closed_store: tuple[Path, Content], tmp_path: Path) -> None:
    """Both steps are valid: the disk wrote a block to the wrong place, or lost a write."""
    path, _ = closed_store
    segments = sorted(path.glob("*.log"))
    window = Window(open_segment(str(path), int(segments[-2].stem)))
    heads, offset = [], HEADER_BYTES
    while (head := window.head_at(offset)) is not None:
        heads.append(head)
        offset = head.end
    content = segments[-2].read_bytes()
    steps = [content[head.offset : head.end] for head in heads]
    same_size = [
        (first, second)
        for first in range(1, len(heads))
        for second in range(1, len(heads))
        if first != second and len(steps[first]) == len(steps[second])
    ]
    assert same_size
    for first, second in same_size[:10]:
        copy = damaged_copy(path, tmp_path / "copy", segments[-2].name, heads[first].offset, steps[second])
        with pytest.raises(StorageCorrupt, match=segments[-2].name):
            content_of(copy)


def test_segment_restored_from_a_backup_is_rejected(closed_store: tuple[Path, Content], tmp_path: Path) -> None:
    """A file from a backup among newer ones."""
    path, _ = closed_store
    shutil.copytree(path, tmp_path / "copy")
    segments = sorted((tmp_path / "copy").glob("*.log"))
    window = Window(open_segment(str(tmp_path / "copy"), int(segments[-2].stem)))
    head = window.head_at(HEADER_BYTES)
    assert head is not None
    with open(segments[-2], "r+b") as file:
        file.truncate(head.end)
    with pytest.raises(StorageCorrupt, match=segments[-2].name):
        content_of(tmp_path / "copy")


@pytest.mark.slow
def test_damaged_last_step_is_distinguished_from_a_torn_write(
    crashed_store: tuple[Path, Content, Content, int], tmp_path: Path
) -> None:
    path, newest, before, start = crashed_store
    original = (path / "00000001.log").read_bytes()
    end = used_bytes(path / "00000001.log")
    assert content_of(damaged_copy(path, tmp_path / "copy", "00000001.log", 0, b"")) == newest
    rng = random.Random(11)
    for offset in [*range(start, start + HEAD_BYTES, 2), *(rng.randrange(start, end) for _ in range(20))]:
        content = bytes([original[offset] ^ 1 << rng.randrange(8)])
        copy = damaged_copy(path, tmp_path / "copy", "00000001.log", offset, content)
        with pytest.raises(StorageCorrupt, match=rf"00000001\.log is damaged at byte {start}: the last write record"):
            content_of(copy)
    for offset in [*range(start, start + HEAD_BYTES, 2), *(rng.randrange(start, end) for _ in range(20))]:
        copy = damaged_copy(path, tmp_path / "copy", "00000001.log", offset, bytes(end - offset))
        assert content_of(copy) == before, "torn at that byte"
    for offset in rng.sample(range(start // 512 * 512 + 512, end - 512, 512), 15):
        copy = damaged_copy(path, tmp_path / "copy", "00000001.log", offset, bytes(512))
        assert content_of(copy) == before, "one sector was not written"


def initialised(path: Path) -> FileStorage:
    """Return an open store with one entry."""
    storage = FileStorage(path)
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1)])
    return storage


@pytest.fixture
def store_with_zero_in_its_last_head(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, int]:
    """A crashed store whose last head ends with a zero, as one in 256 does, and the offset of that head."""
    # The head ends with a checksum, which depends on the random id of the log.
    monkeypatch.setattr(os, "urandom", random.Random(1).randbytes)
    storage = initialised(tmp_path / "log")
    monkeypatch.undo()
    for index in range(2, 5000):
        start = storage._offset
        storage.write(None, [commands(1, index, index, 100)])
        head = Window(open_segment(str(tmp_path / "log"), 1)).head_at(start)
        assert head is not None
        if head.checksum >> 24 == 0 and start // SECTOR_BYTES == head.end // SECTOR_BYTES:
            break
    else:
        pytest.fail("no head ends with a zero")
    unsealed_copy(storage, tmp_path / "crash")
    storage.close()
    return tmp_path / "crash", start


def test_damaged_head_that_ends_with_a_zero_is_no_torn_write(
    store_with_zero_in_its_last_head: tuple[Path, int], tmp_path: Path
) -> None:
    path, start = store_with_zero_in_its_last_head
    original = (path / "00000001.log").read_bytes()
    assert original[start + HEAD_BYTES - 1] == 0
    for offset in range(start, start + HEAD_BYTES):
        copy = damaged_copy(path, tmp_path / "copy", "00000001.log", offset, bytes([original[offset] ^ 1]))
        with pytest.raises(StorageCorrupt, match=rf"damaged at byte {start}: the last write record"):
            content_of(copy)


@pytest.mark.parametrize("head_bytes_in_sector", range(ALIGNMENT, HEAD_BYTES, ALIGNMENT))
def test_zeros_in_an_intact_head_do_not_excuse_a_damaged_step(tmp_path: Path, head_bytes_in_sector: int) -> None:
    """The sizes and the offset in a head end with zeros, and a sector may end there."""
    storage = initialised(tmp_path / "log")
    index = 2
    while (start := storage._offset) % SECTOR_BYTES != SECTOR_BYTES - head_bytes_in_sector:
        storage.write(None, [commands(1, index, index, index)])
        index += 1
    storage.write(Ballot(2, "voted-for-n2"), [])
    at = (tmp_path / "log" / "00000001.log").read_bytes().index(b"voted-for-n2")
    copy = damaged_copy(unsealed_copy(storage, tmp_path / "crash"), tmp_path / "copy", "00000001.log", at, b"w")
    storage.close()
    with pytest.raises(StorageCorrupt, match=rf"damaged at byte {start}: the last write record"):
        content_of(copy)


def test_torn_write_is_dropped_again_if_a_crash_has_erased_only_its_head(tmp_path: Path) -> None:
    """To truncate a file, the file system overwrites the rest of the block with zeros. That write may be torn too."""
    storage = initialised(tmp_path / "log")
    start = storage._offset
    storage.write(None, [commands(1, 2, 2, 900)])
    crash = unsealed_copy(storage, tmp_path / "crash")
    copy = damaged_copy(crash, tmp_path / "copy", "00000001.log", start, bytes(HEAD_BYTES))
    storage.close()
    os.truncate(copy / "00000001.log", start + 200)
    assert content_of(copy)[0].last_entry.index == 1


def write_zeros(storage: FileStorage, size_bytes: int) -> tuple[int, int]:
    """Write entry 2 as a command that ends with zeros, like a torn write. Return the start and the end of its step."""
    start = storage._offset
    command = b"x" * 1500 + bytes(size_bytes - 1500)
    storage.write(None, [dataclasses.replace(commands(1, 2, 2), commands=(command,))])
    return start, storage._offset


@pytest.mark.parametrize("size_bytes", range(4096, 4096 + ALIGNMENT))
def test_damage_of_a_synced_last_step_is_reported_although_it_looks_torn(tmp_path: Path, size_bytes: int) -> None:
    storage = initialised(tmp_path / "log")
    start, end = write_zeros(storage, size_bytes)
    killed = shutil.copytree(tmp_path / "log", tmp_path / "killed")
    storage.close()
    damages = [
        (start + 1000, b"y"),
        (2 * SECTOR_BYTES, bytes(SECTOR_BYTES)),
        (start + HEAD_BYTES, b"\xff"),
        (start, bytes(HEAD_BYTES)),
        (start, bytes(end - SEAL_BYTES - start)),
        (end - 100, b"y" * 100),
    ]
    for offset, content in damages:
        copy = damaged_copy(killed, tmp_path / "copy", "00000001.log", offset, content)
        damaged = (copy / "00000001.log").read_bytes()
        with pytest.raises(StorageCorrupt, match=rf"damaged at byte {start}: the last write record"):
            content_of(copy)
        assert (copy / "00000001.log").read_bytes() == damaged


def test_synced_step_is_not_dropped_together_with_a_torn_one(tmp_path: Path) -> None:
    storage = initialised(tmp_path / "log")
    start, end = write_zeros(storage, 4096)
    storage.write(None, [commands(1, 3, 3, 900)])
    crash = unsealed_copy(storage, tmp_path / "crash")
    storage.close()
    torn = damaged_copy(crash, tmp_path / "torn", "00000001.log", end, bytes(SECTOR_BYTES - end % SECTOR_BYTES))
    with pytest.raises(StorageCorrupt, match=rf"damaged at byte {start}"):
        content_of(damaged_copy(torn, tmp_path / "copy", "00000001.log", start + 1000, b"y"))


def test_seal_of_the_last_step_protects_the_step_before_it(tmp_path: Path) -> None:
    """One sector holds the end and the seal of a step, and the head of the next one."""
    storage = initialised(tmp_path / "log")
    start, end = write_zeros(storage, 4096)
    storage.write(None, [commands(1, 3, 3, 900)])
    copy = damaged_copy(tmp_path / "log", tmp_path / "copy", "00000001.log", end - 100, bytes(SECTOR_BYTES))
    storage.close()
    with pytest.raises(StorageCorrupt, match=rf"damaged at byte {start}"):
        content_of(copy)


def test_seal_is_found_across_the_pieces_of_a_long_search(tmp_path: Path) -> None:
    storage = initialised(tmp_path / "log")
    start = storage._offset
    storage.close()
    segment = open_segment(str(tmp_path / "log"), 1, writable=True)
    for place in range(start + 2**20 - SEAL_BYTES, start + 2**20 + 1):
        os.ftruncate(segment.descriptor, start)
        os.pwrite(segment.descriptor, segment.seal_at(place - ALIGNMENT), place)
        assert not Window(segment).seal_follows(start), "a copy of an earlier seal"
        os.pwrite(segment.descriptor, segment.seal_at(place), place)
        assert Window(segment).seal_follows(start)


@pytest.mark.parametrize("shift", [-ALIGNMENT, 0, ALIGNMENT])
def test_seal_is_valid_only_in_its_place_in_a_large_segment(tmp_path: Path, shift: int) -> None:
    """The last three bytes of a seal repeat every 128 MiB. The search begins before that border, and ends behind it."""
    initialised(tmp_path / "log").close()
    segment = open_segment(str(tmp_path / "log"), 1, writable=True)
    period = 128 * 2**20
    place = 2 * period + shift + 1
    os.pwrite(segment.descriptor, segment.seal_at(place - period), place)
    assert not Window(segment).seal_follows(place - 1000), "a copy of an earlier seal"
    os.pwrite(segment.descriptor, segment.seal_at(place), place)
    assert Window(segment).seal_follows(place - 1000)


def test_open_seals_a_last_step_that_the_node_now_relies_on(tmp_path: Path) -> None:
    storage = initialised(tmp_path / "log")
    start, _ = write_zeros(storage, 4096)
    restarted = FileStorage(unsealed_copy(storage, tmp_path / "crash"))
    storage.close()
    assert restarted.open().last_entry.index == 2
    copy = damaged_copy(tmp_path / "crash", tmp_path / "copy", "00000001.log", start + 1000, b"y")
    restarted.close()
    with pytest.raises(StorageCorrupt, match=rf"damaged at byte {start}: the last write record"):
        content_of(copy)


def test_write_is_durable_although_its_seal_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file system that copies on write may have no room for the seal."""
    storage = initialised(tmp_path / "log")
    failing = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    monkeypatch.setattr(os, "pwrite", failing)
    _, end = write_zeros(storage, 4096)
    monkeypatch.undo()
    assert failing.call_args.args[2] == end - SEAL_BYTES
    assert content_of(shutil.copytree(tmp_path / "log", tmp_path / "killed"))[0].last_entry.index == 2
    storage.close()
