"""The quarantine record outlasts a restart, but neither a recovery nor its own damage stops a node."""

from __future__ import annotations

from pathlib import Path

import pytest

from geraft.storage.base import Identity
from geraft.storage.quarantine_record import Difference, QuarantineRecord

IDENTITY = Identity("cluster", "n1", "store")
DIFFERENCE = Difference(5, 7, b"\0\0\0\1hash", 9)


@pytest.fixture
def path(tmp_path: Path) -> str:
    QuarantineRecord(str(tmp_path / "log.db"), IDENTITY).set(DIFFERENCE)
    return str(tmp_path / "log.db")


def test_record_is_read_again_until_it_is_cleared(path: str) -> None:
    record = QuarantineRecord(path, IDENTITY)
    assert record.difference == DIFFERENCE
    record.clear()
    assert record.difference is None and not Path(f"{path}.diverged").exists()


@pytest.mark.parametrize("field", ["cluster_id", "store_id"])
def test_record_of_another_identity_is_ignored(path: str, field: str) -> None:
    assert QuarantineRecord(path, IDENTITY._replace(**{field: "other"})).difference is None


@pytest.mark.parametrize("content", [b"", b"\xff\0", b"5", b'[[], 1, 2, "", 3]'])
def test_damaged_record_is_reported(path: str, content: bytes, caplog: pytest.LogCaptureFixture) -> None:
    Path(f"{path}.diverged").write_bytes(content)
    assert QuarantineRecord(path, IDENTITY).difference is None
    assert "can't be read" in caplog.text


def test_failed_write_is_reported_and_raises_nothing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    record = QuarantineRecord(str(tmp_path / "missing" / "log.db"), IDENTITY)
    record.set(DIFFERENCE)
    assert record.difference == DIFFERENCE and "can't be written" in caplog.text
