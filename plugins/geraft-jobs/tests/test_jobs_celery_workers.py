"""Workers of Celery as processes, on one node: deployments, shutdowns, and tasks that come back."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")

import geraft_jobs.celery  # noqa: F401  registers the transport
from celery import Celery, chord

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

SITE = """
import os, time
from pathlib import Path
import geraft_jobs.celery
from celery import Celery
from celery.app.control import Control
from celery.exceptions import Reject
from celery.signals import before_task_publish, task_received, worker_ready

class PatientControl(Control):
    def inspect(self, **options):
        # Mingle waits one second for its neighbours, which is too short on a loaded machine.
        return super().inspect(**{**options, "timeout": 60, "limit": 1})

app = Celery("shop", broker="geraft://" + os.path.abspath("n1"), control=PatientControl)
app.conf.broker_transport_options = {"attempts_max": 2}
if Path("keeps results").exists():
    app.conf.update(result_backend=app.conf.broker_url, worker_lost_wait=0.1)

def note(word):
    with open("notes", "a") as file:
        print(word, file=file)

@app.task
def work(word, until=".", ballast=""):
    note(word)
    while not Path(until).exists():
        time.sleep(0.01)  # until the test creates the file

@app.task(acks_late=True, reject_on_worker_lost=True)
def deadly():
    note("deadly")
    os._exit(1)

@app.task(acks_late=True)
def hesitant():
    note("hesitant")
    if Path("notes").read_text().count("hesitant") < 5:
        raise Reject(requeue=True)

def die_once(word):
    note(word)
    if Path("notes").read_text().split().count(word) == 1:
        os._exit(1)

@app.task
def refund(request, error, traceback):
    die_once("refund")

@app.task
def fail():
    raise KeyError

@before_task_publish.connect
def die_before_the_body(headers, **_):
    if headers["id"] == "body":
        die_once("sending")

@worker_ready.connect
def note_closing(sender, **_):
    close = sender.blueprint.on_close
    sender.blueprint.on_close = lambda: (Path("closing").touch(), close())

task_received.connect(lambda **_: Path("received").touch(), weak=False)
worker_ready.connect(lambda sender, **_: note(sender.hostname), weak=False)
"""


class Shop:
    def __init__(self, folder: Path, store: Structures) -> None:
        self.folder = folder
        self.queue = store.queue("kombu queue celery")
        self.app = Celery("shop", broker="geraft://", set_as_current=False)
        self.app.conf.update(broker_transport_options={"store": store}, broker_connection_timeout=60)
        self.app.conf.update(result_backend="geraft://", result_backend_transport_options={"store": store})
        self.workers: list[subprocess.Popen[bytes]] = []
        (folder / "shop.py").write_text(SITE)
        (folder / "notes").touch()

    def notes(self) -> list[str]:
        return (self.folder / "notes").read_text().split()

    def start(self, name: str, *options: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "celery", "-A", "shop", "worker", "-n", name, *options]
        self.workers.append(subprocess.Popen(command, cwd=self.folder, start_new_session=True))
        wait_until("the worker is ready", lambda: name in self.notes(), 120)
        return self.workers[-1]


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with geraft.open(tmp_path / "n1", Structures, members={"n1": free_addresses(1)[0]}) as store:
        shop = Shop(tmp_path, store)
        try:
            yield shop
        finally:
            shop.app.close()
            for worker in shop.workers:
                with suppress(ProcessLookupError):
                    os.killpg(worker.pid, signal.SIGKILL)
                worker.wait()


def test_new_worker_learns_which_tasks_are_revoked(shop: Shop) -> None:
    old = shop.start("old@here", "-P", "solo", "--without-mingle")
    assert shop.app.control.revoke("revoked", reply=True, limit=1, timeout=60)
    shop.start("new@here", "-P", "solo")
    old.terminate()
    assert old.wait(60) == 0
    shop.app.send_task("shop.work", ["revoked"], task_id="revoked")
    shop.app.send_task("shop.work", ["wanted"])
    wait_until("the second task runs", lambda: "wanted" in shop.notes(), 60)
    assert "revoked" not in shop.notes()
    assert shop.app.control.ping(limit=1, timeout=60) == [{"new@here": {"ok": "pong"}}]


def test_solo_pool_acknowledges_as_it_goes_and_stops_between_tasks(shop: Shop) -> None:
    for number in range(8):
        shop.app.send_task("shop.work", [number, "go" if number == 2 else "."])
    worker = shop.start("solo@here", "-P", "solo", "-c", "4", "--without-mingle")
    wait_until("two are acknowledged", lambda: "2" in shop.notes() and sum(shop.queue.sizes()) <= 6, 60)
    worker.terminate()
    (shop.folder / "go").touch()
    assert worker.wait(60) == 0
    assert (shop.notes(), shop.queue.sizes()) == (["solo@here", "0", "1", "2"], (5, 0, 0, 0))


@pytest.mark.parametrize("ballast", ["", "x" * 2**20], ids=["small", "larger than a pipe"])
def test_task_that_begins_at_a_shutdown_is_acknowledged(shop: Shop, ballast: str) -> None:
    worker = shop.start("prefork@here", "-c", "1", "--without-mingle")
    shop.app.send_task("shop.work", ["first"])
    wait_until("the pool works", lambda: "first" in shop.notes(), 60)
    inspect = shop.app.control.inspect(limit=1, timeout=60)
    wait_until("the pool is idle", lambda: not inspect.active()["prefork@here"], 60)
    (process_id,) = inspect.stats()["prefork@here"]["pool"]["processes"]
    (shop.folder / "received").unlink()
    os.kill(process_id, signal.SIGSTOP)
    shop.app.send_task("shop.work", ["second", ".", ballast])
    wait_until("the worker has the task", (shop.folder / "received").exists, 60)
    assert inspect.ping() and inspect.ping()  # the event loop has sent what the pipe takes
    worker.terminate()
    wait_until("the event loop has ended", (shop.folder / "closing").exists, 60)
    os.kill(process_id, signal.SIGCONT)
    assert worker.wait(60) == 0
    assert (shop.notes(), shop.queue.sizes()) == (["prefork@here", "first", "second"], (0, 0, 0, 0))


def test_lost_process_counts_as_an_attempt_and_reject_does_not(shop: Shop) -> None:
    shop.app.send_task("shop.hesitant")
    shop.app.send_task("shop.deadly")
    shop.start("prefork@here", "-c", "1", "--without-mingle")
    wait_until("one is done, and one is dead", lambda: shop.queue.sizes() == (0, 0, 0, 1), 120)
    assert (shop.notes().count("hesitant"), shop.notes().count("deadly")) == (5, 2)
    assert [letter.why for letter in shop.queue.dead_letters()] == ["WorkerLostError"]


@pytest.mark.parametrize(
    ("first", "expected", "state"),
    [("shop.hesitant", ["sending", "sending", "body"], "SUCCESS"), ("shop.fail", ["refund", "refund"], "FAILURE")],
    ids=["before the body", "in a handler"],
)
def test_chord_ends_if_the_process_of_its_last_task_dies_after_the_success(
    shop: Shop, first: str, expected: list[str], state: str
) -> None:
    (shop.folder / "keeps results").touch()
    (shop.folder / "notes").write_text("hesitant\n" * 5)  # so that this task succeeds at once
    signature = shop.app.signature
    body = signature("shop.work", ["body"], immutable=True, task_id="body").on_error(signature("shop.refund"))
    result = chord([signature(first), signature("shop.work", ["last"])], body).delay()
    shop.start("prefork@here", "-c", "1", "--without-mingle")
    result.get(timeout=120, propagate=False)
    assert (shop.notes()[shop.notes().index("last") + 1 :], result.state) == (expected, state)


def test_task_that_expires_in_its_queue_is_revoked_and_fails_its_chord(shop: Shop) -> None:
    (shop.folder / "keeps results").touch()
    late = shop.app.signature("shop.work", ["late"], task_id="late", expires=0.001)
    result = chord([late], shop.app.signature("shop.work")).delay()
    shop.start("solo@here", "-P", "solo", "--without-mingle")
    assert "TaskRevokedError" in str(result.get(timeout=120, propagate=False))
    assert (shop.app.AsyncResult("late").state, shop.notes()) == ("REVOKED", ["solo@here"])
