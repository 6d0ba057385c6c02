"""Loopback addresses for nodes that a test starts, reserved so that no two processes use the same one."""

from __future__ import annotations

import os
import random
import socket
from collections.abc import Iterator
from itertools import cycle, islice

PORTS = range(10_000, 32_000)
"""Ports for nodes. They lie below the ephemeral range, so that no outgoing connection takes the port of a stopped
node."""
PORTS_OF_A_PROCESS = 500


class _Claim:
    """A range of ports reserved for this process while it lives; free_addresses in other processes avoids it."""

    def __init__(self) -> None:
        for first in random.SystemRandom().sample(PORTS[::PORTS_OF_A_PROCESS], len(PORTS) // PORTS_OF_A_PROCESS):
            self._socket = socket.socket()
            try:
                self._socket.bind(("127.0.0.1", first))  # no other process can, until this one ends
                break
            except OSError:
                self.leave()
        # If all ranges are claimed, another process may get the same ports.
        self.ports: Iterator[int] = cycle(range(first + 1, first + PORTS_OF_A_PROCESS))

    def leave(self) -> None:
        self._socket.close()


_claims: list[_Claim] = []


def _leave_to_parent() -> None:
    """Release the parent's reservation in a forked child, which reserves ports of its own."""
    while _claims:
        _claims.pop().leave()


os.register_at_fork(after_in_child=_leave_to_parent)


def free_addresses(count: int) -> list[str]:
    """Return loopback addresses on which nothing listens. Other processes that call this function get other addresses.

    An address is returned again only after hundreds of others. Raises OSError if too few are free.
    """
    if not _claims:
        _claims.append(_Claim())
    free = filter(_is_free, islice(_claims[0].ports, PORTS_OF_A_PROCESS - 1))
    found = [f"127.0.0.1:{port}" for port in islice(free, count)]
    if len(found) < count:
        raise OSError(
            f"{count} loopback ports were requested, but only {len(found)} are free"
            f" among the {PORTS_OF_A_PROCESS} that this process has reserved"
        )
    return found


def is_taken(address: str) -> bool:
    """Whether an open socket holds this address from free_addresses. Closed connections do not count."""
    try:
        socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))).close()
    except OSError:
        return True
    return False


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
