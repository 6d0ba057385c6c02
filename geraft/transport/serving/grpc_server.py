"""The gRPC server of a node. The node's port (port.py) relays connections to it, and it starts at the first connection
that needs gRPC."""

from __future__ import annotations

import os
import resource
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from geraft.common.forks import (
    keep_after_fork,
    never_free,
    prepare_grpc,
    register_listener,
)
from geraft.common.platform import PrivateSocket, make_short_directory
from geraft.config import Config
from geraft.errors import ConfigError, NodeStopped
from geraft.threads.native import interpreter_is_ending, native_lock
from geraft.threads.single_flight import SingleFlight
from geraft.transport.protocol.frames import UNHEARD_SECONDS
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc


def check_socket_directory() -> None:
    """Raise ConfigError if no temporary directory is available for a PrivateSocket."""
    os.rmdir(make_short_directory())


CONNECTIONS_MAX = 10_000
START_SECONDS = 30.0
"""Time limit for starting to listen."""
PING_SECONDS = 90
"""Time limit for the answer to a ping.

The answer may be queued behind a full flow-control window of 2.5 MiB from the caller. This limit is enough for that on
a link of 32 KiB a second. If the caller's machine acknowledges no data at all, the connection is closed earlier, after
frames.UNHEARD_SECONDS.
"""
UNREAD_BYTES_MAX = 256 * 1024
"""Limit for the data of one RPC that gRPC buffers before a handler reads it."""


def _connections_max() -> int:
    """Return the limit for connections: half of the process's file descriptors. The rest is left for stores and other
    files."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return CONNECTIONS_MAX if descriptors < 0 else max(min(descriptors // 2, CONNECTIONS_MAX), 16)


def relayed_max() -> int:
    """Return the maximum number of connections that the port relays to gRPC.

    The limit is at most a quarter of the process's file descriptors. Each connection takes three descriptors, so
    another quarter remains for other uses.
    """
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return CONNECTIONS_MAX if descriptors < 0 else max(min(descriptors // 4, CONNECTIONS_MAX), 16)


def server_options(bytes_max: int) -> tuple[tuple[str, int], ...]:
    """Options of every gRPC server that serves a node."""
    return (
        # gRPC buffers this much of a message before a handler reads it. By default the limit grows with the bandwidth,
        # up to whole messages of each caller. A message that is being read arrives completely all the same.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", UNREAD_BYTES_MAX),
        # Idle and dead connections hold a descriptor each.
        ("grpc.max_allowed_incoming_connections", _connections_max()),
        ("grpc.server_handshake_timeout_ms", 5000),
        ("grpc.max_connection_idle_ms", 60_000),
        ("grpc.max_send_message_length", -1),  # the caller sets the limit
        ("grpc.max_receive_message_length", bytes_max),
        # Peers ping twice a second to notice a stopped process; gRPC must not treat that as abuse.
        ("grpc.http2.min_ping_interval_without_data_ms", 100),
        ("grpc.http2.min_recv_ping_interval_without_data_ms", 100),
        ("grpc.http2.max_ping_strikes", 0),
        ("grpc.keepalive_permit_without_calls", 1),
        # Callers that disappeared without closing are noticed, too, and their streams ended.
        ("grpc.keepalive_time_ms", 5000),
        ("grpc.keepalive_timeout_ms", UNHEARD_SECONDS * 1000),  # the system's limit for unacknowledged data
        ("grpc.http2.ping_timeout_ms", PING_SECONDS * 1000),
    )


def _grpc_server(
    handlers: Sequence[grpc.GenericRpcHandler], executor: Any, config: Config, rpcs_max: int
) -> grpc.Server:
    prepare_grpc()
    return grpc.server(
        executor,
        handlers=list(handlers),
        # With it a second server could bind the same port.
        options=[("grpc.so_reuseport", 0), *server_options(config.message_bytes_max)],
        maximum_concurrent_rpcs=rpcs_max,
    )


def start_server(server: grpc.Server) -> None:
    """Start a gRPC server that listens. Raises NodeStopped if the interpreter has begun to shut down."""
    try:
        server.start()
    except RuntimeError as error:
        never_free(server)  # that would wait for ever for the thread that Python did not start
        raise NodeStopped(f"the interpreter is shutting down, and can't start gRPC: {error}") from None


class LazyGrpcServer:
    """A gRPC server behind the node's port, which starts when the first caller needs it. Safe in any thread.

    If all peers and clients of a node use frames, neither the server nor its threads are created.

    handlers: a function that returns the server's handlers; it is called when the server starts.

    The server listens on a Unix socket that only its own process can reach. In a monkey-patched process the gRPC
    library is loaded as soon as the hub starts, because its gevent mode must be bound to that hub.
    """

    def __init__(
        self,
        handlers: Callable[[], Sequence[grpc.GenericRpcHandler]],
        mode: GrpcMode,
        executor: Any,
        config: Config,
        rpcs_max: int,
    ) -> None:
        """Raises ConfigError if no temporary directory is available for the server's socket."""
        check_socket_directory()
        self._handlers = handlers
        self._mode = mode
        self._executor = executor
        self._config = config
        self._rpcs_max = rpcs_max
        self._starting = SingleFlight()
        self._lock = native_lock()  # protects the fields below
        self._server: grpc.Server | None = None
        self._server_socket: PrivateSocket | None = None
        self._ended = False

    def server_socket(self) -> PrivateSocket:
        """Return the socket on which the server listens, and start the server first if needed.

        Blocks only the calling thread or greenlet. Raises ConfigError and NodeStopped.
        """
        while self._server_socket is None:
            if self._ended:
                raise NodeStopped("the node is stopping")
            self._starting.run(lambda: self._mode.call(self._start, timeout_seconds=START_SECONDS))
        return self._server_socket

    def _start(self) -> None:
        _check_descriptors()
        if interpreter_is_ending():  # gRPC would create a server without its thread, which Python could never free
            raise NodeStopped("the interpreter is shutting down, and can't start gRPC")
        server = _grpc_server(self._handlers(), self._executor, self._config, self._rpcs_max)
        try:
            server_socket = PrivateSocket(lambda name: server.add_insecure_port(f"unix:{name}"))
        except RuntimeError as error:
            raise ConfigError(f"gRPC can't listen on a socket in a directory for temporary files: {error}") from None
        register_listener(server, server_socket.name)
        try:
            start_server(keep_after_fork(server))
        except NodeStopped:
            server_socket.close()
            raise
        with self._lock:
            too_late = (
                self._ended or self._server_socket is not None
            )  # an earlier start exceeded its timeout and was repeated
            if not too_late:
                self._server, self._server_socket = server, server_socket
        if too_late:
            server.stop(None)
            server_socket.close()

    def stop(self, grace_seconds: float, timeout_seconds: float) -> None:
        """Accept no more RPCs, and give the running RPCs grace_seconds to finish. Idempotent."""
        with self._lock:
            self._ended = True
            server, self._server = self._server, None
        if server is not None:
            stop_server(server, self._mode, grace_seconds, timeout_seconds)

    def close(self) -> None:
        """Release the server's socket."""
        with self._lock:
            server_socket, self._server_socket = self._server_socket, None
        if server_socket is not None:
            server_socket.close()


DESCRIPTORS_LEAST = 32
"""Number of free file descriptors that gRPC needs to start. With fewer it aborts the whole process."""


def _check_descriptors() -> None:
    """Raise OSError if the process has too few free descriptors."""
    with ExitStack() as opened:
        for _ in range(DESCRIPTORS_LEAST):
            opened.callback(os.close, os.open(os.devnull, os.O_RDONLY))


def stop_server(server: grpc.Server, mode: GrpcMode, grace_seconds: float, timeout_seconds: float) -> None:
    """Stop the server, and cancel its RPCs after grace_seconds. Blocks until it has stopped, at most for
    timeout_seconds."""

    def stop() -> None:
        # With a grace period gRPC starts a thread that waits for its end.
        server.stop(None if interpreter_is_ending() else grace_seconds).wait(timeout_seconds)

    mode.call(stop, timeout_seconds=timeout_seconds + 1.0)
