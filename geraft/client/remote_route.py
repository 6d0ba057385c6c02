"""RemoteRoute: carries calls to servers in other processes, and repeats those that are safe to repeat."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from geraft import tracing
from geraft.calls.outage_log import OutageLog
from geraft.calls.requests import (
    LOCAL_CONSISTENCIES,
    READ_KINDS,
    AdminRequest,
    Call,
    CallKind,
    Consistency,
    RemoteCall,
    RemoteCaller,
    SessionWrite,
    check_message_size,
    timeout_in_ms,
)
from geraft.calls.timeouts import timeout_error
from geraft.client.binding import Metadata, OtherIncarnation
from geraft.client.gateway import Gateway
from geraft.client.membership import AdminSender
from geraft.client.poller import patience_until
from geraft.client.retry import AttemptTime, retry_until
from geraft.client.route import Route
from geraft.client.server_connections import ServerConnection
from geraft.client.session import WriteSession
from geraft.client.stuck_members import should_leave
from geraft.client.write_batches import collect_answers
from geraft.common.time_limits import time_limits
from geraft.core.membership import Member
from geraft.errors import (
    DiskFull,
    GeraftError,
    NodeForked,
    NodeFull,
    NodeStopped,
    NoLeader,
    NothingHappened,
    NotLeader,
    OutcomeUnknown,
    ProposalDropped,
    ReadTimeout,
    SessionExpired,
    StateDiverged,
    UnknownGroup,
    Unreachable,
    WrongCluster,
)
from geraft.feeds.items import FeedPage, FeedRequest
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.reports.measurements import Measurements, decode_measurements
from geraft.runtime.reports.status import ClusterInfo, NodeStatus, decode_status
from geraft.threads.native import interpreter_is_ending, monotonic
from geraft.transport.clients.feed_rpcs import ask_by
from geraft.transport.serving.limits import SLOWEST_BYTES

T = TypeVar("T")

ROUTE_SECONDS = 0.1
"""Time limit for finding the leader before a WAIT call (wait_for_topics) is sent. If no leader is found, the caller
falls back to polling."""


class RemoteRoute(Route):
    """Sends each call to the server that the gateway chooses, and reports the result to the gateway.

    timeout_seconds: the timeout of requests that do not have their own.
    spreads_reads: if True, send reads to all members in turn.
    exactly_once: if True, send all writes in a session.
    caller, metadata: the identity of the client on whose behalf the calls are made, for calls and for unary requests.
    explain: a function that is called with each Unreachable error of a read or write. It may raise an error with a
        better reason instead.
    """

    def __init__(
        self,
        gateway: Gateway,
        timeout_seconds: float,
        message_bytes_max: int,
        *,
        spreads_reads: bool = False,
        exactly_once: bool = False,
        caller: RemoteCaller | None = None,
        metadata: Metadata = (),
        explain: Callable[[Unreachable], None] | None = None,
    ) -> None:
        self.gateway = gateway
        self.timeout_seconds = timeout_seconds
        self.spreads_reads = spreads_reads
        self.session = WriteSession(self.attempt, self.may_retry) if exactly_once else None
        self.metadata = metadata
        self.explain = explain
        self._message_bytes_max = message_bytes_max
        self._caller = caller

    @property
    def command_bytes_max(self) -> int:
        return self._message_bytes_max

    @property
    def outage_log(self) -> OutageLog:
        return self.gateway.view.outage_log

    def check(self) -> None:
        self.gateway.connections.check()

    def check_message(self, message: bytes) -> None:
        if len(message) > self._message_bytes_max:
            check_message_size(message, self._message_bytes_max)

    def close(self) -> None:
        """Close the session, which blocks for at most a second, and then the connections."""
        if self.session is not None:
            self.session.close()
        self.gateway.close()

    # Writes

    def write(self, kind: CallKind, command: bytes, timeout_seconds: float, wait_for_leader: bool) -> Any:
        deadline = monotonic() + timeout_seconds
        if self.session is None:
            may_retry = self.may_retry if wait_for_leader else self._may_retry_at_once
            return retry_until(deadline, partial(self.attempt, kind, command, None, deadline), may_retry)
        if not wait_for_leader:
            self.gateway.route(deadline)  # once a write of a session was sent, it has to be repeated
        return self.session.write(kind, command, deadline)

    def write_many(self, batches: list[list[bytes]], timeout_seconds: float) -> list[Any]:
        deadline = monotonic() + timeout_seconds
        answers: list[Any] = []
        for batch in batches:
            if self.session is None:
                answers += self._write_all(batch, deadline)
            else:
                answers += self.session.write_all(CallKind.APPLY, batch, deadline, self.attempt_all)
        return answers

    def _write_all(self, commands: list[bytes], deadline: float) -> list[Any]:
        """Write the commands, and return the reply or the error of each. A command is retried only if it was
        certainly not applied."""
        answers: list[Any] = [None] * len(commands)
        left = [*range(len(commands))]

        def attempt() -> None:
            nonlocal left
            calls = [Call(CallKind.APPLY, commands[at], deadline=deadline, caller=self._caller) for at in left]
            for at, answer in zip(left, self.attempt_all(calls), strict=True):
                answers[at] = answer
            left = [at for at in left if self.may_retry(answers[at])]
            if left:
                raise answers[left[0]]

        try:
            retry_until(deadline, attempt, self.may_retry)
        except GeraftError as error:
            for at in left:  # no server may have been available for the last attempt
                answers[at] = error
        return answers

    def attempt_all(self, calls: list[Call]) -> list[Any]:
        gateway = self.gateway
        gateway.poller.note_call()
        try:
            connection, direct = gateway.route(calls[0].deadline)
        except Unreachable as error:
            if self.explain is not None:
                self.explain(error)
            raise
        asked = connection.address
        for call in calls:
            call.wait_for_leader = False  # as in attempt

        def send() -> list[Any]:
            connection.submit(calls, forwarded=direct)
            return collect_answers(calls, partial(_timed_out, CallKind.APPLY, asked))

        answers = tracing.follow_all(calls, send, asked)
        self._learn(asked, next((one for one in answers if isinstance(one, GeraftError)), None))
        return answers

    # One attempt of a write or read

    def attempt(
        self,
        kind: CallKind,
        command: bytes,
        session: SessionWrite | None,
        deadline: float,
        consistency: Consistency = Consistency.LINEARIZABLE,
        min_index: int = 0,
        address: str = "",
        spreads: bool = False,
        until: float = 0.0,
        *,
        may_forward: bool = False,
    ) -> Any:
        """Send a write or read once, return its answer, and report the result to the gateway.

        address: the server to ask; "" to let the gateway choose.
        spreads: if True and there is no address, ask the members in turn instead of the leader.
        until: a later deadline, which applies to a read as long as its server works on it.
        may_forward: whether the server at `address` is to forward the call if it does not lead.
        """
        gateway = self.gateway
        gateway.poller.note_call()
        asked, direct, may_move = "", True, False
        try:
            if address:
                connection, direct = gateway.connection(address), not may_forward
            elif spreads:
                connection, direct = gateway.spread(deadline), False
                may_move = consistency is not Consistency.LEADER
            elif consistency in LOCAL_CONSISTENCIES:
                connection, may_move = gateway.any_server(deadline), True
                if gateway.view.is_stuck(connection.address):
                    connection = gateway.spread(deadline)
            else:
                connection, direct = gateway.route(deadline)
            # Without a leader, the server answers at once, so that the client can try another one.
            call = Call(
                kind,
                command,
                deadline=deadline,
                wait_for_leader=False,
                consistency=consistency,
                session=session,
                min_index=min_index,
                caller=self._caller,
            )
            asked = connection.address
            if tracing.tracer is None:
                value = self._exchange(connection, direct, call, until, may_move)
            else:
                with tracing.follow(call, asked):
                    value = self._exchange(connection, direct, call, until, may_move)
        except GeraftError as error:
            if asked:
                self._learn(asked, error)
            if self.explain is not None and isinstance(error, Unreachable):
                self.explain(error)
            raise
        view = gateway.view
        view.note_reached(asked)
        if view.outage_log.outage is not None and consistency not in LOCAL_CONSISTENCIES:
            view.outage_log.outage = None
        return value

    def _exchange(self, connection: ServerConnection, direct: bool, call: Call, until: float, may_move: bool) -> Any:
        """Send the call, and wait for its answer. may_move: whether the call is a read that any member may answer."""
        timed_out = partial(_timed_out, call.kind, connection.address)
        connection.submit([call], forwarded=direct)
        if until <= call.deadline or call.kind is not CallKind.READ:
            return call.result(call.deadline - monotonic(), timed_out)
        if self._wait_for_read(connection, direct, call, until, may_move) and call.error is None:
            return call.value
        return call.result(0.0, timed_out)

    def _wait_for_read(
        self, connection: ServerConnection, direct: bool, call: Call, until: float, may_move: bool
    ) -> bool:
        """Wait while the server works on the read, and return whether the read has ended."""
        is_stuck = partial(self._is_stuck, connection.address, until) if may_move else None
        return connection.wait_for_read(call, until, is_stuck, forwarded=direct)

    def _is_stuck(self, address: str, until: float) -> bool:
        return should_leave(self.gateway, address, patience_until(until), may_leave_leader=True)

    def _learn(self, asked: str, error: GeraftError | None) -> None:
        """Update the gateway's view of a server from the result of a call. Raises NodeStopped if the client was
        closed."""
        gateway = self.gateway
        match error:
            case NotLeader():
                gateway.view.note_not_leader(asked, error.leader_address)
            case None | SessionExpired():
                gateway.view.note_reached(asked)
            case NoLeader() | NodeStopped() | OutcomeUnknown() | ReadTimeout() | StateDiverged():
                gateway.view.note_not_leader(asked, "")  # the next call probes the servers first
            case NodeFull():
                gateway.view.note_full(asked)
            case OtherIncarnation():
                gateway.view.note_unreachable(asked)
                gateway.search.probe(
                    monotonic()
                )  # decides whether to follow; a call with an address would start no probe
            case Unreachable() | UnknownGroup():
                gateway.view.note_unreachable(asked)
                gateway.connections.check()  # raises NodeStopped if the client was closed meanwhile

    def may_retry(self, error: BaseException) -> bool:
        if not isinstance(error, NothingHappened) or isinstance(error, NodeForked | DiskFull):
            return False
        self.gateway.view.note_retry(error)
        is_final = isinstance(error, WrongCluster) and error.is_final
        return not (is_final or self.gateway.connections.is_closed or interpreter_is_ending())

    def _may_retry_at_once(self, error: BaseException) -> bool:
        """Return whether to retry after this error, for a caller with wait_for_leader=False.

        The result is that of may_retry, except that NoLeader, Unreachable and ProposalDropped are not retried.
        """
        return not isinstance(error, NoLeader | Unreachable | ProposalDropped) and self.may_retry(error)

    # Reads

    def read(
        self,
        request: bytes,
        consistency: Consistency,
        min_index: int,
        timeout_seconds: float,
        wait_for_leader: bool = True,
    ) -> bytes:
        answer: bytes = self.ask(
            CallKind.READ, request, consistency, min_index, timeout_seconds, wait_for_leader, "", self.spreads_reads
        )
        return answer

    def ask_index(self, consistency: Consistency, min_index: int, timeout_seconds: float) -> int:
        index: int = self.ask(CallKind.INDEX, b"", consistency, min_index, timeout_seconds)
        return index

    def ask(
        self,
        kind: CallKind,
        request: bytes,
        consistency: Consistency,
        min_index: int,
        timeout_seconds: float,
        wait_for_leader: bool = True,
        address: str = "",
        spreads: bool = False,
    ) -> Any:
        """Repeat a call that changes nothing until it is answered.

        A read is not repeated while its query runs on a server that responds, unless that server is stuck.

        address: the server to ask.
        spreads: if True and there is no address, ask the members in turn instead of the leader.
        """
        deadline = monotonic() + timeout_seconds
        time = AttemptTime(deadline)
        return retry_until(
            deadline,
            lambda: self.attempt(kind, request, None, time.next(), consistency, min_index, address, spreads, deadline),
            self.may_retry if wait_for_leader else self._may_retry_at_once,
        )

    def read_everywhere(self, request: bytes, timeout_seconds: float) -> dict[str, bytes | GeraftError]:
        info = self.cluster_info(self.timeout_seconds)
        answers: dict[str, bytes | GeraftError] = {}
        for member in info.members:  # the learners are among them
            try:
                answers[member.id] = self.ask(
                    CallKind.READ, request, Consistency.STALE, 0, timeout_seconds, address=member.address
                )
            except GeraftError as error:
                answers[member.id] = error
        return answers

    def wait_for_topics(
        self, topics: bytes, after: int, seconds: float, answered: Callable[[int, BaseException | None], None]
    ) -> None:
        """Send one WAIT call, which the leader answers once an entry after the index `after` notifies one of the
        topics.

        seconds: the timeout of the call.
        answered: a function that receives the commit index or the error. It is called in any thread, and must not
            block.

        Raises NothingHappened errors if the call can't be sent.
        """
        self.gateway.poller.note_call()
        try:
            connection, direct = self.gateway.route(monotonic() + ROUTE_SECONDS)
        except GeraftError as error:
            self.gateway.view.note_retry(error)  # a caller with stale reads has no other call that fails
            raise

        def sink(calls: list[RemoteCall]) -> None:
            index, error = calls[0].value, calls[0].error
            if isinstance(error, GeraftError):
                with suppress(NodeStopped, NodeForked):  # the client was closed
                    self._learn(connection.address, error)
            answered(index, error)

        call = RemoteCall(
            CallKind.WAIT,
            topics,
            deadline=monotonic() + seconds,
            number=0,
            sink=sink,
            wait_for_leader=False,
            caller=self._caller,
            min_index=after,
        )
        call.is_call = False
        connection.submit([call], forwarded=direct)

    # Feeds

    def ask_feed(self, ask: FeedRequest) -> FeedPage:
        return self.ask_feed_at("", ask)

    def ask_feed_at(self, address: str, ask: FeedRequest) -> FeedPage:
        """Send the request of a Feed to the address. "" means the leader, or any server if no leader is known."""
        if self._caller is not None:
            ask = ask._replace(client=self._caller.client)
        gateway = self.gateway
        gateway.poller.note_call()
        deadline = monotonic() + (ask.wait_seconds or self.timeout_seconds) + time_limits.client_feed_grace_seconds
        address = address or self.choose_server(deadline)
        deadline += ask.bytes_max / SLOWEST_BYTES  # the page's time on a slow link; pings notice a silent server

        def ask_node(method: str, request: Any, answer_type: Any) -> Any:
            return gateway.requests.ask(
                address, method, request, answer_type, deadline, changes_something=ask.mark is not None
            )

        try:
            return ask_by(ask_node, ask)
        except Unreachable, UnknownGroup, OutcomeUnknown:
            gateway.view.note_unreachable(address)
            raise

    # The node and its cluster

    def choose_server(self, deadline: float) -> str:
        """Return the address for a request that is sent only once: the leader, or another server if the leader is
        unknown or does not respond."""
        gateway = self.gateway
        first = gateway.any_server(deadline).address  # This may find a leader that has just frozen.
        if not gateway.view.leader:
            return first
        return gateway.answering_leader(deadline) or gateway.any_server(deadline).address

    def ask_any(self, deadline: float, ask: Callable[[str, float], T]) -> T:
        """Return ask(address, deadline) for the leader, or for another server if the leader is unreachable or silent.

        Use this only for requests that change nothing. The leader gets only a part of the time, so that time remains
        for another server.
        """
        gateway = self.gateway
        first = gateway.any_server(deadline).address
        patience = patience_until(deadline)
        try:
            return ask(first, patience)
        except Unreachable, UnknownGroup:
            gateway.view.note_unreachable(first)
            was_silent = monotonic() >= patience
        probe = gateway.search.probe(deadline) if was_silent else gateway.search.find_any(deadline)
        if not probe.answers and not was_silent:
            raise probe.no_answer_error()
        return ask(gateway.view.leader or next(iter(list(probe.answers)), first), deadline)

    def status(self, timeout_seconds: float, makes_read: bool = False) -> NodeStatus:
        return self.ask_any(monotonic() + timeout_seconds, partial(self.status_at, makes_read=makes_read))

    def status_at(
        self, address: str, deadline: float, *, is_named: bool = False, makes_read: bool = False
    ) -> NodeStatus:
        """Return the status of one server.

        is_named: True if the user has specified the server. The server may then belong to another cluster, unless the
        client is restricted to the cluster of a given store.
        makes_read: whether the server first makes the current read of a readiness probe.
        """
        of_any_cluster = is_named and self.gateway.checked.takes_first_cluster
        request = pb.StatusReq(makes_read=makes_read)
        try:
            record = self.gateway.requests.ask(
                address, "Status", request, pb.StatusRep, deadline, of_any_cluster=of_any_cluster
            )
        except Unreachable, UnknownGroup:
            self.gateway.view.note_unreachable(address)
            raise
        return decode_status(record)

    def measurements(self, timeout_seconds: float) -> Measurements:
        return self.ask_any(monotonic() + timeout_seconds, self.measurements_at)

    def measurements_at(self, address: str, deadline: float) -> Measurements:
        return decode_measurements(
            self.gateway.requests.ask(address, "Measure", pb.MeasureReq(), pb.MeasureRep, deadline)
        )

    def cluster_info(self, timeout_seconds: float) -> ClusterInfo:
        gateway = self.gateway
        deadline = monotonic() + timeout_seconds
        leader = gateway.view.leader
        was_silent = False
        if leader:
            patience = patience_until(deadline)
            try:
                return _cluster_info(gateway.who_leads(leader, patience))
            except NothingHappened:
                gateway.view.note_unreachable(leader)
                was_silent = monotonic() >= patience
        probe = gateway.search.probe(deadline) if was_silent else gateway.search.find_any(deadline)
        answers = sorted(probe.answers.values(), key=lambda answer: (answer.term, bool(answer.leader_id)))
        if answers:
            return _cluster_info(answers[-1])
        if was_silent and monotonic() < deadline:  # it may only be slow
            return _cluster_info(gateway.who_leads(leader, deadline))
        raise probe.no_answer_error()

    def wait_for_leader(self, timeout_seconds: float) -> str:
        def ask(seconds: float) -> str:
            leader_id = RemoteRoute.cluster_info(self, seconds).leader_id
            if not leader_id:
                silent = ", ".join(sorted(self.gateway.view.unreachable_since.copy()))
                raise NoLeader(f"no leader is known{silent and f' (no answer from {silent})'}")
            return leader_id

        return self._repeat(timeout_seconds, ask)

    def _repeat(self, timeout_seconds: float, ask: Callable[[float], T]) -> T:
        """Call `ask` with the remaining seconds until it succeeds, and return its result. Only errors that allow a
        retry are retried."""
        deadline = monotonic() + timeout_seconds
        return retry_until(
            deadline, lambda: ask(max(deadline - monotonic(), time_limits.client_last_attempt_seconds)), self.may_retry
        )

    def take_snapshot(self, timeout_seconds: float) -> int:
        return self.take_snapshot_at(self.choose_server(monotonic() + timeout_seconds), timeout_seconds)

    def take_snapshot_at(self, address: str, timeout_seconds: float) -> int:
        answer = self.gateway.requests.ask(
            address,
            "TakeSnapshot",
            pb.TakeSnapshotReq(timeout_ms=timeout_in_ms(timeout_seconds)),
            pb.TakeSnapshotRep,
            monotonic() + timeout_seconds,
            changes_something=True,
            metadata=self.metadata,
        )
        index: int = answer.index
        return index

    def administer(self, admin_request: AdminRequest) -> None:
        AdminSender(self.gateway, self.metadata, partial(self.cluster_info, self.timeout_seconds)).send(admin_request)


def _timed_out(kind: CallKind, asked: str) -> GeraftError:
    if kind in READ_KINDS:
        return timeout_error(ReadTimeout, f"{asked} did not answer the read")
    return timeout_error(
        OutcomeUnknown, f"{asked} did not answer", ": the write may have happened, or may still happen"
    )


def _members(records: Iterable[pb.Member]) -> tuple[Member, ...]:
    return tuple(sorted(Member(record.id, record.address, record.store_id) for record in records))


def _cluster_info(record: pb.ClusterInfoRep) -> ClusterInfo:
    configuration = record.configuration
    learners = _members(configuration.learners)
    everyone = {*_members(configuration.outgoing), *learners, *_members(configuration.voters)}
    return ClusterInfo(
        cluster_id=record.cluster_id,
        generation=record.generation,
        term=record.term,
        leader_id=record.leader_id,
        leader_address=record.leader_address,
        members=tuple(sorted(everyone)),
        learners=learners,
        identity=record.identity,
    )
