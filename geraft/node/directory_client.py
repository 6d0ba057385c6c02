"""The client of a process that has opened the directory of a node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from geraft.client.client import Client
from geraft.client.gateway import Gateway
from geraft.security.tls import Tls
from geraft.storage.disk import DiskStorage
from geraft.storage.store_lock import holder_of

NO_ADDRESS = "127.0.0.1:0"
"""The seed while the node starts and no address is known. Nothing listens at port 0, so calls wait and look again."""


def directory_client(
    storage: DiskStorage,
    addresses: tuple[str, ...],
    *,
    exactly_once: bool,
    message_bytes_max: int,
    tls: Tls | None,
    timeout_seconds: float = 5.0,
) -> Client:
    """Return a client that follows the node of the store from process to process. addresses: of known members."""
    last = seeds_of(storage, addresses) or (NO_ADDRESS,)

    def seeds() -> tuple[str, ...]:
        nonlocal last
        last = seeds_of(storage, addresses) or last  # the lock file has no address while the node starts
        return last

    def beside(address: str) -> str:
        return storage.socket_path if holder_of(storage.lock_path)[1] == address else ""

    return _LocalNodeClient(
        beside,
        seeds,
        timeout_seconds,
        exactly_once=exactly_once,
        message_bytes_max=message_bytes_max,
        secret="",
        tls=tls,
    )


def seeds_of(storage: DiskStorage, addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Return the address of the process that runs the node, or ran it last, and then the given addresses."""
    address = holder_of(storage.lock_path)[1]
    return (address, *addresses) if address else addresses


class _LocalNodeClient(Client):
    """Client that reaches the node of a directory by the Unix socket in it. beside: see Dialer."""

    def __init__(self, beside: Callable[[str], str], *args: Any, **options: Any) -> None:
        self._socket_path_of = beside
        super().__init__(*args, **options)

    def _make_gateway(self) -> Gateway:
        gateway = super()._make_gateway()
        gateway.dialer.beside = self._socket_path_of
        return gateway
