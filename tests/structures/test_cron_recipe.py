"""The recipe for cron of docs/data/structures.md, with real processes on three nodes.

Each "machine" is a directory with a node, the script of the page, and a job. The test takes the place of cron. No step
depends on the speed of the machine: a job ends only when its input is closed, and all time limits are raised or meant
to expire. Cases that need the same failure share one cluster.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

import pytest

import geraft
from geraft.common import time_limits
from geraft.security.secret import new_secret
from geraft.structures import Structures
from geraft.structures.coordination.claims import LEASE_SECONDS
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.required]

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/data/structures.md").read_text()
IDS = ("n1", "n2", "n3")
WAIT_SECONDS = 500
SKIPPED = (0, "")
"""The status and the output of a script that leaves the job to another machine."""
SECRET = new_secret()
ENVIRONMENT = {"PATH": os.defpath, "PYTHONPATH": str(ROOT), time_limits.VARIABLE: f"call_report_seconds={WAIT_SECONDS}"}
"""As under cron, the site's variables are missing. The limit suppresses the warning about a slow election."""
NODE = f"""
import sys, time, geraft
from geraft.structures import Structures
id, members = sys.argv[1], dict(one.split("=") for one in sys.argv[2:])
options = dict(id=id, members=members, secret={SECRET!r}, timeout_seconds={WAIT_SECONDS})
with geraft.open("data", Structures, **options) as store:
    store = store.with_options(timeout_seconds={WAIT_SECONDS}, exactly_once=True)
    store.set("started").add(id)  # a new cluster needs all its nodes, so the test must not kill one before this write
    while id not in store.with_options(consistency="stale").set("started"):
        time.sleep(0.01)  # poll until this node has applied the write
    print("started", flush=True)
    sys.stdin.read()
"""
JOB = """#!/bin/sh
basename "$PWD" >> ../runs
read status
exit ${status:-0}
"""
"""Records its machine, and then waits for its exit status or the end of its input."""


class Machines:
    """Three machines. `cleanup` kills the processes that they have started."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self._folder, self._cleanup = folder, cleanup
        self._members = dict(zip(IDS, free_addresses(3), strict=True))
        self._numbers = count()
        (folder / "runs").touch()
        for id in IDS:
            (folder / id).mkdir()
            (folder / id / "make-report").write_text(JOB)
            (folder / id / "make-report").chmod(0o755)
        self.nodes: dict[str, subprocess.Popen[str]] = {}
        self.start_nodes(*IDS)
        client = cleanup.enter_context(geraft.Client(list(self._members.values()), WAIT_SECONDS, secret=SECRET))
        self.job = Structures.over(client).once("report")

    @property
    def runs(self) -> list[str]:
        return (self._folder / "runs").read_text().split()

    def start_nodes(self, *ids: str) -> None:
        members = [f"{id}={address}" for id, address in self._members.items()]
        for id in ids:
            self.nodes[id] = self._start(id, [sys.executable, "-c", NODE, id, *members], subprocess.DEVNULL)
        for id in ids:
            output = self.nodes[id].stdout
            assert output is not None and output.readline() == "started\n"

    def fire(
        self,
        id: str,
        *,
        window_seconds: float = 43200,
        wait_seconds: float = WAIT_SECONDS,
        lease_seconds: float = WAIT_SECONDS,
    ) -> subprocess.Popen[str]:
        """Start the line of the crontab on this machine. With a window of 0, the last run's window is over."""
        (script,) = re.findall(r"```python\n(# once\.py\n.*?)```", PAGE, re.DOTALL)
        (line,) = re.findall(r"^0 3 \* \* \* (.*)$", PAGE, re.MULTILINE)
        home = str(self._folder / id)
        script = replaced(script, "/srv/shop", home)
        script = replaced(script, "timeout_seconds=60) as store", f"timeout_seconds={WAIT_SECONDS}) as store")
        script = replaced(script, "timeout_seconds=60) as slot", f"timeout_seconds={wait_seconds}) as slot")
        script = replaced(script, "once(name)", f"once(name, lease_seconds={lease_seconds})")
        name = f"once{next(self._numbers)}.py"  # an earlier process may not have read its script yet
        (self._folder / id / name).write_text(script)
        line = replaced(line, "/srv/shop", home)
        line = replaced(line, " 43200 ", f" {window_seconds} ")
        line = replaced(line, ".venv/bin/python once.py", f"{sys.executable} {name}")
        return self._start(id, ["/bin/sh", "-c", line], subprocess.STDOUT)

    def begin_short_lease(self, id: str) -> subprocess.Popen[str]:
        """Start a run in a new window, with a lease that soon expires unless it is renewed. Block until the job begins.

        On a slow machine, such a lease may expire before the script learns that it was chosen. The script then skips
        the job, and is started again.
        """
        before = self.runs
        for lease_seconds in (1, 4, 16, WAIT_SECONDS / 2):
            cron = self.fire(id, window_seconds=0, lease_seconds=lease_seconds)
            self.wait_until_begun_or_ended(cron, before)
            if self.runs != before:
                assert self.runs == [*before, id]
                return cron
            assert end_of(cron)[0] == 0
        pytest.fail(f"{id} always skips the job")

    def wait_until_begun_or_ended(self, cron: subprocess.Popen[str], runs_before: list[str]) -> None:
        wait_until("the job begins", lambda: self.runs != runs_before or cron.poll() is not None, WAIT_SECONDS)

    def wait_until_unfinished(self) -> None:
        last = self.job.slots().last
        wait_until("the run is recorded as unfinished", lambda: last in self.job.slots().unfinished, WAIT_SECONDS)

    def _start(self, id: str, arguments: list[str], stderr: int) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            arguments,
            cwd=self._folder / id,
            env=ENVIRONMENT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            start_new_session=True,
        )
        self._cleanup.enter_context(process)
        self._cleanup.callback(kill, process)
        return process


def replaced(text: str, old: str, new: str) -> str:
    assert text.count(old) == 1, f"the page has changed: {old}"
    return text.replace(old, new)


def kill(*processes: subprocess.Popen[str]) -> None:
    """Kill the processes with their children."""
    for process in processes:
        if process.poll() is None:
            with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter if all have ended
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def end_of(cron: subprocess.Popen[str], job_status: str = "") -> tuple[int, str]:
    """Let the job end if it runs. Return the status and the output of the crontab's line."""
    output, _ = cron.communicate(job_status, timeout=WAIT_SECONDS)
    return cron.returncode, output


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with ExitStack() as cleanup:
        yield Machines(tmp_path, cleanup)


def test_page_names_the_default_lease() -> None:
    recipe = PAGE[PAGE.index("### Run a job from cron") : PAGE.index("### Jobs at certain times")]
    assert set(re.findall(r"(?:about|tries for) (\d+) seconds", recipe)) == {f"{LEASE_SECONDS:g}"}


def test_one_of_three_machines_runs_the_job_in_each_window(machines: Machines) -> None:
    crons = {id: machines.fire(id) for id in IDS}
    wait_until("two machines skip the job", lambda: sum(one.poll() is None for one in crons.values()) < 2, WAIT_SECONDS)
    wait_until("the job begins", lambda: machines.runs, WAIT_SECONDS)
    (chosen,) = machines.runs
    running = crons.pop(chosen)
    assert [end_of(cron) for cron in crons.values()] == [SKIPPED, SKIPPED]
    late, later = crons
    first_start = machines.job.slots().last

    assert end_of(machines.fire(late)) == SKIPPED  # during the job
    assert machines.runs == [chosen]

    time.sleep(0.1)  # the short window of the next run must have passed; a longer delay changes nothing
    assert end_of(machines.fire(late, window_seconds=0.1))[0] == 0  # after the window, but still during the job
    assert machines.runs == [chosen, late]
    assert machines.job.slots().last > first_start  # the window begins anew
    assert running.poll() is None
    assert end_of(running)[0] == 0

    assert end_of(machines.fire(later)) == SKIPPED  # after the job
    assert machines.runs == [chosen, late]
    slots = machines.job.slots()
    assert (slots.running, slots.unfinished) == ([], [])


def test_failed_run_and_run_of_a_dead_machine_are_recorded_and_not_repeated(machines: Machines) -> None:
    status, output = end_of(machines.begin_short_lease("n1"), "3\n")
    assert status == 1 and "exit status 3" in output
    machines.wait_until_unfinished()
    assert end_of(machines.fire("n2")) == SKIPPED
    assert machines.runs == ["n1"]

    kill(machines.begin_short_lease("n1"), machines.nodes["n1"])
    machines.wait_until_unfinished()
    assert end_of(machines.fire("n2")) == SKIPPED
    assert machines.runs == ["n1", "n1"]

    without_node = machines.fire("n1", window_seconds=0, wait_seconds=1)
    assert end_of(machines.fire("n2", window_seconds=0))[0] == 0
    status, output = end_of(without_node)
    assert status == 1 and output.splitlines()[-1].startswith("geraft.errors.")
    assert machines.runs == ["n1", "n1", "n2"]


def test_without_a_majority_a_job_continues_but_none_begins(machines: Machines) -> None:
    running = machines.begin_short_lease("n1")
    kill(machines.nodes["n2"], machines.nodes["n3"])
    due = machines.fire("n1", window_seconds=0, wait_seconds=1)
    status, output = end_of(running)
    assert status == 0 and "its slot is unfinished" in output
    status, output = end_of(due)
    assert status == 1 and output.splitlines()[-1].startswith("geraft.errors.")
    assert machines.runs == ["n1"]

    machines.start_nodes("n2")
    assert end_of(machines.fire("n2")) == SKIPPED
    assert machines.runs == ["n1"]
    assert end_of(machines.fire("n2", window_seconds=0))[0] == 0
    assert machines.runs == ["n1", "n2"]
