"""Creates certificate authorities, and the certificates and tokens of members and clients.

All keys use the curve P-256: a handshake with them takes a fraction of a millisecond.
"""

from __future__ import annotations

import hmac
import os
import time
from collections.abc import Sequence
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from geraft.errors import ConfigError
from geraft.files import make_directory, new_file, write_all
from geraft.names import check_id, check_text
from geraft.security.identity import (
    SERVER_NAME,
    InvalidIdentity,
    SecurityRole,
    TlsIdentity,
    identity_from_uris,
    member_dns_name,
)
from geraft.security.text_files import pem_in, text_of
from geraft.security.tls import AUTHORITIES, CERTIFICATE, CLIENT_AUTHORITIES, DAY, KEY, TOKEN, TOKENS
from geraft.security.tokens import ClientToken, digest_of, new_token, read_tokens, write_tokens

AUTHORITY_KEY = "ca.key"
RESERVED_NAMES = frozenset({AUTHORITY_KEY, AUTHORITIES, CLIENT_AUTHORITIES, TOKENS})
"""Names of the files in an authority's directory. A directory of credentials must not have one of these names."""
AUTHORITY_DAYS = 3650
DAYS = 365
LAST = datetime(9999, 1, 1, tzinfo=UTC).timestamp()
"""Approximately the latest date that can be displayed, in seconds since 1970."""
SLOW_CLOCKS = timedelta(hours=1)
"""Time by which the start of a certificate's validity is backdated, so that machines with slow clocks accept it."""
ALWAYS = datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""Validity period of a certificate that is always valid, whatever the clock shows."""
CURVE_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""Order of the group of the curve SECP256R1. Older releases of cryptography have no attribute for it."""


class CertificateAuthority:
    """A certificate authority of one cluster, with its key.

    others: certificates of further authorities that are trusted while one authority replaces another.
    chain: certificates in PEM that are appended to each issued certificate.
    """

    def __init__(
        self, certificate: x509.Certificate, key: Any, others: Sequence[x509.Certificate] = (), chain: bytes = b""
    ) -> None:
        self._chain = chain
        self._certificate = certificate
        self._key = key
        self._others = others
        named = certificate.subject.get_attributes_for_oid(x509.NameOID.ORGANIZATION_NAME)
        self.cluster = str(named[0].value) if named else ""

    @classmethod
    def new(cls, cluster: str, days: int = AUTHORITY_DAYS) -> CertificateAuthority:
        """Create an authority for the cluster. Raises ConfigError."""
        _check_cluster(cluster)
        key = ec.generate_private_key(ec.SECP256R1())
        name = _subject(cluster, "geraft authority")
        return cls(_signed_authority(_builder(name, name, key.public_key(), days), key, path_length=0), key)

    @classmethod
    def derived(cls, cluster: str, secret: bytes, old_secret: bytes = b"") -> CertificateAuthority:
        """Derive a certificate authority from a secret. Its key and name are the same in all processes and all
        releases.

        The authority of old_secret is trusted as well, and cross-signs the new one. So a process that has only one of
        the two secrets accepts the issued certificates.
        """
        key, name = _derived_key_and_name(cluster, secret)
        root = _signed_authority(_builder(name, name, key.public_key(), None), key, path_length=1)
        if not old_secret:
            return cls(root, key)
        old = cls.derived(cluster, old_secret)
        crossed = _builder(name, old._certificate.subject, key.public_key(), None)
        chain = _signed_authority(crossed, old._key, path_length=0).public_bytes(serialization.Encoding.PEM)
        return cls(root, key, [old._certificate], chain)

    @classmethod
    def read(cls, directory: str) -> CertificateAuthority:
        """Load the authority in the directory. Raises ConfigError."""
        paths = os.path.join(directory, AUTHORITIES), os.path.join(directory, AUTHORITY_KEY)
        try:
            reading = paths[0]
            certificates = _certificates_in(reading)
            reading = paths[1]
            with open(reading, "rb") as file:
                key: Any = serialization.load_pem_private_key(pem_in(file.read(), "PRIVATE KEY"), None)
        except FileNotFoundError as error:
            raise ConfigError(f"{error.filename} is missing: make an authority by `geraft certs ca`") from None
        except (OSError, ValueError, TypeError, UnsupportedAlgorithm) as error:
            raise ConfigError(f"{directory} has no usable authority: {reading}: {error}") from None
        ours = [each for each in certificates if each.public_key() == key.public_key()]
        if not ours:
            raise ConfigError(f"{paths[1]} is not the key of {paths[0]}")
        return cls(ours[0], key, [each for each in certificates if each is not ours[0]])

    @property
    def pem(self) -> bytes:
        """The certificates that members and clients must trust."""
        return b"".join(each.public_bytes(serialization.Encoding.PEM) for each in (self._certificate, *self._others))

    def keep(self, directory: str) -> None:
        """Write the authority to the directory.

        Raises ConfigError if the directory already has an authority, even one whose key is kept elsewhere.
        """
        if any(os.path.exists(os.path.join(directory, name)) for name in (AUTHORITIES, AUTHORITY_KEY)):
            raise ConfigError(
                f"{directory} already has an authority, and its certificates would become invalid:"
                " choose another directory"
            )
        make_directory(directory)
        _write(directory, AUTHORITY_KEY, _pem_of_key(self._key))
        _write(directory, AUTHORITIES, self.pem)

    def issue(self, identity: TlsIdentity, days: float | None = DAYS) -> tuple[bytes, bytes]:
        """Issue a certificate, and return it with its key, in PEM. A client's certificate can't be used by a server.

        The certificate expires no later than the authority, because it is useless without the authority. This way its
        owner gets the expiry warning in time. Raises ConfigError if the authority has expired.

        days: the validity period; None for a certificate that is always valid.
        """
        last = self._certificate.not_valid_after_utc
        if last <= datetime.now(UTC):
            raise ConfigError(
                f"the authority expired on {last:%Y-%m-%d}, so its certificates would not be trusted:"
                " create another one"
            )
        key = ec.generate_private_key(ec.SECP256R1())
        made = _builder(
            _subject(identity.cluster, identity.name), self._certificate.subject, key.public_key(), days, last
        )
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri)]
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if identity.role is SecurityRole.MEMBER:
            names += [x509.DNSName(name) for name in (member_dns_name(identity.cluster, identity.name), SERVER_NAME)]
            uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
        made = made.add_extension(x509.SubjectAlternativeName(names), critical=False)
        made = made.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        made = made.add_extension(_usage(signs_certificates=False), critical=True)
        made = made.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        made = made.add_extension(issuer, critical=False)
        certificate = made.sign(self._key, hashes.SHA256())
        return certificate.public_bytes(serialization.Encoding.PEM) + self._chain, _pem_of_key(key)


def save_credentials(directory: str, identity: TlsIdentity, authority: CertificateAuthority, days: float) -> str:
    """Issue a certificate and key, write them to a subdirectory of the authority's directory, and return that
    subdirectory.

    For a member, the file of tokens and the authorities for clients are copied there too.
    """
    target = credentials_directory(identity, directory)
    write_credentials(target, *authority.issue(identity, days), authority.pem)
    for name in (TOKENS, CLIENT_AUTHORITIES) if identity.is_member else ():
        path = os.path.join(directory, name)
        if os.path.exists(path):
            with open(path, "rb") as file:
                _write(target, name, file.read())
    return target


def write_credentials(
    directory: str, certificate: bytes, key: bytes, authorities: bytes, client_authorities: bytes = b""
) -> None:
    """Write the files that Tls reads, readable only by their owner.

    A running process switches to the new certificate and key once both are written.
    """
    make_directory(directory)
    _write(directory, KEY, key)
    _write(directory, CERTIFICATE, certificate)
    _write(directory, AUTHORITIES, authorities)
    if client_authorities:
        _write(directory, CLIENT_AUTHORITIES, client_authorities)


def save_token(directory: str, name: str, role: SecurityRole | None, days: int) -> str:
    """Create a client's token, write it to a subdirectory of the authority's directory, and return that
    subdirectory.

    The updated list of tokens is also written to each member's subdirectory, where running nodes read it. Raises
    ConfigError, also if there is no token to withdraw.

    role: the client's role; None to withdraw the token.
    """
    authority = CertificateAuthority.read(directory)
    path = os.path.join(directory, TOKENS)
    known: tuple[ClientToken, ...] = ()
    if os.path.exists(path):
        with open(path, "rb") as file:
            known = read_tokens(text_of(file.read()))
    others = [token for token in known if token.name != name]
    if role is None and len(others) == len(known):
        names = ", ".join(token.name for token in known) or "nobody"
        raise ConfigError(f"{path} has no token of {name}, so nothing was withdrawn: it has tokens of {names}")
    target = os.path.join(directory, name)
    if role is not None:
        target = credentials_directory(identity_for(role, name, authority.cluster), directory)
        if os.path.exists(os.path.join(target, CERTIFICATE)):
            raise ConfigError(
                f"{target} has a certificate, which would be used instead of a token: choose another name"
            )
        word = new_token()
        others.append(ClientToken(digest_of(word), role, time.time() + days * DAY, name))
        make_directory(target)
        _write(target, AUTHORITIES, authority.pem)
        _write(target, TOKEN, f"{word}\n".encode())
    listed = write_tokens(others).encode()
    _write(directory, TOKENS, listed)
    for member in os.listdir(directory):
        certificate = os.path.join(directory, member, CERTIFICATE)
        if os.path.exists(certificate) and (identity := described(certificate)[0].identity) and identity.is_member:
            _write(os.path.join(directory, member), TOKENS, listed)
    return target


def credentials_directory(identity: TlsIdentity, directory: str) -> str:
    """Directory for the credentials of an identity. Raises ConfigError if another identity uses it."""
    name = identity.name.replace("/", "_")
    target = os.path.join(directory, name)
    path = os.path.join(target, CERTIFICATE)
    if not name.strip(".") or name.removesuffix(".new") in RESERVED_NAMES:
        raise ConfigError(f"no directory can have the name {name}: choose another name")
    if os.path.exists(path):
        there = described(path)[0].identity
        if there is None or (there.name, there.is_member) != (identity.name, identity.is_member):
            raise ConfigError(f"{path} belongs to {there or 'another identity'}: choose another name for {identity}")
    return target


class CertificateSummary(NamedTuple):
    """Contents of a certificate.

    identity: the member or client that the certificate names; None if it names neither, like an authority's
    certificate.
    """

    identity: TlsIdentity | None
    cluster: str
    ends_at: datetime

    @property
    def days_left(self) -> int:
        return (self.ends_at - datetime.now(UTC)).days


def described(path: str) -> list[CertificateSummary]:
    """Contents of the certificates in a file. Raises ConfigError."""
    try:
        certificates = _certificates_in(path)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} has no readable certificate: {error}") from None
    return [_described(each) for each in certificates]


def _certificates_in(path: str) -> list[x509.Certificate]:
    """Load certificates. Raises OSError and ValueError."""
    with open(path, "rb") as file:
        return x509.load_pem_x509_certificates(pem_in(file.read(), "CERTIFICATE"))


def described_tokens(path: str) -> list[CertificateSummary]:
    """Describe the tokens in a file. Tokens do not name their cluster. Raises ConfigError."""
    try:
        with open(path, "rb") as file:
            tokens = read_tokens(text_of(file.read()))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} can't be read: {error}") from None
    return [
        CertificateSummary(
            TlsIdentity("", token.role, token.name), "", datetime.fromtimestamp(min(token.ends_at, LAST), UTC)
        )
        for token in tokens
    ]


def _described(certificate: x509.Certificate) -> CertificateSummary:
    ends_at = certificate.not_valid_after_utc
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        identity = identity_from_uris(names.get_values_for_type(x509.UniformResourceIdentifier))
    except x509.ExtensionNotFound, InvalidIdentity:
        authority = CertificateAuthority(certificate, None)
        return CertificateSummary(None, authority.cluster, ends_at)
    return CertificateSummary(identity, identity.cluster, ends_at)


def identity_for(role: SecurityRole, name: str, cluster: str) -> TlsIdentity:
    """Identity for a new certificate. Raises ConfigError."""
    check_id(name, "the name")
    _check_cluster(cluster)
    return TlsIdentity(cluster, role, name)


def _check_cluster(cluster: str) -> None:
    if not check_text(cluster, "the cluster"):
        raise ConfigError("the cluster name is empty, but every authority belongs to one cluster: name the cluster")


def _derived_key_and_name(cluster: str, secret: bytes) -> tuple[ec.EllipticCurvePrivateKey, x509.Name]:
    """Return the key and the subject of the authority that is derived from a secret.

    Each authority needs its own subject, because TLS looks up the issuer by its subject.
    """
    # Twice the bits of the key, so that the remainder is uniform.
    number = int.from_bytes(hmac.digest(b"geraft authority key", secret, "sha512"))
    key = ec.derive_private_key(number % (CURVE_ORDER - 1) + 1, ec.SECP256R1())
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
    return key, _subject(cluster, f"geraft authority {key_id.hex()}")


def _signed_authority(
    made: x509.CertificateBuilder, issuer_key: ec.EllipticCurvePrivateKey, *, path_length: int
) -> x509.Certificate:
    """Add the extensions of an authority to the certificate, sign it, and return it.

    path_length: the maximum number of intermediate authorities below this one.
    """
    made = made.add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
    made = made.add_extension(_usage(signs_certificates=True), critical=True)
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key())
    return made.add_extension(issuer, critical=False).sign(issuer_key, hashes.SHA256())


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    days: float | None,
    last: datetime | None = None,
) -> x509.CertificateBuilder:
    """Return a certificate builder with the fields that all certificates have.

    days: the validity period; None for no limit.
    last: the latest allowed time of expiry, which may shorten the period.
    """
    now = datetime.now(UTC)
    begin, end = ALWAYS if days is None else (now - SLOW_CLOCKS, now + timedelta(days=days))
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(end if last is None else min(end, last))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _subject(cluster: str, name: str) -> x509.Name:
    """Return the subject of a certificate, within the 64 characters that X.509 allows.

    The subject is only for display; programs read the alternative names.
    """
    return x509.Name(
        [
            x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, cluster),
            x509.NameAttribute(x509.NameOID.COMMON_NAME, name[:64]),
        ]
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _pem_of_key(key: Any) -> bytes:
    pem: bytes = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return pem


def _write(directory: str, name: str, content: bytes) -> None:
    path = os.path.join(os.path.abspath(directory), name)
    with ExitStack() as opened, new_file(path, f"{path}.new") as descriptor:
        opened.callback(os.close, descriptor)
        write_all(descriptor, [content], 0)
