"""Where the time of one write goes: CPU time and context switches of each thread of three nodes and a worker.

    python benchmarks/write_account.py [--writes 3000] [--callers 1] [--gevent]

Three processes run a node each. A fourth is attached to a follower and calls Django's cache.set. All figures are per
write, and come from /proc, so this needs Linux. A thread sleeps when it waits for a socket, a queue, the disk or the
GIL; it is preempted when another thread gets its core.
"""

from __future__ import annotations

import argparse
import json
import os
import select
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

from run_limits import parse_and_supervise

IDS = ("n1", "n2", "n3")
VALUE = {"user": 7, "text": "x" * 200}
Usage = dict[str, list[float]]
"""For each thread's name: microseconds of CPU time, sleeps and preemptions."""


def usage() -> Usage:
    """Return the CPU time and context switches of this process's threads so far."""
    from geraft.threads.native import _own_threads

    names = dict(_own_threads.values())
    found: Usage = defaultdict(lambda: [0.0] * 3)
    for task in Path("/proc/self/task").iterdir():
        try:
            status = dict(line.split(":", 1) for line in (task / "status").read_text().splitlines())
            cpu_us = int((task / "schedstat").read_text().split()[0]) / 1000
        except OSError:
            continue  # the thread has ended
        used = cpu_us, int(status["voluntary_ctxt_switches"]), int(status["nonvoluntary_ctxt_switches"])
        name = names.get(int(task.name), "threads of the program").removeprefix("geraft ")
        found[name] = [sum(pair) for pair in zip(found[name], used, strict=True)]
    return found


def serve(directory: str, members: str, callers: int) -> None:
    """Open the directory. For each number on stdin, make that many writes, then print usage and median duration."""
    from concurrent.futures import ThreadPoolExecutor

    import django
    from django.conf import settings

    settings.configure(
        SECRET_KEY="k" * 50,
        CACHES={"default": {"BACKEND": "geraft_django.cache.GeraftCache"}},
        INSTALLED_APPS=["geraft_django"],
        GERAFT={"DIRECTORY": directory, "MEMBERS": json.loads(members), "OPEN_TIMEOUT_SECONDS": 30},
    )
    django.setup()
    from django.core.cache import cache
    from geraft_django import store

    def write(count: int) -> list[float]:
        durations = []
        for _ in range(count):
            began = time.perf_counter()
            cache.set("k", VALUE)
            durations.append(time.perf_counter() - began)
        return durations

    print(store().node.wait_for_leader(30.0), flush=True)
    threads = ThreadPoolExecutor(callers)
    while select.select([sys.stdin], [], []) and (line := sys.stdin.readline()):  # readline would block gevent's hub
        durations = [one for some in threads.map(write, [int(line) // callers] * callers) for one in some]
        print(json.dumps([usage(), statistics.median(durations or [0.0])]), flush=True)
    os._exit(0)


def ask(process: subprocess.Popen[str], writes: int | None) -> str:
    """Have the process write, and return its next line."""
    assert process.stdin is not None and process.stdout is not None
    if writes is not None:
        print(writes, file=process.stdin, flush=True)
    return process.stdout.readline().strip()


def account(processes: dict[str, subprocess.Popen[str]], writes: int) -> None:
    ask(processes["worker"], writes // 10)  # opens the session, and warms up
    before = {name: json.loads(ask(process, 0))[0] for name, process in processes.items()}
    began = time.perf_counter()
    median_seconds = json.loads(ask(processes["worker"], writes))[1]
    seconds = time.perf_counter() - began
    after = {name: json.loads(ask(process, 0))[0] for name, process in processes.items()}
    print(f"{'':44}{'CPU, us':>9}{'sleeps':>9}{'preempted':>11}")
    total = [0.0] * 3
    for name, threads in after.items():
        for thread, used in threads.items():
            each = [(new - old) / writes for new, old in zip(used, before[name].get(thread, [0] * 3), strict=True)]
            total = [sum(pair) for pair in zip(total, each, strict=True)]
            if each[0] >= 3:
                print(f"{name:20}{thread:24}{each[0]:9.0f}{each[1]:9.2f}{each[2]:11.2f}")
    print(f"{'all':44}{total[0]:9.0f}{total[1]:9.2f}{total[2]:11.2f}")
    print(f"median {median_seconds * 1000:.2f} ms, {writes / seconds:.0f} writes/s, load {os.getloadavg()[0]:.1f}")


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--writes", type=int, default=3000)
    arguments.add_argument("--callers", type=int, default=1)
    arguments.add_argument("--gevent", action="store_true", help="patch all four processes")
    arguments.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    given = parse_and_supervise(arguments)
    if given.serve:
        if given.gevent:
            from gevent import monkey

            monkey.patch_all()
        serve(*given.serve, given.callers)
    from geraft.testing.cluster import free_addresses

    members = json.dumps(dict(zip(IDS, free_addresses(3), strict=True)))

    def start(id: str) -> subprocess.Popen[str]:
        command = [sys.executable, *sys.argv, "--serve", f"{given.folder}/{id}", members]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    nodes = {id: start(id) for id in IDS}
    leader_id = [ask(node, None) for node in nodes.values()][-1]
    near_id, other_id = (id for id in IDS if id != leader_id)
    worker = start(near_id)
    ask(worker, None)
    named = {"leader": nodes[leader_id], "its follower": nodes[near_id], "other follower": nodes[other_id]}
    account({"worker": worker, **named}, given.writes)


if __name__ == "__main__":
    main()
