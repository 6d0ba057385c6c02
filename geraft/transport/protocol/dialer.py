"""Outgoing connections and gRPC channels, with or without TLS."""

from __future__ import annotations

import errno
import math
import os
import ssl
from _socket import SO_ERROR, SOL_SOCKET
from _socket import socket as native_socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent import futures
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import Any, NoReturn
from urllib.parse import quote
from weakref import WeakSet, WeakValueDictionary

import gevent.socket
from gevent.lock import BoundedSemaphore

from geraft.common.forks import keep_after_fork
from geraft.common.time_limits import time_limits
from geraft.config import Config
from geraft.errors import AccessDenied
from geraft.names import has_host_name
from geraft.security.tls import Tls, TlsCredentials
from geraft.threads.hub import HubThread, load_grpc
from geraft.threads.native import interpreter_is_ending, monotonic, native_lock
from geraft.transport.protocol.failures import as_rpc_error, error_from_secret
from geraft.transport.protocol.frames import shut
from geraft.transport.protocol.grpc_mode import submit_beside
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.resolver import (
    HostName,
    NameNotResolved,
    Place,
    family_of,
    grpc_target,
    host_name,
    resolve,
    with_lookup_failure,
)
from geraft.transport.protocol.tls_socket import TlsSocket
from geraft.transport.serving.unix_socket import connect_unix, reachable

HANDSHAKES_MAX = 8
"""Maximum number of concurrent TLS handshakes from the clients of a process to one server, for each kind of
connection.

Without a limit, hundreds of handshakes would share the CPU until all of them time out.
"""
TURN_SECONDS = 10.0
"""Longest wait for one of the HANDSHAKES_MAX handshake slots."""
IDLE_SECONDS = 10.0
"""Time without calls after which gRPC closes a connection. The next call opens a new one."""
REFRESH_SECONDS = 1.0
"""Interval between the lookups of a host name while a gRPC channel to it is in use."""
MOVE_CHECK_SECONDS = 0.02
"""Interval at which a connection that is being opened compares its address with those of the host name."""
UNCONFIRMED_SECONDS = 0.25
"""Interval at which a connection checks its host name again while no lookup has confirmed the address."""

_turns: WeakValueDictionary[tuple[HubThread, str, str], BoundedSemaphore] = WeakValueDictionary()


def _dial(address: str, options: Sequence[tuple[str, Any]], credentials: TlsCredentials | None = None) -> grpc.Channel:
    if credentials is None:
        return grpc.insecure_channel(address, options=options)
    if credentials.token:
        shown = grpc.composite_channel_credentials(
            grpc.ssl_channel_credentials(credentials.authorities), grpc.access_token_call_credentials(credentials.token)
        )
    else:
        shown = grpc.ssl_channel_credentials(credentials.authorities, credentials.key, credentials.certificate)
    return grpc.secure_channel(address, shown, options=options)


def connect(address: str, timeout_seconds: float) -> native_socket:
    """Open a TCP connection for frames. Call this in a greenlet of a hub. Raises OSError."""
    if not has_host_name(address):
        return _connect_to_any(resolve(address), timeout_seconds)
    name = host_name(address)
    try:
        places = name.resolve(timeout_seconds)
        try:
            return _connect_to_any(places, timeout_seconds, name)
        except _NameMoved:
            return _connect_to_any(name.places or name.resolve(0.0), timeout_seconds)
    except OSError as error:  # also the caller's time limit, whose message would blame the server
        if not name.places:
            raise name.unresolved_error() from None
        if name.failure:
            raise OSError(error.errno, with_lookup_failure(error.strerror or str(error), address)) from None
        raise


class _NameMoved(Exception):
    """A lookup has replaced the address to which a connection was being opened."""


def _connect_to_any(places: list[Place], timeout_seconds: float, name: HostName | None = None) -> native_socket:
    """Try the addresses in order. Raises OSError, and _NameMoved if a name is given."""
    errors: list[OSError] = []
    for place in places:
        try:
            with closing(native_socket(family_of(place))) as dialled:
                dialled.setblocking(False)
                _connect_socket(dialled, place, timeout_seconds, name)
                return native_socket(fileno=dialled.detach())
        except OSError as error:
            errors.append(error)
    # An unreachable address is the more useful error.
    raise next((error for error in errors if not isinstance(error, ConnectionRefusedError)), errors[-1])


def _connect_socket(sock: native_socket, place: Place, timeout_seconds: float, name: HostName | None) -> None:
    """Connect a non-blocking socket. An outdated address may never answer, so watch the name meanwhile."""
    deadline = monotonic() + timeout_seconds
    code = sock.connect_ex(place)
    while code == errno.EINPROGRESS:
        seconds = max(deadline - monotonic(), 0.0)
        if _becomes_writable(sock, seconds if name is None else min(seconds, MOVE_CHECK_SECONDS)):
            code = sock.getsockopt(SOL_SOCKET, SO_ERROR)
        elif name is not None and place not in name.places:
            raise _NameMoved
        elif monotonic() >= deadline:
            raise TimeoutError("timed out")
        elif name is not None and name.failure:
            name.refresh(UNCONFIRMED_SECONDS)
    if code:
        raise OSError(code, os.strerror(code))


def _becomes_writable(sock: native_socket, seconds: float) -> bool:
    is_writable = False
    with gevent.Timeout(seconds, False):
        gevent.socket.wait_write(sock.fileno())
        is_writable = True
    return is_writable


def _shut_if_moved(sock: native_socket, name: HostName, dialled_at: float) -> None:
    """Wait until a lookup confirms the address of a new connection, and end the connection if the name has moved.

    Another server may have the old address now, and a client would stay connected to it. Runs as a greenlet of the
    connection's hub.
    """
    with suppress(OSError):  # the connection has ended
        while sock.getpeername() in name.places:
            if name.is_current or name.resolved_at >= dialled_at:
                return
            gevent.sleep(UNCONFIRMED_SECONDS)
        if name.changed_at >= dialled_at and not name.is_rotating:
            shut(sock)


def is_refused(address: str, timeout_seconds: float) -> bool:
    """Return whether every address of the host refuses connections, which means that nothing listens there.

    Call this in a greenlet of a hub.
    """
    try:
        connect(address, timeout_seconds).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        pass
    return False


def channel_options(bytes_max: int, keepalive_ms: int = 500) -> list[tuple[str, int]]:
    """Return the options that every gRPC channel uses.

    A peer that stops responding is detected within keepalive_ms + 1 s. gRPC sends no ping while bytes arrive. A
    restarted peer is reconnected within about 0.25 s.

    A ping is queued behind the data of its connection, so channels with much data need longer limits. Ordinary calls
    fail after 2 s of silence, a snapshot or backup after 8 s (BULK_OPTIONS), and a large request after 40 s
    (PATIENT_OPTIONS).
    """
    ping_ms = int(time_limits.connection_ping_seconds * 1000)
    return [
        ("grpc.max_send_message_length", bytes_max),
        ("grpc.max_receive_message_length", bytes_max),
        ("grpc.use_local_subchannel_pool", 1),  # without it a closed channel may leave its connection open
        ("grpc.keepalive_time_ms", keepalive_ms),
        ("grpc.keepalive_timeout_ms", ping_ms),
        ("grpc.http2.ping_timeout_ms", ping_ms),  # the default of 60 s overrules keepalive_timeout_ms
        ("grpc.keepalive_permit_without_calls", 1),
        # A window of fixed size. gRPC would measure the bandwidth with pings, whose answers wait behind the data and
        # time out on a slow link. It would also keep a grown window in memory on both sides.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", 2 * 1024 * 1024),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.initial_reconnect_backoff_ms", 50),
        # Also the connect timeout: a stopped process accepts connections without responding.
        ("grpc.min_reconnect_backoff_ms", ping_ms),
        ("grpc.max_reconnect_backoff_ms", 200),
        ("grpc.enable_http_proxy", 0),  # members connect directly, whatever the environment sets for the web
        ("grpc.enable_retries", 0),
        ("grpc.client_idle_timeout_ms", int(IDLE_SECONDS * 1000)),  # or two processes would ping each other for ever
    ]


BULK_OPTIONS = [
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.ping_timeout_ms", 3000),
]
"""Options that a channel for snapshots adds to channel_options. A long transfer must survive pauses in the data."""
PATIENT_OPTIONS = [
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 30_000),
    ("grpc.http2.ping_timeout_ms", 30_000),
]
"""Options that a channel for large messages adds to channel_options. Its ping timeouts are long, because on a slow
link gRPC's pings are queued behind the data."""


class Dialer:
    """Creates connections and channels to servers.

    message_bytes_max: the size of the largest message in either direction.
    dial: a mapping from a member's address to the address that is used to connect to it.
    tls: the credentials of this process, and the authorities that it trusts.
    """

    def __init__(
        self,
        message_bytes_max: int,
        *,
        keepalive_ms: int = 500,
        dial: Mapping[str, str] | None = None,
        tls: Tls | None = None,
    ) -> None:
        self._dial = dict(dial or {})
        self._tls = tls if tls is not None and tls.plain != "dial" else None
        self._dialled: WeakSet[TlsSocket] = WeakSet()
        self.message_bytes_max = int(message_bytes_max)
        self.takes_turns = False
        """Whether `turn` limits the number of concurrent handshakes. True for clients, because a process may have
        hundreds of clients."""
        self.beside: Callable[[str], str] | None = None
        """Maps a node's address to the path of its Unix socket, which processes of the same user may use instead.
        Returns "" if the node has no such socket."""
        self._options = channel_options(int(message_bytes_max), keepalive_ms)

    @classmethod
    def of(cls, config: Config, dial: Mapping[str, str] | None = None, tls: Tls | None = None) -> Dialer:
        """Create the dialer with which a node of this config connects to the members of its cluster."""
        return cls(config.largest_message_bytes, dial=dial, tls=tls)

    @property
    def encrypts(self) -> bool:
        """Whether all connections use TLS."""
        return self._tls is not None

    @property
    def has_secret(self) -> bool:
        """Whether all connections use TLS with credentials from a secret."""
        return self._tls is not None and self._tls.is_from_secret

    @property
    def handshake_seconds(self) -> float:
        """Return the time that a new connection may take for its TLS handshake, in addition to the timeout of its
        first request; 0 without TLS."""
        return time_limits.connection_handshake_seconds if self.encrypts else 0.0

    @property
    def credentials(self) -> TlsCredentials | None:
        """The credentials that a new connection shows; None without TLS."""
        return self._tls.credentials if self._tls is not None else None

    @property
    def token(self) -> str:
        """Token that is sent in place of a certificate; "" without one."""
        return self._tls.credentials.token if self._tls is not None else ""

    def reached_at(self, address: str) -> str:
        """Return the address to connect to for the server with this address. The two differ if `dial` has an entry
        for it."""
        return self._dial.get(address, address)

    def channel(self, address: str, id: str = "") -> LazyChannel:
        """Return a channel for messages that must not wait behind others.

        id: id of the expected member. With TLS any other server is rejected.
        """
        return self._create_channel(address, id, self._options)

    def bulk_channel(self, address: str, id: str = "") -> LazyChannel:
        """Channel for snapshots, over a connection of its own: calls and votes do not queue behind the data."""
        return self._create_channel(address, id, list({**dict(self._options), **dict(BULK_OPTIONS)}.items()))

    def patient_channel(self, address: str, id: str = "") -> LazyChannel:
        """Return a channel for large messages, with its own connection.

        This channel does not detect an unresponsive server; use a second channel for that.
        """
        return self._create_channel(address, id, list({**dict(self._options), **dict(PATIENT_OPTIONS)}.items()))

    def _create_channel(self, address: str, id: str, options: Sequence[tuple[str, Any]]) -> LazyChannel:
        channel_to = partial(self._channel_to, id=id, options=options)
        reached_at = self.reached_at(address)
        to_port: LazyChannel
        if has_host_name(reached_at):
            # A proxy may route by the authority. With TLS, the authority is the name in the certificate.
            named = options if self.encrypts else [*options, ("grpc.default_authority", reached_at)]
            to_port = NamedChannel(reached_at, options, partial(channel_to, options=named))
        else:
            to_port = channel_to(reached_at)
        if self.beside is None:
            return to_port
        return SocketOrPortChannel(to_port, options, partial(self.beside, address), channel_to)

    def _channel_to(self, target: str, id: str, options: Sequence[tuple[str, Any]]) -> LazyChannel:
        if self._tls is None:
            return LazyChannel(target, options)
        ours = {
            **dict(options),
            "grpc.ssl_target_name_override": self._tls.server_name(id),
            # Also the connect timeout, as in channel_options.
            "grpc.min_reconnect_backoff_ms": int(time_limits.connection_handshake_seconds * 1000),
        }
        return SecureChannel(target, list(ours.items()), self._tls)

    @contextmanager
    def turn(self, hub: HubThread, address: str, kind: str) -> Iterator[None]:
        """Hold one of HANDSHAKES_MAX handshake slots within the context, if takes_turns is set and TLS is used.

        Start any timeouts inside the context, so that they exclude the wait for the slot. Call this in a greenlet of
        the hub. Raises TimeoutError.
        """
        if not (self.takes_turns and self.encrypts):
            yield
            return
        places = _turns.setdefault((hub, address, kind), BoundedSemaphore(HANDSHAKES_MAX))
        if not places.acquire(timeout=TURN_SECONDS):
            raise TimeoutError(
                errno.ETIMEDOUT, "too many clients of this process wait for a TLS handshake with the server"
            )
        try:
            yield
        finally:
            places.release()

    def connect(
        self, hub: HubThread, address: str, id: str, timeout_seconds: float, *, shows_identity: bool = False
    ) -> native_socket:
        """Open a connection for frames to the member with this id, or to any member if the id is empty.

        Call this in a greenlet of the hub. Raises OSError (including ssl.SSLError), and AccessDenied if a different
        server answers.

        shows_identity: if True, use TLS on a node's Unix socket too, as gRPC does.
        """
        local = None
        if self.beside is not None and (path := self.beside(address)):
            with suppress(OSError):  # the node has just ended, or has no such socket
                local = connect_unix(path)
        dialled_at = monotonic()
        sock = local or connect(address, timeout_seconds)
        if self._tls is not None and (shows_identity or not local):
            sock = self._encrypt(hub, sock, self._tls.credentials, address, id)
        if not local and has_host_name(address):
            gevent.spawn(_shut_if_moved, sock, host_name(address), dialled_at)
        return sock

    def _encrypt(
        self, hub: HubThread, sock: native_socket, credentials: TlsCredentials, address: str, id: str
    ) -> TlsSocket:
        """Make the TLS handshake, and check the server's identity."""
        encrypted = TlsSocket(sock, credentials, dialled=True)
        try:
            with gevent.Timeout(
                time_limits.connection_handshake_seconds, TimeoutError("the TLS handshake took too long")
            ):
                encrypted.shake_hands(hub)
            encrypted.identify(of_our_cluster=bool(id))
            if not encrypted.proven_member or encrypted.proven_member != (id or encrypted.proven_member):
                wanted = f"member {id}" if id else "a member"
                raise AccessDenied(f"{address} shows the certificate of {encrypted.identity}, not of {wanted}")
        except BaseException as error:
            encrypted.close()
            if self.has_secret and isinstance(error, ssl.SSLError):
                raise error_from_secret(str(error.reason), address) or error from None
            raise
        self._dialled.add(encrypted)
        return encrypted

    def close_expired(self) -> None:
        """Close connections in frames whose server's certificate has expired, or was issued by an authority that is not
        trusted any more. Runs on the hub."""
        if self._tls is not None:
            for sock in [each for each in self._dialled if each.is_expired(self._tls.credentials)]:
                self._dialled.discard(sock)
                shut(sock)


GRPC_BYTES_MAX = 4 * 1024 * 1024
"""gRPC's default for the largest message."""


class LazyChannel:
    """A gRPC channel that is created at its first use. Code that runs where gRPC may not be used can still create
    and hold this object."""

    is_replaceable = False
    """Whether `get` may return another gRPC channel later. A call must then not wait for a connection without a time
    limit, because its channel may have outdated addresses or credentials."""

    def __init__(self, address: str, options: Sequence[tuple[str, Any]]) -> None:
        self.address = address
        self._options = options
        self._lock = native_lock()
        self._channel: grpc.Channel | None = None
        self._closed = False

    @property
    def message_bytes_max(self) -> int:
        """Largest message that may arrive over the channel."""
        return int(dict(self._options).get("grpc.max_receive_message_length", GRPC_BYTES_MAX))

    @property
    def needs_lookup(self) -> bool:
        """Whether `get` may block to resolve a host name."""
        return False

    def get(self, timeout_seconds: float | None = None) -> grpc.Channel:
        """Return the gRPC channel. Call this only where gRPC may be used.

        Blocks for at most timeout_seconds to resolve a host name, and raises grpc.RpcError if it has no address.

        Raises ValueError once the channel is closed, as gRPC's own calls do. If the interpreter is shutting down and
        can't start threads, the returned channel supports only unary calls.
        """
        channel = self._get()
        return ShutdownChannel(channel) if interpreter_is_ending() else channel  # type: ignore[return-value]

    def _get(self) -> grpc.Channel:
        if self._channel is not None:
            return self._channel
        load_grpc()
        # Outside the lock, as it may switch greenlets.
        made = keep_after_fork(self._dialled())
        with self._lock:
            closed = self._closed
            if self._channel is None and not closed:
                self._channel = made
            kept = self._channel
        if kept is not made:
            made.close()
        if closed or kept is None:
            raise ValueError("the channel was closed")
        return kept

    def _dialled(self) -> grpc.Channel:
        return _dial(self.address, self._options)

    def close(self) -> None:
        """Close the channel. Idempotent. Call this only where gRPC may be used."""
        with self._lock:
            self._closed = True
        # At the end of the process the connection closes anyway, and gRPC would wait for a thread that can't start any
        # more.
        if self._channel is not None and not interpreter_is_ending():
            self._channel.close()


class ShutdownChannel:
    """A channel for an interpreter that is shutting down and can't start threads.

    It supports only unary calls. Each call blocks one of geraft's reserve threads.
    """

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel

    def unary_unary(self, method: str) -> ShutdownCall:
        return ShutdownCall(self._channel.unary_unary(method))

    def unary_stream(self, method: str) -> NoReturn:
        """Raise ValueError, because a stream needs a new thread, which the interpreter can no longer start."""
        raise ValueError("the interpreter is shutting down, and can't open a stream any more: make this call earlier")

    stream_stream = unary_stream


class ShutdownCall:
    """Stands in for gRPC's UnaryUnaryMultiCallable."""

    def __init__(self, call: Callable[..., Any]) -> None:
        self._call = call

    def future(self, request: Any, **options: Any) -> futures.Future[Any]:
        """Start the call and return its future. Raises ValueError if no thread can run the call."""
        return submit_beside(partial(self._call, request, **options), name="geraft last call")


class SecureChannel(LazyChannel):
    """A gRPC channel with TLS that follows changes of the credentials.

    gRPC can't change the credentials of a channel, so each change creates a new channel. Calls in progress continue on
    the old channel, which is closed at the next change.
    """

    is_replaceable = True

    def __init__(self, address: str, options: Sequence[tuple[str, Any]], tls: Tls) -> None:
        super().__init__(address, options)
        self._tls = tls
        self._credentials = tls.credentials
        self._outdated: grpc.Channel | None = None

    def _dialled(self) -> grpc.Channel:
        return _dial(self.address, self._options, self._credentials)

    def _get(self) -> grpc.Channel:
        credentials = self._tls.credentials
        if credentials is not self._credentials:
            with self._lock:
                self._credentials = credentials
                outdated, self._outdated, self._channel = self._outdated, self._channel, None
            if outdated is not None:
                outdated.close()
        return super()._get()

    def close(self) -> None:
        super().close()
        if self._outdated is not None and not interpreter_is_ending():
            self._outdated.close()


TARGETS_MAX = 16
"""Number of a name's most recent sets of addresses whose channels stay open."""


class NamedChannel(LazyChannel):
    """A gRPC channel that follows the addresses of a host name.

    Each set of addresses has a channel of its own. Calls in progress continue on an earlier channel, whose connection
    gRPC closes once it is idle.

    channel_to: a function that creates the channel to a target of gRPC.
    """

    is_replaceable = True

    def __init__(
        self, address: str, options: Sequence[tuple[str, Any]], channel_to: Callable[[str], LazyChannel]
    ) -> None:
        super().__init__(address, options)
        self._name = host_name(address)
        self._used_at = -math.inf
        self._channel_to = channel_to
        self._by_target: dict[frozenset[Place], LazyChannel] = {}  # in the order of their last use

    @property
    def needs_lookup(self) -> bool:
        return not self._closed and (monotonic() - self._used_at > IDLE_SECONDS or not self._name.places)

    def get(self, timeout_seconds: float | None = None) -> grpc.Channel:
        self._check_open()
        load_grpc()  # the error of a lookup is one of gRPC's
        places = self._places(timeout_seconds)
        target = frozenset(places)  # name servers rotate the order
        channels = self._by_target
        made = channels.get(target) or self._channel_to(grpc_target(places))
        with self._lock:
            self._check_open()
            chosen = channels[target] = channels.pop(target, made)
            oldest = channels.pop(next(iter(channels))) if len(channels) > TARGETS_MAX else None
        if oldest is not None:
            oldest.close()
        return chosen.get()

    def _places(self, timeout_seconds: float | None) -> list[Place]:
        places = self._name.places
        if self.needs_lookup or not places:  # the call opens a new connection
            try:
                places = resolve(self.address, timeout_seconds)
            except NameNotResolved as error:
                raise as_rpc_error(error) from None
        else:
            self._name.refresh(REFRESH_SECONDS)
        self._used_at = monotonic()
        return places

    def _check_open(self) -> None:
        if self._closed:
            raise ValueError("the channel was closed")

    def close(self) -> None:
        super().close()
        for channel in self._by_target.values():
            channel.close()


class SocketOrPortChannel(LazyChannel):
    """A gRPC channel that uses a node's Unix socket if that accepts connections, and else the node's port.

    Each call chooses again, because another process may have taken the node over.

    find_socket: a function that returns the path of the socket; "" if there is none.
    channel_to: a function that creates the channel to a target of gRPC.
    """

    is_replaceable = True

    def __init__(
        self,
        to_port: LazyChannel,
        options: Sequence[tuple[str, Any]],
        find_socket: Callable[[], str],
        channel_to: Callable[[str], LazyChannel],
    ) -> None:
        super().__init__(to_port.address, options)
        self._find_socket = find_socket
        self._channel_to = channel_to
        self._to_port = to_port
        self._to_socket: dict[int, LazyChannel] = {}
        """Channels by the inode of the socket's directory. A short path does not follow a replaced directory."""
        self._opened = keep_after_fork(ExitStack())

    @property
    def needs_lookup(self) -> bool:
        return self._to_port.needs_lookup

    def get(self, timeout_seconds: float | None = None) -> grpc.Channel:
        chosen = self._to_port
        if path := self._find_socket():
            with suppress(OSError):  # the node has just ended, or this process may not use the socket
                connect_unix(path).close()
                chosen = self._channel_to_socket(path)
        return chosen.get(timeout_seconds)

    def _channel_to_socket(self, path: str) -> LazyChannel:
        inode = os.stat(os.path.dirname(path)).st_ino
        if inode not in self._to_socket:
            with ExitStack() as opened:  # outside the lock, as it may switch greenlets
                _, short_path = opened.enter_context(reachable(path))
                made = self._channel_to(f"unix:{quote(os.fsencode(short_path))}")
                opened.callback(made.close)
                with self._lock:
                    if self._closed:
                        raise ValueError("the channel was closed")
                    if self._to_socket.setdefault(inode, made) is made:
                        self._opened.push(opened.pop_all())
        return self._to_socket[inode]

    def close(self) -> None:
        super().close()
        self._to_port.close()
        self._opened.close()
