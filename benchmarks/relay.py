"""A delay between machines that are all on loopback: TCP proxies in a process of their own.

Bytes arrive after the delay, in each direction, however many others are under way. A connection carries up to 1 MiB
for each delay, which is 200 MB/s at 5 ms. The handshake of TCP is not delayed.
"""

from __future__ import annotations

import selectors
import socket
import statistics
import time
from contextlib import suppress
from multiprocessing.connection import Connection

from nodes import start

from geraft.testing.links import Links

PROBES = 21
PROBE_SECONDS_MAX = 10.0


def run_proxies(pipe: Connection, delay_seconds: float) -> None:
    """Answer each address from the pipe with the address of a new proxy for it."""
    # epoll rounds each timeout up to a whole millisecond, which would nearly double a delay of 1 ms under load.
    selectors.DefaultSelector = selectors.SelectSelector
    directions = [("client", "server"), ("server", "client")]
    with Links() as links, links.slow(directions, delay_seconds, delay_seconds), suppress(EOFError):
        while True:
            pipe.send(links.add("client", "server", pipe.recv()))


class Relay:
    """The network between the machines. delay_seconds: one way; with 0 there are no proxies."""

    def __init__(self, delay_seconds: float = 0.0) -> None:
        self._pipe = start(run_proxies, delay_seconds) if delay_seconds else None

    def route_to(self, address: str) -> str:
        """Return the address at which other machines reach the server that listens at `address`."""
        if self._pipe is None:
            return address
        self._pipe.send(address)
        return str(self._pipe.recv())

    def measure_round_trip_seconds(self) -> float:
        """Return the median time of one byte to another machine and back."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(PROBE_SECONDS_MAX)
            host, _, port = self.route_to(f"127.0.0.1:{listener.getsockname()[1]}").rpartition(":")
            with socket.create_connection((host, int(port)), PROBE_SECONDS_MAX) as near, listener.accept()[0] as far:
                far.settimeout(PROBE_SECONDS_MAX)
                times = []
                for _ in range(PROBES):
                    began = time.perf_counter()
                    near.sendall(b"x")
                    far.sendall(far.recv(1))
                    near.recv(1)
                    times.append(time.perf_counter() - began)
        return statistics.median(times)
