"""LocalCluster: nodes of the key-value store in processes of their own on loopback, for demo and bench."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import IO, Self

from geraft.admin.command import Failed, format_members
from geraft.common.platform import cpu_seconds_of
from geraft.doctor.disk import filesystem_of
from geraft.testing.ports import free_addresses

START_TIMEOUT_SECONDS = 30.0
STOP_TIMEOUT_SECONDS = 15.0
CERTIFICATES = "certs"
ADMIN = "admin"
"""Client name in the certificates of an encrypted LocalCluster."""


class NodeProcess:
    """A `geraft serve` process. It watches its stdin, so it ends with this process at the latest."""

    def __init__(self, node_id: str, arguments: list[str], log_path: Path) -> None:
        self.node_id = node_id
        self.log_path = log_path
        self.arguments = ["serve", "--until-stdin-closes", *arguments]
        self._process: subprocess.Popen[str] | None = None
        self._log: IO[str] | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        """Start the process without waiting until the node is ready."""
        self._log = self.log_path.open("a")
        self._process = self.launch(self._log)

    def launch(self, log: IO[str]) -> subprocess.Popen[str]:
        """Start the process with pipes for stdin and stdout."""
        command = [sys.executable, "-m", "geraft", *self.arguments]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)

    def wait_until_ready(self, meanwhile: Callable[[], None] | None = None) -> None:
        """Block until the node is ready. Raises Failed if the process ends. meanwhile: called repeatedly."""
        assert self._process is not None and self._process.stdout is not None
        while meanwhile is not None and not select.select([self._process.stdout], [], [], 0.05)[0]:
            meanwhile()
        if not self._process.stdout.readline():  # the node prints one line when it is ready, and none if it fails
            self._process.wait(START_TIMEOUT_SECONDS)
            lines = self.log_path.read_text(errors="replace").strip().splitlines()
            raise Failed(f"node {self.node_id} did not start: {lines[-1] if lines else 'it printed no error'}")

    def kill(self) -> None:
        """Send SIGKILL, and wait until the process has ended."""
        assert self._process is not None
        self._process.send_signal(signal.SIGKILL)
        self._process.wait()
        self._close()

    @contextmanager
    def halted(self) -> Iterator[None]:
        """Context in which the process is suspended, by SIGSTOP and SIGCONT."""
        os.kill(self.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.pid, signal.SIGCONT)

    def ask_to_stop(self) -> None:
        if self.running:
            assert self._process is not None
            self._process.terminate()

    def wait_until_stopped(self, deadline: float) -> None:
        """Wait until the process has ended, and kill it at the deadline (of time.monotonic())."""
        if self._process is None:
            return
        try:
            self._process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._close()

    def cpu_seconds(self) -> float:
        """CPU time of the process since its start."""
        return cpu_seconds_of(self.pid)

    def _close(self) -> None:
        if self._process is not None:
            for pipe in (self._process.stdin, self._process.stdout):
                if pipe is not None:
                    pipe.close()
        if self._log is not None:
            self._log.close()


def make_certificates(directory: str, members: Iterable[str]) -> None:
    """Create an authority in the directory, and below it the credentials of each member and of an admin."""
    from geraft.security.authority import CertificateAuthority, credentials_directory, identity_for, write_credentials
    from geraft.security.identity import SecurityRole

    authority = CertificateAuthority.new("local")
    authority.keep(directory)
    for identity in [
        *(identity_for(SecurityRole.MEMBER, member, authority.cluster) for member in members),
        identity_for(SecurityRole.ADMIN, ADMIN, authority.cluster),
    ]:
        write_credentials(credentials_directory(identity, directory), *authority.issue(identity), authority.pem)


class LocalCluster:
    """Nodes n1, n2, ... on loopback, each with its data below `directory`. A context manager that always stops them.

    inside: ids of nodes that run in this process and are not started here. options: further options of geraft serve.
    encrypted: use TLS with new certificates.
    """

    node_kind = NodeProcess

    def __init__(
        self,
        count: int,
        directory: Path,
        *,
        storage: str = "sqlite",
        sync: str = "full",
        log_level: str = "info",
        inside: tuple[str, ...] = (),
        options: tuple[str, ...] = (),
        encrypted: bool = False,
    ) -> None:
        self.members = {f"n{number}": address for number, address in enumerate(free_addresses(count), start=1)}
        self.directory = directory
        self._encrypted = encrypted
        if encrypted:
            make_certificates(str(directory / CERTIFICATES), self.members)
        self.nodes: dict[str, NodeProcess] = {}
        for node_id in self.members:
            if node_id in inside:
                continue
            self.nodes[node_id] = self.node_kind(
                node_id,
                [
                    *("--id", node_id, "--bootstrap", format_members(list(self.members.items()))),
                    *("--data-dir", str(directory / node_id), "--storage", storage, "--sync", sync),
                    *("--log-level", log_level, *options),
                    *(("--tls-dir", str(self.credentials_of(node_id))) if encrypted else ()),
                ],
                directory / f"{node_id}.log",
            )

    @property
    def addresses(self) -> list[str]:
        return list(self.members.values())

    def credentials_of(self, name: str) -> Path | None:
        """Directory with the credentials of a member or ADMIN; None without TLS."""
        return self.directory / CERTIFICATES / name if self._encrypted else None

    def start(self) -> None:
        for node in self.nodes.values():
            node.start()
        for node in self.nodes.values():
            node.wait_until_ready()

    def stop(self) -> None:
        for node in self.nodes.values():
            node.ask_to_stop()
        deadline = time.monotonic() + STOP_TIMEOUT_SECONDS
        for node in self.nodes.values():
            node.wait_until_stopped(deadline)

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()


def directory_on_disk() -> Path:
    """Return the usual directory for temporary files, or another one if that is in memory."""
    import tempfile

    for candidate in (Path(tempfile.gettempdir()), Path("/var/tmp"), Path.cwd()):
        if candidate.is_dir() and os.access(candidate, os.W_OK) and filesystem_of(candidate) not in ("tmpfs", "ramfs"):
            return candidate
    return Path(tempfile.gettempdir())
