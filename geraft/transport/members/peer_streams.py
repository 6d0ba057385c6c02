"""Streams to one other member, and their form over gRPC. The form in frames is peer_streams_frames.py.

A message for a stream that is not up is dropped, as Raft sends it again. So sending never blocks, and queues stay
short.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Protocol

from geraft.calls.requests import Call
from geraft.common.forks import keep_after_fork
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.config import Config
from geraft.core.entries import Pieces
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic, native_lock
from geraft.threads.waiters import sleep
from geraft.transport.clients.call_client import GrpcCallStream, ReturnUnexecuted
from geraft.transport.members.keepalive import ProcessKeepalive
from geraft.transport.protocol import failures
from geraft.transport.protocol.dialer import Dialer, LazyChannel
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.outboxes import Outbox, SendQueue
from geraft.transport.protocol.rpcs import HEADER_KEY, store_metadata, wait_until_accepted
from geraft.transport.protocol.wire import BadMessage

log = Logger(__name__)

OPENING_COUNT_MAX = 8
"""Maximum number of queued messages while a stream is being opened."""
WAITING_COUNT_MAX = 4096
"""Maximum number of queued messages on an open stream."""
WANTED_SECONDS = 3.0
"""Idle time after which a broken stream is no longer reopened. The time counts from the last message that was sent."""
RETRY_SECONDS = 0.05
RETRY_SECONDS_MAX = 0.5
"""Longest pause before a broken stream is reopened. The pause doubles each time the stream breaks again immediately."""


class PeerConnection(Protocol):
    """The connection to one member. It either has streams of its own, or uses the link to the member's process that
    all groups share.

    Any thread may call the methods, and they never block. Call `close` only where gRPC may be used.
    """

    @property
    def channel(self) -> LazyChannel:
        """The gRPC channel for unary calls."""

    @property
    def up(self) -> bool:
        """Whether appends can be sent."""

    @property
    def any_up(self) -> bool:
        """Whether any stream is up."""

    @property
    def message_bytes_max(self) -> int:
        """Size of the largest message that the member accepts, as far as known."""

    @property
    def keepalive(self) -> ProcessKeepalive | None:
        """Return the tracker of signs of life from the member's process; None unless that process holds many groups
        and its stream is up."""

    @property
    def unanswered(self) -> int:
        """Number of unanswered forwarded calls that `close` would interrupt."""

    def put(self, kind: int, encoded: bytes | Pieces) -> None:
        """Send a message of this pb.ItemKind; it may be lost."""

    def forward(self, calls: list[Call], returned: ReturnUnexecuted) -> None:
        """Forward client calls. Each call is answered or returned unexecuted."""

    def keep_connected(self, returned: ReturnUnexecuted) -> bool:
        """Open a stream if there is none, and return whether calls can reach the member now.

        returned: the callback for forwarded calls that were certainly not executed.
        """

    def tune(self, config: Config) -> None: ...

    def close(self) -> None: ...


class PeerConnectionOwner(Protocol):
    """The owner of a connection (peer.PeerLink). The connection reports state changes and delivers replies to it."""

    peer: str
    address: str

    def header(self) -> bytes:
        """Header that opens a stream: it names this node and the peer."""

    def store(self) -> bytes:
        """Return the name of the member's store. Requests carry it if their answers have no header that identifies
        the sender."""

    def connected(self, carrier: str = "grpc") -> None:
        """Handle a new connection: appends can be sent from now on. carrier: "grpc" or "frames"."""

    def disconnected(self, reason: str) -> None: ...

    def failed(self, error: Any) -> None: ...

    def connection_rejected(self, failure: pb.Failure) -> str:
        """Handle the failure with which the member ended a stream. Returns the text of the failure."""

    def handshake_failed(self, reason: str, *, passing: bool = False) -> None: ...

    def sender_rejected(self, reason: str, *, passing: bool = False) -> None: ...

    def accepts(self, header: pb.Header) -> bool:
        """Return whether a reply with this header comes from the expected member, and from the store that is known
        for it."""

    def take(self, kind: int, record: Any) -> None:
        """Deliver a decoded reply. Raises BadMessage."""

    def take_encoded(self, kind: int, encoded: bytes) -> None:
        """Deliver an encoded reply. Raises BadMessage."""

    def ask(self, method: str, encoded: bytes, kind: int | None) -> None:
        """Send a request as a unary call.

        kind: the pb.ItemKind of the reply; None to ignore the reply.
        """


class StreamOwner(Protocol):
    """The interface that a stream requires of its owner."""

    peer: str
    mode: GrpcMode
    message_bytes_max: int

    @property
    def channel(self) -> LazyChannel: ...

    def connected(self) -> None: ...

    def disconnected(self, reason: str) -> None: ...

    def failed(self, error: Any) -> None: ...


class ReconnectingStream(ABC):
    """A stream to a peer that is opened for the first message. If it breaks, it is reopened as long as there are
    messages to send.

    newest_waits: if True, keep the newest message until the stream is up.
    reports: if True, notify the owner when the stream goes up or down.
    opening_count_max: maximum number of queued messages while the stream is being opened.
    waiting_count_max: maximum number of queued messages while the stream is open.
    """

    retry_seconds_max = RETRY_SECONDS_MAX

    def __init__(
        self,
        link: StreamOwner,
        what: str,
        *,
        bytes_max: int,
        newest_waits: bool,
        reports: bool,
        opening_count_max: int = OPENING_COUNT_MAX,
        waiting_count_max: int = WAITING_COUNT_MAX,
    ) -> None:
        """Create the stream without opening it.

        what: a description of the stream's purpose, for the log.
        """
        self._opening_count_max = opening_count_max
        self._waiting_count_max = waiting_count_max
        self._link = link
        self._what = what
        self.bytes_max = bytes_max
        self._newest_waits = newest_waits
        self._reports = reports
        self._lock = native_lock()
        self._running = False
        self._closed = False
        self._outbox: Any = None
        self._up = False
        self._opened_at = 0.0
        self._wanted_at = 0.0
        self._newest: tuple[Any, int] | None = None

    @abstractmethod
    def _new_outbox(self) -> SendQueue:
        """Create the send queue for the next connection attempt."""

    @abstractmethod
    def _start_runner(self) -> None:
        """Start _run in a thread or greenlet where it may block."""

    @abstractmethod
    def _run_stream(self, outbox: Any) -> str:
        """Open the stream and read replies until it ends. Returns the reason for the end.

        Calls _is_up once the peer has accepted the stream.
        """

    @abstractmethod
    def _end_current(self) -> None:
        """End the current stream, if there is one. Call this only where `close` may be called."""

    @property
    def up(self) -> bool:
        return self._up

    def put(self, item: Any, size_bytes: int) -> None:
        """Send the item if the stream is up or being opened; else open the stream. Safe in any thread."""
        self.open()
        if not self._put(item, size_bytes, self._wanted_at) and self._newest_waits:
            self._newest = item, size_bytes

    def open(self) -> None:
        """Open the stream unless it is open. Safe in any thread."""
        self._wanted_at = monotonic()
        if not self._running:
            self._start()

    def stop_reopening(self) -> None:
        """Do not reopen the stream after a break until there is something to send. Safe in any thread."""
        self._wanted_at = -WANTED_SECONDS

    def _put(self, item: Any, size_bytes: int, now: float) -> bool:
        """Queue the item. Returns False if the stream is neither up nor being opened."""
        outbox = self._outbox
        if outbox is None or (
            not self._up
            and (
                outbox.waiting_count >= self._opening_count_max
                or now - self._opened_at > time_limits.member_opening_seconds
            )
        ):
            return False
        waiting = outbox.waiting_count
        if not waiting or (waiting < self._waiting_count_max and outbox.waiting_bytes + size_bytes <= self.bytes_max):
            outbox.put(item, size_bytes)
        return True

    def _start(self) -> None:
        with self._lock:
            if self._running or self._closed:
                return
            self._running = True
            self._opened_at = monotonic()
            self._outbox = self._new_outbox()  # before _run, so that it can take the first message
        self._start_runner()

    def close(self) -> None:
        """Close the stream for good. Call this only where gRPC may be used."""
        self._closed = True
        outbox = self._outbox
        if outbox is not None:
            outbox.close()
        self._end_current()

    def _run(self) -> None:
        pause = RETRY_SECONDS
        try:
            while not self._closed and self._is_wanted:
                started = monotonic()
                was_up = self._attempt()
                if was_up and monotonic() - started > 1.0:
                    pause = RETRY_SECONDS
                if not self._closed:
                    sleep(pause)
                    pause = min(2 * pause, self.retry_seconds_max)
        finally:
            with self._lock:
                self._running = False

    def _attempt(self) -> bool:
        """Open the stream and read replies until it breaks. Returns whether it was up."""
        link = self._link
        outbox = self._outbox
        if outbox is None:
            self._opened_at = monotonic()
            outbox = self._outbox = self._new_outbox()
        reason = ""
        try:
            reason = self._run_stream(outbox)
        except grpc.RpcError as error:
            reason = failures.reason_of(error)
            link.failed(error)
        except BadMessage as error:
            reason = f"the peer sent an invalid reply: {error}"
        except Exception as error:
            if not self._closed:
                log.exception("the stream %s to %s failed", self._what, link.peer)
            reason = str(error)
        finally:
            was_up, self._up = self._up, False
            self._outbox = None
            outbox.close()
            if was_up:
                self._on_down(reason)
        return was_up

    def _is_up(self, outbox: Any) -> None:
        self._up = True
        newest, self._newest = self._newest, None
        if newest is not None:
            outbox.put(*newest)
        self._on_up(outbox)

    @property
    def _is_wanted(self) -> bool:
        """Whether to reopen the stream after a break."""
        return bool(monotonic() - self._wanted_at < WANTED_SECONDS)

    def _on_up(self, outbox: Any) -> None:
        if self._reports:
            self._link.connected()

    def _on_down(self, reason: str) -> None:
        if self._reports:
            self._link.disconnected(reason)


class GrpcPeerStream(ReconnectingStream):
    """A ReconnectingStream over gRPC.

    method: the RPC to call.
    header: the header that opens the stream.
    channel: the gRPC channel to use; by default the owner's channel.
    options: further arguments for ReconnectingStream.
    """

    def __init__(
        self,
        link: StreamOwner,
        method: str,
        on_reply: Callable[[bytes], None],
        *,
        header: Callable[[], bytes] | None = None,
        channel: LazyChannel | None = None,
        **options: Any,
    ) -> None:
        super().__init__(link, method, **options)
        self._header = header
        self._channel = channel or link.channel
        self._on_reply = on_reply
        self._rpc: Any = None

    def _new_outbox(self) -> SendQueue:
        return self._link.mode.outbox()

    def _start_runner(self) -> None:
        self._link.mode.spawn(self._run, name=f"geraft stream to {self._link.peer}")

    def _run_stream(self, outbox: Any) -> str:
        link = self._link
        try:
            # If possible, the stream waits for the connection without a time limit; requests wait in the outbox.
            waits = not self._channel.is_replaceable
            open_stream: Any = self._channel.get().stream_stream(self._what)
            metadata = ((HEADER_KEY, self._header()),) if self._header is not None else ()
            rpc = self._rpc = keep_after_fork(
                open_stream(self._requests(outbox), metadata=metadata, wait_for_ready=waits)
            )
            if self._closed:
                rpc.cancel()
            if bytes_max := wait_until_accepted(rpc):
                link.message_bytes_max = bytes_max
                self._is_up(outbox)
            for encoded in rpc:
                self._on_reply(encoded)
            return "the peer ended the stream"
        except Exception:
            self._end_current()
            raise
        finally:
            self._rpc = None

    def give_up(self) -> None:
        """End the current stream, because the peer no longer responds and gRPC has not detected that. Safe in any
        thread."""
        self._link.mode.enter(self._end_current, name="geraft stream end")

    def _end_current(self) -> None:
        rpc = self._rpc
        if rpc is not None:
            rpc.cancel()

    def _requests(self, outbox: Outbox) -> Iterator[bytes]:
        """Convert the outbox's items into the messages to send, and yield them."""
        return iter(outbox)


class GrpcPeerConnection:
    """Connection to one member over gRPC: a stream of appends over a channel of its own, a stream of heartbeats, and
    unary calls for votes."""

    keepalive: ProcessKeepalive | None = None

    def __init__(self, link: PeerConnectionOwner, mode: GrpcMode, config: Config, dialer: Dialer) -> None:
        self._link = link
        self.mode = mode
        self.peer = link.peer
        self.message_bytes_max = config.message_bytes_max
        self.channel = dialer.channel(link.address, link.peer)
        self._patient_channel = dialer.patient_channel(link.address, link.peer)
        self.connected, self.disconnected, self.failed = link.connected, link.disconnected, link.failed
        self._lock = native_lock()
        self._calls: GrpcCallStream | None = None
        self._appends = GrpcPeerStream(
            self,
            "/geraft.Raft/SendAppendEntry",
            partial(link.take_encoded, pb.ITEM_KIND_APPEND_ENTRY_REP),
            bytes_max=2 * config.inflight_bytes_max,
            newest_waits=False,
            reports=True,
            header=link.header,
            channel=self._patient_channel,
        )
        self._heartbeats = HeartbeatStream(
            self,
            "/geraft.Raft/SendHeartbeat",
            partial(link.take_encoded, pb.ITEM_KIND_HEARTBEAT_REP),
            bytes_max=config.inflight_bytes_max,
            newest_waits=True,
            reports=False,
            header=link.header,
        )
        self._heartbeats.ended = self._give_up

    def _give_up(self) -> None:
        """Handle an unresponsive member: end the append stream and the call stream, because the heartbeat stream has
        ended.

        Only the heartbeat stream can detect that the member does not respond.
        """
        self._appends.give_up()
        if (calls := self._calls) is not None:
            calls.give_up()

    @property
    def up(self) -> bool:
        return self._appends.up

    @property
    def any_up(self) -> bool:
        return self._appends.up or self._heartbeats.up

    @property
    def unanswered(self) -> int:
        calls = self._calls
        return 0 if calls is None or calls.broken else calls.unanswered

    def put(self, kind: int, encoded: bytes | Pieces) -> None:
        encoded = bytes(encoded)
        match kind:
            case pb.ITEM_KIND_APPEND_ENTRY_REQ:
                self._appends.put(encoded, len(encoded))
            case pb.ITEM_KIND_HEARTBEAT_REQ:
                self._heartbeats.put(encoded, len(encoded))
                if not self._appends.up:
                    self._appends.open()  # a live leader needs both streams
            case pb.ITEM_KIND_REQUEST_VOTE_REQ:
                self._link.ask("RequestVote", encoded, pb.ITEM_KIND_REQUEST_VOTE_REP)
            case pb.ITEM_KIND_TIMEOUT_NOW_REQ:
                self._link.ask(
                    "TimeoutNow", encoded, None
                )  # TimeoutNow has no reply: the receiver just starts an election

    def keep_connected(self, returned: ReturnUnexecuted) -> bool:
        self._heartbeats.open()
        return self._heartbeats.up

    def stop_reopening(self) -> None:
        """Do not reopen broken streams until there is a message to send. The member may have closed them because it
        uses frames now."""
        self._appends.stop_reopening()
        self._heartbeats.stop_reopening()

    def forward(self, calls: list[Call], returned: ReturnUnexecuted) -> None:
        self._heartbeats.open()  # notices a silent member
        with self._lock:
            if self._calls is None or self._calls.broken:
                self._calls = GrpcCallStream(
                    self._patient_channel,
                    self.mode,
                    f"{self.peer} ({self._link.address})",
                    forwarded=True,
                    returned=returned,
                    header=((HEADER_KEY, self._link.header()), *store_metadata(self._link.store())),
                )
            stream = self._calls
        stream.submit(calls)

    def tune(self, config: Config) -> None:
        self._appends.bytes_max = 2 * config.inflight_bytes_max
        self._heartbeats.bytes_max = config.inflight_bytes_max

    def close(self) -> None:
        self._appends.close()
        self._heartbeats.close()
        with self._lock:
            calls = self._calls
        if calls is not None:
            calls.close()
        self.channel.close()
        self._patient_channel.close()


class HeartbeatStream(GrpcPeerStream):
    """A stream that detects an unresponsive member, and then calls `ended`."""

    ended: Callable[[], object]

    def _on_down(self, reason: str) -> None:
        super()._on_down(reason)
        self.ended()
