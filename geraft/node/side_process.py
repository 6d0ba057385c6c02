"""Runs a function in a new process, whose standard input and output are one socket to the node's process."""

from __future__ import annotations

import _socket
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress

from geraft.node.spawning import pickled, start_process


@contextmanager
def side_process(title: str, main: Callable[[], object], timeout_seconds: float) -> Iterator[_socket.socket]:
    """Start the process, and yield the socket. Raises OSError.

    main: the function that the process calls. It must end the process when the socket ends, as it does after the block.
    timeout_seconds: the time limit for sending that function.
    """
    ours, theirs = _socket.socketpair()  # which gevent does not patch
    with closing(ours):
        with closing(theirs):
            start_process(title, [theirs.fileno()] * 4)
        try:
            ours.settimeout(timeout_seconds)
            ours.sendall(pickled([sys.path, main]))
            yield ours
        finally:
            with suppress(OSError):
                ours.shutdown(_socket.SHUT_RDWR)  # a forked child may have the socket too
