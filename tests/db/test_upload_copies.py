"""Local copies of uploads, on a real disk."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

pytest.importorskip("apsw", reason="make .venv/dev installs it")

from geraft import files
from geraft.db import upload_copies
from geraft.db.upload_copies import COPY_BYTES_MIN, UploadCopies
from geraft.db.upload_ledger import HEADER, LEDGER_NAME, Ledger
from geraft.db.uploads import Upload, Uploads


class Site:
    """Uploads with room for two copies."""

    def __init__(self, directory: Path) -> None:
        self.uploads = Uploads(None, os.urandom(4).hex())
        self.folder = directory / f"geraft-uploads-{os.geteuid()}"
        self.bytes_max = 2 * COPY_BYTES_MIN

    def path(self, name: str) -> Path:
        return Path(UploadCopies(self.folder.parent, "uploads", self.bytes_max).path(self.uploads, name))

    def add(self, name: str, content: bytes = b"true") -> Path:
        return self.path(self.uploads.save(name, [content], overwrite=True))

    def age_copies(self) -> None:
        for link in self.folder.glob("*.used"):
            os.utime(link, (0, link.lstat().st_mtime - 7200), follow_symlinks=False)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(upload_copies, "KEPT_SECONDS", 3600)
    return Site(tmp_path)


def test_path_follows_the_upload_and_keeps_its_name(site: Site) -> None:
    name = "a/é b.tar.gz"
    old, new = site.add(name, b"old"), site.add(name, b"new")
    assert (old.read_bytes(), new.read_bytes(), new.name) == (b"old", b"new", "é b.tar.gz")
    assert new.stat().st_ino == site.path(name).stat().st_ino
    site.uploads.delete(name)
    assert not site.path(name).exists()


def test_copy_is_private_and_read_only_with_its_directories(site: Site) -> None:
    copy = site.add("a/b")
    assert [stat.S_IMODE(one.stat().st_mode) for one in (copy, *copy.parents[:3])] == [0o400, 0o500, 0o500, 0o700]
    site.folder.chmod(0o755)
    with pytest.raises(PermissionError, match="other users"):
        site.path("a/b")


@pytest.mark.parametrize("name", ["", "new", "a/b/new"])
def test_path_of_a_missing_upload_cannot_be_created(site: Site, name: str) -> None:
    with pytest.raises(FileNotFoundError):
        site.path(name).read_bytes()
    with pytest.raises((FileNotFoundError, FileExistsError, PermissionError)):
        site.path(name).mkdir(parents=True, exist_ok=True)
    with pytest.raises((FileNotFoundError, PermissionError)):
        site.path(name).write_bytes(b"lost")


def test_changed_or_deleted_copy_is_restored(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    copy = site.add("a")
    copy.chmod(0o600)
    copy.write_bytes(b"fake")
    assert site.path("a").read_bytes() == b"true"
    assert "is discarded" in caplog.text
    copy.parent.chmod(0o700)
    copy.unlink()
    assert site.path("a").read_bytes() == b"true"


def test_least_recently_used_copy_is_evicted_unless_it_was_just_handed_out(site: Site) -> None:
    first, second = site.add("a/1"), site.add("a/2")
    site.age_copies()
    site.path("a/1")
    site.age_copies()
    third = site.add("a/3")
    assert (first.exists(), second.parents[1].exists()) == (True, False)
    site.path("a/1")
    large = site.add("large", bytes(3 * COPY_BYTES_MIN))
    assert [one.exists() for one in (first, third, large)] == [True] * 3


def test_eviction_removes_only_copies_and_abandoned_downloads(
    site: Site, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = site.add("a.png")
    copy.parent.chmod(0o700)
    foreign = [copy.with_suffix(".webp"), site.folder / "note", site.folder.parent / "a.partial"]
    partial = site.folder / "a.partial"
    for one in *foreign, partial:
        one.touch()
    site.age_copies()
    site.add("large", bytes(2 * COPY_BYTES_MIN))
    assert (copy.exists(), partial.exists(), "not replicated" in caplog.text) == (False, True, True)
    monkeypatch.setattr(upload_copies, "ABANDONED_SECONDS", -1)
    site.add("b")
    assert [one for one in (*foreign, partial) if one.exists()] == foreign


def test_upload_that_is_replaced_during_the_copy_is_copied_again(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def replace_and_read(upload: Upload, start: int, stop: int) -> Iterator[bytes]:
        monkeypatch.undo()
        site.uploads.save("a", [b"new"], overwrite=True)
        return upload.parts(start, stop)

    monkeypatch.setattr(Upload, "parts", replace_and_read)
    assert (site.add("a").read_bytes(), list(site.folder.rglob("*.partial"))) == (b"new", [])


def test_copy_leaves_the_reserve_of_the_disk(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "disk_space", lambda path: files.DiskSpace(103, 100))
    with pytest.raises(OSError, match="no room"):
        site.add("a")


def test_workers_share_the_folder_while_they_evict(site: Site) -> None:
    names = [f"a/{number}" for number in range(16)]
    for name in names:
        site.uploads.save(name, [name.encode()])
    for name in names[::2]:
        site.path(name)
    site.age_copies()
    asked = sorted(names * 4)
    with ThreadPoolExecutor(8) as pool:
        paths = list(pool.map(site.path, asked))
    assert [path.read_text() for path in paths] == asked


def test_new_copies_rarely_scan_the_folder_and_keep_the_limit(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_copies, "KEPT_SECONDS", -3600)
    monkeypatch.setattr(os, "scandir", scan := Mock(wraps=os.scandir))
    site.bytes_max = 20 * COPY_BYTES_MIN
    counts = []
    for number in range(60):
        site.add(str(number))
        counts.append(sum(name.endswith(".used") for name in os.listdir(site.folder)))
    assert counts == [*range(1, 21), *[20] * 40]
    assert scan.call_count == 3  # at the first copy, and then once for every 20 evictions


def test_copy_that_the_ledger_lacks_counts_towards_the_limit(site: Site) -> None:
    first = site.add("first")
    (site.folder / "id").mkdir()
    (site.folder / "id" / "name").write_bytes(b"")
    site.age_copies()
    (site.folder / "id.used").symlink_to("id/name")
    site.add("third")
    assert (first.exists(), (site.folder / "id" / "name").exists()) == (False, True)


def test_copy_that_another_program_removes_no_longer_counts(site: Site) -> None:
    first, second = site.add("first"), site.add("second")
    site.age_copies()
    (site.folder / f"{second.parent.name}.used").unlink()
    site.add("third")
    assert first.exists()


@pytest.mark.parametrize("damage", ["deleted", "empty", "zeros", "lines lost", "lines damaged"])
def test_damaged_ledger_is_rebuilt(site: Site, damage: str) -> None:
    first, second = site.add("first"), site.add("second")
    ledger = site.folder / LEDGER_NAME
    header = ledger.read_bytes()[: HEADER.size]
    contents = {"zeros": bytes(100), "lines lost": header, "lines damaged": header + b"1 \xff\0 x\n"}
    ledger.write_bytes(contents.get(damage, b""))
    if damage == "deleted":
        ledger.unlink()
    site.age_copies()
    site.path("second")
    third = site.add("third")
    assert [one.exists() for one in (first, second, third)] == [False, True, True]


def test_limit_holds_although_the_ledger_cannot_be_written(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    first = site.add("first")
    site.age_copies()
    monkeypatch.setattr(Ledger, "save", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    second, third = site.add("second"), site.add("third")
    assert [one.exists() for one in (first, second, third)] == [False, True, True]


def test_abandoned_download_is_removed_by_the_next_copy(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.add("a")
    (partial := site.folder / "downloads" / "a.partial").touch()
    site.add("b")
    assert partial.exists()
    monkeypatch.setattr(upload_copies, "ABANDONED_SECONDS", -1)
    site.add("c")
    assert not partial.exists()
