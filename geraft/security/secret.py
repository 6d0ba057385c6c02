"""The secret of a cluster, from which each process derives its TLS credentials (docs/operations/security.md)."""

from __future__ import annotations

import os
import re
import secrets
from functools import partial
from typing import Self, cast

from geraft.errors import ConfigError
from geraft.names import check_id
from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.security.text_files import text_of
from geraft.security.tls import Plain, Tls, TlsCredentials, checked_plain, checked_tls

VARIABLE = "GERAFT_SECRET"
FILE_VARIABLE = "GERAFT_SECRET_FILE"
PLAIN_VARIABLE = "GERAFT_PLAIN"
CHARACTERS_MIN = 32
FILE_BYTES_MAX = 4096
CLUSTER = "secret"
"""The cluster name in all derived certificates. Clusters with a secret differ only in their authority."""

_PADDING = " \t\r\n\"'\ufeff\u2018\u2019\u201c\u201d"
"""Characters that editors, shells and .env files may leave around a value."""


def new_secret(identity: str = "") -> str:
    """Return 256 random bits, in characters that need no quoting in shells, URLs or YAML.

    identity: the identity of the existing cluster that the secret is for, or founding.UNNAMED. A node with such a
    secret never founds a cluster.
    """
    return f"geraft_{secrets.token_hex(32)}" + (f"_of_{identity}" if identity else "")


class SecretTls(Tls):
    """Credentials that are derived from the secret of a cluster. Nodes and clients create this object from their
    argument `secret`.

    The key of a certificate authority is derived from the secret. With that key the process issues its own certificate,
    in memory. The certificate never expires, so wrong clocks do no harm. An expiry would protect nothing, because a
    process with the secret can issue a new certificate at any time.

    secret: one secret, or "new,old" during a rotation.
    member: the id of the node; "" for a client, whose access role is "admin".
    plain: how connections without TLS are treated; see Tls.

    Raises ConfigError, whose message never contains the secret.

    The key of the certificate authority is a P-256 key, derived from the secret with HMAC-SHA-512. The process's own
    key is random. While you rotate the secret, the authority of the old secret also signs the authority of the new
    secret. Quotes, spaces and line ends around a secret are ignored, and a secret of fewer than 32 characters raises
    ConfigError. GERAFT_SECRET_FILE is read when a node or client is created. A RaftHost with a secret needs `id=`.
    """

    is_from_secret = True

    def __init__(self, secret: str, *, member: str = "", plain: Plain = "refuse") -> None:
        from geraft.security.authority import CertificateAuthority  # cryptography takes long to import

        self.plain = checked_plain(plain)
        parts = _split(secret, "the secret")
        self.authority = CertificateAuthority.derived(CLUSTER, *parts)
        named = re.search(rb"\bgeraft_[0-9a-f]{64}_of_(\w+)", b",".join(parts))
        self.identity_in_secret = named[1].decode() if named else ""
        self._make = partial(SecretTls, secret, member=member)
        self._member = member
        role, name = (SecurityRole.MEMBER, check_id(member)) if member else (SecurityRole.ADMIN, _client_name())
        trusted = self.authority.pem
        certificate, key = self.authority.issue(TlsIdentity(CLUSTER, role, name), days=None)
        self._credentials = TlsCredentials(certificate, key, trusted, trusted)
        self._credentials.access_key = member, *parts  # each client of a secret has a certificate of its own

    def __repr__(self) -> str:
        return f"<Tls of {self._member or 'a client'} from a secret>"

    def of_member(self, id: str) -> Self:
        """Return credentials for the member with this id, derived from the same secret."""
        return self if id == self._member else cast(Self, self._make(member=id, plain=self.plain))

    @property
    def certificate_path(self) -> str:
        return ""

    @property
    def secret_paths(self) -> tuple[str, ...]:
        return ()

    @property
    def credentials(self) -> TlsCredentials:
        return self._credentials

    def check_member(self, id: str) -> None:
        if id != self._member:
            raise ConfigError(f"this node is {id}, but its credentials are those of {self._member or 'a client'}")

    def refresh(self) -> bool:
        return False

    def warn(self, now: float) -> None:
        pass


def credentials_from(tls: Tls | str | os.PathLike[str] | None, secret: str | None, member: str = "") -> Tls | None:
    """Return the credentials for the arguments `tls` and `secret`. If neither is given, use the secret in the
    environment.

    secret: the secret of the cluster. Pass "" to ignore a secret in the environment.
    member: the id of the node; "" for a client.

    Raises ConfigError.
    """
    if tls is None:
        secret = _secret_in_environment() if secret is None else secret
        if secret == "":
            return None
        plain = checked_plain(os.environ.get(PLAIN_VARIABLE) or "refuse", PLAIN_VARIABLE)
        return SecretTls(secret, member=member, plain=plain)
    if secret not in (None, ""):
        raise ConfigError("a secret replaces certificates: pass only one of secret and tls")
    if isinstance(tls, str) and re.search("geraft_[0-9a-f]{64}", tls):
        raise ConfigError("tls is the directory of certificates: pass a secret as secret=")  # without the value
    return tls.of_member(member) if member and isinstance(tls, SecretTls) else checked_tls(tls)


def _secret_in_environment() -> str:
    """Return the secret from GERAFT_SECRET, or from the file that GERAFT_SECRET_FILE names; "" if neither is set.

    Raises ConfigError.
    """
    secret, path = os.environ.get(VARIABLE, ""), os.environ.get(FILE_VARIABLE, "")
    if secret and path:
        raise ConfigError(f"{VARIABLE} and {FILE_VARIABLE} are both set: unset one of them")
    if path:
        try:
            with open(path, "rb") as file:
                content = file.read(FILE_BYTES_MAX + 1)
        except OSError as error:
            # Without the path, which may be the secret in the wrong variable.
            raise ConfigError(f"the file that {FILE_VARIABLE} names can't be read: {error.strerror}") from None
        if len(content) > FILE_BYTES_MAX:
            raise ConfigError(f"{path}, which {FILE_VARIABLE} names, is too large for a secret")
        secret = text_of(content)
    if secret or path:
        _split(secret, f"the secret in {path or VARIABLE}")
    return secret


def _split(secret: str, what: str) -> list[bytes]:
    """Split a value into its one or two secrets. Raises ConfigError.

    what: the name of the value, for the error message.
    """
    if not isinstance(secret, str):
        raise ConfigError(f"{what} must be a str, not {type(secret).__name__}")
    parts = list(dict.fromkeys(filter(None, (part.strip(_PADDING) for part in re.split("[,\n]", secret)))))
    advice = "create one by `geraft secret`"
    if len(parts) > 2:
        raise ConfigError(f'{what} has {len(parts)} parts, but only "new,old" may contain a comma: {advice}')
    for part in parts or [""]:
        if len(part) < CHARACTERS_MIN:
            raise ConfigError(f"{what} has {len(part)} characters, and needs at least {CHARACTERS_MIN}: {advice}")
        if not re.fullmatch("[!-~]+", part):
            raise ConfigError(f"{what} has spaces or characters that are not printable ASCII: {advice}")
    return [part.encode() for part in parts]


def _client_name() -> str:
    """Return this client's name for the audit log, made of the user and the machine. The client chooses the name
    itself, so it proves nothing."""
    return re.sub("[^!-~]", "_", f"{os.environ.get('USER') or os.getuid()}@{os.uname().nodename}")[:64]
