"""LeaderSearch: asks all seeds and known members for the leader at the same time.

Such a round of requests is a probe. A server of another cluster counts as unreachable. The result of a probe also
decides whether the client switches to a restored or recovered copy of its cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from geraft.client.binding import CheckedServers, OtherIncarnation, OwnAddressTaken
from geraft.client.cluster_view import ClusterView
from geraft.client.retry import RETRY_SECONDS
from geraft.client.server_connections import ServerConnections
from geraft.client.single_requests import RequestSender
from geraft.common.time_limits import time_limits
from geraft.errors import (
    AccessDenied,
    GeraftError,
    NodeFull,
    ReentrantCall,
    UnknownGroup,
    Unreachable,
    WrongCluster,
)
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic, native_lock
from geraft.threads.reentry import sections
from geraft.threads.runner import Runner
from geraft.threads.waiters import Waiter, finish, sleep
from geraft.transport.protocol.dialer import TURN_SECONDS
from geraft.transport.protocol.resolver import lookup_failure
from geraft.transport.protocol.wire import shows_leader

FIRST_PROBE_SECONDS = 0.1
"""Time for which a new client waits for all seeds although one has named a leader. Another seed may answer with a later
generation of the cluster."""
LOST_PROBES = 3
"""Multiple of a probe's time limit after which an unfinished probe or request for the leader counts as lost. A
request gets lost if a signal handler interrupts the sending thread."""


class LeaderProbe:
    """One request for the leader to many servers at the same time, shared by all callers that need it."""

    def __init__(self, asked: Sequence[str], silent: Iterable[str], *, is_first: bool = False) -> None:
        """Create the record of a probe.

        asked: the addresses of the servers that are asked.
        silent: the addresses of servers that have not answered recently. The probe waits for their answers only if no
            other server is asked.
        is_first: whether the client is new, and has never found a leader.
        """
        self.asked = asked
        self.is_first = is_first
        self.began_at = monotonic()
        self._awaited = (set(asked) - set(silent)) or set(asked)
        self.answers: dict[str, pb.ClusterInfoRep] = {}
        self.errors: dict[str, GeraftError] = {}
        self.waiters: list[Waiter] | None = []
        self.sender: Runner | None = Runner()
        """The caller that sends the requests; None once all are sent."""

    @property
    def can_be_joined(self) -> bool:
        """Whether a further caller may wait for this probe, instead of starting another one."""
        is_lost = monotonic() - self.began_at >= LOST_PROBES * time_limits.client_probe_seconds
        return self.waiters is not None and not is_lost

    @property
    def complete(self) -> bool:
        """Whether all awaited servers have answered or failed.

        Servers that have not answered recently are normally not awaited. They are awaited if all answers so far came
        from other clusters.
        """
        awaited = self.asked if self._met_other_cluster and not self.answers else self._awaited
        return all(address in self.answers or address in self.errors for address in awaited)

    @property
    def _met_other_cluster(self) -> bool:
        return any(isinstance(error, WrongCluster) for error in list(self.errors.values()))

    @property
    def may_get_answer(self) -> bool:
        """Whether no server has answered, but some have neither refused the connection nor rejected the client."""
        errors = map(self.errors.get, self.asked)
        return not self.answers and any(
            one is None or (isinstance(one, Unreachable) and one.has_timed_out) for one in errors
        )

    def describe(self) -> str:
        """Return a human-readable description of the result."""
        count = len(self.answers)
        answering = f"{count} of {len(self.asked)} servers {'answers' if count == 1 else 'answer'}"
        silent = [address for address in self.asked if address not in self.answers]
        reasons = "; ".join(map(self._reason_of, silent[:3]))
        return f"{answering} ({reasons})" if reasons else answering

    def _reason_of(self, address: str) -> str:
        return str(self.errors.get(address) or f"{address}: {lookup_failure(address) or 'no answer yet'}")

    def no_answer_error(self) -> GeraftError:
        """Return the error for a probe without answers.

        The error is UnknownGroup if no server has the client's group, AccessDenied if all servers reject the client,
        and WrongCluster if any server belongs to another cluster. Otherwise it is Unreachable.
        """
        for kind in (UnknownGroup, AccessDenied):
            if all(isinstance(self.errors.get(address), kind) for address in self.asked):
                return kind("; ".join(list(dict.fromkeys(map(str, self.errors.values())))[:3]))
        if self._met_other_cluster:
            errors = sorted(self.errors.values(), key=lambda error: not isinstance(error, WrongCluster))
            wrong = WrongCluster(f"no server of the right cluster answers: {'; '.join(map(str, errors[:3]))}")
            are_all_wrong = all(isinstance(self.errors.get(address), WrongCluster) for address in self.asked)
            wrong.is_final = are_all_wrong and any(isinstance(error, OwnAddressTaken) for error in errors)
            return wrong
        unreachable = Unreachable(f"no server answers: {self.describe()}")
        unreachable.is_of_all_servers = True
        return unreachable


class PendingLeaderRequest:
    """A request for the leader that one server has not answered yet.

    probe: the newest probe that needs the answer.
    """

    def __init__(self, probe: LeaderProbe) -> None:
        self.probe = probe
        self.began_at = monotonic()


class LeaderSearch:
    """Runs the probes of one client, and stores their answers in its view. Safe in any thread and greenlet.

    The lock protects the probes and the open requests. The locks of the view and of the checked servers may be taken
    while it is held.
    """

    def __init__(
        self, view: ClusterView, checked: CheckedServers, connections: ServerConnections, sender: RequestSender
    ) -> None:
        self._view = view
        self._checked = checked
        self._connections = connections
        self._sender = sender
        self._lock = native_lock()
        self._probe: LeaderProbe | None = None
        self._open_questions: dict[str, PendingLeaderRequest] = {}

    @property
    def question_seconds(self) -> float:
        """The time that one request for the leader may take, including a TLS handshake."""
        return time_limits.client_probe_seconds + self._connections.dialer.handshake_seconds

    def may_be_answered(self, sent_at: float) -> bool:
        """Return whether a request for the leader that was sent at this time may still be answered."""
        dialer = self._connections.dialer
        tls_seconds = TURN_SECONDS + dialer.handshake_seconds if dialer.encrypts else 0.0
        return bool(monotonic() - sent_at < LOST_PROBES * time_limits.client_probe_seconds + tls_seconds)

    def is_asking(self, address: str) -> bool:
        """Return whether a probe has sent a request to the server that may still be answered."""
        question = self._open_questions.get(address)
        return question is not None and self.may_be_answered(question.began_at)

    def probe(self, deadline: float) -> LeaderProbe:
        """Ask all servers for the leader at the same time. Concurrent callers share one probe.

        The probe ends when a server names a reachable leader, when all servers have answered, or after a second. If no
        server has answered by then, further probes follow while TLS handshakes may be under way.
        """
        until = min(deadline, monotonic() + self.question_seconds)
        while True:
            probe = self._probe_once(deadline)
            may_be_in_handshake = self._connections.dialer.encrypts and monotonic() < until
            if probe.answers or probe.complete or not may_be_in_handshake:
                return probe

    def find_any(self, deadline: float) -> LeaderProbe:
        """Probe like `probe`, but wait until the deadline for servers that may only be slow."""
        probe = self.probe(deadline)
        while probe.may_get_answer and monotonic() + RETRY_SECONDS < deadline:
            self._view.note_retry(probe.no_answer_error())
            sleep(RETRY_SECONDS)
            later = self.probe(deadline)
            if later.answers or later.complete:  # otherwise the earlier probe has the better reasons
                probe = later
        return probe

    def _probe_once(self, deadline: float) -> LeaderProbe:
        self._connections.check()
        view = self._view
        view.refresh_seeds()
        waiter = Waiter()
        mine: LeaderProbe | None = None
        try:
            with sections.exclusive, self._lock:
                probe = self._probe
                if probe is None or not probe.can_be_joined:
                    is_first = self._checked.takes_first_cluster and not view.has_found_leader
                    mine = LeaderProbe(view.servers, list(view.unreachable_since), is_first=is_first)
                    probe = self._probe = mine
                elif (sender := probe.sender) is not None and sender.is_interrupted:
                    raise ReentrantCall()
                assert probe.waiters is not None
                probe.waiters.append(waiter)
            if mine is not None:
                for address in mine.asked:
                    self._connections.mode.enter(self._ask_for_leader, mine, address, name="geraft probe")
                mine.sender = None
        except BaseException:  # raised by a signal handler: without all requests, the probe would never end
            if mine is not None:
                self._open_questions.clear()
                self._end_probe(mine)
            raise
        if probe.is_first:
            waiter.wait(min(FIRST_PROBE_SECONDS, max(deadline - monotonic(), 0)))
            if view.leader:
                self._end_probe(probe)
        if not waiter.done:
            waiter.wait(min(time_limits.client_probe_seconds + 0.5, max(deadline - monotonic(), 0)))
        if monotonic() - probe.began_at >= time_limits.client_probe_seconds + 0.5:
            self._end_probe(probe)  # a slow handshake must not keep the next probe from asking the other servers again
        return probe

    def _end_probe(self, probe: LeaderProbe) -> None:
        with sections.exclusive, self._lock:
            waiters = probe.waiters
            probe.waiters = None
            if self._probe is probe:
                self._probe = None
        if waiters:
            finish(waiters, [None] * len(waiters))

    def _ask_for_leader(self, probe: LeaderProbe, address: str) -> None:
        """Ask the server for the leader, unless the request of an earlier probe is open and can serve this probe too.

        Open requests are reused because callers may start many probes a second. With TLS, a new connection for each
        probe would fill the server's queue of handshakes, and all requests would time out there.
        """
        with sections.exclusive, self._lock:
            earlier = self._open_questions.get(address)
            if earlier is not None and self.may_be_answered(earlier.began_at):
                earlier.probe = max(earlier.probe, probe, key=lambda one: one.began_at)
                return
            question = self._open_questions[address] = PendingLeaderRequest(probe)

        def answered(answer: Any, error: GeraftError | None) -> None:
            with sections.exclusive, self._lock:
                probe = question.probe
                if self._open_questions.get(address) is question:
                    self._open_questions.pop(address, None)
                if error is None:
                    probe.answers[address] = answer
                    self._view.learn(address, answer)
                else:
                    probe.errors[address] = error
                    if not isinstance(error, NodeFull):
                        self._view.note_failed_probe(address)
                    self._follow_restored(probe)
                has_found_leader = bool(probe.answers and self._view.leader)
                is_early = probe.is_first and monotonic() - probe.began_at < FIRST_PROBE_SECONDS
                has_ended = (has_found_leader and not is_early) or probe.complete
            if has_ended:
                self._end_probe(probe)

        self._sender.ask_who_leads(address, time_limits.client_probe_seconds, answered)

    def _follow_restored(self, probe: LeaderProbe) -> None:
        """Switch to a restored or recovered copy of the cluster, if the probe found no server of the cluster itself.
        A new client switches to a later generation even if it did.

        The caller holds the lock. The copy must have a leader, because a lone member of an earlier incarnation may
        answer while the client's own cluster restarts.
        """
        is_gone = len(probe.errors) == len(probe.asked)
        copies = {
            at: error.answer
            for at, error in probe.errors.items()
            if isinstance(error, OtherIncarnation) and (is_gone or (probe.is_first and error.is_later))
        }
        chosen = max(filter(shows_leader, copies.values()), key=lambda answer: answer.generation, default=None)
        if chosen is None:
            return
        self._checked.follow(chosen)
        self._view.reset_terms()
        name = chosen.cluster_id, chosen.generation
        for address in {*probe.answers, *copies}:
            probe.errors[address] = WrongCluster(f"{address} belongs to another generation than this client uses now")
        probe.answers = {at: answer for at, answer in copies.items() if (answer.cluster_id, answer.generation) == name}
        for address, answer in probe.answers.items():
            del probe.errors[address]
            self._view.learn(address, answer)
