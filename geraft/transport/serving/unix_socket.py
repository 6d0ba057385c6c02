"""The Unix socket in a node's directory, for other processes of the same user. It also reaches across containers.

Calls in frames need no certificate there, and cost less than over TCP. gRPC needs the same credentials as at the port.
"""

from __future__ import annotations

import os
from _socket import AF_UNIX, SOCK_STREAM, socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from geraft.common.platform import short_path
from geraft.files import pass_on

SOCKET_MODE = 0o600
BACKLOG = 128


@contextmanager
def reachable(path: str) -> Iterator[tuple[int, str]]:
    """Open the directory that contains the socket. Yields the directory's descriptor, and a path to the socket that
    fits the length limit for Unix sockets."""
    whole = os.path.abspath(path)
    descriptor = os.open(os.path.dirname(whole), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        with short_path(whole, descriptor) as short:
            yield descriptor, short
    finally:
        os.close(descriptor)


def listen_unix(path: str) -> socket:
    """Listen at the path, replacing any earlier socket. Only this user, or the store's owner, can connect.

    Raises OSError.
    """
    listener = socket(AF_UNIX, SOCK_STREAM)
    try:
        listener.setblocking(False)
        with reachable(f"{path}-new") as (directory, temporary):
            last = os.path.basename(path)
            with suppress(FileNotFoundError):
                os.unlink(f"{last}-new", dir_fd=directory)
            # The mode is set before anything can connect, and never through a link that has replaced the socket.
            try:
                os.fchmod(listener.fileno(), SOCKET_MODE)
            except OSError:  # macOS has no mode before the bind, and Linux may lack follow_symlinks
                listener.bind(temporary)
                os.chmod(f"{last}-new", SOCKET_MODE, dir_fd=directory, follow_symlinks=False)
            else:
                listener.bind(temporary)
            pass_on(f"{path}-new")
            listener.listen(BACKLOG)
            os.rename(f"{last}-new", last, src_dir_fd=directory, dst_dir_fd=directory)
    except BaseException:
        listener.close()
        raise
    return listener


def connect_unix(path: str) -> socket:
    """Open a non-blocking connection to the socket at the path. Raises OSError."""
    made = socket(AF_UNIX, SOCK_STREAM)
    try:
        made.setblocking(False)
        with reachable(path) as (_, name):
            made.connect(name)
    except BaseException:
        made.close()
        raise
    return made
