"""Connections to one other member in frames: one for appends, and one for everything that must not wait behind them.

The second connection also detects that the member stopped responding: after a period of silence, this end asks for a
sign of life. A successful write would not show that, because the operating system still accepts data for a suspended
process.

Frames carry the same protobuf messages as gRPC does. The sending thread writes its message to the socket itself if
there is room, which saves the wake-ups of a gRPC stream. A member gets all messages over gRPC if it uses a gRPC server
of the host application, or runs in a RaftHost. PeerStatus.carrier shows whether frames or gRPC are used.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from functools import partial
from typing import Any

import gevent

from geraft.calls.requests import Call
from geraft.common.time_limits import time_limits
from geraft.config import Config
from geraft.core.entries import Pieces
from geraft.errors import AccessDenied, GeraftError
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import tls_error_reason
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.transport.clients.call_client import ReturnUnexecuted
from geraft.transport.clients.call_client_frames import FramedCallStream, FramesUnsupported
from geraft.transport.members import liveness
from geraft.transport.members.keepalive import ProcessKeepalive
from geraft.transport.members.liveness import KeepaliveTimeout
from geraft.transport.members.peer_streams import GrpcPeerConnection, PeerConnectionOwner, ReconnectingStream
from geraft.transport.members.read_questions import ReadQuestions
from geraft.transport.protocol import wire
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.frames import PREFACE, FrameConnection, FrameOutbox, frame
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.outboxes import SendQueue
from geraft.transport.protocol.tls_socket import frame_connection
from geraft.transport.protocol.wire import BadMessage

REPLY_BYTES_MAX = 64 * 1024
"""Size limit for a member's reply."""
UNANSWERED_MAX = 3
"""Number of consecutive unanswered hellos after which this end tries gRPC. A hello counts as unanswered if the other
end closes the connection without an answer."""
GRPC_SECONDS = 5.0
"""Minimum time before frames are tried again with a member that does not support them. After this time, gRPC stays
in use as long as its stream is up."""
UNSURE_SECONDS = 60.0
"""Maximum time before frames are tried again with a member that only seems not to support them.

The lack of support is certain only if the member answers the preface in another protocol while gRPC is connected to it.
Otherwise the failure may be temporary. The other end may be a process that is being replaced, or a proxy that accepts
connections while the process is down.
"""


class FramedPeerConnection:
    """The connections in frames to one member: one for appends, one for all other messages, and a third one if calls
    are forwarded.

    gRPC is used for a member that does not support frames, such as one on a gRPC server of the host application.
    """

    keepalive: ProcessKeepalive | None = None

    def __init__(
        self, link: PeerConnectionOwner, mode: GrpcMode, hub: HubThread, config: Config, dialer: Dialer
    ) -> None:
        self.link = link
        self.hub = hub
        self.mode = mode
        self.peer = link.peer
        self.address = dialer.reached_at(link.address)
        self.message_bytes_max = config.message_bytes_max
        self.dialer = dialer
        self._grpc = GrpcPeerConnection(link, mode, config, dialer)
        self._grpc.disconnected = self._grpc_ended
        self.channel = self._grpc.channel
        self.connected = partial(link.connected, "frames")
        self.failed = link.failed
        self._grpc_since: float | None = None
        self._certainly_grpc = False  # the member certainly does not support frames
        self._vote = b"", 0.0
        self._lock = native_lock()
        self._calls: FramedCallStream | None = None
        self._appends = FramedPeerStream(self, appends=True, bytes_max=2 * config.inflight_bytes_max)
        self._others = FramedPeerStream(self, appends=False, bytes_max=config.inflight_bytes_max)

    @property
    def up(self) -> bool:
        return self._appends.up or self._grpc.up

    @property
    def any_up(self) -> bool:
        return self._appends.up or self._others.up or self._grpc.any_up

    @property
    def unanswered(self) -> int:
        calls = self._calls
        return self._grpc.unanswered + (0 if calls is None or calls.broken else calls.unanswered)

    @property
    def takes_frames(self) -> bool:
        """Whether the member supports frames, as far as known."""
        since = self._grpc_since
        if since is None:
            return True
        passed_seconds = monotonic() - since
        if passed_seconds < GRPC_SECONDS or (
            self._grpc.up and (self._certainly_grpc or passed_seconds < UNSURE_SECONDS)
        ):
            return False
        self._grpc_since = None  # another process may run the member by now
        self._grpc.stop_reopening()
        return True

    def put(self, kind: int, encoded: bytes | Pieces) -> None:
        if not self.takes_frames or (kind == pb.ITEM_KIND_TIMEOUT_NOW_REQ and not self._others.up):
            self._grpc.put(kind, encoded)
            return
        wanted, other = (
            (self._appends, self._others) if kind == pb.ITEM_KIND_APPEND_ENTRY_REQ else (self._others, self._appends)
        )
        if kind == pb.ITEM_KIND_REQUEST_VOTE_REQ:
            self._vote = bytes(encoded), monotonic()
        elif not other.up:
            other.open()  # a live leader needs both connections
        wanted.put((kind, encoded), len(encoded))

    def disconnected(self, reason: str) -> None:
        """Handle the end of either the connection in frames or the connection over gRPC.

        The other connection may already be up. Switching to it may even be the reason why this one ended.
        """
        if not self.up:
            self.link.disconnected(reason)

    def _grpc_ended(self, reason: str) -> None:
        self._certainly_grpc = False  # the next process may support frames
        self.disconnected(reason)

    def fall_back_to_grpc(self, *, sure: bool) -> None:
        """Continue over gRPC, because the member does not support frames. Runs on the hub.

        sure: True if the member answered in another protocol, False if it only closed the connection.
        """
        self._grpc_since, self._certainly_grpc = monotonic(), sure and self._grpc.up
        encoded, asked_at = self._vote
        if encoded and monotonic() - asked_at < time_limits.member_vote_seconds:
            self._vote = b"", 0.0
            self._grpc.put(pb.ITEM_KIND_REQUEST_VOTE_REQ, encoded)

    def reopen(self) -> None:
        """Reopen both connections, because the member does not respond."""
        for stream in (self._appends, self._others):
            stream.give_up(liveness.silence_reason())

    def forward(self, calls: list[Call], returned: ReturnUnexecuted) -> None:
        if not self.takes_frames:
            self._grpc.forward(calls, returned)
            return
        with self._lock:
            if self._calls is None or self._calls.broken:
                self._calls = FramedCallStream(
                    self.hub,
                    self.dialer,
                    self.address,
                    f"{self.peer} ({self.link.address})",
                    id=self.peer,
                    forwarded=True,
                    returned=partial(self._not_forwarded, returned),
                    header=self.link.header(),
                    store=self.link.store(),
                )
            stream = self._calls
        stream.submit(calls)

    def keep_connected(self, returned: ReturnUnexecuted) -> bool:
        """Open a connection if there is none, and return whether calls can reach the member.

        If calls have been forwarded before, the result is the state of the connection for calls. The other connections
        prove nothing about it, because a firewall may keep existing connections and reject new ones.
        """
        if self._grpc.any_up or not self.takes_frames:
            return self._grpc.keep_connected(returned)
        calls = self._calls
        if calls is None or isinstance(calls.error, FramesUnsupported):
            self._others.open()
            return self._others.up
        self._others.open()  # for read_questions
        if calls.broken:
            self.forward([], returned)
        return calls.is_up

    @property
    def read_questions(self) -> ReadQuestions | None:
        """Return the object through which the member is asked for the read index; None while it can't be asked. Safe
        in any thread."""
        return self._others.read_questions

    def _not_forwarded(self, returned: ReturnUnexecuted, calls: list[Call], error: GeraftError) -> None:
        if isinstance(error, FramesUnsupported):
            self._grpc.forward(calls, returned)
        else:
            returned(calls, error)

    def tune(self, config: Config) -> None:
        self._grpc.tune(config)
        self._appends.bytes_max = 2 * config.inflight_bytes_max
        self._others.bytes_max = config.inflight_bytes_max

    def close(self) -> None:
        self._appends.close()
        self._others.close()
        if self._calls is not None:
            self._calls.close()
        self._grpc.close()


class FramedPeerStream(ReconnectingStream):
    """One of the two connections of a FramedPeerConnection. A greenlet of the hub keeps it open and reads the
    replies."""

    retry_seconds_max = 0.25

    def __init__(self, streams: FramedPeerConnection, *, appends: bool, bytes_max: int) -> None:
        what = "of appends" if appends else "of heartbeats"
        super().__init__(streams, what, bytes_max=bytes_max, newest_waits=not appends, reports=appends)
        self._streams = streams
        self._appends = appends
        self._hub = streams.hub
        self._greenlet: gevent.Greenlet[[], None] | None = None
        self._unanswered = 0
        self._close_reason = ""
        self.read_questions: ReadQuestions | None = None
        """The object through which the member is asked for the read index. None unless the connection is up."""

    def _new_outbox(self) -> SendQueue:
        return FrameOutbox(self._hub)

    def _start_runner(self) -> None:
        self._hub.post(self._spawn)

    def _spawn(self) -> None:
        self._greenlet = gevent.spawn(self._run)

    def _end_current(self) -> None:
        greenlet = self._greenlet
        if greenlet is not None:
            with suppress(GeraftError):  # otherwise the hub has ended, and the greenlet with it
                self._hub.post(partial(greenlet.kill, block=False))

    @property
    def _is_wanted(self) -> bool:
        return super()._is_wanted and self._streams.takes_frames

    def give_up(self, why: str) -> None:
        """Close the connection for this reason. Runs on the hub."""
        outbox = self._outbox
        if self._up and outbox is not None:
            self._close_reason = why
            outbox.close()

    def _run_stream(self, outbox: Any) -> str:
        self._close_reason = ""
        connection: FrameConnection | None = None
        try:
            streams = self._streams
            sock = streams.dialer.connect(self._hub, streams.address, streams.peer, time_limits.member_connect_seconds)
            connection = frame_connection(self._hub, sock, REPLY_BYTES_MAX, outbox)
            return self._exchange_frames(connection, outbox)
        except AccessDenied as error:
            self._streams.link.handshake_failed(str(error))
            return str(error)
        except ssl.SSLError as error:
            reason = f"no TLS with {self._streams.peer} at {self._streams.address}: {tls_error_reason(error)}"
            self._streams.link.handshake_failed(reason, passing=not isinstance(error, ssl.SSLCertVerificationError))
            return reason
        except OSError as error:
            if connection is None:
                self._unanswered = 0  # nothing listens there
            elif self._unanswered >= UNANSWERED_MAX and not isinstance(error, TimeoutError):
                self._unanswered = 0
                self._streams.fall_back_to_grpc(sure=False)
            elif isinstance(error, TimeoutError) and not self._appends:
                # The member stopped after the other connection was opened, which has no keepalive timeout.
                self._streams.reopen()
            return self._close_reason or error.strerror or str(error)
        finally:
            if connection is not None:
                connection.release()

    def _exchange_frames(self, connection: FrameConnection, outbox: Any) -> str:
        """Send a hello, then process the member's replies until the connection ends.

        Returns the reason for the end. Raises OSError and BadMessage.
        """
        with gevent.Timeout(time_limits.member_hello_seconds, TimeoutError("no answer to the hello")):
            hello = pb.HelloReq(header=pb.Header.FromString(self._streams.link.header()), appends=self._appends)
            self._unanswered += 1
            connection.send_now(PREFACE + frame(pb.ITEM_KIND_HELLO_REQ, hello.SerializeToString()))
            if connection.preface() != PREFACE:
                self._streams.fall_back_to_grpc(sure=True)
                return "it does not support frames"
            self._unanswered = 0
            frames = connection.frames()
            kind, encoded = next(frames)
        if kind == pb.ITEM_KIND_FAILURE:
            return self._report_failure(encoded)
        if kind != pb.ITEM_KIND_HELLO_REP:
            raise BadMessage(f"a frame of kind {kind} is not an answer to a hello")
        answer = wire.parse(pb.HelloRep.FromString, encoded)
        self._streams.message_bytes_max = answer.message_bytes_max
        connection.begin()
        self._is_up(outbox)
        watch = None if self._appends else KeepaliveTimeout(self._hub, connection, self._streams.reopen)
        questions = ReadQuestions(outbox, self._streams.link.accepts)
        try:
            self.read_questions = questions
            for kind, encoded in frames:
                if kind in wire.REPLY_KINDS:
                    self._streams.link.take_encoded(kind, encoded)
                elif kind == pb.ITEM_KIND_READ_INDEX_REP:
                    questions.take_answer(encoded)
                elif kind == pb.ITEM_KIND_FAILURE:
                    return self._report_failure(encoded)
                elif kind != pb.ITEM_KIND_KEEPALIVE_REP:
                    raise BadMessage(f"a frame of kind {kind} is not a reply")
            raise AssertionError("frames() ends only with an exception")
        finally:
            if watch is not None:
                watch.end()
            self.read_questions = None
            questions.end()

    def _report_failure(self, encoded: bytes) -> str:
        """Report the failure with which the member ended the connection. Returns the text of the failure."""
        return self._streams.link.connection_rejected(wire.parse(pb.Failure.FromString, encoded))
