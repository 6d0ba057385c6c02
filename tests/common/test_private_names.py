"""Without a private name of gevent, gunicorn or uvicorn, geraft logs one warning and goes on."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from geraft.common import private_names
from geraft.node import gunicorn_master, web_servers
from geraft.testing.cluster import free_addresses
from geraft.threads.gunicorn import keep_hub_of_master_running

SITE = """
import os, signal, uvicorn, urllib.request, geraft
from geraft.node.web_servers import open_with_web_server
from geraft.frameworks.first_leader import LoadingWorker
from geraft.structures import Structures

def use_node():
    with geraft.open("n1", Structures, id="n1", members={"n1": os.environ["NODE"]}) as store:
        store.dict("a")["b"] = "works"
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{store.node.address}/health").close()
        with geraft.Client(store.node.address) as client:
            print(Structures.over(client).dict("a")["b"], flush=True)
    import uvicorn.loops.auto

def app():
    worker = LoadingWorker()
    worker.extend_timeout(60), worker.replace_on_failure(), worker.exit_if_stopped()
    open_with_web_server(lambda: os.kill(os.getppid(), signal.SIGTERM), use_node)
    return print
"""
REMOVAL = """
import sys, gevent.pywsgi, gevent.threadpool, uvicorn
del gevent._hub_local.get_hub_if_exists, gevent.signal_handler.handle, uvicorn.server.signal
sys.modules["gevent.threadpool"] = type(sys)("gevent.threadpool")
sys.modules["gevent.threadpool"].ThreadPool = gevent.threadpool.ThreadPool
sys.modules["gevent._greenlet_primitives"] = None
del gevent._greenlet_primitives
import wall
wall.use_node()
"""
PATCH = "import gevent.monkey; gevent.monkey.patch_all()"


def missing_in_program(directory: Path, *arguments: str, first_line: str = "") -> list[str]:
    pytest.importorskip("uvicorn")
    (directory / "wall.py").write_text(first_line + SITE)
    environment = {**os.environ, "NODE": free_addresses(1)[0], "XDG_RUNTIME_DIR": str(directory)}
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env=environment,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "works\n"), done.stderr
    return sorted(line.split()[0] for line in done.stderr.splitlines() if " is missing, so " in line)


@pytest.mark.slow
@pytest.mark.parametrize("preloads", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_installed_packages_lack_no_name(preloads: bool, tmp_path: Path) -> None:
    options = ["--preload", "-k", "gevent"] if preloads else []
    command = "-m", "gunicorn", "-t", "0", "-b", *free_addresses(1), *options, "wall:app()"
    assert missing_in_program(tmp_path, *command, first_line=PATCH if preloads else "") == []


@pytest.mark.slow
@pytest.mark.parametrize("patch", ["", pytest.param(PATCH, marks=pytest.mark.extended)], ids=["plain", "patched"])
def test_node_works_without_names_of_gevent_and_uvicorn(patch: str, tmp_path: Path) -> None:
    assert missing_in_program(tmp_path, "-c", patch + REMOVAL) == [
        "gevent._greenlet_primitives",
        "gevent._hub_local.get_hub_if_exists",
        "gevent.signal_handler.handle",
        "gevent.threadpool._WorkerGreenlet",
        "uvicorn.server.signal",
    ]


@pytest.fixture
def reported(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The last part of the name in each warning, in a process that seems to belong to gunicorn."""
    names: list[str] = []
    log = SimpleNamespace(warning=lambda _, name, *rest: names.append(name.rpartition(".")[2]))
    monkeypatch.setattr(private_names, "log", log)
    monkeypatch.setattr(private_names, "_reported", set())
    members = SimpleNamespace(spawn_worker=print, setup=print, load_wsgi=print)
    for module in ("gunicorn.app.base", "gunicorn.arbiter", "gunicorn.workers.base"):
        monkeypatch.setitem(sys.modules, module, SimpleNamespace(Arbiter=members, Worker=members))
    return names


class Arbiter:
    """A master without any of the attributes that geraft uses."""

    def __init__(self) -> None:
        keep_hub_of_master_running()

    def spawn_worker(self, worker: Any) -> None:
        load_wsgi()


def load_wsgi() -> None:
    web_servers._start_with_gunicorn_worker(print)
    worker = gunicorn_master.LoadingWorker()
    worker.extend_timeout(1)
    worker.replace_on_failure()
    worker.exit_if_stopped()


def test_missing_attributes_of_gunicorn_are_reported_once(reported: list[str]) -> None:
    for _ in range(2):
        Arbiter().spawn_worker(object())
    assert reported == ["SIG_QUEUE", "sockets", "run", "fileno", "booted", "alive"]


@pytest.mark.parametrize("name", ["spawn_worker", "setup", "load_wsgi"])
def test_missing_function_of_gunicorn_is_reported(name: str, reported: list[str]) -> None:
    delattr(import_module("gunicorn.arbiter").Arbiter, name)
    load_wsgi()
    assert reported == [name]


def test_renamed_variable_of_gunicorn_is_reported(reported: list[str]) -> None:
    exec("class Arbiter:\n def spawn_worker(child): load()\nArbiter().spawn_worker()", {"load": load_wsgi})
    assert reported == ["worker"]
