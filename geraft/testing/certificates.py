"""Certificates: credentials for tests, created on first use."""

from __future__ import annotations

from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.security.tls import Tls

if TYPE_CHECKING:
    from geraft.security.authority import CertificateAuthority

CLUSTER = "bank"
DAY = 86_400.0


class Certificates:
    """A certificate authority and the credentials it has issued, each in its own directory below `directory`."""

    def __init__(self, directory: Path, cluster: str = CLUSTER) -> None:
        self.directory = directory
        self.cluster = cluster

    @cached_property
    def authority(self) -> CertificateAuthority:
        from geraft.security.authority import CertificateAuthority

        return CertificateAuthority.new(self.cluster)

    def member(self, id: str) -> str:
        """Return the directory of a member's credentials."""
        return self._of(SecurityRole.MEMBER, id)

    def client(self, role: str) -> str:
        """Return the directory with the credentials of a client that has this role. The client is named after the
        role."""
        return self._of(SecurityRole[role.upper()], role)

    def renew(self, seconds: float) -> None:
        """Replace all credentials issued so far by new ones that are valid for the given number of seconds."""
        for directory in self.directory.glob("*/*"):
            self.write(
                directory,
                TlsIdentity(self.cluster, SecurityRole[directory.parent.name.upper()], directory.name),
                seconds / DAY,
            )

    def tls(self, id: str) -> Tls:
        """Return a member's credentials."""
        return Tls(self.member(id))

    def write(
        self, directory: Path, identity: TlsIdentity, days: float = 1, by: CertificateAuthority | None = None
    ) -> str:
        """Write new credentials to the directory, replacing any that it holds.

        by: the certificate authority that issues them, by default `authority`.
        """
        from geraft.security.authority import write_credentials

        certificate, key = (by or self.authority).issue(identity, days)
        write_credentials(str(directory), certificate, key, self.authority.pem)
        return str(directory)

    def _of(self, role: SecurityRole, name: str) -> str:
        directory = self.directory / role.word / name
        if not directory.exists():
            self.write(directory, TlsIdentity(self.cluster, role, name))
        return str(directory)
