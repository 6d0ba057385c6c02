"""LocalCluster: key-value nodes in child processes on loopback, for demos and benchmarks."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Self

from geraft.admin.command import Failed, format_members
from geraft.doctor.disk import filesystem_of
from geraft.testing.cluster import DidNotStart, NodeProcess
from geraft.testing.ports import free_addresses

STOP_TIMEOUT_SECONDS = 15.0
CERTIFICATES = "certs"
ADMIN = "admin"
"""Client name in the certificates of an encrypted LocalCluster."""


def wait_until_started(node: NodeProcess, meanwhile: Callable[[], None] | None = None) -> None:
    """Wait until the node is ready, like NodeProcess.wait_until_ready(), but raise Failed instead of DidNotStart."""
    try:
        node.wait_until_ready(meanwhile)
    except DidNotStart as error:
        raise Failed(f"a node did not start: {error}") from None


def make_certificates(directory: str, members: Iterable[str]) -> None:
    """Create a certificate authority in the directory, and a subdirectory of credentials for each member and for an
    admin."""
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
    """A cluster of nodes n1, n2, ... on loopback, with their data below `directory`.

    It is a context manager that always stops the nodes on exit.

    inside: the ids of the nodes that the caller runs in this process. This class does not start them.
    options: additional options of `geraft serve`.
    encrypted: use TLS with new certificates.
    """

    node_kind: Callable[[str, list[str], Path], NodeProcess] = staticmethod(partial(NodeProcess, may_fork=False))
    """Creates a node process from its id, arguments and log file.

    The process is not forked from a fork server, so that benchmarks measure a node as it runs in production.
    """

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
            wait_until_started(node)

    def stop(self) -> None:
        for node in self.nodes.values():
            node.terminate()
        deadline = time.monotonic() + STOP_TIMEOUT_SECONDS
        for node in self.nodes.values():
            if node.running:
                with suppress(subprocess.TimeoutExpired):
                    node.wait_until_ended(max(deadline - time.monotonic(), 0.0))
            node.kill()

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
    """Return the usual directory for temporary files or, if that is on an in-memory file system, one on a disk."""
    import tempfile

    for candidate in (Path(tempfile.gettempdir()), Path("/var/tmp"), Path.cwd()):
        if candidate.is_dir() and os.access(candidate, os.W_OK) and filesystem_of(candidate) not in ("tmpfs", "ramfs"):
            return candidate
    return Path(tempfile.gettempdir())
