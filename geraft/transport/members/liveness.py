"""Detection of peers that stopped responding, and of peers whose process has ended.

KeepaliveTimeout closes connections on which no signs of life arrive. A successful write does not prove that the peer is
alive, because the operating system still accepts data for a suspended process.

PeerExitDetector finds out quickly that a process has ended, which allows an election at once. A process that ended has
no open connections, and the system refuses new ones to its port. These two signs do not occur with a suspended process,
a machine without power or a broken network.

When the last connection with a member closes, the detector connects to the member's port. If the machine refuses the
connection, the core gets PeerExited. A follower whose leader has exited then grants pre-votes, and campaigns within a
heartbeat interval. A follower that grants a pre-vote delays its own campaign, so that the votes are not split.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import gevent

from geraft.common.time_limits import time_limits
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic
from geraft.transport.protocol.dialer import is_refused
from geraft.transport.protocol.frames import FrameConnection

LISTEN_SECONDS = 0.5
"""Interval at which a connection is checked. If nothing has arrived since the last check, the other end is asked for
a sign of life."""
LATE_SECONDS = 0.1
"""Maximum delay of a check. A later check is skipped, because the hub was blocked and has not yet read the data that
arrived."""


def silence_reason() -> str:
    return f"it gave no sign of life for {time_limits.connection_silence_seconds} s"


class KeepaliveTimeout:
    """Watches one connection, on the hub, and calls `gone` when no more data arrives."""

    def __init__(self, hub: HubThread, connection: FrameConnection, gone: Callable[[], object]) -> None:
        self._connection = connection
        self._gone = gone
        self._silences = 0
        self._timer: Any = hub.hub.loop.timer(LISTEN_SECONDS, LISTEN_SECONDS)
        self._looked_at = monotonic()
        self._timer.start(self._look)

    def _look(self) -> None:
        now = monotonic()
        late_seconds, self._looked_at = now - self._looked_at - LISTEN_SECONDS, now
        self._timer.again(self._look)  # otherwise the missed checks would all follow at once
        if self._connection.has_received:
            self._connection.has_received, self._silences = False, 0
            return
        if late_seconds >= LATE_SECONDS:
            return
        self._silences += 1
        if self._silences * LISTEN_SECONDS >= time_limits.connection_silence_seconds:
            self._gone()
        elif self._silences == 1:
            self._connection.outbox.put((pb.ITEM_KIND_KEEPALIVE_REQ, b""))

    def end(self) -> None:
        self._timer.stop()
        self._timer.close()


LOOKS_SECONDS = (0.0, 0.01, 0.02, 0.04, 0.08, 0.15)
"""Pauses between repeated checks whether a member's process has ended. Several checks are needed because an exiting
process closes its sockets one after the other."""
DIAL_SECONDS = 0.5


class PeerExitDetector:
    """Reports members whose process has ended. Runs on the hub.

    is_connected: a function that returns whether any connection with a member is open.
    address_of: a function that returns the address of a member; "" if it has left the cluster.
    gone: a function that is called with each member whose process has ended.

    A process with many groups is identified by its address instead of a member id.
    """

    def __init__(
        self, is_connected: Callable[[str], bool], address_of: Callable[[str], str], gone: Callable[[str], object]
    ) -> None:
        self._is_connected = is_connected
        self._address_of = address_of
        self._gone = gone
        self._looked_at: set[str] = set()

    def connection_ended(self, member: str) -> None:
        """Check whether the member's process has ended. Never blocks."""
        if member not in self._looked_at:
            self._looked_at.add(member)
            gevent.spawn(self._look, member)

    def _look(self, member: str) -> None:
        try:
            for pause in LOOKS_SECONDS:
                gevent.sleep(pause)
                address = self._address_of(member)
                if not address:
                    return
                if self._is_connected(member) or not is_refused(address, DIAL_SECONDS):
                    continue
                if not self._is_connected(member):  # it did not connect while the port was checked
                    self._gone(member)
                    return
        finally:
            self._looked_at.discard(member)
