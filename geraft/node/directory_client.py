"""Clients that are bound to the store of a node: they call only the cluster of which that store is a member."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from geraft.client.binding import Binding
from geraft.client.client import Client
from geraft.client.remote_route import RemoteRoute
from geraft.common.time_limits import CALL_SECONDS
from geraft.config import Config
from geraft.errors import NodeStopped, NoFitProcess, StorageLocked, Unreachable
from geraft.node.candidates import why_none_runs
from geraft.node.store_binding import StoreBinding
from geraft.security.tls import Tls
from geraft.storage.base import Identity, RaftStorage
from geraft.storage.disk import DiskStorage
from geraft.storage.store_lock import addresses_of_holder, holder_of, is_held
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep
from geraft.transport.protocol.address_file import load_addresses

POLL_SECONDS = 0.1
NO_ADDRESS = "127.0.0.1:0"
"""Placeholder seed address for a client while the node starts and no address is known.

Nothing listens at port 0, so calls wait and then look up the address again.
"""


def directory_client(
    storage: DiskStorage,
    addresses: tuple[str, ...],
    *,
    exactly_once: bool,
    message_bytes_max: int,
    tls: Tls | None,
    timeout_seconds: float = CALL_SECONDS,
    id: str = "",
) -> Client:
    """Return a client of the store's node. The client finds the node again when another process takes it over.

    Every call to that node uses the socket in the directory, so it works from another network namespace too.

    addresses: addresses of known members.
    id: the node's id, if it is known.
    """
    last = seeds_of(storage, addresses) or (NO_ADDRESS,)

    def seeds() -> tuple[str, ...]:
        nonlocal last
        last = seeds_of(storage, addresses) or last  # the lock file has no address while the node starts
        return last

    load_addresses(storage.path)
    options: dict[str, Any] = {"exactly_once": exactly_once, "message_bytes_max": message_bytes_max, "tls": tls}
    binding = StoreBinding(storage, id if addresses else "")  # without known addresses, the node may get another one
    return _StoreClient(binding, storage, seeds, timeout_seconds, secret="", **options)


def node_client(id: str, storage: RaftStorage, identity: Identity | None, address: str, **options: Any) -> Client:
    """Return a client of the node at the address.

    identity: the identity of the node's store, if this process or its parent has started the node.
    options: passed to Client.
    """
    if identity is None and not isinstance(storage, DiskStorage):
        return Client(address, **options)  # the node's future store is unknown
    return _StoreClient(StoreBinding(storage, id, identity), None, address, **options)


def seeds_of(storage: DiskStorage, addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Return the address of the process that runs the node, or ran it last, and then the given addresses."""
    address = holder_of(storage.lock_path)[1]
    return (address, *addresses) if address else addresses


def ask_node_of[Answer](
    storage: DiskStorage, ask: Callable[[Client, str], Answer], tls: Tls | None, timeout_seconds: float
) -> Answer | None:
    """Return the answer of the store's node, or None if no process holds the store. Blocks while a node starts or ends.

    Raises StorageLocked if a process holds the store, but no node has answered when the time is over.

    ask: a function that gets a client and the node's address.
    """
    deadline = monotonic() + timeout_seconds
    bytes_max = Config().largest_message_bytes
    while is_held(storage.lock_path):
        holder, address = holder_of(storage.lock_path)
        reason = "it has started no node"
        if address:
            with directory_client(
                storage, (), exactly_once=False, message_bytes_max=bytes_max, tls=tls, timeout_seconds=timeout_seconds
            ) as client:
                try:
                    return ask(client, address)
                except (Unreachable, NodeStopped) as error:
                    reason = str(error)
        if monotonic() >= deadline:
            who = f"process {holder}" if holder else "another process"
            raise StorageLocked(
                f"{storage.path} is in use by {who}, which has not answered within {timeout_seconds:g} s ({reason}):"
                " try again when its node runs, or when that process has ended",
                path=storage.path,
                holder=holder,
                address=address,
            )
        sleep(POLL_SECONDS)
    return None


def _socket_for(storage: DiskStorage, address: str) -> str:
    """Return the path of the store's socket if the address is one of the store's node; else ""."""
    return storage.socket_path if address in addresses_of_holder(storage.lock_path) else ""


def _raise_cause(storage: DiskStorage, error: Unreachable) -> None:
    """Raise NoFitProcess if no process of the directory can take the node over."""
    if type(error) is Unreachable and (reason := why_none_runs(storage)):
        raise NoFitProcess(f"{reason} ({error})") from error


class _StoreClient(Client):
    """A Client that accepts only the servers that the given binding accepts.

    storage: the store whose socket the client uses; None for a client that uses only ports.
    """

    def __init__(self, binding: Binding, storage: DiskStorage | None, *args: Any, **options: Any) -> None:
        self._given_binding = binding
        self._storage = storage
        super().__init__(*args, **options)

    def _make_binding(self) -> Binding:
        return self._given_binding

    def _make_route(self) -> RemoteRoute:
        route = super()._make_route()
        if self._storage is not None:
            route.gateway.dialer.beside = partial(_socket_for, self._storage)
            route.explain = partial(_raise_cause, self._storage)
        return route
