"""The quarantine record outlasts a restart, but neither a recovery nor its own damage stops a node."""

from __future__ import annotations

from pathlib import Path

import pytest

from geraft.storage.base import Identity
from geraft.storage.quarantine_record import QuarantineRecord

IDENTITY = Identity("cluster", "n1", "store")
CHECK_INDEX = 7


@pytest.fixture
def path(tmp_path: Path) -> str:
    QuarantineRecord(str(tmp_path / "log.db"), IDENTITY).set(CHECK_INDEX)
    return str(tmp_path / "log.db")


def test_record_is_read_again_until_it_is_cleared(path: str) -> None:
    record = QuarantineRecord(path, IDENTITY)
    assert record.check_index == CHECK_INDEX
    record.clear()
    assert record.check_index == 0 and not Path(f"{path}.diverged").exists()


@pytest.mark.parametrize("field", ["cluster_id", "store_id"])
def test_record_of_another_identity_is_ignored(path: str, field: str) -> None:
    assert QuarantineRecord(path, IDENTITY._replace(**{field: "other"})).check_index == 0


@pytest.mark.parametrize("content", [b"", b"\xff\0", b"5", b"[[], 1]"])
def test_damaged_record_is_reported(path: str, content: bytes, caplog: pytest.LogCaptureFixture) -> None:
    Path(f"{path}.diverged").write_bytes(content)
    assert QuarantineRecord(path, IDENTITY).check_index == 0
    assert "can't be read" in caplog.text


def test_failed_write_is_reported_and_raises_nothing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    record = QuarantineRecord(str(tmp_path / "missing" / "log.db"), IDENTITY)
    record.set(CHECK_INDEX)
    assert record.check_index == CHECK_INDEX and "can't be written" in caplog.text
