"""The pause of writes when the process that runs a node is killed, and an attached process takes over.

    python benchmarks/takeover.py [--kills 20] [--alone]

Four processes open the directory of n1 and write. The one that runs the node is killed, and another one started, again
and again. Two more nodes run beside it, unless --alone is given. Prints the seconds until another process ran the node,
and until the first write was answered that had begun after the kill.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import threading
import time
from multiprocessing.connection import Connection

from nodes import IDS, listen_to, open_node, start
from run_limits import parse_and_supervise

from geraft.testing.cluster import free_addresses, wait_until

PROCESSES = 4


def write_on(pipe: Connection, id: str, folder: str, members: dict[str, str]) -> None:
    """Report when this process begins to run the node, and the start and end of each write."""
    node = open_node(id, folder, members)

    def report() -> None:
        while not node.running:
            time.sleep(0.002)
        pipe.send(("runs", os.getpid(), time.monotonic()))

    threading.Thread(target=report, daemon=True).start()
    with node.session() as session:
        while True:
            began = time.monotonic()
            session.apply(b"key=value", 60.0)
            pipe.send(("wrote", began, time.monotonic()))
            time.sleep(0.01)


class Listener:
    """Reports of the processes. runs: the process that runs the node, and since when. answered: when the first write
    was answered that began after `since`."""

    def __init__(self) -> None:
        self.runs = (0, 0.0)
        self.since = 0.0
        self.answered = 0.0

    def listen_to(self, what: str, first: float, second: float) -> None:
        if what == "runs":
            self.runs = int(first), second
        elif first > self.since and not self.answered:
            self.answered = second


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--kills", type=int, default=20)
    arguments.add_argument("--alone", action="store_true")
    given = parse_and_supervise(arguments)
    ids = IDS[:1] if given.alone else IDS
    members = dict(zip(ids, free_addresses(len(ids)), strict=True))
    ran, wrote = [], []
    folder = str(given.folder)
    listener, others = Listener(), Listener()
    for id in ids[1:]:
        listen_to(start(write_on, id, folder, members), others.listen_to)
    for _ in range(PROCESSES):
        listen_to(start(write_on, ids[0], folder, members), listener.listen_to)
    for _ in range(given.kills):
        wait_until("a process runs the node", lambda: listener.runs[0], 60.0)
        time.sleep(2.0)  # until the new process has opened the directory
        pid, _ = listener.runs
        listener.runs, listener.answered, listener.since = (0, 0.0), 0.0, time.monotonic()
        os.kill(pid, signal.SIGKILL)
        wait_until("another process takes over", lambda: listener.runs[0] and listener.answered, 60.0)
        ran.append(listener.runs[1] - listener.since)
        wrote.append(listener.answered - listener.since)
        listen_to(start(write_on, ids[0], folder, members), listener.listen_to)
    for what, seconds in (("another process ran the node", ran), ("the next write was answered", wrote)):
        print(f"{what} after {statistics.median(seconds):.2f} s, {max(seconds):.2f} s at most, of {given.kills} kills")


if __name__ == "__main__":
    main()
