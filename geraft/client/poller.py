"""Poller: checks in the background whether the leader is alive, and whether unreachable servers are back.

It polls every second while there are calls. A server that does not answer a poll within its time limit counts as
unreachable. Status and admin requests go to another server after that time, or after half of their timeout.
"""

from __future__ import annotations

from itertools import count
from typing import Any

from geraft.client.cluster_view import ClusterView
from geraft.client.leader_search import LeaderSearch
from geraft.client.server_connections import ServerConnections
from geraft.client.single_requests import RequestSender
from geraft.common.time_limits import time_limits
from geraft.errors import (
    GeraftError,
    NodeFull,
)
from geraft.threads.native import interpreter_is_ending, monotonic, native_lock
from geraft.threads.reentry import sections
from geraft.threads.waiters import sleep

POLL_SECONDS = 1.0
"""Interval at which the leader is polled for the cluster information, while there are calls."""
POLL_IDLE_SECONDS = 5.0
"""Time without a call after which polling stops."""
POLL_LOST_MAX = 3
"""How many unreachable servers are asked at each poll."""


def patience_until(deadline: float) -> float:
    """Return an earlier deadline for the first server's answer, so that time remains to ask other servers before
    `deadline`."""
    now: float = monotonic()
    return now + min((deadline - now) / 2, time_limits.client_poll_seconds)


class Poller:
    """Polls servers for the leader, and stores the results in the view. Safe in any thread and greenlet."""

    def __init__(
        self, view: ClusterView, connections: ServerConnections, sender: RequestSender, search: LeaderSearch
    ) -> None:
        self._view = view
        self._connections = connections
        self._sender = sender
        self._search = search
        self._lock = native_lock()
        self._run: object | None = None
        """An object that identifies the active polling loop. A loop ends when it finds another object here."""
        self._called_at = 0.0
        self._polled_at: dict[str, float] = {}
        """The start of each poll that has no answer yet."""
        self._turn = count()

    @property
    def is_running(self) -> bool:
        return self._run is not None

    def note_call(self) -> None:
        """Note that a call is being made, and start polling if necessary.

        Never blocks. Raises the errors of ServerConnections.check.
        """
        self._connections.check()
        self._called_at = monotonic()
        if self._run is None:
            run = object()
            try:
                with sections.exclusive, self._lock:
                    if self._run is not None or self._connections.is_closed:
                        return
                    self._run = run
                if not interpreter_is_ending():
                    self._connections.mode.spawn(self._poll, run, name="geraft gateway")
            except BaseException:  # raised by a signal handler, perhaps before the loop started
                self._run = None
                raise

    def _poll(self, run: object) -> None:
        connections = self._connections
        while True:
            sleep(POLL_SECONDS)
            with sections.exclusive, self._lock:
                if self._run is not run:
                    return
                is_idle = monotonic() - self._called_at > POLL_IDLE_SECONDS and not connections.waiting_over_grpc()
                if connections.is_closed or is_idle:
                    self._run = None
                    return
            for address in self._to_poll():
                connections.mode.enter(self._poll_one, address, name="geraft poll")

    def _to_poll(self) -> list[str]:
        """Return the servers to poll: the leader, or else a server that answered recently.

        The list also includes some unreachable servers, to detect when they are back. It includes every server with
        unanswered calls over gRPC too, because those streams do not detect an unresponsive server.
        """
        turn = next(self._turn)
        lost = list(self._view.unreachable_since)
        sound = [address for address in self._view.servers if address not in lost]
        asked = []
        if leader := self._view.leader:
            asked.append(leader)
        elif sound:
            asked.append(sound[turn % len(sound)])
        if lost:
            start = turn * POLL_LOST_MAX % len(lost)
            asked += (lost[start:] + lost[:start])[:POLL_LOST_MAX]
        return list(dict.fromkeys(asked + self._connections.waiting_over_grpc()))

    def _poll_one(self, address: str) -> None:
        with sections.exclusive, self._lock:
            if not self._needs_poll(address):
                return
            self._polled_at[address] = monotonic()

        def answered(answer: Any, error: GeraftError | None) -> None:
            self._polled_at.pop(address, None)
            if error is None:
                self._view.learn(address, answer)
            elif not isinstance(error, NodeFull):
                self._view.note_unreachable(address)
                if (connection := self._connections.by_address.get(address)) is not None:
                    connection.abandon_grpc_streams()

        self._sender.ask_who_leads(address, time_limits.client_poll_seconds, answered)

    def _needs_poll(self, address: str) -> bool:
        """Return False while a request or a connection attempt is under way. This keeps handshakes from piling up."""
        polled_at = self._polled_at.get(address)
        if polled_at is not None and self._search.may_be_answered(polled_at):
            return False
        connection = self._connections.by_address.get(address)
        if connection is None or connection.waits_over_grpc:  # only a poll detects a silent server of a gRPC stream
            return True
        return not (self._search.is_asking(address) or connection.is_connecting)
