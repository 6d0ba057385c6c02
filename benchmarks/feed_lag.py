"""The lag of a feed behind the writes, and its cost: the time from a write until a consumer has the command.

    python benchmarks/feed_lag.py [--rate 20000] [--callers 40] [--commands 50] [--nodes 3] [--through node]

Three nodes on SQLite, each in its own process. With --nodes 1 the leader has the machine to itself, as if each node had
one, but has no work with followers. The callers are greenlets of the leader's process; each sends several commands at a
time with apply_many. The consumer is a thread of that process, or with --through client a process without a node. Each
command carries the time of its call, by a clock that all processes share.

Turns without and with a feed alternate. Prints the rate, the time from each call until the write was answered and until
the consumer had the command, and the CPU time of leader and followers for each command; at the end the medians of the
ratios. On a machine that is too slow, the rate is lower than requested.
"""

from __future__ import annotations

import argparse
import statistics
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import NamedTuple

import gevent
from nodes import IDS, end_all, lead, open_node, start
from run_limits import parse_and_supervise

import geraft
from geraft.feeds import Feed, FeedItem
from geraft.testing.cluster import free_addresses

FILL = b"v" * 100


class Turn(NamedTuple):
    """rate: writes per second. answered_ms, fed_ms: of each command. leader_us, followers_us: CPU time for each."""

    rate: float
    answered_ms: list[float]
    leader_us: float
    followers_us: float
    fed_ms: list[float]


def follow(pipe: Connection, id: str, folder: str, members: dict[str, str]) -> None:
    """Run a node, and report its CPU time on request."""
    with open_node(id, folder, members):
        pipe.send(0.0)
        while pipe.recv():
            pipe.send(time.process_time())


def consume(feed: Feed) -> list[float]:
    """Return the milliseconds until the consumer had each command."""
    lags: list[float] = []
    for batch in feed.batches():
        now = time.monotonic()
        lags += [(now - float(item.command[:20])) * 1000 for item in batch if isinstance(item, FeedItem)]
    return lags


def consume_outside(pipe: Connection, members: dict[str, str]) -> None:
    with geraft.Client(list(members.values()), read_from="any") as client:
        while (new_after := pipe.recv()) is not None:
            with client.feed("bench", after=new_after, timeout_seconds=2.0) as feed:
                pipe.send(consume(feed))


def write(node: geraft.OpenedNode, callers: int, commands: int, rate: float, seconds: float) -> list[float]:
    """Return the milliseconds until each command was answered."""
    latencies: list[float] = []
    started = time.monotonic()
    pause = callers * commands / rate

    def call_on(number: int) -> None:
        due = started + pause * number / callers
        while due < started + seconds:
            gevent.sleep(max(due - time.monotonic(), 0))
            called = time.monotonic()
            answers = node.apply_many([b"%020.6f" % called + FILL] * commands, 30.0)
            assert answers == [b""] * commands
            latencies.extend([(time.monotonic() - called) * 1000] * commands)
            due = max(due + pause, called)  # calls that could not be made in time are skipped

    gevent.joinall([gevent.spawn(call_on, number) for number in range(callers)], raise_error=True)
    return latencies


def measure(run: Callable[[], list[float]], followers: list[Connection]) -> Turn:
    def spent() -> float:
        for pipe in followers:
            pipe.send("CPU time")
        return float(sum(pipe.recv() for pipe in followers))

    others, own, began = spent(), time.process_time(), time.monotonic()
    latencies = run()
    seconds, count = time.monotonic() - began, len(latencies)
    own_us = (time.process_time() - own) / count * 1e6
    return Turn(count / seconds, latencies, own_us, (spent() - others) / count * 1e6, [])


def shown(milliseconds: list[float]) -> str:
    cuts = statistics.quantiles(milliseconds, n=100)
    return f"p50 {cuts[49]:.1f}, p99 {cuts[98]:.1f}, most {max(milliseconds):.1f} ms"


def print_turn(name: str, turn: Turn) -> None:
    fed = f"; fed: {shown(turn.fed_ms)}" if turn.fed_ms else ""
    cpu = f"leader {turn.leader_us:.0f} us, followers {turn.followers_us:.0f} us"
    print(f"{name:14}{turn.rate:7.0f} writes/s, {cpu}; answered: {shown(turn.answered_ms)}{fed}", flush=True)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rate", type=float, default=20_000)
    arguments.add_argument("--seconds", type=float, default=5.0)
    arguments.add_argument("--callers", type=int, default=40)
    arguments.add_argument("--commands", type=int, default=50, help="that a caller hands in at a time")
    arguments.add_argument("--nodes", type=int, choices=(1, 3), default=3)
    arguments.add_argument("--turns", type=int, default=3)
    arguments.add_argument("--through", choices=("node", "client"), default="node")
    given = parse_and_supervise(arguments)
    ids = IDS[: given.nodes]
    members = dict(zip(ids, free_addresses(len(ids)), strict=True))
    folder = str(given.folder)
    followers = [start(follow, id, folder, members) for id in ids[1:]]
    node = open_node(IDS[0], folder, members)
    for pipe in followers:
        pipe.recv()
    lead(node)
    outside = start(consume_outside, members)

    def run() -> list[float]:
        return write(node, given.callers, given.commands, given.rate, given.seconds)

    def run_fed() -> Turn:
        after = node.read_index()
        if given.through == "client":
            outside.send(after)
            return measure(run, followers)._replace(fed_ms=outside.recv())
        lags: list[float] = []
        feed = node.feed("bench", after=after, timeout_seconds=2.0)
        consumer = threading.Thread(target=lambda: lags.extend(consume(feed)))
        consumer.start()
        turn = measure(run, followers)
        consumer.join()
        return turn._replace(fed_ms=lags)

    turns: list[tuple[Turn, Turn]] = []
    for _ in range(given.turns):
        lead(node)
        term = node.status().term
        without, fed = measure(run, followers), run_fed()
        assert len(fed.fed_ms) >= len(fed.answered_ms), "the feed lacks commands"
        if node.status().term != term:
            print("left out: another node led for a while, as this machine has too much to do")
            continue
        turns.append((without, fed))
        for name, turn in zip(("without a feed", "with a feed"), turns[-1], strict=True):
            print_turn(name, turn)

    def ratio(of: Callable[[Turn, Turn], float]) -> str:
        return f"{statistics.median(of(*pair) for pair in turns):.2f}"

    if not turns:
        raise SystemExit("no turn counts: try again when the machine has less to do")
    cpu = ratio(lambda without, fed: (fed.leader_us + fed.followers_us) / (without.leader_us + without.followers_us))
    lag = ratio(lambda _, fed: statistics.median(fed.fed_ms) / statistics.median(fed.answered_ms))
    print(f"with a feed all took {cpu} of the CPU time; a command came to it in {lag} of the time of its answer")
    outside.send(None)
    node.stop()
    end_all(followers)


if __name__ == "__main__":
    main()
