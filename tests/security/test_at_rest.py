"""Encrypted snapshots: their content is unreadable, and every change is detected."""

from __future__ import annotations

from pathlib import Path

import pytest

from geraft.errors import ConfigError, StorageCorrupt, StorageFailed
from geraft.security.at_rest import HEAD_BYTES, TAG_BYTES, EncryptedRepository
from geraft.storage.snapshot_repositories import CHUNK_BYTES, MemoryRepository

OLD, NEW = b"o" * 32, b"n" * 32
SNAPSHOT = bytes(range(256)) * (3 * CHUNK_BYTES // 256)


@pytest.fixture
def below() -> MemoryRepository:
    return MemoryRepository()


def test_stored_bytes_reveal_nothing_and_differ_each_time(below: MemoryRepository) -> None:
    repository = EncryptedRepository(below, lambda: [OLD])
    stored = []
    for _ in range(2):
        repository.save(7, [SNAPSHOT[:100], SNAPSHOT[100:]])
        stored.append(b"".join(below.open(7)))
    assert b"".join(repository.open(7)) == SNAPSHOT
    assert SNAPSHOT[:16] not in stored[0]
    assert stored[0][HEAD_BYTES:] != stored[1][HEAD_BYTES:]


SEALED = CHUNK_BYTES + TAG_BYTES
DAMAGE = {
    "a bit": lambda stored: stored[:500] + bytes([stored[500] ^ 1]) + stored[501:],
    "the salt": lambda stored: stored[: HEAD_BYTES - 1] + bytes([stored[HEAD_BYTES - 1] ^ 1]) + stored[HEAD_BYTES:],
    "the end is missing": lambda stored: stored[:-SEALED],
    "all but the head is missing": lambda stored: stored[:HEAD_BYTES],
    "a piece is missing": lambda stored: stored[:HEAD_BYTES] + stored[HEAD_BYTES + SEALED :],
    "two pieces have changed places": lambda stored: (
        stored[:HEAD_BYTES]
        + stored[HEAD_BYTES + SEALED : HEAD_BYTES + 2 * SEALED]
        + stored[HEAD_BYTES : HEAD_BYTES + SEALED]
        + stored[HEAD_BYTES + 2 * SEALED :]
    ),
    "something follows": lambda stored: stored + b"x",
    "it was never encrypted": lambda stored: SNAPSHOT,
    "nothing": lambda stored: b"",
}


@pytest.mark.parametrize("case", DAMAGE)
def test_any_change_is_detected(below: MemoryRepository, case: str) -> None:
    repository = EncryptedRepository(below, lambda: [OLD])
    repository.save(7, [SNAPSHOT])
    below.save(7, [DAMAGE[case](b"".join(below.open(7)))])
    with pytest.raises(StorageCorrupt):
        b"".join(repository.open(7))


def test_one_snapshot_cannot_replace_another(below: MemoryRepository) -> None:
    repository = EncryptedRepository(below, lambda: [OLD])
    repository.save(7, [SNAPSHOT])
    below.save(8, below.open(7))
    with pytest.raises(StorageCorrupt):
        b"".join(repository.open(8))


def test_a_new_key_is_added_as_the_first_line(below: MemoryRepository, tmp_path: Path) -> None:
    keys = tmp_path / "snapshots.key"
    with pytest.raises(ConfigError, match="must have keys of 64 hexadecimal digits"):
        EncryptedRepository(below, keys)
    keys.write_text("")
    with pytest.raises(ConfigError, match="there must be at least one key"):
        EncryptedRepository(below, keys)
    keys.write_text(f"{OLD.hex()}\n")
    repository = EncryptedRepository(below, keys)
    repository.save(7, [b"old"])
    keys.write_text(f"{NEW.hex()}\n{OLD.hex()}\n")
    repository.save(8, [b"new"])
    assert [b"".join(repository.open(index)) for index in (7, 8)] == [b"old", b"new"]
    keys.write_text(f"{NEW.hex()}\n")
    assert b"".join(repository.open(8)) == b"new"
    with pytest.raises(StorageFailed, match="a key that is not among those given"):
        b"".join(repository.open(7))
