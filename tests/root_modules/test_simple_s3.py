"""Snapshots and backups on an object store: moto's S3 server, over HTTP."""

from __future__ import annotations

import random
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest
from backup_headers import full_backup, retention_after

from geraft import FsspecRepository
from geraft.admin.command import Failed
from geraft.backups.location import BackupDirectory
from geraft.cli.backup_files import fetched_backup
from geraft.errors import StorageCorrupt, StorageFailed

pytestmark = pytest.mark.slow


@pytest.fixture
def url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Return the URL of the server. It is imported here, as that takes seconds which other tests need not spend."""
    moto_server = pytest.importorskip("moto.server")
    boto3 = pytest.importorskip("boto3")
    pytest.importorskip("s3fs")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "anything")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    server = moto_server.ThreadedMotoServer(ip_address="127.0.0.1", port=0)
    server.start()
    host, port = server.get_host_and_port()
    url = f"http://{host}:{port}"
    boto3.client("s3", endpoint_url=url).create_bucket(Bucket="snapshots")
    yield url
    server.stop()


def test_snapshots_are_objects_of_a_bucket(url: str) -> None:
    repository = FsspecRepository("s3://snapshots/n1", endpoint_url=url)
    assert repository.indexes() == []
    large = random.Random(1).randbytes(12_000_000)  # more than one part of an upload
    repository.save(5, iter([large[:7_000_000], large[7_000_000:]]))
    repository.save(6, [b"small"])
    repository.save(7, [])
    assert [b"".join(repository.open(index)) for index in (5, 6, 7)] == [large, b"small", b""]
    repository.delete(6)
    repository.delete(6)
    assert FsspecRepository("s3://snapshots/n1", endpoint_url=url).indexes() == [5, 7]
    with pytest.raises(StorageFailed, match="no snapshot"):
        b"".join(repository.open(6))

    def broken_off() -> Iterator[bytes]:
        yield b"half"
        raise ConnectionError("the sender is gone")

    with pytest.raises(StorageFailed, match="the sender is gone"):
        repository.save(8, broken_off())
    assert repository.indexes() == [5, 7]

    files = repository._files
    name = repository._path(5)
    files.pipe_file(name, files.cat_file(name)[:-20])
    files.invalidate_cache()
    with pytest.raises(StorageCorrupt):
        b"".join(repository.open(5))


def test_backups_are_objects_of_a_bucket(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", url)
    place = BackupDirectory("s3://snapshots/backups/")
    assert place.names(datetime.now(UTC)) == []
    days = [datetime(2025, 12, day, 18, tzinfo=UTC) for day in (22, 23, 24)]
    for day in days:
        assert place.put([full_backup(day, day.day)], day, day.day).startswith("s3://snapshots/backups/2025-12-")
    assert [name[:10] for name in retention_after(place, days[2], 24).keep(2)] == ["2025-12-22"]
    for source, at, expected in (
        ("s3://snapshots/backups", None, days[2]),
        ("s3://snapshots/backups", datetime(2025, 12, 24, 17, tzinfo=UTC), days[1]),
        (f"s3://snapshots/backups/{place.names(days[2])[0]}", None, days[1]),
    ):
        with fetched_backup(source, at) as file:
            assert file.read_bytes() == full_backup(expected, expected.day)
    with pytest.raises(Failed, match="has no backup of"), fetched_backup("s3://snapshots/backups", days[0]):
        pass
