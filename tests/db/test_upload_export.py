"""The export of uploads into a directory, from a real node."""

from __future__ import annotations

import os
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import geraft.db
from geraft.db.upload_export import export_uploads
from geraft.db.uploads import CHUNK_BYTES, Upload, Uploads

pytestmark = pytest.mark.slow  # the first test starts a node


@pytest.fixture
def uploads(store: Any, name: str) -> Uploads:
    return Uploads(store, name)


@pytest.fixture
def database(store: Any, name: str) -> Iterator[Any]:
    with closing(geraft.db.connect(store, name, isolation_level=None)) as connection:
        yield connection


def left_out(database: Any, directory: Path, *names: str) -> set[str]:
    return {name for name, problem in export_uploads(database, str(directory), names) if problem}


def files_in(directory: Path) -> dict[str, bytes]:
    return {str(one.relative_to(directory)): one.read_bytes() for one in directory.rglob("*") if one.is_file()}


def test_named_files_and_directories_keep_their_times(uploads: Uploads, database: Any, tmp_path: Path) -> None:
    wanted = {"a/b/é": b"12", "a/empty": b"", "x" * 255: b"3"}
    for name, content in (wanted | {"a0": b"", "a.b": b""}).items():
        uploads.save(name, [content[:1], content[1:]], mtime=1e9 + 0.5)
    assert left_out(database, tmp_path, "a", "x" * 255, "none") == {"none"}
    assert (files_in(tmp_path), {(tmp_path / one).stat().st_mtime for one in wanted}) == (wanted, {1e9 + 0.5})


def test_different_files_are_kept_and_reported(uploads: Uploads, database: Any, tmp_path: Path) -> None:
    existing = {"same": b"12", "longer": b"123", "other": b"13", "shorter": b"1"}
    for name in [*existing, "pipe", "file/below", "z"]:
        uploads.save(name, [b"12"])
    existing["file"] = b""
    for name, content in existing.items():
        (tmp_path / name).write_bytes(content)
    os.mkfifo(tmp_path / "pipe")
    assert left_out(database, tmp_path) == {"longer", "other", "shorter", "pipe", "file/below"}
    assert files_in(tmp_path) == existing | {"z": b"12"}


def test_nothing_is_written_outside_the_directory(uploads: Uploads, database: Any, tmp_path: Path) -> None:
    names = {"../up", "a/../../up", str(tmp_path / "absolute"), "link", "linked/a/b"}
    for name in names:
        uploads.save("valid", [b"x"])
        database.execute("UPDATE files SET name = ? WHERE name = 'valid'", (name,))
    (target := tmp_path / "out").mkdir()
    (target / "link").symlink_to(tmp_path / "missing")
    (target / "linked").symlink_to(tmp_path)
    assert (left_out(database, target), os.listdir(tmp_path)) == (names, ["out"])


def test_incomplete_file_leaves_nothing(uploads: Uploads, database: Any, tmp_path: Path) -> None:
    uploads.save("a", [b"one", b"two"])
    database.execute("DELETE FROM chunks WHERE start = 3")
    assert (left_out(database, tmp_path), os.listdir(tmp_path)) == ({"a"}, [])


def test_large_file_is_written_and_compared_in_little_memory(uploads: Uploads, database: Any, tmp_path: Path) -> None:
    uploads.save("a", [bytes(20 * CHUNK_BYTES)])
    tracemalloc.start()
    try:
        assert [left_out(database, tmp_path) for _ in range(2)] == [set(), set()]
        assert tracemalloc.get_traced_memory()[1] < 10 * CHUNK_BYTES
    finally:
        tracemalloc.stop()
    assert (tmp_path / "a").stat().st_size == 20 * CHUNK_BYTES


def test_impossible_names_of_earlier_releases_stay_usable(uploads: Uploads, database: Any, tmp_path: Path) -> None:
    long = "写" * 90
    names = ["a", "a/b", long, f"{long}/b", f"{long}1.jpg", f"{long}2.jpg", f"b.{long}"]
    for name in names:
        uploads.save("valid", [b"old"])
        database.execute("UPDATE files SET name = ? WHERE name = 'valid'", (name,))
    for name in names:
        assert Upload(uploads, name).read() == b"old"
        uploads.save(name, [name.encode()], overwrite=True)
    for _ in range(2):
        paths = {"a/b": "a/b"}
        assert dict(export_uploads(database, str(tmp_path), [], paths.__setitem__)) == dict.fromkeys(names, "")
        assert files_in(tmp_path) == {paths[name]: name.encode() for name in names}
    for name in names:
        uploads.delete(name)
    assert uploads.listdir("") == ([], [])
