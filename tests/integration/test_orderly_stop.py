"""Each orderly end of a program sends its calls, saves the backup and transfers leadership."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from web_sites import running

from geraft.node.candidates import read_candidates
from geraft.opening import storage_in
from geraft.storage.store_lock import holder_of, is_held
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads import process_exit

pytestmark = [pytest.mark.slow, pytest.mark.linux]

TILL = """
import os, geraft

kept = []

class Till(geraft.ReplicatedObject):
    def __init__(self):
        self.orders = []

    @geraft.command
    def order(self, name):
        if not name:
            raise geraft.Refused("no name")
        self.orders.append(name)

def open_till():
    backup = geraft.ContinuousBackup(os.path.abspath("bucket"), segment_seconds=30)
    options = {"role": os.environ["ROLE"], "backup": backup, "config": geraft.Config(stop_timeout_seconds=100)}
    return geraft.open("n1", Till, members={"n1": os.environ["NODE"]}, **options)

def order(till):
    kept.append(till.order.later(""))
    for name in ["tea"] * 3000 + ["the last order"]:
        till.order.later(name)
"""
UVICORN = """
till = open_till()

async def app(scope, receive, send):
    await receive()
    await send({"type": "lifespan.startup.complete"})
    os.kill(os.getpid(), signal.SIGTERM)
    await receive()
    order(till)
    await send({"type": "lifespan.shutdown.complete"})

import uvicorn
uvicorn.run(app, port=0)
"""
FORKED_CHILD = """
import multiprocessing, threading

def work():
    till = open_till()
    threading.Thread(target=lambda: (threading.main_thread().join(), order(till))).start()

multiprocessing.get_context("fork").Process(target=work).start()
"""
STOP = """
till = open_till()
order(till)
till.node.stop()
kept.clear()
gc.collect()
flush_logs(60)
os._exit(0)
"""
PROGRAMS = {
    "exit": "order(open_till())",
    "stop": STOP,
    "uvicorn": f"import uvicorn\n{UVICORN}",
    "uvicorn-imported-late": UVICORN,
    "uvicorn-with-a-handler": f"signal.signal(signal.SIGTERM, print)\n{UVICORN}\ntill.order('after the server')",
    "forked-child": FORKED_CHILD,
}
IMPORTS = "import gc, os, signal\nfrom geraft.threads.log_queue import flush_logs\nfrom till import *\n"
IN_CI = {("exit", ""), ("uvicorn", "spawn"), ("uvicorn-imported-late", ""), ("forked-child", "")}


def run(directory: Path, script: str) -> str:
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode in (0, -signal.SIGTERM) and "Traceback" not in done.stderr, done.stderr
    return done.stderr


def kill_node_process(directory: Path) -> None:
    """End the node's own process, as the end of a container does."""
    lock_path = storage_in(directory / "n1").lock_path
    if is_held(lock_path) and (holder := holder_of(lock_path)[0]) not in (0, os.getpid()):
        with suppress(ProcessLookupError):
            os.kill(holder, signal.SIGKILL)


@pytest.mark.parametrize(
    ("end", "role"),
    [
        pytest.param(end, role, marks=() if (end, role) in IN_CI else pytest.mark.extended)
        for end in PROGRAMS
        for role in ("", "spawn")
    ],
)
def test_last_call_is_in_the_log_and_in_the_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str, role: str
) -> None:
    (tmp_path / "till.py").write_text(TILL)
    monkeypatch.setenv("NODE", free_addresses(1)[0])
    monkeypatch.setenv("ROLE", role)
    try:
        log = run(tmp_path, IMPORTS + PROGRAMS[end])
    finally:
        kill_node_process(tmp_path)
    for pattern in ("n1/log.db*", "bucket/**/*"):
        assert any(b"the last order" in path.read_bytes() for path in tmp_path.glob(pattern) if path.is_file()), log
    assert "order.later() has failed, and its future was never read: Refused: no name" in log


WATCHED_NODE = """
from geraft.runtime.startup.lifecycle import Lifecycle

transfer = Lifecycle.transfer_leadership

def note_and_transfer(*arguments):
    open("transferred", "w").close()
    transfer(*arguments)

Lifecycle.transfer_leadership = note_and_transfer
"""
SITE = """
import os, pathlib
from till import open_till

till = open_till()
pathlib.Path("master").write_text(str(os.getppid()))
app = print
"""


@pytest.fixture
def spawning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The directory of a site without a plugin, whose node process notes when it gives its leadership up."""
    (tmp_path / "till.py").write_text(TILL + WATCHED_NODE)
    (tmp_path / "shop.py").write_text(SITE)
    monkeypatch.setenv("NODE", free_addresses(1)[0])
    monkeypatch.setenv("ROLE", "spawn")
    yield tmp_path
    kill_node_process(tmp_path)


@pytest.mark.parametrize("is_recycled", [False, True])
def test_last_user_of_a_node_process_waits_for_the_transfer_of_leadership(spawning: Path, is_recycled: bool) -> None:
    options = ["--limit-max-requests=9"] if is_recycled else []
    run(spawning, f"import sys, uvicorn; sys.argv += {options}; import shop")
    assert (spawning / "transferred").exists() != is_recycled


@pytest.mark.parametrize(("pid", "steps"), [(1, ["signal"]), (2, ["stop", "signal"])])
def test_first_process_of_a_container_outlives_the_signal_of_uvicorn(pid: int, steps: list[str]) -> None:
    taken = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(process_exit, "os", SimpleNamespace(getpid=lambda: pid))
        patch.setattr(process_exit, "stop_in_order", lambda: taken.append("stop"))
        patch.setattr(signal, "raise_signal", lambda number: taken.append("signal"))
        process_exit._SignalsOfUvicorn().raise_signal(signal.SIGPWR)  # no other test gives it a handler
    assert taken == steps


def test_reload_of_gunicorn_keeps_the_leader_and_its_stop_does_not(spawning: Path) -> None:
    def users() -> set[str]:
        return {token for one in read_candidates(storage_in(spawning / "n1")) for token in one.users}

    master = spawning / "master"
    with running(spawning, "-m", "gunicorn", "-b", "127.0.0.1:0", "shop:app"):
        first = wait_until("a worker uses the node", users, 60)
        pid = int(wait_until("the site is loaded", lambda: master.exists() and master.read_text(), 60))
        master.unlink()
        os.kill(pid, signal.SIGHUP)
        wait_until(
            "only the next worker uses the node", lambda: master.exists() and first.isdisjoint(users() or first), 60
        )
        assert not (spawning / "transferred").exists()
    assert (spawning / "transferred").exists()
