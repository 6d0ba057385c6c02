"""The sites of examples/stock_sites under gunicorn, with each kind of state machine, and on three machines."""

from __future__ import annotations

import ast
import http.client
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from manual_pages import ROOT, readme_code
from site_machines import PAGE, SOURCE
from web_sites import ask

from geraft.node.spawning import wait_until_unused_process_ends
from geraft.opening import storage_in
from geraft.security.secret import new_secret
from geraft.storage.store_lock import holder_of, is_held
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "examples" / "stock_sites"
MANAGE = {"flask": ["-m", "flask", "--app", "flask_shop"], "django": ["django_shop.py"]}
PATIENCE_SECONDS = 120


class Machine:
    """A copy of the example with its own data, as one machine has it."""

    def __init__(self, root: Path, id: str, framework: str, variables: dict[str, str]) -> None:
        self.id, self.framework, self.code, self.data = id, framework, root / id / "code", root / id / "data"
        shutil.copytree(EXAMPLE, self.code, ignore=shutil.ignore_patterns("data", "__pycache__"))
        (self.address,) = free_addresses(1)
        self.variables = os.environ | variables | {"GERAFT_ID": id, "GERAFT_BACKUP_URL": str(root / "backup")}
        self.variables |= {"GERAFT_DIRECTORY": str(self.data / id), "LEDGER_DIRECTORY": str(self.data / "ledger")}
        self.storage = storage_in(self.data / id)
        self.server: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        command = [sys.executable, "-m", "gunicorn", "-w", "2", "-b", self.address, f"{self.framework}_shop:app"]
        variables = self.variables | {"HOME": str(self.code)}
        self.server = subprocess.Popen(command, cwd=self.code, env=variables, start_new_session=True)

    def stop(self) -> None:
        self.server.terminate()
        self.server.wait(PATIENCE_SECONDS)
        self.server = None
        wait_until_unused_process_ends(self.storage)
        wait_until("the node has ended", lambda: not is_held(self.storage.lock_path), PATIENCE_SECONDS)

    def kill(self) -> None:
        if self.server is not None:
            os.killpg(self.server.pid, signal.SIGKILL)
            self.server.wait(PATIENCE_SECONDS)
            self.server = None
        if is_held(self.storage.lock_path):
            with suppress(ProcessLookupError):
                os.kill(self.node_pid(), signal.SIGKILL)

    def node_pid(self) -> int:
        pid = holder_of(self.storage.lock_path)[0]
        assert pid > 0
        return pid

    def ask(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        try:
            return ask(self.address, method, path, body)
        except OSError, http.client.HTTPException:
            return 0, b""

    def wait_until_ready(self) -> None:
        wait_until(f"{self.id} is ready", lambda: self.ask("GET", "/geraft/ready")[0] == 200, PATIENCE_SECONDS)

    def leads(self) -> bool:
        return json.loads(self.geraft("cluster-info", "--json"))["leader_id"] == self.id

    def geraft(self, *arguments: str) -> str:
        command = [sys.executable, *MANAGE[self.framework], "geraft", *arguments]
        done = subprocess.run(
            command, cwd=self.code, env=self.variables, capture_output=True, text=True, timeout=PATIENCE_SECONDS
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@pytest.fixture
def machines() -> Iterator[list[Machine]]:
    made: list[Machine] = []
    yield made
    for machine in made:
        machine.kill()


def test_example_has_the_stock_of_the_manual() -> None:
    example, manual = ast.parse((EXAMPLE / "stock.py").read_text()), ast.parse(readme_code("class Stock(", PAGE))
    assert list(map(ast.dump, example.body[1:])) == list(map(ast.dump, manual.body))


@pytest.mark.parametrize("framework", MANAGE)
def test_guide_shows_the_lines_of_the_example(framework: str) -> None:
    name = f"{framework}_shop.py"
    shown = readme_code(f"# {name}", ROOT / "docs" / "sites" / f"{framework}.md").splitlines()[1:]
    assert set(shown) <= set((EXAMPLE / name).read_text().splitlines())


IN_CI = {("flask", "Stock"), ("django", "on_disk")}


@pytest.mark.parametrize(
    ("framework", "name"),
    [
        pytest.param(*pair, marks=() if pair in IN_CI else pytest.mark.extended)
        for pair in itertools.product(MANAGE, ("Simple", "Stock", "on_disk", "adapted", "instance"))
    ],
)
def test_site_serves_and_its_commands_restore_both_kinds_of_backup(
    framework: str, name: str, tmp_path: Path, machines: list[Machine]
) -> None:
    site = Machine(tmp_path, "n1", framework, {"GERAFT_MEMBERS": f"n1={free_addresses(1)[0]}"})
    machines.append(site)
    (site.code / "machines.py").write_text(SOURCE)
    (site.code / "stock.py").write_text(f"from machines import {name} as Stock\n")
    site.start()
    site.wait_until_ready()
    assert os.getpgid(site.node_pid()) != site.server.pid, "the node has a process of its own"
    assert site.ask("POST", "/stock/tea", b"5") == (200, b"5")
    status, body = site.ask("POST", "/stock/tea", b"many")
    assert status == 409 and json.loads(body)["detail"].endswith(" and a number")
    assert "leader" in site.geraft("status")
    file = str(tmp_path / "five.geraft")
    site.geraft("backup", file)
    if name != "on_disk":
        site.geraft("verify-backup", file, "--app-is-isolated")
    wait_until("the continuous backup has begun", lambda: has_saved(site), PATIENCE_SECONDS)
    assert site.ask("POST", "/stock/tea", b"2") == (200, b"7")
    for source, count in (((), b"7"), ((file,), b"5")):
        site.stop()
        shutil.rmtree(site.data)
        site.geraft("restore", *source)
        site.start()
        site.wait_until_ready()
        assert site.ask("GET", "/stock/tea") == (200, count)


def has_saved(machine: Machine) -> bool:
    return any(node.get("backup_age_seconds") for node in json.loads(machine.geraft("status", "--json"))["nodes"])


class Visitors:
    """One thread for each machine, which adds 1 to a new item with each request."""

    def __init__(self, machines: list[Machine]) -> None:
        self.acknowledged: dict[str, list[str]] = {machine.id: [] for machine in machines}
        self.statuses: set[int] = set()
        self._has_ended = threading.Event()
        self._threads = [threading.Thread(target=self._visit, args=[machine]) for machine in machines]
        for thread in self._threads:
            thread.start()

    def _visit(self, machine: Machine) -> None:
        for number in itertools.count():
            item = f"{machine.id}-{number}"
            status, _ = machine.ask("POST", f"/stock/{item}", b"1")
            self.statuses.add(status)
            if status == 200:
                self.acknowledged[machine.id].append(item)
            if self._has_ended.wait(0.1):  # leaves processor time for the starts
                return

    def wait_for_writes(self, machines: list[Machine]) -> None:
        goals = {machine.id: len(self.acknowledged[machine.id]) + 5 for machine in machines}
        wait_until(
            "all write", lambda: all(len(self.acknowledged[id]) >= goal for id, goal in goals.items()), PATIENCE_SECONDS
        )

    def end(self) -> list[str]:
        self._has_ended.set()
        for thread in self._threads:
            thread.join()
        return [item for items in self.acknowledged.values() for item in items]


@pytest.mark.extended
@pytest.mark.parametrize("framework", MANAGE)
def test_three_machines_keep_every_write_through_a_kill_a_deploy_and_a_restore(
    framework: str, tmp_path: Path, machines: list[Machine]
) -> None:
    ids = ("n1", "n2", "n3")
    members = ",".join(f"{id}={address}" for id, address in zip(ids, free_addresses(3), strict=True))
    variables = {"GERAFT_MEMBERS": members, "GERAFT_SECRET": new_secret()}
    machines += [Machine(tmp_path, id, framework, variables) for id in ids]
    for machine in machines:
        machine.start()
    visitors = Visitors(machines)
    try:
        visitors.wait_for_writes(machines)
        leader = wait_until("one leads", lambda: next(filter(Machine.leads, machines), None), PATIENCE_SECONDS)
        leader.kill()
        visitors.wait_for_writes([machine for machine in machines if machine is not leader])
        leader.start()
        visitors.wait_for_writes(machines)

        for machine in machines:
            machine.stop()
            with (machine.code / "stock.py").open("a") as code:
                code.write(NEW_READ)
            machine.start()
            machine.wait_until_ready()
            visitors.wait_for_writes(machines)
        wait_until("the continuous backup has begun", lambda: has_saved(machines[0]), PATIENCE_SECONDS)
        visitors.wait_for_writes(machines)
    finally:
        items = visitors.end()
    assert visitors.statuses <= {0, 200, 503, 504}

    def check_items() -> None:
        for machine in machines:
            machine.wait_until_ready()
            status, body = machine.ask("GET", "/stock/all")
            counts = json.loads(body)
            assert (status, set(items) - counts.keys(), set(counts.values())) == (200, set(), {1})

    check_items()
    for machine in machines:
        machine.server.terminate()
    for machine in machines:
        machine.stop()
        shutil.rmtree(machine.data)
    for machine in machines:
        machine.geraft("restore")
    for machine in machines:
        machine.start()
    check_items()
    assert machines[0].ask("POST", f"/stock/{items[0]}", b"1") == (200, b"2")
    print(f"{framework}: {len(items)} acknowledged writes, none lost or doubled")


NEW_READ = """
    def process_read(self, request):
        return json.dumps(dict(self.counts)).encode()
"""
"""The change that the test deploys: each read returns all counts."""
