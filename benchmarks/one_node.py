"""A Django site on one node, and its management commands, compared with plain SQLite.

    python benchmarks/one_node.py [--parts check query migrate pages] [--mixes queries] [--baseline TREE]

check, query, migrate
       The CPU time of `manage.py check`, of `manage.py shell` with one query, and of the first `manage.py migrate`. The
       project is that of `django-admin startproject`. geraft's project also has the database, cache and
       uploads of the README, with ROLE "spawn". No node runs when a command starts, and the CPU time includes the node
       process up to its end.
pages  The requests per second of the site, users and mixes of pages.py, on one machine. The node has its own process.
       "geraft" has the default consistency, and "lease" has CONSISTENCY "lease".

"baseline" and "base-lease" run the code of another source tree.

The sites take turns, in an order that is reversed for each round. A figure is the median of the rounds. A ratio is the
median of the ratios of each round, with minimum and maximum. Needs Linux.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from models import BASE_LEASE, BASELINE, GERAFT, LEASE, MISSING, SQLITE, Machine, one_node_machine, start_process
from pages import MIXES, Site
from processes import Processes, environment_for, source_tree
from rounds import compare
from run_limits import adopt_orphans, parse_and_supervise

QUERY = "from django.contrib.auth.models import User; assert User.objects.count() == 0"
COMMANDS = {"check": ["check"], "query": ["shell", "--no-imports", "--command", QUERY], "migrate": ["migrate"]}
PAGES = "pages"
PARTS = (*COMMANDS, PAGES)
SITES = (GERAFT, LEASE, BASELINE, BASE_LEASE, SQLITE)
PAIRS = [*((name, SQLITE) for name in SITES if name != SQLITE), (GERAFT, BASELINE), (LEASE, BASE_LEASE)]
WORKERS = 2
SQLITE_SETTINGS = """
DATABASES["default"]["NAME"] = BASE_DIR / "data" / "db.sqlite3"
"""
GERAFT_SETTINGS = """
INSTALLED_APPS += ["geraft_django"]
MIDDLEWARE.insert(0, "geraft_django.middleware.GeraftMiddleware")
DATABASES = {"default": {"ENGINE": "geraft_django.db"}}
CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}
STORAGES = {
    "default": {"BACKEND": "geraft_django.storage.GeraftStorage"},
    "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"},
}
MEDIA_URL = "/media/"
"""
GERAFT_URLS = """
from django.urls import path
from geraft_django.storage import serve
urlpatterns.insert(0, path("media/<path:name>", serve))
"""


def wait_for_children() -> float:
    """Block until all children of this process have ended, and return the CPU seconds of all its children so far."""
    with suppress(ChildProcessError):  # no child is left
        while True:
            os.wait()
    times = os.times()
    return times.children_user + times.children_system


class Project:
    """A new Django project. The constructor migrates it, which also compiles the modules that its commands import."""

    def __init__(self, name: str, folder: Path, tree: Path | None) -> None:
        self._folder, self._data, self._environment = folder / "code", folder / "data", environment_for(tree)
        self._data.mkdir(parents=True)
        self._folder.mkdir()
        self._run("-m", "django", "startproject", "project", ".")
        if name == SQLITE:
            self._append("settings.py", SQLITE_SETTINGS)
        else:
            machine = one_node_machine(self._data / "n1", ROLE="spawn", CONSISTENCY="lease")
            self._append("settings.py", f"{GERAFT_SETTINGS}GERAFT = {machine.site!r}\n")
            self._append("urls.py", GERAFT_URLS)
        self.time_command("migrate")

    def _append(self, name: str, code: str) -> None:
        with (self._folder / "project" / name).open("a") as file:
            file.write(code)

    def _run(self, *arguments: str) -> None:
        command = [sys.executable, *arguments]
        subprocess.run(command, cwd=self._folder, env=self._environment, stdout=subprocess.DEVNULL, check=True)

    def time_command(self, name: str) -> dict[str, float]:
        if name == "migrate":
            shutil.rmtree(self._data)
            self._data.mkdir()
        before = wait_for_children()
        self._run("manage.py", *COMMANDS[name])
        return {name: (wait_for_children() - before) * 1000}


class OneMachineSite(Site):
    """The site of pages.py with all its workers on one machine."""

    def _start_servers(self, name: str, folder: Path) -> tuple[list[Machine], dict[str, Any]]:
        if name == SQLITE:
            (machine, *_), cache = super()._start_servers(name, folder)
            return [machine] * WORKERS, cache
        consistency = {"CONSISTENCY": "lease"} if name in (LEASE, BASE_LEASE) else {}
        machine = one_node_machine(folder, ROLE="attach", **consistency)
        start_process(self._servers, "node", machine.database, machine.site | {"ROLE": "own"}, tree=self._tree)
        return [machine] * WORKERS, {"BACKEND": "geraft_django.cache.GeraftCache"}

    def measure_rate(self, mix: str, requests: int) -> dict[str, float]:
        return {mix: self.measure(mix, requests)[0]}


def compare_commands(commands: list[str], trees: dict[str, Path | None], given: argparse.Namespace) -> None:
    adopt_orphans()  # the node process is no child of the command, so its CPU time would be lost
    names = [name for name in trees if name not in (LEASE, BASE_LEASE)]
    projects = {name: Project(name, given.folder / "projects" / name, trees[name]) for name in names}
    measurements = [partial(Project.time_command, name=command) for command in commands]
    compare("commands, ms of CPU time", projects, measurements, PAIRS, given.rounds)


def compare_pages(trees: dict[str, Path | None], given: argparse.Namespace) -> None:
    with Processes() as processes:
        sites = {name: OneMachineSite(processes, name, given.folder / name, tree) for name, tree in trees.items()}
        measurements = [partial(OneMachineSite.measure_rate, mix=mix, requests=given.requests) for mix in given.mixes]
        compare("pages, requests/s", sites, measurements, PAIRS, given.rounds)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--requests", type=int, default=30, help="of each user, for each site in each round")
    arguments.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    arguments.add_argument("--mixes", nargs="+", choices=MIXES, default=["queries", "commit"])
    arguments.add_argument("--only", nargs="+", choices=SITES, default=SITES, help="the sites to measure")
    arguments.add_argument("--baseline", type=source_tree, metavar="TREE", help="the source of another version")
    given = parse_and_supervise(arguments)
    if given.rounds < 1 or given.requests < 1:
        arguments.error("--rounds and --requests must be at least 1")
    if MISSING or not find_spec("gunicorn"):
        raise SystemExit("Django, geraft-django, APSW or gunicorn is missing: make .venv/peers")
    baselines = dict.fromkeys((BASELINE, BASE_LEASE), given.baseline)
    trees = {name: baselines.get(name) for name in given.only if given.baseline or name not in baselines}
    if not trees:
        arguments.error("no site of --only can be measured; baseline and base-lease need --baseline")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # the clean-up must run, as in models.py
    load_before = os.getloadavg()[0]
    if commands := [name for name in COMMANDS if name in given.parts]:
        compare_commands(commands, trees, given)
    if PAGES in given.parts:
        compare_pages(trees, given)
    print(f"\nload average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after")


if __name__ == "__main__":
    main()
