"""geraft's errors over the wire: as pb.Failure, and as a gRPC status with the pb.Failure in its trailing metadata."""

from __future__ import annotations

import re
from functools import cache
from typing import Any

from google.protobuf.message import DecodeError

from geraft import errors
from geraft.errors import GeraftError, NotLeader, OutcomeUnknown, UnknownGroup, Unreachable
from geraft.names import is_address, printable
from geraft.pb import geraft_pb2 as pb
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.resolver import NameNotResolved, with_lookup_failure
from geraft.transport.protocol.wire import BadMessage

FAILURE_KEY = "geraft-failure-bin"
"""Trailing metadata key of the pb.Failure of a failed RPC."""

MESSAGE_CHARACTERS_MAX = 2000
"""Limit for the text of a pb.Failure."""
METADATA_BYTES_MAX = 3500
"""Size limit for the details of a gRPC status.

The limit is less than half of 8 KiB, because the error text is sent twice: in the details and in the pb.Failure. A
client accepts 8 KiB of metadata, including the keys and the other headers. It rejects slightly larger metadata at
random.
"""

TAKEN_KEY = "geraft-taken"
"""Trailing metadata key for the number of calls that the server received. Sent when the server ends a Call stream."""

NEVER_CONNECTED = "failed to connect to all addresses"
"""Start of gRPC's message for a call that was not sent."""
_REJECTED_BY_PORT = re.compile(r"GOAWAY received; Error code: 12; Debug Text: (.*?)\)*$")
"""Pattern of gRPC's error text for a connection that the node's port has rejected (tls_terminator.rejection)."""

_CLASSES: dict[str, type[GeraftError]] = {
    name: kind for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, GeraftError)
}


def failure_from_error(error: BaseException) -> pb.Failure:
    """Encode an error. An exception that is not a GeraftError becomes OutcomeUnknown, because its effects are
    unknown."""
    message = str(error)[:MESSAGE_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
    if not isinstance(error, GeraftError):
        return pb.Failure(error=OutcomeUnknown.__name__, message=f"{type(error).__name__}: {message}")
    kind: type = type(error)
    # A subclass defined by the application travels as the geraft class that it extends.
    while kind.__name__ not in _CLASSES:
        kind = kind.__mro__[1]
    failure = pb.Failure(error=kind.__name__, message=message)
    if isinstance(error, NotLeader):
        failure.leader_id = error.leader_id
        failure.leader_address = error.leader_address
    return failure


def error_from_failure(failure: pb.Failure) -> GeraftError:
    """Decode an error. A class that does not exist in this release becomes OutcomeUnknown, which is the safe choice."""
    kind = _CLASSES.get(failure.error)
    if kind is None:
        return OutcomeUnknown(printable(f"{failure.error}: {failure.message}"))
    message = printable(failure.message)
    if issubclass(kind, NotLeader):
        leader_address = failure.leader_address if is_address(failure.leader_address) else ""
        return kind(message, leader_id=printable(failure.leader_id), leader_address=leader_address)
    return kind(message)


def status_from_error(error: BaseException) -> grpc.StatusCode:
    """Return the gRPC status for an error, so that a client without geraft can distinguish the kinds of errors."""
    if isinstance(error, NotLeader | errors.SessionExpired):
        return grpc.StatusCode.FAILED_PRECONDITION
    if isinstance(error, UnknownGroup):
        return grpc.StatusCode.NOT_FOUND
    if isinstance(error, errors.ProposalDropped | errors.NodeFull | errors.DiskFull):
        return grpc.StatusCode.RESOURCE_EXHAUSTED
    if isinstance(error, errors.ReadTimeout | OutcomeUnknown):
        return grpc.StatusCode.DEADLINE_EXCEEDED
    if isinstance(error, errors.NothingHappened):
        return grpc.StatusCode.UNAVAILABLE
    if isinstance(error, errors.AccessDenied):
        return grpc.StatusCode.PERMISSION_DENIED
    if isinstance(error, errors.Rejected):
        return grpc.StatusCode.INVALID_ARGUMENT
    return grpc.StatusCode.INTERNAL


class RpcRefused(Exception):
    """Ends an RPC with the given status instead of the status that status_from_error would choose."""

    def __init__(self, status: grpc.StatusCode, error: GeraftError) -> None:
        super().__init__(str(error))
        self.status = status
        self.error = error


EXPECTED = GeraftError, BadMessage, RpcRefused
"""Errors that a handler may raise. Any other exception is a bug, and is logged."""


def _error_of_handler(error: BaseException) -> GeraftError:
    if isinstance(error, RpcRefused):
        return error.error
    if isinstance(error, BadMessage):
        return errors.Rejected(str(error))
    return error if isinstance(error, GeraftError) else OutcomeUnknown(f"internal error: {error}")


def failure_of_handler(error: BaseException) -> pb.Failure:
    """Return the pb.Failure that the caller gets when a handler raises this exception. Does not load gRPC."""
    return failure_from_error(_error_of_handler(error))


def status_and_failure(error: BaseException) -> tuple[grpc.StatusCode, pb.Failure]:
    """Return the gRPC status and the pb.Failure that the caller gets when a handler raises this exception."""
    if isinstance(error, RpcRefused):
        status = error.status
    elif isinstance(error, EXPECTED):
        status = status_from_error(_error_of_handler(error))
    else:
        status = grpc.StatusCode.INTERNAL
    return status, failure_of_handler(error)


def abort(context: grpc.ServicerContext, error: BaseException, taken: int | None = None) -> None:
    """End the RPC with the error. Always raises.

    taken: number of the stream's calls that were submitted, if it is known for certain.
    """
    refuse(context, *status_and_failure(error), taken)


def refuse(
    context: grpc.ServicerContext, status: grpc.StatusCode, failure: pb.Failure, taken: int | None = None
) -> None:
    """End the RPC with this status and failure; raises."""
    failure.message = _fitting(failure.message)
    metadata: list[tuple[str, str | bytes]] = [(FAILURE_KEY, failure.SerializeToString())]
    if taken is not None:
        metadata.append((TAKEN_KEY, str(taken)))
    context.set_trailing_metadata(tuple(metadata))
    context.abort(status, failure.message)


def _fitting(message: str) -> str:
    """Cut the text to METADATA_BYTES_MAX bytes as gRPC encodes it. Each byte that is not printable ASCII takes three
    bytes there."""
    size = 0
    for length, character in enumerate(message):
        size += 1 if " " <= character <= "~" and character != "%" else 3 * len(character.encode())
        if size > METADATA_BYTES_MAX:
            return message[:length]
    return message


def error_from_rpc(error: Any, address: str, *, sent: bool = False, has_secret: bool = False) -> GeraftError:
    """Return the error for a failed unary call: the server's pb.Failure if there is one, else a connection error.

    sent: True if the request changes state and the server may have received it. A connection error then becomes
        OutcomeUnknown.
    has_secret: True if this process uses a cluster secret. A failed handshake may then be reported as a mismatch of
        secrets.
    """
    for key, value in error.trailing_metadata() or ():
        if key == FAILURE_KEY:
            try:
                failure = error_from_failure(pb.Failure.FromString(value))
            except DecodeError:
                break
            return with_server_address(address, failure)
    if (rejected := _REJECTED_BY_PORT.search(str(error.details()))) is not None:
        return errors.AccessDenied(printable(f"{address}: {rejected[1]}"))
    if has_secret and never_connected(error) and (denied := error_from_secret(str(error.details()), address)):
        return denied
    reason = with_lookup_failure(reason_of(error), address) if never_connected(error) else reason_of(error)
    message = f"{address}: {reason}"
    if sent:
        return OutcomeUnknown(message)
    unreachable = Unreachable(message)
    unreachable.is_unresponsive = is_unresponsive(error)
    return unreachable


def is_unresponsive(error: Any) -> bool:
    """Whether the server accepted the connection but did not begin HTTP/2. gRPC reports that only as text."""
    return never_connected(error) and "SETTINGS frame" in str(error.details())


def error_from_secret(codes: str, address: str) -> GeraftError | None:
    """Return AccessDenied if a handshake failed because the server has a different secret or none; otherwise None.

    codes: a text that contains the TLS error code. OpenSSL and gRPC use the same names for these codes.
    """
    for code, has in (
        ("CERTIFICATE_VERIFY_FAILED", "a different secret or uses certificates"),
        ("WRONG_VERSION_NUMBER", "none"),
    ):
        if code in codes:
            return errors.AccessDenied(
                f"the secrets differ: this process has a secret, and {address} has {has}. Set GERAFT_SECRET (secret=)"
                " to the same value for both"
            )
    return None


def with_server_address(address: str, failure: GeraftError) -> GeraftError:
    """Prefix an UnknownGroup error with the server's address, as another server may have the group."""
    if isinstance(failure, UnknownGroup):
        return UnknownGroup(f"{address}: {failure}")
    return failure


def taken_of(error: Any) -> int | None:
    """Number of calls that the server received before it ended the stream; None if it did not report that."""
    for key, value in error.trailing_metadata() or ():
        if key == TAKEN_KEY and str(value).isdigit():
            return int(value)
    return None


def never_connected(error: Any) -> bool:
    """Whether the RPC failed before anything was sent."""
    return str(error.details()).startswith(NEVER_CONNECTED)


def reason_of(error: Any) -> str:
    """Return a short, human-readable reason for a failed RPC."""
    return printable(_reason_of(error))


def _reason_of(error: Any) -> str:
    try:
        details, code = error.details(), error.code()
    except AttributeError:
        return str(error) or type(error).__name__
    if code is None:
        return str(details)
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return "no answer in time"
    if "TSI_DATA_CORRUPTED" in str(details):  # gRPC's text when the server rejects our certificate
        return "it ended TLS: the certificate of this process has expired, or its authority is not known there"
    if str(details).startswith(NEVER_CONNECTED):
        if is_unresponsive(error):
            return "it takes connections, but does not respond"  # a stopped process does that
        if "handshake failed" in str(details):
            why = str(details).removesuffix(": OK").rpartition(": ")[2].rpartition(":")[2]
            return f"no TLS with it ({why.lower().replace('_', ' ')}): both ends need certificates of one cluster"
        return str(details).rpartition(": ")[2]  # the system's reason for the last address: "Connection refused"
    if code is grpc.StatusCode.CANCELLED:
        return "the connection was closed"
    return f"{code.name}: {details}"


def as_rpc_error(error: NameNotResolved) -> Exception:
    """Return the error as a grpc.RpcError. Call this only where gRPC may be used."""
    return _unresolved_error_class()(f"{NEVER_CONNECTED}: {error}")


@cache
def _unresolved_error_class() -> type[Exception]:
    """Define the class at its first use, because its base class loads gRPC."""

    class UnresolvedRpc(grpc.RpcError):
        """Has the form of gRPC's error for a call that got no connection."""

        def code(self) -> grpc.StatusCode:
            return grpc.StatusCode.UNAVAILABLE

        def details(self) -> str:
            return str(self)

        def trailing_metadata(self) -> tuple[()]:
            return ()

    return UnresolvedRpc
