"""Feeds deliver everything while consumers, owners of nodes and leaders are killed."""

from __future__ import annotations

import json
import random
import sys
import time
from contextlib import ExitStack, suppress
from itertools import pairwise, takewhile
from pathlib import Path

import pytest
from host_processes import PrintingProgram

from geraft.client import Client
from geraft.errors import GeraftError, NothingHappened
from geraft.feeds import FeedItem
from geraft.objects import method_calls
from geraft.testing.cluster import free_addresses, wait_until

sys.path.insert(0, str(Path(__file__).parent / "programs"))

from opener import Tally

pytestmark = pytest.mark.slow  # six processes, some of which are killed

SECONDS = 60.0
AWAY_SECONDS_MAX = 10.0
SHORT_LOGS = ("compaction_log_bytes=10000", "trailing_entries=0", "feed_log_bytes_max=10000")
"""Compacts the log so soon that a node or consumer which was stopped for seconds needs a snapshot."""


def test_feed_delivers_every_command_while_processes_are_killed(tmp_path: Path) -> None:
    ids = ["n1", "n2", "n3"]
    members = dict(zip(ids, free_addresses(3), strict=True))
    feeders: list[PrintingProgram] = []
    with ExitStack() as stack, Client(list(members.values()), timeout_seconds=30.0) as client:

        def start(program: str, id: str, *more: str) -> PrintingProgram:
            return stack.enter_context(PrintingProgram(program, tmp_path / id, id, json.dumps(members), *more))

        writers = [start("opener.py", id, id) for id in ids]

        def owner() -> int:
            try:
                return client.status(members["n1"]).process_id
            except NothingHappened:
                return 0

        def feed_on() -> None:
            """Start another consumer and wait until it gets a new item."""
            feeders.append(
                stack.enter_context(PrintingProgram("feeder.py", tmp_path / "n1", "n1", json.dumps(members)))
            )
            known = set(fed())
            wait_until("the feed continues", lambda: set(fed()) - known, 90.0)

        def fed() -> list[str]:
            return [line for feeder in feeders for line in feeder.lines]

        feed_on()
        feeders[-1].kill()
        feed_on()
        # Kills the process that runs the node of the feed, which may be the consumer itself.
        killed = wait_until("a process runs the node", owner, 60.0)
        for each in [*feeders, *writers]:
            if each.process.pid == killed:
                each.kill()
        writers.append(start("opener.py", "n1", "later"))
        if feeders[-1].process.poll() is not None:
            feed_on()
        known = len(fed())
        wait_until("the feed continues after the kill of its node's process", lambda: len(fed()) > known, 90.0)
        leader = client.wait_for_leader(60.0)
        if leader != "n1":
            writers[ids.index(leader)].kill()
        known = len(fed())
        wait_until("the feed continues with another leader", lambda: len(fed()) > known, 90.0)
        acknowledged = {line for writer in writers for line in writer.lines if "-" in line and " " not in line}
        last = client.read_index()
        wait_until("it has come to the end", lambda: any(int(line.split()[0]) >= last for line in fed()), 90.0)

        with client.feed("judge") as feed:  # the others keep writing, so there is always a next item
            items = list(takewhile(lambda item: item.index <= last, feed))
        for feeder in feeders:
            feeder.end()
        for writer in writers:  # all at once, because a write of the last node would wait 30 s for a majority
            writer.ask_to_end()
    right = [
        f"{item.index} {call.arguments[0]}"
        for item in items
        if isinstance(item, FeedItem)
        for call in method_calls(item.command)
    ]
    given = {line for line in fed() if int(line.split()[0]) <= last}
    assert sorted(given, key=lambda line: int(line.split()[0])) == right, "the items are exactly the commands"
    assert acknowledged <= {line.split()[1] for line in fed()}
    assert len({line.split()[1] for line in right}) == len(right), "a repeated write comes once"
    for feeder in feeders:
        indexes = [int(line.split()[0]) for line in feeder.lines]
        assert all(before < after for before, after in pairwise(indexes)), "in order"


def check_consumer(lives: list[PrintingProgram], names: dict[int, str]) -> tuple[set[str], int]:
    """Check what a consumer has received over all restarts, and return how often it had to start over.

    names: of all commands, by index. They must arrive in order, and without gaps.
    """
    known: set[str] = set()
    checked, resets = iter(sorted(names.items())), 0
    due = next(checked, None)
    for life in lives:
        before = 0
        for line in life.lines:
            what, *rest = line.split()
            if what == "state":
                before = int(rest[0])
                known.update(rest[1:])
                resets += 1
                continue
            index = int(what)
            assert index > before, "out of order"
            before = index
            while due is not None and due[0] < index:
                assert due[1] in known, f"{index} comes, and {due} never did"
                due = next(checked, None)
            known.add(rest[0])
    return known, resets


@pytest.mark.long
@pytest.mark.real_limits
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_each_consumer_gets_everything_in_order_while_processes_are_killed(tmp_path: Path, seed: int) -> None:
    """Also while logs are compacted, nodes get snapshots and the leader changes."""
    rng = random.Random(seed)
    ids = ["n1", "n2", "n3"]
    members = dict(zip(ids, free_addresses(3), strict=True))
    lives: dict[tuple[str, str], list[PrintingProgram]] = {
        (program, id): [] for program in ("opener", "feeder") for id in ids
    }

    def fed_lines(*of: str) -> list[str]:
        return [line for id in of or ids for life in lives["feeder", id] for line in list(life.lines)]

    def start(program: str, id: str) -> None:
        before = lives[program, id]
        name = [f"{id}.{len(before)}"] if program == "opener" else []
        before.append(PrintingProgram(f"{program}.py", tmp_path / id, id, json.dumps(members), *name, *SHORT_LOGS))

    with ExitStack() as stack, Client(list(members.values()), timeout_seconds=60.0) as client:
        stack.callback(lambda: [life.end() for all_lives in lives.values() for life in all_lives[-1:]])
        for each in lives:
            start(*each)
        began = time.monotonic()

        def is_enough() -> bool:
            """On a slow machine it takes a while until a consumer needs a snapshot."""
            some_started_over = any(line.startswith("state") for line in fed_lines())
            return time.monotonic() > began + SECONDS * (1 if some_started_over else 5)

        while not is_enough():
            time.sleep(rng.uniform(1, 4))
            if rng.random() < 0.3:
                with suppress(GeraftError):
                    client.transfer_leadership(rng.choice(ids), timeout_seconds=5.0)
            id = rng.choice(ids)
            whole = [(program, id) for program in ("opener", "feeder")]  # all processes of one machine
            victims = whole if rng.random() < 0.4 else rng.sample(list(lives), rng.choice((1, 2)))
            for each in victims:
                lives[each][-1].kill()
            time.sleep(rng.choice((0.0, 1.0, AWAY_SECONDS_MAX)))
            for each in victims:
                start(*each)
        for id in ids:
            lives["opener", id][-1].end()
        written = set(Tally.over(client).with_options(timeout_seconds=60.0).names())

        for id in ids:
            wait_until(
                "it has come to the end",
                lambda id=id: written <= {name for line in fed_lines(id) for name in line.split()[1:]},
                90.0,
            )
    items = [line.split() for line in fed_lines()]
    given = {(int(index), name) for index, name, *_ in items if index != "state"}
    names = dict(given)
    assert len(names) == len(given), "all consumers get the same"
    resets = 0
    for id in ids:
        known, times = check_consumer(lives["feeder", id], names)
        assert known == written
        resets += times
    acknowledged = {
        line
        for id in ids
        for life in lives["opener", id]
        for line in life.lines
        if line != "opened" and " " not in line
    }
    assert acknowledged <= written and len(names) > 500 and resets, (len(names), resets)
