"""RPC handlers that report the state of a node, and that submit admin requests to the leader."""

from __future__ import annotations

import socket
from collections.abc import Callable
from dataclasses import fields
from functools import partial
from typing import Any

from geraft.calls.requests import ANSWER_GRACE_SECONDS, AdminRequest, Call, CallKind, SessionWrite, TransferRequest
from geraft.config import Config, is_same_on_all, is_tunable
from geraft.errors import ConfigError, MembershipRefused, OutcomeUnknown, Refused, Rejected
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import encoding as records
from geraft.rights import changed, encode_rules
from geraft.threads.native import monotonic
from geraft.transport.clients.admin_requests import decode_add, decode_change, decode_remove, decode_transfer
from geraft.transport.clients.audit_log import (
    ACT_CHARACTERS_MAX,
    AuditLog,
    decode_checked_rule,
    describe_admin_request,
    describe_tuning,
)
from geraft.transport.protocol import wire
from geraft.transport.protocol.resolver import family_of, resolve, with_lookup_failure
from geraft.transport.protocol.rpcs import Context, limited_by_deadline
from geraft.transport.services import Services
from geraft.transport.serving.authorization import Authorizer
from geraft.transport.serving.limits import ConcurrencyLimit, ServerLimits

ADMIN_REQUEST_TIMEOUT_SECONDS = 30.0
"""Timeout of an admin request that does not specify one."""
TUNING_TIMEOUT_SECONDS = 5.0
CONNECT_SECONDS = 2.0
REACH_SECONDS = 10.0
"""Time limit for connecting to all other members. CONNECT_SECONDS is the limit for each of them."""

ADMIN_REQUESTS: dict[str, tuple[Any, Callable[[Any, float], AdminRequest]]] = {
    "AddServer": (pb.AddServerReq, decode_add),
    "RemoveServer": (pb.RemoveServerReq, decode_remove),
    "ChangeMembership": (pb.ChangeMembershipReq, decode_change),
    "TransferLeadership": (pb.TransferLeadershipReq, decode_transfer),
}
"""Request message and decoder of each admin RPC."""


class AdminRpcs:
    """Handlers of the admin RPCs and status RPCs of one node."""

    def __init__(self, services: Services, server_limits: ServerLimits, authorizer: Authorizer) -> None:
        self._acts = AuditLog(services, authorizer)
        self._services = services
        self._server_limits = server_limits

    def methods(self) -> dict[str, tuple[ConcurrencyLimit, Callable[[bytes, Context], bytes]]]:
        """Handler of each RPC, with the concurrency limit that applies to it."""
        questions, admin_requests = self._server_limits.questions, self._server_limits.admin_requests
        return {
            "RequestClusterInfo": (questions, self._cluster_info),
            "Status": (questions, self._status),
            "Measure": (questions, self._measure),
            "Reach": (questions, self._reach),
            "GetConfig": (questions, self._get_config),
            "TuneConfig": (questions, self._tune_config),
            "GetAccess": (questions, self._get_access),
            "SetAccess": (questions, self._set_access),
            **{
                method: (admin_requests, partial(self._submit_and_wait, *each))
                for method, each in ADMIN_REQUESTS.items()
            },
        }

    def _submit_and_wait(
        self, kind: Any, decode: Callable[[Any, float], AdminRequest], encoded: bytes, context: Context
    ) -> bytes:
        """Submit an admin request to the leader and wait for its result."""
        record = wire.parse(kind.FromString, encoded)
        timeout_seconds = limited_by_deadline(context, record.timeout_ms / 1000 or ADMIN_REQUEST_TIMEOUT_SECONDS)
        admin_request = decode(record, monotonic() + timeout_seconds)
        names_cluster = isinstance(record, pb.AddServerReq | pb.RemoveServerReq)
        if names_cluster and record.cluster_id not in ("", self._services.cluster_id):
            raise MembershipRefused(
                f"{record.id} holds the state of cluster {printable(record.cluster_id)}, but this cluster is"
                f" {self._services.cluster_id}: to join, it needs another directory. Keep its present one"
            )
        self._services.submit_admin_request(admin_request)
        did = describe_admin_request(admin_request)
        try:
            answer = admin_request.result(
                admin_request.deadline - monotonic() + ANSWER_GRACE_SECONDS, admin_request.timed_out
            )
        except OutcomeUnknown:
            self._acts.note(context, f"{did} (outcome unknown)", forwarded=record.forwarded)
            raise
        self._acts.note(context, did, forwarded=record.forwarded)
        if isinstance(admin_request, TransferRequest):
            return pb.TransferLeadershipRep().SerializeToString()
        return pb.MembershipRep(configuration=records.encode_configuration(answer)).SerializeToString()

    def _cluster_info(self, encoded: bytes, context: Context) -> bytes:
        wire.parse(pb.ClusterInfoReq.FromString, encoded)
        return self._services.cluster_info().SerializeToString()

    def _status(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.StatusReq.FromString, encoded)
        return self._services.status(makes_read=record.makes_read).SerializeToString()

    def _measure(self, encoded: bytes, context: Context) -> bytes:
        wire.parse(pb.MeasureReq.FromString, encoded)
        return self._services.measurements().SerializeToString()

    def _reach(self, encoded: bytes, context: Context) -> bytes:
        """Connect to the port of every other member in turn, within the caller's deadline."""
        wire.parse(pb.ReachReq.FromString, encoded)
        silent: dict[str, str] = {}
        deadline = monotonic() + limited_by_deadline(context, REACH_SECONDS)
        configuration = self._services.cluster_info().configuration
        for member in (*configuration.voters, *configuration.learners):
            if member.id != self._services.node_id:
                left_seconds = max(deadline - monotonic(), 0.1)
                if reason := _why_unreachable(member.address, min(CONNECT_SECONDS, left_seconds)):
                    silent[member.id] = reason
        return pb.ReachRep(silent=silent).SerializeToString()

    def _get_config(self, encoded: bytes, context: Context) -> bytes:
        wire.parse(pb.GetConfigReq.FromString, encoded)
        return pb.GetConfigRep(settings=settings(self._services.config)).SerializeToString()

    def _tune_config(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.TuneConfigReq.FromString, encoded)
        tuning = self._services.tuning(dict(record.changes))
        self._services.submit(tuning)
        config: Config = tuning.result(
            limited_by_deadline(context, TUNING_TIMEOUT_SECONDS),
            lambda: OutcomeUnknown("the settings were not changed in time; they may still change"),
        )
        self._acts.note(context, describe_tuning(record.changes, self._services.node_id))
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
                "callers are not authenticated here, so a rule would have no effect: give the nodes certificates first"
            )
        did = f"dropped the rule of {printable(rule.client)}" if record.rule.dropped else f"made a rule: {rule}"
        if isinstance(refused := changed(self._services.access_rules, record.rule), Refused):
            raise refused
        act = pb.AdminAct(who=who, did=did[:ACT_CHARACTERS_MAX], access=record.rule)
        timeout_seconds = limited_by_deadline(context, record.timeout_ms / 1000 or TUNING_TIMEOUT_SECONDS)
        call = Call(
            CallKind.RECORD_ACT,
            act.SerializeToString(),
            deadline=monotonic() + timeout_seconds,
            session=SessionWrite(0, 0, 0),
        )
        self._services.submit(call)
        call.result(timeout_seconds, lambda: OutcomeUnknown("the rule was not stored in time; it may still be"))
        return pb.SetAccessRep().SerializeToString()


def _why_unreachable(address: str, timeout_seconds: float) -> str:
    """Connect to the address, and return the reason for a failure; "" if the connection succeeds."""
    try:
        places = resolve(address, timeout_seconds)
    except (OSError, ConfigError) as error:
        return str(error)
    reason = ""
    for place in places:
        try:
            with socket.socket(family_of(place)) as sock:
                sock.settimeout(timeout_seconds)
                sock.connect(place)
            return ""
        except OSError as error:
            reason = error.strerror or str(error)
    return with_lookup_failure(reason, address)


def settings(config: Config) -> list[pb.Setting]:
    """Return every field of the config. Each record also shows whether the field is tunable, and whether it must be
    equal on all nodes."""
    return [
        pb.Setting(
            name=setting.name,
            value=getattr(config, setting.name),
            tunable=is_tunable(setting),
            cluster=is_same_on_all(setting),
        )
        for setting in fields(config)
    ]
