"""The leader's disk hangs for 5 s during writes: it stops leading, the others continue, and no write is lost."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from runtime_parts import (
    QUICK,
    Journal,
    TamedStorage,
    in_thread,
    wait_until,
    wait_until_log_is_idle,
    wait_until_stopped,
)

from geraft import FileStorage, RaftNode, RaftStorage, SqliteStorage
from geraft.errors import GeraftError, StorageFailed
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

STALL_SECONDS = 1.5
HANG_SECONDS = 5.0


def make_sqlite(directory: Path) -> RaftStorage:
    return SqliteStorage(directory / "n.db")


def make_file(directory: Path) -> RaftStorage:
    return FileStorage(directory / "log")


@pytest.mark.parametrize("make", [make_sqlite, make_file])
def test_leader_with_a_hanging_disk_stops_and_another_node_leads(
    tmp_path: Path, make: Callable[[Path], RaftStorage]
) -> None:
    ids = ["n1", "n2", "n3"]
    voters = dict(zip(ids, free_addresses(3), strict=True))
    stores = {id: TamedStorage(make(tmp_path / id)) for id in ids}
    nodes = {id: RaftNode(Journal(), stores[id], id=id, bootstrap=voters, config=QUICK) for id in ids}
    try:
        for node in nodes.values():
            node.start()
        leader = nodes["n1"].wait_for_leader(30)
        others = [id for id in ids if id != leader]
        acknowledged = [b"before"]
        nodes[leader].apply(b"before", 30)
        wait_until_log_is_idle(nodes[leader])
        nodes[leader].tune(storage_stall_seconds=STALL_SECONDS)  # not on the others: their disks may be slow

        hung_since = time.monotonic()
        stores[leader].write_gate.close()
        _, outcome = in_thread(lambda: nodes[leader].apply(b"meanwhile", 30))
        assert stores[leader].write_gate.held.wait(30)

        def another_leads() -> bool:
            try:
                return nodes[others[0]].status().leader_id in others
            except GeraftError:
                return False

        wait_until(another_leads)
        wait_until(lambda: outcome)
        if not isinstance(outcome[0], BaseException):
            acknowledged.append(b"meanwhile")  # the other two had made it durable
        for number in range(20):
            nodes[others[number % 2]].apply(b"after %d" % number, 30)
            acknowledged.append(b"after %d" % number)
        stopped = wait_until_stopped(lambda: nodes[leader].apply(b"late", 30))
        assert re.search(r"hung for \d+\.\d s", str(stopped)) and isinstance(stopped.cause, StorageFailed)

        time.sleep(max(0.0, HANG_SECONDS - (time.monotonic() - hung_since)))
        stores[leader].write_gate.open()  # completes the write that was hanging
        nodes[leader].stop()
        wait_until(lambda: not stores[leader].is_open)
        nodes[leader] = RaftNode(Journal(), stores[leader], id=leader, bootstrap=voters, config=QUICK).start()
        nodes[leader].apply(b"back", 30)
        acknowledged.append(b"back")
    finally:
        for store in stores.values():
            store.write_gate.open()
        for node in nodes.values():
            node.stop()
    logs = [stores[id].commands() for id in ids]
    longest = max(logs, key=len)
    assert all(log == longest[: len(log)] for log in logs)
    for command in acknowledged:
        assert sum(command in log for log in logs) >= 2, command
