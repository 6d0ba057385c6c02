"""Whole pages of a Django site on geraft, on PostgreSQL with Redis, and on SQLite: a part of `make bench-pages`.

    python benchmarks/pages.py [--mixes cache commit queries] [--only geraft batch-fills] [--baseline TREE]

gunicorn serves page_site.py on three machines, each with one worker of two threads. Six logged-in users, two on each
machine, send requests without pauses. Nine of ten requests read a page. The tenth inserts a row and deletes one key of
the cache. Each request loads its session and its user from the database. The mixes are:

cache    A page makes 80 reads of the cache, of which 54 repeat a key, and two queries. After a post, each user's next
         page misses six keys, and fills them from six more queries.
commit   A page makes eight queries, and each request also commits the time of the user's last visit.
queries  A page makes eight queries.

geraft has three nodes in processes of their own, and CONSISTENCY "lease". "batch-fills" is another cluster with the
cache's option BATCH_FILLS, and "baseline" is one that runs the code of another source tree. PostgreSQL and SQLite are
set up as in models.py, and connections stay open. PostgreSQL's site has one Redis without replicas or persistence.
SQLite's site has Django's cache in files, which all workers share.

All sites have Django's default SESSION_ENGINE, except "own-sessions": that cluster has geraft_django.sessions.

CPU time, log entries and messages are given for each request. The servers are the nodes, or PostgreSQL and Redis.
Messages are those that the workers send: geraft's frames, PostgreSQL's statements and Redis's commands.

Each page must name its user, have the right menu, and show every post that was answered before the request began.
Otherwise the run fails. The sites take turns, in an order that is reversed for each round. A figure is the median of
the rounds. A ratio is the median of the ratios of each round, with minimum and maximum. Needs Linux.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import signal
import socket
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Any

from models import (
    BASELINE,
    GERAFT,
    MISSING,
    POSTGRESQL,
    SQLITE,
    WAIT_SECONDS,
    Cluster,
    Machine,
    find_postgresql,
    sqlite_machine,
    start_postgresql,
)
from processes import Processes, environment_for, free_ports, source_tree
from relay import Relay
from run_limits import parse_and_supervise
from usage import cpu_seconds_with_children
from web_worker import REDIS_MISSING, format_ratio

from geraft import Client

BATCH_FILLS = "batch-fills"
OWN_SESSIONS = "own-sessions"
SITES = (GERAFT, BATCH_FILLS, OWN_SESSIONS, BASELINE, POSTGRESQL, SQLITE)
MIXES = ("cache", "commit", "queries")
QUANTITIES = ("requests/s", "workers, ms", "servers, ms", "entries", "messages")
USERS = 6
REQUESTS_PER_POST = 10
WARM_UP_REQUESTS = 3
MENU = [f"OPTION-{number}" for number in range(18)] * 4
SITE_FILE = Path(__file__).with_name("page_site.py")


def session_engine_of(name: str) -> str:
    return "geraft_django.sessions" if name == OWN_SESSIONS else "django.contrib.sessions.backends.db"


def fetch(port: int, path: str, cookies: dict[str, str], body: str | None = None) -> str:
    """Return the text of a response, and store its cookies. Ends the run unless the status is 200."""
    with contextlib.closing(HTTPConnection("127.0.0.1", port, WAIT_SECONDS)) as connection:
        headers = {"Cookie": "; ".join(map("=".join, cookies.items()))}
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        if response.status != 200:
            raise SystemExit(f"{path} has answered with the status {response.status}")
        cookies.update(one.partition(";")[0].split("=", 1) for one in response.headers.get_all("Set-Cookie", []))
        return response.read().decode()


def is_right(page: str, user: int, before: dict[int, int], after: dict[int, int]) -> bool:
    """Whether a page is whole and current. before, after: each user's answered posts around the request."""
    shown = {int(author): int(number) for author, number in re.findall(r"<h2>(\d+): (\d+)</h2>", page)}
    is_current = all(before[one] <= shown.get(one, -1) <= after[one] + 1 for one in before)  # one may be under way
    return is_current and page.startswith(f"<h1>user {user}</h1>") and re.findall(r">([^<>]*)</a>", page) == MENU


class User:
    """A logged-in visitor of one machine. posts: the number of answered posts of each user, which all users share."""

    def __init__(self, number: int, port: int, posts: dict[int, int]) -> None:
        self._number, self._port, self._posts = number, port, posts
        self._requests = number * REQUESTS_PER_POST // USERS  # so that the users do not post at the same time
        self._cookies: dict[str, str] = {}
        fetch(port, f"/login/{number}", self._cookies)

    def visit(self, mix: str, requests: int) -> None:
        for _ in range(requests):
            self._requests += 1
            before = self._posts.copy()
            if self._requests % REQUESTS_PER_POST == 0:
                fetch(self._port, f"/board/{mix}", self._cookies, str(before[self._number] + 1))
                self._posts[self._number] += 1
                continue
            page = fetch(self._port, f"/board/{mix}", self._cookies)
            if not is_right(page, self._number, before, self._posts):
                raise SystemExit(f"user {self._number} got a wrong page after the posts {before}:\n{page}")


class Site:
    """The servers, workers and users of one of SITES. The constructor blocks until the users are logged in."""

    def __init__(self, processes: Processes, name: str, folder: Path, tree: Path | None) -> None:
        self._servers, self._workers = processes.enter_context(Processes()), processes.enter_context(Processes())
        self._tree = tree
        self._client: Client | None = None
        machines, cache = self._start_servers(name, folder)
        environments = [self._environment(machine, cache, session_engine_of(name)) for machine in machines]
        subprocess.run([sys.executable, SITE_FILE, str(USERS)], env=environments[0], check=True)
        self._ports = [self._start_gunicorn(environment) for environment in environments]
        posts = dict.fromkeys(range(1, USERS + 1), 0)
        self._users = [User(number, self._ports[number % len(machines)], posts) for number in posts]

    def _start_servers(self, name: str, folder: Path) -> tuple[list[Machine], dict[str, Any]]:
        """Return the settings of the three machines, and the entry of CACHES."""
        if name == SQLITE:
            folder.mkdir()
            cache = {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": str(folder)}
            return [sqlite_machine(folder / "db.sqlite3")] * 3, cache
        if name == POSTGRESQL:
            (port,) = free_ports(1)
            redis = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
            self._servers.run(redis, cwd=folder.parent, stdout=subprocess.DEVNULL)
            cache = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://127.0.0.1:{port}"}
            return start_postgresql(self._servers, folder, find_postgresql(), Relay()), cache
        cluster = Cluster(self._servers, folder, Relay(), self._tree)
        self._client = self._servers.enter_context(Client([cluster.members[cluster.leader]]))
        options = {"BATCH_FILLS": True} if name == BATCH_FILLS else {}
        cache = {"BACKEND": "geraft_django.cache.GeraftCache", "OPTIONS": options}
        return cluster.machines({}, CONSISTENCY="lease"), cache

    def _environment(self, machine: Machine, cache: dict[str, Any], session_engine: str) -> dict[str, str]:
        settings = {"DATABASES": {"default": machine.database | {"CONN_MAX_AGE": None}}, "CACHES": {"default": cache}}
        settings["SESSION_ENGINE"] = session_engine
        if machine.site:
            settings["GERAFT"] = machine.site
        return environment_for(self._tree) | {"PAGE_SITE": json.dumps(settings)}

    def _start_gunicorn(self, environment: dict[str, str]) -> int:
        """Return the port, at which requests wait until the worker has started."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            command = [sys.executable, "-m", "gunicorn", "--bind", f"fd://{listener.fileno()}", "--threads", "2"]
            command += ["--no-control-socket", "--log-level", "warning", "page_site:application"]
            server = self._workers.run(command, env=environment, cwd=SITE_FILE.parent, pass_fds=[listener.fileno()])
            self._workers.callback(server.wait, WAIT_SECONDS)
            self._workers.callback(server.terminate)  # SIGKILL would leave its worker
            return int(listener.getsockname()[1])

    def _visit(self, mix: str, requests: int) -> None:
        with ThreadPoolExecutor(USERS) as threads:
            list(threads.map(lambda user: user.visit(mix, requests), self._users))

    def _counters(self) -> list[float]:
        """Return the totals so far for all QUANTITIES but the first."""
        cpu_ms = [cpu_seconds_with_children(group.pids) * 1000 for group in (self._workers, self._servers)]
        entries = self._client.status().last_log_index if self._client else 0
        return [*cpu_ms, entries, sum(int(fetch(port, "/messages", {})) for port in self._ports)]

    def measure(self, mix: str, requests: int) -> list[float]:
        """Let each user make this many requests, and return the QUANTITIES."""
        self._visit(mix, WARM_UP_REQUESTS)  # an idle node gives its read lease up
        before, began_at = self._counters(), time.perf_counter()
        self._visit(mix, requests)
        seconds, count = time.perf_counter() - began_at, requests * USERS
        return [count / seconds, *((end - start) / count for start, end in zip(before, self._counters(), strict=True))]


def report(mix: str, sites: dict[str, Site], given: argparse.Namespace) -> None:
    turns: dict[str, list[list[float]]] = {name: [] for name in sites}
    for number in range(given.rounds):
        for name in reversed(sites) if number % 2 else sites:
            print(f"round {number + 1} of {given.rounds}: {name:12}", end="\r", file=sys.stderr, flush=True)
            turns[name].append(sites[name].measure(mix, given.requests))
    print(f"\n{mix:14}" + "".join(f"{quantity:>13}" for quantity in QUANTITIES))
    for name, rounds in turns.items():
        print(f"  {name:12}" + "".join(f"{statistics.median(one):13.1f}" for one in zip(*rounds, strict=True)))
    rates = {name: [turn[0] for turn in rounds] for name, rounds in turns.items()}
    for other, name in product((POSTGRESQL, SQLITE, BASELINE, OWN_SESSIONS), (GERAFT, BATCH_FILLS)):
        if name in rates and other in rates:
            print(f"  {f'rate of {name} to {other}':36}{format_ratio(rates[name], rates[other])}")


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--requests", type=int, default=30, help="of each user, for each site in each round")
    arguments.add_argument("--mixes", nargs="+", choices=MIXES, default=MIXES)
    arguments.add_argument("--only", nargs="+", choices=SITES, default=SITES, help="the sites to measure")
    arguments.add_argument("--baseline", type=source_tree, metavar="TREE", help="the source of another version")
    given = parse_and_supervise(arguments)
    if given.rounds < 1 or given.requests < 1:
        arguments.error("--rounds and --requests must be at least 1")
    if MISSING or not find_spec("gunicorn"):
        raise SystemExit("Django, geraft-django, APSW or gunicorn is missing: make .venv/peers")
    names = [name for name in SITES if name in given.only and (name != BASELINE or given.baseline)]
    if POSTGRESQL in names and (REDIS_MISSING or not find_postgresql()):
        print("PostgreSQL with Redis is left out: apt-get install postgresql redis-server, and make .venv/peers")
        names.remove(POSTGRESQL)
    if not names:
        arguments.error("no site of --only can be measured; baseline needs --baseline")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # the clean-up must run, as in models.py
    given.folder.chmod(0o711)  # PostgreSQL may run as another user
    load_before = os.getloadavg()[0]
    with Processes() as processes:
        trees = {BASELINE: given.baseline}
        sites = {name: Site(processes, name, given.folder / name, trees.get(name)) for name in names}
        print(f"{USERS} users, medians of {given.rounds} rounds; CPU time, entries and messages for each request")
        for engine in dict.fromkeys(map(session_engine_of, names)):
            print(f"SESSION_ENGINE {engine}:", ", ".join(name for name in names if session_engine_of(name) == engine))
        for mix in given.mixes:
            report(mix, sites, given)
    print(f"\nall pages were right; load average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after")


if __name__ == "__main__":
    main()
