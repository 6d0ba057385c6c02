"""A Django site under load grows from one machine to three, loses one with its disk, and rotates its secret.

    unshare --net python site_on_three_machines.py DIRECTORY

Each machine is a network namespace with gunicorn. All have the same files and variables, and the only commands are
starts and stops. Prints a line for each step.
"""

from __future__ import annotations

import http.client
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

from web_sites import ask

from geraft.security.secret import new_secret
from geraft.testing.cluster import wait_until
from geraft.testing.namespaces import Namespaces

IDS = ("n1", "n2", "n3")
SITE = """
import os
from pathlib import Path

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

settings.configure(
    SECRET_KEY="for this test",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["geraft_django"],
    GERAFT={"DIRECTORY": Path(__file__).with_name("data") / "n1", "MEMBERS": os.environ.get("MEMBERS")},
)
application = get_wsgi_application()

from geraft_django import store

def write(request, number):
    store().list("notes").append(number)
    return JsonResponse({})

def notes(request):
    return JsonResponse(list(store().list("notes")), safe=False)

def voters(request):
    status, info = store().node.status(), store().node.cluster_info()
    voters = [member.id for member in info.members if member not in info.learners]
    return JsonResponse(voters if status.leader_id and status.membership == "voter" else [], safe=False)

urlpatterns = [path("write/<int:number>", write), path("notes", notes), path("voters", voters)]
"""


class Site:
    """The machines, and visitors that write to all of them."""

    def __init__(self, directory: Path, network: Namespaces, code: str = SITE) -> None:
        self.directory, self.network = directory, network
        self.code = code
        self.variables: dict[str, str] = {}
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        self.acknowledged: list[int] = []
        self.acknowledged_at = [time.monotonic()]
        self.has_visitors = True

    def start(self, id: str) -> None:
        project = self.directory / id
        project.mkdir(exist_ok=True)
        (project / "shop.py").write_text(self.code)
        command = [sys.executable, "-m", "gunicorn", "-w", "2", "-b", self.web_address(id), "shop"]
        with (self.directory / f"{id}.log").open("a") as log:
            self.servers[id] = subprocess.Popen(
                [*self.network.prefix(id), *command],
                cwd=project,
                env={**os.environ, **self.variables, "HOME": str(project)},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def stop(self, id: str) -> None:
        server = self.servers.pop(id)
        server.terminate()
        server.wait(60)

    def kill(self, id: str) -> None:
        server = self.servers.pop(id)
        os.killpg(server.pid, signal.SIGKILL)
        server.wait(60)

    def web_address(self, id: str) -> str:
        return self.network.address(id).replace(":7001", ":8000")

    def get(self, id: str, path: str) -> Any:
        """Return the answer; None unless its status is 200."""
        try:
            status, body = ask(self.web_address(id), "GET", path)
        except OSError, http.client.HTTPException:
            return None
        return json.loads(body) if status == 200 else None

    def visit(self, id: str) -> None:
        for number in itertools.count(IDS.index(id), len(IDS)):
            if not self.has_visitors:
                return
            if self.get(id, f"/write/{number}") is not None:
                self.acknowledged.append(number)
                self.acknowledged_at.append(time.monotonic())
            time.sleep(0.02)  # leaves processor time for the starts

    def wait_until_all_serve(self) -> None:
        """Wait until each running machine is a voter, and has acknowledged more writes."""
        running = sorted(self.servers)
        wait_until("all vote", lambda: all(len(self.get(id, "/voters") or ()) >= len(running) for id in running), 120)
        since, wanted = len(self.acknowledged), {IDS.index(id) for id in running}
        wait_until("all write", lambda: {number % len(IDS) for number in self.acknowledged[since:]} >= wanted, 120)

    def report(self, step: str) -> None:
        self.wait_until_all_serve()
        times, self.acknowledged_at = self.acknowledged_at, self.acknowledged_at[-1:]
        pause_seconds = max(later - earlier for earlier, later in itertools.pairwise(times))
        print(f"{step}: {len(self.acknowledged)} writes so far, longest pause {pause_seconds:.1f} s", flush=True)


def story(site: Site) -> None:
    site.start("n1")
    site.report("one machine")

    old, new = new_secret(), new_secret()
    site.variables = {"MEMBERS": ",".join(f"{id}={site.network.address(id)}" for id in IDS), "GERAFT_SECRET": old}
    site.start("n2")
    site.start("n3")
    site.stop("n1")
    site.start("n1")
    site.report("three machines")

    site.kill("n1")
    shutil.rmtree(site.directory / "n1")
    site.report("n1 lost")
    site.start("n1")
    site.report("n1 replaced")

    for secret in (f"{new},{old}", new):
        site.variables["GERAFT_SECRET"] = secret
        for id in IDS:
            site.stop(id)
            site.start(id)
            site.wait_until_all_serve()
    site.report("secret rotated")

    site.kill("n2")  # the majority now needs the replaced machine
    site.report("n2 killed")
    acknowledged = list(site.acknowledged)
    for id in site.servers:
        stored = wait_until(f"{id} reads", lambda id=id: site.get(id, "/notes"), 60)
        assert set(acknowledged) <= set(stored), f"{id} lacks {sorted(set(acknowledged) - set(stored))}"
        assert len(stored) == len(set(stored)), f"{id} has a write twice"
    logs = "".join(path.read_text() for path in site.directory.glob("*.log"))
    assert old not in logs and new not in logs
    print("no write is lost")


def main(directory: Path) -> None:
    with Namespaces(IDS, "visitors") as network:
        site = Site(directory, network)
        for id in IDS:
            threading.Thread(target=site.visit, args=(id,), daemon=True).start()
        try:
            story(site)
        finally:
            site.has_visitors = False
            for id in list(site.servers):
                site.kill(id)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
