"""Background tasks through rolling restarts of their workers and a loss of the majority: is each carried out once?

    python benchmarks/tasks_under_faults.py [--tasks 4000] [--outage-seconds 45] [--kills 0] [--ways later ...]

Three nodes run in processes of their own. Each way (`@task`, Celery by default, Celery with late acknowledgement) has
a sender at n1, and workers at n1 and n2, which get SIGTERM in turn and are replaced. Each tenth task is delayed. When
two fifths of the tasks are sent, n2 and n3 are killed for the time of the outage; senders and workers keep running.

A sender that gets an error sends the task again under a new name. The task of the failed call may run once, or not at
all. A task may run again only if its worker was killed with --kills. Celery by default may then lose the tasks that
had begun. The exit status is 1 after any other loss or repetition, a wrong or missing result, a dead letter, or a
worker that ends unasked or does not end. The folder with the logs is then kept.

A long run: --tasks 20000 --seconds 240 --outage-seconds 120 --limit-seconds 1800
"""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

from run_limits import parse_and_supervise

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

QUEUES = {
    "later": "tasks default",
    "celery_default": "celery_default queue celery",
    "celery_late": "celery_late queue celery",
}
SLOTS = 2
"""Tasks that a worker runs at a time."""
STOP_SECONDS = 60
"""Time limit for the end of a worker after SIGTERM."""
STALL_SECONDS = 120
"""The run ends if nothing was sent or carried out for this time, although a majority runs."""

NODE = """
import sys, geraft
from geraft.structures import Structures
id, members = sys.argv[1:]
with geraft.open(id, Structures, id=id, members=dict(one.split("=") for one in members.split(","))):
    sys.stdin.read()
"""
SITE = """
import itertools, os, sys, time
from concurrent.futures import ThreadPoolExecutor

WAY, LEASE_SECONDS = os.environ["WAY"], float(os.environ["LEASE_SECONDS"])

def note(suffix, *words):
    descriptor = os.open(f"{WAY}.{suffix}", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, (" ".join(words) + "\\n").encode())
    os.close(descriptor)

def carry_out(name, seconds):
    note("ran", name, os.environ["NAME"], time.strftime("%X"))
    time.sleep(seconds)
    return f"result of {name}"

if WAY == "later":
    from geraft_jobs.tasks import Tasks

    tasks = Tasks(lease_seconds=LEASE_SECONDS)
    work = tasks.task(name="work")(carry_out)
    send = lambda name, seconds, delay: work.later(name, seconds, delay_seconds=delay).id
    result_of = lambda id: work.run(id).get(0)
else:
    import geraft_jobs.celery
    from celery import Celery

    url, is_late = "geraft://" + os.environ["GERAFT_DIRECTORY"], WAY == "celery_late"
    app = Celery("site", broker=url, backend=url)
    app.conf.update(
        task_acks_late=is_late,
        task_reject_on_worker_lost=is_late,
        broker_connection_retry_on_startup=True,
        broker_transport_options={"name": WAY, "lease_seconds": LEASE_SECONDS},
        result_backend_transport_options={"name": WAY},
    )
    work = app.task(name="work")(carry_out)
    send = lambda name, seconds, delay: work.apply_async((name, seconds), countdown=delay or None).id
    result_of = lambda id: work.backend.get_task_meta(id)["result"]

def send_all(count, seconds, threads=4):
    def send_one(number):
        next_at = time.monotonic() + threads * seconds / count
        delay = 0 if number % 10 else 1 + number * 7919 % 997 / 997 * seconds / 3
        for attempt in itertools.count():
            name = f"{number}.{attempt}"
            try:
                note("sent", name, send(name, 0.5 if number % 50 == 1 else 0.002, delay))
                break
            except Exception as error:
                note("errors", name, type(error).__name__)
                time.sleep(1)
        time.sleep(max(next_at - time.monotonic(), 0))

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(send_one, range(count)))

def check_results():
    for name, id in map(str.split, open(f"{WAY}.sent")):
        try:
            found = result_of(id)
        except Exception as error:
            found = None if isinstance(error, TimeoutError) else error
        if found != f"result of {name}":
            note("missing" if found is None else "wrong", name, id, repr(found)[-200:])

if __name__ == "__main__":
    send_all(int(sys.argv[1]), float(sys.argv[2])) if sys.argv[1:] else check_results()
"""


def report(text: str) -> None:
    print(time.strftime("%X"), text, flush=True)


class Soak:
    """The processes of one run, and the faults that it has found."""

    def __init__(self, folder: Path, given: argparse.Namespace) -> None:
        self.folder = folder
        self.given = given
        self.addresses = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self.client = geraft.Client(list(self.addresses.values()), 60.0)
        self.queues = {way: Structures.over(self.client).queue(QUEUES[way]) for way in given.ways}
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.workers: dict[tuple[str, str], str] = {}
        """The name of the current worker, by way and node."""
        self.killed: set[str] = set()
        self.restarts = 0
        self.faults: list[str] = []
        (folder / "site_of_tasks.py").write_text(SITE)

    def start(self, name: str, *arguments: str, way: str = "", node: str = "n1") -> None:
        environment = {
            **os.environ,
            "NAME": name,
            "WAY": way,
            "LEASE_SECONDS": str(self.given.lease_seconds),
            "GERAFT_DIRECTORY": str(self.folder / node),
            "GERAFT_MEMBERS": "",  # no worker takes a node over
            "GERAFT_PLUGINS_OFF": "",  # `geraft worker` is a plugin's command
        }
        with (self.folder / f"{name}.log").open("ab") as log:
            self.running[name] = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def kill(self, name: str) -> None:
        with self.running.pop(name) as process:
            try:
                os.killpg(process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass

    def start_nodes(self, *ids: str) -> None:
        members = ",".join(f"{id}={address}" for id, address in self.addresses.items())
        for id in ids:
            self.start(id, "-c", NODE, id, members)
        for id in ids:
            wait_until(f"{id} has a leader", lambda: self.client.status(self.addresses[id]).leader_id, 120)  # noqa: B023

    def start_workers(self, node: str) -> None:
        for way in self.given.ways:
            name = self.workers[way, node] = f"{way}-{node}-{self.restarts}"
            command = f"-m celery -A site_of_tasks worker -c {SLOTS} -l WARNING -n {name}@%h"
            if way == "later":
                command = f"-m geraft worker site_of_tasks --threads {SLOTS}"
            self.start(name, *command.split(), way=way, node=node)

    def stop_workers(self, node: str, *, kill: bool = False) -> None:
        names = [self.workers.pop((way, node)) for way in self.given.ways]
        for name in names:
            if self.running[name].poll() is not None:
                self.faults.append(f"{name} ended unasked, with status {self.running[name].returncode}")
            elif kill:
                self.killed.add(name)
            else:
                self.running[name].terminate()
        for name in names:
            try:
                self.running[name].wait(0 if kill else STOP_SECONDS)
            except subprocess.TimeoutExpired:
                if not kill:
                    self.faults.append(f"{name} did not end within {STOP_SECONDS} s after SIGTERM")
            self.kill(name)

    def noted(self, way: str, suffix: str) -> list[list[str]]:
        path = self.folder / f"{way}.{suffix}"
        return [line.split() for line in path.read_text().splitlines()] if path.exists() else []

    def counts(self, suffix: str) -> list[int]:
        return [len(self.noted(way, suffix)) for way in self.given.ways]

    def restart_workers_until(self, is_reached: Callable[[], bool]) -> None:
        """Replace the workers of one node after the other, until the condition holds or nothing moves any more."""
        progress, moved_at = None, time.monotonic()
        while True:
            for _ in range(self.given.restart_seconds):
                if is_reached():
                    return
                time.sleep(1)
            if progress != (progress := (self.counts("sent"), self.counts("ran"))):
                moved_at = time.monotonic()
            elif time.monotonic() - moved_at > STALL_SECONDS:
                self.faults.append(f"nothing was sent or carried out for {STALL_SECONDS} s")
                return
            self.restarts += 1
            node = ("n1", "n2")[self.restarts % 2]
            kill = self.restarts % 3 == 2 and len(self.killed) < self.given.kills * len(self.given.ways)
            began = time.monotonic()
            self.stop_workers(node, kill=kill)
            how = "were killed" if kill else f"ended {time.monotonic() - began:.1f} s after SIGTERM"
            report(f"sent {progress[0]}, ran {progress[1]}; the workers at {node} {how}")
            self.start_workers(node)

    def run(self) -> None:
        given = self.given
        self.start_nodes("n1", "n2", "n3")
        self.start_workers("n1")
        self.start_workers("n2")
        for way in given.ways:
            self.start(f"{way}-sender", "site_of_tasks.py", str(given.tasks), str(given.seconds), way=way)
        self.restart_workers_until(lambda: max(self.counts("sent")) >= 0.4 * given.tasks)
        if given.outage_seconds:
            report(f"sent {self.counts('sent')}, ran {self.counts('ran')}; n2 and n3 are killed")
            self.kill("n2")
            self.kill("n3")
            time.sleep(given.outage_seconds)
            self.start_nodes("n2", "n3")
            report("the majority is back")
            # A restart would hide a worker that has lost its messages, or takes no more.
            before = {way: len(self.noted(way, "ran")) for way in given.ways}
            time.sleep(given.lease_seconds + given.restart_seconds)
            for (way, _), name in self.workers.items():
                if name not in {words[1] for words in self.noted(way, "ran")[before[way] :]}:
                    self.faults.append(f"{name} carried out nothing after the outage")
        self.restart_workers_until(
            lambda: (
                min(self.counts("sent")) == given.tasks
                and not any(itertools.chain(*(queue.sizes()[:3] for queue in self.queues.values())))
            )
        )
        self.stop_workers("n1")
        self.stop_workers("n2")
        report("reading the results")
        for way in given.ways:
            self.start(f"{way}-reader", "site_of_tasks.py", way=way)
        for way in given.ways:
            if self.running[f"{way}-reader"].wait(STALL_SECONDS + given.tasks / 20):
                self.faults.append(f"{way}-reader failed")
            self.judge(way)

    def judge(self, way: str) -> None:
        runs = defaultdict(list)
        for name, worker, at in self.noted(way, "ran"):
            runs[name].append((worker, at))
        sent = [name for name, _ in self.noted(way, "sent")]
        again = {name: found for name, found in runs.items() if len(found) > 1}
        lost = [name for name in sent if name not in runs]
        missing = [words[0] for words in self.noted(way, "missing") if words[0] in runs]
        excused = 0
        if way == "celery_default":
            # A kill may come between the acknowledgement of a task and its first line.
            begun = lost + [name for name in missing if runs[name][-1][0] in self.killed]
            if len(begun) <= SLOTS * len(self.killed) // len(self.given.ways):
                excused, lost, missing = len(begun), [], [name for name in missing if name not in begun]
        faults = {
            "lost": lost,
            "ran twice without a kill": [
                (name, found) for name, found in again.items() if not {one for one, _ in found[:-1]} <= self.killed
            ],
            "missing results": [(name, runs[name]) for name in missing],
            "wrong results": [" ".join(words) for words in self.noted(way, "wrong")],
            "dead letters": [repr(letter)[:200] for letter in self.queues[way].dead_letters()],
        }
        errors = self.noted(way, "errors")
        print(f"{way}: {len(sent)} sent, {len(errors)} calls raised {sorted({error for _, error in errors})}")
        print("  " + ", ".join(f"{what}: {len(found)}" for what, found in faults.items()))
        if self.killed:
            print(f"  after kills: {len(again) - len(faults['ran twice without a kill'])} ran again, {excused} lost")
        self.faults += [f"{way}, {what}, such as {found[:3]}" for what, found in faults.items() if found]


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--ways", nargs="+", choices=QUEUES, default=[*QUEUES], help="they run side by side")
    arguments.add_argument("--tasks", type=int, default=4000, help="of each way")
    arguments.add_argument("--seconds", type=float, default=60, help="least time of sending, without the outage")
    arguments.add_argument("--outage-seconds", type=float, default=45)
    arguments.add_argument("--lease-seconds", type=float, default=30)
    arguments.add_argument("--restart-seconds", type=int, default=15, help="pause between restarts of workers")
    arguments.add_argument("--kills", type=int, default=0, help="so many restarts use SIGKILL, at most each third")
    given = parse_and_supervise(arguments, keeps_failures=True)
    if min(given.tasks, given.seconds, given.lease_seconds, given.restart_seconds) <= 0:
        arguments.error("--tasks, --seconds, --lease-seconds and --restart-seconds must be greater than 0")
    if min(given.outage_seconds, given.kills) < 0:
        arguments.error("--outage-seconds and --kills must not be negative")
    given.ways = sorted(set(given.ways))

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # ends the other processes, which have their own groups
    soak = Soak(given.folder, given)
    report(f"{given.tasks} tasks for each of {given.ways}, logs in {soak.folder}")
    try:
        soak.run()
    finally:
        for name in [*soak.running]:
            soak.kill(name)
        soak.client.close()
        for fault in soak.faults:
            print("FAULT:", fault)
    report(
        f"{soak.restarts} restarts of the workers of each way, {len(soak.faults)} faults, load {os.getloadavg()[1]:.1f}"
    )
    if soak.faults:
        sys.exit(1)


if __name__ == "__main__":
    main()
