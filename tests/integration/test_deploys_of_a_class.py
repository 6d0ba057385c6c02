"""Leaders die under contention while an edited class is deployed, and every acknowledged answer stays true."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from geraft import Client
from geraft.errors import GeraftError, NothingHappened, Refused, Rejected
from geraft.testing.cluster import Cluster, wait_until

SHOP = """
import uuid
import geraft
from geraft.structures import Structures

class Shop(Structures):
    def __init__(self):
        super().__init__()
        self.orders = {}
        self.fees = 0

    @geraft.command
    def order(self, token, is_refused=False):
        answer = self.dict("numbers").incr("last"), uuid.uuid4(), FEE
        self.orders.setdefault(token, []).append(answer)
        self.fees += FEE
        if is_refused:
            raise geraft.Refused("no")
        return answer

    @geraft.query
    def all(self):
        return self.orders, self.fees, self.dict("numbers")["last"]
"""
CALLERS = 8


class Audit:
    """The callers of a cluster, and what they were told."""

    def __init__(self, cluster: Cluster, kind: Any) -> None:
        self._addresses, self._kind = list(cluster.members.values()), kind
        self.ending = threading.Event()
        self.answers: dict[str, Any] = {}
        self.direct_numbers: list[int] = []
        self.committed: set[str] = set()
        self.unknown: set[str] = set()

    def call(self, caller: int) -> None:
        with Client(self._addresses, timeout_seconds=30.0, exactly_once=caller % 2 == 0) as client:
            shop = self._kind.over(client)
            for step in count():
                if self.ending.is_set():
                    return
                token = f"{caller}/{step}"
                try:
                    self._call_once(shop, token, step % 7)
                except Rejected, NothingHappened:
                    pass
                except GeraftError:
                    self.unknown.add(token)

    def _call_once(self, shop: Any, token: str, way: int) -> None:
        if way == 0:
            self.direct_numbers.append(shop.dict("numbers").incr("last"))
        elif way == 1:
            shop.order.commit(token)
            self.committed.add(token)
        elif way == 2:
            with suppress(Refused):
                shop.order(token, is_refused=True)
        else:
            self.answers[token] = shop.order(token)

    def wait_for_progress(self) -> None:
        wanted = len(self.answers) + 50
        wait_until("further answers", lambda: len(self.answers) >= wanted)

    def check(self, orders: dict[str, list[Any]], fees: int, last_number: int) -> None:
        assert {token: orders.get(token) for token in self.answers} == {t: [one] for t, one in self.answers.items()}
        assert self.committed <= orders.keys() <= self.answers.keys() | self.committed | self.unknown
        numbers = [number for ((number, _, _),) in orders.values()] + self.direct_numbers
        assert len(set(numbers)) == len(numbers) <= last_number <= len(numbers) + len(self.unknown)
        assert fees == sum(fee for ((_, _, fee),) in orders.values())


@pytest.mark.real_limits("member_patience_seconds", "client", "connection_silence_seconds")
@pytest.mark.parametrize(
    "deploys", [pytest.param(1, marks=pytest.mark.extended), pytest.param(6, marks=pytest.mark.long)]
)
def test_answers_stay_true_through_kills_and_rolling_deploys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, deploys: int
) -> None:
    def deploy(fee: int) -> None:
        (tmp_path / f"shop{fee}.py").write_text(f"FEE = {fee}\n{SHOP}")

    deploy(0)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")]))
    monkeypatch.syspath_prepend(tmp_path)
    kind = __import__("shop0").Shop
    with Cluster(tmp_path, options=["--app", "shop0:Shop"]) as cluster, ThreadPoolExecutor(CALLERS) as pool:
        audit = Audit(cluster, kind)
        callers = [pool.submit(audit.call, caller) for caller in range(CALLERS)]
        try:
            for fee in range(1, deploys + 1):
                deploy(fee)
                for node in cluster.nodes.values():
                    audit.wait_for_progress()
                    node.arguments = [f"shop{fee}:Shop" if one.endswith(":Shop") else one for one in node.arguments]
                    cluster.restart(node.id)
                    audit.wait_for_progress()
                    leader = cluster.leader()
                    if node.id == "n2":  # a deposed leader that does not know it
                        cluster.pause(leader)
                        cluster.leader(other_than=leader)
                        cluster.resume(leader)
                    else:
                        cluster.restart(leader)
            audit.wait_for_progress()
        finally:
            audit.ending.set()
        for caller in callers:
            caller.result()
        cluster.heal()
        states = []
        for address in cluster.members.values():
            with Client(address, timeout_seconds=30.0, read_from="any") as client:
                states.append(kind.over(client).with_options(min_index=client.read_index()).all())
    assert states[0] == states[1] == states[2]
    assert {0, deploys} <= {fee for _, _, fee in audit.answers.values()}
    audit.check(*states[0])
