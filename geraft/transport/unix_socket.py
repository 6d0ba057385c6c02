"""A socket beside the log of a node, for other processes of its own user: they need no certificate, and cost less.

Its name is reached through the directory, as the whole path may be longer than the name of a socket can be.
"""

from __future__ import annotations

import os
from _socket import AF_UNIX, SOCK_STREAM, socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

SOCKET_MODE = 0o600
BACKLOG = 128


@contextmanager
def _reachable(path: str) -> Iterator[tuple[int, str]]:
    """The directory of the path, open, and a short name for the path as long as it is."""
    directory, name = os.path.split(os.path.abspath(path))
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield descriptor, f"/proc/self/fd/{descriptor}/{name}"
    finally:
        os.close(descriptor)


def listen_beside(path: str) -> socket:
    """Listen at the path, in the place of whoever did so before. Only our own user can connect. Raises OSError."""
    listener = socket(AF_UNIX, SOCK_STREAM)
    try:
        listener.setblocking(False)
        os.fchmod(listener.fileno(), SOCKET_MODE)  # which the file in the directory gets
        with _reachable(path) as (directory, name):
            temporary, last = f"{name}-new", os.path.basename(name)
            with suppress(FileNotFoundError):
                os.unlink(f"{last}-new", dir_fd=directory)
            listener.bind(temporary)
            listener.listen(BACKLOG)
            os.rename(f"{last}-new", last, src_dir_fd=directory, dst_dir_fd=directory)
    except BaseException:
        listener.close()
        raise
    return listener


def connect_beside(path: str) -> socket:
    """A connection to who listens at the path, which does not block. Raises OSError."""
    made = socket(AF_UNIX, SOCK_STREAM)
    try:
        made.setblocking(False)
        with _reachable(path) as (_, name):
            made.connect(name)
    except BaseException:
        made.close()
        raise
    return made
