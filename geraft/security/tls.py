"""Tls: the certificate, the key and the authorities of a process.

Whoever uses them asks for the credentials of the moment each time it dials or is dialled: so new files are in use a few
seconds after they were written.
"""

from __future__ import annotations

import os
import ssl
import time
import weakref
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Literal

from geraft.common.logs import Logger
from geraft.errors import ConfigError, NodeStopped
from geraft.names import abridged
from geraft.security.identity import SERVER_NAME, Identity, Role, Unnamed, identity_of, member_name
from geraft.security.tokens import read_token, read_tokens
from geraft.threads.native import fork_generation, native_lock, start_native_thread

log = Logger(__name__)

AUTHORITIES = "ca.crt"
CERTIFICATE = "tls.crt"
KEY = "tls.key"
CLIENT_AUTHORITIES = "clients-ca.crt"
"""The names in a directory of credentials. The first three are those that orchestrators give to a secret with them."""
TOKENS = "tokens"
"""The digests of the tokens that a node takes."""
TOKEN = "token"
"""What a client shows who has no certificate."""
WATCH_SECONDS = 5.0
"""How often the files are looked at."""
DAY = 86_400.0
WARNED_SECONDS = 30 * DAY
"""So long before its end a member's certificate is told to end soon."""
PROTOCOLS = ["geraft", "http/1.1", "h2"]
"""What a port speaks behind TLS. Browsers speak both of the last, and get their pages by the older one, which is first;
who speaks gRPC offers the newer one alone."""

Plain = Literal["refuse", "accept", "dial"]


class Credentials:
    """What the files held at one moment, checked: the key is the certificate's.

    authorities: of members. client_authorities: of clients; those of members if clients have none of their own.
    tokens: that a node takes. token: that a client shows who has no certificate.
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
        """As the files have them, the first four in PEM. Raises ssl.SSLError or ValueError."""
        self.tokens = read_tokens(tokens.decode())
        self.token = "" if certificate else read_token(token)
        self.certificate, self.key, self.authorities = certificate, key, authorities
        self.client_authorities = client_authorities
        self.dialling = self._context(ssl.PROTOCOL_TLS_CLIENT, authorities)
        """For frames. It knows the other end by its id, whatever name it was reached by."""

    def _context(self, protocol: Any, authorities: bytes) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.load_verify_locations(cadata=authorities.decode("ascii"))
        if not self.certificate:
            return context
        # As a file without a name: ssl takes nothing else, and what lies in the directory may have changed by now.
        descriptor = os.memfd_create("geraft credentials", os.MFD_CLOEXEC)
        try:
            os.write(descriptor, self.certificate + b"\n" + self.key)
            context.load_cert_chain(f"/proc/self/fd/{descriptor}", password=_no_password)
        finally:
            os.close(descriptor)
        return context

    @cached_property
    def listening(self) -> ssl.SSLContext:
        """For whoever dials us. Who shows no certificate gets in, and is nobody."""
        context = self._context(ssl.PROTOCOL_TLS_SERVER, self.authorities + b"\n" + self.client_authorities)
        context.verify_mode = ssl.CERT_OPTIONAL
        context.num_tickets = 0  # a session that is taken up again would outlive the certificate
        context.set_alpn_protocols(PROTOCOLS)
        return context

    @cached_property
    def _member_roots(self) -> frozenset[bytes]:
        return _roots(self.authorities)

    @cached_property
    def roots(self) -> frozenset[bytes]:
        """All authorities, in DER."""
        return self._member_roots | _roots(self.client_authorities)

    def may_name_members(self, chain: Sequence[bytes]) -> bool:
        """Whether a certificate with that verified chain, in DER, may be a member's.

        The authority for clients may stand below that of members, as a company has one above all others.
        """
        return chain[-1] in self._member_roots and (self.roots - self._member_roots).isdisjoint(chain)

    @cached_property
    def own_certificate(self) -> dict[str, Any]:
        """Our own certificate as the other members see it: we greet ourselves. Raises ssl.SSLError if they would refuse
        it."""
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        dialling = self.dialling.wrap_bio(back, there)
        listening = self.listening.wrap_bio(there, back, server_side=True)
        waiting = [dialling, listening]
        while waiting:
            end = waiting.pop(0)
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                waiting.append(end)
        return dict(dialling.getpeercert() or {})

    @cached_property
    def identity(self) -> Identity:
        """Which member we are. Raises Unnamed, and ssl.SSLError."""
        identity = identity_of(self.own_certificate)
        if identity.role is not Role.MEMBER:
            raise Unnamed(f"it is the certificate of {identity}, and a node needs one of a member")
        return identity

    @property
    def expires_at(self) -> float:
        """When our certificate ends, in seconds since 1970."""
        return expiry_of(self.own_certificate)


class Tls:
    """The certificate with which a process shows who it is, and the authorities that it believes.

        RaftNode(..., tls="certs/n1")
        Client("10.0.0.1:7001", tls=Tls("certs/ops"))

    directory: with ca.crt, tls.crt and tls.key, as `geraft certs` writes them, and as an orchestrator mounts them; each
    file may be named by itself as well. clients-ca.crt beside them is an authority for clients: then ca.crt is for
    members alone, and the other one can make none. All in PEM. A client may have a `token` in the place of certificate
    and key. The files are watched: new ones are in use within seconds, and broken ones are told and not used.

    plain: what becomes of connections without TLS while a running cluster is moved over (docs/security.md). "refuse"
    them; "accept" them, from anybody and for everything; or "dial" others so, too.

    Raises ConfigError, which names the file.
    """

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
        if plain not in ("refuse", "accept", "dial"):
            raise ConfigError(f'plain must be "refuse", "accept" or "dial", not {plain!r}')
        if not directory and not (certificate and key and authorities):
            raise ConfigError("name the directory of the credentials, or certificate, key and authorities each")
        place = os.path.abspath(directory) if directory else ""

        def path(given: str | os.PathLike[str], name: str) -> str:
            return os.path.abspath(given) if given else os.path.join(place, name)

        self.plain: Plain = plain
        """May be changed until a node or a client has it."""
        self._paths = path(certificate, CERTIFICATE), path(key, KEY), path(authorities, AUTHORITIES)
        self._client_authorities = path(client_authorities, CLIENT_AUTHORITIES) if client_authorities or place else ""
        self._must_have_them = bool(client_authorities)
        self._watched = -1  # the generation of forks in which a thread does
        self._tokens = (os.path.join(place, TOKENS), os.path.join(place, TOKEN)) if place else ()
        self._complaint = ""
        self._warned_at = 0.0
        self._seen = self._read()
        self._credentials = self._checked(self._seen)

    def __repr__(self) -> str:
        return f"<Tls of {self._paths[0]}>"

    @property
    def certificate_path(self) -> str:
        return self._paths[0]

    @property
    def secret_paths(self) -> tuple[str, ...]:
        """The files that nobody else may read: the key, and the token in its place."""
        return self._paths[1], *self._tokens[1:]

    @property
    def credentials(self) -> Credentials:
        """Those of the moment. Any thread; never blocks."""
        if self._watched != fork_generation():
            self._watch()
        return self._credentials

    def check_member(self, id: str) -> None:
        """Raise ConfigError unless a node of that id can show the certificate."""
        certificate = self._paths[0]
        try:
            identity = self.credentials.identity
        except (ssl.SSLError, Unnamed) as error:
            raise ConfigError(f"{certificate}: other members would refuse it: {said(error)}") from None
        if identity.name != id:
            raise ConfigError(
                f"{certificate} is that of {identity}, and this node is {id}: make it one by `geraft certs member {id}`"
            )

    def server_name(self, id: str = "") -> str:
        """The name that a server shows if it is this member, by default if it is any."""
        return member_name(self.credentials.identity.cluster, id) if id else SERVER_NAME

    # The files

    def refresh(self) -> bool:
        """Look at the files, and use what is new and sound; whether there was such. Blocks for the disk."""
        try:
            seen = self._read()
            if seen == self._seen:
                return False
            made = self._checked(seen)
            if "identity" in vars(self._credentials) and made.identity != self._credentials.identity:
                raise ConfigError(f"{self._paths[0]} names {made.identity}, not {self._credentials.identity}")
        except (ConfigError, ssl.SSLError, Unnamed) as error:
            if str(error) != self._complaint:
                self._complaint = str(error)
                log.error("the new credentials are not used, and the old ones go on: %s", said(error))
            return False
        self._complaint = ""
        self._seen, self._credentials = seen, made
        log.info("%s: new credentials are in use", self._paths[0])
        return True

    def warn(self, now: float) -> None:
        """Say so if a member's certificate ends soon: a month before, or a third of its life. Once a day, or again when
        it has ended. now: seconds since 1970."""
        credentials = self._credentials
        if "own_certificate" not in vars(credentials):
            return  # a client's: who uses it will see
        end = credentials.expires_at
        left = end - now
        life = end - ssl.cert_time_to_seconds(credentials.own_certificate["notBefore"])
        if left < min(WARNED_SECONDS, life / 3) and (now - self._warned_at > DAY or self._warned_at < end <= now):
            self._warned_at = now
            if left > 0:
                log.warning("%s ends in %.1f days: put a new one in its place", self._paths[0], left / DAY)
            else:
                log.error("%s has ended, and nobody lets us in any more: put a new one in its place", self._paths[0])

    def _read(self) -> tuple[bytes, ...]:
        """What is in the files."""
        tokens, token = [_content(path) if os.path.exists(path) else b"" for path in self._tokens] or [b"", b""]
        certificate = key = b""
        if not token or os.path.exists(self._paths[0]):
            certificate, key = map(_content, self._paths[:2])
        authorities = _content(self._paths[2])
        others = self._client_authorities
        clients = _content(others) if others and (self._must_have_them or os.path.exists(others)) else authorities
        return certificate, key, authorities, clients, tokens, token

    def _checked(self, seen: tuple[bytes, ...]) -> Credentials:
        try:
            return Credentials(*seen)
        except (ssl.SSLError, ValueError) as error:
            where = f"{self._paths[0]} with its key and {self._paths[2]}"
            raise ConfigError(f"{where} can't be used: {said(error)}") from None

    def _watch(self) -> None:
        """Have a thread look at the files from time to time, as long as anybody holds us."""
        self._watched = fork_generation()  # without a lock, which a forked child might find held; two would do no harm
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

        with suppress(NodeStopped):  # an ending interpreter starts no thread, and needs no new files
            start_native_thread(run, name="geraft credentials")


def checked_tls(given: Tls | str | os.PathLike[str] | None) -> Tls | None:
    """What a parameter `tls` gives. Raises ConfigError."""
    if given is None or isinstance(given, Tls):
        return given
    if not isinstance(given, str | os.PathLike):
        raise ConfigError(f"tls must be a Tls, or the directory of its files, not {abridged(given)}")
    return Tls(given)


def expiry_of(certificate: dict[str, Any]) -> float:
    """When it ends, in seconds since 1970."""
    return float(ssl.cert_time_to_seconds(certificate["notAfter"]))


def said(error: BaseException) -> str:
    """What TLS found wrong, in short, for people."""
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


def _no_password() -> str:
    raise ValueError("the key is encrypted: give one that is not, in a file that nobody else can read")


def _roots(authorities: bytes) -> frozenset[bytes]:
    """Each certificate in the PEM, in DER."""
    end = "-----END CERTIFICATE-----"
    blocks = [block.partition("-----BEGIN")[2] for block in authorities.decode("ascii").split(end)]
    return frozenset(ssl.PEM_cert_to_DER_cert(f"-----BEGIN{block}{end}") for block in blocks if block)
