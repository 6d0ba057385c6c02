"""All that listens: sockets of the hub's, and gRPC servers."""

from __future__ import annotations

import errno
import os
import resource
import socket
from _socket import socket as native_socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from ipaddress import ip_address
from typing import Any

from geraft.common.forks import listens_on, made_by_grpc, use_grpc
from geraft.config import Config
from geraft.errors import AddressInUse, ConfigError, NodeStopped
from geraft.names import join_address, split_address
from geraft.threads.native import native_lock
from geraft.threads.single_flight import SingleFlight
from geraft.transport.grpc_mode import GrpcMode, interpreter_ends
from geraft.transport.lazy_grpc import grpc
from geraft.transport.relay import HiddenSocket, check_place

CONNECTIONS_MAX = 10_000
START_SECONDS = 30.0
"""What it may take to listen."""
UNREAD_BYTES_MAX = 256 * 1024
"""So much of each RPC may wait in gRPC."""


def _listen(server: grpc.Server, address: str) -> int:
    """The port. Raises RuntimeError if gRPC can't have it."""
    return server.add_insecure_port(address)


def _connections_max() -> int:
    """As many as leave half of the process's file descriptors to its stores and to everything else."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return CONNECTIONS_MAX if descriptors < 0 else max(min(descriptors // 2, CONNECTIONS_MAX), 16)


def relayed_max() -> int:
    """The same for connections that are handed on to a gRPC server. They take three descriptors each, so a quarter of
    all is left to others."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return CONNECTIONS_MAX if descriptors < 0 else max(min(descriptors // 4, CONNECTIONS_MAX), 16)


def server_options(bytes_max: int) -> tuple[tuple[str, int], ...]:
    """The options of every gRPC server with a node on it."""
    return (
        # gRPC takes so much of a message before anybody reads it. By default it lets that grow with the bandwidth, to
        # whole messages of each caller; the rest of one that is being read comes all the same.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", UNREAD_BYTES_MAX),
        # Connections over which nothing is said, or nothing any more, hold a descriptor each.
        ("grpc.max_allowed_incoming_connections", _connections_max()),
        ("grpc.server_handshake_timeout_ms", 5000),
        ("grpc.max_connection_idle_ms", 60_000),
        ("grpc.max_send_message_length", bytes_max),
        ("grpc.max_receive_message_length", bytes_max),
        # Peers ping twice a second to notice a stopped process: that is no misbehaviour.
        ("grpc.http2.min_ping_interval_without_data_ms", 100),
        ("grpc.http2.min_recv_ping_interval_without_data_ms", 100),
        ("grpc.http2.max_ping_strikes", 0),
        ("grpc.keepalive_permit_without_calls", 1),
        # Callers that vanished without a word are noticed too, and their streams ended.
        ("grpc.keepalive_time_ms", 5000),
        ("grpc.keepalive_timeout_ms", 5000),
        ("grpc.http2.ping_timeout_ms", 5000),
    )


def _grpc_server(
    handlers: Sequence[grpc.GenericRpcHandler], executor: Any, config: Config, rpcs_max: int
) -> grpc.Server:
    use_grpc()
    return grpc.server(
        executor,
        handlers=list(handlers),
        options=[("grpc.so_reuseport", 0), *server_options(config.message_bytes_max)],  # or two could bind it
        maximum_concurrent_rpcs=rpcs_max,
    )


def listen(
    address: str,
    handlers: Sequence[grpc.GenericRpcHandler],
    executor: Any,
    config: Config,
    rpcs_max: int,
) -> tuple[grpc.Server, str]:
    """A gRPC server that has its port, to be started, and the address with that port. Port 0 picks one.

    Where gRPC may be used. Raises AddressInUse, or ConfigError if it is no address of this machine.
    """
    host, _ = split_address(address)
    check_free(address)
    server = _grpc_server(handlers, executor, config, rpcs_max)
    try:
        port = _listen(server, address)
    except RuntimeError as error:
        raise AddressInUse(f"{address} was taken just now, or gRPC can't listen there: {error}") from None
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    listens_on(server, (str(where[0]) for *_, where in found), port)
    return made_by_grpc(server), join_address(host, port)


class ServerBehind:
    """A gRPC server behind a port that is not gRPC's own. It starts with the first caller who needs it: where all speak
    in frames, there is none of it, nor of its threads.

    handlers: makes them, when it starts. Any thread.
    """

    def __init__(
        self, handlers: Callable[[], Sequence[grpc.GenericRpcHandler]], mode: GrpcMode, config: Config, rpcs_max: int
    ) -> None:
        """Raises ConfigError if it could listen nowhere."""
        check_place()
        self._handlers = handlers
        self._mode = mode
        self._config = config
        self._rpcs_max = rpcs_max
        self._starting = SingleFlight()
        self._lock = native_lock()  # of what follows
        self._server: grpc.Server | None = None
        self._way: HiddenSocket | None = None
        self._ended = False

    def way(self) -> HiddenSocket:
        """The way to it; blocks until it listens, a greenlet alone. Raises ConfigError and NodeStopped."""
        while self._way is None:
            if self._ended:
                raise NodeStopped("the node is stopping")
            self._starting.run(lambda: self._mode.call(self._start, timeout_seconds=START_SECONDS))
        return self._way

    def _start(self) -> None:
        _check_descriptors()
        server = _grpc_server(self._handlers(), self._mode.executor(self._rpcs_max), self._config, self._rpcs_max)
        try:
            way = HiddenSocket(lambda name: server.add_insecure_port(f"unix:{name}"))
        except RuntimeError as error:
            raise ConfigError(f"gRPC can't listen on a socket in a directory for temporary files: {error}") from None
        listens_on(server, (way.name,), 0)
        made_by_grpc(server).start()
        with self._lock:
            too_late = self._ended or self._way is not None  # one that took too long, and was begun again
            if not too_late:
                self._server, self._way = server, way
        if too_late:
            server.stop(None)
            way.close()

    def stop(self, grace_seconds: float, timeout_seconds: float) -> None:
        """Take no more RPCs, and give those under way grace_seconds to end. Again is no error."""
        with self._lock:
            self._ended = True
            server, self._server = self._server, None
        if server is not None:
            stop_server(server, self._mode, grace_seconds, timeout_seconds)

    def close(self) -> None:
        """Nobody will ask the way any more."""
        with self._lock:
            way, self._way = self._way, None
        if way is not None:
            way.close()


DESCRIPTORS_LEAST = 32
"""So many must be free when gRPC starts: without those that it begins with it ends the whole process."""


def _check_descriptors() -> None:
    """Raises OSError if the process has too few left."""
    with ExitStack() as opened:
        for _ in range(DESCRIPTORS_LEAST):
            opened.callback(os.close, os.open(os.devnull, os.O_RDONLY))


def stop_server(server: grpc.Server, mode: GrpcMode, grace_seconds: float, timeout_seconds: float) -> None:
    """End it, and what it serves after grace_seconds. Blocks until it has ended, for timeout_seconds at most."""

    def stop() -> None:
        # With a grace gRPC starts a thread that waits for it.
        server.stop(None if interpreter_ends() else grace_seconds).wait(timeout_seconds)

    mode.call(stop, timeout_seconds=timeout_seconds + 1.0)


def check_free(address: str, *, guarded: bool = True) -> None:
    """Raise AddressInUse if any socket listens there already, ConfigError if it is no address of this machine, or one
    that other machines reach unless it is guarded.

    gRPC would be content with one free address of all those that a name has, and tells no reasons.
    """
    probes = _bound(address, 0)
    exposed = _is_exposed(probes)
    for probe in probes:
        probe.close()
    if exposed and not guarded:
        raise exposed_without_tls(address)


def exposed_without_tls(address: str) -> ConfigError:
    """Why a node does not listen there."""
    return ConfigError(
        f"other machines reach {address}, and without TLS whoever does so can take all data, and the cluster: pass tls="
        " (--tls-dir) with what `geraft certs` makes, or insecure=True (--insecure) if you trust all of them"
    )


def _is_exposed(sockets: Sequence[native_socket]) -> bool:
    """Whether other machines reach one of these sockets."""
    hosts = [sock.getsockname()[0].partition("%")[0] for sock in sockets]
    return not all(ip_address(host).is_loopback for host in hosts)


PORTS_TRIED = 10
"""Free ports that are tried until one is free at every address of a name."""


def bind(address: str) -> tuple[list[native_socket], str, bool]:
    """Listen at every address that the name has: the sockets, the address with its port, and whether other machines
    reach it. Port 0 picks one.

    May block for a name. Raises AddressInUse, or ConfigError if it is no address of this machine.
    """
    host, port = split_address(address)
    for tried in range(PORTS_TRIED):
        try:
            sockets = _bound(address, socket.SOMAXCONN)
            return sockets, join_address(host, sockets[0].getsockname()[1]), _is_exposed(sockets)
        except AddressInUse:
            if port or tried == PORTS_TRIED - 1:
                raise
    raise AssertionError("unreachable")


def _bound(address: str, backlog: int) -> list[native_socket]:
    """One socket for each address that the name has, all on one port. They listen if there is a backlog."""
    host, port = split_address(address)
    try:
        found: Any = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        raise ConfigError(f"can't listen on {address}: {error}") from None
    everywhere = host in ("::", "0.0.0.0") and socket.has_dualstack_ipv6()
    if everywhere:  # either stands for all addresses of both families, as gRPC has it
        found = [(socket.AF_INET6, socket.SOCK_STREAM, 0, "", ("::", port))]
    bound: list[native_socket] = []
    try:
        for family, kind, protocol, _, where in found:
            try:
                made = native_socket(family, kind, protocol)
            except OSError:
                continue  # a family that this machine doesn't have
            bound.append(made)
            made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not everywhere)
            try:
                made.bind((where[0], bound[0].getsockname()[1] if len(bound) > 1 else port, *where[2:]))
                if backlog:
                    made.setblocking(False)
                    made.listen(backlog)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    raise AddressInUse(
                        f"{address} is in use: another process or another node listens there; stop it or choose another"
                    ) from None
                if error.errno == errno.EADDRNOTAVAIL and family == socket.AF_INET6:
                    bound.pop().close()  # "localhost" names ::1 also where IPv6 is off
                    continue
                if error.errno == errno.EADDRNOTAVAIL:
                    raise ConfigError(
                        f"can't listen on {address}: this machine has no such address. If the others reach it there all"
                        f" the same, as in a container, listen on {join_address('0.0.0.0', port)}"
                    ) from None
                raise ConfigError(f"can't listen on {address}: {error}") from None
        if not bound:
            raise ConfigError(f"can't listen on {address}: this machine has none of its addresses")
        return bound
    except BaseException:
        for each in bound:
            each.close()
        raise
