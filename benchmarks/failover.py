"""The pause of writes when the leader's process is killed.

    python benchmarks/failover.py [--kills 50] [--leases]

Three nodes, each in its own process, write all the time, and so does a client without a node. The leader is killed and
started again, again and again. Prints the seconds until the first write was answered, for a node and for the client.
--leases: reads under leases during the test, so that followers have granted leases when the leader dies.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import tempfile
import time
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

from nodes import IDS, listen_to, open_node, start

import geraft
from geraft.errors import GeraftError
from geraft.testing.cluster import free_addresses, wait_until


def write_on(pipe: Connection, id: str, folder: str, members: dict[str, str], leases: bool) -> None:
    """Report when each write was answered, and the leader. id: of the node in this process; "" for a client without
    one."""
    writer = open_node(id, folder, members, role="own") if id else geraft.Client(list(members.values()))
    while True:
        try:
            writer.apply(b"x", 30.0)
            pipe.send(("wrote", time.monotonic()))
            if id and writer.wait_for_leader(5.0) == id:
                pipe.send(("leads", os.getpid()))
                if leases:
                    writer.read(b"", "lease")
        except GeraftError:
            continue
        time.sleep(0.005)


class Listener:
    """Reports of the processes. leader: id and process of the leader. killed_at: time of the last kill. wrote: the
    nodes that have written since."""

    def __init__(self) -> None:
        self.leader = ("", 0)
        self.killed_at = 0.0
        self.wrote: set[str] = set()
        self.answered: dict[str, float] = {}

    def listen_to(self, id: str, what: str, value: Any) -> None:
        if what == "leads":
            self.leader = id, value
        elif value > self.killed_at:
            self.wrote.add(id)
            self.answered.setdefault("a node" if id else "the client", value - self.killed_at)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--kills", type=int, default=50)
    arguments.add_argument("--leases", action="store_true")
    given = arguments.parse_args()
    members = dict(zip(IDS, free_addresses(len(IDS)), strict=True))
    took: dict[str, list[float]] = {"a node": [], "the client": []}
    with tempfile.TemporaryDirectory() as folder:
        listener = Listener()
        for id in (*IDS, ""):
            listen_to(start(write_on, id, folder, members, given.leases), partial(listener.listen_to, id))
        for _ in range(given.kills):
            wait_until("all take part", lambda: listener.leader[0] and listener.wrote >= set(IDS), 60.0)
            time.sleep(2.0)  # a new node may still respect a lease
            id, pid = listener.leader
            os.kill(pid, signal.SIGKILL)
            listener.killed_at = time.monotonic()
            listener.wrote.clear()
            listener.answered.clear()
            wait_until("both go on", lambda: len(listener.answered) == len(took), 60.0)
            for who, seconds in listener.answered.items():
                took[who].append(seconds)
            listener.leader = ("", 0)
            listen_to(start(write_on, id, folder, members, given.leases), partial(listener.listen_to, id))
    for who, times in took.items():
        times.sort()
        last = times[min(len(times) - 1, int(0.99 * len(times)))]
        print(
            f"first write of {who}: median {statistics.median(times):.3f} s, p90 {times[int(0.9 * len(times))]:.3f} s,"
            f" p99 {last:.3f} s, at most {times[-1]:.3f} s, of {given.kills} kills"
        )


if __name__ == "__main__":
    main()
