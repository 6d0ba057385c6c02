"""Stores written by an earlier release open with their whole content (stores/README.md)."""

from __future__ import annotations

import json
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

import pytest

STORES = Path(__file__).parent / "stores"
RELEASES = sorted(path.name.removesuffix(".tar.xz") for path in STORES.glob("*.tar.xz"))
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


def test_all_releases_that_programs_rely_on_have_stores() -> None:
    assert {"32fb3bf", "614f0cd", "72b142d"} <= set(RELEASES)


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.parametrize(("release", "part"), parts())
def test_data_of_an_earlier_release_is_complete(release: str, part: str, tmp_path: Path) -> None:
    if part == "cluster":
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
        if sys.platform != "linux":
            pytest.skip("RocksdbStorage needs Linux")
    with tarfile.open(STORES / f"{release}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # since 3.11.4
        archive.extractall(tmp_path)
    held = json.loads((tmp_path / "held.json").read_text())[part]
    for life in ("first", "second"):  # the second time the store has the present format
        done = subprocess.run(
            [sys.executable, "-c", READ, part, str(tmp_path / part)],
            cwd=STORES,
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout.splitlines()[-1]) == held, f"in its {life} life"
