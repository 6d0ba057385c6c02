"""Backups on servers that are no buckets: SFTP, which may restart or hang, and a plain web server."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from geraft.backups import connections, transfers
from geraft.backups.location import BackupDirectory
from geraft.common.platform import stands_still
from geraft.common.time_limits import time_limits
from geraft.errors import StorageFailed
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # real servers

NOW = datetime.now(UTC)
SERVER = """
import asyncio, asyncssh, sys

class Server(asyncssh.SSHServer):
    def password_auth_supported(self):
        return True

    def validate_password(self, user, password):
        return password == "sesame"

class Files(asyncssh.SFTPServer):
    def write(self, file, offset, data):
        if data == b"too much":
            raise OSError(28, "the disk is full")
        return super().write(file, offset, data)

async def serve(host, port):
    keys = [asyncssh.generate_private_key("ssh-ed25519")]
    files = lambda channel: Files(channel, chroot=".")
    await asyncssh.create_server(Server, host, int(port), server_host_keys=keys, sftp_factory=files, gss_host=None)
    print("ready", flush=True)
    await asyncio.sleep(300)

asyncio.run(serve(*sys.argv[1].split(":")))
"""


class SftpServer:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        (self._address,) = free_addresses(1)
        self.url = f"sftp://ann:sesame@{self._address}/shop"
        self.start()

    def start(self) -> None:
        command = [sys.executable, "-c", SERVER, self._address]
        self.process = subprocess.Popen(command, cwd=self._directory, stdout=subprocess.PIPE)
        assert self.process.stdout and self.process.stdout.readline() == b"ready\n"

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate(timeout=60)


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SftpServer]:
    for package in ("fsspec", "paramiko", "asyncssh"):
        pytest.importorskip(package, reason="make .venv/dev installs it")
    monkeypatch.setenv("HOME", str(tmp_path))  # so that no key of the developer is offered
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    server = SftpServer(tmp_path)
    yield server
    server.kill()


def test_many_threads_read_across_a_restart(server: SftpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfers, "PIECE_BYTES", 100_000)
    place = BackupDirectory(server.url)
    contents = [os.urandom(3000 * count) for count in range(20)]
    for index, data in enumerate(contents, 1):
        place.put_segment("identity.0", 1, index, index, NOW, data)
    segments = place.segments("identity.0", 1)
    pieces = place.read_in_pieces(place.put(contents, NOW, 1).rpartition("/")[2])
    first_piece = next(pieces)
    with ThreadPoolExecutor(16) as threads:
        assert list(threads.map(place.read, segments)) == contents
        server.kill()
        results = threads.map(place.read, segments)
        server.start()
        assert list(results) == contents
    assert first_piece + b"".join(pieces) == b"".join(contents)


def test_faults_of_the_server_are_errors_that_end(server: SftpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_limits, "call_file_server_seconds", 0)
    with pytest.raises(StorageFailed, match=r"^sftp://ann@.* can't be listed: Authentication failed"):
        BackupDirectory(server.url.replace("sesame", "wrong")).names(NOW)

    place = BackupDirectory(server.url)
    with pytest.raises(StorageFailed, match="can't be written"):
        place.put_segment("identity.0", 1, 1, 1, NOW, b"too much")
    assert place.segments("identity.0", 1) == []

    monkeypatch.setattr(connections, "ANSWER_SECONDS", 0.2)
    place = BackupDirectory(server.url)
    server.process.send_signal(signal.SIGSTOP)
    wait_until("the server stands still", lambda: stands_still(server.process.pid))
    with pytest.raises(StorageFailed, match="can't be listed"):
        place.names(NOW)


def test_backup_is_read_from_a_web_server_without_ranges(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for package in ("fsspec", "aiohttp"):
        pytest.importorskip(package, reason="make .venv/dev installs it")
    monkeypatch.setattr(transfers, "PIECE_BYTES", 1000)
    data = os.urandom(10_000)
    name = BackupDirectory(str(tmp_path)).put([data], NOW, 1).rpartition("/")[2]
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as web:
        threading.Thread(target=web.serve_forever, daemon=True).start()
        assert b"".join(BackupDirectory(f"http://127.0.0.1:{web.server_port}").read_in_pieces(name)) == data
        web.shutdown()
