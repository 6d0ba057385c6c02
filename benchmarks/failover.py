"""The pause of writes when the leader's process is killed, or its machine is lost.

    python benchmarks/failover.py [--kills 50] [--lost-machine] [--leases] [--follower]

Three nodes, each in its own process, write all the time, and so does a client without a node. The leader is killed and
started again, again and again. Prints the seconds until writes were answered again, for a node and for the client.

--lost-machine: the leader gets SIGSTOP, so it closes no connection and only stops answering. It is killed after the
writes have continued. Unlike a lost machine, its kernel still accepts connections and acknowledges bytes.
--leases: each node makes a lease read after each write, so that all nodes hold read leases.
--follower: a follower is killed in place of the leader. The pause is the longest within two seconds of the kill. Take
the highest figure: a follower that dies again and again gets no lease for a growing time, and then holds no write up.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import time
from functools import partial
from itertools import pairwise
from multiprocessing.connection import Connection

from nodes import IDS, listen_to, open_node, start
from run_limits import parse_and_supervise

import geraft
from geraft.errors import GeraftError
from geraft.testing.cluster import free_addresses, wait_until

WRITERS = (*IDS, "")
CALM_SECONDS = 2.0
"""Time of steady writes before each fault. A new node may still respect a lease."""


def write_on(pipe: Connection, id: str, folder: str, members: dict[str, str], leases: bool) -> None:
    """Report when each write was answered, and the leader. id: of the node in this process; "" for a client without
    one."""
    writer = open_node(id, folder, members, role="own") if id else geraft.Client(list(members.values()))
    while True:
        try:
            writer.apply(b"x", 30.0)
            answered_at = time.monotonic()
            pipe.send(("wrote", answered_at, os.getpid()))
            if id and writer.wait_for_leader(5.0) == id:
                pipe.send(("leads", answered_at, os.getpid()))
            if id and leases:
                writer.read(b"", "lease")
        except GeraftError:
            continue
        time.sleep(0.005)


class Listener:
    """Reports of the processes. A writer has the id of its node, and the client has ""."""

    def __init__(self) -> None:
        self.leaders: dict[str, tuple[int, float]] = {}
        """For each node that has led since the last clear(): its process, and when it first reported that."""
        self.answers: dict[str, list[float]] = {}
        """The times of each writer's answers since the last clear()."""
        self.pids: dict[str, int] = {}

    def clear(self) -> None:
        self.leaders, self.answers = {}, {}

    def listen_to(self, id: str, what: str, at: float, pid: int) -> None:
        self.pids[id] = pid
        if what == "leads":
            self.leaders.setdefault(id, (pid, at))
        else:
            self.answers.setdefault(id, []).append(at)

    def settled_leader(self) -> tuple[str, int] | None:
        """Return the id and process of the leader, if all nodes write and only one has led for CALM_SECONDS."""
        self.clear()
        time.sleep(CALM_SECONDS)
        leaders = [(id, pid) for id, (pid, _) in self.leaders.copy().items()]
        return leaders[0] if len(leaders) == 1 and len(self.answers) == len(WRITERS) else None

    def pauses(self, old_leader: str, since: float) -> dict[str, float] | None:
        """Return the pause of each other writer; None until all of them have written under a new leader."""
        elected = [at for id, (_, at) in self.leaders.copy().items() if id != old_leader and at > since]
        answers = {id: self.answers.get(id) or [since] for id in WRITERS if id != old_leader}
        if not elected or any(times[-1] < min(elected) for times in answers.values()):
            return None
        return {id: end_of_pause(times, since, min(elected)) - since for id, times in answers.items()}

    def longest_pauses(self, killed: str, since: float) -> dict[str, float] | None:
        """Return the longest pause of each other writer; None until all of them have written for CALM_SECONDS."""
        answers = {id: self.answers[id].copy() for id in WRITERS if id != killed}
        if any(times[-1] < since + CALM_SECONDS for times in answers.values()):
            return None
        gaps = {id: [end - start for start, end in pairwise(times) if end > since] for id, times in answers.items()}
        return {id: max(lengths) for id, lengths in gaps.items()}


def end_of_pause(answers: list[float], since: float, elected_at: float) -> float:
    """Return the time of the answer that ends the longest gap between `since` and the election.

    The first answer after the signal would not do, because the old leader may have sent it.
    """
    times = [since, *(at for at in answers if at > since)]
    return max((later - earlier, later) for earlier, later in pairwise(times) if earlier < elected_at)[1]


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--kills", type=int, default=50)
    arguments.add_argument("--lost-machine", action="store_true", help="stop the leader with SIGSTOP")
    arguments.add_argument("--leases", action="store_true")
    arguments.add_argument("--follower", action="store_true", help="kill a follower")
    given = parse_and_supervise(arguments)
    if given.kills < 1:
        arguments.error("--kills must be at least 1")
    members = dict(zip(IDS, free_addresses(len(IDS)), strict=True))
    took: dict[str, list[float]] = {"a node": [], "the client": []}
    folder = str(given.folder)
    listener = Listener()
    for id in WRITERS:
        listen_to(start(write_on, id, folder, members, given.leases), partial(listener.listen_to, id))
    for _ in range(given.kills):
        wait_until("all take part", lambda: len(listener.answers) == len(WRITERS), 60.0)
        id, pid = wait_until("one node leads", listener.settled_leader, 60.0)
        if given.follower:
            id = next(other for other in IDS if other != id)
            pid = listener.pids[id]
        find_pauses = listener.longest_pauses if given.follower else listener.pauses
        since = time.monotonic()
        os.kill(pid, signal.SIGSTOP if given.lost_machine else signal.SIGKILL)
        pauses = wait_until("the others go on", partial(find_pauses, id, since), 60.0)
        if given.lost_machine:
            os.kill(pid, signal.SIGKILL)
        took["the client"].append(pauses.pop(""))
        took["a node"].append(min(pauses.values()))
        listener.clear()
        listen_to(start(write_on, id, folder, members, given.leases), partial(listener.listen_to, id))
    faults = f"{given.kills} {'lost machines' if given.lost_machine else 'kills'}"
    for who, times in took.items():
        times.sort()
        last = times[min(len(times) - 1, int(0.99 * len(times)))]
        print(
            f"first write of {who}: median {statistics.median(times):.3f} s, p90 {times[int(0.9 * len(times))]:.3f} s,"
            f" p99 {last:.3f} s, at most {times[-1]:.3f} s, of {faults}"
        )


if __name__ == "__main__":
    main()
