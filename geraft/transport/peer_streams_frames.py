"""What leads to one member in frames: a connection for appends, and one for all that must not wait behind them.

The second one also tells whether the member lives: it is asked when it has been silent for a while. A process that was
halted still takes what is sent, so nothing else would tell.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from functools import partial
from typing import Any

import gevent

from geraft.calls.requests import Call
from geraft.config import Config
from geraft.errors import AccessDenied, GeraftError
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import said
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.transport import silence, wire
from geraft.transport.call_client import Returned
from geraft.transport.call_client_frames import FramedCalls
from geraft.transport.cluster_questions import TakesNoFrames
from geraft.transport.dialer import Dialer
from geraft.transport.frames import PREFACE, FrameConnection, FrameOutbox, frame
from geraft.transport.grpc_mode import GrpcMode, Outlet
from geraft.transport.grpc_streams import GrpcStreams
from geraft.transport.keepalive import KeepAlive
from geraft.transport.peer_streams import KeptStream, Link
from geraft.transport.silence import SilenceWatch
from geraft.transport.tls_socket import frames_over
from geraft.transport.wire import BadMessage

CONNECT_SECONDS = 1.0
"""What a connection may take to come about."""
ANSWER_SECONDS = 2.0
"""What the answer to a hello may take."""
REPLY_BYTES_MAX = 64 * 1024
"""The size of what a member answers."""
UNANSWERED_MAX = 3
"""So many hellos in turn get no answer, each on a connection that the other end then closes, until we try gRPC."""
GRPC_SECONDS = 5.0
"""For so long at least a member that takes no frames gets none; and for as long as it is reached over gRPC."""
UNSURE_SECONDS = 60.0
"""The same at most, until it has answered in another protocol while it was reached over gRPC. Before, that may have
been the earlier release that it replaces, or something that takes connections while its process is down."""
VOTE_SECONDS = 1.0
"""For so long a request for votes is worth repeating."""


class FramedStreams:
    """Two connections of our own to a member, and a third one for callers' calls, if there are any.

    A member that takes no frames gets all over gRPC: one of an earlier release, or on a server of the user's.
    """

    keepalive: KeepAlive | None = None

    def __init__(self, link: Link, mode: GrpcMode, hub: HubThread, config: Config, dialer: Dialer) -> None:
        self.link = link
        self.hub = hub
        self.mode = mode
        self.peer = link.peer
        self.address = dialer.reached_at(link.address)
        self.message_bytes_max = config.message_bytes_max
        self.dialer = dialer
        self._grpc = GrpcStreams(link, mode, config, dialer)
        self._grpc.disconnected = self._grpc_ended
        self.channel = self._grpc.channel
        self.connected = partial(link.connected, "frames")
        self.failed = link.failed
        self._grpc_since: float | None = None
        self._sure = False  # that it takes no frames
        self._vote = b"", 0.0
        self._lock = native_lock()
        self._calls: FramedCalls | None = None
        self._appends = FramedStream(self, appends=True, bytes_max=2 * config.inflight_bytes_max)
        self._rest = FramedStream(self, appends=False, bytes_max=config.inflight_bytes_max)

    @property
    def up(self) -> bool:
        return self._appends.up or self._grpc.up

    @property
    def stands(self) -> bool:
        return self._appends.up or self._rest.up or self._grpc.stands

    @property
    def unanswered(self) -> int:
        calls = self._calls
        return self._grpc.unanswered + (0 if calls is None or calls.broken else calls.unanswered)

    @property
    def takes_frames(self) -> bool:
        """As far as we know."""
        since = self._grpc_since
        if since is None:
            return True
        passed_seconds = monotonic() - since
        if passed_seconds < GRPC_SECONDS or (self._grpc.up and (self._sure or passed_seconds < UNSURE_SECONDS)):
            return False
        self._grpc_since = None  # it may be another release by now
        self._grpc.leave()
        return True

    def put(self, kind: int, encoded: bytes) -> None:
        if not self.takes_frames:
            self._grpc.put(kind, encoded)
            return
        wanted, other = (
            (self._appends, self._rest) if kind == pb.ITEM_KIND_APPEND_ENTRY_REQ else (self._rest, self._appends)
        )
        if kind == pb.ITEM_KIND_REQUEST_VOTE_REQ:
            self._vote = encoded, monotonic()
        elif not other.up:
            other.open()  # a leader that lives wants both
        wanted.put((kind, encoded), len(encoded))

    def disconnected(self, reason: str) -> None:
        """One way to it has ended; the other may be up already, and the cause of that."""
        if not self.up:
            self.link.disconnected(reason)

    def _grpc_ended(self, reason: str) -> None:
        self._sure = False  # who comes back may be another release
        self.disconnected(reason)

    def takes_none(self, *, sure: bool) -> None:
        """The member takes no frames: go on over gRPC. sure: it answers in another protocol. On the hub."""
        self._grpc_since, self._sure = monotonic(), sure and self._grpc.up
        encoded, asked_at = self._vote
        if encoded and monotonic() - asked_at < VOTE_SECONDS:
            self._vote = b"", 0.0
            self._grpc.put(pb.ITEM_KIND_REQUEST_VOTE_REQ, encoded)

    def is_silent(self) -> None:
        """The member gives no sign of life: open both connections anew."""
        for stream in (self._appends, self._rest):
            stream.give_up(silence.SENTENCE)

    def forward(self, calls: list[Call], returned: Returned) -> None:
        if not self.takes_frames:
            self._grpc.forward(calls, returned)
            return
        with self._lock:
            if self._calls is None or self._calls.broken:
                self._calls = FramedCalls(
                    self.hub,
                    self.dialer,
                    self.address,
                    f"{self.peer} ({self.link.address})",
                    id=self.peer,
                    forwarded=True,
                    returned=partial(self._not_forwarded, returned),
                    header=self.link.header(),
                )
            stream = self._calls
        stream.submit(calls)

    def _not_forwarded(self, returned: Returned, calls: list[Call], error: GeraftError) -> None:
        if isinstance(error, TakesNoFrames):
            self._grpc.forward(calls, returned)
        else:
            returned(calls, error)

    def tune(self, config: Config) -> None:
        self._grpc.tune(config)
        self._appends.bytes_max = 2 * config.inflight_bytes_max
        self._rest.bytes_max = config.inflight_bytes_max

    def close(self) -> None:
        self._appends.close()
        self._rest.close()
        if self._calls is not None:
            self._calls.close()
        self._grpc.close()


class FramedStream(KeptStream):
    """One of the two; a greenlet of the hub keeps it up and reads what comes back."""

    retry_seconds_max = 0.25

    def __init__(self, streams: FramedStreams, *, appends: bool, bytes_max: int) -> None:
        what = "of appends" if appends else "of heartbeats"
        super().__init__(streams, what, bytes_max=bytes_max, newest_waits=not appends, reports=appends)
        self._streams = streams
        self._appends = appends
        self._hub = streams.hub
        self._greenlet: gevent.Greenlet[[], None] | None = None
        self._unanswered = 0
        self._why = ""

    def _new_outbox(self) -> Outlet:
        return FrameOutbox(self._hub)

    def _begin_to_run(self) -> None:
        self._hub.post(self._spawn)

    def _spawn(self) -> None:
        self._greenlet = gevent.spawn(self._run)

    def _cut(self) -> None:
        greenlet = self._greenlet
        if greenlet is not None:
            with suppress(GeraftError):  # else the hub has ended, and it with it
                self._hub.post(partial(greenlet.kill, block=False))

    @property
    def _wanted(self) -> bool:
        return super()._wanted and self._streams.takes_frames

    def give_up(self, why: str) -> None:
        """End the connection, for a reason that it does not give itself. On the hub."""
        outbox = self._outbox
        if self._up and outbox is not None:
            self._why = why
            outbox.close()

    def _carry(self, outbox: Any) -> str:
        self._why = ""
        connection: FrameConnection | None = None
        try:
            streams = self._streams
            sock = streams.dialer.connect(self._hub, streams.address, streams.peer, CONNECT_SECONDS)
            connection = frames_over(self._hub, sock, REPLY_BYTES_MAX, outbox)
            return self._converse(connection, outbox)
        except AccessDenied as error:
            self._streams.link.not_heard(str(error))
            return str(error)
        except ssl.SSLError as error:
            sentence = f"no TLS with {self._streams.peer} at {self._streams.address}: {said(error)}"
            self._streams.link.not_heard(sentence, passing=True)
            return sentence
        except OSError as error:
            if connection is None:
                self._unanswered = 0  # nobody is there
            elif self._unanswered >= UNANSWERED_MAX and not isinstance(error, TimeoutError):
                self._unanswered = 0
                self._streams.takes_none(sure=False)
            elif isinstance(error, TimeoutError) and not self._appends:
                self._streams.is_silent()  # halted since the other connection came up, where nobody listens for that
            return self._why or error.strerror or str(error)
        finally:
            if connection is not None:
                connection.let_go()

    def _converse(self, connection: FrameConnection, outbox: Any) -> str:
        """Say hello, and take what is answered. Raises OSError at the end, and BadMessage."""
        with gevent.Timeout(ANSWER_SECONDS, TimeoutError("no answer to our hello")):
            hello = pb.HelloReq(header=pb.Header.FromString(self._streams.link.header()), appends=self._appends)
            self._unanswered += 1
            connection.say(PREFACE + frame(pb.ITEM_KIND_HELLO_REQ, hello.SerializeToString()))
            if connection.preface() != PREFACE:
                self._streams.takes_none(sure=True)
                return "it takes no frames"
            self._unanswered = 0
            frames = connection.frames()
            kind, encoded = next(frames)
        if kind == pb.ITEM_KIND_FAILURE:
            return self._told(encoded)
        if kind != pb.ITEM_KIND_HELLO_REP:
            raise BadMessage(f"a frame of kind {kind} is no answer to a hello")
        self._streams.message_bytes_max = wire.parse(pb.HelloRep.FromString, encoded).message_bytes_max
        connection.begin()
        self._is_up(outbox)
        watch = None if self._appends else SilenceWatch(self._hub, outbox, self._streams.is_silent)
        try:
            for kind, encoded in frames:
                if watch is not None:
                    watch.heard = True
                if kind in wire.REPLY_KINDS:
                    self._streams.link.take_encoded(kind, encoded)
                elif kind == pb.ITEM_KIND_FAILURE:
                    return self._told(encoded)
                elif kind != pb.ITEM_KIND_KEEPALIVE_REP:
                    raise BadMessage(f"a frame of kind {kind} is no reply")
            raise AssertionError("frames end by an error")
        finally:
            if watch is not None:
                watch.end()

    def _told(self, encoded: bytes) -> str:
        """The member has ended the connection, and says why."""
        return self._streams.link.told(wire.parse(pb.Failure.FromString, encoded))
