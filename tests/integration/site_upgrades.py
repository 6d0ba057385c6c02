"""programs/upgraded_site.py under gunicorn on three machines, each with its own release, and visitors of that site."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import HTTPCookieProcessor, OpenerDirector, ProxyHandler, build_opener

from rolling_upgrades import IDS, STEP_SECONDS, environment_of

from geraft.security.secret import new_secret
from geraft.testing.cluster import free_addresses, wait_until

VISITORS = ("ann", "bob")
VISITS_PER_STEP = 2 * len(IDS)


def new_browser() -> OpenerDirector:
    return build_opener(ProxyHandler({}), HTTPCookieProcessor())


class Site:
    """balanced: the machines that get visits, as behind a load balancer that repeats no request."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.balanced: tuple[str, ...] = IDS
        self._web_addresses = dict(zip(IDS, free_addresses(len(IDS)), strict=True))
        members = ",".join(f"{id}={address}" for id, address in zip(IDS, free_addresses(len(IDS)), strict=True))
        self._variables = {"GERAFT_MEMBERS": members, "GERAFT_SECRET": new_secret()}
        self._servers: dict[str, subprocess.Popen[bytes]] = {}
        self._visit_counts = dict.fromkeys(VISITORS, 0)
        self._visitors: list[Future[None]] = []

    def post(self, id: str, path: str, browser: OpenerDirector | None = None) -> Any:
        """Return the answer. Raises OSError unless its status is 200."""
        with (browser or new_browser()).open(f"http://{self._web_addresses[id]}/{path}", b"", STEP_SECONDS) as answer:
            return json.load(answer)

    def start(self, id: str, source: Path, config: str = "") -> None:
        variables = {"GERAFT_DIRECTORY": str(self.directory / id), "GERAFT_ID": id, "GERAFT_CONFIG": config}
        with (self.directory / f"{id}.log").open("a") as log:
            self._servers[id] = subprocess.Popen(
                [sys.executable, "-m", "gunicorn", "--threads", "4", "-b", self._web_addresses[id], "upgraded_site"],
                cwd=self.directory,
                env={**environment_of(source), **self._variables, **variables, "HOME": str(self.directory)},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def wait_until_ready(self, id: str) -> None:
        def is_ready() -> bool:
            with suppress(OSError), new_browser().open(f"http://{self._web_addresses[id]}/health/", None, STEP_SECONDS):
                return True
            return False

        wait_until(f"{id} is ready", is_ready, STEP_SECONDS)

    def deploy(self, id: str, source: Path, config: str = "") -> None:
        """Take the steps of a rolling deploy (docs/operations/deploys.md) on one machine."""
        self.balanced = tuple(other for other in IDS if other != id)
        self.wait_for_visits()
        self._servers[id].terminate()
        self._servers[id].wait(STEP_SECONDS)
        self.start(id, source, config)
        self.wait_until_ready(id)
        self.balanced = IDS
        self.wait_for_visits()

    @contextmanager
    def visited(self) -> Iterator[None]:
        """Within the block, each visitor goes from machine to machine. A failed visit or a wrong count is raised."""
        has_ended = threading.Event()

        def visit(visitor: str) -> None:
            browser = new_browser()
            while not has_ended.wait(0.02):  # leaves processor time for the starts
                count, machines = self._visit_counts[visitor], self.balanced
                id = machines[count % len(machines)]
                answer = self.post(id, f"visit/{visitor}", browser)
                assert answer == {"model": count, "cache": count, "session": count}, f"{id}: {answer} after {count}"
                self._visit_counts[visitor] += 1

        with ThreadPoolExecutor() as pool:
            self._visitors = [pool.submit(visit, visitor) for visitor in VISITORS]
            try:
                yield
            finally:
                has_ended.set()
        for visitor in self._visitors:
            visitor.result()

    def wait_for_visits(self) -> None:
        before = dict(self._visit_counts)

        def have_visited() -> bool:
            for visitor in filter(Future.done, self._visitors):
                visitor.result()
            return all(self._visit_counts[visitor] > count + VISITS_PER_STEP for visitor, count in before.items())

        wait_until("more visits", have_visited, STEP_SECONDS)

    def close(self) -> None:
        """Kill the web servers. Their node processes then end by themselves."""
        for server in self._servers.values():
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()
