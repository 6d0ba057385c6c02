"""geraft snapshot, against a node in this process."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from click.testing import CliRunner

from geraft import MemoryRepository, MemoryStorage, RaftNode, to_raft_app
from geraft.cli import main
from geraft.kv import KeyValueApp, commands
from geraft.testing.ports import free_addresses


@pytest.fixture
def node() -> Iterator[RaftNode]:
    (address,) = free_addresses(1)
    app = to_raft_app(KeyValueApp(), MemoryRepository())
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": address}) as node:
        yield node


def test_snapshot_prints_its_index(node: RaftNode) -> None:
    node.apply(commands.put("a", b"1"), timeout_seconds=30.0)
    result = CliRunner().invoke(main, ["snapshot", node.address])
    assert result.exit_code == 0, result.output
    index = node.status().snapshot_index
    assert index > 0
    assert result.output == f"{node.address} holds a snapshot of entry {index}\n"


def test_failed_snapshot_prints_the_reason(node: RaftNode, monkeypatch: pytest.MonkeyPatch) -> None:
    def snapshot(*_: object) -> bytes:
        raise OSError("no space left")

    monkeypatch.setattr(KeyValueApp, "begin_snapshot", snapshot)
    node.apply(commands.put("a", b"1"), timeout_seconds=30.0)
    result = CliRunner().invoke(main, ["snapshot", node.address])
    assert result.exit_code == 1
    assert "no space left" in result.output


def test_snapshot_of_an_unreachable_node_is_an_error() -> None:
    result = CliRunner().invoke(main, ["snapshot", free_addresses(1)[0], "--timeout", "1"])
    assert result.exit_code == 1
    assert "Traceback" not in result.output
