"""A site on three hosts with four workers each, whose workers, owners and hosts are killed under load."""

from __future__ import annotations

import http.client
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path

import pytest

pytest.importorskip("gunicorn")
pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")

from web_sites import ROOT

from geraft.client import Client
from geraft.errors import GeraftError
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = [pytest.mark.long, pytest.mark.real_limits]

PROGRAMS = Path(__file__).with_name("programs")
HOSTS = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
WORKERS = 4
VISITORS = 200
LOAD_SECONDS = 20.0
KILL_EVERY_SECONDS = 2.0
HOST_DOWN_SECONDS = 1.0
PAUSE_SECONDS = 0.5
"""Pause between two requests of a visitor."""


class Host:
    """One machine of the site: a gunicorn with its workers, which share one directory."""

    def __init__(self, directory: Path, site: str, id: str, members: dict[str, str], kind: list[str]) -> None:
        self.site = site
        self.node = members[id]
        self.log = directory / f"{id}.log"
        self._command = [sys.executable, "-m", "gunicorn", "-w", str(WORKERS), "-b", site, *kind]
        self._command += ["site_of_visitors:app"]
        self._environment = {
            **os.environ,
            "PYTHONPATH": f"{ROOT}:{PROGRAMS}",
            "GERAFT_DIRECTORY": str(directory / id),
            "GERAFT_MEMBERS": ",".join(f"{name}={address}" for name, address in members.items()),
        }
        self.start()

    def start(self) -> None:
        with self.log.open("a") as out:
            self.process = subprocess.Popen(
                self._command, env=self._environment, stdout=out, stderr=out, start_new_session=True
            )

    def kill(self) -> None:
        """Kill all processes at once, as a power failure does."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(30)

    def workers(self) -> list[int]:
        master = self.process.pid
        return [int(pid) for pid in Path(f"/proc/{master}/task/{master}/children").read_text().split()]

    def owner(self, client: Client) -> int:
        """Return the process that runs the node, 0 if there is none at present."""
        try:
            return client.status(self.node, 1.0).process_id
        except GeraftError:
            return 0


class Visitor:
    """Adds a number and reads, alternately, each time at a random host, or at the next one if the host does not listen.

    sites: hosts that get requests from the load balancer; changes during the test. answers: time and status of each
    answer, 0 for a broken connection.
    """

    def __init__(self, name: str, sites: list[str], seed: int) -> None:
        self.name = name
        self.cookie = ""
        self.added: set[int] = set()
        self.answers: list[tuple[float, int]] = []
        self.stale: list[str] = []
        self.slowest_seconds = 0.0
        self._sites = sites
        self._random = random.Random(seed)

    def browse(self, ended: threading.Event) -> None:
        number = 0
        while not ended.wait(self._random.uniform(0.0, 2 * PAUSE_SECONDS)):
            number += 1
            if self.ask("POST", f"/{self.name}/{number}")[0] == 200:
                self.added.add(number)
            status, body = self.ask("GET", f"/{self.name}")
            if status == 200 and (missing := self.added - set(json.loads(body))):
                self.stale.append(f"{self.name} misses {sorted(missing)} after {number}, cookie {self.cookie}")

    def ask(self, method: str, path: str) -> tuple[int, bytes]:
        began = time.monotonic()
        status, body = 0, b""
        sites = list(self._sites)
        for site in self._random.sample(sites, len(sites)):
            connection = http.client.HTTPConnection(site, timeout=60)
            try:
                connection.connect()
            except OSError:
                continue  # as a load balancer does
            try:
                connection.request(method, path, headers={"Cookie": self.cookie} if self.cookie else {})
                response = connection.getresponse()
                status, body = response.status, response.read()
                if cookie := response.headers.get("Set-Cookie"):
                    self.cookie = cookie.partition(";")[0]
            except OSError, http.client.HTTPException:
                status = 0
            finally:
                connection.close()
            break
        now = time.monotonic()
        self.slowest_seconds = max(self.slowest_seconds, now - began)
        self.answers.append((now, status))
        return status, body


@pytest.mark.parametrize(
    "kind", [["-k", "sync"], ["-k", "gthread", "--threads", "8"], ["-k", "gevent"]], ids=["sync", "gthread", "gevent"]
)
def test_site_loses_no_write_while_workers_owners_and_hosts_are_killed(
    tmp_path: Path, kind: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    """No acknowledged write is lost, and visitors always see their own writes, whichever host answers."""
    ports = [address.partition(":")[2] for address in free_addresses(2 * len(HOSTS))]
    members = {f"n{place + 1}": f"{host}:{ports[place]}" for place, host in enumerate(HOSTS)}
    sites = [f"{host}:{port}" for host, port in zip(HOSTS, ports[len(HOSTS) :], strict=True)]
    choose = random.Random(7)
    ended = threading.Event()
    with ExitStack() as stack:
        client = stack.enter_context(Client(list(members.values()), timeout_seconds=30.0))
        hosts = []
        for id, site in zip(members, sites, strict=True):
            hosts.append(Host(tmp_path, site, id, members, kind))
            stack.callback(hosts[-1].kill)
        first = Visitor("first", sites, 0)
        wait_until("the site takes a write", lambda: first.ask("POST", "/first/1")[0] == 200, 120.0)

        balanced = list(sites)
        checks: list[threading.Thread] = []

        def check_health(site: str) -> None:
            """Gunicorn listens long before its workers serve, so the load balancer checks their health first."""
            probe = Visitor("first", [site], 0)
            while not ended.is_set() and probe.ask("GET", "/first")[0] != 200:
                time.sleep(0.2)
            balanced.append(site)

        visitors = [Visitor(f"visitor{each}", balanced, each) for each in range(VISITORS)]
        threads = [threading.Thread(target=each.browse, args=(ended,)) for each in visitors]
        stack.callback(lambda: [thread.join() for thread in threads if thread.ident])
        stack.callback(ended.set)
        for thread in threads:
            thread.start()

        killed: Counter[str] = Counter()
        end = time.monotonic() + LOAD_SECONDS
        while time.monotonic() < end:
            for what in ("worker", "owner", "host"):
                time.sleep(KILL_EVERY_SECONDS)
                host = choose.choice(hosts)
                if what == "host":
                    # With two of three hosts down there is no quorum, so this is not tested.
                    wait_until("each host runs its node", lambda: all(each.owner(client) for each in hosts), 60.0)
                    host.kill()
                    time.sleep(HOST_DOWN_SECONDS)
                    if host.site in balanced:  # otherwise it would be killed before it has restarted
                        balanced.remove(host.site)
                        checks.append(threading.Thread(target=check_health, args=(host.site,)))
                        checks[-1].start()
                    host.start()
                else:
                    owner = host.owner(client)
                    patience = time.monotonic() + 60.0
                    while not owner and time.monotonic() < patience:  # it is being taken over, or its host starts
                        time.sleep(0.05)
                        host = choose.choice(hosts)
                        owner = host.owner(client)
                    others = [worker for worker in host.workers() if worker != owner]
                    chosen = owner if what == "owner" else choose.choice(others or [0])
                    if not chosen:
                        continue
                    with suppress(ProcessLookupError):
                        os.kill(chosen, signal.SIGKILL)
                killed[what] += 1
        ended.set()
        for thread in threads + checks:
            thread.join()

        answers = sorted(answer for visitor in visitors for answer in visitor.answers)
        good = [at for at, status in answers if status == 200]
        statuses = Counter(status for _, status in answers)
        with capsys.disabled():
            print(
                f"\n{kind[1]}: killed {dict(killed)}; {len(answers)} requests,"
                f" {1 - len(good) / len(answers):.1%} failed, by status {dict(statuses)};"
                f" longest time without a good answer {max(after - before for before, after in pairwise(good)):.2f} s,"
                f" slowest request {max(visitor.slowest_seconds for visitor in visitors):.1f} s"
            )
        assert set(killed) == {"worker", "owner", "host"}
        assert not [line for visitor in visitors for line in visitor.stale]
        wait_until("the site reads again", lambda: first.ask("GET", "/first")[0] == 200, 120.0)
        for visitor in visitors:
            kept: set[int] = set()

            def read(visitor: Visitor = visitor, kept: set[int] = kept) -> bool:
                status, body = visitor.ask("GET", f"/{visitor.name}")
                kept.update(json.loads(body) if status == 200 else ())
                return status == 200

            wait_until(f"{visitor.name} reads", read, 60.0)
            assert visitor.added <= kept, f"lost {sorted(visitor.added - kept)} of {visitor.name}"
        assert sum(len(visitor.added) for visitor in visitors) > VISITORS
