"""AdminSender: sends changes of the membership and leadership transfers, and repeats them where that is safe."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING

from geraft.calls.requests import AdminRequest, MembershipRequest, TransferRequest
from geraft.client.retry import exponential_pause
from geraft.common.time_limits import time_limits
from geraft.core.membership import RemoveServer
from geraft.errors import (
    GeraftError,
    MembershipPending,
    MembershipRefused,
    NodeStopped,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    UnknownGroup,
    Unreachable,
)
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep
from geraft.transport.clients.admin_requests import encode_admin_request

if TYPE_CHECKING:
    from geraft.client.binding import Metadata
    from geraft.client.gateway import Gateway
    from geraft.runtime.reports.status import ClusterInfo

RETRY_SECONDS = 0.02
RETRY_SECONDS_MAX = 0.1
"""Longest pause between repetitions of a request. The first repetition follows at once, and then the pause doubles each
time."""
PENDING_SECONDS = 0.2
"""Pause before a request is repeated that failed because another change is pending. The request is repeated because
the pending change may be the caller's own."""


class AdminSender:
    """Sends an admin request to any server, which forwards it to the leader once.

    A request without an answer is repeated. This is safe because the leader reports success for a change that is
    already done. Only a leadership transfer without a target is not repeated.

    metadata: gRPC metadata that names the client on whose behalf the request is made, if any.
    """

    def __init__(self, gateway: Gateway, metadata: Metadata, cluster_info: Callable[[], ClusterInfo]) -> None:
        self._gateway = gateway
        self._metadata = metadata
        self._cluster_info = cluster_info

    def send(self, admin_request: AdminRequest) -> None:
        """Block until the request is fulfilled."""
        uncertain = False
        for attempt in count():
            address = ""
            kind = pb.MembershipRep if isinstance(admin_request, MembershipRequest) else pb.TransferLeadershipRep
            try:
                address = self._choose_server(attempt, admin_request.deadline)
                method, record = encode_admin_request(admin_request, forwarded=False)  # with the time that is left
                self._gateway.requests.ask(
                    address,
                    method,
                    record,
                    kind,
                    admin_request.deadline + time_limits.client_change_grace_seconds,
                    changes_something=True,
                    metadata=self._metadata,
                )
            except MembershipRefused:
                if uncertain and self._is_removed(admin_request):
                    return  # an earlier attempt made the change
                raise
            except MembershipPending as error:
                if not uncertain:
                    raise
                self._pause_before(
                    admin_request, PENDING_SECONDS, error, uncertain
                )  # the pending change may be the caller's own
            except (NotLeader, NoLeader, NodeStopped, Unreachable, UnknownGroup, OutcomeUnknown) as error:
                uncertain = uncertain or isinstance(error, OutcomeUnknown)
                if uncertain and isinstance(admin_request, TransferRequest) and not admin_request.target:
                    raise _final(error, uncertain) from None  # the new leader would hand over again
                if address:
                    self._note_unavailable(address, error)
                    self._gateway.view.note_retry(error)
                    self._pause_before(admin_request, _pause(attempt), error, uncertain)
                else:
                    raise _final(error, uncertain) from None
            else:
                return

    def _pause_before(self, admin_request: AdminRequest, seconds: float, error: GeraftError, uncertain: bool) -> None:
        """Sleep before the request is repeated. Raises the final error if there is no time left."""
        if monotonic() + max(seconds, RETRY_SECONDS_MAX) >= admin_request.deadline:
            raise _final(error, uncertain) from None
        sleep(seconds)

    def _note_unavailable(self, address: str, error: GeraftError) -> None:
        if isinstance(error, Unreachable | UnknownGroup):
            self._gateway.view.note_unreachable(address)
        self._gateway.view.note_not_leader(address, error.leader_address if isinstance(error, NotLeader) else "")
        self._gateway.connections.check()  # raises NodeStopped if the client was closed meanwhile

    def _choose_server(self, attempt: int, deadline: float) -> str:
        """Return the address of the leader if it is known, else that of a different server at each attempt.

        Servers are rotated because a server that answers may have been removed from the cluster.
        """
        gateway = self._gateway
        if leader := gateway.answering_leader(deadline):
            return leader
        probe = gateway.search.find_any(deadline)
        answering = list(probe.answers)
        if not answering:
            raise probe.no_answer_error()
        # The servers may still name a leader that has just frozen.
        return gateway.answering_leader(deadline) or answering[attempt % len(answering)]

    def _is_removed(self, admin_request: AdminRequest) -> bool:
        if not isinstance(admin_request, MembershipRequest) or not isinstance(admin_request.change, RemoveServer):
            return False
        return all(member.id != admin_request.change.id for member in self._cluster_info().members)


def _final(error: GeraftError, uncertain: bool) -> GeraftError:
    """Return the error that the caller gets after the last attempt.

    uncertain: True if at least one attempt was not answered, so that the request may have taken effect.
    """
    if not uncertain or isinstance(error, OutcomeUnknown):
        return error
    return OutcomeUnknown(f"an answer was lost, so the change may still happen: check the members; last error: {error}")


def _pause(attempt: int) -> float:
    """Return the pause after the attempt with this number, counted from 0."""
    return exponential_pause(RETRY_SECONDS, attempt - 1, RETRY_SECONDS_MAX) if attempt else 0.0
