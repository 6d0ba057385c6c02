"""Annotations may name what is not defined, without quotes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]

PROGRAM = """
import inspect, sys
import geraft, geraft_jobs
from geraft.storage import MemoryStorage
from geraft.structures import Structures

class Storage(MemoryStorage):
    def recover(self, identity: Unknown, ballot: Unknown, batches: Unknown) -> None: ...

class Shop(Structures):
    @geraft.command
    def sell(self, items: Unknown[str], note: Shop | None = None) -> Unknown:
        return len(items)

with geraft.open("n1", Shop, id="n1", members={"n1": sys.argv[1]}) as shop:
    tasks = geraft_jobs.Tasks(shop)

    @tasks.task
    def send(letter: Unknown) -> Unknown: ...

    send.later("hello")
    print(shop.sell(["a", "b"]), *inspect.signature(shop.sell).parameters)
"""


@pytest.mark.interpreter
def test_annotations_may_name_what_is_not_defined(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, "shop.py", free_addresses(1)[0]],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": f"{ROOT}:{ROOT / 'plugins' / 'geraft-jobs'}"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.stdout == "2 items note\n", done.stderr
