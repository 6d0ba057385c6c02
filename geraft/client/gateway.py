"""Which servers there are, which of them leads, and the connections to them.

All calls of the process's threads to a server share one stream, and so does the question who leads. The gateway
follows the leader by what servers answer ("not me, but n2"), by asking it every second while there are calls, and, when
nobody is known to lead, by asking every seed and every known member side by side. Seeds are never dropped, and a list
of members is never replaced by an empty one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Any

from geraft.calls.requests import ANSWER_GRACE_SECONDS, Call
from geraft.common.forks import renew_grpc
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
)
from geraft.names import checked_addresses, is_address
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread, acquire_callers_hub, release_hub
from geraft.threads.native import fork_generation, monotonic, native_lock
from geraft.threads.waiters import Waiter, fail, finish
from geraft.transport import failures, wire
from geraft.transport.call_client import CallStream
from geraft.transport.call_client_frames import FramedCalls
from geraft.transport.cluster_questions import Answered, TakesNoFrames, ask_who_leads
from geraft.transport.dialer import Dialer
from geraft.transport.groups import metadata_of
from geraft.transport.grpc_calls import GrpcCalls
from geraft.transport.grpc_mode import GrpcMode, interpreter_ends, mode_for, sleep
from geraft.transport.lazy_grpc import grpc
from geraft.transport.wire import BadMessage

log = Logger(__name__)

PROBE_SECONDS = 1.0
"""How long one round of questions waits for servers that do not answer."""
DETOUR_SECONDS = 3.0
"""A leader that can't be reached from here for so long, which outlasts an election, is asked through another member."""
FULL_SECONDS = 3.0
"""For so long a server that serves as many clients as it may is not asked; the others pass calls on to it."""
POLL_SECONDS = 1.0
"""How often the leader is asked who leads and who is a member, while there are calls."""
POLL_PATIENCE_SECONDS = 2.0
"""A server that takes longer to answer counts as one that can't be reached."""
POLL_IDLE_SECONDS = 5.0
"""Without a call for so long nobody is asked any more."""
GRPC_SECONDS = 60.0
"""For so long a server that takes no frames is not offered any. It may be of another release then."""
POLL_LOST_MAX = 3
"""Servers that could not be reached lately, of which so many are asked at each poll whether they are back."""

_SERVICE = "/geraft.Raft/"


Metadata = tuple[tuple[str, str | bytes], ...]
Seeds = str | Iterable[str]
"""Addresses "host:port", in a list or in one string with commas."""


def parse_seeds(seeds: Seeds) -> tuple[str, ...]:
    """Addresses out of "host:port,host:port" or a list of them, each once. Raises ConfigError."""
    found = checked_addresses(seeds, "a seed")
    if not found:
        raise ConfigError("no seeds: give the address of at least one server of the cluster, host:port")
    return found


class Connection:
    """The way to one server, with a stream for calls that it must answer itself and one for calls it may pass on.

    The streams are frames of ours; a server that takes none gets gRPC, which is for what only admins and tools ask.
    hub: which has the connections. group: which of the server's groups all calls are meant for.
    """

    def __init__(self, mode: GrpcMode, hub: HubThread, address: str, dialer: Dialer, group: str) -> None:
        self.address = address
        self._hub = hub
        self._dialer = dialer
        self._group = group
        self.channel = dialer.channel(address)
        self._mode = mode
        self._lock = native_lock()
        self._streams: dict[bool, CallStream] = {}
        self._grpc_until = 0.0
        self._asked_over_grpc_until = 0.0
        self._ended_without_a_word = False
        self._closed = False

    def submit(self, calls: list[Call], *, forwarded: bool) -> None:
        """Send the calls. forwarded: the server answers NotLeader instead of passing it on. Never blocks."""
        with self._lock:
            if self._closed:
                raise NodeStopped("the client was closed")
            stream = self._streams.get(forwarded)
            if stream is None or stream.broken:
                stream = self._streams[forwarded] = self._open(forwarded)
        stream.submit(calls)

    def _open(self, forwarded: bool) -> CallStream:
        options: dict[str, Any] = {
            "forwarded": forwarded,
            "timeout_margin_seconds": ANSWER_GRACE_SECONDS,
            "group": self._group,
        }
        if monotonic() < self._grpc_until:
            return GrpcCalls(self.channel, self._mode, self.address, **options)
        returned = partial(self._returned, forwarded)
        return FramedCalls(
            self._hub, self._dialer, self.address, self.address, gathers=True, returned=returned, **options
        )

    def _returned(self, forwarded: bool, calls: list[Call], error: GeraftError) -> None:
        """They did not happen: over gRPC they may, if that is what the server speaks."""
        if not isinstance(error, TakesNoFrames):
            fail(calls, error)
            return
        self._grpc_until = monotonic() + GRPC_SECONDS
        for call in calls:
            try:
                self.submit([call], forwarded=forwarded)
            except NodeStopped as closed:
                fail([call], closed)

    def ask_who_leads(self, timeout_seconds: float, answered: Answered) -> bool:
        """Ask the server, if it can be asked in frames; `answered` is called once. False, and nothing done, if it
        can't. Never blocks. Raises as HubThread.post."""
        if monotonic() < max(self._grpc_until, self._asked_over_grpc_until):
            return False

        def told(answer: pb.ClusterInfoRep | None, error: GeraftError | None) -> None:
            if isinstance(error, TakesNoFrames):  # an earlier release may take them for calls alone
                if error.sure or self._ended_without_a_word:
                    self._asked_over_grpc_until = monotonic() + GRPC_SECONDS
                self._ended_without_a_word = not error.sure
            elif error is None:
                self._ended_without_a_word = False
            answered(answer, error)

        with self._lock:
            streams = list(self._streams.values())
        if not any(
            isinstance(stream, FramedCalls) and stream.ask_who_leads(timeout_seconds, told) for stream in streams
        ):
            ask_who_leads(self._hub, self._dialer, self.address, self._group, timeout_seconds, told)
        return True

    def close(self) -> None:
        """Close it. Called where gRPC may be used."""
        with self._lock:
            self._closed = True
            streams = list(self._streams.values())
        for stream in streams:
            stream.close()
        self.channel.close()


class Probe:
    """One round of questions to many servers at once, awaited by everyone who wants to know."""

    def __init__(self, asked: Sequence[str], silent: Iterable[str]) -> None:
        """silent: servers that did not answer lately, for which the round doesn't wait if any other is asked."""
        self.asked = asked
        self._awaited = (set(asked) - set(silent)) or set(asked)
        self.answers: dict[str, pb.ClusterInfoRep] = {}
        self.errors: dict[str, GeraftError] = {}
        self.waiters: list[Waiter] | None = []

    @property
    def complete(self) -> bool:
        return all(address in self.answers or address in self.errors for address in self._awaited)

    def sentence(self) -> str:
        """What came of it, for people."""
        count = len(self.answers)
        answering = f"{count} of {len(self.asked)} servers {'answers' if count == 1 else 'answer'}"
        silent = [address for address in self.asked if address not in self.answers]
        reasons = "; ".join(str(self.errors.get(address, f"{address}: no answer yet")) for address in silent[:3])
        return f"{answering} ({reasons})" if reasons else answering

    def nobody(self) -> GeraftError:
        """The error if there is no answer: UnknownGroup if each server has other groups only, AccessDenied if none lets
        us in, else Unreachable."""
        for kind in (UnknownGroup, AccessDenied):
            if all(isinstance(self.errors.get(address), kind) for address in self.asked):
                return kind("; ".join(str(error) for error in list(self.errors.values())[:3]))
        return Unreachable(f"no server answers: {self.sentence()}")


class Gateway:
    """Finds the leader and keeps the connections. For any thread and any greenlet.

    seeds: or what gives them, asked again at each round of questions. group: which of the servers' groups is meant. A
    server that does not have it counts as one that can't be reached.
    """

    def __init__(
        self,
        seeds: tuple[str, ...] | Callable[[], Seeds],
        message_bytes_max: int,
        group: str = "",
        tls: Tls | None = None,
    ) -> None:
        self._find_seeds = seeds if callable(seeds) else None
        self._seeds = parse_seeds(seeds()) if callable(seeds) else seeds
        self._group = group
        self.metadata = metadata_of(group)
        self.dialer = Dialer(message_bytes_max, keepalive_ms=1000, tls=tls)
        self._generation = fork_generation()
        renew_grpc()
        self._hub = acquire_callers_hub()
        self._mode = mode_for(self._hub)
        self._lock = native_lock()
        self._connections: dict[str, Connection] = {}
        self._members: tuple[str, ...] = ()
        self._members_term = 0
        self._leader = ""
        self._leader_term = 0
        self._unreachable_since: dict[str, float] = {}
        self._full_until: dict[str, float] = {}
        self._probe: Probe | None = None
        self._used_at = 0.0
        self._poller: object | None = None  # who does, of those that were ever begun
        self._turn = count()
        self._closed = False

    @property
    def servers(self) -> tuple[str, ...]:
        """Every address worth asking: seeds first, then members that are no seeds."""
        return tuple(dict.fromkeys((*self._seeds, *self._members)))

    @property
    def mode(self) -> GrpcMode:
        """How gRPC runs here."""
        return self._mode

    @property
    def closed(self) -> bool:
        return self._closed

    @property
    def leader(self) -> str:
        """Address of the server that is taken for the leader; "" if none is."""
        return self._leader

    def connection(self, address: str) -> Connection:
        """The connection to a server, made at its first use."""
        self.check()
        connection = self._connections.get(address)
        if connection is None:
            with self._lock:
                connection = self._connections.get(address)
                if connection is None:
                    made = Connection(self._mode, self._hub, address, self.dialer, self._group)
                    connection = self._connections[address] = made
        return connection

    @property
    def forked(self) -> bool:
        """Whether this is a child of the process that made it: then its locks may be held by nobody who runs here."""
        return self._generation != fork_generation()

    def check(self) -> None:
        if self.forked:
            raise NodeForked("this client was made before a fork and does not work in the child: make one in the child")
        if self._closed:
            raise NodeStopped("the client was closed")
        if self._hub.patched and interpreter_ends():
            raise NodeStopped("the interpreter is ending, and gRPC can't go on in a patched process: call before that")

    # While there are calls

    def use(self) -> None:
        """A call is made: keep up with the cluster for a while, beside the calls. Never blocks. Raises as check."""
        self.check()
        self._used_at = monotonic()
        if self._poller is None:
            poller = object()
            try:
                with self._lock:
                    if self._poller is not None or self._closed:
                        return
                    self._poller = poller
                if not interpreter_ends():
                    self._mode.spawn(self._poll, poller, name="geraft gateway")
            except BaseException:  # raised by a signal handler, perhaps before the poller was begun
                self._poller = None
                raise

    def _poll(self, poller: object) -> None:
        while True:
            sleep(POLL_SECONDS)
            with self._lock:
                if self._poller is not poller:
                    return
                if self._closed or monotonic() - self._used_at > POLL_IDLE_SECONDS:
                    self._poller = None
                    return
            for address in self._to_poll():
                self._mode.enter(self._poll_one, address, name="geraft poll")

    def _to_poll(self) -> list[str]:
        """The leader, or else a server that answered lately; and a few that did not, to find out when they are back."""
        with self._lock:
            lost = list(self._unreachable_since)
            sound = [address for address in self.servers if address not in self._unreachable_since]
            turn = next(self._turn)
        asked = [self._leader] if self._leader else [sound[turn % len(sound)]] if sound else []
        start = turn * POLL_LOST_MAX % len(lost) if lost else 0
        return asked + (lost[start:] + lost[:start])[:POLL_LOST_MAX]

    def _poll_one(self, address: str) -> None:
        def answered(answer: Any, error: GeraftError | None) -> None:
            if error is not None:
                if not isinstance(error, NodeFull):
                    self.unreachable(address)
                return
            with self._lock:
                self._learn(address, answer)

        self._ask_who_leads(address, POLL_PATIENCE_SECONDS, answered)

    # The leader

    def route(self, deadline: float) -> tuple[Connection, bool]:
        """The server that a call goes to, and whether that is the leader itself (else a member that passes it on).

        Asks around if nobody is known to lead; blocks for that, at most until the deadline. Raises NoLeader, or
        what Probe.nobody says, or NodeFull if every server that could be asked is.
        """
        leader = self._leader
        if leader:
            connection = None if self._full_until else self._connections.get(leader)
            return (connection, True) if connection is not None else self._past_the_full(leader)
        probe = self.probe(deadline)
        leader = self._leader
        if leader:
            return self._past_the_full(leader)
        now = monotonic()
        for address, answer in list(probe.answers.items()):
            since = self._unreachable_since.get(answer.leader_address)
            if since is not None and now - since > DETOUR_SECONDS and address != answer.leader_address:
                return self.connection(address), False
        if not probe.answers:
            raise probe.nobody()
        raise NoLeader(f"no leader: {probe.sentence()}")

    def leader_itself(self, deadline: float | None, *, surely: bool = False) -> str:
        """The address of who leads, for what nobody else can do; asks around if that is not known as of now.

        surely: ask it first, as it may have died. Blocks a second at most, or two. Raises NoLeader, Unreachable, or
        what Probe.nobody says.
        """
        until = monotonic() + 2 * PROBE_SECONDS if deadline is None else deadline
        if self._poller is None:
            self.not_leader(self._leader, "")  # nobody has kept up with the cluster
        self.use()
        leader = self._leader
        if not leader:
            probe = self.probe(until)
            leader = self._leader
            if not leader:
                raise NoLeader(f"no leader: {probe.sentence()}") if probe.answers else probe.nobody()
        if surely:
            try:
                self.who_leads(leader, min(until, monotonic() + PROBE_SECONDS))
            except NothingHappened:
                self.unreachable(leader)
                raise
        return leader

    def _past_the_full(self, leader: str) -> tuple[Connection, bool]:
        """The leader, or while it serves as many clients as it may, a member that passes the call on to it."""
        if not self._is_full(leader):
            return self.connection(leader), True
        others = [address for address in self.servers if address != leader and not self._is_full(address)]
        sound = [address for address in others if address not in self._unreachable_since]
        if not sound:
            raise NodeFull(
                f"{leader}, which leads, serves as many clients as it may, and so does who could pass this on"
            )
        return self.connection(sound[next(self._turn) % len(sound)]), False

    def _is_full(self, address: str) -> bool:
        until = self._full_until.get(address) if self._full_until else None
        return until is not None and monotonic() < until

    def full(self, address: str) -> None:
        """The server said that it serves as many clients as it may."""
        self._full_until[address] = monotonic() + FULL_SECONDS

    def anyone(self, deadline: float) -> Connection:
        """A server that answers: the leader if one is known."""
        if self._leader:
            return self.connection(self._leader)
        probe = self.probe(deadline)
        for address in probe.answers:
            return self.connection(self._leader or address)
        raise probe.nobody()

    def spread(self, deadline: float) -> Connection:
        """The members in turn, without those that could not be reached lately. Raises as Probe.nobody."""
        if not self._members:
            probe = self.probe(deadline)
            if not probe.answers:
                raise probe.nobody()
        members = self._members or self.servers
        open = [address for address in members if not self._is_full(address)] or members
        sound = [address for address in open if address not in self._unreachable_since] or open
        return self.connection(sound[next(self._turn) % len(sound)])

    def not_leader(self, address: str, hint: str) -> None:
        """The server said that it doesn't lead; hint: the address of who does, "" if it doesn't know."""
        with self._lock:
            if self._leader in ("", address):
                self._leader = hint if hint != address else ""
                self._leader_term = 0

    def reached(self, address: str) -> None:
        if self._unreachable_since:
            self._unreachable_since.pop(address, None)

    def unreachable(self, address: str) -> None:
        """The connection to the server broke, or could not be made."""
        with self._lock:
            self._unreachable_since.setdefault(address, monotonic())
            if self._leader == address:
                self._leader = ""
                self._leader_term = 0

    def probe(self, deadline: float) -> Probe:
        """Ask every server who leads, all at once; ends when one names a leader that can be reached, or all have
        answered, or after a second. Callers that come meanwhile share the round."""
        self.check()
        if self._find_seeds is not None:
            self._seeds = parse_seeds(self._find_seeds())
        waiter = Waiter()
        mine: Probe | None = None
        try:
            with self._lock:
                probe = self._probe
                if probe is None or probe.waiters is None:
                    mine = Probe(self.servers, self._unreachable_since)
                    probe = self._probe = mine
                assert probe.waiters is not None
                probe.waiters.append(waiter)
            if mine is not None:
                for address in mine.asked:
                    self._mode.enter(self._ask_for_leader, mine, address, name="geraft probe")
        except BaseException:  # raised by a signal handler: not all were asked, and the round would never end
            if mine is not None:
                self._end_probe(mine)
            raise
        waiter.wait(min(PROBE_SECONDS + 0.5, max(deadline - monotonic(), 0)))
        return probe

    def _end_probe(self, probe: Probe) -> None:
        with self._lock:
            waiters, probe.waiters = probe.waiters, None
            if self._probe is probe:
                self._probe = None
        if waiters:
            finish(waiters, [None] * len(waiters))

    def _ask_for_leader(self, probe: Probe, address: str) -> None:
        def answered(answer: Any, error: GeraftError | None) -> None:
            with self._lock:
                if error is None:
                    probe.answers[address] = answer
                    self._learn(address, answer)
                else:
                    probe.errors[address] = error
                if error is not None and not isinstance(error, NodeFull):
                    self._unreachable_since.setdefault(address, monotonic())
                ended = (error is None and bool(self._leader)) or probe.complete
            if ended:
                self._end_probe(probe)

        self._ask_who_leads(address, PROBE_SECONDS, answered)

    def _learn(self, address: str, answer: pb.ClusterInfoRep) -> None:
        """Take in what a server knows. Under the lock."""
        self._unreachable_since.pop(address, None)
        configuration = answer.configuration
        members = dict.fromkeys(
            member.address
            for group in (configuration.voters, configuration.learners, configuration.outgoing)
            for member in group
            if is_address(member.address) and not member.address.endswith(":0")
        )
        if members and answer.term >= self._members_term:  # or a server that was removed would tell of its time
            self._members, self._members_term = tuple(members), answer.term
        leader = answer.leader_address if is_address(answer.leader_address) else ""
        if not leader and self._leader == address and answer.term >= self._leader_term:
            self._leader = ""  # it has stepped down, and knows of no other
        if leader and leader not in self._unreachable_since and answer.term >= self._leader_term:
            self._leader = leader
            self._leader_term = answer.term

    def who_leads(self, address: str, deadline: float) -> pb.ClusterInfoRep:
        """What one server says of that, and of who is a member; blocks until it answers. Raises as ask."""
        self.check()
        waiter = Waiter()
        remaining = max(deadline - monotonic(), 0.001)
        self._mode.enter(self._ask_who_leads, address, remaining, _answering(waiter), name="geraft question")
        answer: pb.ClusterInfoRep = waiter.result(remaining + 0.1, lambda: Unreachable(f"{address}: no answer in time"))
        return answer

    def _ask_who_leads(self, address: str, timeout_seconds: float, answered: Answered) -> None:
        """In frames, and over gRPC if the server takes none. Called where gRPC may be used. Calls answered(...) once,
        in any thread."""
        request, answer_type = pb.ClusterInfoReq(), pb.ClusterInfoRep
        over_grpc = partial(
            self._ask_here, address, "RequestClusterInfo", request, answer_type, timeout_seconds, answered
        )

        def told(answer: pb.ClusterInfoRep | None, error: GeraftError | None) -> None:
            if isinstance(error, TakesNoFrames):
                self._mode.spawn(over_grpc, name="geraft question")  # we are on the hub, which must not load gRPC
            else:
                answered(answer, error)

        try:
            asked = self.connection(address).ask_who_leads(timeout_seconds, told)
        except GeraftError as error:  # closed meanwhile
            answered(None, Unreachable(f"{address}: {error}"))
            return
        if not asked:
            over_grpc()

    # Single questions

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
    ) -> Any:
        """One unary question to one server; blocks until it answers. Raises Unreachable or what the server says.

        changes_something: without an answer it is OutcomeUnknown instead, unless the server was never reached.
        metadata: beside that of the gateway.
        """
        self.check()
        waiter = Waiter()
        remaining = max(deadline - monotonic(), 0.001)
        self._mode.enter(
            self._ask_here,
            address,
            method,
            request,
            answer_type,
            remaining,
            _answering(waiter),
            changes_something,
            metadata,
            name="geraft question",
        )
        silence = OutcomeUnknown if changes_something else Unreachable
        return waiter.result(remaining + 0.1, lambda: silence(f"{address}: no answer in time"))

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
        """The same without waiting, where gRPC may be used. Calls answered(...) once, in any thread."""

        def done(future: Any) -> None:
            try:
                answer = wire.parse_answer(answer_type.FromString, future.result())
            except grpc.RpcError as error:
                sent = changes_something and not failures.never_connected(error)
                answered(None, failures.error_from_rpc(error, address, sent=sent))
            except grpc.FutureCancelledError:
                answered(None, Unreachable(f"{address}: the connection was closed"))
            except BadMessage:
                answered(None, Unreachable(f"{address}: the answer is none of a geraft node"))
            else:
                answered(answer, None)

        try:
            rpc: Any = self.connection(address).channel.get().unary_unary(_SERVICE + method)
            future = rpc.future(
                request.SerializeToString(), timeout=timeout_seconds, metadata=(*self.metadata, *metadata)
            )
        except Exception as error:  # a channel that was closed meanwhile
            answered(None, Unreachable(f"{address}: {error}"))
            return
        future.add_done_callback(done)

    def close(self) -> None:
        """Close every connection; calls that wait end. Again is no error."""
        if self.forked:
            self._closed = True
            return  # the connections are the parent's, and so is whoever may hold the lock
        with self._lock:
            if self._closed:
                return
            self._closed = True
            connections, self._connections = list(self._connections.values()), {}

        def close() -> None:
            for connection in connections:
                connection.close()

        if self._hub.patched and interpreter_ends():
            return  # gRPC's gevent mode needs threads for it; the connections end with the process, at once
        self._mode.call(close, timeout_seconds=5.0)
        release_hub(self._hub)


def _answering(waiter: Waiter) -> Callable[[Any, GeraftError | None], None]:
    """Answers it with what it is told."""

    def answered(answer: Any, error: GeraftError | None) -> None:
        if error is None:
            finish([waiter], [answer])
        else:
            fail([waiter], error)

    return answered
