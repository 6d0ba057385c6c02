"""The connections of a client to the servers.

All calls of the process to a server share one stream, and so do the requests for the leader. A stream asks for the
leader over its own connection before it sends calls, so that its server is checked.

A TLS handshake has its own time limit. The number of concurrent handshakes with each server is limited, with one limit
for requests for the leader and one for calls (see transport/protocol/dialer.py).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from geraft.calls.requests import ANSWER_GRACE_SECONDS, Call
from geraft.client.binding import CheckedServers, Metadata
from geraft.common.forks import reload_grpc_after_fork
from geraft.errors import (
    GeraftError,
    NodeForked,
    NodeStopped,
    ReentrantCall,
)
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import HubThread, acquire_client_hub, release_hub
from geraft.threads.native import fork_generation, holds, interpreter_is_ending, monotonic, native_lock
from geraft.threads.reentry import check_not_exclusive, sections
from geraft.threads.waiters import fail
from geraft.transport.clients.call_client import CallStream, CheckServer, GrpcCallStream
from geraft.transport.clients.call_client_frames import (
    FramedCallStream,
    FramesUnsupported,
    OnClusterInfo,
    ask_who_leads,
)
from geraft.transport.clients.unary_client import UnaryConnections, UnaryRpc
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.groups import group_metadata
from geraft.transport.protocol.grpc_mode import GrpcMode, mode_for

GRPC_SECONDS = 60.0
"""How long gRPC is used for a server that does not support frames. Then frames are tried again, as another server may
have taken the address."""
STUCK_POLL_SECONDS = 0.2
"""Interval at which a late read checks whether its server is stuck."""


class ServerConnection:
    """The connections to one server.

    There is one stream for calls that the server must answer itself, and one for calls that it may forward. The streams
    and the connections for unary requests use geraft's own frames. gRPC is used for servers that do not support frames,
    for backups, and for Client.channel.

    hub: the hub that runs the connections.
    group: the group on the server that all calls are for.
    check_server: a function that checks the server's cluster information before any call is sent; see CallStream.

    A signal handler may interrupt a thread that is sending, which can block the stream and its hub. The handler's calls
    then use a spare connection, which has a hub of its own.
    """

    def __init__(
        self, mode: GrpcMode, hub: HubThread, address: str, dialer: Dialer, group: str, check_server: CheckServer
    ) -> None:
        self.address = address
        self._check_server = check_server
        self._hub = hub
        self._dialer = dialer
        self._group = group
        self.channel = dialer.channel(address)
        self.patient_channel = dialer.patient_channel(address)
        self._mode = mode
        self._lock = native_lock()
        self._streams: dict[bool, CallStream] = {}
        self._unary = UnaryConnections(hub, dialer, address, group)
        # A node that is stopping can seem to lack frames. So a failed request does not move the calls to gRPC.
        self._grpc_until = 0.0
        self._unary_over_grpc_until = 0.0
        self._asked_over_grpc_until = 0.0
        self._was_closed_without_answer = False
        self._closed = False
        self._spares: list[ServerConnection] = []
        """The spare connection, once one was needed. Concurrent callers may each have added one."""

    def _spare(self) -> ServerConnection:
        """Return the spare connection. Use it in the section `exclusive`, because it has no spare itself."""
        if self._closed:
            raise NodeStopped("the client was closed")
        if self._hub.owns_grpc:  # in a patched process, the blocked hub may also run the node
            raise ReentrantCall()
        if not self._spares:
            hub = HubThread(loads_grpc=False)
            hub.start()
            self._spares.append(
                ServerConnection(self._mode, hub, self.address, self._dialer, self._group, self._check_server)
            )
        return self._spares[0]

    def submit(self, calls: list[Call], *, forwarded: bool, flushes: bool = False) -> None:
        """Send the calls. Never blocks.

        forwarded: if True, mark the calls as already forwarded. A server that is not the leader then answers NotLeader
        instead of forwarding them.
        flushes: if True, do not wait for the next turn of the caller's hub, which a long computation would delay.
        """
        sending = sections.sending
        if holds(sending):
            spare = self._spare()
            with sections.exclusive:
                spare._submit(calls, forwarded, flushes=True)
        else:
            with sending:
                self._submit(calls, forwarded, flushes)

    def _submit(self, calls: list[Call], forwarded: bool, flushes: bool = False) -> None:
        stream = self._streams.get(forwarded)
        if stream is None or stream.broken or self._closed:
            with self._lock:
                if self._closed:
                    raise NodeStopped("the client was closed")
                stream = self._streams.get(forwarded)
                if stream is None or stream.broken:
                    stream = self._streams[forwarded] = self._open(forwarded)
        stream.submit(calls)
        if flushes:
            stream.flush()

    def _open(self, forwarded: bool) -> CallStream:
        options: dict[str, Any] = {
            "forwarded": forwarded,
            "timeout_margin_seconds": ANSWER_GRACE_SECONDS,
            "group": self._group,
            "check_server": self._check_server,
        }
        if monotonic() < self._grpc_until:
            return GrpcCallStream(self.patient_channel, self._mode, self.address, **options)
        returned = partial(self._returned, forwarded)
        return FramedCallStream(
            self._hub, self._dialer, self.address, self.address, gathers=True, returned=returned, **options
        )

    def _returned(self, forwarded: bool, calls: list[Call], error: GeraftError) -> None:
        """Handle calls that were not sent: use gRPC if the server does not support frames, else fail them."""
        if not isinstance(error, FramesUnsupported):
            fail(calls, error)
            return
        self._grpc_until = monotonic() + GRPC_SECONDS
        for call in calls:
            try:
                self._submit([call], forwarded)
            except NodeStopped as closed:
                fail([call], closed)

    def wait_for_read(self, call: Call, until: float, is_stuck: Callable[[], bool] | None, *, forwarded: bool) -> bool:
        """Wait for a submitted read, and return whether it has ended.

        The call's deadline is the limit for connecting, and for the server to start the query. After that the wait
        continues until `until`, because the stream itself fails the call if the server stops responding.

        is_stuck: a function that is called at intervals after the call's deadline, and returns True to end the wait.
        """
        if call.wait(call.deadline - monotonic()):
            return True
        stream = self._streams.get(forwarded)
        if stream is None or holds(sections.sending) or stream.is_up:  # the first two mean the spare connection
            while is_stuck is not None and until - monotonic() > STUCK_POLL_SECONDS:
                if is_stuck():
                    return call.wait(0.0)
                if call.wait(STUCK_POLL_SECONDS):
                    return True
            return call.wait(until - monotonic())
        with sections.sending:
            stream.withdraw(call)  # otherwise the server might run it in addition to the next attempt
        return False

    def ask_who_leads(self, timeout_seconds: float, answered: OnClusterInfo) -> bool:
        """Ask the server for the leader over frames, and call `answered` once. Never blocks.

        Returns False, and does nothing, if the server does not support frames. Raises the errors of HubThread.post.
        """
        if monotonic() < max(self._grpc_until, self._asked_over_grpc_until):
            return False

        def on_cluster_info(answer: pb.ClusterInfoRep | None, error: GeraftError | None) -> None:
            if isinstance(error, FramesUnsupported):
                if error.sure or self._was_closed_without_answer:
                    self._asked_over_grpc_until = monotonic() + GRPC_SECONDS
                self._was_closed_without_answer = not error.sure
            elif error is None:
                self._was_closed_without_answer = False
            answered(answer, error)

        if holds(sections.sending):
            hub = self._spare()._hub
        else:
            hub = self._hub
            with sections.sending:
                for stream in list(self._streams.values()):
                    if isinstance(stream, FramedCallStream) and stream.ask_who_leads(timeout_seconds, on_cluster_info):
                        return True
        ask_who_leads(hub, self._dialer, self.address, self._group, timeout_seconds, on_cluster_info)
        return True

    def send_unary(self, rpc: UnaryRpc) -> bool:
        """Send a unary request in frames. Never blocks.

        Returns False, and does nothing, if the server does not support that. Raises the errors of HubThread.post.
        """
        if monotonic() < max(self._grpc_until, self._unary_over_grpc_until):
            return False

        def answered(answer: bytes, error: GeraftError | None) -> None:
            if isinstance(error, FramesUnsupported):
                self._unary_over_grpc_until = monotonic() + GRPC_SECONDS
            rpc.answered(answer, error)

        connection = self._spare() if holds(sections.sending) else self
        connection._unary.send(rpc._replace(answered=answered))
        return True

    def close(self) -> None:
        """Close the connections. Call it where gRPC may be used."""
        with self._lock:
            self._closed = True
        self.close_streams()
        self._unary.close()
        self.channel.close()
        self.patient_channel.close()
        for spare in self._spares:
            spare.close()
            spare._hub.stop(0.0)

    def close_streams(self) -> None:
        """Close the streams of calls. Safe in any thread."""
        for stream in list(self._streams.values()):
            stream.close()
        for spare in self._spares:
            spare.close_streams()

    @property
    def is_connecting(self) -> bool:
        """Whether a stream in frames is being opened. Opening has its own time limits."""
        streams = list(self._streams.values())
        return any(isinstance(one, FramedCallStream) and not (one.is_up or one.broken) for one in streams)

    @property
    def waits_over_grpc(self) -> bool:
        """Return whether any call is waiting for its answer on a gRPC stream. Such a stream does not detect an
        unresponsive server."""
        return any(isinstance(stream, GrpcCallStream) and stream.unanswered for stream in list(self._streams.values()))

    def abandon_grpc_streams(self) -> None:
        """End the gRPC streams after the server has not answered a poll. Safe in any thread.

        These streams can't detect an unresponsive server themselves.
        """
        for stream in list(self._streams.values()):
            if isinstance(stream, GrpcCallStream):
                stream.give_up()


class ServerConnections:
    """The connections to all servers, and the hub that runs them. Safe in any thread and greenlet.

    group: the group on the servers that all calls are for.
    """

    def __init__(self, dialer: Dialer, group: str, checked: CheckedServers) -> None:
        self.dialer = dialer
        self.metadata: Metadata = group_metadata(group)
        """The metadata that names the group in a gRPC request."""
        self._group = group
        self._checked = checked
        self._generation = fork_generation()
        reload_grpc_after_fork()
        self._hub = acquire_client_hub()
        self.mode = mode_for(self._hub)
        """How gRPC runs in this process."""
        self._lock = native_lock()
        self.by_address: dict[str, ServerConnection] = {}
        """The connections that exist. Other classes only read this field, and need no lock for that."""
        self.is_closed = False

    @property
    def is_forked(self) -> bool:
        """Whether this process is a forked child of the process that created the connections.

        In such a child, the locks of all parts of the gateway may be held forever.
        """
        return self._generation != fork_generation()

    def check(self) -> None:
        """Raise NodeForked, NodeStopped or ReentrantCall if the connections can't be used. Takes no lock."""
        check_not_exclusive()
        if self._generation != fork_generation():
            raise NodeForked("this client was made before a fork and does not work in the child: make one in the child")
        if self.is_closed:
            raise NodeStopped("the client was closed")
        if self._hub.patched and interpreter_is_ending():
            raise NodeStopped("gRPC does not work while a patched process shuts down: make this call earlier")

    def to(self, address: str) -> ServerConnection:
        """Return the connection to a server, created at first use. Raises the errors of `check`."""
        self.check()
        connection = self.by_address.get(address)
        if connection is None:
            with sections.exclusive, self._lock:
                connection = self.by_address.get(address)
                if connection is None:
                    check_server = partial(self._checked.check, address)
                    connection = ServerConnection(self.mode, self._hub, address, self.dialer, self._group, check_server)
                    self.by_address[address] = connection
        return connection

    def waiting_over_grpc(self) -> list[str]:
        """Return the addresses of the servers that have unanswered calls on a gRPC stream."""
        return [address for address, each in list(self.by_address.items()) if each.waits_over_grpc]

    def close(self) -> None:
        """Close all connections; waiting calls end. Repeated calls have no effect."""
        if self.is_forked:
            self.is_closed = True
            return  # the connections belong to the parent, and the lock may be held forever
        with self._lock:
            if self.is_closed:
                return
            self.is_closed = True
            connections = list(self.by_address.values())
            self.by_address = {}

        def close() -> None:
            for connection in connections:
                connection.close()

        if self._hub.patched and interpreter_is_ending():
            return  # gRPC's gevent mode needs threads for it; the connections end with the process, at once
        self.mode.call(close, timeout_seconds=5.0)
        release_hub(self._hub)
