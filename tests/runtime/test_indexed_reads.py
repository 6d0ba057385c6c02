"""Reads that wait until a node has applied an entry, so that callers see their own writes on any node."""

from __future__ import annotations

import pytest
from runtime_parts import Gate, Journal, in_thread, lone_node

from geraft import Client
from geraft.errors import ConfigError, ReadTimeout


def test_read_with_an_index_waits_until_the_node_has_applied_it() -> None:
    app, gate = Journal(), Gate()
    app.on_write = lambda command, index: gate()
    with lone_node(app) as node, Client(node.address, 30.0) as client:
        first = node.commit(b"first", 30.0)
        assert node.read(b"", timeout_seconds=30.0) == b"1"
        gate.close()
        index = node.commit(b"second", 30.0)
        assert gate.held.wait(30)
        assert node.read(b"", "stale") == b"1"
        with pytest.raises(ReadTimeout, match=f"n1 has not applied entry {index} within"):
            node.read(b"", timeout_seconds=0.01, min_index=index)
        with pytest.raises(ReadTimeout, match=f"has not applied entry {index}"):
            node.wait_until_applied(index, 0.01)
        assert first <= node.wait_until_applied(first) < index
        with pytest.raises(ReadTimeout):
            node.read_index(0.01)
        waiting = [
            in_thread(lambda: node.read(b"", timeout_seconds=60.0, min_index=index)),
            in_thread(lambda: node.wait_until_applied(index, 60.0)),
            in_thread(lambda: client.read(b"", min_index=index)),
            in_thread(lambda: client.read(b"", min_index=index, address=node.address)),
            in_thread(lambda: client.wait_until_applied(index)),
            in_thread(lambda: client.wait_until_applied(index, address=node.address)),
            in_thread(lambda: node.read_index(60.0)),
            in_thread(client.read_index),
        ]
        waiting[0][0].join(0.2)
        assert not any(outcome for _, outcome in waiting)
        gate.open()
        for thread, _ in waiting:
            thread.join(60)
        assert [outcome for _, outcome in waiting] == [[b"2"], [index], [b"2"], [b"2"], *[[index]] * 4]
        assert node.read(b"", min_index=1) == client.read(b"", "stale", min_index=1) == b"2"


def test_invalid_index_is_rejected() -> None:
    with lone_node(Journal()) as node, Client(node.address) as client:
        for reached in (node, client):
            for wrong in (-1, "3", 2**63, 1.5):
                with pytest.raises(ConfigError, match="must be the index of an entry"):
                    reached.read(b"", min_index=wrong)  # type: ignore[attr-defined]
                with pytest.raises(ConfigError, match="must be the index of an entry"):
                    reached.wait_until_applied(wrong)  # type: ignore[attr-defined]
            with pytest.raises(ConfigError, match="other reads see every write"):
                reached.read(b"", "linearizable", min_index=1)  # type: ignore[attr-defined]


def test_read_with_an_allowed_age_asks_the_leader_once_in_that_time() -> None:
    app, gate = Journal(), Gate()
    app.on_write = lambda command, index: gate()
    with lone_node(app) as node, Client(node.address, 30.0) as client:
        assert node.apply(b"first", 30.0)
        for way in (node, client):
            assert way.read(b"", max_age_seconds=3600) == b"1"  # type: ignore[attr-defined]
        gate.close()
        index = node.commit(b"second", 30.0)
        assert gate.held.wait(30)
        for way in (node, client):
            assert way.read(b"", max_age_seconds=3600) == b"1"  # type: ignore[attr-defined]
            with pytest.raises(ReadTimeout):
                way.read(b"", timeout_seconds=0.2, max_age_seconds=0)  # type: ignore[attr-defined]
        gate.open()
        assert node.wait_until_applied(index, 30.0) == index
        for way in (node, client):
            assert way.read(b"", max_age_seconds=0) == b"2"  # type: ignore[attr-defined]
            for wrong in (-1, "3", float("nan"), True):
                with pytest.raises(ConfigError, match="max_age_seconds must be a number"):
                    way.read(b"", max_age_seconds=wrong)  # type: ignore[attr-defined]
            with pytest.raises(ConfigError, match="never return stale data"):
                way.read(b"", "lease", max_age_seconds=1)  # type: ignore[attr-defined]
