"""Three nodes in this process that enter their cluster by a list of members."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from runtime_parts import QUICK, wait_until

from geraft import RaftNode, SqliteStorage, kv, to_raft_app
from geraft.errors import NoLeader
from geraft.security.secret import new_secret
from geraft.testing.cluster import free_addresses

SECRET = new_secret()


class Machines:
    """Three machines with one list of members."""

    def __init__(self, directory: Path, secret: str) -> None:
        self.directory, self.secret = directory, secret
        self.listed = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self.nodes: dict[str, RaftNode] = {}

    def start(self, *ids: str, **options: Any) -> None:
        for id in ids:
            arguments = {"bootstrap": self.listed, "secret": self.secret, "config": QUICK, **options}
            storage = SqliteStorage(self.directory / id / "log.db")
            self.nodes[id] = RaftNode(to_raft_app(kv.KeyValueApp()), storage, id=id, **arguments).start()

    def stop(self, *ids: str) -> None:
        for id in ids:
            self.nodes.pop(id).stop()

    def empty(self, *ids: str) -> None:
        self.stop(*ids)
        for id in ids:
            shutil.rmtree(self.directory / id)

    def run_alone(self, address: str = "") -> None:
        self.start("n1", bootstrap={"n1": address or self.listed["n1"]}, secret="")
        self.write("n1")
        self.stop("n1")

    def write(self, id: str) -> None:
        self.nodes[id].apply(kv.put("color", b"green"), 20)

    def lead(self, id: str) -> None:
        """Make the node the leader, and wait until it has committed an entry of its term."""
        node = self.nodes[id]
        node.transfer_leadership(id)  # this returns when the election begins
        node.read_index(timeout_seconds=20)

    def wait_for_reason(self, id: str, reason: str) -> None:
        wait_until(lambda: reason in self.nodes[id].status().explanation)
        with pytest.raises(NoLeader):
            self.nodes[id].apply(kv.put("color", b"red"), wait_for_leader=False)

    def wait_until_whole(self) -> None:
        """Wait until all three are voters that hold the write, and none is a newcomer."""
        wait_until(lambda: all(node.status().membership == "voter" for node in self.nodes.values()))
        wait_until(lambda: not list(self.directory.glob("*/*.joining")))
        assert [kv.decode_value(node.read(kv.get("color"), None, 20)) for node in self.nodes.values()] == [b"green"] * 3
        assert len({node.status().cluster_id for node in self.nodes.values()}) == 1
