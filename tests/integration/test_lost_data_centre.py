"""A Django site on three machines saves itself to an S3 server, while leaders die and the bucket hangs. Then all three
directories are deleted.

The key is limited to its prefix. To use another server, set S3_SERVER to its command, with {port} and {directory} in
it. It must have the bucket "backups", and accept "anything" as the key and its secret.
"""

from __future__ import annotations

import http.client
import os
import random
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pytest
from home_project import project_is_home  # noqa: F401
from web_sites import ask

from geraft import Client
from geraft.backups.claim import QUIET
from geraft.errors import GeraftError
from geraft.security.secret import new_secret
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

IDS = ("n1", "n2", "n3")
SITE = """
import os, sys

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path

settings.configure(
    SECRET_KEY="for this test",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["geraft_django"],
    DATABASES={"default": {"ENGINE": "geraft_django.db"}},
    GERAFT={"ROLE": "spawn"},
)
application = get_wsgi_application()

def run(request):
    with connection.cursor() as cursor:
        cursor.execute(request.body.decode())
        return HttpResponse(str(cursor.fetchall()[0][0]) if cursor.description else "")

urlpatterns = [path("", run)]

if __name__ == "__main__":
    from django.core.management import execute_from_command_line

    execute_from_command_line(sys.argv)
else:
    from geraft_django import store

    store()
"""


class Write(NamedTuple):
    row: int
    sent_at: float
    answered_at: float


class Site:
    def __init__(self, directory: Path, bucket_url: str) -> None:
        self.directory = directory
        addresses = free_addresses(6)
        self.nodes, self.webs = dict(zip(IDS, addresses, strict=False)), dict(zip(IDS, addresses[3:], strict=True))
        self.secret = new_secret()
        (directory / "shop.py").write_text(SITE)
        (directory / "key").write_text(os.urandom(32).hex())
        self.variables = os.environ | {
            "GERAFT_MEMBERS": ",".join(f"{id}={address}" for id, address in self.nodes.items()),
            "GERAFT_SECRET": self.secret,
            "GERAFT_BACKUP_URL": "s3://backups/shop",
            "GERAFT_BACKUP_KEY_FILE": str(directory / "key"),
            "AWS_ENDPOINT_URL": bucket_url,
        }
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        self.writes: list[Write] = []
        self.has_visitors = True

    def _variables_of(self, id: str) -> dict[str, str]:
        return self.variables | {"GERAFT_DIRECTORY": str(self.directory / id), "GERAFT_ID": id}

    def start(self, id: str) -> None:
        command = [sys.executable, "-m", "gunicorn", "-b", self.webs[id], "shop"]
        with (self.directory / f"{id}.log").open("a") as log:
            self.servers[id] = subprocess.Popen(
                command, cwd=self.directory, env=self._variables_of(id), stdout=log, stderr=log, start_new_session=True
            )

    def kill(self, id: str) -> None:
        server = self.servers.pop(id)
        os.killpg(server.pid, signal.SIGKILL)
        with suppress(OSError, ValueError, IndexError):  # the node process has not started yet
            os.kill(int((self.directory / id / "log.db.lock").read_text().split()[0]), signal.SIGKILL)
        server.wait(60)

    def geraft(self, *arguments: str, id: str = "n1") -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "shop.py", "geraft", *arguments]
        variables = self._variables_of(id)
        return subprocess.run(command, cwd=self.directory, env=variables, capture_output=True, text=True, timeout=200)

    def leader(self) -> str:
        with suppress(GeraftError), Client(list(self.nodes.values()), secret=self.secret) as client:
            return client.cluster_info().leader_id
        return ""

    def run(self, id: str, sql: str) -> str | None:
        try:
            status, body = ask(self.webs[id], "POST", "/", sql.encode())
        except OSError, http.client.HTTPException:
            return None
        return body.decode() if status == 200 else None

    def visit(self, id: str) -> None:
        while self.has_visitors:
            sent_at = time.time()
            if row := self.run(id, "INSERT INTO notes VALUES (NULL, randomblob(500)) RETURNING id"):
                self.writes.append(Write(int(row), sent_at, time.time()))
            time.sleep(0.02)  # leaves processor time for the starts

    def export(self, at: float) -> list[int]:
        done = self.geraft("db", "export", "then.db", "--force", "--at", datetime.fromtimestamp(at, UTC).isoformat())
        assert done.returncode == 0, done.stderr
        with closing(sqlite3.connect(self.directory / "then.db")) as file:
            assert file.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            return [row for (row,) in file.execute("SELECT id FROM notes ORDER BY id")]


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, int]]:
    """The URL and the process group of an S3 server with the bucket "backups"."""
    for package in ("moto", "s3fs", "gunicorn", "geraft_django"):
        pytest.importorskip(package, reason="make .venv/dev installs it")
    import boto3
    import strict_bucket

    (address,) = free_addresses(1)
    port = int(address.rpartition(":")[2])
    strict_bucket.direct_clients_to(port, monkeypatch)
    usual = shlex.join([sys.executable, strict_bucket.__file__, "{port}"])
    command = shlex.split(os.environ.get("S3_SERVER", usual).format(port=port, directory=tmp_path))
    with (tmp_path / "s3.out").open("w") as log:
        server = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)

    def is_created() -> bool:
        with suppress(Exception):  # boto has many errors for a server that starts
            return bool(boto3.client("s3").list_objects_v2(Bucket="backups", Prefix="shop/"))
        return False

    try:
        wait_until("the bucket exists", is_created, 60)
        yield f"http://127.0.0.1:{port}", server.pid
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait(60)


@pytest.mark.parametrize(
    ("seconds", "away_seconds", "exports"), [(30, 5, 2), pytest.param(180, 30, 10, marks=pytest.mark.long)]
)
def test_site_comes_back_from_its_bucket(
    tmp_path: Path, bucket: tuple[str, int], seconds: int, away_seconds: int, exports: int
) -> None:
    site = Site(tmp_path, bucket[0])
    try:
        began_at, ended_at = write_through_faults(site, bucket[1], seconds, away_seconds)
        saved_count = wait_until_later_writes_are_saved(site)
        lost_at = lose_all_machines(site)
        lags = []
        for at in (random.uniform(began_at, ended_at) for _ in range(exports)):
            rows = site.export(at)
            assert rows == list(range(1, len(rows) + 1))
            assert [one for one in site.writes if one.answered_at <= at and one.row > len(rows)] == []
            assert len(rows) < saved_count
            lags += [one.sent_at - at for one in site.writes if one.row <= len(rows)]

        for id in IDS:
            done = site.geraft("restore", id=id)
            assert done.returncode == 0 and "this is the state of" in done.stdout, done.stderr
        for id in IDS:
            site.start(id)
        count = int(wait_until("the site answers", lambda: site.run("n2", "SELECT count(*) FROM notes"), 120) or 0)
        lost_seconds = lost_at - min([lost_at, *(one.answered_at for one in site.writes if one.row > count)])
        lag_seconds = max(lags, default=0.0)
        print(f"{len(site.writes)} writes; the last {lost_seconds:.1f} s are lost; largest lag {lag_seconds:.3f} s")
        assert count >= saved_count
        takeover_seconds = QUIET.total_seconds() + 35
        wait_until("it is saved again", lambda: "saved write is" in site.geraft("status").stdout, takeover_seconds)
    finally:
        site.has_visitors = False
        for id in list(site.servers):
            site.kill(id)


def write_through_faults(site: Site, bucket_pid: int, seconds: int, away_seconds: int) -> tuple[float, float]:
    """Kill a leader every 20 s, also while the bucket hangs. Return when the faults began and ended."""
    for id in IDS:
        site.start(id)
    create = "CREATE TABLE IF NOT EXISTS notes (id INTEGER PRIMARY KEY, data)"
    wait_until("the table exists", lambda: site.run("n1", create) is not None, 120)
    wait_until("the site is saved", lambda: "saved write is" in site.geraft("status").stdout, 60)
    for id in IDS:
        threading.Thread(target=site.visit, args=(id,), daemon=True).start()
    began_at = time.time()
    events = [(seconds / 3, "away"), (seconds / 3 + away_seconds, "back"), (seconds, "end")]
    for at, event in sorted([*events, *((at, "kill") for at in range(12, seconds - 7, 20))]):
        time.sleep(max(began_at + at - time.time(), 0))  # the schedule of the faults
        if event == "kill":
            site.kill(leader := wait_until("a leader", site.leader))
            site.start(leader)
        elif event != "end":
            os.killpg(bucket_pid, signal.SIGSTOP if event == "away" else signal.SIGCONT)
    return began_at, time.time()


def wait_until_later_writes_are_saved(site: Site) -> int:
    """Block until the bucket has 300 further writes, while the visitors continue. Return the last row of these."""
    wanted = len(site.writes) + 300
    wait_until("further writes", lambda: len(site.writes) >= wanted, 200)
    row = max(one.row for one in site.writes)
    wait_until("the bucket has them", lambda: len(site.export(time.time())) >= row, 200)
    return row


def lose_all_machines(site: Site) -> float:
    """Kill all processes and delete their directories. Return the time of the loss."""
    lost_at, site.has_visitors = time.time(), False
    for id in IDS:
        site.kill(id)
    for id in IDS:
        shutil.move(site.directory / id / "node.log", site.directory / f"{id}-node.log")
        shutil.rmtree(site.directory / id)
    return lost_at
