"""Generated Celery workflows give the same results, and run each task and handler as often, as they do on Redis.

The variable GERAFT_WORKFLOW_SEED repeats the workflows of an earlier run.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")
pytest.importorskip("redis")

import redis

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.extended

SITE = Path(__file__).with_name("site_of_workflows.py")
WORKFLOWS = 150
WORKERS = 2
PROCESSES_PER_WORKER = 2


@contextmanager
def running(command: list[str], folder: Path, name: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program that writes to NAME.log in the folder. Kill it with its children at the end of the block."""
    options: dict[str, Any] = {"cwd": folder, "env": {**os.environ, **variables}, "start_new_session": True}
    with (
        (folder / f"{name}.log").open("wb") as log,
        subprocess.Popen(command, stdout=log, stderr=log, **options) as one,
    ):
        try:
            yield one
        finally:
            with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter if all have ended
                os.killpg(one.pid, signal.SIGKILL)


@pytest.fixture
def redis_url(tmp_path: Path) -> Iterator[str]:
    if shutil.which("redis-server") is None:
        pytest.skip("there is no redis-server: tools/install-test-programs installs Debian's package")
    (address,) = free_addresses(1)
    host, port = address.split(":")

    def answers() -> bool:
        with suppress(redis.ConnectionError), redis.Redis(host, int(port)) as client:
            return bool(client.ping())
        return False

    with running(["redis-server", "--bind", host, "--port", port, "--save", ""], tmp_path, "redis"):
        wait_until("Redis answers", answers, 60)
        yield f"redis://{address}"


@pytest.fixture
def geraft_url(tmp_path: Path) -> Iterator[str]:
    with geraft.open(tmp_path / "n1", Structures, members={"n1": free_addresses(1)[0]}):
        yield f"geraft://{tmp_path / 'n1'}"


def outcomes_on(url: str, folder: Path, seed: int, handlers_on_header: bool) -> list[dict[str, Any]]:
    """Run the workflows of the seed with new workers, and return the outcome of each."""
    folder.mkdir()
    shutil.copy(SITE, folder)
    (folder / "notes").touch()
    variables = {"URL": url, "HANDLERS_ON_HEADER": str(handlers_on_header)}
    worker = [sys.executable, "-m", "celery", "-A", SITE.stem, "worker", "--without-mingle", "--without-gossip"]
    with ExitStack() as stack:
        for name in (f"worker{number}" for number in range(WORKERS)):
            command = [*worker, "-c", str(PROCESSES_PER_WORKER), "-n", name]
            stack.enter_context(running(command, folder, name, **variables))
        command = [sys.executable, SITE.name, str(seed), str(WORKFLOWS), str(WORKERS)]
        sender = stack.enter_context(running(command, folder, "sender", **variables))
        assert sender.wait() == 0, (folder / "sender.log").read_text()
    outcomes: list[dict[str, Any]] = json.loads((folder / "outcomes.json").read_text())
    return outcomes


@pytest.mark.parametrize("handlers_on_header", [False, True])
def test_workflows_end_as_on_redis(redis_url: str, geraft_url: str, tmp_path: Path, handlers_on_header: bool) -> None:
    seed = int(os.environ.get("GERAFT_WORKFLOW_SEED") or random.randrange(2**32))
    print(f"GERAFT_WORKFLOW_SEED={seed}")
    expected = outcomes_on(redis_url, tmp_path / "redis", seed, handlers_on_header)
    found = outcomes_on(geraft_url, tmp_path / "geraft", seed, handlers_on_header)
    assert sum(bool(outcome["runs"]) for outcome in expected) > WORKFLOWS / 2
    for on_geraft, on_redis in zip(found, expected, strict=True):
        assert on_geraft == on_redis, json.dumps(on_redis["workflow"])
