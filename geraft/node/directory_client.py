"""Clients that are bound to the store of a node: they call only the cluster of which that store is a member."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from geraft.client.binding import Binding
from geraft.client.client import Client
from geraft.client.remote_route import RemoteRoute
from geraft.errors import NoFitProcess, Unreachable
from geraft.node.candidates import why_none_runs
from geraft.node.store_binding import StoreBinding
from geraft.security.tls import Tls
from geraft.storage.base import Identity, RaftStorage
from geraft.storage.disk import DiskStorage
from geraft.storage.store_lock import holder_of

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
    timeout_seconds: float = 5.0,
    id: str = "",
) -> Client:
    """Return a client of the store's node. The client finds the node again when another process takes it over.

    addresses: addresses of known members.
    id: the node's id, if it is known.
    """
    last = seeds_of(storage, addresses) or (NO_ADDRESS,)

    def seeds() -> tuple[str, ...]:
        nonlocal last
        last = seeds_of(storage, addresses) or last  # the lock file has no address while the node starts
        return last

    def beside(address: str) -> str:
        return storage.socket_path if holder_of(storage.lock_path)[1] == address else ""

    options: dict[str, Any] = {"exactly_once": exactly_once, "message_bytes_max": message_bytes_max, "tls": tls}
    binding = StoreBinding(storage, id if addresses else "")  # without known addresses, the node may get another one
    return _StoreClient(binding, beside, partial(_raise_cause, storage), seeds, timeout_seconds, secret="", **options)


def node_client(id: str, storage: RaftStorage, identity: Identity | None, address: str, **options: Any) -> Client:
    """Return a client of the node at the address.

    identity: the identity of the node's store, if this process or its parent has started the node.
    options: passed to Client.
    """
    if identity is None and not isinstance(storage, DiskStorage):
        return Client(address, **options)  # the node's future store is unknown
    return _StoreClient(StoreBinding(storage, id, identity), None, None, address, **options)


def seeds_of(storage: DiskStorage, addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Return the address of the process that runs the node, or ran it last, and then the given addresses."""
    address = holder_of(storage.lock_path)[1]
    return (address, *addresses) if address else addresses


def _raise_cause(storage: DiskStorage, error: Unreachable) -> None:
    """Raise NoFitProcess if no process of the directory can take the node over."""
    if type(error) is Unreachable and (reason := why_none_runs(storage)):
        raise NoFitProcess(f"{reason} ({error})") from error


class _StoreClient(Client):
    """A Client that accepts only the servers that the given binding accepts.

    beside: a function that maps a node's address to the path of its Unix socket (see Dialer).
    explain: a function that is called with an Unreachable error, and may raise a more specific one (see RemoteRoute).
    """

    def __init__(
        self,
        binding: Binding,
        beside: Callable[[str], str] | None,
        explain: Callable[[Unreachable], None] | None,
        *args: Any,
        **options: Any,
    ) -> None:
        self._given_binding = binding
        self._socket_path_of = beside
        self._explain = explain
        super().__init__(*args, **options)

    def _make_binding(self) -> Binding:
        return self._given_binding

    def _make_route(self) -> RemoteRoute:
        route = super()._make_route()
        route.gateway.dialer.beside = self._socket_path_of
        route.explain = self._explain
        return route
