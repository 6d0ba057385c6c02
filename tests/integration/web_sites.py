"""The sites of docs/sites/web-servers.md and docs/toolkit/state-machine.md as files, servers that run them, and
requests to those."""

from __future__ import annotations

import http.client
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from geraft.testing import fork_server
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.fork_server import ForkedProcess

ROOT = Path(__file__).resolve().parents[2]
SETTINGS = {"DJANGO_SETTINGS_MODULE": "shop_settings"}
MORE_FILES = {
    "site_for_all.py": """\
from flask import Flask

import geraft
from bank import Bank

app = Flask(__name__)
bank = geraft.open("n1", Bank, id="n1", members={"n1": "127.0.0.1:7001"})


@app.post("/deposit/<int:cents>")
def deposit(cents):
    return str(bank.deposit(cents))


@app.get("/balance")
def balance():
    return str(bank.balance())
""",
    "site_of_notes.py": """\
import geraft
from flask import Flask, abort, request
from geraft.errors import NothingHappened, OutcomeUnknown

class Notes(geraft.ReplicatedObject):
    def __init__(self): self.notes = {}
    @geraft.command
    def write(self, name: str, text: bytes) -> None:
        if not isinstance(name, str) or not isinstance(text, bytes):
            raise geraft.Refused("the name must be a string, and the text must be bytes")
        self.notes[name] = text
    @geraft.query
    def read(self, name: str) -> bytes | None: return self.notes.get(name)

app = Flask(__name__)
notes = geraft.open("n1", Notes, id="n1", members={"n1": "127.0.0.1:7001"}).with_options(timeout_seconds=2.0)

@app.put("/<name>")
def write(name):
    try:
        notes.write(name, request.data)
    except NothingHappened:
        abort(503, "not written: try again")
    except OutcomeUnknown:
        abort(504, "it may still be written: look before you try again")
    return "", 204

@app.get("/<name>")
def read(name):
    text = notes.read(name)
    return text if text is not None else abort(404)
""",
    "serve_pywsgi.py": """\
from gevent import monkey

monkey.patch_all()

from gevent.pywsgi import WSGIServer

from site_for_all import app

WSGIServer(("127.0.0.1", 8000), app).serve_forever()
""",
    "tasks.py": """\
import geraft_jobs.celery
from celery import Celery

import geraft
from bank import Bank

app = Celery("tasks", broker="geraft:///srv/bank/broker")
app.conf.broker_transport_options = {"members": "broker=127.0.0.1:7002"}
bank = geraft.open("n1", Bank, id="n1", members={"n1": "127.0.0.1:7001"})


@app.task
def deposit(cents):
    bank.deposit(cents)
""",
}
"""Programs for the setups that docs/sites/web-servers.md describes without an example."""


def write_files_of_the_page(directory: Path) -> str:
    """Write the example sites as files, with a free address for the node. Returns that address.

    They are in docs/sites/web-servers.md, in the section on web servers of docs/toolkit/state-machine.md, in
    examples/django_node, and in MORE_FILES.
    """
    (address,) = free_addresses(1)
    page = (ROOT / "docs" / "sites/web-servers.md").read_text()
    sections = (ROOT / "docs" / "toolkit/state-machine.md").read_text().split("\n## ")
    (section,) = [text for text in sections if text.startswith("Run a node in a web server\n")]
    files = MORE_FILES | {file.name: file.read_text() for file in (ROOT / "examples" / "django_node").glob("*.py")}
    for code in re.findall(r"```python\n(.*?)```", page + section, re.DOTALL):
        name = re.match(r"# (\w+\.py)\n", code)
        assert name is not None, "each example begins with the name of its file"
        files[name[1]] = code
    for file_name, code in files.items():
        (directory / file_name).write_text(code.replace("127.0.0.1:7001", address))
    return address


SERVERS = ("gunicorn.arbiter", "gunicorn.workers.sync", "gunicorn.workers.gthread", "flask", "django.core.wsgi")
"""Modules that a site needs apart from geraft. Without gunicorn.config, which stores the directory of its import."""


def start(directory: Path, command: Sequence[str], log: IO[str], loaded: bool) -> subprocess.Popen[str] | ForkedProcess:
    environment = {**os.environ, "PYTHONPATH": f"{ROOT}:{directory}", "PYTHONUNBUFFERED": "1", **SETTINGS}
    if loaded and fork_server.POSSIBLE:
        assert command[0] == "-m", "for a module alone"
        known = fork_server.PATCHED if "gevent" in command else fork_server.MODULES
        return fork_server.start_forked(
            command[2:],
            environment,
            log.fileno(),
            program=command[1],
            modules=(*known, *SERVERS),
            directory=str(directory),
            output=log.fileno(),
            new_session=True,
        )
    return subprocess.Popen(
        [sys.executable, *command],
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=subprocess.STDOUT,
        start_new_session=True,
        text=True,
    )


@contextmanager
def running(directory: Path, *command: str, loaded: bool = False) -> Iterator[Path]:
    """Run the command within the block, in a session of its own. Returns its log file.

    loaded: whether its modules are loaded before a fork starts it, which saves some seconds. Not for programs that a
    reloader restarts. Each way to start a site is also tested without it.
    """
    log = directory / "server.log"
    with log.open("w") as out:
        process = start(directory, command, out, loaded)
    try:
        yield log
        process.terminate()
        # gunicorn gives a worker 30 s that had not begun to listen for signals yet.
        assert process.wait(60) in (0, -signal.SIGTERM, 3), log.read_text()
    finally:
        try:
            os.killpg(process.pid, signal.SIGKILL)  # its workers too, should any be left
        except ProcessLookupError:
            pass
        process.wait(30)
        for pipe in (process.stdin, process.stdout):
            if pipe is not None:
                pipe.close()


def ask(site: str, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(site, timeout=30)
    try:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def wait_until_it_serves(site: str, log: Path, path: str) -> None:
    def serves() -> bool:
        try:
            return ask(site, "GET", path)[0] in (200, 404)
        except OSError:
            return False

    try:
        wait_until(f"{site} serves", serves, 60.0)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{log.read_text()[-4000:]}") from None
