"""Backups on an FTP server, and the denials that let a backup without a key skip the test for encryption."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from followed_site import Site

from geraft.backups.denials import is_denial
from geraft.backups.location import BackupDirectory
from geraft.backups.transfers import PIECE_BYTES
from geraft.cli import main
from geraft.common.time_limits import time_limits
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow  # a real server

SERVER = """
import sys
from pathlib import Path
from pyftpdlib.authorizers import DummyAuthorizer
from pyftpdlib.handlers import FTPHandler
from pyftpdlib.servers import FTPServer

class Handler(FTPHandler):
    authorizer = DummyAuthorizer()

    def pre_process_command(self, line, command, argument):
        for fault in Path("faults").read_text().splitlines():
            start, _, answer = fault.partition(": ")
            if line.startswith(start):
                return self.close() if answer == "hang up" else self.respond(answer)
        super().pre_process_command(line, command, argument)

for user, permissions in {"all": "elrdfmw", "upload": "efmw", "upload-and-list": "elfmw"}.items():
    Handler.authorizer.add_user(user, "sesame", "files", permissions)
host, port = sys.argv[1].split(":")
server = FTPServer((host, int(port)), Handler)
print("ready", flush=True)
server.serve_forever()
"""


class FtpSite:
    """A node and an FTP server."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory = directory
        self._site = Site(directory, stack)
        (self._address,) = free_addresses(1)
        (directory / "files").mkdir()
        self.fail()
        command = [sys.executable, "-c", SERVER, self._address]
        server = stack.enter_context(subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE))
        stack.callback(server.kill)
        assert server.stdout and server.stdout.readline() == b"ready\n"

    def fail(self, *faults: str) -> None:
        """faults: each has the start of a command, a colon, and the server's answer to it."""
        (self._directory / "faults").write_text("\n".join(faults))

    def url_of(self, user: str) -> str:
        return f"ftp://{user}:sesame@{self._address}/shop"

    def back_up(self, user: str, *options: str) -> Result:
        self._site.add(0)  # so that the file gets a new name
        return CliRunner().invoke(main, ["backup", self.url_of(user), "--seeds", self._site.address, *options])

    def count_files(self) -> int:
        return len(list(self._directory.glob("files/shop/*")))


@pytest.fixture
def ftp(tmp_path: Path) -> Iterator[FtpSite]:
    pytest.importorskip("pyftpdlib", reason="make .venv/dev installs it")
    with ExitStack() as stack:
        yield FtpSite(tmp_path, stack)


def test_single_backup_needs_no_right_to_read_by_ftp(ftp: FtpSite) -> None:
    for count, user in enumerate(["upload", "upload-and-list", "all"], 1):
        done = ftp.back_up(user)
        assert (done.exit_code, ftp.count_files()) == (0, count), done.output
        assert ("this backup is not encrypted" in done.output) == (user == "upload-and-list")


@pytest.mark.parametrize("wrappers", ["", "dir::", "simplecache::"])
def test_large_backup_is_read_by_ftp_without_abort(
    ftp: FtpSite, monkeypatch: pytest.MonkeyPatch, wrappers: str
) -> None:
    """ProFTPD does not answer ABOR as fsspec expects. This server hangs up instead, so that the test does not wait."""
    monkeypatch.setattr(time_limits, "call_file_server_seconds", 0)
    place, data = BackupDirectory(wrappers + ftp.url_of("all")), os.urandom(3 * PIECE_BYTES + 1)
    name = place.put([data], datetime.now(UTC), 1).rpartition("/")[2]
    ftp.fail("ABOR: hang up")
    assert b"".join(place.read_in_pieces(name)) == data


def test_ftp_server_may_report_a_missing_directory_as_a_temporary_error(ftp: FtpSite) -> None:
    ftp.fail("LIST /shop: 450 No such file or directory")  # as ProFTPD does
    done = ftp.back_up("all")
    assert (done.exit_code, ftp.count_files()) == (0, 1), done.output


def test_rule_47_failing_ftp_server_gets_no_plain_file(
    ftp: FtpSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "call_file_server_seconds", 0)
    (key := tmp_path / "key").write_text("a" * 64)
    assert ftp.back_up("all", "--key-file", str(key)).exit_code == 0
    for faults, message in [
        ([], "is encrypted, but this process has no key"),
        (["RETR: 451 Local error"], "can't be read: 451"),
        (["PASS: 530 Access denied"], "can't be listed: 530"),
        (["MLSD /shop: 450 Busy"], "has failed to list the files"),
        (["MLSD: 450 Busy", "LIST: 450 Busy"], "can't be listed: 450"),
    ]:
        ftp.fail(*faults)
        done = ftp.back_up("all")
        assert (done.exit_code, ftp.count_files()) == (1, 1) and message in done.output, done.output


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("Forbidden: b/box/o", True),  # gcsfs
        ("This request is not authorized to perform this operation using this permission.", True),  # adlfs
        ("Backend Error, 503", False),
        ("The server is busy.", False),
        ("Bad Request: b/box/o/denied-claims", False),
    ],
)
def test_denial_of_a_bucket_is_told_by_its_message(message: str, expected: bool) -> None:
    assert is_denial(OSError(message), "gs://box/denied-claims") == expected
