"""The sites of docs/sites/web-servers.md and docs/toolkit/state-machine.md on real servers: gunicorn, Django, forks and
reloaders."""

from __future__ import annotations

import os
import runpy
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from web_sites import ROOT, SETTINGS, ask, running, wait_until_it_serves, write_files_of_the_page

import geraft
from geraft.client import Client
from geraft.errors import NoLeader, OutcomeUnknown
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.memory import MemoryCluster

DJANGO = ["-m", "django"]


@pytest.fixture
def node_address(tmp_path: Path) -> str:
    """Return a free address for the node. The files of the page are in tmp_path."""
    return write_files_of_the_page(tmp_path)


def write_and_read(site: str) -> None:
    def visitor(number: int) -> None:
        for turn in range(3):
            value = b"%d-%d" % (number, turn)
            assert ask(site, "PUT", f"/key{number}", value) == (204, b"")
            assert ask(site, "GET", f"/key{number}") == (200, value)

    with ThreadPoolExecutor(8) as visitors:
        list(visitors.map(visitor, range(16)))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("module", "workers"),
    [
        pytest.param("site_with_node:app", ["--threads", "8"], marks=pytest.mark.interpreter),
        pytest.param("site_with_node:app", ["-k", "gevent"], marks=pytest.mark.interpreter),
        ("site_with_node:app", ["--threads", "8", "--preload"]),
        ("site_with_node:app", ["-k", "gevent", "--preload"]),
        ("shop_wsgi:application", ["--threads", "8"]),
        ("shop_wsgi:application", ["-k", "gevent"]),
    ],
    ids=[
        "flask-threads",
        "flask-gevent",
        "flask-threads-preload",
        "flask-gevent-preload",
        "django-threads",
        "django-gevent",
    ],
)
def test_node_runs_in_the_only_worker(tmp_path: Path, node_address: str, module: str, workers: list[str]) -> None:
    (site,) = free_addresses(1)
    command = ["-m", "gunicorn", "-w", "1", "-b", site, *workers, module]
    with running(tmp_path, *command, loaded="shop" in module) as log:
        wait_until_it_serves(site, log, "/key")
        write_and_read(site)
    assert "Traceback" not in log.read_text()
    with running(tmp_path, *command, loaded=True) as log:  # with the data of the first run
        wait_until_it_serves(site, log, "/key")
        assert ask(site, "GET", "/key3") == (200, b"3-2")


LOUD_SITE = """
import logging, threading, time
import site_with_node
from geraft import signals
from site_with_node import app

logging.basicConfig(level=logging.INFO, filename="loud.log")
log, lock = logging.getLogger("site"), threading.Lock()

class Loud(site_with_node.KeyValueApp):
    def process_write(self, request, entry_index):
        log.info("applying %d", entry_index)
        with lock:
            time.sleep(0.001)
        return super().process_write(request, entry_index)

@signals.committed.connect
def committed(sender, **fields):
    log.info("committed up to %d", fields["last_index"])

@app.before_request
def arrived():
    log.info("a visitor")
    with lock:
        time.sleep(0.001)

site_with_node.KeyValueApp = Loud
site_with_node.node.get()  # at import, in the greenlet that will serve the site
"""


@pytest.mark.slow
def test_gevent_worker_can_log_and_share_a_lock_with_app_and_receivers(tmp_path: Path, node_address: str) -> None:
    (site,) = free_addresses(1)
    (tmp_path / "loud_site.py").write_text(LOUD_SITE)
    with running(tmp_path, "-m", "gunicorn", "-w", "1", "-k", "gevent", "-b", site, "loud_site:app") as log:
        wait_until_it_serves(site, log, "/key")
        write_and_read(site)
        write_and_read(site)
    assert "Traceback" not in log.read_text()
    assert "committed up to" in (tmp_path / "loud.log").read_text()


@pytest.mark.slow
def test_fastapi_site_answers_errors_as_documented(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    testclient = pytest.importorskip("fastapi.testclient")
    write_files_of_the_page(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    cluster = MemoryCluster(runpy.run_path(str(tmp_path / "bank.py"))["Bank"])
    monkeypatch.setattr(geraft, "open", lambda *_, **__: cluster.object())
    visitor = testclient.TestClient(runpy.run_path(str(tmp_path / "site_async.py"))["app"])
    assert (visitor.post("/deposit/5").json(), visitor.get("/balance").json()) == (5, 5)
    for error, status in ((NoLeader("10.0.0.1 is away"), 503), (OutcomeUnknown("late"), 504)):
        cluster.unreachable = error
        for answer in (visitor.post("/deposit/5"), visitor.get("/balance")):
            assert (answer.status_code, answer.headers.get("Retry-After")) == (status, "1" if status == 503 else None)
            assert answer.json()["status"] == status and "10.0.0.1" not in answer.text


@pytest.mark.slow
def test_second_worker_fails_with_the_reason(tmp_path: Path, node_address: str) -> None:
    (site,) = free_addresses(1)
    command = ["-m", "gunicorn", "-w", "2", "--threads", "4", "-b", site, "site_with_node:app"]
    with running(tmp_path, *command, loaded=True) as log:

        def one_refused() -> bool:
            try:
                ask(site, "GET", "/key")
            except OSError:
                return False
            return "StorageLocked" in log.read_text()

        wait_until("a worker reports that the store is locked", one_refused, 60.0)
        assert "is in use by process" in log.read_text()


@pytest.mark.slow
def test_djangos_reloader_starts_one_node_and_another_after_a_change(tmp_path: Path, node_address: str) -> None:
    (site,) = free_addresses(1)
    with running(tmp_path, *DJANGO, "runserver", site) as log:
        wait_until_it_serves(site, log, "/key")
        assert ask(site, "PUT", "/key", b"before") == (204, b"")

        def reloads_after_a_change() -> bool:
            """The reloader misses a change that precedes its first look at the file."""
            if "reloading" in log.read_text():
                return True
            (tmp_path / "shop.py").touch()
            return False

        wait_until("it reloads", reloads_after_a_change)
        wait_until_it_serves(site, log, "/key")
        assert ask(site, "GET", "/key") == (200, b"before")
    assert "StorageLocked" not in log.read_text()


@pytest.mark.slow
def test_django_management_command_starts_no_node(tmp_path: Path, node_address: str) -> None:
    done = subprocess.run(
        [sys.executable, *DJANGO, "check"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": f"{ROOT}:{tmp_path}", **SETTINGS},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "no issues" in done.stdout
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
def test_four_workers_share_a_node_in_another_process(tmp_path: Path, node_address: str) -> None:
    (site,) = free_addresses(1)
    command = ["-m", "gunicorn", "-w", "4", "--threads", "4", "-b", site, "site_with_client:app"]
    serve = ["-m", "geraft", "serve", "--id", "n1", "--bootstrap", f"n1={node_address}", "--data-dir", "n1"]
    node_directory = tmp_path / "node"
    node_directory.mkdir()
    (node_directory / "bank.py").write_text((tmp_path / "bank.py").read_text())
    with (
        running(node_directory, *serve, "--app", "bank:Bank", loaded=True),
        running(tmp_path, *command, loaded=True) as log,
    ):
        wait_until_it_serves(site, log, "/balance")
        with ThreadPoolExecutor(16) as visitors:
            answers = list(visitors.map(lambda _: ask(site, "POST", "/deposit/5"), range(100)))
        assert [status for status, _ in answers] == [200] * 100
        assert sorted(int(total) for _, total in answers) == list(range(5, 505, 5)), "each deposit was made once"
        assert ask(site, "GET", "/balance") == (200, b"500")
        with Client(node_address) as client:
            bank = runpy.run_path(str(tmp_path / "bank.py"))["Bank"]
            assert bank.over(client).balance() == 500
    assert "Traceback" not in log.read_text()


@pytest.mark.interpreter
def test_four_workers_of_one_file_share_a_node_and_one_takes_over(tmp_path: Path, node_address: str) -> None:
    (site,) = free_addresses(1)

    def deposit_often() -> list[int]:
        with ThreadPoolExecutor(8) as visitors:
            answers = list(visitors.map(lambda _: ask(site, "POST", "/deposit/5"), range(100)))
        assert [status for status, _ in answers] == [200] * 100
        return sorted(int(total) for _, total in answers)

    with running(tmp_path, "-m", "gunicorn", "-w", "4", "-b", site, "site_for_all:app") as log:
        wait_until_it_serves(site, log, "/balance")
        assert deposit_often() == list(range(5, 505, 5)), "each deposit was made once"
        with Client(node_address, timeout_seconds=30.0) as client:
            owner = client.status(node_address).process_id
            os.kill(owner, signal.SIGKILL)
            wait_until_it_serves(site, log, "/balance")
            assert deposit_often() == list(range(505, 1005, 5)), "nothing is lost"
            assert client.status(node_address).process_id != owner
    assert "Traceback" not in log.read_text()


@pytest.mark.extended
@pytest.mark.parametrize(
    "command",
    [
        ["-m", "flask", "--app", "site_of_notes", "run", "--debug", "--host", "HOST", "--port", "PORT"],
        ["-m", "gunicorn", "-w", "1", "--threads", "4", "-b", "HOST:PORT", "--preload", "site_of_notes:app"],
        ["-m", "gunicorn", "-w", "3", "--threads", "4", "-b", "HOST:PORT", "--preload", "site_of_notes:app"],
        pytest.param(
            ["-m", "gunicorn", "-w", "2", "-k", "gevent", "-b", "HOST:PORT", "--preload", "site_of_notes:app"],
            marks=pytest.mark.interpreter,
        ),
        ["site_of_notes.py"],
    ],
    ids=["flask-debug", "preload", "preload-three-workers", "preload-gevent", "app-run-debug"],
)
def test_site_works_with_every_documented_start_command(tmp_path: Path, node_address: str, command: list[str]) -> None:
    """The node starts where the site is first imported: in a reloader's parent, or in a master that forks workers."""
    (site,) = free_addresses(1)
    host, port = site.split(":")
    with (tmp_path / "site_of_notes.py").open("a") as code:
        code.write(f"\nif __name__ == '__main__':\n    app.run('{host}', {port}, debug=True)\n")
    with running(tmp_path, *(part.replace("HOST", host).replace("PORT", port) for part in command)) as log:
        wait_until_it_serves(site, log, "/key")
        write_and_read(site)
    assert "Traceback" not in log.read_text()
