"""The settings in docs/sites/django.md, on three machines: cache, sessions and locks survive the loss of each."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from home_project import project_is_home  # noqa: F401

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from geraft.opening import storage_in
from geraft.security.secret import new_secret
from geraft.storage.store_lock import holder_of, is_held
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # starts three processes and kills each of them

GUIDE = Path(__file__).resolve().parents[3] / "docs" / "sites/django.md"
SECRET = new_secret()
IDS = ("n1", "n2", "n3")
BEFORE = """
import os
from pathlib import Path
BASE_DIR = Path(__file__).parent
SECRET_KEY = "for this test"
"""
PATIENT = """
GERAFT |= {"DIRECTORY": BASE_DIR / os.environ["NODE"], "TIMEOUT_SECONDS": 60}
"""
MACHINE = """
import sys
import threading
from importlib import import_module

import django
from django.conf import settings

django.setup()
from django.core.cache import cache
from geraft_django import store

Session = import_module(settings.SESSION_ENGINE).SessionStore
lock = cache.lock("report", lease_seconds=60.0)

def log_in(name):
    session = Session()
    session["name"] = name
    session.save()
    return session.session_key

turns, errors = [], []

def take_turns():
    while True:
        try:
            with cache.lock("page", lease_seconds=60.0) as held:
                turns.append(held.token)
        except Exception as error:
            errors.append(error)

cache.get("whether it is up")
print("up", flush=True)
for line in sys.stdin:
    print(repr(eval(line)), flush=True)
"""


class Machine:
    """A process of the site that carries out requests of the test."""

    def __init__(self, directory: Path, id: str) -> None:
        self._lock_path = storage_in(directory / id).lock_path
        self._process = subprocess.Popen(
            [sys.executable, "machine.py"],
            cwd=directory,
            env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings", "NODE": id, "GERAFT_SECRET": SECRET},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def answer(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def ask(self, expression: str) -> str:
        assert self._process.stdin is not None
        print(expression, file=self._process.stdin, flush=True)
        return self.answer()

    def kill(self) -> None:
        self._process.kill()
        self._process.communicate()
        if is_held(self._lock_path) and (node := holder_of(self._lock_path)[0]):
            with suppress(ProcessLookupError):
                os.kill(node, signal.SIGKILL)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Path]:
    """Directory of a site with the settings in the guide; only the addresses differ."""
    blocks = [code for code in GUIDE.read_text().split("```") if code.startswith("python\n# settings.py")]
    settings = "".join(block.removeprefix("python\n") for block in blocks).replace("..., ", "")
    for number, address in enumerate(free_addresses(3), 1):
        assert f"10.0.0.{number}:7001" in settings
        settings = settings.replace(f"10.0.0.{number}:7001", address)
    (tmp_path / "settings.py").write_text(BEFORE + settings + PATIENT)
    (tmp_path / "machine.py").write_text(MACHINE)
    yield tmp_path


def test_cache_sessions_and_locks_survive_the_loss_of_each_node(site: Path) -> None:
    machines = {id: Machine(site, id) for id in IDS}
    try:
        assert [machine.answer() for machine in machines.values()] == ["up"] * 3
        key = machines["n1"].ask("log_in('ann')")
        assert machines["n1"].ask("cache.set('page', '<p>', 3600)") == "True"
        for killed in IDS:
            holder, other = (machines[id] for id in IDS if id != killed)
            assert holder.ask("lock.acquire()") == "True"
            machines[killed].kill()
            assert other.ask("cache.get('page')") == "'<p>'"
            assert other.ask(f"Session({key}).get('name')") == "'ann'"
            assert other.ask("lock.acquire(blocking=False)") == "False", "it is held by one who lives"
            assert holder.ask("lock.release()") == "None"
            assert other.ask("lock.acquire()") == "True"
            assert other.ask("lock.release()") == "None"
            if killed != IDS[-1]:
                machines[killed] = Machine(site, killed)
                assert machines[killed].answer() == "up"
    finally:
        for machine in machines.values():
            machine.kill()


def test_waiting_for_a_lock_continues_under_the_next_leader(site: Path) -> None:
    machines = {id: Machine(site, id) for id in IDS}

    def leader() -> str | None:
        return next((id for id in machines if machines[id].ask("store().node.status().role") == "'leader'"), None)

    def have_turns() -> bool:
        return all(int(machine.ask("len(turns)")) >= 10 for machine in machines.values())

    try:
        assert [machine.answer() for machine in machines.values()] == ["up"] * 3
        killed = wait_until("a node leads", leader)
        for id in IDS:
            if id != killed:
                machines[id].ask("[threading.Thread(target=take_turns, daemon=True).start() for _ in range(3)]")
        machines.pop(killed).kill()
        for machine in machines.values():
            machine.ask("turns.clear()")
        wait_until("both others have the lock in turn", have_turns, 120)
        assert [machine.ask("errors") for machine in machines.values()] == ["[]"] * 2
    finally:
        for machine in machines.values():
            machine.kill()
