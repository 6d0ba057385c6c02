"""Backups and snapshots in a bucket that allows little, and counts their requests."""

from __future__ import annotations

import errno
import gc
import os
import secrets
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import Mock, patch

import pytest
from backup_headers import put_full, retention_after
from click.testing import CliRunner
from followed_site import Site

from geraft import FsspecRepository
from geraft.backups import claim, saver, transfers
from geraft.backups.location import BackupDirectory
from geraft.backups.settings import BACKUP_SECONDS_MAX, ContinuousBackup
from geraft.cli import main
from geraft.errors import ConfigError, SnapshotFailed, StorageFailed
from geraft.testing.cluster import wait_until

if TYPE_CHECKING:
    from strict_bucket import StrictBucket

pytestmark = pytest.mark.slow  # the import of moto takes seconds

PART_BYTES = 5 * 2**20
NOW = datetime.now(UTC)


@pytest.fixture(scope="module")
def server() -> Iterator[StrictBucket]:
    pytest.importorskip("moto", reason="make .venv/dev installs it")
    s3fs = pytest.importorskip("s3fs", reason="make .venv/dev installs it")
    from strict_bucket import StrictBucket, direct_clients_to

    bucket = StrictBucket()
    threading.Thread(target=bucket.server.serve_forever, daemon=True).start()
    with pytest.MonkeyPatch.context() as patch:
        direct_clients_to(bucket.server.server_port, patch)
        patch.setattr(s3fs.S3FileSystem, "default_block_size", PART_BYTES)
        patch.setattr(s3fs.S3FileSystem, "_cache", {})  # A cached client keeps its endpoint.
        yield bucket
    bucket.server.shutdown()


@pytest.fixture
def bucket(server: StrictBucket) -> StrictBucket:
    server.denied.clear()
    server.actions.clear()
    return server


@pytest.fixture
def url(bucket: StrictBucket) -> str:
    return f"s3://backups/shop/{secrets.token_hex(4)}"


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def test_large_files_are_uploaded_in_equal_parts_without_a_copy(url: str) -> None:
    pieces = [os.urandom(size) for size in (17, 6_000_000, 0, 3_000_000, 4_000_000, 5)]
    place = BackupDirectory(url)
    name = place.put(pieces, NOW, 1).rpartition("/")[2]
    assert b"".join(place.read_in_pieces(name)) == b"".join(pieces)
    repository = FsspecRepository(url)
    repository.save(1, pieces)
    assert b"".join(repository.open(1)) == b"".join(pieces)


@pytest.mark.parametrize("size_bytes", [10, PART_BYTES, PART_BYTES + 10])
def test_rule_30_broken_upload_leaves_no_backup(url: str, bucket: StrictBucket, size_bytes: int) -> None:
    def pieces() -> Iterator[bytes]:
        yield bytes(size_bytes)
        raise SnapshotFailed("the leader is gone")

    bucket.denied.add("DELETE")
    place = BackupDirectory(url)
    with pytest.raises(SnapshotFailed):
        place.put(pieces(), NOW, 1)
    gc.collect()
    assert place.names(NOW) == []


def test_segment_takes_one_request_each_way(url: str, bucket: StrictBucket) -> None:
    place = BackupDirectory(url)
    place.put_segment("identity.0", 1, 1, 1, NOW, b"entries")
    (segment,) = place.segments("identity.0", 1)
    assert place.read(segment) == b"entries"
    assert bucket.actions == ["PUT", "LIST", "GET"]


def test_segments_that_may_not_be_deleted_are_reported(url: str, bucket: StrictBucket) -> None:
    place = BackupDirectory(url)
    put_full(place, NOW - timedelta(days=1), 20)
    place.put_segment("identity.0", 1, 1, 9, NOW - timedelta(days=2), b"entries")
    place.put_segment("identity.0", 10, 10, 30, NOW, b"entries")
    bucket.denied.add("DELETE")
    # Newer releases of s3fs report the refusal themselves.
    with pytest.raises(
        StorageFailed, match=r"can't be cleaned up: .*(were not deleted|Failed to delete .*AccessDenied)"
    ):
        retention_after(place, NOW, 30).expire(timedelta(hours=1))
    bucket.denied.clear()
    retention_after(place, NOW, 30).expire(timedelta(hours=1))
    assert place.runs("identity.0") == [10]


def test_only_the_cleanup_needs_the_right_to_delete(
    url: str, bucket: StrictBucket, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    import fsspec

    monkeypatch.setattr(saver, "IDLE_SECONDS", 0.1)
    bucket.denied.add("DELETE")
    fsspec.filesystem("s3").pipe_file(f"{url}/2020-01-01T00-00-00.000000Z-1.geraft.temporary", b"half")
    site.follow(url=url, keep_days=0.2 / 86400)
    wait_until("the cleanup fails twice", lambda: len(site.warnings) > 1)
    at = site.add(0)
    site.add_saved(1)  # The segments must reach beyond `at`, as the next full backup may already be ahead of them.
    assert site.export(at, "--backup", url) == [0]
    assert all(line.startswith("old backups stay") for line in site.warnings)
    assert site.store.node.status().backup_error == ""


def test_scheduled_backup_succeeds_without_the_right_to_delete(url: str, bucket: StrictBucket, site: Site) -> None:
    bucket.denied.add("DELETE")
    put_full(BackupDirectory(url), NOW - timedelta(days=1), 1, f"{site.store.node.status().identity}.0")
    done = CliRunner().invoke(main, ["backup", url, "--keep", "1", "--seeds", site.address])
    assert done.exit_code == 0
    assert "warning: old backups stay" in done.output and "can't be cleaned up" in done.output


@pytest.mark.parametrize("denied", [{"LIST", "GET", "HEAD"}, {"GET", "HEAD"}], ids=["upload", "upload and list"])
def test_single_backup_needs_no_right_to_read(url: str, bucket: StrictBucket, site: Site, denied: set[str]) -> None:
    put_full(BackupDirectory(url), NOW - timedelta(days=1), 1, f"{site.store.node.status().identity}.0")
    bucket.denied |= denied
    assert CliRunner().invoke(main, ["backup", url, "--seeds", site.address]).exit_code == 0
    bucket.denied.clear()
    assert len(BackupDirectory(url).names(NOW)) == 2


def test_rule_47_failing_read_is_no_reason_to_skip_the_test_for_encryption(
    url: str, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    (key := site.directory / "key").write_text("a" * 64)
    assert CliRunner().invoke(main, ["backup", url, "--key-file", str(key), "--seeds", site.address]).exit_code == 0
    site.add(0)
    monkeypatch.setattr(transfers, "_read_range", Mock(side_effect=OSError(errno.EBUSY, "Service Unavailable")))
    done = CliRunner().invoke(main, ["backup", url, "--seeds", site.address])
    assert done.exit_code == 1 and "Service Unavailable" in done.output
    assert len(BackupDirectory(url).names(NOW)) == 1


def test_old_s3fs_writes_the_backup_and_names_the_extra(url: str, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    put_full(BackupDirectory(url), NOW - timedelta(days=1), 1, f"{site.store.node.status().identity}.0")
    monkeypatch.setattr("s3fs.S3FileSystem._cache", {})
    monkeypatch.setattr("s3fs.S3FileSystem.rm_file", Mock(side_effect=NotImplementedError))  # as in s3fs 0.4.2
    done = CliRunner().invoke(main, ["backup", url, "--keep", "1", "--seeds", site.address])
    assert done.exit_code == 0
    assert "s3fs is too old to delete files: install geraft with its extra s3" in done.output
    with pytest.raises(StorageFailed, match="extra s3"):
        FsspecRepository(url).delete(1)


@pytest.mark.parametrize("missing", [["s3fs"], ["s3fs", "fsspec", "fsspec.core"]])
def test_missing_package_names_the_extra(url: str, missing: list[str]) -> None:
    with (
        patch.dict(sys.modules["fsspec.registry"]._registry, clear=True),
        patch.dict(sys.modules, dict.fromkeys(missing)),
    ):
        for use in ContinuousBackup(url).check, lambda: BackupDirectory(url):
            with pytest.raises(ConfigError, match="install geraft with its extra s3"):
                use()


def test_write_takes_one_request_and_its_position_none(url: str, bucket: StrictBucket, site: Site) -> None:
    site.follow(url=url)
    wait_until("it saves", lambda: site.store.node.status().backup_age_seconds)
    bucket.actions.clear()
    site.store.open_doors()
    wait_until("it is saved", lambda: bucket.actions)
    with patch.object(site._saver, "_read", wraps=site._saver._read) as read:
        wait_until("the Saver has looked for entries ten more times", lambda: read.call_count >= 10)
    assert bucket.actions == ["PUT"]


def test_idle_site_costs_under_half_a_dollar_a_month(
    url: str, bucket: StrictBucket, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert min(BACKUP_SECONDS_MAX, claim.QUIET.total_seconds()) > saver.IDLE_SECONDS + 15
    segments_a_month = 30 * 86400 / saver.IDLE_SECONDS
    monkeypatch.setattr(saver, "CHECK_SEGMENTS", int(saver.CHECK_SECONDS / saver.IDLE_SECONDS))
    monkeypatch.setattr(saver, "IDLE_SECONDS", 0)
    site.follow(url=url, segment_seconds=0.01)
    wait_until("it saves", lambda: site.store.node.status().backup_age_seconds)
    bucket.actions.clear()
    wait_until("it has checked its files", lambda: bucket.actions.count("PUT") > saver.CHECK_SEGMENTS)
    requests_a_segment = len(bucket.actions) / bucket.actions.count("PUT")
    assert "LIST" in bucket.actions
    assert segments_a_month * requests_a_segment * 0.005 / 1000 < 0.5


def test_lasting_error_is_reported_and_backs_off(url: str, bucket: StrictBucket, site: Site) -> None:
    bucket.denied.add("LIST")
    site.follow(url=url, segment_seconds=0.01)
    wait_until("it is reported", lambda: "AccessDenied" in site.store.node.status().backup_error)
    time.sleep(0.5)  # the pauses grow to an eighth of a second
    began_at = time.monotonic()
    bucket.actions.clear()
    wait_until("it has tried five times", lambda: len(bucket.actions) >= 5)
    assert time.monotonic() - began_at > 0.5
    bucket.denied.clear()
    wait_until("it works again", lambda: not site.store.node.status().backup_error)


def test_upload_outlasts_the_default_time_limit_of_s3fs(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("s3fs.S3FileSystem._cache", {})
    monkeypatch.setattr("s3fs.S3FileSystem.read_timeout", 1e-9)
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    place = BackupDirectory(url)
    name = place.put([b"state"], NOW, 1).rpartition("/")[2]
    assert place.names(NOW) == [name]
