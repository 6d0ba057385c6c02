"""Celery on three nodes, while processes and workers are killed: no task is lost, and no chord comes twice."""

from __future__ import annotations

import os
import random
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")

from job_processes import NODE, Processes

from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.long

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
    descriptor = os.open("ran", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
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


def noted(folder: Path) -> dict[str, list[list[str]]]:
    """The words that tasks noted, by the first one."""
    found = defaultdict(list)
    path = folder / "ran"
    for kind, *words in map(str.split, path.read_text().splitlines() if path.exists() else ()):
        found[kind].append(words)
    return found


def test_no_task_is_lost_and_no_chord_comes_twice(tmp_path: Path) -> None:
    (tmp_path / "site_under_kills.py").write_text(SITE)
    rng = random.Random(7)
    with Processes(tmp_path) as processes:

        def start(kind: str, id: str) -> None:
            arguments = {
                "node": ["-c", NODE, id, processes.members],
                "worker": f"-m celery -A site_under_kills worker -c 2 -l WARNING -n {id}@%h".split(),
                "sender": ["-c", SEND, str(TASKS - CHORDS * PARTS), str(CHORDS), str(PARTS)],
            }[kind]
            url = f"geraft://{tmp_path / id}"
            processes.start(f"{kind} {id}", *arguments, URL=url, GERAFT_MEMBERS=processes.members)

        def is_done() -> bool:
            ran = noted(tmp_path)
            singles = {number for (number,) in ran["single"]}
            return len(singles) == TASKS - CHORDS * PARTS and len({words[0] for words in ran["body"]}) == CHORDS

        for id in processes.addresses:
            start("node", id)
            start("worker", id)
        start("sender", "n3")
        until = time.monotonic() + 60 + TASKS / 5
        while not is_done():
            assert time.monotonic() < until, {kind: len(words) for kind, words in noted(tmp_path).items()}
            time.sleep(8)  # between kills
            kind, id = rng.choice(("node", "worker", "worker")), rng.choice([*processes.addresses])
            processes.kill(f"{kind} {id}")
            start(kind, id)

        queue = processes.store.queue("kombu queue celery")
        wait_until("all is acknowledged", lambda: queue.sizes() == (0, 0, 0, 0), 120)
        ran = noted(tmp_path)
        time.sleep(10)  # longer than the leases
        assert noted(tmp_path) == ran, "what was acknowledged ran again"
    bodies = defaultdict(set)
    for chord, id in ran["body"]:
        bodies[chord].add(id)
    assert {len(ids) for ids in bodies.values()} == {1}
    again = sum(count > 1 for words in ran.values() for count in Counter(map(tuple, words)).values())
    print(f"{TASKS + CHORDS} tasks, {again} of them ran more than once")
