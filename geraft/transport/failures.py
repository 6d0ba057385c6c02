"""geraft's errors over the wire: as pb.Failure, and as a gRPC status with the failure beside it."""

from __future__ import annotations

import re
from typing import Any

from google.protobuf.message import DecodeError

from geraft import errors
from geraft.errors import GeraftError, NotLeader, OutcomeUnknown, UnknownGroup, Unreachable
from geraft.names import is_address, printable
from geraft.pb import geraft_pb2 as pb
from geraft.transport.lazy_grpc import grpc
from geraft.transport.wire import BadMessage

FAILURE_KEY = "geraft-failure-bin"
"""Trailing metadata that carries the pb.Failure of a unary call or of a stream that was refused."""

SENTENCE_CHARACTERS_MAX = 2000
"""The longest message of a failure: it travels in metadata, whose size is limited."""

TAKEN_KEY = "geraft-taken"
"""Trailing metadata of a Call stream that the server ends: how many of its calls it has seen."""

_TURNED_AWAY = re.compile(r"GOAWAY received; Error code: 12; Debug Text: (.*?)\)?$")
"""How gRPC tells that a port did not let us in (gate.py)."""

_CLASSES: dict[str, type[GeraftError]] = {
    name: kind for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, GeraftError)
}


def failure_from_error(error: BaseException) -> pb.Failure:
    """The error as it travels. One that is not geraft's goes as OutcomeUnknown: nobody can tell what it left behind."""
    sentence = str(error)[:SENTENCE_CHARACTERS_MAX]
    if not isinstance(error, GeraftError):
        return pb.Failure(error=OutcomeUnknown.__name__, message=f"{type(error).__name__}: {sentence}")
    kind: type = type(error)
    while kind.__name__ not in _CLASSES:  # a subclass of the host's travels as the one of ours it extends
        kind = kind.__mro__[1]
    failure = pb.Failure(error=kind.__name__, message=sentence)
    if isinstance(error, NotLeader):
        failure.leader_id = error.leader_id
        failure.leader_address = error.leader_address
    return failure


def error_from_failure(failure: pb.Failure) -> GeraftError:
    """The error again. One that this version doesn't know becomes OutcomeUnknown, the careful reading."""
    kind = _CLASSES.get(failure.error)
    if kind is None:
        return OutcomeUnknown(printable(f"{failure.error}: {failure.message}"))
    sentence = printable(failure.message)
    if issubclass(kind, NotLeader):
        leader_address = failure.leader_address if is_address(failure.leader_address) else ""
        return kind(sentence, leader_id=printable(failure.leader_id), leader_address=leader_address)
    return kind(sentence)


def status_from_error(error: BaseException) -> grpc.StatusCode:
    """The status a unary call ends with, so that a caller without geraft can tell the families apart."""
    if isinstance(error, NotLeader | errors.SessionExpired):
        return grpc.StatusCode.FAILED_PRECONDITION
    if isinstance(error, UnknownGroup):
        return grpc.StatusCode.NOT_FOUND
    if isinstance(error, errors.ProposalDropped | errors.NodeFull):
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


class Refused(Exception):
    """An RPC ends with this status, whatever the error's own would be."""

    def __init__(self, status: grpc.StatusCode, error: GeraftError) -> None:
        super().__init__(str(error))
        self.status = status
        self.error = error


EXPECTED = GeraftError, BadMessage, Refused
"""What a handler may raise: all else is a mistake of ours, and belongs into the log."""


def told(error: BaseException) -> tuple[grpc.StatusCode, pb.Failure]:
    """As what somebody else hears of an error that a handler has raised."""
    if isinstance(error, Refused):
        status, error = error.status, error.error
    elif isinstance(error, BadMessage):
        status, error = grpc.StatusCode.INVALID_ARGUMENT, errors.Rejected(str(error))
    elif isinstance(error, GeraftError):
        status = status_from_error(error)
    else:
        status, error = grpc.StatusCode.INTERNAL, OutcomeUnknown(f"internal error: {error}")
    return status, failure_from_error(error)


def abort(context: grpc.ServicerContext, error: BaseException, taken: int | None = None) -> None:
    """End the RPC with the error; raises. taken: calls of the stream that were handed in, if that is certain."""
    refuse(context, *told(error), taken)


def refuse(
    context: grpc.ServicerContext, status: grpc.StatusCode, failure: pb.Failure, taken: int | None = None
) -> None:
    """End the RPC with this status and failure; raises."""
    metadata: list[tuple[str, str | bytes]] = [(FAILURE_KEY, failure.SerializeToString())]
    if taken is not None:
        metadata.append((TAKEN_KEY, str(taken)))
    context.set_trailing_metadata(tuple(metadata))
    context.abort(status, failure.message)


def error_from_rpc(error: Any, address: str, *, sent: bool = False) -> GeraftError:
    """What a failed unary call means: the failure beside its status, or else a connection that broke.

    sent: the request may have been received, and was one that changes something.
    """
    for key, value in error.trailing_metadata() or ():
        if key == FAILURE_KEY:
            try:
                failure = error_from_failure(pb.Failure.FromString(value))
            except DecodeError:
                break
            return told_by(address, failure)
    if (turned_away := _TURNED_AWAY.search(str(error.details()))) is not None:
        return errors.AccessDenied(printable(f"{address}: {turned_away[1]}"))
    sentence = f"{address}: {reason_of(error)}"
    return OutcomeUnknown(sentence) if sent else Unreachable(sentence)


def told_by(address: str, failure: GeraftError) -> GeraftError:
    """The failure, with its server if it matters who said so: another may have the group."""
    if isinstance(failure, UnknownGroup) and address not in str(failure):
        return UnknownGroup(f"{address}: {failure}")
    return failure


def taken_of(error: Any) -> int | None:
    """How many calls of its stream the server took before it ended it; None if it does not say."""
    for key, value in error.trailing_metadata() or ():
        if key == TAKEN_KEY and str(value).isdigit():
            return int(value)
    return None


def never_connected(error: Any) -> bool:
    """Whether the RPC failed before anything could be sent."""
    return str(error.details()).startswith("failed to connect to all addresses")


def reason_of(error: Any) -> str:
    """Why an RPC failed, in short, for people."""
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
    if str(details).startswith("failed to connect to all addresses"):
        if "SETTINGS frame" in str(details):
            return "it takes connections, and says nothing"  # as a process does that stands still
        return str(details).rpartition(": ")[2]  # what the system said of the last one: "Connection refused"
    return f"{code.name}: {details}"
