"""What comes to a node's port in frames: who it is, and who serves him."""

from __future__ import annotations

from _socket import socket
from collections.abc import Callable, Mapping

from geraft.common.logs import Logger
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import HubThread
from geraft.transport import failures
from geraft.transport.frames import PREFACE, FrameConnection, Frames
from geraft.transport.tls_socket import frames_over
from geraft.transport.wire import BadMessage

log = Logger(__name__)

HELLO_BYTES_MAX = 4096
"""The size of what a connection begins with: some names."""

ServeFrames = Callable[[FrameConnection, Frames, bytes, Callable[[], object]], None]
"""Serves a connection until it ends, which may raise: gets its frames, the hello with which it has begun, and what to
call once it is known who is there."""


class FrameServer:
    """Hands each connection to who serves its kind. servers: by the pb.ItemKind of a hello."""

    def __init__(self, hub: HubThread, servers: Mapping[int, ServeFrames]) -> None:
        self._hub = hub
        self._servers = servers

    def serve(self, sock: socket, known: Callable[[], object]) -> None:
        """Read what comes over the connection until it ends. known: told once its other end has said who it is."""
        self.hear(frames_over(self._hub, sock, HELLO_BYTES_MAX), known)

    def hear(self, connection: FrameConnection, known: Callable[[], object]) -> None:
        try:
            if connection.preface() != PREFACE:
                return
            frames = connection.frames()
            kind, hello = next(frames)
            serve = self._servers.get(kind)
            if serve is None:
                raise BadMessage(f"a connection begins with a hello, and not with a frame of kind {kind}")
            serve(connection, frames, hello, known)
        except OSError:
            pass  # the other side is gone
        except Exception as error:
            if not isinstance(error, failures.EXPECTED):
                log.exception("a message in frames could not be handled")
            connection.say_last(pb.ITEM_KIND_FAILURE, failures.told(error)[1].SerializeToString())
        finally:
            connection.let_go()
