"""Resolves host names, for connections in frames and for gRPC channels alike.

gRPC gets only IP addresses. Its own resolver reads /etc/hosts and queries name servers, but ignores the system's other
sources, such as mDNS. GRPC_DNS_RESOLVER is no remedy: gRPC reads it once, and applies it to the whole process.
"""

from __future__ import annotations

import math
import socket
from functools import cache
from typing import Any

import gevent.socket
from gevent import monkey

from geraft.errors import NodeStopped
from geraft.names import split_address
from geraft.threads.native import interpreter_is_ending, monotonic, native_lock
from geraft.threads.waiters import Waiter, finish
from geraft.transport.protocol.failures import NEVER_CONNECTED
from geraft.transport.protocol.grpc_mode import spawn_beside
from geraft.transport.protocol.lazy_grpc import grpc

REFRESH_SECONDS = 1.0
"""Age of a name's addresses at which a further use starts a lookup in the background."""
IDLE_SECONDS = 10.0
"""Time without calls after which gRPC closes a connection. The next call waits for a lookup, and opens a new one."""

_native_getaddrinfo = monkey.get_original("socket", "getaddrinfo")


def resolve(address: str) -> list[Any]:
    """Return the results of getaddrinfo for "host:port". Call this in a greenlet of a hub. Raises OSError."""
    host, port = split_address(address)
    try:
        return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
    except socket.gaierror:  # a name, which needs a DNS query; only gevent's resolver leaves the hub running
        return list(gevent.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))


def _resolve_beside(address: str) -> list[Any]:
    """Like `resolve`, for a function that spawn_beside runs."""
    if monkey.is_module_patched("threading") and not interpreter_is_ending():  # gevent's resolver starts threads
        return resolve(address)
    return list(_native_getaddrinfo(*split_address(address), type=socket.SOCK_STREAM))


def grpc_target(places: list[Any]) -> str:
    """Return the target with which gRPC tries these socket addresses in order."""
    if all(len(place) == 2 for place in places):
        return "ipv4:" + ",".join(f"{ip}:{port}" for ip, port in places)
    return "ipv6:" + ",".join(_as_ipv6(*place) for place in places)  # a target has only one family


def _as_ipv6(ip: str, port: int, flow: int = 0, scope: int = 0) -> str:
    if ":" not in ip:
        return f"[::ffff:{ip}]:{port}"
    return f"[{ip.partition('%')[0]}%25{scope}]:{port}" if scope else f"[{ip}]:{port}"


class NameLookup:
    """Keeps the gRPC target for a host name current while it is in use. Use it only where gRPC may be used.

    One lookup runs at a time. A failed lookup keeps the earlier addresses, so an outage of the name server does not
    end working connections.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._lock = native_lock()
        self._places: list[Any] = []
        self._target = ""
        self._error = "no answer in time"
        self._ended_at = self._used_at = -math.inf
        self._is_running = False
        self._waiters: set[Waiter] = set()

    @property
    def is_needed(self) -> bool:
        """Whether `target` waits for a lookup, because the addresses are unknown or were not used recently."""
        return not self._target or monotonic() - self._used_at > IDLE_SECONDS

    def target(self, timeout_seconds: float) -> str:
        """Return the target with the name's addresses. Raises grpc.RpcError if the name has never had any."""
        waiter = Waiter() if self.is_needed else None
        with self._lock:
            starts = not self._is_running and (waiter is not None or monotonic() - self._ended_at > REFRESH_SECONDS)
            self._is_running |= starts
            if waiter is not None:
                self._waiters.add(waiter)
        if starts:
            try:
                spawn_beside(self._look_up, name="geraft lookup")
            except NodeStopped:  # no thread can be started
                self._look_up()
        if waiter is not None and not waiter.wait(timeout_seconds):
            with self._lock:
                self._waiters.discard(waiter)
        self._used_at = monotonic()
        if not self._target:
            host, _ = split_address(self._address)
            raise _unresolved_error_class()(f"{NEVER_CONNECTED}: the name {host} can't be resolved ({self._error})")
        return self._target

    def _look_up(self) -> None:
        try:
            places = [place for *_, place in _resolve_beside(self._address)]
            if places and set(places) != set(self._places):  # name servers rotate the order
                self._places, self._target = places, grpc_target(places)
        except OSError as error:
            self._error = error.strerror or str(error)
        except UnicodeError:
            self._error = "it is not a valid host name"
        finally:
            with self._lock:
                self._is_running, self._ended_at = False, monotonic()
                waiters, self._waiters = list(self._waiters), set()
            finish(waiters, [None] * len(waiters))


@cache
def _unresolved_error_class() -> type[Exception]:
    """Define the class at its first use, because its base class loads gRPC."""

    class NameNotResolved(grpc.RpcError):
        """Has the form of gRPC's error for a call that got no connection."""

        def code(self) -> grpc.StatusCode:
            return grpc.StatusCode.UNAVAILABLE

        def details(self) -> str:
            return str(self)

        def trailing_metadata(self) -> tuple[()]:
            return ()

    return NameNotResolved
