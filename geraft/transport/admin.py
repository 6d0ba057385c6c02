"""Questions about a node, and admin requests for the leader, each by a call of its own: how a node serves them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from functools import partial
from socket import create_connection
from typing import Any

from geraft.calls.requests import ANSWER_GRACE_SECONDS, AdminRequest, Call, CallKind, SessionWrite, Transfer
from geraft.config import Config, is_same_on_all, is_tunable
from geraft.errors import ConfigError, MembershipRefused, OutcomeUnknown, Refused, Rejected
from geraft.names import printable, split_address
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import encoding as records
from geraft.rights import changed, encode_rules
from geraft.threads.native import monotonic
from geraft.transport import wire
from geraft.transport.admin_requests import decode_add, decode_change, decode_remove, decode_transfer
from geraft.transport.audit_log import CHARACTERS_MAX, Acts, decode_checked_rule, in_words, tuned
from geraft.transport.authorization import Access
from geraft.transport.limits import Room, Rooms
from geraft.transport.rpcs import Context, within
from geraft.transport.services import Services

ADMIN_REQUEST_TIMEOUT_SECONDS = 30.0
"""The timeout of an admin request whose caller names none."""
TUNING_TIMEOUT_SECONDS = 5.0
CONNECT_SECONDS = 2.0
REACH_SECONDS = 10.0
"""What it may take to reach another member, and all of them."""

ADMIN_REQUESTS: dict[str, tuple[Any, Callable[[Any, float], AdminRequest]]] = {
    "AddServer": (pb.AddServerReq, decode_add),
    "RemoveServer": (pb.RemoveServerReq, decode_remove),
    "ChangeMembership": (pb.ChangeMembershipReq, decode_change),
    "TransferLeadership": (pb.TransferLeadershipReq, decode_transfer),
}
"""What each RPC takes, and the admin request that it carries."""


class AdminRpcs:
    """Serves the questions and the admin requests."""

    def __init__(self, services: Services, rooms: Rooms, access: Access) -> None:
        self._acts = Acts(services, access)
        self._services = services
        self._rooms = rooms

    def methods(self) -> dict[str, tuple[Room, Callable[[bytes, Context], bytes]]]:
        """Each RPC, with the room that it takes a place in."""
        questions, admin_requests = self._rooms.questions, self._rooms.admin_requests
        return {
            "RequestClusterInfo": (questions, self._cluster_info),
            "Status": (questions, self._status),
            "Measure": (questions, self._measure),
            "Reach": (questions, self._reach),
            "GetConfig": (questions, self._get_config),
            "TuneConfig": (questions, self._tune_config),
            "GetAccess": (questions, self._get_access),
            "SetAccess": (questions, self._set_access),
            **{method: (admin_requests, partial(self._fulfil, *each)) for method, each in ADMIN_REQUESTS.items()},
        }

    def _fulfil(
        self, kind: Any, decode: Callable[[Any, float], AdminRequest], encoded: bytes, context: Context
    ) -> bytes:
        """Have the leader do it, and wait for that."""
        record = wire.parse(kind.FromString, encoded)
        timeout_seconds = within(context, record.timeout_ms / 1000 or ADMIN_REQUEST_TIMEOUT_SECONDS)
        admin_request = decode(record, monotonic() + timeout_seconds)
        if isinstance(record, pb.AddServerReq) and record.cluster_id not in ("", self._services.cluster_id):
            raise MembershipRefused(
                f"{record.id} holds the state of cluster {printable(record.cluster_id)}, and this is"
                f" {self._services.cluster_id}:"
                " start it over an empty store to join"
            )
        self._services.submit_admin_request(admin_request)
        did = in_words(admin_request)
        try:
            answer = admin_request.result(
                admin_request.deadline - monotonic() + ANSWER_GRACE_SECONDS, admin_request.timed_out
            )
        except OutcomeUnknown:
            self._acts.note(context, f"{did}, perhaps: nobody knows what came of it", forwarded=record.forwarded)
            raise
        self._acts.note(context, did, forwarded=record.forwarded)
        if isinstance(admin_request, Transfer):
            return pb.TransferLeadershipRep().SerializeToString()
        return pb.MembershipRep(configuration=records.encode_configuration(answer)).SerializeToString()

    def _cluster_info(self, encoded: bytes, context: Context) -> bytes:
        wire.parse(pb.ClusterInfoReq.FromString, encoded)
        return self._services.cluster_info().SerializeToString()

    def _status(self, encoded: bytes, context: Context) -> bytes:
        wire.parse(pb.StatusReq.FromString, encoded)
        return self._services.status().SerializeToString()

    def _measure(self, encoded: bytes, context: Context) -> bytes:
        wire.parse(pb.MeasureReq.FromString, encoded)
        return self._services.measurements().SerializeToString()

    def _reach(self, encoded: bytes, context: Context) -> bytes:
        """Connect to the port of every other member, one after the other, for as long as the caller waits."""
        wire.parse(pb.ReachReq.FromString, encoded)
        silent: dict[str, str] = {}
        deadline = monotonic() + within(context, REACH_SECONDS)
        configuration = self._services.cluster_info().configuration
        for member in (*configuration.voters, *configuration.learners):
            if member.id != self._services.node_id:
                left_seconds = max(deadline - monotonic(), 0.1)
                try:
                    host, port = split_address(member.address)
                    create_connection((host, port), min(CONNECT_SECONDS, left_seconds)).close()
                except (OSError, ConfigError) as error:
                    silent[member.id] = str(getattr(error, "strerror", "") or error)
        return pb.ReachRep(silent=silent).SerializeToString()

    def _get_config(self, encoded: bytes, context: Context) -> bytes:
        wire.parse(pb.GetConfigReq.FromString, encoded)
        return pb.GetConfigRep(settings=settings(self._services.config)).SerializeToString()

    def _tune_config(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.TuneConfigReq.FromString, encoded)
        tuning = self._services.tuning(dict(record.changes))
        self._services.submit(tuning)
        config: Config = tuning.result(
            within(context, TUNING_TIMEOUT_SECONDS), lambda: OutcomeUnknown("not tuned in time; it may still be")
        )
        self._acts.note(context, tuned(record.changes, self._services.node_id))
        return pb.TuneConfigRep(settings=settings(config)).SerializeToString()

    def _get_access(self, encoded: bytes, context: Context) -> bytes:
        wire.parse(pb.GetAccessReq.FromString, encoded)
        return pb.GetAccessRep(rules=encode_rules(self._services.access_rules)).SerializeToString()

    def _set_access(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.SetAccessReq.FromString, encoded)
        rule = decode_checked_rule(record.rule)
        who = self._acts.by(context)
        if not who:
            raise Rejected(
                "nobody proves here who he is, so a rule would bind nobody: give the nodes certificates first"
            )
        did = f"dropped the rule of {printable(rule.client)}" if record.rule.dropped else f"made a rule: {rule}"
        if isinstance(refused := changed(self._services.access_rules, record.rule), Refused):
            raise refused
        act = pb.AdminAct(who=who, did=did[:CHARACTERS_MAX], access=record.rule)
        timeout_seconds = within(context, record.timeout_ms / 1000 or TUNING_TIMEOUT_SECONDS)
        call = Call(
            CallKind.RECORD_ACT,
            act.SerializeToString(),
            deadline=monotonic() + timeout_seconds,
            session=SessionWrite(0, 0, 0),
        )
        self._services.submit(call)
        call.result(timeout_seconds, lambda: OutcomeUnknown("the rule was not made in time; it may still be"))
        return pb.SetAccessRep().SerializeToString()


def settings(config: Config) -> list[pb.Setting]:
    """Every field of the config, with what may be done to it."""
    return [
        pb.Setting(
            name=setting.name,
            value=getattr(config, setting.name),
            tunable=is_tunable(setting),
            cluster=is_same_on_all(setting),
        )
        for setting in fields(config)
    ]
