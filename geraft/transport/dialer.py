"""All that dials: how a connection is made, and whether it is encrypted."""

from __future__ import annotations

import errno
import socket
from _socket import socket as native_socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import gevent.socket

from geraft.common.forks import made_by_grpc, never_let_go, use_grpc
from geraft.config import Config
from geraft.errors import AccessDenied
from geraft.names import split_address
from geraft.security.tls import Credentials, Tls
from geraft.threads.hub import HubThread
from geraft.threads.native import native_lock
from geraft.transport.frames import shut
from geraft.transport.grpc_mode import interpreter_ends
from geraft.transport.lazy_grpc import grpc
from geraft.transport.tls_socket import EncryptedSocket
from geraft.transport.unix_socket import connect_beside

GREETING_SECONDS = 3.0
"""What it may take to agree on TLS: each end has work to do, and a busy machine lets both wait."""


def _dial(address: str, options: Sequence[tuple[str, Any]], credentials: Credentials | None = None) -> grpc.Channel:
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
    """A connection for frames, with nothing on it yet. In a greenlet of a hub. Raises OSError."""
    host, port = split_address(address)
    try:
        found: Any = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:  # a name, for which others have to be asked
        found = gevent.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    failed = nowhere = OSError(errno.EADDRNOTAVAIL, f"{host} has no address")
    for family, kind, protocol, _, where in found:
        dialled = gevent.socket.socket(family, kind, protocol)
        dialled.settimeout(timeout_seconds)
        try:
            dialled.connect(where)
            return native_socket(fileno=dialled.detach())
        except OSError as error:
            if failed is nowhere or isinstance(failed, ConnectionRefusedError):
                failed = error  # one that refuses says less than one that can't be reached
        finally:
            dialled.close()
    raise failed


def is_refused(address: str, timeout_seconds: float) -> bool:
    """Whether the machine says that nobody listens at any address of that name. In a greenlet of a hub."""
    try:
        connect(address, timeout_seconds).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        pass
    return False


IDLE_MS = 10_000
"""A connection of gRPC's over which nobody has asked for so long ends; the next question opens another one."""


def channel_options(bytes_max: int, keepalive_ms: int = 500) -> list[tuple[str, int]]:
    """The options of every channel of ours.

    A peer that stops answering is noticed within keepalive_ms + 1 s; one that is back is reconnected within about 0.25
    s.
    """
    return [
        ("grpc.max_send_message_length", bytes_max),
        ("grpc.max_receive_message_length", bytes_max),
        ("grpc.use_local_subchannel_pool", 1),  # a closed channel really closes its connection
        ("grpc.keepalive_time_ms", keepalive_ms),
        ("grpc.keepalive_timeout_ms", 1000),
        ("grpc.http2.ping_timeout_ms", 1000),  # the default of 60 s overrules keepalive_timeout_ms
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.initial_reconnect_backoff_ms", 50),
        ("grpc.min_reconnect_backoff_ms", 1000),  # this is the connect timeout: a stopped process accepts and is silent
        ("grpc.max_reconnect_backoff_ms", 200),
        ("grpc.dns_min_time_between_resolutions_ms", 1000),  # by default a name that has moved is believed for 30 s
        ("grpc.enable_http_proxy", 0),  # members talk directly, whatever the environment says of the web
        ("grpc.enable_retries", 0),
        ("grpc.client_idle_timeout_ms", IDLE_MS),  # or two processes would ping each other for ever
    ]


BULK_OPTIONS = [
    # A window of fixed size: gRPC would let it grow with the bandwidth, and hold that much in memory on both sides.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 2 * 1024 * 1024),
]
"""The options of a channel for a snapshot, beside channel_options."""


class Dialer:
    """Makes channels to servers.

    message_bytes_max: of what may come or go over them. dial: for an address, the one to reach it by from here, where
    that is another one. tls: how we show who we are, and know the others.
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
        self._dialled: WeakSet[EncryptedSocket] = WeakSet()
        self.message_bytes_max = int(message_bytes_max)
        self.beside: Callable[[str], str] | None = None
        """Gives, for an address, the socket file by which our own user reaches the same node; "" if there is none."""
        self._options = channel_options(int(message_bytes_max), keepalive_ms)

    @classmethod
    def of(cls, config: Config, dial: Mapping[str, str] | None = None, tls: Tls | None = None) -> Dialer:
        """For a node with this config, towards members of its cluster."""
        return cls(config.message_bytes_max, dial=dial, tls=tls)

    @property
    def encrypts(self) -> bool:
        """Whether all that it makes has TLS."""
        return self._tls is not None

    @property
    def token(self) -> str:
        """What we show in the place of a certificate; "" if there is none."""
        return self._tls.credentials.token if self._tls is not None else ""

    def reached_at(self, address: str) -> str:
        """The address by which a server is reached from here that all know by this one."""
        return self._dial.get(address, address)

    def channel(self, address: str, id: str = "") -> LazyChannel:
        """For messages that must not wait behind others. id: whom we want to reach; with TLS nobody else will do."""
        return self._made(address, id, self._options)

    def bulk_channel(self, address: str, id: str = "") -> LazyChannel:
        """For a snapshot: over a connection of its own, so that calls and votes do not queue behind the bytes."""
        return self._made(address, id, [*self._options, *BULK_OPTIONS])

    def _made(self, address: str, id: str, options: Sequence[tuple[str, Any]]) -> LazyChannel:
        if self._tls is None:
            return LazyChannel(self.reached_at(address), options)
        ours = {
            **dict(options),
            "grpc.ssl_target_name_override": self._tls.server_name(id),
            "grpc.min_reconnect_backoff_ms": int(GREETING_SECONDS * 1000),  # the time to connect, as above
        }
        return SecureChannel(self.reached_at(address), list(ours.items()), self._tls)

    def connect(self, hub: HubThread, address: str, id: str, timeout_seconds: float) -> native_socket:
        """A connection to that member for frames; without an id any will do. In a greenlet of the hub. Raises OSError,
        of which ssl.SSLError is one, and AccessDenied if somebody else answers."""
        path = self.beside(address) if self.beside is not None else ""
        if path:
            with suppress(OSError):  # as it is where the node has just ended, or can't have one
                return connect_beside(path)
        sock = connect(address, timeout_seconds)
        if self._tls is None:
            return sock
        encrypted = EncryptedSocket(sock, self._tls.credentials, dialled=True)
        try:
            with gevent.Timeout(GREETING_SECONDS, TimeoutError("TLS was not agreed on in time")):
                encrypted.shake_hands(hub)
            encrypted.identify(of_our_cluster=bool(id))
            if not encrypted.proven_member or encrypted.proven_member != (id or encrypted.proven_member):
                wanted = f"member {id}" if id else "a member"
                raise AccessDenied(f"{address} shows the certificate of {encrypted.identity}, and not of {wanted}")
        except BaseException:
            encrypted.close()
            raise
        self._dialled.add(encrypted)
        return encrypted

    def end_outdated(self) -> None:
        """End connections for frames to whose certificate has ended, or whose authority we believe no more. On the
        hub."""
        if self._tls is not None:
            for sock in [each for each in self._dialled if each.is_outdated(self._tls.credentials)]:
                self._dialled.discard(sock)
                shut(sock)


GRPC_BYTES_MAX = 4 * 1024 * 1024
"""The size of a message that gRPC takes where nobody says otherwise."""


class LazyChannel:
    """A channel that is made at its first use, so that whoever may not use gRPC can hold it already."""

    def __init__(self, address: str, options: Sequence[tuple[str, Any]]) -> None:
        self.address = address
        self._options = options
        self._lock = native_lock()
        self._channel: grpc.Channel | None = None
        self._closed = False

    @property
    def message_bytes_max(self) -> int:
        """The size of a message that may come over it."""
        return int(dict(self._options).get("grpc.max_receive_message_length", GRPC_BYTES_MAX))

    def get(self) -> grpc.Channel:
        """The channel. Where gRPC may be used. Raises ValueError once it is closed, as gRPC's own calls do,
        and for a new one when the interpreter is ending."""
        if interpreter_ends():
            if self._channel is None:
                raise ValueError("the interpreter is ending, and opens no connection any more: call before that")
            never_let_go(self._channel)  # a call that can't have its thread leaves it in such a state
        if self._channel is not None:
            return self._channel
        use_grpc()
        # Outside the lock, as it may switch greenlets.
        made = made_by_grpc(self._dialled())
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
        """Close it; again is no error. Called where gRPC may be used."""
        with self._lock:
            self._closed = True
        # An ending interpreter closes it at once; gRPC would wait for a thread that it could not start any more.
        if self._channel is not None and not interpreter_ends():
            self._channel.close()


class SecureChannel(LazyChannel):
    """One with TLS. gRPC keeps the credentials with which a channel was made: with new ones there is a new channel.

    Calls under way go on over the old one, until that is outdated for the second time.
    """

    def __init__(self, address: str, options: Sequence[tuple[str, Any]], tls: Tls) -> None:
        super().__init__(address, options)
        self._tls = tls
        self._credentials = tls.credentials
        self._outdated: grpc.Channel | None = None

    def _dialled(self) -> grpc.Channel:
        return _dial(self.address, self._options, self._credentials)

    def get(self) -> grpc.Channel:
        credentials = self._tls.credentials
        if credentials is not self._credentials:
            with self._lock:
                self._credentials = credentials
                outdated, self._outdated, self._channel = self._outdated, self._channel, None
            if outdated is not None:
                outdated.close()
        return super().get()

    def close(self) -> None:
        super().close()
        if self._outdated is not None and not interpreter_ends():
            self._outdated.close()
