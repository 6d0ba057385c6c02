"""Shared helpers for tests with real processes: permanent writers, and checks that no write is lost."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from functools import partial
from types import TracebackType
from typing import Self

import grpc

from geraft import Config
from geraft.client import Client
from geraft.errors import GeraftError, NothingHappened, OutcomeUnknown
from geraft.kv import decode_pairs, list_pairs, put
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.testing.cluster import Cluster, wait_until

NEVER_SECONDS = 3600.0
"""A limit that must not be waited for. It exceeds the time limit of a test."""
KEEPS_LEADER = ("--set", "acceptable_pause_seconds=60")
"""Options for a cluster with the real member_patience_seconds: only the nodes passed to make_impatient suspect a silent
leader, or step down without a quorum."""


def tune(addresses: Iterable[str], *, group: str = "", **settings: float) -> None:
    """Change settings of the nodes. They last until the node restarts."""
    for address in addresses:
        with Client(address, group=group) as client:
            wait_until(f"{address} to be tuned", partial(client.tune_config, settings, address))


def make_impatient(cluster: Cluster, *nodes: str, group: str = "") -> None:
    """Undo KEEPS_LEADER for these nodes."""
    tune(map(cluster.address, nodes), group=group, acceptable_pause_seconds=Config().acceptable_pause_seconds)


class Writers:
    """Threads that write each key once, until the block ends. acknowledged: value of each answered write by key.

    pause_seconds: between two writes of a thread. It leaves CPU time to the nodes.
    """

    def __init__(self, cluster: Cluster, prefix: str, callers: int = 4, pause_seconds: float = 0.05) -> None:
        self.prefix = prefix
        self._pause_seconds = pause_seconds
        self.acknowledged: dict[str, bytes] = {}
        self.unexpected: list[BaseException] = []
        self._client: Client = cluster.client()
        self._ending = threading.Event()
        self._threads = [threading.Thread(target=self._write, args=(number,)) for number in range(callers)]

    def _write(self, caller: int) -> None:
        count = 0
        while not self._ending.is_set():
            count += 1
            key, value = f"{self.prefix}/{caller}/{count}", b"%d" % count
            try:
                self._client.apply(put(key, value))
            except NothingHappened, OutcomeUnknown:
                continue  # there may be no leader; only acknowledged writes are checked
            except BaseException as error:
                self.unexpected.append(error)
                return
            self.acknowledged[key] = value
            time.sleep(self._pause_seconds)

    def wait_for_more(self, count: int = 25) -> None:
        """Block until this number of further writes is acknowledged."""
        wanted, limit_seconds = len(self.acknowledged) + count, 60.0 + count / 10
        wait_until(f"{count} more writes", lambda: len(self.acknowledged) >= wanted or self.unexpected, limit_seconds)
        assert not self.unexpected

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._ending.set()
        for thread in self._threads:
            thread.join(60)
        self._client.close()


def values_on(cluster: Cluster, node: str, prefix: str) -> dict[str, bytes]:
    """Return the keys with the prefix and their values as applied on this node."""
    with cluster.client() as client:
        reply = client.read(list_pairs(prefix), "stale", address=cluster.address(node), timeout_seconds=30)
    return dict(decode_pairs(reply))


def voters(client: Client) -> set[str]:
    info = client.cluster_info()
    return {member.id for member in info.members} - {member.id for member in info.learners}


def wait_until_voters(client: Client, *nodes: str) -> None:
    wait_until(f"the voters are {nodes}", lambda: voters(client) == set(nodes), 60.0)


def assert_nothing_lost(cluster: Cluster, writers: Writers) -> None:
    """Check that every node has all acknowledged writes, and that all nodes have the same state."""
    cluster.wait_until_even()
    assert writers.acknowledged
    values_by_node = {node: values_on(cluster, node, writers.prefix) for node in cluster.members}
    name, first = values_by_node.popitem()
    missing = {key for key, value in writers.acknowledged.items() if first.get(key) != value}
    assert not missing
    for node, pairs in values_by_node.items():
        assert pairs == first, f"{node} and {name} differ"


def read_there(address: str, request: bytes, timeout_seconds: float) -> bytes:
    """Make a linearizable read that this node must answer itself. Raises grpc.RpcError if it does not."""
    with grpc.insecure_channel(address) as channel:
        asked = pb.ApplyReq(message=request, timeout_ms=int(timeout_seconds * 1000), forwarded=True)
        return bytes(RaftStub(channel).RequestApply(asked, timeout=timeout_seconds).message)


def terms(cluster: Cluster) -> dict[str, int]:
    """Return the term of each node. All nodes must run."""
    return {node: cluster.status(node).term for node in cluster.members}


def refusals(cluster: Cluster, node: str) -> dict[str, str]:
    """Return by peer why the node gets no messages from it, or the peer none from the node."""
    try:
        return {peer.id: peer.refusal for peer in cluster.status(node).peers if peer.refusal}
    except GeraftError:
        return {}
