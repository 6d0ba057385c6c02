"""Files in a replicated database, on a real node."""

from __future__ import annotations

import io
import os
import random
import signal
import subprocess
import sys
import time
import tracemalloc
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import geraft
import geraft.db
from geraft.calls.web_requests import may_have_committed, request_block
from geraft.db import uploads as module
from geraft.db.link import DatabaseLink
from geraft.db.uploads import ABANDONED_SECONDS, CHUNK_BYTES, Upload, Uploads
from geraft.errors import CommandTooLarge
from geraft.pages.commands import Kind
from geraft.structures import Structures
from geraft.testing.ports import free_addresses

pytestmark = pytest.mark.slow  # the first test starts a node

CONTENT = random.Random(1).randbytes(2 * CHUNK_BYTES + 1000)


@pytest.fixture
def uploads(store: Any, name: str) -> Uploads:
    return Uploads(store, name)


def stored(store: Any, name: str) -> tuple[list[str | None], int]:
    """Return the names of all rows, with None for a loose one, and the bytes in all chunks."""
    with closing(geraft.db.connect(store, name)) as connection:
        names = [one for (one,) in connection.execute("SELECT name FROM files ORDER BY name")]
        return names, connection.execute("SELECT total(length(data)) FROM chunks").fetchone()[0]


def pass_time(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Set the clock of the module ahead."""
    monkeypatch.setattr(module, "time", type("Clock", (), {"time": lambda: time.time() + seconds}))


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, len(CONTENT)])
def test_saved_file_is_read_whole(uploads: Uploads, size: int) -> None:
    assert uploads.save("./a//b.bin", [CONTENT[:size]], mtime=12.5) == "a/b.bin"
    file = Upload(uploads, "a/b.bin")
    assert (file.size, file.modified, file.read()) == (size, 12.5, CONTENT[:size])


def test_reader_seeks_and_reads_like_bytes_io(uploads: Uploads) -> None:
    uploads.save("a", [CONTENT[:10], b"", CONTENT[10:]])
    ours, theirs = io.BufferedReader(Upload(uploads, "a"), CHUNK_BYTES), io.BytesIO(CONTENT)
    steps = [(5, 0, 10), (CHUNK_BYTES, 1, 50), (-3, 2, 10), (9, 2, 1), (3, 0, CHUNK_BYTES + 20), (-7, 1, -1)]
    for offset, whence, size in steps:
        assert (ours.seek(offset, whence), ours.read(size)) == (theirs.seek(offset, whence), theirs.read(size))


def test_reads_of_an_empty_database_write_nothing(uploads: Uploads, store: Any, name: str) -> None:
    assert (uploads.exists("a"), uploads.listdir("")) == (False, ([], []))
    with pytest.raises(FileNotFoundError):
        Upload(uploads, "a")
    assert DatabaseLink.of(store, name).seen_version == 0


def test_directories_are_the_prefixes_of_names(uploads: Uploads) -> None:
    for name in ("top", "a/é", "a/b/c", "a/b/d", "a/%", "a0", "a.b/x", "ä/\U0010ffff"):
        uploads.save(name, [])
    assert [uploads.listdir(path) for path in ("", "a/", "ä", "top", "none")] == [
        (["a", "a.b", "ä"], ["a0", "top"]),
        (["b"], ["%", "é"]),
        ([], ["\U0010ffff"]),
        ([], []),
        ([], []),
    ]
    assert [uploads.exists(name) for name in ("a", "a/b/", "a/b/c", "to", "a/_")] == [True, True, True, False, False]


@pytest.mark.parametrize("bad", ["", ".", "..", "../x", "a/../../x", "/x", "a\0", "a\udcff", "x" * 1025], ids=range(9))
def test_invalid_name_is_rejected(bad: str) -> None:
    with pytest.raises(ValueError, match="must be a relative path"):
        Uploads(None).save(bad, [b"x"])


def test_taken_name_is_refused_replaced_or_changed(uploads: Uploads, store: Any, name: str) -> None:
    uploads.save("a", [CONTENT])
    with pytest.raises(FileExistsError):
        uploads.save("a", [b"refused"])
    assert stored(store, name) == (["a"], len(CONTENT))
    assert uploads.save("a", iter([b"other"]), rename=lambda taken: taken + "2") == "a2"
    assert uploads.save("a", [b"new"], overwrite=True) == "a"
    assert [Upload(uploads, one).read() for one in ("a", "a2")] == [b"new", b"other"]
    assert stored(store, name) == (["a", "a2"], 8)


def test_threads_that_save_one_name_get_different_names(uploads: Uploads) -> None:
    with ThreadPoolExecutor(4) as pool:
        names = list(pool.map(lambda n: uploads.save("a", [b"%d" % n], rename=lambda taken: taken + "a"), range(4)))
    assert sorted(names) == ["a", "aa", "aaa", "aaaa"]
    assert [Upload(uploads, one).read() for one in names] == [b"0", b"1", b"2", b"3"]


def add_names(store: Any, name: str, names: Iterable[str]) -> None:
    with closing(geraft.db.connect(store, name)) as connection, connection:
        connection.executemany("INSERT INTO files VALUES (?1, ?1, 0, 0)", [(one,) for one in names])


def test_listdir_does_not_read_the_names_within_subdirectories(uploads: Uploads, store: Any, name: str) -> None:
    uploads.save("photos/cover", [])
    steps = []
    for numbers in range(50), range(50, 5000):
        add_names(store, name, (f"photos/{number % 5}/{number}" for number in numbers))
        (connection,) = uploads._idle
        uploads.listdir("photos")  # SQLite prepares the statements
        connection.set_progress_handler(step := Mock(return_value=0), 1)
        assert uploads.listdir("photos") == (["0", "1", "2", "3", "4"], ["cover"])
        steps.append(step.call_count)
    assert 0 < steps[1] <= 1.5 * steps[0]


@pytest.mark.parametrize("ends", [[""], ["/a"], ["/a", ".jpg"]], ids=["files", "subdirectories", "both"])
def test_listdir_needs_no_search_for_each_entry(uploads: Uploads, store: Any, name: str, ends: list[str]) -> None:
    uploads.save("photos/cover", [])
    add_names(store, name, (f"photos/{number}{ends[number % len(ends)]}" for number in range(499)))
    (connection,) = uploads._idle
    connection.set_progress_handler(step := Mock(return_value=0), 1)
    assert sum(map(len, uploads.listdir("photos"))) == 500
    assert step.call_count < 25 * 500


@pytest.mark.parametrize(("names_first", "searches"), [(1, 1), (2, 1), (3, 1), (2, 8), (16, 8)])
def test_listdir_finds_all_names_that_sort_next_to_a_subdirectory(
    uploads: Uploads, store: Any, name: str, monkeypatch: pytest.MonkeyPatch, names_first: int, searches: int
) -> None:
    monkeypatch.setattr("geraft.db.upload_listing.NAMES_FIRST", names_first)
    monkeypatch.setattr("geraft.db.upload_listing.SEARCHES_PER_NAME", searches)
    parts = ["a", "a\x01", "a.", "a0", "a1", "0", "\x01", "é", "\U0010ffff"]
    draw = random.Random(1)
    names = {"/".join(draw.choices(parts, k=draw.randint(1, 3))) for _ in range(150)}
    uploads.delete("none")  # creates the tables
    add_names(store, name, names)
    for prefix in "", *(f"{part}/" for part in parts):
        below = [one.removeprefix(prefix).partition("/") for one in sorted(names) if one.startswith(prefix)]
        directories = sorted({first for first, slash, _ in below if slash})
        assert uploads.listdir(prefix) == (directories, [first for first, slash, _ in below if not slash])


def test_paused_upload_is_invisible_and_holds_up_no_other(uploads: Uploads) -> None:
    def parts() -> Iterator[bytes]:
        yield b"first "
        uploads.save("other", [b"x"])
        assert uploads.listdir("") == ([], ["other"])
        yield b"second"

    uploads.save("slow", parts())
    assert Upload(uploads, "slow").read() == b"first second"


def test_failed_upload_leaves_no_chunk_and_does_not_count_as_a_change(uploads: Uploads, store: Any, name: str) -> None:
    def parts() -> Iterator[bytes]:
        yield from [b"x"] * 20
        raise ConnectionResetError

    uploads.save("a", [b"old"])
    with request_block():
        with pytest.raises(ConnectionResetError):
            uploads.save("a", parts(), overwrite=True)
        assert not may_have_committed()
    assert (Upload(uploads, "a").read(), stored(store, name)) == (b"old", (["a"], 3))


def test_file_above_the_limit_is_not_stored(store: Any, name: str) -> None:
    uploads = Uploads(store, name, bytes_max=5)
    uploads.save("fits", [b"123", b"45"])
    with pytest.raises(CommandTooLarge, match="larger than bytes_max, 5"):
        uploads.save("large", [b"123", b"456"])
    assert stored(store, name) == (["fits"], 5)


@pytest.mark.parametrize("is_committed", [True, False])
def test_cleanup_after_an_unknown_commit_keeps_a_published_file(
    uploads: Uploads, store: Any, name: str, monkeypatch: pytest.MonkeyPatch, is_committed: bool
) -> None:
    commit = DatabaseLink.commit

    def lose_the_answer(*arguments: Any, **options: Any) -> None:
        monkeypatch.undo()
        if is_committed:
            commit(*arguments, **options)
        raise geraft.db.CommitUnknown("no answer")

    def parts() -> Iterator[bytes]:
        yield b"whole"
        monkeypatch.setattr(DatabaseLink, "commit", lose_the_answer)

    with pytest.raises(geraft.db.CommitUnknown):
        uploads.save("a", parts())
    assert stored(store, name) == ((["a"], 5) if is_committed else ([], 0))


def test_upload_whose_chunks_were_removed_is_not_published(
    uploads: Uploads, store: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def parts() -> Iterator[bytes]:
        yield b"first"
        pass_time(monkeypatch, ABANDONED_SECONDS + 1)
        uploads.delete("any")
        yield b"second"

    with pytest.raises(geraft.db.TransactionAborted, match="paused for too long"):
        uploads.save("a", parts())
    assert stored(store, name) == ([], 0)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_reader_of_a_removed_file_raises(uploads: Uploads, is_replaced: bool) -> None:
    uploads.save("a", [CONTENT])
    file = Upload(uploads, "a")
    assert file.read(10) == CONTENT[:10]
    if is_replaced:
        uploads.save("a", [CONTENT[::-1]], overwrite=True)
    else:
        uploads.delete("a")
    with pytest.raises(FileNotFoundError, match="while it was read"):
        file.read()


def test_reader_raises_if_only_some_chunks_are_left(uploads: Uploads, store: Any, name: str) -> None:
    uploads.save("a", [b"one", b"two", b"three"])
    with closing(geraft.db.connect(store, name)) as connection, connection:
        connection.execute("DELETE FROM chunks WHERE start = 3")
    with pytest.raises(FileNotFoundError, match="while it was read"):
        Upload(uploads, "a").read()


def test_large_file_needs_little_memory_and_only_small_transactions(
    uploads: Uploads, store: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, kinds = DatabaseLink._write, set()
    monkeypatch.setattr(
        DatabaseLink, "_write", lambda link, kind, *rest, **more: kinds.add(kind) or write(link, kind, *rest, **more)
    )
    uploads.save("a", (CONTENT for _ in range(20)))
    tracemalloc.start()
    try:
        size = sum(map(len, Upload(uploads, "a").parts(0, 2**40)))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    uploads.delete("a")
    assert (size, stored(store, name), Kind.STAGE in kinds) == (20 * len(CONTENT), ([], 0), False)
    assert peak < 8 * CHUNK_BYTES


def test_forked_child_uses_the_uploads_of_its_parent(uploads: Uploads) -> None:
    uploads.save("parent", [b"1"])
    if not (pid := os.fork()):
        try:
            uploads.save("child", [Upload(uploads, "parent").read(), b"2"])
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert Upload(uploads, "child").read() == b"12"


KILLED = """
import os, signal, sys, geraft
from geraft.db.uploads import Uploads
from geraft.structures import Structures

def parts():
    yield b"x" * 1_000_000
    os.kill(os.getpid(), signal.SIGKILL)

uploads = Uploads(geraft.open(sys.argv[1], Structures, id="n1", members={"n1": sys.argv[2]}))
uploads.save("a", [b"old"])
uploads.save("a", parts(), overwrite=True)
"""


def test_killed_upload_is_invisible_and_is_removed_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (address,) = free_addresses(1)
    killed = subprocess.run([sys.executable, "-c", KILLED, tmp_path / "n1", address], timeout=60, check=False)
    assert killed.returncode == -signal.SIGKILL
    with geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": address}) as store:
        uploads = Uploads(store)
        uploads.save("b", [])
        assert (Upload(uploads, "a").read(), stored(store, "uploads")) == (b"old", ([None, "a", "b"], 1_000_003))
        pass_time(monkeypatch, ABANDONED_SECONDS + 1)
        uploads.save("c", [])
        assert stored(store, "uploads") == (["a", "b", "c"], 3)


@pytest.mark.parametrize(
    ("file", "kind", "policy"),
    [
        ("a.png", "image/png", "sandbox"),
        ("a.SVG", "image/svg+xml", "sandbox"),
        ("a.txt", "text/plain; charset=utf-8", "sandbox"),
        ("a.css", "text/css; charset=utf-8", "sandbox"),
        ("a.vtt", "text/vtt; charset=utf-8", "sandbox"),
        ("a.pdf", "application/pdf", None),
        ("a.mp4", "video/mp4", None),
        *((one, "application/octet-stream", "sandbox") for one in ("a.html", "a.xml", "a.js", "a.svgz", "a")),
        ("data:video/x,a", "application/octet-stream", "sandbox"),
    ],
)
def test_headers_let_no_file_run_a_script(file: str, kind: str, policy: str | None) -> None:
    uploads = Uploads(None, "headers")
    upload = Upload(uploads, uploads.save(file, [b"abc"], overwrite=True))
    assert upload.headers() == {
        "Content-Type": kind,
        "Content-Length": "3",
        "X-Content-Type-Options": "nosniff",
        "ETag": f'"{upload.id}"',
        "Accept-Ranges": "bytes",
        "Content-Encoding": "identity",
        **({"Content-Security-Policy": policy} if policy else {}),
    }


@pytest.mark.parametrize("overwrite", [False, True])
def test_name_that_no_file_system_holds_is_refused(uploads: Uploads, store: Any, name: str, overwrite: bool) -> None:
    uploads.save("a/b", [b"x"])
    for long in "é" * 128, "x" * 256 + "/a":
        with pytest.raises(ValueError, match="255 bytes"):
            uploads.save(long, [b"x"], overwrite=overwrite)
        with pytest.raises(ValueError, match="255 bytes"):
            uploads.save("a/b", [b"x"], rename=lambda _, long=long: long)
    for conflicting in "a", "a/b/c", "a/b/c/d":
        with pytest.raises(FileExistsError):
            uploads.save(conflicting, [b"x"], overwrite=overwrite)
    assert stored(store, name) == (["a/b"], 1)
