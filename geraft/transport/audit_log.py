"""What admins do, as the log has it: who did it, in words. Where nobody proves who he is, nothing is written."""

from __future__ import annotations

from collections.abc import Mapping

from geraft.calls.requests import AdminRequest, Change, Transfer
from geraft.core.membership import AddServer, DemoteServer, PromoteServer, RemoveServer
from geraft.errors import ConfigError
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb
from geraft.rights import AccessRule, checked_rule
from geraft.transport.authorization import Access
from geraft.transport.rpcs import Context
from geraft.transport.services import Services
from geraft.transport.wire import BadMessage

FOR_KEY = "geraft-for-bin"
"""Metadata key of an RPC that a member makes for somebody else, as its page does: who that is, in words."""
WHO_CHARACTERS_MAX = 500
CHARACTERS_MAX = 4000
"""What somebody did is told in so many characters at most: a change may name very many members."""


def checked_act(record: pb.AdminAct) -> pb.AdminAct:
    """Raises BadMessage for what can't stand in the log."""
    if record.HasField("access"):
        decode_checked_rule(record.access)
    if len(record.who) > CHARACTERS_MAX or len(record.did) > CHARACTERS_MAX:
        raise BadMessage(f"an act is told in {CHARACTERS_MAX} characters at most")
    return record


def decode_checked_rule(record: pb.AccessRule) -> AccessRule:
    """Raises BadMessage for a rule that can't be one."""
    try:
        return checked_rule(record.client, record.read, record.write)
    except ConfigError as error:
        raise BadMessage(str(error)) from None


class Acts:
    """Has them written for the RPCs of one node."""

    def __init__(self, services: Services, access: Access) -> None:
        self._services = services
        self._access = access

    def by(self, context: Context) -> str:
        """Who calls, in words, as many as the log takes; "" if that is not known."""
        return self._told(context)[:CHARACTERS_MAX]

    def _told(self, context: Context) -> str:
        identity = self._access.caller(context)
        if identity is None:
            return ""
        if identity.is_member:
            for key, value in context.invocation_metadata() or ():
                if key == FOR_KEY and isinstance(value, bytes):
                    return f"{printable(value.decode(errors='replace')[:WHO_CHARACTERS_MAX])}, through {identity}"
        return str(identity)

    def note(self, context: Context, did: str, *, forwarded: bool = False) -> None:
        """Have it written that the caller did that, by whoever leads. Never blocks. forwarded: a member has passed it
        on, who has that written himself."""
        identity = self._access.caller(context)
        if identity is not None and not (forwarded and identity.is_member):
            self._services.record_act(self.by(context), did)


def in_words(admin_request: AdminRequest) -> str:
    """What is done where an admin request is fulfilled."""
    if isinstance(admin_request, Transfer):
        return f"had {admin_request.target or 'another member'} lead"
    assert isinstance(admin_request, Change), "there are no other admin requests"
    match admin_request.change:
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


def tuned(changes: Mapping[str, float], node_id: str) -> str:
    """What is done where settings of a node are changed."""
    return f"set {', '.join(f'{name}={value:g}' for name, value in changes.items())} on {node_id}"
