"""BlockingFrames: a blocking connection for geraft's own protocol (frames.py). The calling thread reads and writes the
socket itself, so no message has to pass through one of geraft's event loops (hubs).
"""

from __future__ import annotations

import errno
import select
from _socket import socket
from traceback import walk_tb
from typing import Any

import gevent
from gevent import monkey
from gevent.hub import Waiter

from geraft.common.forks import register_private_descriptor, unregister_private_descriptor
from geraft.common.platform import MSG_NOSIGNAL
from geraft.threads.native import existing_hub, monotonic
from geraft.threads.signal_handlers import interrupt_in
from geraft.transport.protocol.frames import HEAD, READ, RECEIVED_BYTES_MAX, WRITE
from geraft.transport.protocol.wire import BadMessage

_POLLED = {READ: select.POLLIN, WRITE: select.POLLOUT}
_new_poll = monkey.get_original("select", "poll")


class NoFrame(OSError):
    """No byte of the next frame has arrived by the deadline, so the frame can still be received later."""


class BlockingFrames:
    """One end of a connection on which the two ends alternately send one frame.

    Blocks only the calling thread or greenlet. All methods raise OSError, also when their deadline expires.

    keeps_hub: whether a waiting greenlet keeps its hub running.
    """

    def __init__(self, sock: socket, *, keeps_hub: bool) -> None:
        self._socket = sock
        self._descriptor = sock.fileno()
        self._keeps_hub = keeps_hub
        self._poll = _new_poll()
        register_private_descriptor(self._descriptor)

    def send(self, data: bytes, deadline: float) -> None:
        rest: bytes | memoryview = data
        while True:
            try:
                sent = self._socket.send(rest, MSG_NOSIGNAL)
            except BlockingIOError:
                self._wait(WRITE, deadline)
                continue
            if sent == len(rest):
                return
            rest = memoryview(rest)[sent:]

    def receive(self, bytes_max: int, deadline: float, preface: bytes = b"") -> tuple[int, bytes]:
        """Return the kind and the message of the next frame, which follows the preface. Raises BadMessage."""
        data = self._receive_some(deadline, OSError if preface else NoFrame)
        begin = len(preface) + HEAD.size
        while len(data) < begin:
            data += self._receive_some(deadline)
        size, kind = HEAD.unpack_from(data, len(preface))
        if size > bytes_max or not data.startswith(preface):
            raise BadMessage(f"expected a frame of at most {bytes_max} bytes")
        message = data[begin:]
        if len(message) < size:
            whole = bytearray(message)
            while len(whole) < size:
                whole += self._receive_some(deadline)
            message = bytes(whole)
        if len(message) > size:
            raise BadMessage("a second frame was sent before the first was answered")
        return kind, message

    def _receive_some(self, deadline: float, timed_out: type[OSError] = OSError) -> bytes:
        while True:
            self._wait(READ, deadline, timed_out)
            try:
                data = self._socket.recv(RECEIVED_BYTES_MAX)
            except BlockingIOError:
                continue
            if not data:
                raise OSError(errno.ECONNRESET, "the peer ended the connection")
            return data

    def _wait(self, event: int, deadline: float, timed_out: type[OSError] = OSError) -> None:
        seconds = max(deadline - monotonic(), 0.0)
        hub: Any = existing_hub()
        if hub is None or hub is gevent.getcurrent():
            self._poll.register(self._descriptor, _POLLED[event])
            if self._poll.poll(seconds * 1000):
                return
        else:
            watcher = hub.loop.io(self._descriptor, event, ref=self._keeps_hub)
            timer = hub.loop.timer(seconds, ref=False, priority=-1)  # a ready socket comes first
            try:
                if _wait_in_hub(watcher, timer):
                    return
            finally:
                watcher.close()
                timer.close()
        raise timed_out(errno.ETIMEDOUT, "the peer did not respond in time")

    def close(self) -> None:
        """Close the descriptor. Idempotent. Do not call this while another thread uses the connection."""
        if self._socket.fileno() >= 0:
            unregister_private_descriptor(self._descriptor)
            self._socket.close()

    __del__ = close  # a signal handler may interrupt the owner anywhere


def _wait_in_hub(watcher: Any, timer: Any) -> bool:
    """Wait until the gevent watcher or the timer fires. Return whether it was the watcher.

    This is a separate function so that interrupts_caller can recognise it in a traceback. An exception that passed
    through it was thrown into the waiting greenlet.
    """
    # Not gevent.Timeout: if an interrupt leaves that one running, it raises in later code of the caller.
    waiter: Waiter[bool] = Waiter()
    watcher.start(waiter.switch, True)
    timer.start(waiter.switch, False, update=True)
    return waiter.get()


def interrupts_caller(error: Exception) -> bool:
    """Whether the error comes from the caller's program (gevent.Timeout, kill, a signal), and not from the socket."""
    if isinstance(error, TimeoutError) and error.errno is None:
        return True
    if any(frame.f_code is _wait_in_hub.__code__ for frame, _ in walk_tb(error.__traceback__)):
        return True
    return interrupt_in(error) is not None
