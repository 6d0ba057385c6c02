"""A job shared by many processes of three hosts while owners are killed: each slot runs once, or is reported as
missed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import IO

import pytest

import geraft
from geraft.client import Client
from geraft.errors import GeraftError
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = Path(__file__).parent / "programs" / "job_worker.py"
IDS = ("n1", "n2", "n3")


@pytest.mark.parametrize(
    ("processes", "slots", "until_killed"),
    [
        pytest.param(1, 40, 15, id="a-few"),
        pytest.param(4, 1000, 100, marks=pytest.mark.long, id="a-thousand"),
    ],
)
def test_each_slot_of_a_job_runs_once_or_is_reported_as_missed(
    tmp_path: Path, processes: int, slots: int, until_killed: int
) -> None:
    members = dict(zip(IDS, free_addresses(3), strict=True))
    workers: list[subprocess.Popen[str]] = []
    with ExitStack() as stack:

        def start(id: str) -> None:
            output: IO[str] = stack.enter_context((tmp_path / f"output{len(workers)}").open("w"))
            workers.append(
                subprocess.Popen(
                    [sys.executable, str(PROGRAM), str(tmp_path / id), id, json.dumps(members)],
                    env={**os.environ, "PYTHONPATH": str(ROOT)},
                    stdin=subprocess.PIPE,
                    stdout=output,
                    text=True,
                )
            )
            stack.callback(workers[-1].kill)

        def lines_with(word: str) -> list[list[str]]:
            lines = [line.split() for one in tmp_path.glob("output*") for line in one.read_text().splitlines()]
            return [line[1:] for line in lines if line[0] == word]

        for id in IDS * processes:
            start(id)
        client = stack.enter_context(Client(list(members.values()), timeout_seconds=30.0))
        wait_until("all run", lambda: len(lines_with("opened")) == len(workers), 120.0)
        kills = 0
        while (ran_so_far := len(lines_with("slot"))) < slots:
            time.sleep(0.1)
            if ran_so_far < until_killed * (kills + 1):
                continue
            info = client.cluster_info()
            try:
                owner = client.status(members[info.leader_id]).process_id
            except GeraftError, KeyError:
                continue  # it has just died
            for worker in [worker for worker in workers if worker.pid == owner and worker.poll() is None]:
                worker.kill()
                worker.wait(20)  # or it would count among the living at the end
                start(info.leader_id)
                kills += 1
        living = [worker for worker in workers if worker.poll() is None]
        for worker in living:
            assert worker.stdin is not None
            worker.stdin.write("stop\n")
            worker.stdin.flush()
        wait_until("no process takes further slots", lambda: len(lines_with("stopped")) == len(living), 60.0)
        for worker in living:
            assert worker.stdin is not None
            worker.stdin.close()
        for worker in living:
            worker.wait(60)
        assert kills
        ran = [float(slot) for slot, _ in lines_with("slot")]
        assert len(ran) == len(set(ran)), "a slot ran twice"
        tokens = [int(token) for _, token in sorted(lines_with("slot"))]
        assert tokens == sorted(tokens)
        held = sorted((float(since), float(until)) for since, until in lines_with("held"))
        assert all(before[1] <= after[0] for before, after in pairwise(held)), (
            "two processes had the lock at the same time"
        )
        assert len(held) > slots / 2
        # All processes have ended: read their logs.
        opened = [geraft.open(tmp_path / id, Structures, id=id, members=members) for id in IDS]
        for one in opened:
            stack.callback(one.node.stop)
        _, running, unfinished = opened[0].with_options(timeout_seconds=30.0).once_slots("job")
    reported = {round(slot, 2) for slot in (*running, *unfinished)}
    steps = round((max(ran) - min(ran)) / 0.05)
    assert {round(min(ran) + 0.05 * step, 2) for step in range(steps + 1)} <= set(ran) | reported
