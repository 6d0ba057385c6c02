"""ClusterView: a client's record of the members, the leader, and the servers that are unreachable, full or stuck.

Seeds are never dropped, and a list of members is never replaced by an empty one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from geraft.calls.outage_log import OutageLog
from geraft.errors import ConfigError, NoLeader, Unreachable
from geraft.names import checked_addresses, is_address
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic, native_lock
from geraft.threads.reentry import sections
from geraft.transport.protocol.name_keeper import NameKeeper

FULL_SECONDS = 3.0
"""Time for which a server is avoided after it has reached its limit of clients. Meanwhile the calls go to other
members, which forward them."""
STUCK_SECONDS = 10.0
"""Time for which reads avoid a member after a read has waited behind its stalled applying."""

Seeds = str | Iterable[str]
"""Addresses "host:port", in a list or in one string with commas."""


def parse_seeds(seeds: Seeds) -> tuple[str, ...]:
    """Return the distinct addresses from "host:port,host:port" or a list. Raises ConfigError."""
    found = checked_addresses(seeds, "a seed")
    if not found:
        raise ConfigError("no seeds: give the address of at least one server of the cluster, host:port")
    return found


class ClusterView:
    """The state of the cluster, as the answers and errors of its servers report it. Safe in any thread and greenlet.

    Only the methods of this class change its fields. Other classes read the public fields without a lock, as each call
    of the client needs them.

    seeds: the addresses of some servers, or a function that returns them.
    """

    def __init__(self, seeds: tuple[str, ...] | Callable[[], Seeds]) -> None:
        self._find_seeds = seeds if callable(seeds) else None
        self._seeds = parse_seeds(seeds()) if callable(seeds) else seeds
        self._lock = native_lock()
        self.members: tuple[str, ...] = ()
        self._members_term = 0
        self.leader = ""
        """The address of the presumed leader; "" if there is none."""
        self._leader_term = 0
        self.has_found_leader = False
        """Whether any answer to a request for the leader has named a reachable leader so far."""
        self.unreachable_since: dict[str, float] = {}
        self.full_until: dict[str, float] = {}
        """For each server that has reached its limit of clients, the time until which it is avoided."""
        self._stuck_until: dict[str, float] = {}
        self.outage_log = OutageLog("client")
        self._names = NameKeeper(logs_unknown=False)
        self._names.keep(self._seeds)

    def close(self) -> None:
        """Stop resolving the host names of the servers."""
        self._names.close()

    @property
    def servers(self) -> tuple[str, ...]:
        """All known addresses: the seeds, then the other members."""
        return tuple(dict.fromkeys((*self._seeds, *self.members)))

    def is_full(self, address: str) -> bool:
        until = self.full_until.get(address) if self.full_until else None
        return until is not None and monotonic() < until

    def is_stuck(self, address: str) -> bool:
        return address in self._stuck_until and monotonic() < self._stuck_until[address]

    def refresh_seeds(self) -> None:
        """Call the function that returns the seeds, if there is one. Raises ConfigError, and that function's errors."""
        if self._find_seeds is not None:
            self._seeds = parse_seeds(self._find_seeds())

    def learn(self, address: str, answer: pb.ClusterInfoRep) -> None:
        """Store the leader and the members from a server's answer to a request for the leader."""
        members = _member_addresses(answer.configuration)
        leader = answer.leader_address if is_address(answer.leader_address) else ""
        with sections.exclusive, self._lock:
            self.unreachable_since.pop(address, None)
            if members and answer.term >= self._members_term:  # a removed server may have an outdated list
                self.members = members
                self._members_term = answer.term
                self._names.keep(self.servers)
            if answer.term < self._leader_term:
                return
            if not leader and self.leader == address:
                self.leader = ""  # the server has stepped down, and reports no other leader
            if leader and leader not in self.unreachable_since:
                if leader != self.leader:
                    self.outage_log.outage = None
                self.leader = leader
                self._leader_term = answer.term
                self.has_found_leader = True

    def reset_terms(self) -> None:
        """Discard the leader and the terms, as a restored or recovered copy of the cluster has its own terms."""
        with sections.exclusive, self._lock:
            self.leader = ""
            self._leader_term = 0
            self._members_term = 0

    def note_not_leader(self, address: str, hint: str) -> None:
        """Record that the server is not the leader.

        hint: the leader's address as that server reports it; "" if it reports none.
        """
        with sections.exclusive, self._lock:
            if self.leader in ("", address):
                self.leader = hint if hint != address else ""
                self._leader_term = 0

    def note_reached(self, address: str) -> None:
        """Record that the server has answered a call."""
        if self.unreachable_since:
            self.unreachable_since.pop(address, None)

    def note_unreachable(self, address: str) -> None:
        """Record that the connection to the server failed. If it was the presumed leader, there is none now."""
        with sections.exclusive, self._lock:
            self.unreachable_since.setdefault(address, monotonic())
            if self.leader == address:
                self.leader = ""
                self._leader_term = 0

    def note_failed_probe(self, address: str) -> None:
        """Record that the server is unreachable for a probe. Unlike `note_unreachable`, keep the presumed leader."""
        with sections.exclusive, self._lock:
            self.unreachable_since.setdefault(address, monotonic())

    def note_retry(self, error: BaseException) -> None:
        """Record that a call waits on after this error. Only an error that shows the lack of a leader counts."""
        if isinstance(error, NoLeader) or (isinstance(error, Unreachable) and error.is_of_all_servers):
            self.outage_log.note_wait(error.__str__)

    def note_full(self, address: str) -> None:
        """Record that the server has reached its limit of clients."""
        self.full_until[address] = monotonic() + FULL_SECONDS

    def note_stuck(self, address: str) -> None:
        """Record that a read has waited behind the stalled applying of the server."""
        self._stuck_until[address] = monotonic() + STUCK_SECONDS


def _member_addresses(configuration: pb.Configuration) -> tuple[str, ...]:
    """Return the distinct addresses of the members that a client can connect to."""
    members = (*configuration.voters, *configuration.learners, *configuration.outgoing)
    addresses = dict.fromkeys(member.address for member in members)
    return tuple(address for address in addresses if is_address(address) and not address.endswith(":0"))
