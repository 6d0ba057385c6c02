"""The check record outlasts a restart, but neither a recovery nor its own damage stops a node."""

from __future__ import annotations

from pathlib import Path

import pytest

from geraft.core.entries import StateHash
from geraft.storage.base import Identity
from geraft.storage.check_record import CheckRecord, Difference

IDENTITY = Identity("cluster", "n1", "store")
DIFFERENCE = Difference(StateHash(7, b"\0\0\0\1hash", True), 9)


@pytest.fixture
def path(tmp_path: Path) -> str:
    record = CheckRecord(str(tmp_path / "log.db"), IDENTITY)
    record.note_match(5)
    record.note_match(3)
    record.set_difference(DIFFERENCE)
    return str(tmp_path / "log.db")


def test_record_is_read_again(path: str) -> None:
    record = CheckRecord(path, IDENTITY)
    assert (record.matched_index, record.difference) == (5, DIFFERENCE)


@pytest.mark.parametrize("field", ["cluster_id", "store_id"])
def test_record_of_another_identity_is_ignored(path: str, field: str) -> None:
    record = CheckRecord(path, IDENTITY._replace(**{field: "other"}))
    assert (record.matched_index, record.difference) == (0, None)


@pytest.mark.parametrize("content", [b"", b"\xff\0", b"5", b"[[], 1, null]"])
def test_damaged_record_is_reported(path: str, content: bytes, caplog: pytest.LogCaptureFixture) -> None:
    Path(f"{path}.checked").write_bytes(content)
    assert CheckRecord(path, IDENTITY).difference is None
    assert "can't be read" in caplog.text


def test_failed_write_is_reported_and_raises_nothing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    record = CheckRecord(str(tmp_path / "missing" / "log.db"), IDENTITY)
    record.set_difference(DIFFERENCE)
    assert record.difference == DIFFERENCE and "can't be written" in caplog.text
