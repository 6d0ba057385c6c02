"""Audit log of admin actions, kept in the Raft log. Actions of unauthenticated callers are not recorded."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from geraft.calls.requests import AdminRequest, MembershipRequest, TransferRequest
from geraft.core.membership import AddServer, DemoteServer, PromoteServer, RemoveServer
from geraft.errors import ConfigError
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb
from geraft.rights import AccessRule, checked_rule
from geraft.transport.protocol.rpcs import Context
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.serving.authorization import Authorizer

if TYPE_CHECKING:
    from geraft.transport.services import Services

ON_BEHALF_OF_KEY = "geraft-for-bin"
"""Metadata key for the description of a user on whose behalf a member makes an RPC, for example from its web page."""
WHO_CHARACTERS_MAX = 500
ACT_CHARACTERS_MAX = 4000
"""Maximum length of the text of one action. A limit is needed because a membership change may name very many
members."""


def checked_act(record: pb.AdminAct) -> pb.AdminAct:
    """Validate the record of an admin action before it enters the log, and return it. Raises BadMessage."""
    if record.HasField("access"):
        decode_checked_rule(record.access)
    if len(record.who) > ACT_CHARACTERS_MAX or len(record.did) > ACT_CHARACTERS_MAX:
        raise BadMessage(f"the text of an admin action is longer than {ACT_CHARACTERS_MAX} characters")
    return record


def decode_checked_rule(record: pb.AccessRule) -> AccessRule:
    """Decode an access rule. Raises BadMessage if it is invalid."""
    try:
        return checked_rule(record.client, record.read, record.write)
    except ConfigError as error:
        raise BadMessage(str(error)) from None


class AuditLog:
    """Records the admin actions that reach one node as RPCs."""

    def __init__(self, services: Services, authorizer: Authorizer) -> None:
        self._services = services
        self._authorizer = authorizer

    def by(self, context: Context) -> str:
        """Describe the caller, cut to the length that the log allows; "" if the caller is not authenticated."""
        return self._describe_caller(context)[:ACT_CHARACTERS_MAX]

    def _describe_caller(self, context: Context) -> str:
        identity = self._authorizer.caller(context)
        if identity is None:
            return ""
        if identity.is_member:
            for key, value in context.invocation_metadata() or ():
                if key == ON_BEHALF_OF_KEY and isinstance(value, bytes):
                    return f"{printable(value.decode(errors='replace')[:WHO_CHARACTERS_MAX])}, through {identity}"
        return str(identity)

    def note(self, context: Context, did: str, *, forwarded: bool = False) -> None:
        """Ask the leader to record the caller's action in the log. Never blocks.

        forwarded: True if the request came from another member. That member records the action itself.
        """
        identity = self._authorizer.caller(context)
        if identity is not None and not (forwarded and identity.is_member):
            self._services.record_admin_act(self.by(context), did)


def describe_admin_request(admin_request: AdminRequest) -> str:
    """Describe an admin request that was carried out."""
    if isinstance(admin_request, TransferRequest):
        return f"had {admin_request.target or 'another member'} lead"
    assert isinstance(admin_request, MembershipRequest), "there are no other admin requests"
    match admin_request.change:
        case AddServer(id=id, partner_store_id=partner) if partner:
            return f"made {id} a voter, together with the member whose store is {partner}"
        case AddServer(id=id, address=address, learner=learner):
            return f"added {id} at {address}" + (" as a learner" if learner else "")
        case RemoveServer(id=id):
            return f"removed {id}"
        case PromoteServer(id=id):
            return f"made {id} a voter"
        case DemoteServer(id=id):
            return f"made {id} a learner"
        case change:
            voters, learners = (", ".join(each.id for each in group) for group in (change.voters, change.learners))
            return f"made these the members: {voters}" + (f"; as learners {learners}" if learners else "")


def describe_tuning(changes: Mapping[str, float], node_id: str) -> str:
    """Describe a change of settings."""
    return f"set {', '.join(f'{name}={value:g}' for name, value in changes.items())} on {node_id}"
