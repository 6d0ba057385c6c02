"""Celery on three nodes, while processes and workers are killed: no task is lost, and no chord comes twice."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

TASKS = int(os.environ.get("TASKS", "2000"))
PARTS = 10
CHORDS = TASKS // 100

SITE = """
import os
from celery import Celery
import geraft_jobs.celery

app = Celery("site", broker=os.environ["URL"], backend=os.environ["URL"])
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=16,
    broker_connection_retry_on_startup=True,
    broker_transport_options={"lease_seconds": 5, "attempts_max": 0},
)

def note(*words):
    descriptor = os.open(os.environ["RAN"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, (" ".join(map(str, words)) + "\\n").encode())
    os.close(descriptor)

@app.task(ignore_result=True)
def single(number):
    note("single", number)

@app.task
def part(chord, number):
    note("part", f"{chord}.{number}")

@app.task(ignore_result=True, bind=True)
def body(self, results, chord):
    note("body", chord, self.request.id)
"""
SEND = """
import sys, time
from concurrent.futures import ThreadPoolExecutor
from celery import chord
from site_under_kills import body, part, single

singles, chords, parts = map(int, sys.argv[1:])

def surely(send):
    while True:
        try:
            return send()
        except Exception as error:
            print("sent again:", repr(error), flush=True)
            time.sleep(1)

with ThreadPoolExecutor(8) as pool:
    list(pool.map(lambda number: surely(lambda: single.delay(number)), range(singles)))
    header = lambda number: [part.s(number, each) for each in range(parts)]
    list(pool.map(lambda number: surely(lambda: chord(header(number))(body.s(number))), range(chords)))
"""
NODE = """
import sys, geraft
from geraft.structures import Structures
directory, id, *members = sys.argv[1:]
with geraft.open(directory, Structures, id=id, members=dict(one.split("=") for one in members)):
    sys.stdin.read()
"""


class Processes:
    """A process that runs the node, and a worker, on each of three machines."""

    def __init__(self, folder: Path, members: dict[str, str]) -> None:
        self.folder = folder
        self.members = members
        self.environment = {
            **os.environ,
            "RAN": str(folder / "ran"),
            "GERAFT_MEMBERS": ",".join(f"{id}={address}" for id, address in members.items()),
        }
        self.running: dict[tuple[str, str], subprocess.Popen[bytes]] = {}

    def start(self, kind: str, id: str) -> None:
        members = [f"{id}={address}" for id, address in self.members.items()]
        commands = {
            "node": ["-c", NODE, str(self.folder / id), id, *members],
            "worker": [
                "-m",
                "celery",
                "-A",
                "site_under_kills",
                "worker",
                "-c",
                "2",
                "-l",
                "WARNING",
                "-n",
                f"{id}@%h",
            ],
            "sender": ["-c", SEND, str(TASKS - CHORDS * PARTS), str(CHORDS), str(PARTS)],
        }
        with (self.folder / f"{kind} {id}.log").open("ab") as log:
            self.running[kind, id] = subprocess.Popen(
                [sys.executable, *commands[kind]],
                cwd=self.folder,
                env={**self.environment, "URL": f"geraft://{self.folder / id}"},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def kill(self, kind: str, id: str) -> None:
        process = self.running.pop((kind, id))
        try:
            os.killpg(process.pid, signal.SIGKILL)  # a worker with its children, as when a machine fails
        except ProcessLookupError:
            pass
        process.wait()

    def ran(self) -> dict[str, list[list[str]]]:
        """The words that tasks noted, by the first one."""
        found = defaultdict(list)
        path = self.folder / "ran"
        for kind, *words in map(str.split, path.read_text().splitlines() if path.exists() else ()):
            found[kind].append(words)
        return found


@pytest.mark.long
def test_no_task_is_lost_and_no_chord_comes_twice(tmp_path: Path) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    (tmp_path / "site_under_kills.py").write_text(SITE)
    processes = Processes(tmp_path, members)
    rng = random.Random(7)
    try:
        for id in members:
            processes.start("node", id)
            processes.start("worker", id)
        processes.start("sender", "n3")

        def is_done() -> bool:
            ran = processes.ran()
            singles = {number for (number,) in ran["single"]}
            return len(singles) == TASKS - CHORDS * PARTS and len({words[0] for words in ran["body"]}) == CHORDS

        until = time.monotonic() + 60 + TASKS / 5
        while not is_done():
            assert time.monotonic() < until, {kind: len(words) for kind, words in processes.ran().items()}
            time.sleep(8)
            kind, id = rng.choice(("node", "worker", "worker")), rng.choice([*members])
            processes.kill(kind, id)
            processes.start(kind, id)

        store = geraft.open(tmp_path / "n1", Structures, id="n1", members=members, role="attach")
        with store.with_options(timeout_seconds=60.0):
            queue = store.queue("kombu queue celery")
            wait_until("all is acknowledged", lambda: queue.sizes() == (0, 0, 0, 0), 120)
            ran = processes.ran()
            time.sleep(10)  # longer than the leases
            assert processes.ran() == ran, "what was acknowledged ran again"
        bodies = defaultdict(set)
        for chord, id in ran["body"]:
            bodies[chord].add(id)
        assert {len(ids) for ids in bodies.values()} == {1}
        again = sum(count > 1 for words in ran.values() for count in Counter(map(tuple, words)).values())
        print(f"{TASKS + CHORDS} tasks, {again} of them ran more than once")
    finally:
        for kind, id in [*processes.running]:
            processes.kill(kind, id)
