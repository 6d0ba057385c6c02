"""The reads of a site's cache in a worker that is attached to a real node."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch
from weakref import ref

import pytest
from opened_nodes import OpenedNodes

import geraft
from geraft.frameworks.site_cache import SiteCache
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
from geraft.testing.memory import MemoryCluster


@pytest.fixture(params=[1, 3])
def nodes(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[OpenedNodes]:
    config = geraft.Config(heartbeat_interval_seconds=0.05, election_timeout_seconds=0.4)
    with closing(OpenedNodes(tmp_path, Structures, lambda _: config, request.param)) as nodes:
        nodes.leader()
        yield nodes


@pytest.mark.slow
@pytest.mark.linux
def test_worker_reads_without_messages_and_sees_each_write(nodes: OpenedNodes) -> None:
    writer = SiteCache(nodes[nodes.leader()], "pages")
    store = nodes.open(min(nodes.members, key=lambda id: id == nodes.leader()), "attach")
    with patch.object(store.node, "read", wraps=store.node.read) as read:
        cache = SiteCache(store.with_options(consistency="lease"), "pages")

        def is_kept(value: Any) -> bool:
            read.reset_mock()
            assert (cache.get("key"), cache.get_many(["key", "missing"])) == (value, {"key": value})
            assert 0 < cache.ttl_seconds("key") <= 3600.001
            assert cache.ttl_seconds("missing") is None
            return not read.called

        for value in range(5):
            writer.set("key", [value], ttl_seconds=3600)
            wait_until("the reads send no message", lambda value=value: is_kept([value]))

        def is_own_set_kept() -> bool:
            cache.replace({"own": b"value"}, 3600)
            read.reset_mock()
            assert cache.get("own") == b"value"
            return not read.called

        wait_until("a get after a set sends no message", is_own_set_kept)
        writer.delete("own")
        assert cache.get("own") is None
        kept_values = ref(cache._reader._kept)
        cache = SiteCache(store, "pages")
        gc.collect()
        assert kept_values() is None
        if len(nodes.members) == 1:
            wait_until("the record of the sole voter is used", lambda: is_kept([4]))
        else:
            assert not any(is_kept([4]) for _ in range(3)), "linearizable reads must not rely on clocks"


@pytest.mark.parametrize("level", [5, 7])
def test_look_up_also_answers_from_a_state_that_records_no_deletions(level: int) -> None:
    cache = SiteCache(MemoryCluster(Structures, feature_level=level).object(), "pages")
    cache.set("key", 1)
    assert cache.look_up(["key", "missing"]) == ({"key": 1}, 0)
