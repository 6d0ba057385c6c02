"""Large writes wait for each other; small ones do not wait for them. Few copies of them are in memory."""

from __future__ import annotations

import gc
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import gevent
import pytest
from runtime_parts import QUICK, Journal, TamedStorage, in_thread, lone_node, wait_until

from geraft import MakeSnapshot, RaftNode, SqliteStorage
from geraft.calls.requests import Call, CallKind
from geraft.config import MIB
from geraft.errors import ProposalDropped
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic

LARGE = [bytes([number]) * MIB for number in range(10)]


def test_small_writes_pass_large_ones_while_too_much_is_uncommitted() -> None:
    storage = TamedStorage()
    with lone_node(storage=storage) as node:
        node.apply(b"first")
        storage.write_gate.close()
        try:
            threads = []
            for number, command in enumerate(LARGE):
                threads.append(in_thread(lambda command=command: node.apply(command, 30)))  # type: ignore[misc]
                wait_until(lambda number=number: node.status().writes_waiting == number + 1)  # type: ignore[misc]
            threads.append(in_thread(lambda: node.apply(b"small", 30)))
            wait_until(lambda: node.status().writes_waiting == len(LARGE) + 1)
            without_a_turn = Call(CallKind.APPLY, bytes(MIB + 1), deadline=monotonic() + 0.1)
            node._runtime.put(without_a_turn)
            with pytest.raises(ProposalDropped, match="nothing was proposed"):
                without_a_turn.result(60, TimeoutError)
        finally:
            storage.write_gate.open()
        for thread, outcome in threads:
            thread.join(30)
            assert not isinstance(outcome[0], BaseException)
        commands = storage.commands()
    assert [command for command in commands if len(command) == MIB] == LARGE
    assert commands.index(b"small") < commands.index(LARGE[6])


class Lengths(Journal):
    """An app that keeps only the sizes of its commands."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes: list[int] = []

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        self.sizes.append(len(request))
        return b"", MakeSnapshot.NONE


@pytest.mark.slow
@pytest.mark.parametrize("caller_has_hub", [False, True])
def test_few_copies_of_a_large_command_are_in_memory_and_none_afterwards(tmp_path: Path, caller_has_hub: bool) -> None:
    size = 12 * MIB  # more than the log keeps in memory
    apps = [Lengths() for _ in range(3)]
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))

    def write(leader: RaftNode, command: bytes) -> None:
        leader.apply(command, 60)
        wait_until(lambda: all(app.sizes[-1:] == [len(command)] for app in apps))

    def is_released() -> bool:
        gc.collect()
        return tracemalloc.get_traced_memory()[0] < size

    def measure_peak_bytes(leader: RaftNode) -> int:
        if caller_has_hub:
            gevent.get_hub()
        write(leader, b"small")
        tracemalloc.start()
        try:
            write(leader, bytes(size))
            peak_bytes = tracemalloc.get_traced_memory()[1]
            wait_until(is_released)
        finally:
            tracemalloc.stop()
        return peak_bytes

    # A new thread makes the calls: whether the thread of the tests has a hub depends on earlier tests.
    with ExitStack() as stack, ThreadPoolExecutor(1) as caller:
        nodes = {
            id: stack.enter_context(RaftNode(app, SqliteStorage(tmp_path / id), id=id, bootstrap=members, config=QUICK))
            for id, app in zip(members, apps, strict=True)
        }
        peak_bytes = caller.submit(measure_peak_bytes, nodes[nodes["n1"].wait_for_leader(30.0)]).result()
    assert peak_bytes < 6.5 * size, f"{peak_bytes / size:.1f} copies in three nodes and their caller"
