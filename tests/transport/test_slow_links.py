"""gRPC's pings wait behind data on a slow link. They must not end its connections, but must end silent ones."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import grpc
import pytest
from test_message_pieces import NarrowWay

from geraft import Client, MemoryStorage, RaftNode, to_raft_app
from geraft.client.channel import UPLOAD_BYTES
from geraft.errors import Unreachable
from geraft.kv import KeyValueApp, put
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real_limits("connection_ping_seconds", "connection_silence_seconds", "client_feed_grace_seconds"),
]

MIB = 1024 * 1024
RATE = 125_000
REJECTED = grpc.StatusCode.INVALID_ARGUMENT


def backup(client: Client, way: NarrowWay) -> int:
    """The backup exceeds the system's buffers. To save time, the link is slow only until a ping has waited for 5 s."""
    pieces = client.backup(timeout_seconds=120).pieces
    threading.Timer(11.0, setattr, (way, "_rate", math.inf)).start()
    return sum(map(len, pieces))


def feed(client: Client, way: NarrowWay) -> int:
    with client.feed(after=0, timeout_seconds=60) as items:
        return len(next(items).command)  # type: ignore[union-attr]


def send_invalid_request(client: Client, size_bytes: int) -> Any:
    """Return the call. The node reads the whole request before it rejects it."""
    send = client.channel().unary_unary("/geraft.Raft/RequestApply")
    return send.future(b"\xff" * size_bytes, timeout=120, wait_for_ready=True)


def connect(client: Client) -> None:
    """Open the connections for small and for large requests. An attempt has a second, which a busy machine may miss."""
    for size in (1, UPLOAD_BYTES + 1):
        wait_until("the node answers", lambda size=size: send_invalid_request(client, size).code() is REJECTED)


def upload(client: Client, way: NarrowWay) -> Any:
    return send_invalid_request(client, MIB)


def backup_from_a_silent_node(client: Client, way: NarrowWay) -> int:
    pieces = client.backup(timeout_seconds=120).pieces
    way.let_through(0)
    return sum(map(len, pieces))


@pytest.fixture(scope="module")
def transfers() -> Iterator[dict[Any, Future[Any]]]:
    """All transfers at the same time, each with a node and a link of its own."""
    with ExitStack() as stack, ThreadPoolExecutor(4) as pool:
        links = {}
        for transfer in (backup, feed, upload, backup_from_a_silent_node):
            (address,) = free_addresses(1)
            way = stack.enter_context(closing(NarrowWay(address, RATE)))
            node = RaftNode(
                to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": way.address}, listen=address
            )
            stack.enter_context(node)
            for number in range(12):
                node.apply(put(str(number), os.urandom(MIB * 3 // 4)), 20)
            links[transfer] = stack.enter_context(Client(way.address)), way
        for client, _ in links.values():
            connect(client)
        yield {transfer: pool.submit(transfer, *link) for transfer, link in links.items()}


def test_backup_arrives(transfers: dict[Any, Future[Any]]) -> None:
    assert transfers[backup].result() > 9 * MIB


def test_page_of_a_feed_arrives(transfers: dict[Any, Future[Any]]) -> None:
    assert transfers[feed].result() > MIB * 3 // 4


def test_large_request_of_a_channel_arrives(transfers: dict[Any, Future[Any]]) -> None:
    call = transfers[upload].result()
    assert call.code() is REJECTED, call.details()


def test_backup_from_a_silent_node_fails_long_before_its_timeout(transfers: dict[Any, Future[Any]]) -> None:
    with pytest.raises(Unreachable):
        transfers[backup_from_a_silent_node].result(60)
