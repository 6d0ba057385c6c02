"""Structures stay linearizable while processes that share nodes by geraft.open are killed one after the other."""

from __future__ import annotations

import json
import queue
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from host_processes import end_program, start_program

import geraft
from geraft.client import Client
from geraft.errors import GeraftError
from geraft.structures import Structures
from geraft.testing import models
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.linearizability import Operation, assert_linearizable
from geraft.testing.models import Allowance, Counter, FencedLock, Hold, KeyValue, Release

pytestmark = pytest.mark.slow

IDS = ("n1", "n2", "n3")
MODELS = {
    "lock": FencedLock(),
    "dict": KeyValue(),
    "counter": Counter(),
    "set": KeyValue(),
    "limiter": Allowance(50),
}


def calls_in(said: Path) -> Iterator[tuple[str, Operation]]:
    """Return the calls of one process with their kinds, without those that certainly had no effect."""
    calls: dict[int, tuple[str, Operation]] = {}
    for line in said.read_text().splitlines(keepends=True):
        if not line.endswith("\n"):
            break  # the process was killed while it printed the line
        number, moment, *words = json.loads(line)
        if moment == "nothing":
            del calls[number]
        elif number not in calls:
            kind, input = words
            operation = Operation(client=f"{said.name} {kind}", called=moment, returned=None, input=meant(input))
            calls[number] = kind, operation
        else:
            kind, operation = calls[number]
            input, output = map(meant, words)
            calls[number] = kind, replace(operation, returned=moment, input=input, output=output)
    yield from calls.values()


def meant(words: str) -> Any:
    return eval(words, vars(models).copy())


def with_leases_that_end(calls: list[Operation]) -> list[Operation]:
    """Add the end of lost locks and of locks of killed holders, which is unknown: at any time after the lock was
    taken."""
    released = {call.input.owner: call for call in calls if isinstance(call.input, Release) and call.returned}
    holds = [call for call in calls if isinstance(call.input, Hold)]
    for hold in holds:
        if hold.returned is None or (hold.output and hold.input.owner not in released):
            release = Release(hold.input.lock, hold.input.owner)
            released[hold.input.owner] = replace(hold, returned=None, input=release)
    return holds + list(released.values())


@pytest.mark.parametrize(
    "kills",
    [
        pytest.param(3, id="a-few"),
        pytest.param(60, marks=[pytest.mark.long, pytest.mark.timeout(900)], id="many"),
    ],
)
def test_structures_stay_correct_while_owners_are_killed(tmp_path: Path, kills: int) -> None:
    members = dict(zip(IDS, free_addresses(3), strict=True))
    processes: list[Any] = []
    with ExitStack() as stack:
        client = stack.enter_context(Client(list(members.values()), timeout_seconds=60.0))

        def start(id: str) -> None:
            said = tmp_path / f"process{len(processes)}"
            said.touch()
            processes.append(start_program("structure_caller.py", tmp_path / id, id, json.dumps(members), said))
            stack.callback(end_program, processes[-1])

        def wait_until_all_call() -> None:
            living = [tmp_path / f"process{number}" for number, one in enumerate(processes) if one.poll() is None]
            before = {said: said.stat().st_size for said in living}
            wait_until("all of them call", lambda: all(one.stat().st_size > before[one] + 5000 for one in living), 60.0)

        for id in IDS * 2:
            start(id)
        for _ in range(kills):
            wait_until_all_call()
            leader = client.wait_for_leader(60.0)
            try:
                pid = client.status(members[leader]).process_id
            except GeraftError:
                continue  # a follower has named the leader that was killed last
            (owner,) = (one for one in processes if one.pid == pid)
            owner.kill()
            owner.wait(30)
            start(leader)
        wait_until_all_call()
        for process in processes:
            process.stdin.close()
        for process in processes:
            process.wait(60)

        opened = [geraft.open(tmp_path / id, Structures, id=id, members=members) for id in IDS]
        for one in opened:
            stack.callback(one.node.stop)
        store = opened[0].with_options(timeout_seconds=60.0)
        listed, left = list(store.list("list")), []
        with suppress(queue.Empty):
            while True:
                left.append(store.queue("queue").get(timeout=4.0))  # leases of the dead end within two seconds

    calls: dict[str, list[Operation]] = {}
    for said in tmp_path.glob("process*"):
        for kind, call in calls_in(said):
            calls.setdefault(kind, []).append(call)
    calls["lock"] = with_leases_that_end(calls["lock"])
    for kind, model in MODELS.items():
        assert sum(call.returned is not None for call in calls[kind]) > 50, kind
        assert_linearizable(calls[kind], model)

    def done(kind: str) -> list[str]:
        return [call.input for call in calls[kind] if call.returned is not None]

    assert len(set(listed)) == len(listed) and set(done("list")) <= set(listed)
    taken = done("take") + left
    assert len(set(taken)) == len(taken) > 50, "no message is acknowledged twice"
    assert set(done("put")) <= {call.input for call in calls["take"]} | set(left), "and none is lost"
