"""The slowest write beside a snapshot, on three nodes with a steady writer.

    python benchmarks/snapshot_pauses.py [--apps structures kv object] [--items 10000 300000]

The writer runs in the leader's process. Each round has a snapshot of the leader, and an equally long time without one;
the table has the median of the rounds' slowest writes. Then a follower that has missed entries installs a snapshot.
"peak" is the leader's peak memory during the snapshots, in relation to its memory before; both without the memory of an
empty node. Needs Linux, for the peak memory.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from growth import AT_A_TIME, forget_peak_memory, memory, seconds_of, writing
from nodes import IDS, lead, start
from run_limits import parse_and_supervise

import geraft
from geraft.kv import KeyValueApp, put
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

ROUNDS = 5
LIMIT_SECONDS = 600
PHASE_SECONDS_LEAST = 1.0
CONFIG = geraft.Config(compaction_log_bytes=0, trailing_entries=0)
"""Snapshots are made only on request, and the log is cut as far as possible."""


class Values(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}

    @geraft.command
    def update(self, values: dict[str, bytes]) -> None:
        self.values.update(values)


class App(NamedTuple):
    """update: writes keys and values through the result of geraft.open."""

    kind: Any
    update: Callable[[Any, dict[str, bytes]], object]


APPS = {
    "structures": App(Structures, lambda store, values: store.dict("values").update(values)),
    "kv": App(KeyValueApp, lambda node, values: node.apply_many([put(*pair) for pair in values.items()], 60)),
    "object": App(Values, lambda values_object, values: values_object.update(values)),
}


def open_app(name: str, id: str, folder: str, members: dict[str, str]) -> Any:
    return geraft.open(os.path.join(folder, id), APPS[name].kind, id=id, members=members, config=CONFIG)


def follow(pipe: Connection, name: str, id: str, folder: str, members: dict[str, str]) -> None:
    """Run a node until a message arrives. Reports each installed snapshot, and the end."""
    geraft.signals.snapshot_installed.connect(lambda *_, **__: pipe.send("installed"), weak=False)
    with open_app(name, id, folder, members):
        pipe.recv()
    pipe.send("stopped")


def wait_for(pipe: Connection, message: str) -> None:
    while pipe.poll(LIMIT_SECONDS):
        if pipe.recv() == message:
            return
    raise TimeoutError(f"a follower has not {message} within {LIMIT_SECONDS} s")


def stop(pipe: Connection) -> None:
    pipe.send("stop")
    wait_for(pipe, "stopped")


def measure(pipe: Connection, name: str, items: int, folder: str, members: dict[str, str]) -> None:
    """Run the leader and the writer. Sends "stop" and "start" for the last follower, then the row of the table."""
    with open_app(name, IDS[0], folder, members) as opened:
        node, update = getattr(opened, "node", opened), APPS[name].update
        lead(node)

        def slowest_ms(run: Callable[[], object]) -> tuple[float, float]:
            """Return the slowest write beside the function, and the seconds that the function took."""
            with writing(lambda number: update(opened, {"beside": b"%d" % number})) as took:
                seconds = seconds_of(run)
                time.sleep(max(PHASE_SECONDS_LEAST - seconds, 0.1))
            return 1000 * max(took), seconds

        def ask(message: str) -> None:
            pipe.send(message)
            pipe.recv()

        empty_bytes = memory("VmRSS")
        for first in range(0, items, AT_A_TIME):
            numbers = range(first, min(first + AT_A_TIME, items))
            update(opened, {f"key {number * 7919 % items}": b"%0100d" % number for number in numbers})
        slowest_ms(lambda: time.sleep(5))  # until the followers have applied everything
        state_bytes = memory("VmRSS") - empty_bytes
        forget_peak_memory()
        without, beside, snapshot_seconds = [], [], []
        for _ in range(ROUNDS):
            milliseconds, seconds = slowest_ms(lambda: node.take_snapshot(LIMIT_SECONDS))
            beside.append(milliseconds)
            snapshot_seconds.append(seconds)
            without.append(slowest_ms(lambda: time.sleep(snapshot_seconds[-1]))[0])
        peak = (memory("VmHWM") - empty_bytes) / state_bytes
        ask("stop")
        for _ in range(2):  # the log is cut up to the last snapshot but one
            slowest_ms(lambda: time.sleep(0.1))
            node.take_snapshot(LIMIT_SECONDS)
        installing, _ = slowest_ms(lambda: ask("start"))
        pipe.send([*map(statistics.median, (without, beside)), installing, statistics.median(snapshot_seconds), peak])


def row(name: str, items: int) -> list[float]:
    members = dict(zip(IDS, free_addresses(3), strict=True))
    with tempfile.TemporaryDirectory() as folder:
        second, third = (start(follow, name, id, folder, members) for id in IDS[1:])
        leader = start(measure, name, items, folder, members)
        while isinstance(message := leader.recv(), str):
            if message == "stop":
                stop(third)
            else:
                third = start(follow, name, IDS[2], folder, members)
                wait_for(third, "installed")
            leader.send("done")
        stop(second)
        stop(third)
        return message


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--apps", nargs="+", choices=APPS, default=list(APPS))
    arguments.add_argument("--items", nargs="+", type=int, default=[10_000, 300_000])
    given = parse_and_supervise(arguments, megabytes=lambda given: 500 + max(given.items) / 400)
    titles = ("without, ms", "beside, ms", "install, ms", "snapshot, s", "peak")
    print(f"{'app':12}{'items':>10}" + "".join(f"{title:>14}" for title in titles), flush=True)
    for name in given.apps:
        for items in given.items:
            print(f"{name:12}{items:10,}" + "".join(f"{value:14.2f}" for value in row(name, items)), flush=True)


if __name__ == "__main__":
    main()
