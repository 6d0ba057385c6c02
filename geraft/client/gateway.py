"""Gateway: finds the leader of a cluster, and keeps the connections to its servers.

All calls of the process to a server share one stream, and so do the requests for the leader. The gateway finds the
leader in three ways. It follows the hints in NotLeader errors. It polls the leader every second while there are calls.
If no leader is known, it probes all seeds and known members at the same time. Seeds are never dropped, and a list of
members is never replaced by an empty one.

The client's binding checks every answer to a request for the leader, and a server of another cluster counts as
unreachable. A stream asks for the leader over its own connection before it sends calls, so that its server is checked.
A unary request carries the store name of the checked server, so that any other server rejects the request.

A leader that does not answer a poll within POLL_PATIENCE_SECONDS counts as unreachable. Status and admin requests go to
another server after that time, or after half of their timeout. A TLS handshake has its own time limit. The number of
concurrent handshakes with each server is limited, with one limit for requests for the leader and one for calls (see
transport/protocol/dialer.py). For calls of Client.channel, the server is checked only when the gateway looks for the
leader.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Any, NamedTuple, TypeVar

from geraft.calls.requests import ANSWER_GRACE_SECONDS, Call
from geraft.client.binding import Binding, FirstCluster, OtherIncarnation, OwnAddressTaken
from geraft.common.forks import reload_grpc_after_fork
from geraft.common.logs import Logger
from geraft.errors import (
    AccessDenied,
    ConfigError,
    GeraftError,
    NodeForked,
    NodeFull,
    NodeStopped,
    NoLeader,
    NothingHappened,
    OutcomeUnknown,
    UnknownGroup,
    Unreachable,
    WrongCluster,
)
from geraft.names import checked_addresses, is_address
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread, acquire_client_hub, release_hub
from geraft.threads.native import fork_generation, interpreter_is_ending, monotonic, native_lock
from geraft.threads.waiters import Waiter, fail, finish, sleep
from geraft.transport.clients.call_client import CallStream, CheckServer, GrpcCallStream
from geraft.transport.clients.call_client_frames import (
    RECEIVING_SECONDS,
    FramedCallStream,
    FramesUnsupported,
    OnClusterInfo,
    ask_who_leads,
)
from geraft.transport.clients.seeds import shows_leader
from geraft.transport.protocol import wire
from geraft.transport.protocol.dialer import TURN_SECONDS, Dialer
from geraft.transport.protocol.groups import group_metadata
from geraft.transport.protocol.grpc_mode import GrpcMode, mode_for
from geraft.transport.protocol.rpcs import store_metadata, store_name
from geraft.transport.protocol.unary_call import UnaryCall, error_for_caller

log = Logger(__name__)

T = TypeVar("T")

PROBE_SECONDS = 1.0
"""Time that a probe, which asks all servers for the leader, waits for answers. Neither this limit nor those below
include the TLS handshake."""
FIRST_PROBE_SECONDS = 0.1
"""Time for which a new client waits for all seeds although one has named a leader. Another seed may answer with a later
generation of the cluster."""
LOST_SECONDS = 3 * PROBE_SECONDS
"""Time after which an unfinished probe or request for the leader counts as lost. A request gets lost if a signal
handler interrupts the sending thread."""
DETOUR_SECONDS = 3.0
"""Time for which the leader must be unreachable from this client before its calls go through another member. It is
longer than an election takes."""
FULL_SECONDS = 3.0
"""Time for which a server is avoided after it has reached its limit of clients. Meanwhile the calls go to other
members, which forward them."""
POLL_SECONDS = 1.0
"""Interval at which the leader is polled for the cluster information, while there are calls."""
POLL_PATIENCE_SECONDS = 2.0
"""Time limit for the answer to a poll. A server that takes longer counts as unreachable."""
POLL_IDLE_SECONDS = 5.0
"""Time without a call after which polling stops."""
GRPC_SECONDS = 60.0
"""How long gRPC is used for a server that does not support frames. Then frames are tried again, as the server may have
been upgraded."""
RECONNECT_SECONDS = 0.1
"""Pause before the next attempt to reach a server that accepts connections but does not respond."""
POLL_LOST_MAX = 3
"""How many unreachable servers are asked at each poll."""
CHECKED_SECONDS = 2 * POLL_SECONDS
"""Time for which unary requests rely on the last check that a server belongs to the client's cluster.

Only servers of releases before 0.3.0 need this limit, because they ignore the store name that each request carries.
"""


Metadata = tuple[tuple[str, str | bytes], ...]
Seeds = str | Iterable[str]
"""Addresses "host:port", in a list or in one string with commas."""


def parse_seeds(seeds: Seeds) -> tuple[str, ...]:
    """Return the distinct addresses from "host:port,host:port" or a list. Raises ConfigError."""
    found = checked_addresses(seeds, "a seed")
    if not found:
        raise ConfigError("no seeds: give the address of at least one server of the cluster, host:port")
    return found


def patience_until(deadline: float) -> float:
    """Return an earlier deadline for the first server's answer, so that time remains to ask other servers before
    `deadline`."""
    now: float = monotonic()
    return now + min((deadline - now) / 2, POLL_PATIENCE_SECONDS)


class ServerConnection:
    """The connections to one server.

    There is one stream for calls that the server must answer itself, and one for calls that it may forward. The streams
    use geraft's own frames. gRPC is used for servers that do not support frames, and for requests of admins and tools.

    hub: the hub that runs the connections.
    group: the group on the server that all calls are for.
    check_server: a function that checks the server's cluster information before any call is sent; see CallStream.
    """

    def __init__(
        self, mode: GrpcMode, hub: HubThread, address: str, dialer: Dialer, group: str, check_server: CheckServer
    ) -> None:
        self.address = address
        self._check_server = check_server
        self._hub = hub
        self._dialer = dialer
        self._group = group
        self.channel = dialer.channel(address)
        self.patient_channel = dialer.patient_channel(address)
        self._mode = mode
        self._lock = native_lock()
        self._streams: dict[bool, CallStream] = {}
        self._grpc_until = 0.0
        self._asked_over_grpc_until = 0.0
        self._ended_without_a_word = False
        self._closed = False

    def submit(self, calls: list[Call], *, forwarded: bool, flushes: bool = False) -> None:
        """Send the calls. Never blocks.

        forwarded: if True, mark the calls as already forwarded. A server that is not the leader then answers NotLeader
        instead of forwarding them.
        flushes: if True, do not wait for the next turn of the caller's hub, which a long computation would delay.
        """
        stream = self._streams.get(forwarded)
        if stream is None or stream.broken or self._closed:
            with self._lock:
                if self._closed:
                    raise NodeStopped("the client was closed")
                stream = self._streams.get(forwarded)
                if stream is None or stream.broken:
                    stream = self._streams[forwarded] = self._open(forwarded)
        stream.submit(calls)
        if flushes:
            stream.flush()

    def _open(self, forwarded: bool) -> CallStream:
        options: dict[str, Any] = {
            "forwarded": forwarded,
            "timeout_margin_seconds": ANSWER_GRACE_SECONDS,
            "group": self._group,
            "check_server": self._check_server,
        }
        if monotonic() < self._grpc_until:
            return GrpcCallStream(self.patient_channel, self._mode, self.address, **options)
        returned = partial(self._returned, forwarded)
        return FramedCallStream(
            self._hub, self._dialer, self.address, self.address, gathers=True, returned=returned, **options
        )

    def _returned(self, forwarded: bool, calls: list[Call], error: GeraftError) -> None:
        """Handle calls that were not sent: use gRPC if the server does not support frames, else fail them."""
        if not isinstance(error, FramesUnsupported):
            fail(calls, error)
            return
        self._grpc_until = monotonic() + GRPC_SECONDS
        for call in calls:
            try:
                self.submit([call], forwarded=forwarded)
            except NodeStopped as closed:
                fail([call], closed)

    def wait_for_large_answer(self, call: Call, until: float) -> bool:
        """Wait beyond the call's deadline while a large message is being transferred. Returns whether the call was
        answered."""
        while monotonic() < until and any(stream.is_narrow for stream in list(self._streams.values())):
            call.deadline = min(until, monotonic() + RECEIVING_SECONDS)
            if call.wait(call.deadline - monotonic()):
                return True
        return False

    def ask_who_leads(self, timeout_seconds: float, answered: OnClusterInfo) -> bool:
        """Ask the server for the leader over frames, and call `answered` once. Never blocks.

        Returns False, and does nothing, if the server does not support frames. Raises the errors of HubThread.post.
        """
        if monotonic() < max(self._grpc_until, self._asked_over_grpc_until):
            return False

        def on_cluster_info(answer: pb.ClusterInfoRep | None, error: GeraftError | None) -> None:
            if isinstance(error, FramesUnsupported):  # earlier releases may support frames for calls only
                if error.sure or self._ended_without_a_word:
                    self._asked_over_grpc_until = monotonic() + GRPC_SECONDS
                self._ended_without_a_word = not error.sure
            elif error is None:
                self._ended_without_a_word = False
            answered(answer, error)

        with self._lock:
            streams = list(self._streams.values())
        if not any(
            isinstance(stream, FramedCallStream) and stream.ask_who_leads(timeout_seconds, on_cluster_info)
            for stream in streams
        ):
            ask_who_leads(self._hub, self._dialer, self.address, self._group, timeout_seconds, on_cluster_info)
        return True

    def close(self) -> None:
        """Close the connections. Call it where gRPC may be used."""
        with self._lock:
            self._closed = True
        self.close_streams()
        self.channel.close()
        self.patient_channel.close()

    def close_streams(self) -> None:
        """Close the streams of calls. Safe in any thread."""
        for stream in list(self._streams.values()):
            stream.close()

    @property
    def is_connecting(self) -> bool:
        """Whether a stream in frames is being opened. Opening has its own time limits."""
        streams = list(self._streams.values())
        return any(isinstance(one, FramedCallStream) and not (one.is_up or one.broken) for one in streams)

    @property
    def waits_over_grpc(self) -> bool:
        """Return whether any call is waiting for its answer on a gRPC stream. Such a stream does not detect an
        unresponsive server."""
        return any(isinstance(stream, GrpcCallStream) and stream.unanswered for stream in list(self._streams.values()))

    def is_silent(self) -> None:
        """Handle a server that did not answer a poll: end its gRPC streams, which can't detect an unresponsive
        server themselves. Safe in any thread."""
        for stream in list(self._streams.values()):
            if isinstance(stream, GrpcCallStream):
                stream.give_up()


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

    def describe(self) -> str:
        """Return a human-readable description of the result."""
        count = len(self.answers)
        answering = f"{count} of {len(self.asked)} servers {'answers' if count == 1 else 'answer'}"
        silent = [address for address in self.asked if address not in self.answers]
        reasons = "; ".join(str(self.errors.get(address, f"{address}: no answer yet")) for address in silent[:3])
        return f"{answering} ({reasons})" if reasons else answering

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


class OpenQuestion:
    """A request for the leader that one server has not answered yet.

    probe: the newest probe that needs the answer.
    """

    def __init__(self, probe: LeaderProbe) -> None:
        self.probe = probe
        self.began_at = monotonic()


class CheckedServer(NamedTuple):
    """A record that a server was found to belong to the client's cluster.

    at: the time of the check.
    metadata: the gRPC metadata for unary requests, which restricts them to the store of that server.
    """

    at: float
    metadata: Metadata


class Gateway:
    """Finds the leader, and keeps the connections. Safe in any thread and greenlet.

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
        self._binding = binding or FirstCluster()
        self._checked: dict[str, CheckedServer] = {}
        self._find_seeds = seeds if callable(seeds) else None
        self._seeds = parse_seeds(seeds()) if callable(seeds) else seeds
        self._group = group
        self.metadata = group_metadata(group)
        self.dialer = Dialer(message_bytes_max, keepalive_ms=1000, tls=tls)
        self.dialer.takes_turns = True
        self._generation = fork_generation()
        reload_grpc_after_fork()
        self._hub = acquire_client_hub()
        self._mode = mode_for(self._hub)
        self._lock = native_lock()
        self._connections: dict[str, ServerConnection] = {}
        self._members: tuple[str, ...] = ()
        self._members_term = 0
        self._leader = ""
        self._leader_term = 0
        self._is_new = self.takes_first_cluster  # until it has found a leader
        self._unreachable_since: dict[str, float] = {}
        self._full_until: dict[str, float] = {}
        self._probe: LeaderProbe | None = None
        self._open_questions: dict[str, OpenQuestion] = {}
        self._polled_at: dict[str, float] = {}  # of each poll that has no answer yet
        self._used_at = 0.0
        self._poller: object | None = None  # identifies the active poller
        self._turn = count()
        self._closed = False

    @property
    def servers(self) -> tuple[str, ...]:
        """All known addresses: the seeds, then the other members."""
        return tuple(dict.fromkeys((*self._seeds, *self._members)))

    @property
    def mode(self) -> GrpcMode:
        """How gRPC runs in this process."""
        return self._mode

    @property
    def closed(self) -> bool:
        return self._closed

    @property
    def takes_first_cluster(self) -> bool:
        """Return whether the gateway accepts the first cluster that it reaches. If not, it accepts only the cluster
        of a given store."""
        return isinstance(self._binding, FirstCluster)

    @property
    def leader(self) -> str:
        """The address of the presumed leader; "" if there is none."""
        return self._leader

    def connection(self, address: str) -> ServerConnection:
        """Return the connection to a server, created at first use."""
        self.check()
        connection = self._connections.get(address)
        if connection is None:
            with self._lock:
                connection = self._connections.get(address)
                if connection is None:
                    check_server = partial(self._check_server, address)
                    made = ServerConnection(self._mode, self._hub, address, self.dialer, self._group, check_server)
                    connection = self._connections[address] = made
        return connection

    @property
    def forked(self) -> bool:
        """Whether this process is a forked child of the process that created the gateway.

        In such a child the gateway's locks may be held forever.
        """
        return self._generation != fork_generation()

    def check(self) -> None:
        if self._generation != fork_generation():
            raise NodeForked("this client was made before a fork and does not work in the child: make one in the child")
        if self._closed:
            raise NodeStopped("the client was closed")
        if self._hub.patched and interpreter_is_ending():
            raise NodeStopped("gRPC does not work while a patched process shuts down: make this call earlier")

    def _is_open(self, began_at: float) -> bool:
        """Return whether a request that was sent at this time may still be answered."""
        tls_seconds = TURN_SECONDS + self.dialer.handshake_seconds if self.dialer.encrypts else 0.0
        return bool(monotonic() - began_at < LOST_SECONDS + tls_seconds)

    # The client's cluster

    def _check_server(self, address: str, answer: pb.ClusterInfoRep) -> None:
        """Raise WrongCluster unless the server that gave this answer belongs to the client's cluster."""
        store = store_metadata(store_name(answer.cluster_id, answer.store_id))
        with self._lock:
            self._checked.pop(address, None)
            self._binding.check(address, answer)
            self._checked[address] = CheckedServer(monotonic(), store)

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
        self._binding.follow(chosen)
        self._checked.clear()
        self._leader, self._leader_term, self._members_term = "", 0, 0  # the copy has terms of its own
        name = chosen.cluster_id, chosen.generation
        for address in {*probe.answers, *copies}:
            probe.errors[address] = WrongCluster(f"{address} belongs to another generation than this client uses now")
        probe.answers = {at: answer for at, answer in copies.items() if (answer.cluster_id, answer.generation) == name}
        for address, answer in probe.answers.items():
            del probe.errors[address]
            self._learn(address, answer)

    def ask_checked(self, address: str, deadline: float, ask: Callable[[Metadata], T]) -> T:
        """Check that the server belongs to the client's cluster, then return ask(metadata).

        The metadata restricts a request to the checked server. The check may block while it asks that server for the
        leader. Raises WrongCluster, and the errors of `who_leads` and of `ask`.
        """

        def ask_checked_server() -> T:
            return ask(self._metadata_for(address, deadline))

        def check_alive() -> None:
            """Raise if the server does not answer in frames either, so that the caller can choose another one."""
            self.who_leads(address, patience_until(deadline))

        try:
            return _repeat_while_unresponsive(ask_checked_server, deadline, check_alive)
        except WrongCluster as error:  # a different node of the same cluster may have the address now
            self._checked.pop(address, None)
            if isinstance(error, OtherIncarnation):
                self.probe(deadline)
            return _repeat_while_unresponsive(ask_checked_server, deadline, check_alive)

    def _metadata_for(self, address: str, deadline: float) -> Metadata:
        checked = self._checked.get(address)
        while checked is None or monotonic() - checked.at > CHECKED_SECONDS:
            self.who_leads(address, deadline)
            checked = self._checked.get(address)
        return checked.metadata

    # Polling, while there are calls

    def use(self) -> None:
        """Note that a call is being made, and start polling the leader in the background.

        Never blocks. Raises the errors of `check`.
        """
        self.check()
        self._used_at = monotonic()
        if self._poller is None:
            poller = object()
            try:
                with self._lock:
                    if self._poller is not None or self._closed:
                        return
                    self._poller = poller
                if not interpreter_is_ending():
                    self._mode.spawn(self._poll, poller, name="geraft gateway")
            except BaseException:  # raised by a signal handler, perhaps before the poller started
                self._poller = None
                raise

    def _poll(self, poller: object) -> None:
        while True:
            sleep(POLL_SECONDS)
            with self._lock:
                if self._poller is not poller:
                    return
                is_idle = monotonic() - self._used_at > POLL_IDLE_SECONDS and not self._waiting_over_grpc()
                if self._closed or is_idle:
                    self._poller = None
                    return
            for address in self._to_poll():
                self._mode.enter(self._poll_one, address, name="geraft poll")

    def _to_poll(self) -> list[str]:
        """Return the servers to poll: the leader, or else a server that answered recently.

        The list also includes some unreachable servers, to detect when they are back. It includes every server with
        unanswered calls over gRPC too, because those streams do not detect an unresponsive server.
        """
        with self._lock:
            lost = list(self._unreachable_since)
            sound = [address for address in self.servers if address not in self._unreachable_since]
            turn = next(self._turn)
        asked = [self._leader] if self._leader else [sound[turn % len(sound)]] if sound else []
        start = turn * POLL_LOST_MAX % len(lost) if lost else 0
        asked += (lost[start:] + lost[:start])[:POLL_LOST_MAX]
        return list(dict.fromkeys(asked + self._waiting_over_grpc()))

    def _waiting_over_grpc(self) -> list[str]:
        return [address for address, each in list(self._connections.items()) if each.waits_over_grpc]

    def _poll_one(self, address: str) -> None:
        """Poll the server, unless a request or a connection attempt is under way. This keeps handshakes from piling
        up."""
        with self._lock:
            connection, probed = self._connections.get(address), self._open_questions.get(address)
            if address in self._polled_at and self._is_open(self._polled_at[address]):
                return
            is_probed = probed is not None and self._is_open(probed.began_at)
            # Only a poll detects that the server of a gRPC stream is silent.
            if connection is not None and not connection.waits_over_grpc and (is_probed or connection.is_connecting):
                return
            self._polled_at[address] = monotonic()

        def answered(answer: Any, error: GeraftError | None) -> None:
            self._polled_at.pop(address, None)
            if error is not None:
                if not isinstance(error, NodeFull):
                    self.unreachable(address)
                    if (connection := self._connections.get(address)) is not None:
                        connection.is_silent()
                return
            with self._lock:
                self._learn(address, answer)

        self._ask_who_leads(address, POLL_PATIENCE_SECONDS, answered)

    # The leader

    def route(self, deadline: float) -> tuple[ServerConnection, bool]:
        """Return the connection to use for a call, and whether its server is the leader. If it is not, it will
        forward the call.

        If no leader is known, asks all servers, which blocks until the deadline at most. Raises NoLeader, the errors of
        LeaderProbe.no_answer_error, and NodeFull if every reachable server has reached its limit of clients.
        """
        leader = self._leader
        if leader:
            connection = None if self._full_until else self._connections.get(leader)
            return (connection, True) if connection is not None else self._route_around_full(leader)
        probe = self.probe(deadline)
        leader = self._leader
        if leader:
            return self._route_around_full(leader)
        now = monotonic()
        for address, answer in list(probe.answers.items()):
            since = self._unreachable_since.get(answer.leader_address)
            if since is not None and now - since > DETOUR_SECONDS and address != answer.leader_address:
                return self.connection(address), False
        if not probe.answers:
            raise probe.no_answer_error()
        raise NoLeader(f"no leader: {probe.describe()}")

    def find_leader(self, deadline: float | None, *, surely: bool = False) -> str:
        """Return the address of the leader, for requests that only the leader can process. Asks all servers if
        necessary.

        surely: if True, verify that the leader is alive.

        Blocks for one or two seconds at most, plus the time of TLS handshakes. Raises NoLeader, Unreachable, and the
        errors of LeaderProbe.no_answer_error.
        """
        question_seconds = PROBE_SECONDS + self.dialer.handshake_seconds
        until = monotonic() + 2 * question_seconds if deadline is None else deadline
        if self._poller is None:
            self.not_leader(self._leader, "")  # without a poller, the known leader may be outdated
        self.use()
        leader = self._leader
        if not leader:
            probe = self.probe(until)
            leader = self._leader
            if not leader:
                raise NoLeader(f"no leader: {probe.describe()}") if probe.answers else probe.no_answer_error()
        if surely:
            try:
                self.who_leads(leader, min(until, monotonic() + question_seconds))
            except NothingHappened:
                self.unreachable(leader)
                raise
        return leader

    def _route_around_full(self, leader: str) -> tuple[ServerConnection, bool]:
        """Return the connection to the leader and True. While the leader has reached its limit of clients, return
        the connection to another member, which forwards the call, and False."""
        if not self._is_full(leader):
            return self.connection(leader), True
        others = [address for address in self.servers if address != leader and not self._is_full(address)]
        sound = [address for address in others if address not in self._unreachable_since]
        if not sound:
            raise NodeFull(
                f"{leader}, the leader, has reached its limit of clients, and no other member can forward the call"
            )
        return self.connection(sound[next(self._turn) % len(sound)]), False

    def _is_full(self, address: str) -> bool:
        until = self._full_until.get(address) if self._full_until else None
        return until is not None and monotonic() < until

    def full(self, address: str) -> None:
        """Record that the server has reached its limit of clients."""
        self._full_until[address] = monotonic() + FULL_SECONDS

    def any_server(self, deadline: float) -> ServerConnection:
        """Return a server that answers: the leader, if one is known."""
        if self._leader:
            return self.connection(self._leader)
        probe = self.probe(deadline)
        for address in probe.answers:
            return self.connection(self._leader or address)
        raise probe.no_answer_error()

    def answering_leader(self, deadline: float) -> str:
        """Return the address of the presumed leader, for a unary request that can't be repeated elsewhere; "" if
        there is none.

        If the leader was not checked recently, it is checked first, with only a part of the time until the deadline. If
        it does not answer in that time, all servers are asked for the leader. If none of them answers, the former
        leader is returned anyway.
        """
        leader = self._leader
        if not leader:
            return ""
        try:
            self._metadata_for(leader, patience_until(deadline))
        except Unreachable:
            self.unreachable(leader)
            return self._leader if self.probe(deadline).answers else leader
        except GeraftError:
            pass  # the request gets the same error
        return leader

    def spread(self, deadline: float) -> ServerConnection:
        """Return the next member in rotation, skipping unreachable ones. Raises the errors of
        LeaderProbe.no_answer_error."""
        if not self._members:
            probe = self.probe(deadline)
            if not probe.answers:
                raise probe.no_answer_error()
        members = self._members or self.servers
        open = [address for address in members if not self._is_full(address)] or members
        sound = [address for address in open if address not in self._unreachable_since] or open
        return self.connection(sound[next(self._turn) % len(sound)])

    def not_leader(self, address: str, hint: str) -> None:
        """Record that the server is not the leader.

        hint: the leader's address as that server reports it; "" if it reports none.
        """
        with self._lock:
            if self._leader in ("", address):
                self._leader = hint if hint != address else ""
                self._leader_term = 0

    def reached(self, address: str) -> None:
        if self._unreachable_since:
            self._unreachable_since.pop(address, None)

    def unreachable(self, address: str) -> None:
        """Record that the connection to the server failed."""
        with self._lock:
            self._unreachable_since.setdefault(address, monotonic())
            if self._leader == address:
                self._leader = ""
                self._leader_term = 0

    def probe(self, deadline: float) -> LeaderProbe:
        """Ask all servers for the leader at the same time. Concurrent callers share one probe.

        The probe ends when a server names a reachable leader, when all servers have answered, or after a second. If no
        server has answered by then, further probes follow while TLS handshakes may be under way.
        """
        until = min(deadline, monotonic() + PROBE_SECONDS + self.dialer.handshake_seconds)
        while True:
            probe = self._probe_once(deadline)
            if probe.answers or probe.complete or not self.dialer.encrypts or monotonic() >= until:
                return probe

    def _probe_once(self, deadline: float) -> LeaderProbe:
        self.check()
        if self._find_seeds is not None:
            self._seeds = parse_seeds(self._find_seeds())
        waiter = Waiter()
        mine: LeaderProbe | None = None
        try:
            with self._lock:
                probe = self._probe
                if probe is None or probe.waiters is None or monotonic() - probe.began_at >= LOST_SECONDS:
                    mine = LeaderProbe(self.servers, self._unreachable_since, is_first=self._is_new)
                    probe = self._probe = mine
                assert probe.waiters is not None
                probe.waiters.append(waiter)
            if mine is not None:
                for address in mine.asked:
                    self._mode.enter(self._ask_for_leader, mine, address, name="geraft probe")
        except BaseException:  # raised by a signal handler: without all requests, the probe would never end
            if mine is not None:
                self._open_questions.clear()
                self._end_probe(mine)
            raise
        if probe.is_first:
            waiter.wait(min(FIRST_PROBE_SECONDS, max(deadline - monotonic(), 0)))
            if self._leader:
                self._end_probe(probe)
        if not waiter.done:
            waiter.wait(min(PROBE_SECONDS + 0.5, max(deadline - monotonic(), 0)))
        if monotonic() - probe.began_at >= PROBE_SECONDS + 0.5:
            self._end_probe(probe)  # a slow handshake must not keep the next probe from asking the other servers again
        return probe

    def _end_probe(self, probe: LeaderProbe) -> None:
        with self._lock:
            waiters, probe.waiters = probe.waiters, None
            if self._probe is probe:
                self._probe = None
        if waiters:
            finish(waiters, [None] * len(waiters))

    def _ask_for_leader(self, probe: LeaderProbe, address: str) -> None:
        """Ask the server for the leader. If a request of an earlier probe is still open, use its answer for this
        probe
        instead.

        Open requests are reused because callers may start many probes a second. With TLS, a new connection for each
        probe would fill the server's queue of handshakes, and all requests would time out there.
        """
        with self._lock:
            earlier = self._open_questions.get(address)
            if earlier is not None and self._is_open(earlier.began_at):
                earlier.probe = max(earlier.probe, probe, key=lambda one: one.began_at)
                return
            question = self._open_questions[address] = OpenQuestion(probe)

        def answered(answer: Any, error: GeraftError | None) -> None:
            with self._lock:
                probe = question.probe
                if self._open_questions.get(address) is question:
                    self._open_questions.pop(address, None)
                if error is None:
                    probe.answers[address] = answer
                    self._learn(address, answer)
                else:
                    probe.errors[address] = error
                if error is not None and not isinstance(error, NodeFull):
                    self._unreachable_since.setdefault(address, monotonic())
                if error is not None:
                    self._follow_restored(probe)
                is_early = probe.is_first and monotonic() - probe.began_at < FIRST_PROBE_SECONDS
                ended = (bool(probe.answers and self._leader) and not is_early) or probe.complete
            if ended:
                self._end_probe(probe)

        self._ask_who_leads(address, PROBE_SECONDS, answered)

    def _learn(self, address: str, answer: pb.ClusterInfoRep) -> None:
        """Store the leader and the members from an answer. The caller holds the lock."""
        self._unreachable_since.pop(address, None)
        configuration = answer.configuration
        members = dict.fromkeys(
            member.address
            for group in (configuration.voters, configuration.learners, configuration.outgoing)
            for member in group
            if is_address(member.address) and not member.address.endswith(":0")
        )
        if members and answer.term >= self._members_term:  # a removed server may have an outdated list
            self._members, self._members_term = tuple(members), answer.term
        leader = answer.leader_address if is_address(answer.leader_address) else ""
        if not leader and self._leader == address and answer.term >= self._leader_term:
            self._leader = ""  # the server has stepped down, and reports no other leader
        if leader and leader not in self._unreachable_since and answer.term >= self._leader_term:
            self._leader = leader
            self._leader_term = answer.term
            self._is_new = False

    def who_leads(self, address: str, deadline: float) -> pb.ClusterInfoRep:
        """Ask one server for the leader and the members; blocks until it answers. Raises the errors of ask."""
        self.check()
        waiter = Waiter()
        remaining = max(deadline - monotonic(), 0.001)
        self._mode.enter(self._ask_who_leads, address, remaining, _complete_waiter(waiter), name="geraft question")
        answer: pb.ClusterInfoRep = waiter.result(remaining + 0.1, lambda: Unreachable(f"{address}: no answer in time"))
        return answer

    def _ask_who_leads(self, address: str, timeout_seconds: float, answered: OnClusterInfo) -> None:
        """Ask the server for the leader in frames, or over gRPC if it does not support frames.

        Call this only where gRPC may be used. `answered` is called once, in any thread. Its error is WrongCluster for a
        server of another cluster.
        """

        def checked(answer: pb.ClusterInfoRep | None, error: GeraftError | None) -> None:
            try:
                if answer is not None:
                    self._check_server(address, answer)
            except WrongCluster as wrong:
                answer, error = None, wrong
                if (connection := self._connections.get(address)) is not None:
                    connection.close_streams()  # they may be from before the client was bound to a cluster
            answered(answer, error)

        request, seconds = pb.ClusterInfoReq(), timeout_seconds + self.dialer.handshake_seconds
        over_grpc = partial(self._ask_here, address, "RequestClusterInfo", request, pb.ClusterInfoRep, seconds, checked)

        def on_cluster_info(answer: pb.ClusterInfoRep | None, error: GeraftError | None) -> None:
            if isinstance(error, FramesUnsupported):
                self._mode.spawn(over_grpc, name="geraft question")  # this runs on the hub, which must not load gRPC
            else:
                checked(answer, error)

        try:
            asked = self.connection(address).ask_who_leads(timeout_seconds, on_cluster_info)
        except GeraftError as error:  # closed meanwhile
            answered(None, Unreachable(f"{address}: {error}"))
            return
        if not asked:
            over_grpc()

    # Single requests

    def ask(
        self,
        address: str,
        method: str,
        request: Any,
        answer_type: Any,
        deadline: float,
        *,
        changes_something: bool = False,
        metadata: Metadata = (),
        of_any_cluster: bool = False,
    ) -> Any:
        """Send one unary request to one server, and block until it answers.

        changes_something: True if the request changes state. A missing answer then raises OutcomeUnknown, unless the
            server was never reached.
        metadata: gRPC metadata to send in addition to the gateway's own.
        of_any_cluster: if True, the server may belong to another cluster.

        Raises Unreachable, WrongCluster and the errors of the server.
        """
        self.check()

        def ask(store: Metadata) -> Any:
            waiter = Waiter()
            remaining = max(deadline - monotonic(), 0.001)
            self._mode.enter(
                self._ask_here,
                address,
                method,
                request,
                answer_type,
                remaining,
                _complete_waiter(waiter),
                changes_something,
                (*metadata, *store),
                name="geraft question",
            )
            silence = OutcomeUnknown if changes_something else Unreachable
            return waiter.result(remaining + 0.1, lambda: silence(f"{address}: no answer in time"))

        if of_any_cluster:
            return _repeat_while_unresponsive(partial(ask, ()), deadline)
        return self.ask_checked(address, deadline, ask)

    def _ask_here(
        self,
        address: str,
        method: str,
        request: Any,
        answer_type: Any,
        timeout_seconds: float,
        answered: Callable[[Any, GeraftError | None], None],
        changes_something: bool = False,
        metadata: Metadata = (),
    ) -> None:
        """Send a unary request without blocking. Call this only where gRPC may be used. `answered` is called once,
        in any thread."""

        def failed(error: Exception) -> None:
            has_secret = self.dialer.has_secret
            answered(None, error_for_caller(error, address, has_secret=has_secret, changes_state=changes_something))

        try:
            call = UnaryCall(
                self.connection(address).channel,
                method,
                request.SerializeToString(),
                timeout_seconds=timeout_seconds,
                metadata=(*self.metadata, *metadata),
            )
        except Exception as error:  # a channel that was closed meanwhile
            answered(None, Unreachable(f"{address}: {error}"))
            return
        call.on_end(partial(wire.parse_answer, answer_type.FromString), lambda answer: answered(answer, None), failed)

    def close(self) -> None:
        """Close all connections; waiting calls end. Repeated calls have no effect."""
        if self.forked:
            self._closed = True
            return  # the connections belong to the parent, and the lock may be held forever
        with self._lock:
            if self._closed:
                return
            self._closed = True
            connections, self._connections = list(self._connections.values()), {}

        def close() -> None:
            for connection in connections:
                connection.close()

        if self._hub.patched and interpreter_is_ending():
            return  # gRPC's gevent mode needs threads for it; the connections end with the process, at once
        self._mode.call(close, timeout_seconds=5.0)
        release_hub(self._hub)


def _repeat_while_unresponsive(ask: Callable[[], T], deadline: float, check: Callable[[], None] = lambda: None) -> T:
    """Return ask(). Repeat it until the deadline while the server accepts the connection but does not respond.

    A node starts gRPC for its first caller. On a busy machine that takes longer than gRPC waits for a connection. The
    request was not sent then, so it may be repeated even if it changes something.

    check: a function that is called before each repetition, and may raise.
    """
    unresponsive: Unreachable | None = None
    while True:
        try:
            return ask()
        except Unreachable as error:
            if unresponsive is not None and monotonic() >= deadline:
                raise unresponsive from None  # The last attempt had too little time to find the reason.
            if not error.is_unresponsive or monotonic() + 2 * RECONNECT_SECONDS > deadline:
                raise
            unresponsive = error
        check()
        sleep(RECONNECT_SECONDS)


def _complete_waiter(waiter: Waiter) -> Callable[[Any, GeraftError | None], None]:
    """Return a callback that completes the waiter."""

    def answered(answer: Any, error: GeraftError | None) -> None:
        if error is None:
            finish([waiter], [answer])
        else:
            fail([waiter], error)

    return answered
