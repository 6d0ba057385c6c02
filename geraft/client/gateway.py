"""Gateway: chooses the server for each call of a client, and creates the parts that this needs.

The client finds the leader in three ways. It follows the hints in NotLeader errors (cluster_view.py). It polls the
leader every second while there are calls (poller.py). If no leader is known, it probes all seeds and known members at
the same time (leader_search.py).

The client's binding checks every answer to a request for the leader, and a server of another cluster counts as
unreachable. For calls of Client.channel, the server is checked only when the gateway looks for the leader.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count

from geraft.client.binding import Binding, CheckedServers, FirstCluster
from geraft.client.checked_requests import CheckedRequests
from geraft.client.cluster_view import ClusterView, Seeds
from geraft.client.leader_search import LeaderSearch
from geraft.client.poller import Poller, patience_until
from geraft.client.server_connections import ServerConnection, ServerConnections
from geraft.client.single_requests import RequestSender
from geraft.errors import (
    GeraftError,
    NodeFull,
    NoLeader,
    NothingHappened,
    Unreachable,
)
from geraft.security.tls import Tls
from geraft.threads.native import monotonic
from geraft.transport.protocol.dialer import Dialer

DETOUR_SECONDS = 3.0
"""Time for which the leader must be unreachable from this client before its calls go through another member. It is
longer than an election takes."""


class Gateway:
    """Chooses servers. Safe in any thread and greenlet.

    The gateway has no lock. Each of its parts protects its own state, and callers use the parts directly.

    seeds: the addresses of some servers, or a function that returns them. The function is called each time all servers
        are asked for the leader.
    group: the group to use on the servers. A server without this group counts as unreachable.
    binding: the object that decides which servers belong to the client's cluster.
    """

    def __init__(
        self,
        seeds: tuple[str, ...] | Callable[[], Seeds],
        message_bytes_max: int,
        group: str = "",
        tls: Tls | None = None,
        binding: Binding | None = None,
    ) -> None:
        self.view = ClusterView(seeds)
        self.checked = CheckedServers(binding or FirstCluster())
        self.dialer = Dialer(message_bytes_max, keepalive_ms=1000, tls=tls)
        self.dialer.takes_turns = True
        self.connections = ServerConnections(self.dialer, group, self.checked)
        sender = RequestSender(self.connections, self.checked)
        self.search = LeaderSearch(self.view, self.checked, self.connections, sender)
        self.poller = Poller(self.view, self.connections, sender, self.search)
        self.requests = CheckedRequests(self.checked, self.connections, sender, self.search)
        self.connection = self.connections.to
        """Return the connection to the server at an address."""
        self.who_leads = sender.who_leads
        """Ask the server at an address for the leader and the members."""
        self._turn = count()

    def close(self) -> None:
        """Close all connections, which also ends waiting calls and the polls. Repeated calls have no effect."""
        self.view.close()
        self.connections.close()

    def route(self, deadline: float) -> tuple[ServerConnection, bool]:
        """Return the connection to use for a call, and whether its server is the leader. If it is not, it will
        forward the call.

        If no leader is known, asks all servers, which blocks until the deadline at most. Raises NoLeader, the errors of
        LeaderProbe.no_answer_error, and NodeFull if every reachable server has reached its limit of clients.
        """
        view = self.view
        leader = view.leader
        if leader:
            connection = None if view.full_until else self.connections.by_address.get(leader)
            return (connection, True) if connection is not None else self._route_around_full(leader)
        probe = self.search.probe(deadline)
        leader = view.leader
        if leader:
            return self._route_around_full(leader)
        now = monotonic()
        for address, answer in list(probe.answers.items()):
            since = view.unreachable_since.get(answer.leader_address)
            is_leader_cut_off = since is not None and now - since > DETOUR_SECONDS
            if is_leader_cut_off and address != answer.leader_address:
                return self.connection(address), False
        if not probe.answers:
            raise probe.no_answer_error()
        raise NoLeader(f"no leader: {probe.describe()}")

    def _route_around_full(self, leader: str) -> tuple[ServerConnection, bool]:
        """Return the connection to the leader and True. While the leader has reached its limit of clients, return
        the connection to another member, which forwards the call, and False."""
        if not self.view.is_full(leader):
            return self.connection(leader), True
        others = [address for address in self.view.servers if address != leader and not self.view.is_full(address)]
        sound = [address for address in others if address not in self.view.unreachable_since]
        if not sound:
            raise NodeFull(
                f"{leader}, the leader, has reached its limit of clients, and no other member can forward the call"
            )
        return self.connection(sound[next(self._turn) % len(sound)]), False

    def find_leader(self, deadline: float | None, *, surely: bool = False) -> str:
        """Return the address of the leader, for requests that only the leader can process. Asks all servers if
        necessary.

        surely: if True, verify that the leader is alive.

        Blocks for one or two seconds at most, plus the time of TLS handshakes. Raises NoLeader, Unreachable, and the
        errors of LeaderProbe.no_answer_error.
        """
        question_seconds = self.search.question_seconds
        until = monotonic() + 2 * question_seconds if deadline is None else deadline
        if not self.poller.is_running:
            self.view.note_not_leader(self.view.leader, "")  # without a poller, the known leader may be outdated
        self.poller.note_call()
        leader = self.view.leader
        if not leader:
            probe = self.search.probe(until)
            leader = self.view.leader
            if not leader:
                raise NoLeader(f"no leader: {probe.describe()}") if probe.answers else probe.no_answer_error()
        if surely:
            try:
                self.who_leads(leader, min(until, monotonic() + question_seconds))
            except NothingHappened:
                self.view.note_unreachable(leader)
                raise
        return leader

    def any_server(self, deadline: float) -> ServerConnection:
        """Return a server that answers: the leader, if one is known."""
        if self.view.leader:
            return self.connection(self.view.leader)
        probe = self.search.find_any(deadline)
        for address in probe.answers:
            return self.connection(self.view.leader or address)
        raise probe.no_answer_error()

    def answering_leader(self, deadline: float) -> str:
        """Return the address of the presumed leader, for a unary request that can't be repeated elsewhere; "" if
        there is none.

        If the leader was not checked recently, it is checked first, with only a part of the time until the deadline. If
        it does not answer in that time, all servers are asked for the leader. If none of them answers, the former
        leader is returned anyway.
        """
        leader = self.view.leader
        if not leader:
            return ""
        try:
            self.requests.check_server(leader, patience_until(deadline))
        except Unreachable:
            self.view.note_unreachable(leader)
            return self.view.leader if self.search.probe(deadline).answers else leader
        except GeraftError:
            pass  # the request gets the same error
        return leader

    def spread(self, deadline: float) -> ServerConnection:
        """Return the next member in rotation, skipping unreachable and stuck ones. Raises the errors of
        LeaderProbe.no_answer_error."""
        if not self.view.members:
            probe = self.search.probe(deadline)
            if not probe.answers:
                raise probe.no_answer_error()
        members = self.view.members or self.view.servers
        with_room = [address for address in members if not self.view.is_full(address)] or members
        sound = [address for address in with_room if address not in self.view.unreachable_since] or with_room
        sound = [address for address in sound if not self.view.is_stuck(address)] or sound
        return self.connection(sound[next(self._turn) % len(sound)])
