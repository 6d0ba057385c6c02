"""A continuous backup can be restored after a deploy of a user's state machine."""

from __future__ import annotations

import shutil
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner

import geraft
from geraft.cli import main
from geraft.core.entries import EntryBatch, EntryKind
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


class DoubleWithVersion(Double):
    state_hash_version = 2


@pytest.mark.parametrize("edited", [Double, DoubleWithVersion])
def test_rule_54_backup_that_spans_a_deploy_is_restored_with_the_new_code(tmp_path: Path, edited: type[Double]) -> None:
    (address,), bucket = free_addresses(1), tmp_path / "bucket"
    for count, kind in enumerate([Single, edited], 1):
        with geraft.open(tmp_path / "old", kind, members={"n1": address}, backup=str(bucket)) as node:
            wait_until("there is a full backup", lambda: len(list(bucket.glob("*.geraft"))) >= count)  # noqa: B023
            node.apply(b"5")
    place = ["--id", "n1", "--data-dir", str(tmp_path / "new"), "--bootstrap", f"n1={address}"]
    restored = CliRunner().invoke(main, ["restore", str(bucket), *place, "--app", f"{__name__}:{edited.__name__}"])
    assert restored.exit_code == 0, restored.output
    with geraft.open(tmp_path / "new", edited, members={"n1": address}) as node:
        assert node.read(b"") == b"15"


@pytest.mark.parametrize("source", ["segments", "segments up to a time", "log", "log with unapplied entries"])
def test_rule_53_restore_compares_the_replies_up_to_its_last_command(tmp_path: Path, source: str) -> None:
    """The log has no check of replies, as in the first moments after a write."""
    (address,), bucket, old = free_addresses(1), tmp_path / "bucket", tmp_path / "old"
    config = geraft.Config(state_check_entries=0)
    with geraft.open(old, Single, members={"n1": address}, backup=str(bucket), config=config) as node:
        wait_until("there is a full backup", lambda: list(bucket.glob("*.geraft")))
        node.apply(b"5")
        at = datetime.now(UTC).isoformat()
        time.sleep(0.01)  # the next entry must have a later time
        node.apply(b"0")
    arguments = ["restore", str(bucket), "--id", "n1", "--data-dir", str(tmp_path / "new")]
    arguments += ["--bootstrap", f"n1={address}", *(["--at", at] if "time" in source else [])]
    if source.startswith("log"):
        shutil.rmtree(bucket / "log")
        arguments += ["--log", str(old)]
    if "unapplied" in source:
        with closing(geraft.SqliteStorage(old / "log.db")) as store:
            last = store.open().last_entry
            (batch,) = store.read(last.index, last.index, 1)
            store.write(
                None,
                [
                    EntryBatch(
                        term=last.term,
                        first_index=last.index + 1,
                        kind=EntryKind.COMMAND,
                        commands=(b"0",),
                        time=batch.time,
                    )
                ],
            )
    for edited, reason in ("Double", "gives other replies"), ("DoubleWithVersion", "had version 1"):
        refused = CliRunner().invoke(main, [*arguments, "--app", f"{__name__}:{edited}"])
        assert refused.exit_code and reason in refused.output
    restored = CliRunner().invoke(main, [*arguments, "--app", f"{__name__}:Single"])
    assert restored.exit_code == 0, restored.output
    with geraft.open(tmp_path / "new", Single, members={"n1": address}) as node:
        assert node.read(b"") == b"5"
