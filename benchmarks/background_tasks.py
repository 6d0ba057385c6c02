"""Background tasks with Celery: the cluster as broker, beside Redis on the same machine.

    python benchmarks/background_tasks.py [--redis redis://127.0.0.1:6379] [--tasks 2000] [--workers 10] [--nodes 3]

Prints tasks per second with one worker of two processes, the time from delay() to the start of the task with idle
workers, and the CPU time that idle workers take. Redis must run already: `redis-server --appendonly yes --appendfsync
always` stores tasks as safely as one machine can. Needs `pip install redis` for it.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from geraft.testing.cluster import free_addresses, wait_until

SITE = """
import os, time
from celery import Celery
from celery.signals import worker_ready
import geraft_jobs.celery

app = Celery("site", broker=os.environ["BROKER"])
app.conf.update(task_ignore_result=True, worker_prefetch_multiplier=16, broker_connection_retry_on_startup=True)

def note(path, word):
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, f"{word}\\n".encode())
    os.close(descriptor)

@app.task
def begin(sent_at):
    note(os.environ["BEGUN"], time.time() - sent_at)

@worker_ready.connect
def tell(**_):
    note("ready", "one")
"""
NODE = """
import sys, geraft
from geraft.structures import Structures
directory, id, *members = sys.argv[1:]
with geraft.open(directory, Structures, id=id, members=dict(one.split("=") for one in members)):
    sys.stdin.read()
"""
SEND = """
import sys, time
from site_of_tasks import begin
count, pause = int(sys.argv[1]), float(sys.argv[2])
begin.delay(time.time())
for _ in range(count):
    time.sleep(pause)
    begin.delay(time.time())
"""
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def cpu_seconds(process_id: int) -> float:
    """Return the CPU time of the process and its children."""
    total = 0.0
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = path.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if process_id in (int(path.parent.name), int(fields[1])):
            total += (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND
    return total


class Site:
    """A Celery application in a folder. broker: its URL."""

    def __init__(self, folder: Path, broker: str) -> None:
        self.folder = folder
        self.begun = folder / "begun"
        self.environment = {**os.environ, "BROKER": broker, "BEGUN": str(self.begun)}
        (folder / "site_of_tasks.py").write_text(SITE)

    @contextmanager
    def workers(self, count: int) -> Iterator[list[int]]:
        command = [sys.executable, "-m", "celery", "-A", "site_of_tasks", "worker", "-c", "2", "-l", "ERROR", "-n"]
        with ExitStack() as stack:
            pids = []
            for number in range(count):
                worker = subprocess.Popen(
                    [*command, f"w{number}@%h"],
                    cwd=self.folder,
                    env=self.environment,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                )
                stack.callback(worker.wait, 60)
                stack.callback(worker.terminate)
                pids.append(worker.pid)
            yield pids

    def delays(self) -> list[float]:
        """Return the seconds from delay() to the start of each task so far."""
        return [float(line) for line in self.begun.read_text().split()] if self.begun.exists() else []

    def send(self, count: int, pause_seconds: float) -> None:
        """Send `count` tasks, after one that opens the connection."""
        command = [sys.executable, "-c", SEND, str(count), str(pause_seconds)]
        subprocess.run(command, cwd=self.folder, env=self.environment, check=True)


def measure(site: Site, tasks: int, workers: int) -> None:
    with site.workers(1):
        site.send(0, 0)
        wait_until("the worker works", site.delays, 120)
        site.send(100, 0.1)
        wait_until("all have begun", lambda: len(site.delays()) >= 102, 120)
        delays = site.delays()[2:]
        print(f"  from delay() to the start: {1000 * statistics.median(delays):.1f} ms (median of {len(delays)})")
    site.begun.unlink()
    began = time.monotonic()
    site.send(tasks - 1, 0)
    print(f"  sent by one caller: {tasks / (time.monotonic() - began):.0f} tasks/s")
    with site.workers(1):
        wait_until("the worker works", site.delays, 120)
        first, began = len(site.delays()), time.monotonic()
        wait_until("all have begun", lambda: len(site.delays()) >= tasks, 600)
        print(f"  carried out by one worker: {(tasks - first) / (time.monotonic() - began):.0f} tasks/s")
    with site.workers(workers) as pids:
        ready = site.folder / "ready"
        wait_until("all are ready", lambda: len(ready.read_text().split()) >= workers + 2, 600)
        time.sleep(10)
        before = sum(map(cpu_seconds, pids))
        time.sleep(20)
        used = (sum(map(cpu_seconds, pids)) - before) / 20 / workers
        print(f"  an idle worker: {100 * used:.2f} % of a core (mean of {workers})")


def load() -> str:
    return f"load {os.getloadavg()[0]:.0f}"


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--redis", default="")
    arguments.add_argument("--tasks", type=int, default=2000)
    arguments.add_argument("--workers", type=int, default=10)
    arguments.add_argument("--nodes", type=int, default=3)
    given = arguments.parse_args()

    def in_folder(broker: Callable[[Path], str]) -> None:
        with tempfile.TemporaryDirectory() as folder:
            measure(Site(Path(folder), broker(Path(folder))), given.tasks, given.workers)

    if given.redis:
        print(f"Redis at {given.redis}, {load()}")
        in_folder(lambda folder: given.redis)
    ids = [f"n{number + 1}" for number in range(given.nodes)]
    members = [f"{id}={address}" for id, address in zip(ids, free_addresses(len(ids)), strict=True)]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        for id in ids:
            command = [sys.executable, "-c", NODE, f"{folder}/{id}", id, *members]
            node = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL)
            stack.callback(node.wait, 60)
            assert node.stdin is not None
            stack.callback(node.stdin.close)
        print(f"geraft, {given.nodes} nodes on this machine, {load()}")
        in_folder(lambda _: f"geraft://{folder}/n1")


if __name__ == "__main__":
    main()
