"""Each cell of the table of guarantees in docs/sites/tasks.md, with real processes.

All tests share three nodes, and each way has a site and workers that run two tasks at a time. A fixture causes the
event of a row once, for all ways side by side. The test of the row then checks the cell of one way.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")

from job_processes import Processes

from geraft.testing.cluster import wait_until

HERE = Path(__file__).resolve().parent
LEASE_SECONDS = 6
WAIT_SECONDS = 90

COLUMNS = [
    "`@task`, `django.tasks`",
    "Celery with `task_acks_late` and `task_reject_on_worker_lost`",
    "Celery by default",
]
HAS_DJANGO_TASKS = bool(find_spec("geraft_django") and find_spec("django.tasks"))
WAYS = [
    "later",
    # The environments with Django 5.2 have no django.tasks.
    pytest.param(
        "django",
        marks=[pytest.mark.interpreter, pytest.mark.skipif(not HAS_DJANGO_TASKS, reason="needs Django 6")],
    ),
    "celery_late",
    "celery_default",
]
DJANGO_SETTINGS = """
import os
from geraft.structures import Queue

SECRET_KEY = "a key for tests"
INSTALLED_APPS = ["geraft_django"]
TASKS = {"default": {"BACKEND": "geraft_django.tasks.GeraftTasks"}}
GERAFT = {
    "DIRECTORY": os.environ["GERAFT_DIRECTORY"],
    "ID": "n1",
    "MEMBERS": os.environ["MEMBERS"],
    "ROLE": "" if "GERAFT_MEMBERS" in os.environ else "attach",
    "TIMEOUT_SECONDS": 30,
}
# The backend's lease of 30 s would triple the time of the tests.
init, lease = Queue.__init__, {"lease_seconds": float(os.environ["LEASE_SECONDS"])}
Queue.__init__ = lambda *given, **options: init(*given, **options | lease)
"""
TESTED_ROWS: list[str] = []


def row(event: str) -> Callable[[Callable[..., None]], Any]:
    """Mark the test of this row of the table. It runs for each way."""
    TESTED_ROWS.append(event)
    return lambda test: pytest.mark.slow(pytest.mark.parametrize("way", WAYS)(test))


class Site:
    """The site and the workers of one way, attached to the node n1. Only workers can take that node over."""

    def __init__(self, processes: Processes, way: str) -> None:
        self.way = way
        self._processes = processes
        self._variables = {
            "WAY": way,
            "LEASE_SECONDS": str(LEASE_SECONDS),
            "MEMBERS": processes.members,
            "GERAFT_DIRECTORY": str(processes.folder / "n1"),
            "HOME": str(processes.folder),  # only such a project may contain a data directory
            "GERAFT_PLUGINS_OFF": "",  # `geraft worker` is a plugin's command
            "DJANGO_SETTINGS_MODULE": "django_settings" if way == "django" else "",
        }
        celery = "-m celery -A site_of_guarantees worker -c 2 -l INFO --without-mingle"
        queue, self._command, count = {
            "later": ("tasks default", "-m geraft worker site_of_guarantees", 2),
            "django": ("django tasks default default", "-m django geraft_worker", 2),
        }.get(way, (f"{way} queue celery", celery, 1))
        self.queue = processes.store.queue(queue)
        self.workers = [f"{way} worker {number}" for number in range(count)]
        self.ids: dict[str, str] = {}
        """The id of each task that was sent, by its name."""
        serve = "import site_of_guarantees; site_of_guarantees.serve()"
        self._site = processes.start(way, "-c", serve, stdout=subprocess.PIPE, **self._variables)
        self.start_missing_workers()

    def start_missing_workers(self) -> None:
        processes = self._processes
        for name in self.workers:
            if name not in processes.running:
                processes.start(name, *self._command.split(), GERAFT_MEMBERS=processes.members, **self._variables)

    def _call(self, *call: object) -> Any:
        assert self._site.stdin and self._site.stdout
        print(json.dumps(call), file=self._site.stdin, flush=True)
        answer = self._site.stdout.readline()
        assert answer, (self._processes.folder / f"{self.way}.log").read_text()
        return json.loads(answer)

    def _file(self, name: str, suffix: str) -> Path:
        return self._processes.folder / f"{self.way} {name}.{suffix}"

    def send(self, name: str, how: str = "return", delay_seconds: float = 0) -> None:
        self.ids[name] = self._call("send", f"{self.way} {name}", how, delay_seconds)

    def runs(self, name: str) -> list[int]:
        """Return the process of each run of the task so far."""
        path = self._file(name, "runs")
        return [int(pid) for pid in path.read_text().split()] if path.exists() else []

    def wait_until_begun(self, *names: str) -> None:
        wait_until(f"{self.way} runs {names}", lambda: all(map(self.runs, names)), WAIT_SECONDS)

    def let_end(self, *names: str) -> None:
        for name in names:
            self._file(name, "go").touch()

    def has_ended(self, name: str) -> bool:
        return self._file(name, "ended").exists()

    def wait_until_idle(self) -> None:
        """Block until the queue holds no message, and no dead letter. After that no task can begin again."""
        wait_until(f"the queue of {self.way} is empty", lambda: not any(self.queue.sizes()), WAIT_SECONDS)

    def outcome(self, name: str) -> str | None:
        """Return "succeeded" or "failed: " with the class of the error; None if no result is stored."""
        found = self._call("outcome", self.ids[name])
        return "succeeded" if found == f"{self.way} {name}" else found

    def end_of(self, name: str) -> tuple[int, str | None]:
        """Block until all tasks have ended, and return the number of runs of this task and its outcome."""
        wait_until(f"{name} of {self.way} has a result", lambda: self.outcome(name), WAIT_SECONDS)
        self.wait_until_idle()
        return len(self.runs(name)), self.outcome(name)


Sites = dict[str, Site]
ONCE = (1, "succeeded")
TWICE = (2, "succeeded")


@pytest.fixture(scope="module")
def processes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    with Processes(tmp_path_factory.mktemp("guarantees")) as processes:
        shutil.copy(HERE / "site_of_guarantees.py", processes.folder)
        (processes.folder / "django_settings.py").write_text(DJANGO_SETTINGS)
        processes.start_nodes("n1", "n2", "n3")
        wait_until("n1 runs", lambda: processes.client.status(processes.addresses["n1"]).leader_id, WAIT_SECONDS)
        yield processes


@pytest.fixture(scope="module")
def sites(processes: Processes, request: pytest.FixtureRequest) -> Sites:
    """The sites of the ways whose tests are selected."""
    selected = {
        item.callspec.params["way"]
        for item in request.session.items
        if item.path == request.path and hasattr(item, "callspec")
    }
    return {way: Site(processes, way) for way in sorted(selected) if way != "django" or HAS_DJANGO_TASKS}


def hold(sites: Sites, *names: str) -> None:
    """Let the workers of each way begin these tasks, which run until `let_end`."""
    for site in sites.values():
        for name in names:
            site.send(name, "hold")
    for site in sites.values():
        site.wait_until_begun(*names)


def move_leadership_to(processes: Processes, id: str) -> None:
    def leads() -> bool:
        if processes.client.status(processes.addresses[id]).leader_id == id:
            return True
        processes.client.transfer_leadership(id)
        return False

    wait_until(f"{id} leads", leads, WAIT_SECONDS)


def test_each_row_and_column_of_the_table_has_a_test() -> None:
    table = re.search(r"^\| event \|.*?\n\n", (HERE.parents[2] / "docs/sites/tasks.md").read_text(), re.M | re.S)
    assert table
    head, _, *rows = [[cell.strip(" *") for cell in line.split("|")[1:-1]] for line in table[0].strip().splitlines()]
    assert head[1:] == COLUMNS
    assert [cells[0] for cells in rows] == TESTED_ROWS


@pytest.fixture(scope="module")
def tasks_raised(sites: Sites) -> Sites:
    for site in sites.values():
        site.send("raises", "raise")
        site.send("raises once", "retry")
    return sites


@row("the task raises")
def test_task_that_raises_fails_or_is_repeated(tasks_raised: Sites, way: str) -> None:
    site = tasks_raised[way]
    assert site.end_of("raises") == (3 if way == "later" else 1, "failed: ValueError")
    assert site.end_of("raises once") == ((1, "failed: ValueError") if way == "django" else TWICE)


@pytest.fixture(scope="module")
def tasks_exited(sites: Sites) -> Sites:
    for site in sites.values():
        site.send("exits once", "exit")
    return sites


@row("the task calls `sys.exit()`")
def test_task_that_exits_counts_as_raised_or_killed(tasks_exited: Sites, way: str) -> None:
    site = tasks_exited[way]
    failed = {"django": (1, "failed: SystemExit"), "celery_default": (1, "failed: WorkerLostError")}
    assert site.end_of("exits once") == failed.get(way, TWICE)


@pytest.fixture(scope="module")
def process_killed(processes: Processes, sites: Sites) -> Sites:
    hold(sites, "process killed")
    for site in sites.values():
        (pid,) = site.runs("process killed")
        os.kill(pid, signal.SIGKILL)
        processes.kill(*[name for name in site.workers if processes.running[name].pid == pid])
        site.let_end("process killed")
        site.start_missing_workers()
    return sites


@row("the process that runs the task is killed")
def test_task_of_a_killed_process_runs_again_or_fails(process_killed: Sites, way: str) -> None:
    expected = (1, "failed: WorkerLostError") if way == "celery_default" else TWICE
    assert process_killed[way].end_of("process killed") == expected


@pytest.fixture(scope="module")
def workers_killed(processes: Processes, sites: Sites) -> Sites:
    hold(sites, "begun 1", "begun 2")
    for way, site in sites.items():
        site.send("not begun")
        # Celery has prefetched the third task. By default it has acknowledged the two others.
        sizes = {"celery_late": (0, 0, 3, 0), "celery_default": (0, 0, 1, 0)}.get(way, (1, 0, 2, 0))
        wait_until(f"{way} has {sizes}", lambda: site.queue.sizes() == sizes, WAIT_SECONDS)  # noqa: B023
        processes.kill(*site.workers)
        site.let_end("begun 1", "begun 2")
        site.start_missing_workers()
    return sites


@row("the worker is killed with all its processes, or its machine fails")
def test_tasks_of_a_killed_worker_run_in_another_one(workers_killed: Sites, way: str) -> None:
    site = workers_killed[way]
    assert site.end_of("not begun") == ONCE
    for name in ("begun 1", "begun 2"):
        if way == "celery_default":
            assert (len(site.runs(name)), site.outcome(name)) == (1, None)
        else:
            assert site.end_of(name) == TWICE


@pytest.fixture(scope="module")
def node_killed(processes: Processes, sites: Sites) -> Sites:
    hold(sites, "across the takeover")
    processes.kill("n1")
    wait_until("n1 runs again", lambda: processes.client.status(processes.addresses["n1"]).leader_id, WAIT_SECONDS)
    for site in sites.values():
        site.send("after the takeover")
        site.let_end("across the takeover")
    return sites


@row("the process that runs the node is killed")
def test_workers_continue_after_a_takeover_of_their_node(node_killed: Sites, way: str) -> None:
    site = node_killed[way]
    assert [site.end_of("across the takeover"), site.end_of("after the takeover")] == [ONCE, ONCE]


@pytest.fixture(scope="module")
def leader_killed(processes: Processes, sites: Sites) -> Sites:
    move_leadership_to(processes, "n2")
    hold(sites, "across the election")
    processes.kill("n2")
    for site in sites.values():
        site.let_end("across the election")
    with ThreadPoolExecutor(len(sites)) as pool:  # each caller begins before the election
        list(pool.map(lambda site: site.send("during the election"), sites.values()))
    processes.start_nodes("n2")
    return sites


@row("the leader fails")
def test_callers_and_workers_wait_for_the_next_leader(leader_killed: Sites, way: str) -> None:
    site = leader_killed[way]
    assert [site.end_of("across the election"), site.end_of("during the election")] == [ONCE, ONCE]


BACKLOG = [f"backlog {number}" for number in range(10)]
"""More tasks than Celery prefetches."""


@pytest.fixture(scope="module")
def majority_lost(processes: Processes, sites: Sites) -> dict[str, list[int]]:
    """An outage that is longer than a lease. Returns the runs of the last task of the backlog during it, by way."""
    hold(sites, "ends in the outage", "outlasts the outage")
    for site in sites.values():
        site.send("delayed", delay_seconds=LEASE_SECONDS)
        for name in BACKLOG:
            site.send(name)
    processes.kill("n2", "n3")
    for site in sites.values():
        site.let_end("ends in the outage")
    wait_until("tasks end", lambda: all(site.has_ended("ends in the outage") for site in sites.values()), WAIT_SECONDS)
    time.sleep(LEASE_SECONDS + 2)  # by the clocks of the workers, all leases end
    in_outage = {way: site.runs(BACKLOG[-1]) for way, site in sites.items()}
    processes.start_nodes("n2", "n3")
    wait_until("the cluster is back", processes.client.read_index, WAIT_SECONDS)
    time.sleep(LEASE_SECONDS + 1)  # in the cluster, a lease ends that its worker has stopped renewing
    for site in sites.values():
        site.let_end("outlasts the outage")
    return in_outage


@row("a majority of the machines fails")
def test_living_workers_keep_tasks_and_results_without_a_majority(
    majority_lost: dict[str, list[int]], sites: Sites, way: str
) -> None:
    names = ["ends in the outage", "outlasts the outage", "delayed", *BACKLOG]
    assert majority_lost[way] == []
    assert {name: sites[way].end_of(name) for name in names} == dict.fromkeys(names, ONCE)


@row("a task runs")
@pytest.mark.usefixtures("process_killed", "workers_killed", "node_killed", "leader_killed", "majority_lost")
def test_tasks_run_at_least_or_at_most_once_through_all_events(sites: Sites, way: str) -> None:
    site = sites[way]
    site.wait_until_idle()
    runs = {name: len(site.runs(name)) for name in site.ids if name != "raises once"}  # which asks for its repetition
    if way == "celery_default":
        assert max(runs.values()) == 1, runs
    else:
        assert min(runs.values()) >= 1, runs
