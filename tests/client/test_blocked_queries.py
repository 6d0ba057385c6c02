"""A read that waits behind another query moves to another member."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event

import pytest

import geraft
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

started, may_end = Event(), Event()


class Reports(geraft.ReplicatedObject):
    @geraft.query
    def slow(self) -> None:
        started.set()
        may_end.wait(600)

    @geraft.query
    def quick(self) -> int:
        return 1


@pytest.mark.real_limits(client_home_read_seconds=1.0)
def test_read_leaves_a_node_whose_object_is_locked(tmp_path: Path) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with ExitStack() as stack:

        def open_as(id: str, role: str) -> Reports:
            opened = stack.enter_context(geraft.open(tmp_path / id, Reports, id=id, members=members, role=role))
            return opened.with_options(consistency="stale", timeout_seconds=60)

        nodes = {id: open_as(id, "own") for id in members}
        follower = min(set(members) - {nodes["n1"].node.wait_for_leader(60)})
        attached = open_as(follower, "attach")
        stack.enter_context(ThreadPoolExecutor(1)).submit(nodes[follower].slow)
        stack.callback(may_end.set)
        assert started.wait(60)
        assert attached.quick() == 1
