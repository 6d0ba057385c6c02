"""Identities in certificates: which member or client a certificate names, and its role.

    geraft://CLUSTER/member/ID    a member
    geraft://CLUSTER/ROLE/NAME    a client with the role read, write or admin

These URIs are subject alternative names, with each part percent-encoded. A member's certificate also has DNS names, by
which a gRPC client verifies it. They are derived from the member's id and never resolved, so addresses may change
freely.

The DNS names have only lower-case letters, digits and dashes. In a DNS name, an id or cluster name with other
characters is replaced by `x--` and the first 40 digits of its SHA-256.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import IntEnum
from hashlib import sha256
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from geraft.names import abridged, printable

SERVER_NAME = "server.geraft"
"""DNS name in every member's certificate, for clients that accept any member."""


class SecurityRole(IntEnum):
    """The permissions of an identity. Each role includes the permissions of the roles listed before it."""

    READ = 1
    WRITE = 2
    ADMIN = 3
    MEMBER = 4

    @property
    def word(self) -> str:
        """Name of the role in certificates and messages."""
        return self.name.lower()


CLIENT_ROLES = {role.word: role for role in SecurityRole if role is not SecurityRole.MEMBER}

_WORDS = {role.word: role for role in SecurityRole}
_URI = re.compile(r"geraft://([^/]+)/([a-z]+)/([^/]+)")
_LABEL = re.compile(r"(?!x--)[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


class InvalidIdentity(ValueError):
    """A certificate without a valid geraft identity."""


class TlsIdentity(NamedTuple):
    """The identity of a member or client of a cluster.

    name: the client's name, or the member's id.
    """

    cluster: str
    role: SecurityRole
    name: str

    @property
    def uri(self) -> str:
        return f"geraft://{quote(self.cluster, safe='')}/{self.role.word}/{quote(self.name, safe='')}"

    @property
    def is_member(self) -> bool:
        return self.role is SecurityRole.MEMBER

    def __str__(self) -> str:
        if self.is_member:
            return f"member {printable(self.name)}"
        return f"client {printable(self.name)} with the role {self.role.word}"


def identity_from_certificate(certificate: Mapping[str, Any]) -> TlsIdentity:
    """Return the identity that a verified certificate names. Raises InvalidIdentity.

    certificate: the dict that the ssl module's getpeercert() returns.
    """
    uris = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
    return identity_from_uris(uris)


def identity_from_uris(uris: list[str]) -> TlsIdentity:
    """Return the identity in the single geraft:// URI among these URIs. Raises InvalidIdentity."""
    ours = [uri for uri in uris if uri.startswith("geraft:")]
    if len(ours) != 1:
        named = "several" if ours else "none"
        raise InvalidIdentity(
            f"the certificate must have one name of the form geraft://CLUSTER/ROLE/NAME, and has {named}"
        )
    match = _URI.fullmatch(ours[0])
    role = _WORDS.get(match[2]) if match is not None else None
    if match is None or role is None:
        raise InvalidIdentity(
            f"{abridged(ours[0])} is not of the form geraft://CLUSTER/ROLE/NAME with one of {list(_WORDS)}"
        )
    return TlsIdentity(unquote(match[1]), role, unquote(match[3]))


def member_dns_name(cluster: str, id: str) -> str:
    """Return the DNS name that only this member's certificate has."""
    return f"{_label(id)}.{_label(cluster)}.geraft"


def _label(name: str) -> str:
    """The name itself if it is a valid DNS label, else a digest of it."""
    return name if _LABEL.fullmatch(name) else f"x--{sha256(name.encode()).hexdigest()[:40]}"
