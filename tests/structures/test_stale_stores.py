"""Locks and their like on a store with stale reads."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster


@pytest.mark.parametrize(("given", "used"), [("stale", "linearizable"), ("lease", "lease")])
def test_locks_and_barriers_never_read_stale(given: str, used: str) -> None:
    cluster = MemoryCluster(Structures)
    with patch.object(cluster, "read", wraps=cluster.read) as read:
        store = cluster.object().with_options(consistency=given)
        assert not store.lock("a").locked()
        assert not store.rlock("b").locked()
        assert not store.barrier("c", 2).broken
        assert store.election("d").leader is None
    assert [call.kwargs["consistency"] for call in read.call_args_list] == [used, used, used, given]
