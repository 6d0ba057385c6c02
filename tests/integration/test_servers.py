"""The table "Web servers" of docs/sites/web-servers.md, line by line on the real servers."""

from __future__ import annotations

import os
import re
import runpy
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from web_sites import ROOT, ask, running, wait_until_it_serves, write_files_of_the_page

from geraft.client import Client
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

GUNICORN = ["-m", "gunicorn", "-b", "HOST:PORT"]
UVICORN = ["-m", "uvicorn", "--host", "HOST", "--port", "PORT", "site_async:app"]
UWSGI = ["-c", "from pyuwsgi import run; run()", "--http", "HOST:PORT", "--die-on-term"]
UWSGI += ["--master", "--enable-threads", "-w", "site_for_all:app"]


@pytest.fixture
def node_address(tmp_path: Path) -> str:
    """Return a free address for the node. The files of the page are in tmp_path, where no write fails when a worker
    exits."""
    address = write_files_of_the_page(tmp_path)
    for name in ("site_for_all.py", "site_async.py", "tasks.py"):
        text = (tmp_path / name).read_text()
        opened = f'members={{"n1": "{address}"}})'
        assert opened in text
        (tmp_path / name).write_text(text.replace(opened, f"{opened}.with_options(exactly_once=True)"))
    return address


@contextmanager
def serving(directory: Path, command: list[str]) -> Iterator[tuple[str, Path]]:
    """Run the server and wait until it serves. Returns its address and its log file."""
    (site,) = free_addresses(1)
    host, port = site.split(":")
    with running(directory, *(part.replace("HOST", host).replace("PORT", port) for part in command)) as log:
        wait_until_it_serves(site, log, "/balance")
        yield site, log
    assert "Traceback" not in log.read_text()


def deposit(site: str, count: int) -> list[int]:
    """Return the balance after each deposit of 1, in order. No request may fail."""
    with ThreadPoolExecutor(8) as visitors:
        answers = list(visitors.map(lambda _: ask(site, "POST", "/deposit/1"), range(count)))
    assert {status for status, _ in answers} == {200}, answers
    return sorted(int(total) for _, total in answers)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("package", "command"),
    [
        pytest.param("waitress", ["-m", "waitress", "--listen=HOST:PORT", "site_for_all:app"], marks=pytest.mark.long),
        pytest.param("gevent", ["serve_pywsgi.py"], marks=pytest.mark.long),
        pytest.param("fastapi", UVICORN, marks=pytest.mark.long),
        pytest.param("fastapi", [*UVICORN, "--workers", "2"], marks=pytest.mark.long),
        pytest.param(
            "pyuwsgi", [*UWSGI, "-p", "3", "--lazy-apps"], marks=[pytest.mark.extended, pytest.mark.interpreter]
        ),
        pytest.param("pyuwsgi", [*UWSGI, "-p", "2", "--lazy-apps", "--threads", "4"], marks=pytest.mark.long),
        pytest.param("pyuwsgi", [*UWSGI, "-p", "2", "--py-call-uwsgi-fork-hooks"], marks=pytest.mark.long),
    ],
    ids=["waitress", "pywsgi", "uvicorn", "uvicorn-workers", "uwsgi", "uwsgi-threads", "uwsgi-fork-hooks"],
)
def test_site_keeps_its_state_with_each_web_server(
    tmp_path: Path, node_address: str, package: str, command: list[str]
) -> None:
    pytest.importorskip(package)
    script = tmp_path / "serve_pywsgi.py"
    text = script.read_text()
    for turn in range(2):  # the second run continues with the data of the first
        (site,) = free_addresses(1)
        host, port = site.split(":")
        script.write_text(text.replace('"127.0.0.1", 8000', f'"{host}", {port}'))
        with running(tmp_path, *(part.replace("HOST", host).replace("PORT", port) for part in command)) as log:
            wait_until_it_serves(site, log, "/balance")
            assert deposit(site, 50) == list(range(50 * turn + 1, 50 * turn + 51)), "each deposit was made once"
            if "--lazy-apps" in command:  # a worker that is killed during the import of the site logs a traceback
                up = rf"(?s)(\) ready in.*){{{command[command.index('-p') + 1]}}}"
                wait_until("each worker is up", lambda log=log, up=up: re.search(up, log.read_text()), 60.0)
        assert not re.search("Traceback|Segmentation Fault", log.read_text())


SITE_THAT_WRITES = """
import threading
import geraft
from geraft.structures import Structures

store = geraft.open("n1", Structures, id="n1", members={{"n1": "{address}"}})

def write():
    while True:
        try:
            store.counter("writes").add(1)
        except geraft.errors.GeraftError:
            return

threading.Thread(target=write, daemon=True).start()
store.counter("writes").add(1)
print("it writes", flush=True)

def app(environ, start_response):
    start_response("200 OK", [])
    return [b"works"]
"""


@pytest.mark.extended
@pytest.mark.interpreter
def test_uwsgi_worker_stops_its_node_when_it_exits(tmp_path: Path) -> None:
    """uWSGI calls exit() in a signal handler, after which no greenlet may run in the main thread."""
    pytest.importorskip("pyuwsgi")
    (tmp_path / "site_that_writes.py").write_text(SITE_THAT_WRITES.format(address=free_addresses(1)[0]))
    command = [*UWSGI[:2], "--http-socket", "127.0.0.1:0", "--die-on-term", "--master", "--enable-threads"]
    for _ in range(3):  # a crash would need a busy node
        with running(tmp_path, *command, "--lazy-apps", "-w", "site_that_writes:app") as log:
            wait_until("the site writes", lambda log=log: "it writes" in log.read_text(), 60.0)
            time.sleep(0.5)  # uWSGI loses signals during its start
        assert not re.search("Traceback|Segmentation Fault", log.read_text())


SITE_THAT_OPENS_LATE = """
from functools import cache
import geraft
from geraft.structures import Structures

@cache
def store():
    return geraft.open("n1", Structures, id="n1", members={{"n1": "{address}"}})

def app(environ, start_response):
    geraft.MemoryStorage  # a name that is imported at its first use
    store().dict("notes")["text"] = bytes(1_000_000)
    start_response("200 OK", [])
    return [b"works"]
"""


@pytest.mark.extended
@pytest.mark.interpreter
@pytest.mark.parametrize("options", [[], ["--limit-as", "512", "-p", "3"]], ids=["no-limit", "limit-as"])
def test_uwsgi_workers_serve_writes_and_end_at_a_stop(tmp_path: Path, options: list[str]) -> None:
    pytest.importorskip("pyuwsgi", reason="the test runs the real server")
    node, site = free_addresses(2)
    (tmp_path / "opens_late.py").write_text(SITE_THAT_OPENS_LATE.format(address=node))
    command = [*UWSGI[:2], "--http-socket", site, "--die-on-term", "--master", "--enable-threads", "--lazy-apps"]
    with running(tmp_path, *command, "--worker-reload-mercy", "15", "-w", "opens_late:app", *options) as log:
        wait_until_it_serves(site, log, "/")
        with ThreadPoolExecutor(6) as visitors:
            assert set(visitors.map(lambda _: ask(site, "GET", "/"), range(18))) == {(200, b"works")}
    assert not re.search("Traceback|NO MERCY", log.read_text())


@pytest.mark.long
@pytest.mark.parametrize(
    "kind", [["-k", "sync"], ["--threads", "4"], ["-k", "gevent"]], ids=["sync", "gthread", "gevent"]
)
def test_recycled_workers_pass_the_node_to_another_worker(tmp_path: Path, node_address: str, kind: list[str]) -> None:
    limits = ["--max-requests", "40", "--max-requests-jitter", "20"]
    with (
        serving(tmp_path, [*GUNICORN, "-w", "3", *kind, *limits, "site_for_all:app"]) as (site, _),
        Client(node_address, timeout_seconds=30.0) as client,
    ):
        owners = set()
        for turn in range(30):  # a worker may get few of the requests
            assert deposit(site, 100) == list(range(100 * turn + 1, 100 * turn + 101)), "each deposit was made once"
            # The last request may have recycled the worker that runs the node.
            owners.add(wait_until("a worker runs the node", lambda: client.status(node_address).process_id, 60.0))
            if turn >= 3 and len(owners) > 1:
                break
        assert len(owners) > 1, "another worker has taken the node over"


@pytest.mark.long
@pytest.mark.parametrize(
    "kind", [["-k", "sync"], ["--threads", "4"], ["-k", "gevent"]], ids=["sync", "gthread", "gevent"]
)
def test_sighup_replaces_the_workers_under_load(tmp_path: Path, node_address: str, kind: list[str]) -> None:
    pid_file = tmp_path / "gunicorn.pid"
    with (
        serving(tmp_path, [*GUNICORN, "-w", "3", "-p", str(pid_file), *kind, "site_for_all:app"]) as (site, _),
        Client(node_address, timeout_seconds=30.0) as client,
        ThreadPoolExecutor(1) as background,
    ):
        ended = threading.Event()

        def deposit_on() -> int:
            count = 0
            while not ended.is_set():
                assert deposit(site, 20) == list(range(count + 1, count + 21))
                count += 20
            return count

        depositing = background.submit(deposit_on)
        try:
            for _ in range(2):
                owner = client.status(node_address).process_id
                os.kill(int(pid_file.read_text()), signal.SIGHUP)

                def another_one(owner: int = owner) -> bool:
                    return depositing.done() or client.status(node_address).process_id != owner

                wait_until("a new worker runs the node", another_one, 60.0)
        finally:
            ended.set()
        assert depositing.result(60) > 0


@pytest.mark.extended
@pytest.mark.interpreter
def test_celery_children_reach_the_node_of_their_parent(tmp_path: Path, node_address: str) -> None:
    pytest.importorskip("celery")
    pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
    tasks = tmp_path / "tasks.py"
    tasks.write_text(
        tasks.read_text().replace("/srv/bank", str(tmp_path)).replace("127.0.0.1:7002", *free_addresses(1))
    )
    with running(tmp_path, "-m", "celery", "-A", "tasks", "worker", "-c", "3", "-l", "info") as log:
        ask_for = "import tasks\nfor _ in range(30): tasks.deposit.delay(1)\n"
        subprocess.run(
            [sys.executable, "-c", ask_for],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": f"{ROOT}:{tmp_path}"},
            check=True,
            timeout=120,
        )
        wait_until("all are done", lambda: log.read_text().count("succeeded in") == 30, 120.0)
        with Client(node_address, timeout_seconds=30.0) as client:
            bank = runpy.run_path(str(tmp_path / "bank.py"))["Bank"]
            assert bank.over(client).balance() == 30
    assert "Traceback" not in log.read_text()
