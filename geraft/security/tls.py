"""Tls: certificate, key and trusted authorities of a process.

Each new connection uses the current credentials, so changed files take effect within a few seconds.
"""

from __future__ import annotations

import math
import os
import ssl
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Literal, cast, get_args

from geraft.common.logs import Logger
from geraft.common.platform import unshared_file
from geraft.errors import AccessDenied, ConfigError, NodeStopped
from geraft.names import abridged
from geraft.security.identity import (
    SERVER_NAME,
    InvalidIdentity,
    SecurityRole,
    TlsIdentity,
    identity_from_certificate,
    member_dns_name,
)
from geraft.security.text_files import pem_in, text_of
from geraft.security.tokens import read_token, read_tokens
from geraft.threads.native import fork_generation, native_lock, start_native_thread

log = Logger(__name__)

AUTHORITIES = "ca.crt"
CERTIFICATE = "tls.crt"
KEY = "tls.key"
CLIENT_AUTHORITIES = "clients-ca.crt"
"""Name of the optional file with the authority for clients. AUTHORITIES, CERTIFICATE and KEY are the file names that
orchestrators use for TLS secrets."""
TOKENS = "tokens"
"""File with the digests of the tokens that a node accepts."""
TOKEN = "token"
"""File with a client's token, used in place of a certificate."""
WATCH_SECONDS = 5.0
"""Interval at which the files are checked."""
EXPIRED = 10
"""OpenSSL's error code for an expired certificate."""
DAY = 86_400.0
WARNED_SECONDS = 30 * DAY
"""Time before the expiry of a member's certificate at which warnings begin."""
PROTOCOLS = ["geraft", "http/1.1", "h2"]
"""Application protocols offered in the TLS handshake, in order of preference.

Browsers support the last two, and so use HTTP/1 for the pages. gRPC clients offer only h2.
"""

Plain = Literal["refuse", "accept", "dial"]


class TlsCredentials:
    """The validated contents of the credential files at one moment. The key matches the certificate.

    authorities: the authorities for members.
    client_authorities: the authorities for clients. They equal `authorities` unless clients have separate ones.
    tokens: the tokens that a node accepts.
    token: the token that a client uses in place of a certificate.
    """

    def __init__(
        self,
        certificate: bytes,
        key: bytes,
        authorities: bytes,
        client_authorities: bytes,
        tokens: bytes = b"",
        token: bytes = b"",
    ) -> None:
        """Load the contents of the files; the first four arguments are in PEM. Raises ssl.SSLError or ValueError."""
        self.tokens = read_tokens(text_of(tokens))
        self.token = "" if certificate else read_token(token)
        self.certificate, self.key, self.authorities = certificate, key, authorities
        self.client_authorities = client_authorities
        self.access_key: object = certificate, authorities, self.token
        """A hashable value. Callers with equal values trust the same servers, and are accepted by the same servers."""
        self._dialling = self._context(ssl.PROTOCOL_TLS_CLIENT, authorities)

    def _context(self, protocol: Any, authorities: bytes) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.load_verify_locations(cadata=authorities.decode("ascii"))
        if not self.certificate:
            return context
        # From a file of its own: ssl accepts only paths, and the files in the directory may have changed.
        with unshared_file("geraft credentials") as (descriptor, path):
            os.write(descriptor, self.certificate + b"\n" + self.key)
            context.load_cert_chain(path, password=_no_password)
        return context

    @property
    def dialling(self) -> ssl.SSLContext:
        """Return the SSL context for outgoing connections in frames. The server is verified by its member id, not by
        its host name.

        Raises AccessDenied if this process's certificate has expired. Otherwise the server would close the connection
        without giving a reason.
        """
        if self._certificate_expires_at < time.time():
            raise AccessDenied(
                "the certificate of this process has expired: create a new one with `geraft certs`."
                " `geraft certs show` lists the expiry dates"
            )
        return self._dialling

    @cached_property
    def _certificate_expires_at(self) -> float:
        """Expiry of this process's certificate, in seconds since 1970; infinity without one."""
        if not self.certificate:
            return math.inf
        # A handshake with itself, in which the process trusts its own certificate: the issuing authority may be unknown
        # here.
        shows = self._context(ssl.PROTOCOL_TLS_CLIENT, self.authorities)
        looks = self._context(ssl.PROTOCOL_TLS_SERVER, self.certificate)
        shows.verify_mode = ssl.CERT_NONE
        looks.verify_mode = ssl.CERT_REQUIRED
        looks.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        try:
            return expiry_of(_memory_handshake(shows, looks)[1])
        except ssl.SSLCertVerificationError as error:
            return 0.0 if error.verify_code == EXPIRED else math.inf
        except ssl.SSLError, ValueError:
            return math.inf  # the other end reports the error

    @cached_property
    def listening(self) -> ssl.SSLContext:
        """Context for incoming connections. Clients without a certificate are accepted, but not authenticated."""
        context = self._context(ssl.PROTOCOL_TLS_SERVER, self.authorities + b"\n" + self.client_authorities)
        context.verify_mode = ssl.CERT_OPTIONAL
        context.num_tickets = 0  # a resumed session could outlive the certificate
        context.set_alpn_protocols(PROTOCOLS)
        return context

    @cached_property
    def _member_roots(self) -> frozenset[bytes]:
        return _roots(self.authorities)

    @cached_property
    def roots(self) -> frozenset[bytes]:
        """The certificates of all trusted authorities, in DER."""
        return self._member_roots | _roots(self.client_authorities)

    def may_name_members(self, chain: Sequence[bytes]) -> bool:
        """Return whether a certificate with this verified chain (DER) may identify a member.

        The chain must end at an authority for members, and must not contain an authority for clients. Checking the root
        is not enough: in a company with one root, the authority for members may have issued the authority for clients.
        """
        return chain[-1] in self._member_roots and (self.roots - self._member_roots).isdisjoint(chain)

    @cached_property
    def own_certificate(self) -> dict[str, Any]:
        """Return this process's certificate as other members see it. To get it, the process does a TLS handshake
        with itself.

        Raises ssl.SSLError if other members would reject the certificate.
        """
        return _memory_handshake(self._dialling, self.listening)[0]

    @cached_property
    def identity(self) -> TlsIdentity:
        """Member that the certificate names. Raises InvalidIdentity and ssl.SSLError."""
        identity = identity_from_certificate(self.own_certificate)
        if identity.role is not SecurityRole.MEMBER:
            raise InvalidIdentity(f"it is the certificate of {identity}, but a node needs a member's certificate")
        return identity

    @property
    def expires_at(self) -> float:
        """Expiry of this process's certificate, in seconds since 1970."""
        return expiry_of(self.own_certificate)


class Tls:
    """Certificate of a process, and the authorities that it trusts.

        RaftNode(..., tls="certs/n1")
        Client("10.0.0.1:7001", tls=Tls("certs/ops"))

    directory: a directory with ca.crt, tls.crt and tls.key in PEM. `geraft certs` writes this layout, which container
    orchestrators also use. The path of each file can also be passed separately. If the directory also has
    clients-ca.crt, that authority is valid only for clients, and ca.crt only for members. A client may have a file
    `token` in place of certificate and key. The files are watched: valid changes take effect within seconds, and
    invalid ones are logged and ignored.

    plain: treatment of connections without TLS while a running cluster changes to TLS (docs/operations/security.md).
    "refuse" rejects them; "accept" accepts them from everybody and allows every call; "dial" does the same, and also
    connects to other nodes without TLS.

    Raises ConfigError, which names the file.

    A node's directory may also have a file `tokens`. The node then accepts connections without a certificate, and
    checks the token of each call.

    A connection is closed within a second after its certificate has expired. A node logs a warning each day during the
    last 30 days before its certificate expires, or during the last third of a shorter lifetime.
    """

    is_from_secret = False
    """Whether the credentials are derived from the secret of a cluster."""
    identity_in_secret = ""
    """The identity of the existing cluster for which the secret was made; "" if it was made for no cluster."""

    def __init__(
        self,
        directory: str | os.PathLike[str] = "",
        *,
        certificate: str | os.PathLike[str] = "",
        key: str | os.PathLike[str] = "",
        authorities: str | os.PathLike[str] = "",
        client_authorities: str | os.PathLike[str] = "",
        plain: Plain = "refuse",
    ) -> None:
        if not directory and not (certificate and key and authorities):
            raise ConfigError("name the directory of the credentials, or all three of certificate, key and authorities")
        place = os.path.abspath(directory) if directory else ""

        def path(given: str | os.PathLike[str], name: str) -> str:
            return os.path.abspath(given) if given else os.path.join(place, name)

        self.plain = checked_plain(plain)
        """Treatment of connections without TLS. It may be changed until a node or client uses this object."""
        self._paths = path(certificate, CERTIFICATE), path(key, KEY), path(authorities, AUTHORITIES)
        self._client_authorities = path(client_authorities, CLIENT_AUTHORITIES) if client_authorities or place else ""
        self._must_have_them = bool(client_authorities)
        files: dict[str, Any] = {"certificate": certificate, "key": key, "authorities": authorities}
        self._make: Callable[..., Tls] = partial(Tls, place, client_authorities=client_authorities, **files)
        self._watched = -1  # fork generation in which a thread watches the files
        self._tokens = (os.path.join(place, TOKENS), os.path.join(place, TOKEN)) if place else ()
        self._complaint = ""
        self._warned_at = 0.0
        self._seen = self._read()
        self._credentials = self._checked(self._seen)

    def __repr__(self) -> str:
        return f"<Tls of {self._paths[0]}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the arguments, so that a node process can load the same credentials."""
        return partial(self._make, plain=self.plain), ()

    @property
    def certificate_path(self) -> str:
        return self._paths[0]

    @property
    def secret_paths(self) -> tuple[str, ...]:
        """Files that other users must not be able to read: the key, and the token."""
        return self._paths[1], *self._tokens[1:]

    @property
    def credentials(self) -> TlsCredentials:
        """Current credentials. Safe in any thread; never blocks."""
        if self._watched != fork_generation():
            self._watch()
        return self._credentials

    def check_member(self, id: str) -> None:
        """Raise ConfigError unless a node with this id can use the certificate."""
        certificate = self._paths[0]
        try:
            identity = self.credentials.identity
        except (ssl.SSLError, InvalidIdentity) as error:
            raise ConfigError(f"{certificate}: other members would reject it: {tls_error_reason(error)}") from None
        if identity.name != id:
            raise ConfigError(
                f"{certificate} belongs to {identity}, but this node is {id}:"
                f" create a certificate for it with `geraft certs member {id}`"
            )

    def server_name(self, id: str = "") -> str:
        """Return the DNS name to expect in a node's certificate: the name of the member `id`, or without an id the
        name that all members have."""
        return member_dns_name(self.credentials.identity.cluster, id) if id else SERVER_NAME

    # Reloading of the files

    def refresh(self) -> bool:
        """Reload the files if they have changed. Returns whether new credentials are in use. Blocks for the disk."""
        try:
            seen = self._read()
            if seen == self._seen:
                return False
            made = self._checked(seen)
            if "identity" in vars(self._credentials) and made.identity != self._credentials.identity:
                raise ConfigError(f"{self._paths[0]} names {made.identity}, not {self._credentials.identity}")
        except (ConfigError, ssl.SSLError, InvalidIdentity) as error:
            if str(error) != self._complaint:
                self._complaint = str(error)
                log.error("the new credentials are invalid, so the old ones stay in use: %s", tls_error_reason(error))
            return False
        self._complaint = ""
        self._seen, self._credentials = seen, made
        log.info("%s: new credentials are in use", self._paths[0])
        return True

    def warn(self, now: float) -> None:
        """Log a warning if a member's certificate expires soon: within a month, or within a third of its lifetime if
        that is shorter.

        The warning is logged once a day, and again when the certificate has expired.

        now: the current time, in seconds since 1970.
        """
        credentials = self._credentials
        if "own_certificate" not in vars(credentials):
            return  # a client's certificate, whose expiry its user notices
        end = credentials.expires_at
        left = end - now
        life = end - ssl.cert_time_to_seconds(credentials.own_certificate["notBefore"])
        if left < min(WARNED_SECONDS, life / 3) and (now - self._warned_at > DAY or self._warned_at < end <= now):
            self._warned_at = now
            if left > 0:
                log.warning("%s expires in %.1f days: replace it", self._paths[0], left / DAY)
            else:
                log.error("%s has expired, and other members reject it: replace it", self._paths[0])

    def _read(self) -> tuple[bytes, ...]:
        """Read all files."""
        tokens, token = [_content(path) if os.path.exists(path) else b"" for path in self._tokens] or [b"", b""]
        certificate = key = b""
        if not token or os.path.exists(self._paths[0]):
            certificate, key = _pem(self._paths[0], "CERTIFICATE"), _pem(self._paths[1], "PRIVATE KEY")
        authorities = _pem(self._paths[2], "CERTIFICATE")
        others = self._client_authorities
        has_others = others and (self._must_have_them or os.path.exists(others))
        clients = _pem(others, "CERTIFICATE") if has_others else authorities
        return certificate, key, authorities, clients, tokens, token

    def _checked(self, seen: tuple[bytes, ...]) -> TlsCredentials:
        try:
            return TlsCredentials(*seen)
        except (ssl.SSLError, ValueError) as error:
            where = f"{self._paths[0]} with its key and {self._paths[2]}"
            raise ConfigError(f"{where} can't be used: {tls_error_reason(error)}") from None

    def _watch(self) -> None:
        """Start a thread that checks the files periodically while this object is in use."""
        # Without a lock, which a forked child might find locked; two threads would do no harm.
        self._watched = fork_generation()
        held = weakref.ref(self)
        sleeping = native_lock()
        sleeping.acquire()

        def run() -> None:
            while not sleeping.acquire(True, WATCH_SECONDS):
                tls = held()
                if tls is None:
                    return
                tls.refresh()
                tls.warn(time.time())
                del tls

        with suppress(NodeStopped):  # an interpreter that is shutting down starts no threads, and needs no new files
            start_native_thread(run, name="geraft credentials")


def checked_plain(given: str, what: str = "plain") -> Plain:
    """Validate and return a value of Tls's argument `plain`. Raises ConfigError.

    what: the name of the value, for the error message.
    """
    if given not in get_args(Plain):
        raise ConfigError(f'{what} must be "refuse", "accept" or "dial", not {given!r}')
    return cast(Plain, given)


def checked_tls(given: Tls | str | os.PathLike[str] | None) -> Tls | None:
    """Convert a parameter `tls` to Tls. Raises ConfigError."""
    if given is None or isinstance(given, Tls):
        return given
    if not isinstance(given, str | os.PathLike):
        raise ConfigError(f"tls must be a Tls, or the directory of its files, not {abridged(given)}")
    return Tls(given)


def _memory_handshake(dialling: ssl.SSLContext, listening: ssl.SSLContext) -> tuple[dict[str, Any], dict[str, Any]]:
    """Do a handshake in memory. Returns the certificate that each end received. Raises ssl.SSLError."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = dialling.wrap_bio(back, there), listening.wrap_bio(there, back, server_side=True)
    waiting = [*ends]
    while waiting:
        end = waiting.pop(0)
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            waiting.append(end)
    first, second = (end.getpeercert() or {} for end in ends)
    return dict(first), dict(second)


def expiry_of(certificate: dict[str, Any]) -> float:
    """Expiry of a certificate, in seconds since 1970."""
    return float(ssl.cert_time_to_seconds(certificate["notAfter"]))


def tls_error_reason(error: BaseException) -> str:
    """Return a short, human-readable reason for a TLS error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return str(error.verify_message)
    if isinstance(error, ssl.SSLError) and error.reason:
        return error.reason.lower().replace("_", " ")
    return str(error)


def _content(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError as error:
        raise ConfigError(f"{path} can't be read: {error.strerror}") from None


def _pem(path: str, kind: str) -> bytes:
    """Read the PEM file at the path and return its blocks, like pem_in. Raises ConfigError."""
    try:
        return pem_in(_content(path), kind)
    except ValueError as error:
        raise ConfigError(f"{path} can't be used: {error}") from None


def _no_password() -> str:
    raise ValueError("the key is encrypted: use an unencrypted one, in a file that no other user can read")


def _roots(authorities: bytes) -> frozenset[bytes]:
    """DER of each certificate in the PEM."""
    end = "-----END CERTIFICATE-----"
    blocks = [block.partition("-----BEGIN")[2] for block in authorities.decode("ascii").split(end)]
    return frozenset(ssl.PEM_cert_to_DER_cert(f"-----BEGIN{block}{end}") for block in blocks if block)
