"""Failover for reads: decides whether a slow read is blocked because its member has stalled in applying log entries,
and should therefore be repeated on another member.

A slow query can stall the applying too, because it may hold a lock that process_write needs. Such a query must run
once. So a read leaves its member only if the stall began before the query.
"""

from __future__ import annotations

from geraft.client.gateway import Gateway
from geraft.errors import GeraftError
from geraft.pb import geraft_pb2 as pb
from geraft.threads.signal_handlers import raise_interrupt


def should_leave(gateway: Gateway, address: str, deadline: float, *, may_leave_leader: bool) -> bool:
    """Return whether a running read waits behind a stall, and another member could answer it.

    If so, the gateway avoids the member for a while. Blocks until the deadline at most, and returns False if the status
    does not arrive.
    """
    try:
        status = gateway.requests.ask(address, "Status", pb.StatusReq(), pb.StatusRep, deadline)
    except GeraftError as error:
        raise_interrupt(error)
        return False
    if not status.is_blocking_reads or (status.role == "leader" and not may_leave_leader):
        return False
    view = gateway.view
    if all(view.is_stuck(peer.address) or peer.address in view.unreachable_since for peer in status.peers):
        return False
    view.note_stuck(address)
    return True
