"""Stores written by an earlier release open with their whole content (stores/README.md)."""

from __future__ import annotations

import json
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import tomllib
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from geraft.pages.file import find_stores
from geraft.pages.state import Head
from geraft.pages.store import NewPageStore
from geraft.testing.fork_server import run_script

STORES = Path(__file__).parent / "stores"
RELEASES = sorted(path.name.removesuffix(".tar.xz") for path in STORES.glob("*.tar.xz"))
COMMITS = list(tomllib.loads((STORES.parent / "releases.toml").read_text()).values())
"""The commits of the releases, from the oldest to the newest."""
READ = """
import json, sys
from pathlib import Path
import stored_data
part, directory = sys.argv[1], Path(sys.argv[2])
held = json.loads((directory.parent / "held.json").read_text())[part]
print(json.dumps(getattr(stored_data, f"read_{part}")(directory, held), default=repr))
"""


def parts() -> list[tuple[str, str]]:
    found = []
    for release in RELEASES:
        with tarfile.open(STORES / f"{release}.tar.xz") as archive:
            held: Any = archive.extractfile("held.json")
            found += [(release, part) for part in json.load(held)]
    return found


def unpack(release: str, directory: Path) -> dict[str, Any]:
    """Unpack the stores of a release, and return what each part must hold."""
    with tarfile.open(STORES / f"{release}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # since 3.11.4
        archive.extractall(directory)
    return json.loads((directory / "held.json").read_text())


def read(part: str, directory: Path, programs: Path = STORES) -> dict[str, Any]:
    """Return what the present code finds in a part. programs: the directory of stored_data.py and its classes."""
    done = run_script(READ, [part, str(directory / part)], python_path=[programs], timeout_seconds=240)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_all_releases_that_programs_rely_on_have_stores() -> None:
    assert set(COMMITS) <= set(RELEASES)
    assert {("f8d2845", "databases"), ("f8d2845", "models")} <= set(parts())
    assert {part for release, part in parts() if release == "2957283"} == {
        *(part for release, part in parts() if release == "f8d2845"),
        *("outcomes", "uploads", "continuous_backup", "encrypted_backup"),
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "part"),
    [
        pytest.param(release, part, marks=pytest.mark.essential if release == COMMITS[-1] else ())
        for release, part in parts()
    ],
)
def test_data_of_an_earlier_release_is_complete(release: str, part: str, tmp_path: Path) -> None:
    if part == "cluster":
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
        if sys.platform != "linux":
            pytest.skip("RocksdbStorage needs Linux")
    held = unpack(release, tmp_path)[part]
    for life in ("first", "second"):  # the second time the store has the present format
        assert read(part, tmp_path) == held, f"in its {life} life"


@pytest.mark.parametrize("release", ["f8d2845", "2957283"])
def test_stored_databases_have_page_stores_a_snapshot_and_later_commits(release: str, tmp_path: Path) -> None:
    unpack(release, tmp_path)
    node = tmp_path / "databases" / "n1"
    snapshot = max(node.glob("snapshots/snapshot-*"))
    assert b"geraft databases 1" in snapshot.read_bytes()
    is_ahead = {}
    for store in find_stores(str(node / "databases")):
        with closing(sqlite3.connect(store.path)) as pages:
            (index,) = pages.execute("SELECT entry_index FROM head").fetchone()
        is_ahead[store.name] = index > int(snapshot.name.removeprefix("snapshot-"))
    assert is_ahead == {"default": True, "Archive": False, "late": True}


@pytest.mark.slow
@pytest.mark.parametrize("release", ["f8d2845", "2957283"])
def test_worker_of_an_earlier_release_reads_a_present_page_store(
    release: str, export: Callable[..., Path], tmp_path: Path
) -> None:
    path, head = str(tmp_path / "a.1.pages"), Head(1, bytes(16), 2, 1)
    new = NewPageStore(path, head)
    new.add("pages", [(1, b"content")])
    new.finish().end()
    program = f"import geraft.pages.reader as old; file = old.PageReader({path!r}); print(file.begin(), file.page(1))"
    printed = subprocess.check_output([sys.executable, "-c", program], cwd=export(release, "geraft"), timeout=60)
    assert printed.decode() == f"{head} b'content'\n"


@pytest.mark.slow
@pytest.mark.parametrize("release", ["f8d2845", "2957283"])
def test_lost_commits_of_a_database_are_noticed(release: str, tmp_path: Path) -> None:
    held = unpack(release, tmp_path)["databases"]
    wal = tmp_path / "databases" / "n1" / "log.db-wal"
    content = wal.read_bytes()
    wal.write_bytes(content[: content.index(b"after the snapshot")])  # the only row of the database `late`
    found = read("databases", tmp_path)
    assert found["backup"] == held["backup"]
    for how in ("with its page stores", "from snapshot and log"):
        assert {name for name in held[how] if found[how][name] != held[how][name]} == {"late", "beside"}


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
def test_page_store_of_format_2_is_rebuilt_only_if_it_is_damaged(is_damaged: bool, tmp_path: Path) -> None:
    """A node rebuilds a page store that it can't read, so equal content alone does not show that the file was used."""
    held = unpack("2957283", tmp_path)["uploads"]
    directory = str(tmp_path / "uploads" / "n1" / "databases")
    (store,) = find_stores(directory)
    with closing(sqlite3.connect(store.path, isolation_level=None)) as pages:
        pages.execute("UPDATE head SET seal = seal + ?", (is_damaged,))
        pages.execute("CREATE TABLE marker (id)")
    assert read("uploads", tmp_path) == held
    with closing(sqlite3.connect(find_stores(directory)[-1].path)) as pages:
        is_rebuilt = not pages.execute("SELECT 1 FROM sqlite_master WHERE name = 'marker'").fetchall()
    assert is_rebuilt == is_damaged


EDITS = {
    "result": ('{"total": self.cents}', '{"total": cents}'),
    "refusal": ('raise Refused("the amount is negative")', "return {}"),
    "state": ("append(text)", "append(text.upper())"),
    "failure": ("//= ways", "//= ways or 2"),
}
"""For each kind of outcome, an edit of till.py that changes it."""


@pytest.mark.slow
@pytest.mark.parametrize("outcome", EDITS)
def test_replay_is_compared_with_the_stored_outcomes(outcome: str, tmp_path: Path) -> None:
    held = unpack("2957283", tmp_path)["outcomes"]
    shutil.copy(STORES / "stored_data.py", tmp_path)
    source, (old, new) = (STORES / "till.py").read_text(), EDITS[outcome]
    assert old in source
    (tmp_path / "till.py").write_text(source.replace(old, new))
    if outcome == "failure":  # a single node undoes a failed call that succeeds in the replay
        assert read("outcomes", tmp_path, programs=tmp_path) == held
    else:
        with pytest.raises(AssertionError, match="ClassEdited: "):
            read("outcomes", tmp_path, programs=tmp_path)


@pytest.mark.slow
def test_later_writes_of_a_continuous_backup_come_from_its_segments(tmp_path: Path) -> None:
    held = unpack("2957283", tmp_path)["continuous_backup"]
    notes = ["in the full backup", "in a segment", "before the moment", "after the moment"]
    assert (held["earlier"]["rows"], held["newest"]["rows"]) == (notes[:3], notes)
    shutil.rmtree(tmp_path / "continuous_backup" / "bucket" / "log")
    assert read("continuous_backup", tmp_path)["newest"] == {"rows": notes[:1], "list": notes[:1]}
