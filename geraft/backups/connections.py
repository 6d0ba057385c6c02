"""Connections: lets several threads use the file system of a URL, and replaces connections that have failed."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from threading import Semaphore
from typing import Any, TypeVar

from tenacity import Retrying, retry_if_exception, stop_after_delay, wait_exponential

from geraft.common.time_limits import time_limits
from geraft.errors import GeraftError
from geraft.storage.file_systems import BUCKET_PROTOCOLS, file_system_at, is_local_file_system, protocols_of

T = TypeVar("T")

CONNECTIONS_MAX = 4
"""SSH servers often admit no more than ten connections at a time."""
ANSWER_SECONDS = 30.0
"""Time limit for each answer of an SFTP server, and for connecting to an HTTP server."""
REFUSALS = (FileNotFoundError, NotADirectoryError, PermissionError, GeraftError)
"""Errors that another connection would not prevent."""


class Connections:
    """Runs operations on the file system of a URL. An operation gets the file system, and the URL's path in it.

    All threads share the file system of a bucket or a local directory. Any other, such as that of SFTP, is one
    connection, which serves one thread at a time.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._root = ""
        self._shared: Any = None
        self._idle: list[Any] = []
        self._was_reached = False
        self._slots = Semaphore(CONNECTIONS_MAX)

    def run(self, operation: Callable[[Any, str], T]) -> T:
        """Run an operation that may be repeated. A server that was unreachable before gets one attempt."""
        if self._shared is not None or not self._was_reached:
            return self.run_once(operation)
        retrying = Retrying(
            retry=retry_if_exception(lambda error: isinstance(error, Exception) and not isinstance(error, REFUSALS)),
            stop=stop_after_delay(time_limits.call_file_server_seconds),
            wait=wait_exponential(0.25, max=4),
            reraise=True,
        )
        try:
            return retrying(lambda: self.run_once(operation))
        except REFUSALS:
            raise
        except Exception:
            self._was_reached = False
            raise

    def run_once(self, operation: Callable[[Any, str], T]) -> T:
        with self.use() as (files, root):
            return operation(files, root)

    @contextmanager
    def use(self) -> Iterator[tuple[Any, str]]:
        """Yield the file system and the URL's path in it. Raises ConfigError, and the errors of the file system."""
        if self._shared is not None:
            yield self._shared, self._root
            return
        with self._slots:
            files = self._take()
            try:
                yield files, self._root
            except REFUSALS:
                raise
            except BaseException:
                _close(files)
                files = None
                raise
            finally:
                if files is not None:
                    self._idle.append(files)

    def _take(self) -> Any:
        with suppress(IndexError):
            return self._idle.pop()
        is_bucket = self._url.partition("://")[0] in BUCKET_PROTOCOLS
        files, root = file_system_at(self._url, skip_instance_cache=not is_bucket)
        self._root = root.rstrip("/")
        self._was_reached = True
        _allow_slow_line(files)
        if is_bucket or is_local_file_system(files):
            self._shared = files
        elif is_sftp(files):
            files.ftp.get_channel().settimeout(ANSWER_SECONDS)
            # Otherwise the end of each write of 32 KiB waits 40 ms for a delayed acknowledgement.
            files.client.get_transport().sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return files


def _allow_slow_line(files: Any) -> None:
    """Replace the default time limits that a slow but steady transfer exceeds. The user's settings of fsspec prevail.

    Call this before the first request. FTP and SFTP need no change, as their limits apply to at most 64 KiB.
    """
    seconds = time_limits.call_bucket_silence_seconds
    if (wrapped := getattr(files, "fs", None)) is not None:
        _allow_slow_line(wrapped)
    elif "s3" in protocols_of(files):
        files.read_timeout = seconds
    elif type(files).__module__ == "fsspec.implementations.http":
        from aiohttp import ClientTimeout

        only_silence = ClientTimeout(total=None, sock_connect=ANSWER_SECONDS, sock_read=seconds)
        files.client_kwargs = {"timeout": only_silence} | files.client_kwargs


def is_sftp(files: Any) -> bool:
    """Whether the file system is fsspec's own for SFTP, which uses paramiko."""
    return type(files).__module__ == "fsspec.implementations.sftp"


def _close(files: Any) -> None:
    if is_sftp(files):  # Its thread would keep the connection from the garbage collector.
        files.client.close()
