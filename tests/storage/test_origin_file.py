"""The file that tells a data directory from its copies."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from geraft.storage.origin_file import is_copy, record_origin


def test_rule_22_directory_with_the_same_inode_number_on_another_disk_is_a_copy(tmp_path: Path) -> None:
    store, file = str(tmp_path / "log.db"), tmp_path / "log.db.origin"
    record_origin(store)
    recorded = json.loads(file.read_text())
    if "generation" not in recorded:
        pytest.skip("this file system has no generations of inodes")
    assert not is_copy(store)
    file.write_text(json.dumps({**recorded, "generation": recorded["generation"] + 1}))
    assert is_copy(store)
    file.write_text(json.dumps({"inode": recorded["inode"]}))  # written in a sandbox that hides the generation
    assert not is_copy(store)


@pytest.mark.parametrize("content", [b"", b"[]", b"\xff"])
def test_damaged_file_does_not_make_a_copy_of_the_original(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "log.db.origin").write_bytes(content)
    assert not is_copy(str(tmp_path / "log.db"))
