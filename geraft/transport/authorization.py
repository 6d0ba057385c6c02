"""Who may call what. One table: what does not stand in it is for admins.

Where nothing is encrypted, nobody proves who he is, and everybody may all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from secrets import token_urlsafe
from typing import Any, Protocol

from geraft.calls.requests import CallKind
from geraft.common.logs import audit
from geraft.errors import AccessDenied
from geraft.names import printable
from geraft.security.identity import Identity, Role, Unnamed, identity_in
from geraft.security.tls import Tls
from geraft.security.tokens import Token, digest_of, valid_token
from geraft.transport import failures
from geraft.transport.lazy_grpc import grpc
from geraft.transport.rpcs import Context

ROLES: dict[str, Role] = {
    "/geraft.Raft/SendAppendEntry": Role.MEMBER,
    "/geraft.Raft/SendHeartbeat": Role.MEMBER,
    "/geraft.Raft/RequestVote": Role.MEMBER,
    "/geraft.Raft/TimeoutNow": Role.MEMBER,
    "/geraft.Raft/Carry": Role.MEMBER,
    "/geraft.Raft/GetSnapshot": Role.MEMBER,
    "/geraft.Raft/Call": Role.READ,  # and Role.WRITE for calls that write
    "/geraft.Raft/RequestApply": Role.READ,  # the same
    "/geraft.Raft/RequestCommit": Role.WRITE,
    "/geraft.Raft/OpenSession": Role.WRITE,
    "/geraft.Raft/CloseSession": Role.WRITE,
    # Every command as it was sent, also what no query gives any more, and the log is kept for him: that is more
    # than to read the app. Who writes is trusted with commands. An indexer that were an admin could do far more.
    "/geraft.Raft/ReadFeed": Role.WRITE,
    "/geraft.Raft/ReadSignals": Role.READ,
    "/geraft.Raft/RequestClusterInfo": Role.READ,
    "/geraft.Raft/Status": Role.READ,
    "/geraft.Raft/Measure": Role.READ,
    "/geraft.Raft/Reach": Role.READ,
    "/geraft.Raft/GetConfig": Role.READ,
    "/geraft.Raft/TuneConfig": Role.ADMIN,
    "/geraft.Raft/GetAccess": Role.ADMIN,
    "/geraft.Raft/SetAccess": Role.ADMIN,
    "/geraft.Raft/TakeSnapshot": Role.ADMIN,
    "/geraft.Raft/Backup": Role.ADMIN,  # all data there is
    "/geraft.Raft/AddServer": Role.ADMIN,
    "/geraft.Raft/RemoveServer": Role.ADMIN,
    "/geraft.Raft/ChangeMembership": Role.ADMIN,
    "/geraft.Raft/TransferLeadership": Role.ADMIN,
    "/grpc.health.v1.Health/Check": Role.READ,
    "/grpc.health.v1.Health/Watch": Role.READ,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": Role.READ,
}
"""The role that each RPC needs."""

CALL_ROLES: dict[CallKind, Role] = {
    CallKind.READ: Role.READ,
    CallKind.INDEX: Role.READ,
    CallKind.READ_INDEX: Role.READ,
    CallKind.APPLY: Role.WRITE,
    CallKind.COMMIT: Role.WRITE,
    CallKind.OPEN_SESSION: Role.WRITE,
    CallKind.CLOSE_SESSION: Role.WRITE,
    CallKind.MARK_FEED: Role.WRITE,
    CallKind.RECORD_ACT: Role.MEMBER,
}
"""The role that each kind of call needs which comes over rpc Call, or in frames."""

NO_TLS = "this port takes TLS only: pass tls=, or --tls-dir, with a certificate by `geraft certs`"
NO_CERTIFICATE = "show a certificate, which `geraft certs` makes"
PLAIN = [b"insecure"]
"""What gRPC calls a connection without TLS."""


class Caller(Protocol):
    """The other end of a connection. identity: whom its certificate names, if it has shown one."""

    identity: Identity | None


class Access:
    """Lets everybody do all, as it knows nobody: for a server without TLS."""

    proves = False
    """Whether callers prove who they are."""

    @property
    def takes_plain(self) -> bool:
        """Whether those without TLS may do anything."""
        return True

    def proven_member(self, context: Context) -> str | None:
        """The id of the member that calls, "" if it is none; None where nothing is proven."""
        return None

    def caller(self, context: Context) -> Identity | None:
        """Who calls; None for whoever came in without TLS, while that is allowed. Raises AccessDenied."""
        return None

    def caller_in_frames(self, caller: Caller | None, token: str) -> Identity | None:
        """The same of the other end of a connection for frames. token: shown without a certificate."""
        return None

    def check(self, needed: Role, what: str, identity: Identity | None) -> None:
        """Raise AccessDenied for somebody who may not do that. identity: as caller gives it."""

    def identity_of(self, caller: Caller, token: str) -> Identity:
        """Who is at the other end, by his certificate or that token. Raises AccessDenied."""
        raise AccessDenied("nobody proves here who he is")

    def guarding(self, handler: grpc.GenericRpcHandler) -> grpc.GenericRpcHandler:
        """The handler, for those alone who may call what it serves."""
        return handler


class ProvenAccess(Access):
    """Goes by the certificate that a caller has shown.

    gRPC is behind the port, and sees of a caller only by what name the port has reached it. For each connection that is
    a new one, which nobody can guess, and which nobody else can have as long as the connection lives.
    """

    proves = True

    def __init__(self, tls: Tls) -> None:
        self._tls = tls
        self._callers: dict[str, Caller | None] = {}
        self._tokens: dict[Caller, set[Token]] = {}
        """Those that were shown, by the connection."""

    @property
    def takes_plain(self) -> bool:
        return self._tls.plain != "refuse"

    @contextmanager
    def known(self, caller: Caller | None) -> Iterator[str]:
        """The name for a connection, as long as that lives. caller: None for one without TLS, which may do all."""
        name = token_urlsafe(16)
        self._callers[name] = caller
        try:
            yield name
        finally:
            del self._callers[name]
            if caller is not None:
                self._tokens.pop(caller, None)

    def ended(self, caller: Caller) -> None:
        """Forget a connection; again is no error."""
        self._tokens.pop(caller, None)

    def is_late(self, caller: Caller) -> bool:
        """Whether a token was shown over the connection that is worth nothing any more, or something else by now."""
        tokens = self._tls.credentials.tokens
        for shown in list(self._tokens.get(caller, ())):
            token = valid_token(tokens, shown.digest)
            if token is None or (token.role, token.name) != (shown.role, shown.name):
                return True
        return False

    def caller(self, context: Context) -> Identity | None:
        try:
            caller = self._callers[context.peer().rpartition("%20")[2]]
        except KeyError:
            raise AccessDenied("nobody knows who calls: the connection has ended") from None
        return self._identity(caller, lambda: shown_digest(context))

    def identity_of(self, caller: Caller, token: str) -> Identity:
        identity = self._identity(caller, lambda: digest_of(token) if token else "")
        assert identity is not None, "there is a connection that proves it"
        return identity

    def _identity(self, caller: Caller | None, shown: Callable[[], str]) -> Identity | None:
        """Who calls, if that is known. shown: gives the digest of a token that came with the call, "" if none did."""
        if caller is None:
            return None
        if caller.identity is not None:
            return caller.identity
        digest = shown()
        token = valid_token(self._tls.credentials.tokens, digest) if digest else None
        if token is None:
            raise AccessDenied("the token has ended, or is none of this cluster" if digest else NO_CERTIFICATE)
        self._tokens.setdefault(caller, set()).add(token)
        return Identity(self._tls.credentials.identity.cluster, token.role, token.name)

    def proven_member(self, context: Context) -> str | None:
        identity = self.caller(context)
        if identity is None:
            return None
        return identity.name if identity.is_member else ""

    def caller_in_frames(self, caller: Caller | None, token: str) -> Identity | None:
        return self._identity(caller, lambda: digest_of(token) if token else "")

    def guarding(self, handler: grpc.GenericRpcHandler) -> grpc.GenericRpcHandler:
        return _Guarded(handler, self._check)

    def _check(self, method: str, context: Context) -> None:
        self.check(ROLES.get(method, Role.ADMIN), f"call {method.rpartition('/')[2]}", self.caller(context))

    def check(self, needed: Role, what: str, identity: Identity | None) -> None:
        if identity is None:
            return
        if identity.role < needed:
            audit.warning("%s was not allowed to %s", identity, what)
            raise AccessDenied(f"{identity} may not {what}: that takes a certificate with the role {needed.word}")
        if needed is Role.ADMIN:
            audit.info("%s may %s, and does", identity, what)


class HostedAccess(ProvenAccess):
    """The same on a server of the user's, which ends TLS itself and has found the certificate valid."""

    def caller(self, context: Context) -> Identity | None:
        proven: Any = context.auth_context()
        if proven.get("transport_security_type", PLAIN) == PLAIN:
            if self._tls.plain == "refuse":
                raise AccessDenied(
                    "the call came without TLS: let the server listen by raft_server_credentials(tls) only"
                )
            return None
        # URIs alone: some authorities let anybody have what looks like one in a name for mail.
        names = [name.decode(errors="replace") for name in proven.get("peer_uri", ())]
        try:
            identity = identity_in(names)
        except Unnamed as error:
            raise AccessDenied(str(error)) from None
        check_cluster(identity, self._tls.credentials.identity)
        return identity


def access_for(tls: Tls | None, *, hosted: bool = False) -> Access:
    """Who may what on a node's server. hosted: whether that is the user's."""
    if tls is None:
        return Access()
    return HostedAccess(tls) if hosted else ProvenAccess(tls)


class _Guarded(grpc.GenericRpcHandler):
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


def shown_digest(context: Context) -> str:
    """That of the token which came with a call; "" if there was none."""
    for key, value in context.invocation_metadata() or ():
        if key == "authorization" and isinstance(value, str) and (token := token_in(value)):
            return digest_of(token)
    return ""


def token_in(authorization: str) -> str:
    """The token in a header of that name; "" if there is none."""
    scheme, _, token = authorization.partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def forbidden_kinds(identity: Identity | None) -> frozenset[int]:
    """The kinds of calls that somebody may not make; none where nobody proves who he is."""
    if identity is None:
        return frozenset()
    return frozenset(int(kind) for kind, needed in CALL_ROLES.items() if identity.role < needed)


def client_of(identity: Identity | None) -> str:
    """Who shares what the server can take with others; "" for members, whose calls are those of many, and for who does
    not prove who he is."""
    return identity.name if identity is not None and not identity.is_member else ""


def limited_client(identity: Identity | None) -> str:
    """The name by which geraft.rights knows somebody; "" for who may do all with keys."""
    return identity.name if identity is not None and identity.role < Role.ADMIN else ""


def check_cluster(identity: Identity, ours: Identity) -> None:
    """Raise AccessDenied for somebody of another cluster."""
    if identity.cluster != ours.cluster:
        raise AccessDenied(
            f"the certificate is for cluster {printable(identity.cluster)}, and this is {printable(ours.cluster)}"
        )


def check_sender(sender: str, proven_member: str | None) -> None:
    """Raise AccessDenied if a message says that another member has sent it than the connection proves."""
    if proven_member is not None and proven_member != sender:
        who = f"member {proven_member}" if proven_member else "no member"
        raise AccessDenied(f"a message says that {sender} sends it, and the certificate is that of {who}")
