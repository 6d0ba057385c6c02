"""A Django site on three machines runs behind HAProxy with deploy/haproxy/haproxy.cfg, and one machine is cut off.

    unshare --net python site_behind_haproxy.py DIRECTORY HAPROXY

Each machine is a network namespace with gunicorn. The cut separates a machine from the other two, but not from HAProxy.
"""

from __future__ import annotations

import csv
import re
import socket
import subprocess
import sys
from collections import Counter
from contextlib import chdir
from pathlib import Path

from site_on_three_machines import IDS, Site
from web_sites import ROOT, ask

from geraft.security.secret import new_secret
from geraft.testing.cluster import wait_until
from geraft.testing.namespaces import Namespaces

ADDRESS = "127.0.0.1:8080"
SITE = """
import os
from pathlib import Path

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import include, path

settings.configure(
    SECRET_KEY="for this test",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["geraft_django"],
    MIDDLEWARE=["geraft_django.middleware.GeraftMiddleware"],
    GERAFT={"DIRECTORY": Path(__file__).with_name("data")},
)
application = get_wsgi_application()

def machine(request):  # needs no node, so a machine that is cut off would answer too
    return HttpResponse(Path(__file__).parent.name)

def refuse(request):
    with Path(__file__).parents[1].joinpath(request.method).open("a") as attempts:
        attempts.write(".")
    return HttpResponse(status=503)

urlpatterns = [path("health/", include("geraft_django.urls")), path("machine", machine), path("refuse", refuse)]
"""


def write_configuration(directory: Path) -> None:
    """Write the shipped file with the addresses of this test, and without its user."""
    text = (ROOT / "deploy/haproxy/haproxy.cfg").read_text()
    text = text.replace("10.0.0.", "127.77.0.").replace("bind :80\n", f"bind {ADDRESS}\n")
    text = text.replace("/run/haproxy/admin.sock", "unix@admin.sock")
    (directory / "haproxy.cfg").write_text(re.sub(r"(?m)^ +(user|group) .*\n", "", text))


def command(line: str) -> str:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(60)
        connection.connect("admin.sock")
        connection.sendall(f"{line}\n".encode())
        with connection.makefile() as answer:
            return answer.read()


def expect_requests_on(*ids: str) -> None:
    """Wait until HAProxy uses only these machines, and assert that no other machine gets a request."""

    def is_in_use() -> bool:
        states = {row["svname"]: row["status"] for row in csv.DictReader(command("show stat").splitlines())}
        return all(states[id] in (("UP",) if id in ids else ("DOWN", "MAINT")) for id in IDS)

    served: Counter[str] = Counter()

    def have_all_served() -> bool:
        status, body = ask(ADDRESS, "POST", "/machine")
        if status == 200:  # On a slow machine, all checks may fail for a moment.
            served[body.decode()] += 1
        return all(served[id] >= 10 for id in ids)

    wait_until(f"HAProxy uses only {ids}", is_in_use, 60)
    wait_until(f"{ids} serve", have_all_served, 60)
    assert set(served) == set(ids), served


def story(site: Site) -> None:
    wait_until("HAProxy listens", Path("admin.sock").exists)
    expect_requests_on(*IDS)
    for path in ("/health/", "//health/", "/%68ealth/", "/geraft/status"):
        status, body = ask(ADDRESS, "GET", path)
        assert status == 404 and b"The resource could not be found" in body, f"HAProxy has passed {path} on"
    for method in ("GET", "POST"):
        wait_until("a machine refuses", lambda name=method: ask(ADDRESS, name, "/refuse") and Path(name).exists())
    assert len(Path("GET").read_text()) > 1 and Path("POST").read_text() == ".", "only GET is retried"

    with site.network.cut(pair for id in ("n1", "n2") for pair in ((id, "n3"), ("n3", id))):
        expect_requests_on("n1", "n2")
        assert ask(site.web_address("n3"), "GET", "/machine") == (200, b"n3")
    expect_requests_on(*IDS)

    drain, resume = re.findall(r'echo "(set server .*?)"', (ROOT / "docs/operations/deploys.md").read_text())
    command(drain)
    expect_requests_on("n2", "n3")
    command(resume)
    expect_requests_on(*IDS)
    print("only ready machines get requests")


def main(directory: Path, haproxy: str) -> None:
    write_configuration(directory)
    with Namespaces(IDS, "balancer") as network, (directory / "haproxy.log").open("w") as log:
        site = Site(directory, network, SITE)
        members = ",".join(f"{id}={network.address(id)}" for id in IDS)
        site.variables = {"GERAFT_MEMBERS": members, "GERAFT_SECRET": new_secret()}
        try:
            for id in IDS:
                site.start(id)
            wait_until("all are ready", lambda: all(site.get(id, "/health/") for id in IDS), 120)
            with subprocess.Popen([haproxy, "-db", "-f", "haproxy.cfg"], stdout=log, stderr=log) as balancer:
                try:
                    story(site)
                finally:
                    balancer.kill()
        finally:
            for id in list(site.servers):
                site.kill(id)


if __name__ == "__main__":
    with chdir(sys.argv[1]):  # The path of a socket must be short.
        main(Path.cwd(), sys.argv[2])
