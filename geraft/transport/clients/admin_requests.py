"""Admin requests as protobuf messages: AddServer, RemoveServer, ChangeMembership, TransferLeadership."""

from __future__ import annotations

from typing import Any

from geraft.calls.requests import AdminRequest, MembershipRequest, TransferRequest, timeout_in_ms
from geraft.core.membership import (
    AddServer,
    Configuration,
    DemoteServer,
    Member,
    PromoteServer,
    RemoveServer,
    ReplaceMembers,
)
from geraft.errors import ConfigError
from geraft.names import checked_member_address
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import encoding as records
from geraft.threads.native import monotonic
from geraft.transport.protocol import wire
from geraft.transport.protocol.wire import BadMessage


def encode_admin_request(admin_request: AdminRequest, *, forwarded: bool, cluster_id: str = "") -> tuple[str, Any]:
    """Return the method name and the request message of the RPC for an admin request.

    The timeout in the message is the time left until the request's deadline.
    """
    limits: dict[str, Any] = {"timeout_ms": timeout_in_ms(admin_request.deadline - monotonic()), "forwarded": forwarded}
    if isinstance(admin_request, TransferRequest):
        return "TransferLeadership", pb.TransferLeadershipReq(target=admin_request.target, **limits)
    assert isinstance(admin_request, MembershipRequest), "there are no other admin requests"
    match admin_request.change:
        case AddServer() as add:
            record = pb.AddServerReq(
                id=add.id,
                address=add.address,
                store_id=add.store_id,
                learner=add.learner,
                must_be_member=add.must_be_member,
                partner_store_id=add.partner_store_id,
                cluster_id=cluster_id,
                **limits,
            )
            return "AddServer", record
        case RemoveServer(id=id, replaced_by=replaced_by):
            return "RemoveServer", pb.RemoveServerReq(id=id, replaced_by=replaced_by, cluster_id=cluster_id, **limits)
        case PromoteServer():
            return "ChangeMembership", pb.ChangeMembershipReq(promote=admin_request.change.id, **limits)
        case DemoteServer():
            return "ChangeMembership", pb.ChangeMembershipReq(demote=admin_request.change.id, **limits)
        case ReplaceMembers():
            return "ChangeMembership", pb.ChangeMembershipReq(
                voters=[pb.Member(id=member.id, address=member.address) for member in admin_request.change.voters],
                learners=[pb.Member(id=member.id, address=member.address) for member in admin_request.change.learners],
                **limits,
            )


def decode_answer(admin_request: AdminRequest, encoded: bytes) -> Configuration | None:
    """Result of an admin request: the new configuration, or None for a transfer. Raises BadMessage."""
    if isinstance(admin_request, TransferRequest):
        return None
    try:
        return records.decode_configuration(wire.parse(pb.MembershipRep.FromString, encoded).configuration)
    except records.BadRecord as error:
        raise BadMessage(f"the configuration is invalid: {error}") from None


def decode_add(record: pb.AddServerReq, deadline: float) -> MembershipRequest:
    change = AddServer(
        id=wire.checked_id(record.id),
        address=_checked_address(record.address),
        store_id=_checked_name(record.store_id),
        learner=record.learner,
        must_be_member=record.must_be_member,
        partner_store_id=_checked_name(record.partner_store_id),
    )
    return MembershipRequest(change, deadline, forwarded=record.forwarded)


def decode_remove(record: pb.RemoveServerReq, deadline: float) -> MembershipRequest:
    change = RemoveServer(id=wire.checked_id(record.id), replaced_by=_checked_name(record.replaced_by))
    return MembershipRequest(change, deadline, forwarded=record.forwarded)


def decode_change(record: pb.ChangeMembershipReq, deadline: float) -> MembershipRequest:
    given = [bool(record.promote), bool(record.demote), bool(record.voters or record.learners)]
    if sum(given) != 1:
        raise BadMessage("name exactly one of: the member to promote, the member to demote, or all members")
    change: PromoteServer | DemoteServer | ReplaceMembers
    if record.promote:
        change = PromoteServer(id=wire.checked_id(record.promote))
    elif record.demote:
        change = DemoteServer(id=wire.checked_id(record.demote))
    else:
        change = ReplaceMembers(
            voters=tuple(_checked_member(member) for member in record.voters),
            learners=tuple(_checked_member(member) for member in record.learners),
        )
    return MembershipRequest(change, deadline, forwarded=record.forwarded)


def decode_transfer(record: pb.TransferLeadershipReq, deadline: float) -> TransferRequest:
    return TransferRequest(_checked_name(record.target), deadline, forwarded=record.forwarded)


def _checked_member(record: pb.Member) -> Member:
    return Member(wire.checked_id(record.id), _checked_address(record.address) if record.address else "")


def _checked_name(name: str) -> str:
    """Validate a node id that may be empty, and return it. Raises BadMessage."""
    return wire.checked_id(name) if name else ""


def _checked_address(address: str) -> str:
    try:
        return checked_member_address(address)
    except ConfigError as error:
        raise BadMessage(str(error)) from None
