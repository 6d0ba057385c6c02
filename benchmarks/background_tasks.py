"""Background tasks with Celery: the cluster as broker and result backend, beside Redis on the same machine.

    python benchmarks/background_tasks.py [--redis redis://127.0.0.1:6379] [--only group] [--repeats 10] [--nodes 3]

Prints the time in which a group of tasks is sent and carried out by one worker of two processes: with results, which
the sender reads, and without. With Redis, the repeats alternate. For single tasks without results, prints the time from
delay() to the start, tasks per second, and the CPU time of idle workers. No time includes the start of a process or its
first connection.

Redis must run already: `redis-server --appendonly yes --appendfsync always` stores tasks as safely as one machine can.
Needs `pip install redis` for it.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from run_limits import parse_and_supervise

from geraft.testing.cluster import free_addresses, wait_until

SITE = """
import os, time
from celery import Celery
from celery.signals import worker_ready
import geraft_jobs.celery

app = Celery("site", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
app.conf.update(worker_prefetch_multiplier=16, broker_connection_retry_on_startup=True)

def note(path, word):
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, f"{word}\\n".encode())
    os.close(descriptor)

@app.task
def double(number):
    return 2 * number

@app.task(ignore_result=True)
def count():
    note("counted", "")

@app.task(ignore_result=True)
def begin(sent_at):
    note(os.environ["BEGUN"], time.time() - sent_at)

@worker_ready.connect
def report(**_):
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
began = time.monotonic()
for _ in range(count):
    if pause:
        time.sleep(pause)
    begin.delay(time.time())
print(time.monotonic() - began)
"""
SEND_GROUPS = """
import os, sys, time
from celery import group
from site_of_tasks import count, double
for line in sys.stdin:
    size, has_results = map(int, line.split())
    open("counted", "w").close()
    began = time.monotonic()
    result = group(double.s(number) if has_results else count.s() for number in range(size))()
    sent = time.monotonic()
    if has_results:
        assert result.get(timeout=600) == [2 * number for number in range(size)]
    while not has_results and os.path.getsize("counted") < size:
        assert time.monotonic() < sent + 600
        time.sleep(0.005)
    times = sent - began, time.monotonic() - began
    del result  # with Redis this ends the subscriptions, which must not slow the next measurement
    print(*times, flush=True)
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

    def send(self, count: int, pause_seconds: float) -> float:
        """Send `count` tasks, after one that opens the connection. Returns the seconds that they took."""
        command = [sys.executable, "-c", SEND, str(count), str(pause_seconds)]
        return float(subprocess.check_output(command, cwd=self.folder, env=self.environment))

    @contextmanager
    def group_sender(self) -> Iterator[Callable[[int, bool], list[float]]]:
        """Yield a function that runs a group of this size, and returns the seconds until it was sent and was done."""
        command, pipe = [sys.executable, "-c", SEND_GROUPS], subprocess.PIPE
        with subprocess.Popen(
            command, cwd=self.folder, env=self.environment, stdin=pipe, stdout=pipe, text=True
        ) as one:

            def run(size: int, has_results: bool) -> list[float]:
                assert one.stdin is not None and one.stdout is not None
                print(size, int(has_results), file=one.stdin, flush=True)
                sent, done = one.stdout.readline().split()
                return [float(sent), float(done)]

            yield run


def measure_groups(sites: dict[str, Site], size: int, repeats: int, has_results: bool) -> None:
    times: dict[str, list[list[float]]] = {name: [] for name in sites}
    with ExitStack() as stack:
        senders = {}
        for name, site in sites.items():
            stack.enter_context(site.workers(1))
            senders[name] = stack.enter_context(site.group_sender())
            senders[name](size, has_results)  # not counted: all processes start and connect
        for repeat in range(repeats):
            for name in sorted(sites, reverse=repeat % 2 == 1):
                times[name].append(senders[name](size, has_results))
    print(f"A group of {size} tasks {'with' if has_results else 'without'} results (medians of {repeats}), {load()}")
    for name, pairs in times.items():
        sent, done = zip(*pairs, strict=True)
        print(
            f"  {name}: sent in {statistics.median(sent):.2f} s, sent and carried out in"
            f" {statistics.median(done):.2f} s ({min(done):.2f} to {max(done):.2f})"
        )
    if "Redis" in times:
        ratios = [ours[1] / theirs[1] for ours, theirs in zip(times["geraft"], times["Redis"], strict=True)]
        print(
            f"  time of geraft / Redis: {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}),"
            f" faster in {sum(ratio < 1 for ratio in ratios)} of {repeats} pairs"
        )


def measure_single_tasks(site: Site, tasks: int, workers: int) -> None:
    ready = site.folder / "ready"
    ready.write_text("")
    with site.workers(1):
        site.send(0, 0)
        wait_until("the worker works", site.delays, 120)
        site.send(100, 0.1)
        wait_until("all have begun", lambda: len(site.delays()) >= 102, 120)
        delays = site.delays()[2:]
        print(f"  from delay() to the start: {1000 * statistics.median(delays):.1f} ms (median of {len(delays)})")
    site.begun.unlink()
    print(f"  sent by one caller: {(tasks - 1) / site.send(tasks - 1, 0):.0f} tasks/s")
    with site.workers(1):
        wait_until("the worker works", site.delays, 120)
        first, began = len(site.delays()), time.monotonic()
        wait_until("all have begun", lambda: len(site.delays()) >= tasks, 600)
        print(f"  carried out by one worker: {(tasks - first) / (time.monotonic() - began):.0f} tasks/s")
    with site.workers(workers) as pids:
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
    arguments.add_argument("--only", choices=["group", "single"])
    arguments.add_argument("--group", type=int, default=1000, help="its number of tasks")
    arguments.add_argument("--repeats", type=int, default=10, help="of the group")
    arguments.add_argument("--tasks", type=int, default=2000)
    arguments.add_argument("--workers", type=int, default=10)
    arguments.add_argument("--nodes", type=int, default=3)
    given = parse_and_supervise(arguments)

    ids = [f"n{number + 1}" for number in range(given.nodes)]
    members = [f"{id}={address}" for id, address in zip(ids, free_addresses(len(ids)), strict=True)]
    folder = given.folder
    with ExitStack() as stack:
        for id in ids:
            command = [sys.executable, "-c", NODE, f"{folder}/{id}", id, *members]
            node = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL)
            stack.callback(node.wait, 60)
            assert node.stdin is not None
            stack.callback(node.stdin.close)
        print(f"geraft has {given.nodes} nodes on this machine")
        sites = {}
        for name, url in {"Redis": given.redis, "geraft": f"geraft://{folder}/n1"}.items():
            if url:
                Path(folder, name).mkdir()
                sites[name] = Site(Path(folder, name), url)
        if given.only != "single":
            for has_results in (True, False):
                measure_groups(sites, given.group, given.repeats, has_results)
        if given.only != "group":
            for name, site in sites.items():
                print(f"Single tasks with {name}, {load()}")
                measure_single_tasks(site, given.tasks, given.workers)


if __name__ == "__main__":
    main()
