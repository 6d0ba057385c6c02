"""Which role each RPC and each kind of call needs, and how callers are authenticated.

An RPC that is not listed in RPC_ROLES needs the role admin. Without TLS, every caller that the port admits
(local_users.py) may do everything. The access rules for keys are enforced in runtime/key_authorizer.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from secrets import token_urlsafe
from typing import Any, Protocol

from geraft.calls.requests import CallKind
from geraft.common.logs import audit
from geraft.config import Config
from geraft.errors import AccessDenied
from geraft.names import printable
from geraft.security.identity import InvalidIdentity, SecurityRole, TlsIdentity, identity_from_uris
from geraft.security.tls import Tls
from geraft.security.tokens import ClientToken, digest_of, valid_token
from geraft.transport.protocol import failures
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.rpcs import Context
from geraft.transport.serving.limits import BudgetShare, MemoryBudget, client_for_quotas

RPC_ROLES: dict[str, SecurityRole] = {
    "/geraft.Raft/SendAppendEntry": SecurityRole.MEMBER,
    "/geraft.Raft/SendHeartbeat": SecurityRole.MEMBER,
    "/geraft.Raft/RequestVote": SecurityRole.MEMBER,
    "/geraft.Raft/TimeoutNow": SecurityRole.MEMBER,
    "/geraft.Raft/Carry": SecurityRole.MEMBER,
    "/geraft.Raft/GetSnapshot": SecurityRole.MEMBER,
    "/geraft.Raft/Call": SecurityRole.READ,  # and Role.WRITE for calls that write
    "/geraft.Raft/RequestApply": SecurityRole.READ,  # the same
    "/geraft.Raft/RequestCommit": SecurityRole.WRITE,
    "/geraft.Raft/OpenSession": SecurityRole.WRITE,
    "/geraft.Raft/CloseSession": SecurityRole.WRITE,
    # A feed delivers every command as it was sent, also data that no query returns any more, and holds back compaction
    # of the log. That is more than reading the app. Writers are trusted with commands, and an indexer with the role
    # admin could do far more than it needs.
    "/geraft.Raft/ReadFeed": SecurityRole.WRITE,
    "/geraft.Raft/ReadSignals": SecurityRole.READ,
    "/geraft.Raft/RequestClusterInfo": SecurityRole.READ,
    "/geraft.Raft/Status": SecurityRole.READ,
    "/geraft.Raft/Measure": SecurityRole.READ,
    "/geraft.Raft/Reach": SecurityRole.READ,
    "/geraft.Raft/GetConfig": SecurityRole.READ,
    "/geraft.Raft/TuneConfig": SecurityRole.ADMIN,
    "/geraft.Raft/GetAccess": SecurityRole.ADMIN,
    "/geraft.Raft/SetAccess": SecurityRole.ADMIN,
    "/geraft.Raft/TakeSnapshot": SecurityRole.ADMIN,
    "/geraft.Raft/Backup": SecurityRole.ADMIN,  # contains all data
    "/geraft.Raft/AddServer": SecurityRole.ADMIN,
    "/geraft.Raft/RemoveServer": SecurityRole.ADMIN,
    "/geraft.Raft/ChangeMembership": SecurityRole.ADMIN,
    "/geraft.Raft/TransferLeadership": SecurityRole.ADMIN,
    "/grpc.health.v1.Health/Check": SecurityRole.READ,
    "/grpc.health.v1.Health/Watch": SecurityRole.READ,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": SecurityRole.READ,
}
"""Role that each RPC needs."""

CALL_ROLES: dict[CallKind, SecurityRole] = {
    CallKind.READ: SecurityRole.READ,
    CallKind.INDEX: SecurityRole.READ,
    CallKind.READ_INDEX: SecurityRole.READ,
    CallKind.WAIT: SecurityRole.READ,
    CallKind.APPLY: SecurityRole.WRITE,
    CallKind.COMMIT: SecurityRole.WRITE,
    CallKind.OPEN_SESSION: SecurityRole.WRITE,
    CallKind.CLOSE_SESSION: SecurityRole.WRITE,
    CallKind.LEASE: SecurityRole.WRITE,
    CallKind.MARK_FEED: SecurityRole.WRITE,
    CallKind.RECORD_ACT: SecurityRole.MEMBER,
}
"""Role that each kind of call needs, over rpc Call and in frames."""

TLS_REQUIRED = (
    "this port takes TLS only: set GERAFT_SECRET (secret=) to the secret of the cluster, or pass tls= (--tls-dir) with"
    " a certificate by `geraft certs`"
)
CERTIFICATE_REQUIRED = "show a certificate: set GERAFT_SECRET, or make one with `geraft certs`"
PLAIN = [b"insecure"]
"""gRPC's name for a connection without TLS."""


class IdentifiedConnection(Protocol):
    """A connection whose other end may be authenticated.

    identity: the identity in the other end's certificate; None without a certificate.
    """

    identity: TlsIdentity | None


class Authorizer:
    """The authorizer of a server without TLS, which allows every call. Subclasses authenticate callers."""

    budget: MemoryBudget | None = None
    """Memory budget for all callers of the server together; set by the server's handlers."""

    def share_for(self, identity: TlsIdentity | None) -> BudgetShare:
        """Return a new share of the memory budget for one connection or call. All shares of one authenticated client
        count towards a common limit."""
        if self.budget is None:
            self.budget = MemoryBudget(Config().waiting_bytes_max)
        client = client_for_quotas(identity)
        return self.budget.share(self.budget.account(client) if client else None)

    @property
    def accepts_plaintext(self) -> bool:
        """Whether connections without TLS may make calls."""
        return True

    def proven_member(self, context: Context) -> str | None:
        """Id of the calling member; "" if the caller is no member, None without authentication."""
        return None

    def caller(self, context: Context) -> TlsIdentity | None:
        """Return the caller's identity; None for an accepted connection without TLS. Raises AccessDenied."""
        return None

    def identity_in_frames(self, caller: IdentifiedConnection | None, token: str) -> TlsIdentity | None:
        """Return the caller's identity like `caller`, but for a connection in frames.

        token: the token that the caller sent instead of a certificate.
        """
        return None

    def check(self, needed: SecurityRole, what: str, identity: TlsIdentity | None) -> None:
        """Raise AccessDenied unless the identity has at least the role `needed`.

        what: a description of the attempted action, for the error message.
        identity: the result of `caller`.
        """

    def check_rpc(self, method: str, context: Context) -> None:
        """Raise AccessDenied unless the caller has the role that RPC_ROLES requires for the method."""
        self.check(RPC_ROLES.get(method, SecurityRole.ADMIN), f"call {method.rpartition('/')[2]}", self.caller(context))

    @contextmanager
    def registered(self, caller: IdentifiedConnection | None) -> Iterator[str]:
        """Yield the name of the peer by which `caller` finds this connection, within the context."""
        yield ""

    def identity_of(self, caller: IdentifiedConnection, token: str) -> TlsIdentity:
        """Return the identity from the certificate, or else from the token. Raises AccessDenied."""
        raise AccessDenied("callers are not authenticated on this server")

    def guard(self, handler: grpc.GenericRpcHandler) -> grpc.GenericRpcHandler:
        """Wrap a gRPC handler with the role check."""
        return handler


class TlsAuthorizer(Authorizer):
    """Authenticates callers by certificate or token.

    The node's port terminates TLS and relays each connection to the gRPC server. So the gRPC server sees no
    certificate, only the name of the relay socket. Each relay socket gets a random name, under which the caller's
    identity can be looked up while the connection is open.
    """

    def __init__(self, tls: Tls) -> None:
        self._tls = tls
        self._callers: dict[str, IdentifiedConnection | None] = {}
        self._tokens: dict[IdentifiedConnection, set[ClientToken]] = {}
        """Tokens that were sent over each connection."""

    @property
    def accepts_plaintext(self) -> bool:
        return self._tls.plain != "refuse"

    @contextmanager
    def registered(self, caller: IdentifiedConnection | None) -> Iterator[str]:
        """Register a connection for the duration of the context, and yield the random name under which it can be
        looked up.

        caller: the connection's identity; None for a connection without TLS, which may make every call.
        """
        name = token_urlsafe(16)
        self._callers[name] = caller
        try:
            yield name
        finally:
            del self._callers[name]
            if caller is not None:
                self._tokens.pop(caller, None)

    def ended(self, caller: IdentifiedConnection) -> None:
        """Forget the tokens of a connection that ended. Idempotent."""
        self._tokens.pop(caller, None)

    def is_late(self, caller: IdentifiedConnection) -> bool:
        """Return whether a token that was sent over the connection has since expired, been withdrawn or changed its
        role."""
        tokens = self._tls.credentials.tokens
        for shown in list(self._tokens.get(caller, ())):
            token = valid_token(tokens, shown.digest)
            if token is None or (token.role, token.name) != (shown.role, shown.name):
                return True
        return False

    def caller(self, context: Context) -> TlsIdentity | None:
        try:
            caller = self._callers[context.peer().rpartition("%20")[2]]
        except KeyError:
            raise AccessDenied("the caller can't be identified: its connection has ended") from None
        return self._identity(caller, lambda: token_digest_in(context))

    def identity_of(self, caller: IdentifiedConnection, token: str) -> TlsIdentity:
        identity = self._identity(caller, lambda: digest_of(token) if token else "")
        assert identity is not None, "a TLS connection always has an identity"
        return identity

    def _identity(self, caller: IdentifiedConnection | None, shown: Callable[[], str]) -> TlsIdentity | None:
        """Return the caller's identity from its certificate or token; None without TLS. Raises AccessDenied.

        shown: a function that returns the digest of the token that was sent with the call; "" if there is none.
        """
        if caller is None:
            return None
        if caller.identity is not None:
            return caller.identity
        digest = shown()
        token = valid_token(self._tls.credentials.tokens, digest) if digest else None
        if token is None:
            raise AccessDenied(
                "the token has expired, or does not belong to this cluster" if digest else CERTIFICATE_REQUIRED
            )
        self._tokens.setdefault(caller, set()).add(token)
        return TlsIdentity(self._tls.credentials.identity.cluster, token.role, token.name)

    def proven_member(self, context: Context) -> str | None:
        identity = self.caller(context)
        if identity is None:
            return None
        return identity.name if identity.is_member else ""

    def identity_in_frames(self, caller: IdentifiedConnection | None, token: str) -> TlsIdentity | None:
        return self._identity(caller, lambda: digest_of(token) if token else "")

    def guard(self, handler: grpc.GenericRpcHandler) -> grpc.GenericRpcHandler:
        return _AuthorizedHandler(handler, self.check_rpc)

    def check(self, needed: SecurityRole, what: str, identity: TlsIdentity | None) -> None:
        if identity is None:
            return
        if identity.role < needed:
            audit.warning("%s was not allowed to %s", identity, what)
            raise AccessDenied(f"{identity} may not {what}: that requires a certificate with the role {needed.word}")
        if needed is SecurityRole.ADMIN:
            audit.info("%s may %s, and does", identity, what)


class HostedServerAuthorizer(TlsAuthorizer):
    """The authorizer for a gRPC server of the host application. That server terminates TLS and verifies certificates
    itself."""

    def caller(self, context: Context) -> TlsIdentity | None:
        proven: Any = context.auth_context()
        if proven.get("transport_security_type", PLAIN) == PLAIN:
            if self._tls.plain == "refuse":
                raise AccessDenied(
                    "the call came without TLS: let the server listen only with raft_server_credentials(tls)"
                )
            return None
        # Only URIs count: some certificate authorities issue e-mail names of any form to anyone.
        names = [name.decode(errors="replace") for name in proven.get("peer_uri", ())]
        try:
            identity = identity_from_uris(names)
        except InvalidIdentity as error:
            raise AccessDenied(str(error)) from None
        check_cluster(identity, self._tls.credentials.identity)
        return identity


def authorizer_for(tls: Tls | None, *, hosted: bool = False) -> Authorizer:
    """Return the authorizer for a node's server.

    hosted: True if the gRPC server belongs to the host application.
    """
    if tls is None:
        return Authorizer()
    return HostedServerAuthorizer(tls) if hosted else TlsAuthorizer(tls)


class _AuthorizedHandler(grpc.GenericRpcHandler):
    def __init__(self, inner: grpc.GenericRpcHandler, check: Callable[[str, Context], None]) -> None:
        self._inner = inner
        self._check = check

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        found: Any = self._inner.service(handler_call_details)
        if found is None:
            return None
        method: Any = handler_call_details.method
        kind = f"{_SHAPES[found.request_streaming]}_{_SHAPES[found.response_streaming]}"
        serve = getattr(found, kind)

        def guarded(requests: Any, context: Context) -> Any:
            try:
                self._check(method, context)
            except AccessDenied as error:
                failures.abort(context, error)
            return serve(requests, context)

        make: Any = getattr(grpc, f"{kind}_rpc_method_handler")
        handler: grpc.RpcMethodHandler[Any, Any] = make(guarded, found.request_deserializer, found.response_serializer)
        return handler


_SHAPES = {False: "unary", True: "stream"}


def token_digest_in(context: Context) -> str:
    """Digest of the token in the call's metadata; "" without one."""
    for key, value in context.invocation_metadata() or ():
        if key == "authorization" and isinstance(value, str) and (token := token_in(value)):
            return digest_of(token)
    return ""


def token_in(authorization: str) -> str:
    """Token in an Authorization header; "" without one."""
    scheme, _, token = authorization.partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def forbidden_kinds(identity: TlsIdentity | None) -> frozenset[int]:
    """Kinds of calls that the identity's role does not allow; empty without authentication."""
    if identity is None:
        return frozenset()
    return frozenset(int(kind) for kind, needed in CALL_ROLES.items() if identity.role < needed)


def client_for_key_rules(identity: TlsIdentity | None) -> str:
    """Return the client name to which the access rules for keys are applied.

    Returns "" for members, admins and unauthenticated callers, as no rules apply to them.
    """
    return identity.name if identity is not None and identity.role < SecurityRole.ADMIN else ""


def check_cluster(identity: TlsIdentity, ours: TlsIdentity) -> None:
    """Raise AccessDenied for an identity of another cluster."""
    if identity.cluster != ours.cluster:
        raise AccessDenied(
            f"the certificate is for cluster {printable(identity.cluster)}, and this is {printable(ours.cluster)}"
        )


def check_sender(sender: str, proven_member: str | None) -> None:
    """Raise AccessDenied if the sender in a message differs from the authenticated member of the connection."""
    if proven_member is not None and proven_member != sender:
        who = f"member {proven_member}" if proven_member else "no member"
        raise AccessDenied(f"a message names {sender} as its sender, but the certificate belongs to {who}")
