"""Functions that run later: in any worker, once if nothing fails, and again if something does."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")

from geraft_jobs import Run, TaskFailed, Tasks

from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.memory import MemoryCluster

SHOP = """
import os
from geraft_jobs import Tasks

tasks = Tasks(lease_seconds=2)

@tasks.task
def whoami(kill: bool = False) -> int:
    if kill and not os.path.exists("killed"):
        open("killed", "w").close()
        os._exit(1)
    return os.getpid()
"""


class OneCluster(MemoryCluster[Structures]):
    def wait_until_applied(self, index: int, timeout_seconds: float = 0.0) -> int:
        return self.index


@pytest.fixture
def cluster() -> OneCluster:
    return OneCluster(Structures)


@pytest.fixture
def tasks(cluster: OneCluster) -> Iterator[Tasks]:
    yield Tasks(cluster.object)


def test_a_task_runs_here_or_later(cluster: OneCluster, tasks: Tasks) -> None:
    ran: list[Any] = []

    @tasks.task
    def add(a: int, b: int = 1) -> int:
        """The sum."""
        ran.append((a, b))
        return a + b

    @tasks.task(queue="slow")
    async def double(a: int) -> int:
        return 2 * a

    assert add(1) == 2 and add.__doc__ == "The sum."
    last, first = add.later(1, b=2), add.later(3, priority=-1)
    delayed, other = add.later(5, delay_seconds=60), double.later(7)
    assert not first.is_done
    tasks.worker().run(until_empty=True)
    assert ran == [(1, 1), (3, 1), (1, 2)]
    assert (first.get(), last.get(), other.get()) == (4, 3, 14)
    with pytest.raises(TimeoutError):
        delayed.get(timeout_seconds=0.01)
    cluster.pass_time(60)
    tasks.worker(["default"], threads=2).run(until_empty=True)
    assert add.run(delayed.id).get() == 6


def test_what_a_function_does_not_take_is_refused_at_once(cluster: OneCluster, tasks: Tasks) -> None:
    @tasks.task
    def add(a: int) -> None: ...

    with pytest.raises(TypeError, match="missing a required argument"):
        add.later()
    with pytest.raises(ConfigError, match="rename the parameter"):
        tasks.task(lambda priority: None)
    with pytest.raises(ConfigError, match="from 0 on, not -1"):
        tasks.task(retries=-1)
    assert cluster.object().names() == {}


def test_a_task_that_fails_is_tried_again_and_its_error_kept(cluster: OneCluster, tasks: Tasks) -> None:
    faults: list[type[BaseException]] = [ValueError, SystemExit, KeyboardInterrupt]

    @tasks.task(retries=2)
    def fail(until: int) -> str:
        if len(tried) < until:
            tried.append(1)
            raise faults[len(tried) - 1]("a fault")
        return "done"

    for until, seconds in ((2, 3), (3, 3)):
        tried: list[int] = []
        run: Run[str] = fail.later(until)
        for _ in range(seconds + 1):
            tasks.worker().run(until_empty=True)
            cluster.pass_time(1)
        assert run.is_done
        if until == 2:
            assert run.get() == "done"
        else:
            with pytest.raises(TaskFailed, match=r"KeyboardInterrupt: a fault"):
                run.get()
    assert cluster.object().queue("tasks default").sizes() == (0, 0, 0, 0)


def test_task_that_kills_its_workers_fails(cluster: OneCluster, tasks: Tasks) -> None:
    run = tasks.task(print).later("deadly")
    for _ in range(3):
        assert tasks.queue("default").take(block=False)
        cluster.pass_time(30)
    tasks.worker().run(until_empty=True)
    with pytest.raises(TaskFailed, match=r"3 workers ended before they were done with builtins\.print"):
        run.get()


def test_a_result_that_can_not_be_stored_is_an_error(tasks: Tasks) -> None:
    run = tasks.task(lambda: "\ud800").later()
    tasks.worker().run(until_empty=True)
    with pytest.raises(TaskFailed, match="surrogates"):
        run.get()


def test_who_waits_for_a_result_hears_of_it(tasks: Tasks) -> None:
    run = tasks.task(lambda: "a result").later()
    heard: list[str] = []
    waiting = threading.Thread(target=lambda: heard.append(run.get(60)))
    waiting.start()
    tasks.worker().run(until_empty=True)
    waiting.join(60)
    assert heard == ["a result"]


@pytest.mark.slow  # starts processes
def test_workers_of_the_command_line_run_tasks_and_outlive_each_other(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    (tmp_path / "shop.py").write_text(SHOP)
    environment = {**os.environ, "GERAFT_DIRECTORY": str(tmp_path / "n1"), "GERAFT_MEMBERS": f"n1={address}"}
    environment.pop("GERAFT_PLUGINS_OFF", None)  # the command is a plugin's
    command = [sys.executable, "-m", "geraft", "worker", "shop"]
    workers = [subprocess.Popen(command, cwd=tmp_path, env=environment) for _ in range(2)]
    script = "import shop, sys; print(shop.whoami.later().get(60))"
    try:
        pids = {one.pid for one in workers}
        asked = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, env=environment, capture_output=True)
        assert int(asked.stdout) in pids, asked.stderr
        killed = subprocess.run(
            [sys.executable, "-c", script.replace("later()", "later(True)").replace("60", "90")],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
        )
        (dead,) = wait_until("one has died", lambda: [one for one in workers if one.poll() is not None])
        assert int(killed.stdout) in pids - {dead.pid}, killed.stderr
        (other,) = [one for one in workers if one is not dead]
        other.send_signal(signal.SIGTERM)
        assert other.wait(60) == 0
    finally:
        for one in workers:
            one.kill()
            one.wait()


def test_the_command_names_what_is_wrong(tmp_path: Path) -> None:
    from click.testing import CliRunner
    from geraft_jobs.command import worker

    result = CliRunner().invoke(worker, ["no.such.module"])
    assert result.exit_code == 2 and re.search("'no.such.module' can't be imported", result.output)
