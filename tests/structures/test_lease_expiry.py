"""Expiry for readers with a read lease. Only entries advance the time that a query sees, so a lease covers it."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import pytest
from opened_nodes import OpenedNodes

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.slow  # three nodes are started, and values expire in real time


def test_value_that_has_expired_for_a_linearizable_reader_is_gone_for_a_lease_reader(tmp_path: Path) -> None:
    with closing(OpenedNodes(tmp_path, Structures, lambda _: geraft.Config())) as nodes:
        leader = nodes.leader()
        follower = next(id for id in nodes.members if id != leader)
        on_leader = nodes[leader].cache("pages")
        leased = nodes[follower].with_options(consistency="lease").cache("pages")

        def has_expired_locally() -> bool:
            """Let a value expire without any write. Return whether the lease has covered the read after that."""
            on_leader.set("front", "page", ttl_seconds=0.1)
            deadline = time.monotonic() + 60
            while on_leader.get("front") is not None:  # without a pause, so that the next read follows at once
                assert time.monotonic() < deadline
            local_count = nodes.status(follower).lease_reads_local
            assert leased.get("front") is None
            return nodes.status(follower).lease_reads_local > local_count

        for _ in range(3):
            wait_until("a read under the lease has followed an expiry", has_expired_locally)
