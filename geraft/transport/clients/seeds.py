"""Requests to servers that are known only by their address. A node sends them to its seeds before it has joined, and
to other members afterwards."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, TypeVar

from geraft.calls.requests import ANSWER_GRACE_SECONDS, AdminRequest, timeout_in_ms
from geraft.common.time_limits import time_limits
from geraft.config import Config
from geraft.core.membership import NO_MEMBERS
from geraft.core.store_validation import ServerReport
from geraft.errors import GeraftError, Unreachable
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import BadRecord, decode_configuration
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread
from geraft.threads.waiters import Waiter, fail, finish
from geraft.transport.clients.admin_requests import encode_admin_request
from geraft.transport.clients.call_client_frames import FramesUnsupported, ask_who_leads
from geraft.transport.protocol import wire
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.groups import group_metadata
from geraft.transport.protocol.grpc_mode import mode_for
from geraft.transport.protocol.unary_call import UnaryCall, error_for_caller
from geraft.transport.protocol.wire import BadMessage

A = TypeVar("A")

CONNECT_SECONDS_MAX = 10.0
"""Upper bound for the time to connect, including the TLS handshake."""


def _late(address: str) -> Unreachable:
    return Unreachable(f"{address}: no answer in time")


class SeedClient:
    """Sends requests to servers, over its own connections. Blocks only the calling thread or greenlet.

    group: the group on the servers that the requests are for.
    """

    def __init__(
        self, hub: HubThread, config: Config, dial: Mapping[str, str], group: str = "", tls: Tls | None = None
    ) -> None:
        self._hub, self._group = hub, group
        self._metadata = group_metadata(group)
        self._mode = mode_for(hub)
        self._dialer = Dialer.of(config, dial, tls)

    def cluster_infos(
        self, addresses: Iterable[str], timeout_seconds: float | None = None
    ) -> tuple[list[pb.ClusterInfoRep], list[GeraftError]]:
        """Cluster information from the servers that answer, and the errors of the others."""
        timeout_seconds = timeout_seconds or time_limits.member_seed_seconds
        asked = [
            (address, self._begin(address, "RequestClusterInfo", pb.ClusterInfoReq(), timeout_seconds))
            for address in addresses
        ]
        answers: list[pb.ClusterInfoRep] = []
        reasons: list[GeraftError] = []
        for address, waiter in asked:
            try:
                answers.append(self._end(address, waiter, pb.ClusterInfoRep, timeout_seconds))
            except GeraftError as error:
                reasons.append(error)
        return answers, reasons

    def ask(
        self, addresses: Iterable[str], timeout_seconds: float | None = None, *, use_dial: bool = True
    ) -> dict[str, pb.ClusterInfoRep | GeraftError]:
        """Ask each server for its cluster information, and return the answer or the error by address.

        Frames are tried before gRPC, because gRPC takes long to load.

        use_dial: if False, ignore this node's `dial` mapping and connect to the addresses directly, like other servers
        do.
        """
        timeout_seconds = timeout_seconds or time_limits.member_seed_seconds
        waiters = {address: Waiter() for address in addresses}
        for address, waiter in waiters.items():

            def answered(answer: pb.ClusterInfoRep | None, error: GeraftError | None, waiter: Waiter = waiter) -> None:
                finish([waiter], [error if answer is None else answer])

            reached_at = self._dialer.reached_at(address) if use_dial else address
            ask_who_leads(self._hub, self._dialer, reached_at, self._group, timeout_seconds, answered)
        found: dict[str, pb.ClusterInfoRep | GeraftError] = {}
        for address, waiter in waiters.items():
            try:
                found[address] = waiter.result(timeout_seconds + CONNECT_SECONDS_MAX, partial(_late, address))
            except GeraftError as error:
                found[address] = error
            if isinstance(found[address], FramesUnsupported):
                answers, errors = self.cluster_infos([address], timeout_seconds)
                found[address] = answers[0] if answers else errors[0]
        return found

    def server_reports(
        self, addresses: Iterable[str], has_other_name: Callable[[str], bool], timeout_seconds: float | None = None
    ) -> dict[str, ServerReport | Exception]:
        """Ask like `ask`, and return the decoded answer or the error by address.

        has_other_name: a function that returns whether a store id shows another cluster name than that of this node.
        """
        found: dict[str, ServerReport | Exception] = {}
        for address, reply in self.ask(addresses, timeout_seconds).items():
            try:
                found[address] = (
                    reply if isinstance(reply, GeraftError) else _report_in(reply, has_other_name(reply.store_id))
                )
            except (BadRecord, BadMessage) as error:
                found[address] = error
        return found

    def send_admin_request(
        self, address: str, admin_request: AdminRequest, cluster_id: str, timeout_seconds: float
    ) -> None:
        """Send an admin request to the server, which forwards it to the leader. Raises the server's error, or
        Unreachable."""
        method, record = encode_admin_request(admin_request, forwarded=False, cluster_id=cluster_id)
        record.timeout_ms = timeout_in_ms(timeout_seconds)
        self._end(address, self._begin(address, method, record, timeout_seconds), pb.MembershipRep, timeout_seconds)

    def _begin(self, address: str, method: str, record: Any, timeout_seconds: float) -> Waiter:
        waiter = Waiter()
        self._mode.enter(self._ask, waiter, address, method, record, timeout_seconds, name="geraft seed")
        return waiter

    def _end(self, address: str, waiter: Waiter, kind: type[A], timeout_seconds: float) -> A:
        seconds = timeout_seconds + self._dialer.handshake_seconds + 3 * ANSWER_GRACE_SECONDS
        encoded = waiter.result(seconds, partial(_late, address))
        try:
            answer: A = wire.parse_answer(kind.FromString, encoded)  # type: ignore[attr-defined]
        except BadMessage as error:
            raise error_for_caller(error, address, has_secret=self._dialer.has_secret) from None
        return answer

    def _ask(self, waiter: Waiter, address: str, method: str, record: Any, timeout_seconds: float) -> None:
        """Send the request. Call this only where gRPC may be used."""
        channel = self._dialer.channel(address)

        def answered(encoded: bytes) -> None:
            finish([waiter], [encoded])
            self._mode.spawn(channel.close, name="geraft seed close")

        def failed(error: Exception) -> None:
            fail([waiter], error_for_caller(error, address, has_secret=self._dialer.has_secret))
            self._mode.spawn(channel.close, name="geraft seed close")

        seconds = timeout_seconds + self._dialer.handshake_seconds + 2 * ANSWER_GRACE_SECONDS
        call = UnaryCall(channel, method, record.SerializeToString(), timeout_seconds=seconds, metadata=self._metadata)
        call.on_end(bytes, answered, failed)


def _report_in(reply: pb.ClusterInfoRep, has_other_name: bool) -> ServerReport:
    return ServerReport(
        cluster_id=reply.cluster_id,
        store_id=reply.store_id,
        is_undecided=reply.undecided,
        app_name=reply.app_name,
        term=reply.term,
        leader_id=reply.leader_id,
        configuration=decode_configuration(reply.configuration) if reply.configuration.voters else NO_MEMBERS,
        listed={} if has_other_name else {member.id: member.address for member in reply.listed},
        node_id=reply.node_id,
        run_id=reply.run_id,
        identity=reply.identity,
        committed_index=reply.committed_configuration_index,
        has_other_name=has_other_name,
        commit_index=reply.commit_index,
        seeks_partner=reply.seeks_partner,
        term_marks=wire.checked_term_marks(reply, reply.term),
    )
