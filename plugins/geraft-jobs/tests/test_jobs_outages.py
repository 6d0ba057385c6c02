"""Workers of Celery, as processes, whose tasks end while the majority of three nodes is away."""

from __future__ import annotations

import os
import signal
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from late_founders import late_founder

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")

import geraft_jobs.celery  # noqa: F401
from celery import Celery, chord, group
from celery.exceptions import TimeoutError
from job_processes import Processes

from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.slow

OUTAGE_SECONDS = float(os.environ.get("OUTAGE_SECONDS", "9"))
LIMIT_SECONDS = 8
"""The time limit of one task, which ends within the outage."""

SITE = """
import os, time
from celery import Celery
from celery.signals import task_received
import geraft_jobs.celery, geraft_jobs.outages, geraft_jobs.receiving
from geraft import open as _  # once, instead of in each process of the pool

geraft_jobs.outages.END_SECONDS = geraft_jobs.receiving.END_SECONDS = 1
url = "geraft://" + os.path.abspath("n1")
app = Celery("site", broker=url, backend=url)
app.conf.update(
    task_acks_late=True,
    worker_prefetch_multiplier=1,
    broker_connection_timeout=1,
    result_backend_transport_options={"retry_policy": {"timeout": 1}},
)

@task_received.connect
def note_acknowledgement(request, **_):
    request.on_ack.then(lambda *_: open("acknowledged", "w").close())

@app.task(name="work", bind=True)
def work(self, *given, name, waits=True):
    with open("ran", "a") as file:
        file.write(name + "\\n")
    while waits and not os.path.exists("away"):
        time.sleep(0.05)
    if name == "lost":
        with open("pid", "w") as file:
            file.write(str(os.getpid()))
    if name == "failure":
        raise LookupError("a fault")
    if name == "progress":
        self.update_state(state="PROGRESS")
    if name == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    return [*given, name]
"""


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    (tmp_path / "site_of_outages.py").write_text(SITE)
    (tmp_path / "ran").touch()
    with Processes(tmp_path) as processes:
        yield processes


@pytest.fixture
def app(processes: Processes) -> Celery:
    """The app that sends the tasks, attached to n1."""
    url = f"geraft://{processes.folder}/n1"
    return Celery("site", broker=url, backend=url, set_as_current=False)


def start_worker(processes: Processes, queue: str, pool: str, concurrency: int) -> None:
    options = f"-Q {queue} -n {queue} -P {pool} -c {concurrency} --without-mingle --without-gossip"
    processes.start(queue, "-m", "celery", "-A", "site_of_outages", "worker", *options.split())


def runs(processes: Processes) -> Counter[str]:
    """Return how often each task has begun."""
    return Counter((processes.folder / "ran").read_text().split())


@pytest.mark.extended  # starts processes
@pytest.mark.parametrize(
    "pool", ["prefork", pytest.param("threads", marks=pytest.mark.long), pytest.param("gevent", marks=pytest.mark.long)]
)
def test_outage_does_not_change_how_tasks_end(processes: Processes, app: Celery, pool: str) -> None:
    def work(name: str, waits: bool = True, queue: str = "celery", **options: object) -> object:
        return app.signature("work", kwargs={"name": name, "waits": waits}, queue=queue, **options)

    with late_founder(processes.addresses):
        processes.start_nodes("n1", "n2")  # n3 stays away, so n2 makes the majority
    start_worker(processes, "celery", pool, 9)
    start_worker(processes, "ending", pool, 1)
    wait_until("the node runs", lambda: any(processes.folder.glob("n1/*")), 60)
    app.connection_for_write().ensure_connection(max_retries=30, interval_start=0.5, interval_step=0).release()
    results = {
        "success": work("success").delay(),
        "progress": work("progress").delay(),
        "retry": work("retry").delay(),
        "chain": (work("chain") | work("next", False)).delay(),
        "to group": (work("before") | group(work("a", False), work("b", False), app=app)).delay(),
        "chord": chord([work("part"), work("part")], app=app)(work("body", False)),
    }
    failure = work("failure", link_error=work("errback", False)).delay()
    work("ending", queue="ending").delay()
    wait_until("the tasks run", lambda: runs(processes).total() == 9, 90)
    # With gevent the limit also covers the acknowledgement, which blocks in an outage: the task then runs again.
    limit_seconds = None if pool == "gevent" else LIMIT_SECONDS
    results["limited"] = (work("limited", time_limit=limit_seconds) | work("after", False)).delay()
    wait_until("the task with a time limit runs", lambda: runs(processes)["limited"], 60)

    processes.kill("n2")
    (processes.folder / "away").touch()
    back_at = time.monotonic() + OUTAGE_SECONDS
    processes.running["ending"].terminate()
    for name in ("success", "chain"):
        with pytest.raises(TimeoutError):
            results[name].get(timeout=0.5)
    processes.running["ending"].wait(90)
    time.sleep(max(back_at - time.monotonic(), 0))  # longer than all time limits of calls and tasks
    processes.start_nodes("n2")

    assert {name: result.get(timeout=90) for name, result in results.items()} == {
        "success": ["success"],
        "progress": ["progress"],
        "retry": ["retry"],
        "chain": [["chain"], "next"],
        "to group": [[["before"], "a"], [["before"], "b"]],
        "chord": [[["part"], ["part"]], "body"],
        "limited": [["limited"], "after"],
    }
    with pytest.raises(LookupError, match="a fault"):
        failure.get(timeout=90)
    queue = app.backend.store.queue("kombu queue celery")
    wait_until("all is acknowledged", lambda: runs(processes)["errback"] and not any(queue.sizes()), 90)
    assert {name: count for name, count in runs(processes).items() if count > 1} == {"part": 2, "retry": 2}
    assert sum(app.backend.store.queue("kombu queue ending").sizes()) == 1, "a task without a result is not lost"


def test_task_runs_again_if_its_process_dies_with_unfinished_writes(processes: Processes, app: Celery) -> None:
    with late_founder(processes.addresses):
        processes.start_nodes("n1", "n2")
    start_worker(processes, "celery", "prefork", 1)
    wait_until("the node runs", lambda: any(processes.folder.glob("n1/*")), 60)
    app.connection_for_write().ensure_connection(max_retries=30, interval_start=0.5, interval_step=0).release()
    first = app.signature("work", kwargs={"name": "lost"}, time_limit=LIMIT_SECONDS)
    result = (first | app.signature("work", kwargs={"name": "next"})).delay()
    wait_until("the task runs", lambda: runs(processes)["lost"], 90)
    processes.kill("n2")
    (processes.folder / "away").touch()
    wait_until("the worker has seen the task's end", (processes.folder / "acknowledged").exists, 60)
    os.kill(int((processes.folder / "pid").read_text()), signal.SIGKILL)
    processes.start_nodes("n2")
    assert result.get(timeout=60) == [["lost"], "next"]
    assert runs(processes)["lost"] == 2
