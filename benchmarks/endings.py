"""The pause of writes on other nodes when the leader's process is restarted by SIGTERM.

    python benchmarks/endings.py [sync gthread gevent uwsgi celery script] [--restarts 5]

Three nodes, each in a worker of gunicorn (sync, gthread, gevent) or uWSGI, in the main process of Celery, or in a
script that calls sys.exit(). None of them calls stop(). All write all the time, and the leader gets SIGTERM, again and
again. Prints the pause of the others, their longest pause just before, and the seconds until the process had ended.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from itertools import pairwise
from pathlib import Path

from nodes import IDS
from run_limits import parse_and_supervise

from geraft.testing.cluster import free_addresses, wait_until

SITE = """
import json, os, threading, time
import geraft
from nodes import Noted

id = os.environ["NODE"]
node = geraft.open(id, Noted, id=id, members=json.loads(os.environ["MEMBERS"]), role="own")

def write_on():
    while True:
        try:
            node.apply(b"x", 30.0)
            leads = node.wait_for_leader() == id
        except geraft.errors.GeraftError:
            time.sleep(0.01)  # in a patched process others need the hub
            continue
        print(time.monotonic(), os.getpid(), int(leads), file=notes, flush=True)
        time.sleep(0.002)

notes = open(f"{id}.txt", "a")
threading.Thread(target=write_on, daemon=True).start()

def site(environ, start_response):
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"works"]
"""
TASKS = """
from celery import Celery
import site_that_ends

app = Celery("tasks", broker="memory://")
"""
SCRIPT = """
import signal, sys, time
import site_that_ends

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
while True:
    time.sleep(0.05)  # a signal just before signal.pause() would wait there for the next one
"""
GUNICORN = ["-m", "gunicorn", "-w", "1", "-b", "127.0.0.1:0", "site_that_ends:site"]
UWSGI = ["-c", "from pyuwsgi import run; run()", "--master", "-p", "1", "--enable-threads", "--lazy-apps"]
COMMANDS = {
    "sync": GUNICORN,
    "gthread": [*GUNICORN, "--threads", "4"],
    "gevent": [*GUNICORN, "-k", "gevent"],
    "uwsgi": [*UWSGI, "--die-on-term", "--http-socket", "127.0.0.1:0", "-w", "site_that_ends:site"],
    "celery": ["-m", "celery", "-A", "tasks", "worker", "-c", "1"],
    "script": ["script.py"],
}
CALM_SECONDS = 2.0
"""How long the writers are watched before and after each SIGTERM."""


class Site:
    """A web server with one node. It is started again if it does not replace its workers itself."""

    def __init__(self, way: str, id: str, folder: Path, members: dict[str, str]) -> None:
        self._command = [sys.executable, *COMMANDS[way]]
        self._replaces_workers = COMMANDS[way][:2] == GUNICORN[:2]
        self._folder = folder
        self._id = id
        here = Path(__file__).parent
        self._environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(map(str, (folder, here, here.parent))),
            "MEMBERS": json.dumps(members),
            "NODE": id,
        }
        self._server = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        with open(self._folder / f"{self._id}.log", "ab") as log:
            return subprocess.Popen(self._command, cwd=self._folder, env=self._environment, stdout=log, stderr=log)

    def notes(self) -> list[tuple[float, int, bool]]:
        """Return for each answered write the time, the process, and whether its node led."""
        try:
            lines = (self._folder / f"{self._id}.txt").read_text().split("\n")[:-1]
        except OSError:
            return []
        return [(float(at), int(pid), leads == "1") for at, pid, leads in map(str.split, lines)]

    def end(self, pid: int) -> None:
        """Send SIGTERM to the process that runs the node, or to the server that ends it."""
        os.kill(pid if self._replaces_workers else self._server.pid, signal.SIGTERM)

    def go_on(self) -> None:
        if not self._replaces_workers:
            self._server.wait(60.0)
            self._server = self._start()

    def stop(self) -> None:
        self._server.terminate()
        self._server.wait(60.0)


def longest_pause(site: Site, since: float, until: float) -> float:
    times = [since, *(at for at, _, _ in site.notes() if since < at < until), until]
    return max(later - earlier for earlier, later in pairwise(times))


def is_gone(pid: int) -> bool:
    try:
        return "\nState:\tZ" in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return True


def leader_among(sites: list[Site]) -> Site | None:
    """Return the site whose node leads; None until all of them have written within the last half second."""
    last = [(site.notes() or [(0.0, 0, False)])[-1] for site in sites]
    leading = [site for site, (_, _, leads) in zip(sites, last, strict=True) if leads]
    all_write = min(at for at, _, _ in last) > time.monotonic() - 0.5
    return leading[0] if all_write and len(leading) == 1 else None


def measure(way: str, restarts: int) -> None:
    members = dict(zip(IDS, free_addresses(len(IDS)), strict=True))
    pauses, before, gone = [], [], []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for module, text in (("site_that_ends", SITE), ("tasks", TASKS), ("script", SCRIPT)):
            (folder / f"{module}.py").write_text(text)
        sites = [Site(way, id, folder, members) for id in IDS]
        try:
            for _ in range(restarts):
                leader = wait_until("all write", partial(leader_among, sites), 60.0)
                time.sleep(CALM_SECONDS)
                leader = wait_until("all write", partial(leader_among, sites), 60.0)
                others = [site for site in sites if site is not leader]
                pid = leader.notes()[-1][1]
                ended_at = time.monotonic()
                leader.end(pid)
                wait_until("the process is gone", partial(is_gone, pid), 60.0)
                gone.append(time.monotonic() - ended_at)
                time.sleep(CALM_SECONDS)
                now = time.monotonic()
                pauses.append(max(longest_pause(each, ended_at, now) for each in others))
                before.append(max(longest_pause(each, ended_at - CALM_SECONDS, ended_at) for each in others))
                leader.go_on()
            wait_until("all write", partial(leader_among, sites), 60.0)  # uWSGI may miss a signal while it starts
        finally:
            for site in sites:
                site.stop()
    print(
        f"Python {sys.version_info[0]}.{sys.version_info[1]}, {way}, {restarts} restarts: the others wrote nothing for"
        f" {statistics.median(pauses):.3f} s, {max(pauses):.3f} s at most ({statistics.median(before):.3f} and"
        f" {max(before):.3f} s before); the process was gone after {statistics.median(gone):.2f} s, {max(gone):.2f} s"
        " at most",
        flush=True,
    )


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("ways", nargs="*", help=f"{', '.join(COMMANDS)}; all by default")
    arguments.add_argument("--restarts", type=int, default=5)
    given = parse_and_supervise(arguments)
    if unknown := set(given.ways) - COMMANDS.keys():
        arguments.error(f"unknown ways: {', '.join(sorted(unknown))}")
    for way in given.ways or COMMANDS:
        measure(way, given.restarts)


if __name__ == "__main__":
    main()
