"""Who leads: asked in frames by callers, over a connection for this question alone. frame_server.py hands it in.

The same over a connection that is there for calls is a frame of it (framed_calls.py, caller_frames.py).
"""

from __future__ import annotations

import errno
import ssl
from collections.abc import Callable

import gevent

from geraft.common.logs import Logger
from geraft.errors import GeraftError, Rejected, Unreachable
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import said
from geraft.threads.hub import HubThread
from geraft.transport import failures, wire
from geraft.transport.dialer import Dialer
from geraft.transport.frames import PREFACE, FrameConnection, Frames, frame
from geraft.transport.tls_socket import frames_over
from geraft.transport.wire import BadMessage

log = Logger(__name__)

ANSWER_BYTES_MAX = 1024 * 1024
"""The size of an answer: the names and addresses of all members."""

Answered = Callable[[pb.ClusterInfoRep | None, GeraftError | None], None]
"""Gets the answer, or why there is none. In any thread; must not block."""


class TakesNoFrames(Unreachable):
    """Who answers there speaks gRPC only: what was to be said is to go that way.

    sure: whether he has said something, and not just ended the connection, as a node does that is stopping.
    """

    def __init__(self, sentence: str, *, sure: bool) -> None:
        super().__init__(sentence)
        self.sure = sure


def greeted(connection: FrameConnection, peer: str, kind: int, hello: bytes) -> tuple[Frames, int, bytes]:
    """Begin to speak in frames: what the other end says to our hello, and all that will follow.

    Raises OSError, BadMessage, TakesNoFrames, and what the other end refuses us with.
    """
    connection.say(PREFACE + frame(kind, hello))
    try:
        preface = connection.preface()
    except TimeoutError:
        raise
    except OSError:  # what does not know the preface may as well end the connection without a word
        preface = b""
    if preface != PREFACE:
        raise TakesNoFrames(f"{peer} takes no frames", sure=bool(preface))
    frames = connection.frames()
    kind, encoded = next(frames)
    if kind == pb.ITEM_KIND_FAILURE:
        error = failures.told_by(peer, failures.error_from_failure(wire.parse(pb.Failure.FromString, encoded)))
        raise TakesNoFrames(str(error), sure=True) if type(error) is Rejected else error
    return frames, kind, encoded


def unreachable(peer: str, failed: Exception) -> GeraftError:
    """What a connection that has ended so means for who asks there."""
    match failed:
        case GeraftError():
            return failed
        case ssl.SSLError():
            return Unreachable(f"{peer}: no TLS: {said(failed)}")
        case OSError():
            return Unreachable(f"{peer}: {failed.strerror or failed}")
        case BadMessage():
            return Unreachable(f"{peer}: {failed}")
    log.error("the connection to %s failed", peer, exc_info=failed)
    return Unreachable(f"{peer}: {failed}")


def ask_who_leads(
    hub: HubThread, dialer: Dialer, address: str, group: str, timeout_seconds: float, answered: Answered
) -> None:
    """Ask the server at the address, over a new connection. answered: called once, with TakesNoFrames if the question
    is to go over gRPC. Any thread; never blocks. Raises as HubThread.post."""
    hub.spawn(_ask, hub, dialer, address, group, timeout_seconds, answered)


def _ask(hub: HubThread, dialer: Dialer, address: str, group: str, timeout_seconds: float, answered: Answered) -> None:
    try:
        with gevent.Timeout(timeout_seconds, TimeoutError(errno.ETIMEDOUT, "it takes connections, and says nothing")):
            answer = _answer(hub, dialer, address, group, timeout_seconds)
    except Exception as failed:
        answered(None, unreachable(address, failed))
    else:
        answered(answer, None)


def _answer(hub: HubThread, dialer: Dialer, address: str, group: str, timeout_seconds: float) -> pb.ClusterInfoRep:
    connection = frames_over(
        hub, dialer.connect(hub, address, "", timeout_seconds), min(dialer.message_bytes_max, ANSWER_BYTES_MAX)
    )
    try:
        hello = pb.CallerHelloReq(group=group, token=dialer.token)
        _, kind, encoded = greeted(connection, address, pb.ITEM_KIND_CLUSTER_INFO_REQ, hello.SerializeToString())
        if kind != pb.ITEM_KIND_CLUSTER_INFO_REP:
            raise BadMessage(f"a frame of kind {kind} does not say who leads")
        return wire.parse(pb.ClusterInfoRep.FromString, encoded)
    finally:
        connection.let_go()
