"""Faults of real processes fail `status --check` and have an alert. The operations of a healthy site do neither."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("fsspec", reason="the extra fsspec installs it")
pytest.importorskip("geraft_prometheus", reason="make .venv/dev installs it")

from alert_rules import Alert, Pages, Timeline
from click.testing import CliRunner
from host_processes import PrintingProgram

from geraft import Client
from geraft.admin.watcher import Watcher
from geraft.cli import main
from geraft.errors import GeraftError
from geraft.feeds.marks import BACKUP_FEED
from geraft.testing.cluster import free_addresses, wait_until

sys.path.insert(0, str(Path(__file__).parent / "programs"))

from checked_node import Shop

pytestmark = pytest.mark.slow

IDS = ("n1", "n2", "n3")
KEY, NEW_KEY = "a" * 64, "b" * 64
READS_FAIL = pytest.mark.real_limits("call_readiness_seconds", "client_last_attempt_seconds", slow_app_seconds=3600.0)
"""The read of a probe ends soon, and nothing else shows that an app hangs."""


class Machines:
    """The processes of a cluster with an encrypted backup. Each has its own key file and link to the bucket."""

    def __init__(self, directory: Path, ids: tuple[str, ...]) -> None:
        self.directory, self.bucket = directory, directory / "bucket"
        self.members = dict(zip(ids, free_addresses(len(ids)), strict=True))
        self.client = Client(list(self.members.values()), timeout_seconds=60.0, exactly_once=True)
        self.programs: dict[str, PrintingProgram] = {}
        self.bucket.mkdir()
        for id in ids:
            (directory / f"{id} bucket").symlink_to(self.bucket)
            self.set_keys(id, KEY)

    def start(self, id: str, url: str | None = None, key_file: str | None = None) -> None:
        url = str(self.directory / f"{id} bucket") if url is None else url
        key_file = str(self.directory / f"{id}.key") if key_file is None else key_file
        members = json.dumps(self.members)
        self.programs[id] = PrintingProgram("checked_node.py", self.directory / id, id, members, url, key_file)

    def stop(self, id: str) -> None:
        self.programs.pop(id).end()

    def restart(self, id: str, **settings: str) -> None:
        self.stop(id)
        self.start(id, **settings)
        self.wait_until_ready(id)

    def wait_until_ready(self, id: str) -> None:
        wait_until(f"{id} is ready", lambda: not self.client.status(self.members[id]).not_ready_reason, 90)

    def close(self) -> None:
        self.client.close()
        for program in self.programs.values():
            program.kill()

    def set_keys(self, id: str, *keys: str) -> None:
        (self.directory / "new.key").write_text("\n".join(keys))
        os.replace(self.directory / "new.key", self.directory / f"{id}.key")

    def elect(self, id: str) -> None:
        wait_until(f"{id} leads", lambda: self.client.transfer_leadership(id) or True, 90)

    def prepare_next_leader(self) -> str:
        """End any backup process of n3, and return another node whose election starts a new process of the backup.

        A former leader's process saves for a moment longer, and goes on if its node leads again by then.
        """
        leader_id = wait_until("a leader is known", lambda: self.client.status().leader_id, 90)
        if leader_id == "n3":
            self.elect("n1")
            self.restart("n3")
        return "n1" if leader_id == "n2" else "n2"

    def order(self, timeout_seconds: float = 60.0) -> None:
        Shop.over(self.client).with_options(timeout_seconds=timeout_seconds).order(str(self.directory))

    def save_an_order(self) -> None:
        self.order()
        index = self.client.read_index()

        def is_saved() -> bool:
            return any(feed.name == BACKUP_FEED and feed.index >= index for feed in self.client.status().feeds)

        wait_until("the order is saved", is_saved, 90)

    def run(self, *command: str) -> str:
        """Run a command of geraft for the cluster. Return its output if it fails, and otherwise ""."""
        seeds = ",".join(self.members.values())
        done = CliRunner().invoke(main, [*command, "--seeds", seeds, "--timeout", "30"], catch_exceptions=False)
        return done.output if done.exit_code else ""

    def failure_of_check(self) -> str:
        return self.run("status", "--check").partition("geraft: ")[2]

    def wait_until_check_reports(self, message: str) -> None:
        def is_reported() -> bool:
            print(failure := self.failure_of_check())
            return message in failure

        wait_until(f"the check reports {message!r}", is_reported, 120)

    def wait_until_healthy(self) -> None:
        wait_until("the check passes", lambda: not self.run("status", "--check", "--must-survive"), 120)
        self.save_an_order()

    def state_on_page(self) -> str:
        with closing(Watcher(lambda: self.client)) as watcher:
            return watcher.next(timeout_seconds=120).picture["state"]

    def scrape(self) -> Pages:
        files = {id: self.directory / f"{id}.metrics" for id in self.programs}
        for id, file in files.items():
            file.unlink(missing_ok=True)
            self.programs[id].process.stdin.write(f"{file}\n")
            self.programs[id].process.stdin.flush()
        wait_until("the metrics are written", lambda: all(map(Path.exists, files.values())), 90)
        return dict.fromkeys(self.members) | {id: file.read_bytes() for id, file in files.items()}


@pytest.fixture
def machines(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Machines]:
    with closing(Machines(tmp_path, getattr(request, "param", IDS))) as made:
        for id in made.members:
            made.start(id)
        for id in made.members:
            made.wait_until_ready(id)
        made.save_an_order()
        yield made


@contextmanager
def blocked_app(obstacle: str, machines: Machines) -> Iterator[None]:
    (machines.directory / obstacle).touch()
    (blocked := machines.directory / "blocked").unlink(missing_ok=True)

    def is_blocked() -> bool:
        with suppress(GeraftError):
            machines.order(timeout_seconds=1.0)
        return blocked.exists()

    wait_until("an order is committed, but not applied", is_blocked, 90)
    yield
    (machines.directory / obstacle).unlink()


@contextmanager
def other_settings(machines: Machines, **settings: str) -> Iterator[None]:
    machines.restart("n3", **settings)
    yield
    machines.restart("n3")


@contextmanager
def own_disk(machines: Machines) -> Iterator[None]:
    """The trial that follows the change of the leader finds this fault, and a repeated trial finds its end."""
    next_leader = machines.prepare_next_leader()
    (link := machines.directory / "n3 bucket").unlink()
    machines.elect(next_leader)
    yield
    link.symlink_to(machines.bucket)


@contextmanager
def other_key(machines: Machines) -> Iterator[None]:
    next_leader = machines.prepare_next_leader()
    machines.set_keys("n3", NEW_KEY)
    machines.elect(next_leader)
    yield
    machines.set_keys("n3", KEY)


@contextmanager
def no_interpreter(machines: Machines) -> Iterator[None]:
    (flag := machines.directory / "n3 has no interpreter").touch()
    with other_settings(machines):
        yield
        flag.unlink()


@contextmanager
def absent_bucket(machines: Machines) -> Iterator[None]:
    machines.bucket.rename(away := machines.directory / "away")
    machines.order()
    yield
    away.rename(machines.bucket)


@contextmanager
def killed(ids: tuple[str, ...], machines: Machines) -> Iterator[None]:
    for id in ids:
        machines.programs.pop(id).kill()
    yield
    for id in ids:
        machines.start(id)


AT_RISK = ["GeraftBackupAtRisk"]
CANNOT = "n3: it can't continue the backup: "
FAULTS: dict[str, tuple[Callable[[Machines], AbstractContextManager[None]], str, list[str]]] = {
    "a package is missing": (
        partial(blocked_app, "a package is missing"),
        "the app does not apply writes",
        ["GeraftNotReady", "GeraftAppFailing"],
    ),
    "the app hangs": (partial(blocked_app, "the app hangs"), "has not answered a current read", ["GeraftNotReady"]),
    "another place": (own_disk, CANNOT, AT_RISK),
    "another key": (other_key, "a key that is not among those given", AT_RISK),
    "no key": (partial(other_settings, key_file=""), "is encrypted, and no key was given", AT_RISK),
    "no URL": (partial(other_settings, url=""), "n3: it does not make the continuous backup", AT_RISK),
    "no interpreter": (no_interpreter, CANNOT + "the process of the backup does not start", AT_RISK),
    "no bucket": (absent_bucket, "its continuous backup is behind", ["GeraftBackupBehind"]),
    "no majority": (partial(killed, IDS[1:]), "no leader has a quorum", ["GeraftNoLeader"]),
    "no node": (partial(killed, IDS), "no node answers", ["GeraftClusterDown"]),
}
"""By the name of a fault: the context in which it lasts, a part of the check's message, and the alerts."""


@READS_FAIL
def test_each_fault_fails_the_check_and_has_an_alert(machines: Machines) -> None:
    machines.wait_until_healthy()
    cluster, healthy, timelines = machines.client.status().cluster_id, machines.scrape(), {}
    for name, (fault, message, alerts) in FAULTS.items():
        with fault(machines):
            machines.wait_until_check_reports(message)
            if name == "no majority":
                wait_until("the leader is gone", lambda: not machines.client.status(machines.members["n1"]).leader_id)
            assert machines.state_on_page() in ("faulty", "no leader", "silent"), name
            timeline = timelines[name] = Timeline()
            timeline.scrape(healthy, minutes=0.5)
            firing = [Alert(alert, cluster) for alert in alerts]
            timeline.scrape(machines.scrape(), minutes=7, firing=firing, and_others=True)
        machines.wait_until_healthy()
    for timeline in timelines.values():
        timeline.check()


@READS_FAIL
@pytest.mark.parametrize("machines", [IDS[:1]], indirect=True)
def test_check_doctor_and_page_find_that_a_single_node_applies_no_writes(machines: Machines) -> None:
    wait_until("all is well", lambda: (machines.failure_of_check(), machines.state_on_page()) == ("", "well"), 90)
    with blocked_app("the app hangs", machines):
        machines.wait_until_check_reports("not ready for writes: not ready: n1")
        assert "not ready for writes: not ready: n1" in machines.run("doctor")
        assert machines.state_on_page() == "faulty"


def test_check_passes_during_a_rolling_restart_and_changes_of_the_key_and_the_leader(machines: Machines) -> None:
    def assert_healthy() -> None:
        machines.save_an_order()
        assert machines.failure_of_check() == ""

    machines.wait_until_healthy()
    for id in IDS:
        machines.stop(id)
        assert_healthy()
        machines.start(id)
        machines.wait_until_ready(id)
        assert_healthy()
    for keys in ((KEY, NEW_KEY), (NEW_KEY, KEY)):
        for id in IDS:
            machines.set_keys(id, *keys)
            machines.elect(id)
            assert_healthy()
    assert not any("can't continue" in (machines.directory / f"{id}.log").read_text() for id in IDS)
