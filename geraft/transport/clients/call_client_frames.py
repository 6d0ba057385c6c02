"""Client side of calls in frames: a stream for writes and reads, and requests for the current leader. The server side
is call_server_frames.py.

The calling thread writes its request to the socket, together with queued requests of other threads. A greenlet of a hub
reads the answers. So sending a single call wakes no other thread, and receiving its answer wakes one. When many threads
call repeatedly, their calls are delayed briefly and sent in batches (call_batcher.py).
"""

from __future__ import annotations

import errno
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

import gevent

from geraft.calls.requests import Call
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.config import ENVELOPE_BYTES
from geraft.errors import AccessDenied, GeraftError, Rejected, Unreachable
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import tls_error_reason
from geraft.threads.hub import HubThread
from geraft.threads.native import existing_hub, holds, native_lock
from geraft.threads.reentry import sections
from geraft.transport.clients.call_batcher import CallBatcher
from geraft.transport.clients.call_client import CallStream, ReturnUnexecuted
from geraft.transport.members import liveness
from geraft.transport.members.liveness import KeepaliveTimeout
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.frames import PIECE_BYTES_MAX, PREFACE, FrameConnection, FrameOutbox, Frames, frame
from geraft.transport.protocol.tls_socket import frame_connection
from geraft.transport.protocol.wire import BadMessage

log = Logger(__name__)

ANSWER_BYTES_MAX = 1024 * 1024
"""Size limit for the answer to a request for the leader. That answer contains the names and addresses of all
members."""

HTTP2_OPENING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
"""The first bytes of a gRPC client: the preface of HTTP/2, and empty settings (RFC 9113, 3.4)."""

OnClusterInfo = Callable[[pb.ClusterInfoRep | None, GeraftError | None], None]
"""Callback that receives a server's cluster information, or the error if there is no answer. Called in any thread; must
not block."""


class FramesUnsupported(Unreachable):
    """The server does not support frames, so the caller must use gRPC.

    sure: True if the server answered in another protocol. False if the server only closed the connection, which may
    also mean that the node is stopping.
    """

    def __init__(self, message: str, *, sure: bool) -> None:
        super().__init__(message)
        self.sure = sure


def exchange_hello(connection: FrameConnection, peer: str, kind: int, hello: bytes) -> tuple[Frames, int, bytes]:
    """Send the preface and a hello, and read the server's answer.

    Returns an iterator over the following frames, the pb.ItemKind of the answer, and the encoded answer. Raises
    OSError, BadMessage, FramesUnsupported, or the server's error if it rejects the hello.
    """
    connection.send_now(PREFACE + frame(kind, hello))
    try:
        preface = connection.preface()
    except TimeoutError:
        raise
    # In TLS 1.3 the client may send before the server has checked its certificate, so the rejection arrives here.
    except ssl.SSLError as refused:
        raise AccessDenied(
            f"{peer} does not accept the certificate of this process ({tls_error_reason(refused)}): make one with"
            " `geraft certs`, using the authority that the nodes have in ca.crt or clients-ca.crt"
        ) from None
    except OSError:  # a server that does not know the preface may close the connection without an answer
        preface = b""
    if preface != PREFACE:
        raise FramesUnsupported(f"{peer} does not support frames", sure=bool(preface))
    frames = connection.frames()
    kind, encoded = next(frames)
    if kind == pb.ITEM_KIND_FAILURE:
        error = failures.with_server_address(
            peer, failures.error_from_failure(wire.parse(pb.Failure.FromString, encoded))
        )
        raise FramesUnsupported(str(error), sure=True) if type(error) is Rejected else error
    return frames, kind, encoded


def connection_error(peer: str, failed: Exception) -> GeraftError:
    """Convert the exception that ended a connection into the error that its callers get."""
    match failed:
        case GeraftError():
            return failed
        case ssl.SSLError():
            return Unreachable(f"{peer}: no TLS: {tls_error_reason(failed)}")
        case OSError():
            unreachable = Unreachable(f"{peer}: {failed.strerror or failed}")
            unreachable.is_unresponsive = isinstance(failed, _Unresponsive)
            unreachable.has_timed_out = isinstance(failed, TimeoutError)
            return unreachable
        case BadMessage():
            return Unreachable(f"{peer}: {failed}")
    log.error("the connection to %s failed", peer, exc_info=failed)
    return Unreachable(f"{peer}: {failed}")


def confirm_error(hub: HubThread, dialer: Dialer, address: str, error: GeraftError) -> GeraftError:
    """Return the error, but a plain Unreachable in place of FramesUnsupported if gRPC would fail too.

    A server without frames may close a connection without an answer. So does a node that is ending, and a proxy whose
    node is down, and these must not make the process load gRPC. Only the first of them keeps a second connection that
    begins like one of gRPC. Blocks the calling greenlet of the hub.
    """
    if not isinstance(error, FramesUnsupported) or error.sure:
        return error
    try:
        connection = frame_connection(hub, dialer.connect(hub, address, "", time_limits.client_connect_seconds), 0)
        try:
            if not dialer.encrypts:  # otherwise the handshake has shown that a server runs
                connection.send_now(HTTP2_OPENING)
                with gevent.Timeout(time_limits.client_probe_seconds / 2, False):  # the server may be starting gRPC
                    connection.receive(PIECE_BYTES_MAX)
        finally:
            connection.release()
    except Exception as failed:
        return connection_error(address, failed)
    return error


def ask_who_leads(
    hub: HubThread, dialer: Dialer, address: str, group: str, timeout_seconds: float, answered: OnClusterInfo
) -> None:
    """Ask the server at the address for the leader, over a new connection. Safe in any thread; never blocks.

    timeout_seconds: the time limit without the TLS handshake, which may take another dialer.handshake_seconds.
    answered: a callback that is called once. It gets the error FramesUnsupported if gRPC must be used.

    Raises the errors of HubThread.post.
    """
    hub.spawn(_ask, hub, dialer, address, group, timeout_seconds, answered)


_unsent_questions: dict[object, list[OnClusterInfo]] = {}
"""The callbacks of each request for the leader whose connection is being opened. Only its hub uses an item."""


def _ask(
    hub: HubThread, dialer: Dialer, address: str, group: str, timeout_seconds: float, answered: OnClusterInfo
) -> None:
    """Ask for the leader, or join an equal request of this process that has not been sent yet.

    A server slows down the TLS handshakes of a host that opens many short connections (HandshakeLimiter). With a
    connection for each client, a process with many clients would need many seconds to find a new leader.
    """
    key = object()
    if (credentials := dialer.credentials) is not None and dialer.beside is None:
        key = hub, address, group, timeout_seconds, dialer.message_bytes_max, credentials.access_key
    callbacks = _unsent_questions.setdefault(key, [])
    callbacks.append(answered)
    if len(callbacks) > 1:
        return
    answer, error = None, None
    try:
        with ExitStack() as limits:
            try:
                limits.enter_context(dialer.turn(hub, address, "question"))
                limits.enter_context(response_limit(timeout_seconds + dialer.handshake_seconds))
                sock = dialer.connect(hub, address, "", timeout_seconds)
            finally:
                del _unsent_questions[key]
            connection = frame_connection(hub, sock, min(dialer.message_bytes_max, ANSWER_BYTES_MAX))
            answer = _fetch_cluster_info(connection, dialer, address, group, timeout_seconds)
    except Exception as failed:
        error = confirm_error(hub, dialer, address, connection_error(address, failed))
    for callback in callbacks[1:]:
        gevent.spawn(callback, answer, error)  # an exception of one client must not cost the others their answer
    answered(answer, error)


class _Unresponsive(TimeoutError):
    """The server has not answered within the time limit."""


def response_limit(seconds: float) -> gevent.Timeout:
    """Return a time limit whose expiry connection_error reports as an unresponsive server."""
    return gevent.Timeout(seconds, _Unresponsive(errno.ETIMEDOUT, "it takes connections, but does not respond"))


def _fetch_cluster_info(
    connection: FrameConnection, dialer: Dialer, address: str, group: str, timeout_seconds: float
) -> pb.ClusterInfoRep:
    try:
        hello = pb.CallerHelloReq(group=group, token=dialer.token).SerializeToString()
        with response_limit(timeout_seconds):
            _, kind, encoded = exchange_hello(connection, address, pb.ITEM_KIND_CLUSTER_INFO_REQ, hello)
        return _cluster_info_in(kind, encoded)
    finally:
        connection.release()


def _cluster_info_in(kind: int, encoded: bytes) -> pb.ClusterInfoRep:
    if kind != pb.ITEM_KIND_CLUSTER_INFO_REP:
        raise BadMessage(f"a frame of kind {kind} is not an answer to a request for the leader")
    return wire.parse(pb.ClusterInfoRep.FromString, encoded)


LOOK_SECONDS = 0.5
"""Interval at which the hub checks for queued calls that no thread is sending."""


class PendingCalls:
    """Queue of calls; the next sending thread takes them all."""

    def __init__(self) -> None:
        self.calls: deque[Call] = deque()

    @property
    def waiting_count(self) -> int:
        return len(self.calls)

    def put(self, item: Call, size_bytes: int = 0) -> None:
        self.calls.append(item)

    def take_more(self) -> Call | None:
        try:
            return self.calls.popleft()
        except IndexError:
            return None

    def close(self) -> None:
        pass


class FramedCallStream(CallStream):
    """A CallStream that uses frames, over its own connection.

    If the server does not support frames, the calls are not sent, and are returned with the error FramesUnsupported.

    A signal handler may raise in a sending thread at any point, and more than once. The hub then completes or aborts
    the interrupted work, because no signal handler runs in the hub's thread.

    gathers: True if the callers are greenlets of other hubs. The calls that such a hub makes in one loop iteration are
        then sent together.
    id: the id of the member that must answer; by default any member may.
    group: the group for calls that do not specify one.
    header: the encoded pb.Header that identifies the caller, if the caller is a member.
    store: the rpcs.store_name of the node that must answer; by default any node may.
    options: further arguments for CallStream.
    """

    def __init__(
        self,
        hub: HubThread,
        dialer: Dialer,
        address: str,
        peer: str,
        *,
        gathers: bool = False,
        id: str = "",
        group: str = "",
        header: bytes = b"",
        store: bytes = b"",
        **options: Any,
    ) -> None:
        self._calls = PendingCalls()
        super().__init__(peer, self._calls, **options)
        self._gathers = gathers
        self._hub = hub
        self._dialer = dialer
        self._address = address
        self._id = id
        self._hello = pb.CallerHelloReq(
            group=group, message_bytes_max=dialer.message_bytes_max, token=dialer.token, takes_pieces=True, store=store
        )
        if header:
            self._hello.header.ParseFromString(header)
        self._frames = FrameOutbox(hub)
        self._sending = native_lock()
        """Lock that the sending thread holds. Other threads only queue their calls, and the lock holder sends them."""
        self._is_mid_message = False
        """True while a message is being sent. If this is True while the _sending lock is free, the sending thread
        was interrupted and the message may be lost."""
        self._batcher = CallBatcher(hub, lambda: self._number + len(self._calls.calls), self._send)
        self._has_thread_callers = False
        """Whether the newest call came from a native thread that waits for this call alone."""
        self._answers_cluster_info = False
        self._questions: deque[list[OnClusterInfo]] = deque()  # an empty list was answered already
        self._greenlet: Any = None
        hub.post(self._begin)

    # Sending, in the callers' threads

    def submit(self, calls: list[Call], group: str = "", returned: ReturnUnexecuted | None = None) -> None:
        try:
            super().submit(calls, group, returned)
            if not self._request_bytes_max:
                return  # the stream is not up yet; _exchange_frames sends the queue then
            hub: Any = existing_hub() if self._gathers else None
            self._has_thread_callers = is_of_thread = self._gathers and hub is None and len(calls) == 1
            if is_of_thread and self._batcher.holds(len(self._calls.calls)):
                return
            if hub is None or hub is gevent.getcurrent():
                self._send()
            else:  # one send for all calls of this turn of the hub: sending the first one alone would delay the others
                hub.loop.run_callback(self._send_gathered)
        except BaseException:
            self._interrupted()
            raise

    def flush(self) -> None:
        if self._request_bytes_max:
            self._send()

    def withdraw(self, call: Call) -> None:
        with self._lock, suppress(ValueError):
            self._calls.calls.remove(call)

    def _send_gathered(self) -> None:
        """Send the calls of one turn of the callers' hub. Runs in that hub."""
        if holds(sections.sending):  # a signal handler waits in a greenlet that may hold this stream's lock
            self._interrupted()
            return
        with sections.sending:
            self._send()

    def _send(self) -> None:
        """Send all queued calls, unless another thread is sending: that thread sends them, too."""
        waiting = self._calls
        try:
            while (waiting.calls or self._is_mid_message) and not self._sending.locked():
                with self._sending:
                    if self._error is not None:
                        return
                    if self._is_mid_message:
                        self._interrupted()
                        return
                    self._is_mid_message = True
                    for message in self._messages():
                        self._frames.put((pb.ITEM_KIND_CALL_REQ, message))
                    self._is_mid_message = False
        except BaseException:
            self._interrupted()
            raise

    def _send_low_priority(self, message: bytes) -> None:
        self._frames.put_low_priority((pb.ITEM_KIND_CALL_REQ, message))

    def _take_next(self) -> Call | None:
        """Copy the call to _next before removing it from the queue, so that no call is lost if the thread is
        interrupted."""
        calls = self._calls.calls
        if not calls:
            self._next = None
            return None
        self._next = call = calls[0]
        calls.popleft()
        return call

    def _interrupted(self) -> None:
        """Have the hub check for unfinished work at once."""
        with suppress(GeraftError):  # otherwise the hub has ended, and the connection with it
            self._hub.post(self._continue_interrupted)

    def _continue_interrupted(self) -> None:
        """Finish the work of an interrupted sending thread. Runs on the hub.

        If the thread was in the middle of a message, close the connection, as it is unknown how much was sent.
        Otherwise send the queued calls.
        """
        if not self._sending.acquire(False):
            return  # another thread is sending
        is_unfinished = self._is_mid_message
        self._sending.release()
        if is_unfinished and self._error is None:
            self._break(Unreachable(f"the connection to {self._peer} was closed, as a caller was interrupted"))
            self._frames.close()
        elif self._request_bytes_max:
            self._send()

    def ask_who_leads(self, timeout_seconds: float, answered: OnClusterInfo) -> bool:
        """Ask the server for the leader, over this connection. Returns False if the server does not support that; else
        `answered` is called once. Safe in any thread; never blocks."""
        question = [answered]
        late = Unreachable(f"{self._peer}: no answer in time")
        late.has_timed_out = True
        with self._lock:
            if self._error is not None or not self._answers_cluster_info:
                return False
            self._questions.append(question)
        self._frames.put((pb.ITEM_KIND_CLUSTER_INFO_REQ, b""))
        with suppress(GeraftError):  # otherwise the hub has ended, and the question with the connection
            self._hub.post(gevent.spawn_later, timeout_seconds, _answer, question, None, late)
        return True

    def _break(self, error: GeraftError, taken: int | None = None) -> None:
        super()._break(error, taken)
        while self._questions:
            with suppress(IndexError):  # another thread took it
                _answer(self._questions.popleft(), None, error)

    # Receiving, on the hub

    def _begin(self) -> None:
        self._greenlet = gevent.spawn(self._run)

    def close(self) -> None:
        try:
            self._hub.post(self._close_on_hub)
        except GeraftError:  # the hub has ended, and the connection with it
            self._break(self._closed())

    def _closed(self) -> Unreachable:
        return Unreachable(f"the connection to {self._peer} was closed")

    def _close_on_hub(self) -> None:
        self._break(self._closed())
        if self._greenlet is not None:
            self._greenlet.kill(block=False)

    def _run(self) -> None:
        """Connect, and read answers until the connection ends."""
        error: GeraftError = Unreachable(f"{self._peer} closed the connection")
        taken: int | None = None
        connection: FrameConnection | None = None
        try:
            with self._dialer.turn(self._hub, self._address, "calls"):
                sock = self._dialer.connect(self._hub, self._address, self._id, time_limits.client_connect_seconds)
            connection = frame_connection(self._hub, sock, self._dialer.message_bytes_max, self._frames)
            error, taken = self._exchange_frames(connection)
        except Exception as failed:
            error = confirm_error(self._hub, self._dialer, self._address, connection_error(self._peer, failed))
        finally:
            self._break(error, taken)
            self._frames.close()
            if connection is not None:
                connection.release()

    def _exchange_frames(self, connection: FrameConnection) -> tuple[GeraftError, int | None]:
        """Exchange frames until the server ends the stream.

        Returns the reason for the end, and the number of calls that the server received (None if not reported). Raises
        OSError, BadMessage and GeraftError.
        """
        with gevent.Timeout(time_limits.client_hello_seconds, TimeoutError(errno.ETIMEDOUT, "no answer to the hello")):
            hello = self._hello.SerializeToString()
            frames, _, encoded = exchange_hello(connection, self._peer, pb.ITEM_KIND_CALLER_HELLO_REQ, hello)
        up = wire.parse(pb.HelloRep.FromString, encoded)
        connection.takes_pieces = True
        connection.begin()
        if self._check_server is not None:
            self._check_server(self._ask_first(frames))
        bytes_max = min(up.message_bytes_max, self._dialer.message_bytes_max) - ENVELOPE_BYTES
        connection.limit_send_buffer()
        self._packed_bytes_max = min(bytes_max, PIECE_BYTES_MAX)
        self._request_bytes_max = bytes_max  # from now on callers send by themselves
        self._answers_cluster_info = True
        self._send()
        watch = KeepaliveTimeout(self._hub, connection, self._end_unresponsive)
        checks: Any = self._hub.hub.loop.timer(LOOK_SECONDS, LOOK_SECONDS)
        checks.start(self._continue_interrupted)
        try:
            for kind, encoded in frames:
                if kind == pb.ITEM_KIND_CALL_REP:
                    self._take_answers(wire.parse(pb.CallRep.FromString, encoded))
                    encoded = b""  # frees a large answer while the connection waits for the next one
                elif kind == pb.ITEM_KIND_CLUSTER_INFO_REP:
                    answer = wire.parse(pb.ClusterInfoRep.FromString, encoded)
                    if self._questions:
                        _answer(self._questions.popleft(), answer, None)
                elif kind == pb.ITEM_KIND_FAILURE:
                    return self._failure_in(encoded)
                elif kind != pb.ITEM_KIND_KEEPALIVE_REP:
                    raise BadMessage(f"a frame of kind {kind} is not an answer")
            raise AssertionError("frames() ends only with an exception")
        finally:
            self._batcher.end()
            watch.end()
            checks.stop()
            checks.close()

    def _take_answers(self, record: pb.CallRep) -> None:
        if self._has_thread_callers:
            self._batcher.expect(len(record.answers))
        self._answered(record)

    def _ask_first(self, frames: Frames) -> pb.ClusterInfoRep:
        """Request the cluster information before any call is sent. Raises the errors of _exchange_frames."""
        self._frames.put((pb.ITEM_KIND_CLUSTER_INFO_REQ, b""))
        with response_limit(time_limits.client_hello_seconds):
            kind, encoded = next(one for one in frames if one[0] != pb.ITEM_KIND_KEEPALIVE_REP)
        if kind == pb.ITEM_KIND_FAILURE:
            raise self._failure_in(encoded)[0]
        return _cluster_info_in(kind, encoded)

    def _failure_in(self, encoded: bytes) -> tuple[GeraftError, int | None]:
        failure = wire.parse(pb.Failure.FromString, encoded)
        error = failures.with_server_address(self._peer, failures.error_from_failure(failure))
        return error, failure.taken if failure.HasField("taken") else None

    def _end_unresponsive(self) -> None:
        self._break(Unreachable(f"{self._peer}: {liveness.silence_reason()}"))
        self._frames.close()


def _answer(question: list[OnClusterInfo], answer: pb.ClusterInfoRep | None, error: GeraftError | None) -> None:
    """Call the callback of a request for the leader, unless it was called already."""
    with suppress(IndexError):
        question.pop()(answer, error)
