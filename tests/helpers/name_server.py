"""A stand-in for the system's resolver, which can refuse lookups or leave them unanswered."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Literal

import pytest
from gevent import monkey

from geraft.names import split_address
from geraft.transport.protocol import resolver
from geraft.transport.protocol.resolver import Place

State = Literal["works", "refuses", "silent"]
OUTAGES = ["refuses", "silent"]

_sleep = monkey.get_original("time", "sleep")
_ask_system = resolver._ask_system
_numbers = count()


class NameServer:
    """Maps "name:port" to socket addresses. It also chooses the ports, as a machine may have one loopback address."""

    def __init__(self) -> None:
        self.state: State = "works"
        self.places: dict[str, list[Place]] = {}
        self.lookups: Counter[str] = Counter()

    def add(self, address: str) -> str:
        """Return a "name:port" for the address. No other test uses that name."""
        name = f"host{next(_numbers)}.localhost:{split_address(address)[1]}"
        self.move(name, address)
        return name

    def move(self, name: str, *addresses: str) -> None:
        self.places[name] = [split_address(address) for address in addresses]

    def ask(self, address: str, flags: int = 0) -> list[Place]:
        if address not in self.places:
            return _ask_system(address, flags)
        self.lookups[address] += 1
        while self.state == "silent":
            _sleep(0.01)
        if self.state == "refuses":
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        if not self.places[address]:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return self.places[address]


@contextmanager
def name_server() -> Iterator[NameServer]:
    """Answer geraft's lookups within the block."""
    server = NameServer()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(resolver, "_ask_system", server.ask)
        try:
            yield server
        finally:
            server.state = "refuses"
