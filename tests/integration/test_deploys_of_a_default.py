"""A field is added and its default is edited in rolling deploys, and all members keep the first default."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from geraft import Client
from geraft.testing.cluster import Cluster, wait_until

ORDERS = """
import dataclasses
import geraft

@geraft.register_type(name="deployed order")
@dataclasses.dataclass
class Order:
    name: str
    {field}

class Orders(geraft.ReplicatedObject):
    def __init__(self):
        self.orders = []

    @geraft.command
    def add(self, name):
        self.orders.append(Order(name))

    @geraft.query
    def taxes(self):
        return [getattr(order, "tax", None) for order in self.orders]
"""


@pytest.mark.slow
def test_rule_52_members_agree_on_the_default_of_a_follower(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for version, field in enumerate(["", "tax: int = 19", "tax: int = 7"]):
        (tmp_path / f"taxes{version}.py").write_text(ORDERS.format(field=field))
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")]))
    monkeypatch.syspath_prepend(tmp_path)
    kind = __import__("taxes0").Orders

    def deploy(node: str, version: int) -> None:
        process = cluster.nodes[node]
        process.arguments = [f"taxes{version}:Orders" if one.endswith(":Orders") else one for one in process.arguments]
        cluster.restart(node)

    def has_taxes(node: str, taxes: list[int]) -> bool:
        with Client(cluster.address(node), timeout_seconds=30.0) as client:
            return bool(kind.over(client).with_options(consistency="stale").taxes() == taxes)

    with Cluster(tmp_path, options=["--app", "taxes0:Orders"]) as cluster, cluster.client() as client:
        orders = kind.over(client).with_options(timeout_seconds=30.0)
        orders.add("ann")
        first, *others = sorted(cluster.nodes, key=cluster.leader().__eq__)
        deploy(first, 1)
        logs = [cluster.data(node) / "log.db.defaults" for node in others]
        wait_until("the default on the members that lack the field", lambda: all(map(Path.exists, logs)))
        for node in others:
            (cluster.data(node) / "log.db.defaults").unlink()
        for node in [*others, first]:
            deploy(node, 2)
        orders.add("bob")
        for node in cluster.nodes:
            wait_until(f"the first default on {node}", lambda node=node: has_taxes(node, [19, 7]))
