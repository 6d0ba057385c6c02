"""A Django site with the lines of the README grows to three machines, is deployed, and loses its first machine."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from web_sites import ROOT, ask

from geraft import Client
from geraft.opening import storage_in
from geraft.storage.store_lock import holder_of, is_held
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

PAGES = """
from django.contrib.auth.models import Group
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.http import HttpResponse
from django.urls import include

def add(request, name):
    Group.objects.create(name=name)
    return HttpResponse(default_storage.url(default_storage.save(f"public/{name}.txt", ContentFile(name))))

def names(request):
    return HttpResponse(" ".join(Group.objects.order_by("id").values_list("name", flat=True)))

urlpatterns += [path("add/<name>", add), path("names", names), path("health/", include("geraft_django.urls"))]
"""
SLOW_START_OF_BACKUP = """
import sys, time
if sys.orig_argv[-1].startswith("backup of"):
    time.sleep(3)  # as the libraries of a bucket load on a busy machine
"""
STOPS_IN_FULL = {"GERAFT_CONFIG": "stop_timeout_seconds=25"}
"""The longest time for a node's stop that ends before gunicorn kills its workers."""


class Machine:
    """A container with gunicorn, whose volume is outside the code."""

    def __init__(self, root: Path, id: str) -> None:
        self.id = id
        self.site, self.address = free_addresses(2)
        self.directory = root / f"volume of {id}" / "n1"
        self.variables = {"GERAFT_DIRECTORY": str(self.directory), "GERAFT_LISTEN": self.address, **STOPS_IN_FULL}
        self._server: subprocess.Popen[bytes] | None = None

    def manage(self, release: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
        command, variables = [sys.executable, "manage.py", *arguments], os.environ | self.variables
        return subprocess.run(
            command, cwd=release, env=variables, capture_output=True, text=True, timeout=120, check=False
        )

    def start(self, release: Path) -> None:
        command = [sys.executable, "-m", "gunicorn", "-b", self.site, "shop.wsgi"]
        self._server = subprocess.Popen(command, cwd=release, env=os.environ | self.variables, start_new_session=True)

    def get(self, page: str) -> str:
        """Return the page; "" unless the status is 200."""
        with suppress(OSError):
            status, body = ask(self.site, "GET", page)
            return body.decode() if status == 200 else ""
        return ""

    def wait_until_ready(self) -> None:
        wait_until(f"{self.id} is ready", lambda: self.get("/health/"), 90)

    def node(self) -> int:
        path = storage_in(self.directory).lock_path
        return holder_of(path)[0] if is_held(path) else 0

    def stop(self) -> None:
        assert self._server is not None
        self._server.terminate()
        assert self._server.wait(60) == 0
        assert not self.node(), "the end of the container would kill the node"

    def kill(self) -> None:
        if self._server is not None and self._server.poll() is None:
            os.killpg(self._server.pid, signal.SIGKILL)
            self._server.wait()
        with suppress(ProcessLookupError):
            if node := self.node():
                os.kill(node, signal.SIGKILL)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    made = [Machine(tmp_path, id) for id in ("n1", "n2", "n3")]
    yield made
    for machine in made:
        machine.kill()


def write_project(release: Path) -> None:
    release.mkdir()
    subprocess.run([sys.executable, "-m", "django", "startproject", "shop", release], check=True, timeout=60)
    blocks = re.findall(r"```python\n# (\w+\.py)\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    for name, own in {"settings.py": 'DEBUG = False\nALLOWED_HOSTS = ["*"]\n', "urls.py": PAGES}.items():
        with (release / "shop" / name).open("a") as file:
            file.write(own + "".join(code for place, code in blocks if place == name))


@pytest.mark.linux
def test_site_survives_growth_a_deploy_and_a_lost_machine(tmp_path: Path, machines: list[Machine]) -> None:
    first, *spares = machines
    old, new = tmp_path / "release 1", tmp_path / "release 2"
    write_project(old)
    shutil.copytree(old, new)
    assert first.manage(old, "migrate").returncode == 0
    secret = first.manage(old, "geraft", "secret").stdout.strip()
    listed = ",".join(f"{one.id}={one.address}" for one in machines)
    for machine in machines:
        machine.variables |= {"GERAFT_SECRET": secret, "GERAFT_MEMBERS": listed}
    assert first.manage(old, "check", "--deploy", "--tag", "geraft").stderr == ""

    first.start(old)
    first.wait_until_ready()
    assert first.get("/add/alone") == "/media/public/alone.txt"
    alone = first.manage(old, "geraft", "status", "--check")
    assert alone.returncode == 1 and "n3" in alone.stdout + alone.stderr
    for machine in spares:
        machine.start(old)  # and gets no request
    wait_until("the check passes", lambda: first.manage(old, "geraft", "status", "--check").returncode == 0, 120)

    for machine in machines:
        machine.stop()
        machine.start(new)
        machine.wait_until_ready()
    shutil.rmtree(old)
    assert first.get("/add/deployed") == "/media/public/deployed.txt"

    first.kill()
    shutil.rmtree(first.directory)
    for machine in spares:
        assert wait_until("a spare machine answers", lambda one=machine: one.get("/names"), 60) == "alone deployed"
        assert [machine.get(f"/media/public/{name}.txt") for name in ("alone", "deployed")] == ["alone", "deployed"]
    assert spares[0].get("/add/survived") == "/media/public/survived.txt"


@pytest.mark.linux
@pytest.mark.parametrize("role", ["spawn", pytest.param("", marks=pytest.mark.extended)])
def test_no_visitor_gets_an_error_while_the_site_grows(tmp_path: Path, machines: list[Machine], role: str) -> None:
    first, second, third = machines
    write_project(release := tmp_path / "release")
    with (release / "shop" / "settings.py").open("a") as file:
        file.write(f"GERAFT['ROLE'] = {role!r}\n")
    assert first.manage(release, "migrate").returncode == 0
    secret = first.manage(release, "geraft", "secret").stdout.strip()
    listed = ",".join(f"{one.id}={one.address}" for one in machines)
    for machine in machines:
        machine.variables |= {"GERAFT_SECRET": secret, "GERAFT_MEMBERS": listed}
    first.start(release)
    first.wait_until_ready()
    answers: list[str] = []
    has_grown = threading.Event()

    def visit() -> None:
        while not has_grown.wait(0.05):
            answers.append(first.get(f"/add/visit{len(answers)}"))

    def pause() -> None:
        count = len(answers)
        wait_until("further visits", lambda: len(answers) > count + 10 or not all(answers), 90)
        assert all(answers)

    with ThreadPoolExecutor() as pool:
        visitor = pool.submit(visit)
        try:
            for done in pool.map(lambda one: one.manage(release, "migrate"), (second, third)):
                assert done.returncode == 0, done.stderr
            wait_until("the nodes of the commands end", lambda: not second.node() and not third.node(), 90)
            pause()
            second.start(release)
            second.wait_until_ready()
            check = first.manage(release, "geraft", "status", "--check")
            assert check.returncode == 1 and "does not survive the loss of n1" in check.stderr
            second.stop()
            pause()
            for machine in (second, third):
                machine.start(release)
                machine.wait_until_ready()
                pause()
            survives = partial(first.manage, release, "geraft", "status", "--check", "--must-survive")
            wait_until("the check passes", lambda: survives().returncode == 0, 120)
        finally:
            has_grown.set()
        visitor.result()
    assert all(answers)
    first.kill()
    assert len(wait_until("the third machine answers", lambda: third.get("/names"), 60).split()) == len(answers)


@pytest.mark.extended
@pytest.mark.linux
def test_backup_is_complete_when_the_followers_stop_just_after_the_leader(
    tmp_path: Path, machines: list[Machine]
) -> None:
    write_project(release := tmp_path / "release")
    listed = ",".join(f"{one.id}={one.address}" for one in machines)
    for machine in machines:
        machine.variables |= {"GERAFT_MEMBERS": listed, "GERAFT_BACKUP_URL": str(tmp_path / "bucket")}
        machine.variables["PYTHONPATH"] = f"{ROOT}:{release}"
        machine.start(release)
    assert machines[0].manage(release, "migrate", "auth").returncode == 0
    with Client(machines[0].address) as client:
        wait_until("the backup runs", lambda: client.status().backup_age_seconds, 90)
        leader_id = client.wait_for_leader(90)
    leader, *followers = sorted(machines, key=lambda one: one.id != leader_id)
    (release / "sitecustomize.py").write_text(SLOW_START_OF_BACKUP)
    leader.stop()
    assert followers[0].get("/add/last")
    with ThreadPoolExecutor() as pool:
        list(pool.map(Machine.stop, followers))
    restored = Machine(tmp_path, "a new machine")
    assert restored.manage(release, "geraft", "restore", str(tmp_path / "bucket")).returncode == 0
    assert restored.manage(release, "dbshell", "SELECT name FROM auth_group").stdout == "last\n"
    restored.kill()
