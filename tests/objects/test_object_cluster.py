"""Replicated objects on real nodes with real logs: from the leader, a follower and a client."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from copy import copy
from pathlib import Path
from typing import cast

import pytest

import geraft
from geraft.client import Client
from geraft.errors import CommandFailed, ConfigError, PartlyApplied, ReadFailed, Refused
from geraft.objects.app import ObjectApp
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent.parent
IDS = ("n1", "n2", "n3")


class Bank(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.balances: dict[str, int] = {}

    @geraft.command
    def deposit(self, account: str, cents: int) -> int:
        if cents < 0:
            raise Refused(f"{cents} cents are no deposit")
        self.balances[account] = self.balances.get(account, 0) + cents
        return self.balances[account]

    @geraft.command
    def transfer(self, giver: str, taker: str, cents: int) -> None:
        self.balances[giver] -= cents
        time.sleep(0)  # other greenlets run
        self.balances[taker] += cents

    @geraft.query
    def balance(self, account: str) -> int:
        return self.balances[account]

    @geraft.query
    def all(self) -> dict[str, int]:
        return self.balances


def test_stand_in_explains_copying_and_closing(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with geraft.open(tmp_path, Bank, id="n1", members={"n1": address}) as bank, Client(address) as client:
        for held in (bank, bank.node, bank.node.raft_node, client, Bank.over(client)):
            with pytest.raises(TypeError, match=r"open the same directory with geraft\.open, or make a geraft\.Client"):
                pickle.dumps(held)
        assert copy(bank).deposit("ann", 5) == 5
        with pytest.raises(AttributeError, match=r"leave the with block, or call \.node\.stop"):
            bank.close()  # type: ignore[attr-defined]


class Cluster:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.members = dict(zip(IDS, free_addresses(3), strict=True))
        self.banks: dict[str, Bank] = {}

    def open(self, id: str, kind: type[Bank] = Bank) -> Bank:
        bank = geraft.open(self.directory / id, kind, id=id, members=self.members)
        self.banks[id] = bank.with_options(timeout_seconds=30.0)
        return self.banks[id]

    def close(self, id: str) -> None:
        self.banks.pop(id).node.stop()

    @property
    def leader(self) -> str:
        return next(iter(self.banks.values())).node.wait_for_leader(30.0)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    with ExitStack() as stack:
        for id in IDS:
            cluster.open(id)
        stack.callback(lambda: [cluster.close(id) for id in list(cluster.banks)])
        yield cluster


def test_object_behaves_alike_through_node_and_client(cluster: Cluster) -> None:
    leader = cluster.leader
    follower = next(id for id in IDS if id != leader)
    with Client(list(cluster.members.values()), timeout_seconds=30.0) as client:
        ways = [cluster.banks[leader], cluster.banks[follower], Bank.over(client)]
        assert [way.deposit("ann", 100) for way in ways] == [100, 200, 300]
        for way in ways:
            with pytest.raises(Refused, match="-5 cents are no deposit"):
                way.deposit("ann", -5)
            before = way.all()
            with pytest.raises(CommandFailed, match=r"transfer raised KeyError\('bob'\)"):
                way.transfer("ann", "bob", 50)
            assert way.all() == before
            with pytest.raises(ReadFailed, match=r"balance raised KeyError\('bob'\)"):
                way.balance("bob")
            with pytest.raises(PartlyApplied):
                way.deposit.many([("ann", 1), ("ann", -1)])
            assert way.deposit.many([("ann", 1)] * 100)[-1] == before["ann"] + 101
            assert way.deposit.later("ann", 1).get(30.0) == before["ann"] + 102
            index = way.deposit.commit("ann", 1)
            assert index > 0
            assert way.with_options(consistency="lease").balance("ann") == before["ann"] + 103
        index = cluster.banks[leader].deposit.commit("ann", 0)
        for bank in [*cluster.banks.values(), ways[2]]:
            assert bank.with_options(min_index=index).balance("ann") == 300 + 3 * 103
            assert bank.wait_until_applied(index) >= index
            assert bank.with_options(max_age_seconds=0).balance("ann") == 300 + 3 * 103
        last = cluster.banks[leader].node.status().commit_index
        for id, bank in cluster.banks.items():
            wait_until(f"{id} has applied all", lambda bank=bank: bank.node.status().last_applied >= last)  # type: ignore[misc]
            assert bank.with_options(consistency="stale").all() == {"ann": 300 + 3 * 103}
        with pytest.raises(ConfigError, match="call the client's methods"):
            _ = ways[2].node
        with pytest.raises(ConfigError, match="exactly_once=True"):
            ways[2].with_options(exactly_once=True)
    with Client(list(cluster.members.values()), timeout_seconds=30.0, exactly_once=True) as client:
        once = [cluster.banks[leader], cluster.banks[follower], Bank.over(client)]
        before = once[0].balance("ann")
        assert [way.with_options(exactly_once=True).deposit("ann", 1) for way in once] == [
            before + 1,
            before + 2,
            before + 3,
        ]


def test_object_is_restored_from_its_snapshot(tmp_path: Path) -> None:
    members = {"n1": free_addresses(1)[0]}
    expected = {}
    with geraft.open(tmp_path, Bank, id="n1", members=members) as bank:
        for turn in range(3):
            deposits = {f"{turn} {number}": number for number in range(2000)}
            bank.with_options(timeout_seconds=30.0).deposit.many(deposits.items())
            expected.update(deposits)
            if turn < 2:
                bank.node.take_snapshot()
        with pytest.raises(CommandFailed):
            bank.transfer("0 1", "nobody", 1)
    assert not bank.node.running
    with geraft.open(tmp_path, Bank, id="n1", members=members) as bank:
        assert bank.node.status().snapshot_index > 0
        assert bank.with_options(timeout_seconds=30.0).all() == expected


def test_threads_need_no_locks(tmp_path: Path) -> None:
    """No caller sees an incomplete transfer."""
    with geraft.open(tmp_path, Bank, id="n1", members={"n1": free_addresses(1)[0]}) as opened:
        bank = opened.with_options(timeout_seconds=30.0)
        bank.deposit.many([(f"account {number}", 100) for number in range(500)])
        sums = set()

        def move() -> None:
            for number in range(100):
                bank.transfer(f"account {number}", f"account {number + 1}", 1)

        movers = [threading.Thread(target=move) for _ in range(4)]
        for mover in movers:
            mover.start()
        while any(mover.is_alive() for mover in movers):
            sums.add(sum(bank.all().values()))
        assert sums == {50_000}


class NewBank(Bank, name="Bank"):
    """The next version: a deposit has a currency. Earlier entries are still understood."""

    @geraft.command(version=2)
    def deposit(self, account: str, cents: int, currency: str = "EUR") -> int:
        self.balances[f"{account} {currency}"] = cents
        return cents

    @geraft.command(name="deposit", version=1)
    def deposit_before_currencies(self, account: str, cents: int) -> int:
        return Bank.deposit.function(self, account, cents)  # type: ignore[no-any-return]

    @geraft.command
    def transfer(self, giver: str, taker: str, cents: int, fee: int = 0) -> None:
        self.balances[giver] -= cents + fee
        self.balances[taker] += cents

    @geraft.command
    def close_account(self, account: str) -> int:
        return self.balances.pop(account)


def lead(node: geraft.RaftNode, id: str) -> None:
    def leads() -> bool:
        if node.wait_for_leader(30.0) != id:
            node.transfer_leadership(id, timeout_seconds=30.0)
        return node.wait_for_leader(30.0) == id

    wait_until(f"{id} leads", leads)


@contextmanager
def deposits_all_the_time(cluster: Cluster) -> Iterator[None]:
    """Deposit continuously with the older class, which must not fail while the nodes get a newer one."""
    ending = threading.Event()
    made: list[int] = []

    def deposit() -> None:
        with Client(list(cluster.members.values()), timeout_seconds=30.0, exactly_once=True) as client:
            while not ending.is_set():
                made.append(Bank.over(client).deposit("load", 1))

    with ThreadPoolExecutor(1) as caller:
        caller_ended = caller.submit(deposit)
        try:
            yield
            wait_until("enough deposits are made", lambda: len(made) > 10 or caller_ended.done())
        finally:
            ending.set()
        caller_ended.result(60)
    assert made == list(range(1, len(made) + 1))


def test_rolling_upgrade_to_a_newer_class_under_load(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with deposits_all_the_time(cluster):
        get_a_newer_class(cluster, monkeypatch)


def get_a_newer_class(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.objects.link.AGAIN_SECONDS", 0.1)
    cluster.banks["n1"].deposit("ann", 1)
    old = "n3"
    for id in IDS[:2]:
        cluster.close(id)
        cluster.open(id, NewBank)
    newer = cast(NewBank, cluster.banks["n1"])
    lead(newer.node, old)
    assert newer.deposit("ann", 5) == 6, "as the older version has it, until the leader knows the newer one"
    assert newer.deposit.many([("ann", 1), {"account": "ann", "cents": 1}]) == [7, 8]
    assert newer.deposit.later("ann", 1).get(30.0) == 9
    with pytest.raises(Refused, match="can't be called with currency before the leader has version 2"):
        newer.deposit("ann", 5, "USD")
    newer.transfer("ann", "ann", 5)
    with pytest.raises(Refused, match="can't be called with fee before the leader has the class that knows it"):
        newer.transfer("ann", "ann", 5, fee=1)
    with pytest.raises(Refused, match=r"nothing was written: .*'close_account' .* the Bank of this node has none"):
        newer.close_account("ann")

    lead(newer.node, "n1")
    assert newer.close_account("ann") == 9
    wait_until("the newer version is in use", lambda: newer.deposit("bob", 1) and "bob EUR" in newer.all())
    assert newer.deposit("bob", 2, "USD") == 2
    newer.transfer("bob USD", "bob EUR", 0, fee=1)
    index = newer.deposit.commit("eve", 0)
    stored = cluster.banks[old].with_options(min_index=index).all()
    assert ("ann" in stored, stored["bob USD"]) == (False, 1), "a node needs no command to store its outcome"

    lead(newer.node, old)
    with pytest.raises(Refused, match="the leader's Bank can't run this call"):
        newer.close_account("bob USD")
    cluster.close(old)
    assert cast(NewBank, cluster.open(old, NewBank)).with_options(exactly_once=True).close_account("bob USD") == 1


def test_raft_node_runs_a_replicated_object(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with geraft.RaftHost(address) as host:
        app = geraft.to_raft_app(ObjectApp(Bank))
        node = host.node("g", app, geraft.SqliteStorage(tmp_path / "log.db"), id="n1", bootstrap={"n1": address})
        with node:
            assert Bank.over(node, timeout_seconds=30.0).deposit("ann", 5) == 5


def test_background_call_ends_without_a_cluster(tmp_path: Path) -> None:
    members = dict(zip(IDS, free_addresses(3), strict=True))
    with geraft.open(tmp_path, Bank, id="n1", members=members) as bank:
        hurried = bank.with_options(timeout_seconds=0.5)
        laters = [hurried.deposit.later("ann", 1) for _ in range(3)]
        for later in laters:
            with pytest.raises(geraft.errors.GeraftError):
                later.get()


PATCHED = """
from gevent import monkey; monkey.patch_all()
import logging, sys, tempfile, time
import gevent, geraft
from geraft.testing.cluster import free_addresses

class Slow(geraft.ReplicatedObject):
    def __init__(self): self.done = 0
    @geraft.command
    def work(self):
        time.sleep(0.001)
        logging.warning("working")
        self.done += 1
        return self.done
    @geraft.query
    def look(self):
        time.sleep(0.001)
        return self.done

with geraft.open(tempfile.mkdtemp(), Slow, id="n1", members={"n1": free_addresses(1)[0]}) as slow:
    slow = slow.with_options(timeout_seconds=30.0)
    def visit():
        for _ in range(10):
            slow.work(); slow.look()
            slow.work.later().get(30.0)
    visitors = [gevent.spawn(visit) for _ in range(10)]
    gevent.joinall(visitors, raise_error=True)
    print(slow.look())
"""


def test_methods_may_switch_greenlets_in_a_patched_process() -> None:
    done = subprocess.run(
        [sys.executable, "-c", PATCHED],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.stdout == "200\n", done.stderr[-3000:]
