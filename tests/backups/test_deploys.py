"""A continuous backup can be restored after a deploy of a user's state machine."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

import geraft
from geraft.cli import main
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow


class Single(geraft.SimpleRaftApp, name="sum"):
    factor = 1

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.total: int = self.total + self.factor * int(request)
        return self.snapshot()

    def process_read(self, request: bytes) -> bytes:
        return self.snapshot()

    def snapshot(self) -> bytes:
        return b"%d" % self.total

    def restore(self, snapshot: bytes | None) -> None:
        self.total = int(snapshot or 0)


class Double(Single):
    factor = 2


def test_rule_54_backup_that_spans_a_deploy_is_restored_with_the_new_code(tmp_path: Path) -> None:
    (address,), bucket = free_addresses(1), tmp_path / "bucket"
    for count, kind in enumerate([Single, Double], 1):
        with geraft.open(tmp_path / "old", kind, members={"n1": address}, backup=str(bucket)) as node:
            wait_until("there is a full backup", lambda: len(list(bucket.glob("*.geraft"))) >= count)  # noqa: B023
            node.apply(b"5")
    place = ["--id", "n1", "--data-dir", str(tmp_path / "new"), "--bootstrap", f"n1={address}"]
    restored = CliRunner().invoke(main, ["restore", str(bucket), *place, "--app", f"{__name__}:Double"])
    assert restored.exit_code == 0, restored.output
    with geraft.open(tmp_path / "new", Double, members={"n1": address}) as node:
        assert node.read(b"") == b"15"
