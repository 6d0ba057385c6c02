"""LeaseServer: gives the other processes of the machine access to the shared memory in which the node publishes its
read lease. It sends them the file descriptor over a Unix socket (see storage/lease_file.py)."""

from __future__ import annotations

import os
from _socket import SCM_RIGHTS, SOL_SOCKET, socket, socketpair
from contextlib import ExitStack, closing, suppress
from select import POLLIN

from geraft.common.forks import register_private_descriptor, unregister_private_descriptor
from geraft.common.logs import Logger
from geraft.common.platform import MSG_NOSIGNAL, create_shared_memory
from geraft.files import close_now, unpatched
from geraft.storage.lease_file import (
    DESCRIPTOR,
    MEMORY_BYTES,
    SOCKET_SUFFIX,
    TOKEN_BYTES,
    LeaseMemory,
    remove_lease_socket,
    write_lease_file,
)
from geraft.threads.native import start_native_thread
from geraft.threads.waiters import Waiter, finish
from geraft.transport.serving.unix_socket import listen_unix

log = Logger(__name__)

RETRY_SECONDS = 1.0
"""Pause after a failure, as on a full disk or without free descriptors."""


class LeaseServer:
    """Creates the lease memory, and sends its descriptor to each process that connects to the lease socket.

    A separate thread creates the socket and writes the lease file, so no read waits for a frozen volume. The mode of
    the socket keeps other users out.

    path: the path of the lease file.

    Raises OSError, and NodeStopped if no thread can be started.
    """

    def __init__(self, path: str, label: str) -> None:
        self._path = path
        self._label = label
        self._token = os.urandom(TOKEN_BYTES)
        self._stop_waiter: Waiter | None = None
        with ExitStack() as on_failure:
            self._descriptor = create_shared_memory("geraft-lease", MEMORY_BYTES)
            on_failure.callback(close_now, self._descriptor)
            self.memory = LeaseMemory(self._descriptor, self._token)
            self._stop_sender, self._stop_receiver = (on_failure.enter_context(closing(end)) for end in socketpair())
            register_private_descriptor(self._stop_sender.fileno())  # a forked child must not hold the lifeline open
            on_failure.callback(unregister_private_descriptor, self._stop_sender.fileno())
            start_native_thread(self._run, name=f"geraft lease server {label}")
            on_failure.pop_all()

    def stop(self, timeout_seconds: float) -> None:
        """End the thread, and wait until it has deleted the socket. Readers keep the memory. May be called again."""
        if self._stop_waiter is None:
            self._stop_waiter = Waiter()
            unregister_private_descriptor(self._stop_sender.fileno())
            with closing(self._stop_sender), suppress(OSError):
                self._stop_sender.send(b"\0", MSG_NOSIGNAL)
            self._stop_waiter.wait(timeout_seconds)

    def _run(self) -> None:
        has_warned = False
        while self._stop_waiter is None:
            try:
                self._serve()
            except OSError as error:
                if not has_warned:
                    log.warning("%s: for now, other processes must ask for each lease read: %s", self._label, error)
                has_warned = True
                self._wait_until_readable(timeout_seconds=RETRY_SECONDS)
        close_now(self._descriptor)
        self._stop_receiver.close()
        finish([self._stop_waiter], [None])

    def _serve(self) -> None:
        """Answer connections until stop() is called. Raises OSError."""
        with ExitStack() as stack:
            listener = stack.enter_context(closing(listen_unix(self._path + SOCKET_SUFFIX)))
            stack.callback(remove_lease_socket, self._path)
            register_private_descriptor(listener.fileno())
            stack.callback(unregister_private_descriptor, listener.fileno())
            write_lease_file(self._path, self._token)  # last, so a reader of this token reaches no earlier socket
            lifeline = self._stop_receiver.fileno()
            attached = [(SOL_SOCKET, SCM_RIGHTS, DESCRIPTOR.pack(self._descriptor) + DESCRIPTOR.pack(lifeline))]
            while self._stop_waiter is None:
                self._wait_until_readable(listener)
                with suppress(BlockingIOError, ConnectionError):
                    descriptor, _ = listener._accept()  # type: ignore[attr-defined]
                    with closing(socket(fileno=descriptor)) as connection:
                        connection.sendmsg([b"\0"], attached, MSG_NOSIGNAL)

    def _wait_until_readable(self, *sockets: socket, timeout_seconds: float | None = None) -> None:
        """Block until one of the sockets is readable, stop() is called, or the time has passed."""
        poll = unpatched("select", "poll")()
        for each in (self._stop_receiver, *sockets):
            poll.register(each, POLLIN)
        poll.poll(None if timeout_seconds is None else 1000 * timeout_seconds)
