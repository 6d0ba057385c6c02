"""The gRPC server behind a port, and the way to it: bytes go through as they are, both ways."""

from __future__ import annotations

import os
import tempfile
from _socket import AF_UNIX, MSG_NOSIGNAL, SHUT_WR, SOCK_STREAM, socket
from collections.abc import Callable
from typing import Any

from gevent.pool import Group

from geraft.common.forks import keep_from_children, let_children_have
from geraft.errors import ConfigError
from geraft.threads.hub import HubThread
from geraft.transport.frames import READ, WRITE, shut

PIECE_BYTES_MAX = 64 * 1024
"""So much of what one end sends is in our hands at a time; the rest waits until the other end takes more."""


class HiddenSocket:
    """A place to listen for a server that nobody else can reach: a socket in the file system, without a name.

    listen: told where to listen. It has a name as long as that lasts, in a directory that only we may enter. Raises
    what `listen` raises, and ConfigError if there is no place for it.
    """

    def __init__(self, listen: Callable[[str], object]) -> None:
        directory = _new_directory()
        entered = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        self.name = f"/proc/self/fd/{entered}/grpc"  # short enough for a socket, wherever temporary files lie
        try:
            listen(self.name)
            self._descriptor = os.open(self.name, os.O_PATH)
            os.unlink(self.name)
        finally:
            os.close(entered)
            os.rmdir(directory)

    def connect(self, caller: str) -> socket:
        """A connection to it, on behalf of a caller whom gRPC then knows by that name. Raises OSError."""
        made = socket(AF_UNIX, SOCK_STREAM)
        made.setblocking(False)
        try:
            made.bind(f"\0{caller}")
            made.connect(f"/proc/self/fd/{self._descriptor}")
        except OSError:
            made.close()
            raise
        return made

    def close(self) -> None:
        """Nobody will connect any more."""
        os.close(self._descriptor)


def _new_directory() -> str:
    for parent in (None, "/dev/shm"):
        try:
            return tempfile.mkdtemp(prefix="geraft-", dir=parent)
        except OSError as error:
            reason = error
    raise ConfigError(f"a node needs a place for temporary files ({reason}): set TMPDIR to a directory with room")


def check_place() -> None:
    """Raise ConfigError if there is no place for a hidden socket."""
    os.rmdir(_new_directory())


def relay(
    hub: HubThread, outer: socket, server: HiddenSocket, greenlets: Group, known_as: str = "", begun: bytes = b""
) -> None:
    """Carry bytes between a caller and the server until either ends, and close the caller's connection then.

    greenlets: to which the one belongs that carries the answers. known_as: a name for the caller, beside its address.
    begun: what was received already.
    """
    try:
        caller = "{0[0]} port {0[1]} to port {1[1]}".format(outer.getpeername(), outer.getsockname())
        inner = server.connect(f"{caller} as {known_as}" if known_as else caller)
    except OSError:
        let_go(outer)
        raise
    keep_from_children(inner.fileno())
    carry(hub, outer, inner, greenlets, begun)


def carry(hub: HubThread, outer: socket, inner: socket, greenlets: Group, begun: bytes = b"") -> None:
    """Carry bytes between two sockets until either ends, and close both then; both were kept from children.

    The inner one has the last word: what it has said still goes out when the outer one has ended its side.
    """

    def answer() -> None:
        try:
            _pump(hub.hub, inner, outer)
        finally:
            shut(outer)
            shut(inner)

    answers = greenlets.spawn(answer)
    try:
        if not begun or inner.send(begun, MSG_NOSIGNAL) == len(begun):  # a new connection has room for that
            _pump(hub.hub, outer, inner)
        shut(inner, SHUT_WR)
        answers.join()
    finally:
        answers.kill()
        let_go(outer)
        let_go(inner)


def let_go(sock: socket) -> None:
    """Close a socket that was kept from children."""
    let_children_have(sock.fileno())
    sock.close()


def _pump(hub: Any, source: socket, sink: socket) -> None:
    """Until either end is gone."""
    news, room = hub.loop.io(source.fileno(), READ), hub.loop.io(sink.fileno(), WRITE)
    try:
        while True:
            hub.wait(news)
            try:
                received = source.recv(PIECE_BYTES_MAX)
            except (BlockingIOError, InterruptedError):
                continue
            if not received:
                return
            left = memoryview(received)
            while left:
                try:
                    left = left[sink.send(left, MSG_NOSIGNAL) :]
                except (BlockingIOError, InterruptedError):
                    hub.wait(room)
    except OSError:
        pass  # one of them is gone
    finally:
        for watcher in (news, room):
            watcher.stop()
            watcher.close()
