"""Client: blocking calls to a cluster from a process without a node."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from copy import copy
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self
from weakref import finalize

from geraft import tracing
from geraft.calls.fresh_reads import FreshReads
from geraft.calls.requests import (
    LOCAL_CONSISTENCIES,
    READ_KINDS,
    Call,
    CallKind,
    Consistency,
    RemoteCall,
    RemoteCaller,
    SessionWrite,
    check_index,
    checked_consistency,
    timeout_in_ms,
)
from geraft.client.backups import Backup, keep_connection, request_backup, request_leader_backup
from geraft.client.binding import Binding, FirstCluster, OtherIncarnation
from geraft.client.gateway import Connection, Gateway, Metadata, Seeds, parse_seeds
from geraft.client.membership import MembershipCalls
from geraft.client.retry import AttemptTime, retry_until
from geraft.client.rights import RightsCalls
from geraft.client.session import WriteSession
from geraft.client.write_batches import check_command, collect_answers, split_into_batches
from geraft.config import MIB, Setting
from geraft.core.membership import Member
from geraft.errors import (
    ConfigError,
    GeraftError,
    NodeForked,
    NodeFull,
    NodeStopped,
    NoLeader,
    NothingHappened,
    NotLeader,
    OutcomeUnknown,
    ReadTimeout,
    SessionExpired,
    StateDiverged,
    UnknownGroup,
    Unreachable,
    WrongCluster,
)
from geraft.feeds.feed import Feed, drop_request
from geraft.feeds.items import FeedPage, FeedRequest, FeedSource
from geraft.names import checked_address
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.measurements import Measurements, decode_measurements
from geraft.runtime.status import ClusterInfo, NodeStatus, decode_status
from geraft.security.secret import credentials_from
from geraft.security.tls import Tls
from geraft.threads.native import monotonic, start_native_thread
from geraft.threads.per_process import ProcessBound, ProcessLocal
from geraft.threads.waiters import check_timeout
from geraft.transport.audit_log import ON_BEHALF_OF_KEY
from geraft.transport.feed_rpcs import ask_by
from geraft.transport.groups import check_group
from geraft.transport.grpc_mode import interpreter_is_ending
from geraft.transport.lazy_grpc import grpc
from geraft.transport.limits import SLOWEST_BYTES

FEED_GRACE_SECONDS = 2.0
"""How much longer than its wait time a node may take to answer a feed request."""
ROUTE_SECONDS = 0.1
"""How long a caller that waits for topics looks for the leader, before it polls instead."""


@dataclass(frozen=True, eq=False)
class _ProcessState:
    """The resources of a client in one process. They are closed when the client is garbage-collected."""

    gateway: Gateway
    session: WriteSession | None


def _close_dropped(gateway: Gateway) -> None:
    """Close the connections of a client that was garbage-collected, as its hub would keep their sockets open.

    Runs in its own thread, as garbage collection may start anywhere, also while a lock is held that this needs.
    """
    if not gateway.closed and not gateway.forked:
        with suppress(NodeStopped):  # no thread can be started: the process ends
            start_native_thread(gateway.close, name="geraft close")


class Client(MembershipCalls, RightsCalls, ProcessBound):
    """Reads from and writes to a cluster. Finds the leader by itself, and follows it.

        with Client("127.0.0.1:7001,127.0.0.1:7002") as client:
            client.apply(b"deposit 10")

    seeds: addresses "host:port" of some servers, as a list or in one string with commas; the client learns the others.
    Or a function that returns them, which is called again whenever no leader is known: for addresses that change. The
    constructor sends nothing.

    A client stays with the first cluster that it reaches, also after a restore or a recovery of it. It sends no call to
    a server of another cluster, and raises WrongCluster if only such servers answer.

    A client is safe in any number of threads and greenlets, which share one stream. In a forked child it works too,
    with its own connections and its own session.

    Each call blocks only its caller, for at most timeout_seconds (default: that of the client). Within that time, reads
    are retried, and writes that certainly did not happen. A write that may have happened is not retried, and raises
    OutcomeUnknown.

    exactly_once: also retry writes that may have happened, and apply them once nevertheless. The client opens a session
    in the replicated state at its first write, and numbers its writes (Raft dissertation 6.3). Off by default, as the
    number of sessions is limited, and many writes are idempotent: see docs/client.md.

    group: the group to use, where the server processes host several. Servers without this group are skipped; if no
    server has it, calls raise UnknownGroup at their time limit.

    read_from: the server that reads are sent to: "leader", or "any" for all members in turn. A server that does not
    lead asks the leader first, except for stale reads.

    secret: the secret of the cluster, which allows every call. By default the variable GERAFT_SECRET, unless tls is
    given; "" for none.

    tls: the client's certificate and the authorities of the cluster, as a Tls or the directory of the files. A call
    that the client's role does not allow raises AccessDenied.
    """

    def __init__(
        self,
        seeds: Seeds | Callable[[], Seeds],
        timeout_seconds: float = 5.0,
        *,
        exactly_once: bool = False,
        group: str = "",
        read_from: str = "leader",
        message_bytes_max: int = 256 * MIB,
        secret: str | None = None,
        tls: Tls | str | os.PathLike[str] | None = None,
    ) -> None:
        _check_read_from(read_from)
        check_group(group)
        check_timeout(timeout_seconds)
        if not timeout_seconds:
            raise ConfigError("timeout_seconds must be above 0")
        self._seeds = seeds if callable(seeds) else parse_seeds(seeds)
        self._timeout_seconds = timeout_seconds
        self._read_from = read_from
        self._group = group
        self._message_bytes_max = message_bytes_max
        self._tls = credentials_from(tls, secret)
        self._exactly_once = exactly_once
        self._fresh_reads = FreshReads()
        self._closed = False
        self._caller: RemoteCaller | None = None
        self._for: Metadata = ()
        self._own: ProcessLocal[_ProcessState] = ProcessLocal()
        self._binding = self._make_binding()
        self._here()

    def _make_binding(self) -> Binding:
        return FirstCluster()

    def _make_own(self) -> _ProcessState:
        if self._closed:
            raise NodeStopped("the client was closed")
        gateway = self._make_gateway()
        session = WriteSession(self._send_of_session, self._may_retry) if self._exactly_once else None
        own = _ProcessState(gateway, session)
        finalize(own, _close_dropped, gateway).atexit = False
        return own

    def _make_gateway(self) -> Gateway:
        return Gateway(self._seeds, self._message_bytes_max, self._group, self._tls, self._binding)

    def _here(self) -> _ProcessState:
        """Return the resources of this process; a forked child creates its own at its first call."""
        return self._own.made() or self._own.get(self._make_own)

    @property
    def _gateway(self) -> Gateway:
        return self._here().gateway

    @property
    def _session(self) -> WriteSession | None:
        """The session for writes; None for a client that acts for others, whose writes are not part of a session."""
        return self._here().session if self._caller is None else None

    def __repr__(self) -> str:
        group = f"group {self._group} at " if self._group else ""
        seeds = parse_seeds(self._seeds()) if callable(self._seeds) else self._seeds
        return f"<Client of {group}{', '.join(seeds)}>"

    @property
    def servers(self) -> tuple[str, ...]:
        """All known addresses: the seeds and the members."""
        return self._gateway.servers

    @property
    def exactly_once(self) -> bool:
        """Whether each write is applied exactly once."""
        return self._exactly_once

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Waiting reads end with NodeStopped, and writes with OutcomeUnknown.

        A session is closed first, which blocks for at most a second.
        """
        if self._closed:
            return
        own = self._own.made()  # None in a forked child that has not used the client
        if own is not None and own.session is not None:
            own.session.close()
        self._closed = True
        if own is not None:
            own.gateway.close()

    def acting_for(self, who: str, client: str = "") -> Self:
        """Return this client for calls on behalf of another one, for servers that forward requests.

        who: a description for the log of administrative operations. client: the name of the other client in access
        rules, which then limit writes, reads and feeds. The result shares all connections, so it need not be closed. It
        has no session: writes that may have happened are not repeated.
        """
        other = copy(self)
        other._caller = RemoteCaller(client)
        other._for = ((ON_BEHALF_OF_KEY, who.encode(errors="replace")),)
        return other

    # Writes and reads

    def apply(self, command: bytes, timeout_seconds: float | None = None) -> bytes:
        """Write a command; blocks until it is applied, and returns the app's reply.

        Raises NothingHappened errors (NoLeader, Unreachable, ProposalDropped: safe to retry), Rejected errors (Refused
        has the app's reason), AnswerLost if the command was applied but its reply can't be returned, and OutcomeUnknown
        if it may have been applied, or may still be. With exactly_once, OutcomeUnknown comes only at the time limit, or
        as SessionExpired; AnswerForgotten means that the command was applied, with a reply too large to be kept.
        """
        reply: bytes = self._call(CallKind.APPLY, command, timeout_seconds)
        return reply

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float | None = None) -> list[bytes | GeraftError]:
        """Write many commands, each like apply, in few round trips: a thousand take little more time than one.

        Returns the app's reply for each, or the error that apply would have raised. The commands are not a transaction.
        They stand in the log in this order, unless some had to be repeated, or one is larger than 64 KiB. Blocks until
        all are answered, for at most the time limit. Raises CommandTooLarge and ConfigError before anything is written.
        """
        deadline = self._deadline(timeout_seconds)
        portions = split_into_batches(commands, self._message_bytes_max)
        session = self._session
        if session is None:
            return [answer for portion in portions for answer in self._write_all(portion, deadline)]
        return [
            answer
            for portion in portions
            for answer in session.write_all(CallKind.APPLY, portion, deadline, self._attempt_all)
        ]

    def _write_all(self, commands: list[bytes], deadline: float) -> list[Any]:
        """Write the commands; those that certainly did not happen are retried."""
        answers: list[Any] = [None] * len(commands)
        left = [*range(len(commands))]

        def attempt() -> None:
            nonlocal left
            calls = [Call(CallKind.APPLY, commands[at], deadline=deadline, caller=self._caller) for at in left]
            for at, answer in zip(left, self._attempt_all(calls), strict=True):
                answers[at] = answer
            left = [at for at in left if self._may_retry(answers[at])]
            if left:
                raise answers[left[0]]

        try:
            retry_until(deadline, attempt, self._may_retry)
        except GeraftError as error:
            for at in left:  # no server may have been available for the last attempt
                answers[at] = error
        return answers

    def _attempt_all(self, calls: list[Call]) -> list[Any]:
        """Make one attempt with all calls, at one server; return answers or errors. Raises if none can be asked."""
        gateway = self._here().gateway
        gateway.use()
        connection, direct = gateway.route(calls[0].deadline)
        asked = connection.address
        with ExitStack() as spans:
            for call in calls:
                call.wait_for_leader = False  # as in _attempt
                spans.enter_context(tracing.follow(call))
            connection.submit(calls, forwarded=direct)
            answers = collect_answers(calls, lambda: _timed_out(CallKind.APPLY, asked))
        self._learn(gateway, asked, next((one for one in answers if isinstance(one, GeraftError)), None))
        return answers

    def commit(self, command: bytes, timeout_seconds: float | None = None) -> int:
        """Write a command; blocks only until it is committed, and returns its log index. Raises the errors of apply.

        With exactly_once it blocks until the command is applied, and returns the index at which it was.
        """
        index: int = self._call(CallKind.COMMIT, command, timeout_seconds)
        return index

    def read(
        self,
        request: bytes,
        consistency: Consistency | str | None = None,
        timeout_seconds: float | None = None,
        *,
        address: str = "",
        read_from: str = "",
        min_index: int = 0,
        max_age_seconds: float | None = None,
    ) -> bytes:
        """Query the app; blocks until it has answered.

        consistency: "linearizable" (default) includes every write that was answered before. "lease" does too, as long
        as clocks run at the same speed, and is faster. "stale" returns the applied state of the asked server.
        min_index: a stale read that waits until the server has applied this entry; with the result of commit, it
        includes that write on any server. max_age_seconds: a stale read that includes all writes answered at least this
        long ago; the leader is asked at most once in this time. address: the server for a stale read, by default any.
        read_from: as in Client, for this call.

        Raises NothingHappened errors, ReadTimeout among them, and ReadFailed.
        """
        if max_age_seconds is not None:
            seconds = self._timeout_seconds if timeout_seconds is None else timeout_seconds
            min_index, timeout_seconds = self._fresh_reads.begin(
                max_age_seconds, consistency, min_index, seconds, self.read_index
            )
            consistency = Consistency.STALE
        level = checked_consistency(consistency, min_index)
        if read_from:
            _check_read_from(read_from)
        if address:
            if level not in LOCAL_CONSISTENCIES:
                raise ConfigError('address is for consistency="stale": other reads are the leader\'s to answer')
            address = checked_address(address)
        spread = (read_from or self._read_from) == "any" and not address
        reply: bytes = self._call(CallKind.READ, request, timeout_seconds, level, address, spread, min_index)
        return reply

    def read_everywhere(self, request: bytes, timeout_seconds: float = 1.0) -> dict[str, bytes | GeraftError]:
        """Send a stale read to each member, learners included; return the answers or errors by id.

        Blocks for at most timeout_seconds for each member. Raises NothingHappened errors if the members are unknown.
        """
        info = self.cluster_info()
        answers: dict[str, bytes | GeraftError] = {}
        for member in (*info.members, *info.learners):
            try:
                answers[member.id] = self.read(request, "stale", timeout_seconds, address=member.address)
            except GeraftError as error:
                answers[member.id] = error
        return answers

    def wait_until_applied(self, index: int, timeout_seconds: float | None = None, *, address: str = "") -> int:
        """Block until a server has applied the entry at index, as returned by commit; return its last applied index.

        address: the server, by default any. Raises NothingHappened errors, such as ReadTimeout.
        """
        check_index(index, "index")
        address = checked_address(address) if address else ""
        applied: int = self._call(CallKind.INDEX, b"", timeout_seconds, Consistency.REACHED, address, min_index=index)
        return applied

    def read_index(self, timeout_seconds: float | None = None) -> int:
        """Return an index that covers every write that was answered before. Like RaftNode.read_index."""
        index: int = self._call(CallKind.INDEX, b"", timeout_seconds)
        return index

    def _wait_for_topics(
        self, topics: bytes, after: int, seconds: float, answered: Callable[[int, BaseException | None], None]
    ) -> None:
        """Send a WAIT call once, for geraft.watches.listener. Raises NothingHappened errors if it can't be sent.

        answered: gets the index or the error, on any thread; must not block.
        """
        gateway = self._gateway
        gateway.use()
        connection, direct = gateway.route(monotonic() + ROUTE_SECONDS)

        def sink(calls: list[RemoteCall]) -> None:
            index, error = calls[0].value, calls[0].error
            if isinstance(error, GeraftError):
                with suppress(NodeStopped, NodeForked):  # the client was closed
                    self._learn(gateway, connection.address, error)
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

    def _call(
        self,
        kind: CallKind,
        message: bytes,
        timeout_seconds: float | None,
        consistency: Consistency = Consistency.LINEARIZABLE,
        address: str = "",
        spread: bool = False,
        min_index: int = 0,
    ) -> Any:
        if kind not in READ_KINDS:
            check_command(message)
        elif not isinstance(message, bytes):
            raise ConfigError(f"a request must be bytes, not {type(message).__name__}")
        session = self._session
        deadline = self._deadline(timeout_seconds)
        if kind not in READ_KINDS:
            if session is not None:
                return session.write(kind, message, deadline)
            return retry_until(
                deadline, lambda: self._attempt(kind, message, consistency, address, deadline), self._may_retry
            )
        time = AttemptTime(deadline)
        return retry_until(
            deadline,
            lambda: self._attempt(
                kind, message, consistency, address, time.next(), spread=spread, min_index=min_index, until=deadline
            ),
            self._may_retry,
        )

    def _send_of_session(self, kind: CallKind, command: bytes, session: SessionWrite, deadline: float) -> Any:
        return self._attempt(kind, command, Consistency.LINEARIZABLE, "", deadline, session)

    def _attempt(
        self,
        kind: CallKind,
        message: bytes,
        consistency: Consistency,
        address: str,
        deadline: float,
        session: SessionWrite | None = None,
        spread: bool = False,
        min_index: int = 0,
        until: float = 0.0,
    ) -> Any:
        """Make one attempt, and report the result to the gateway. until: limit for a read whose large answer is
        arriving.
        """
        gateway = self._here().gateway
        gateway.use()
        direct = True
        connection: Connection
        if address:
            connection = gateway.connection(address)
        elif spread:
            connection, direct = gateway.spread(deadline), False
        elif consistency in LOCAL_CONSISTENCIES:
            connection = gateway.any_server(deadline)
        else:
            connection, direct = gateway.route(deadline)
        # Without a leader, the server answers at once, so that the client can try another one.
        call = Call(
            kind,
            message,
            deadline=deadline,
            wait_for_leader=False,
            consistency=consistency,
            session=session,
            min_index=min_index,
            caller=self._caller,
        )
        asked = connection.address
        try:
            with tracing.follow(call):
                connection.submit([call], forwarded=direct)
                try:
                    value = call.result(deadline - monotonic(), lambda: _timed_out(kind, asked))
                except ReadTimeout:
                    if call.done or not connection.wait_for_large_answer(call, until):
                        raise
                    value = call.result(0.0, lambda: _timed_out(kind, asked))
        except GeraftError as error:
            self._learn(gateway, asked, error)
            raise
        gateway.reached(asked)
        return value

    @staticmethod
    def _learn(gateway: Gateway, asked: str, error: GeraftError | None) -> None:
        """Report to the gateway what an answer says about its server. Raises NodeStopped if the client was closed."""
        match error:
            case NotLeader():
                gateway.not_leader(asked, error.leader_address)
            case None | SessionExpired():
                gateway.reached(asked)
            case NoLeader() | NodeStopped() | OutcomeUnknown() | ReadTimeout() | StateDiverged():
                gateway.not_leader(asked, "")  # the next call probes the servers first
            case NodeFull():
                gateway.full(asked)
            case OtherIncarnation():
                gateway.unreachable(asked)
                gateway.probe(monotonic())  # decides whether to follow; a call with an address would start no probe
            case Unreachable() | UnknownGroup():
                gateway.unreachable(asked)
                gateway.check()  # raises NodeStopped if the client was closed meanwhile

    def _may_retry(self, error: BaseException) -> bool:
        """Return whether nothing happened, and another attempt may succeed."""
        hopeless = isinstance(error, NodeForked) or self._closed or interpreter_is_ending()
        return isinstance(error, NothingHappened) and not hopeless and not _is_final(error)

    def channel(self) -> grpc.Channel:
        """Return a gRPC channel that follows the leader, for stubs of your own services that run beside each node.

            stub = BankStub(client.channel())

        Each call goes to the server that leads when it starts, and stays there. The service has to be available on the
        node's port (make_raft_service). Without a leader, a call raises grpc.RpcError with UNAVAILABLE after at most a
        second; with wait_for_ready=True it waits for one until its timeout. Closing the client or the channel ends
        calls with CANCELLED.

        Safe in any thread and greenlet, also in patched processes. See docs/services.md.
        """
        from geraft.client.channel import LeaderChannel  # imported here, as it loads gRPC

        return LeaderChannel(lambda: self._gateway)

    # Feeds

    def feed(
        self,
        name: str = "",
        *,
        after: int | None = None,
        new_after: int = 0,
        timeout_seconds: float | None = None,
    ) -> Feed:
        """Return an iterator over all committed and applied commands, like RaftNode.feed, with one position for the
        cluster.

        The feed continues when the asked server changes. It asks the leader, or with read_from="any" another member
        while that answers, whose items may be a heartbeat late. Requires the role write.
        """
        source = FeedSource(self._ask_feed_of_one(), lambda: self._closed)
        return Feed(source, name, after=after, new_after=new_after, shared=True, timeout_seconds=timeout_seconds)

    def _ask_feed_of_one(self) -> Callable[[FeedRequest], FeedPage]:
        """Return a function like ask_feed that stays with one member as long as it answers."""
        address = ""

        def ask(ask: FeedRequest) -> FeedPage:
            nonlocal address
            if not address and self._read_from == "any":
                deadline = monotonic() + self._timeout_seconds
                for _ in range(2):  # one of two members in turn does not lead
                    address = self._gateway.spread(deadline).address
                    if address != self._gateway.leader:
                        break
            try:
                return self.ask_feed(ask, address=address)
            except NothingHappened:
                address = ""
                raise

        return ask

    def drop_feed(self, name: str, *, store_id: str = "", timeout_seconds: float | None = None) -> None:
        """Delete a feed that is no longer used. store_id: that of the node whose feed it is, as shown by status."""
        seconds = self._timeout_seconds if timeout_seconds is None else timeout_seconds
        self.ask_feed(drop_request(name, store_id=store_id, of_node=False, timeout_seconds=seconds))

    def ask_feed(self, ask: FeedRequest, *, address: str = "") -> FeedPage:
        """Send the request of a Feed. address: the server, by default the leader or else any."""
        if self._caller is not None:
            ask = ask._replace(client=self._caller.client)
        gateway = self._gateway
        gateway.use()
        deadline = monotonic() + (ask.wait_seconds or self._timeout_seconds) + FEED_GRACE_SECONDS
        address = address or gateway.any_server(deadline).address
        deadline += ask.bytes_max / SLOWEST_BYTES  # the page's time on a slow link; pings notice a silent server

        def ask_node(method: str, request: Any, answer_type: Any) -> Any:
            return gateway.ask(address, method, request, answer_type, deadline, changes_something=ask.mark is not None)

        try:
            return ask_by(ask_node, ask)
        except (Unreachable, UnknownGroup, OutcomeUnknown):
            gateway.unreachable(address)
            raise

    def ask_signals(self, after: int, wait_seconds: float, address: str) -> pb.ReadSignalsRep:
        """Return the signals of the node at the address after this number; for geraft.node.signal_listener."""
        deadline = monotonic() + wait_seconds + FEED_GRACE_SECONDS
        request = pb.ReadSignalsReq(after=after, timeout_ms=timeout_in_ms(wait_seconds))
        answer: pb.ReadSignalsRep = self._gateway.ask(address, "ReadSignals", request, pb.ReadSignalsRep, deadline)
        return answer

    # Status and administration

    def status(self, address: str = "", timeout_seconds: float | None = None) -> NodeStatus:
        """Return the status of one server and its view of the peers. address: by default the leader, else any.

        The server at a given address may belong to another cluster; the status tells which.
        """
        deadline = self._deadline(timeout_seconds)
        of_any_cluster = bool(address) and isinstance(self._binding, FirstCluster)
        address = checked_address(address) if address else self._gateway.any_server(deadline).address
        try:
            record = self._gateway.ask(
                address, "Status", pb.StatusReq(), pb.StatusRep, deadline, of_any_cluster=of_any_cluster
            )
        except (Unreachable, UnknownGroup):
            self._gateway.unreachable(address)
            raise
        return decode_status(record)

    def measurements(self, address: str, timeout_seconds: float | None = None) -> Measurements:
        """Return the latencies measured by the server at the address (RaftNode.measurements). Raises Unreachable."""
        deadline = self._deadline(timeout_seconds)
        record = self._gateway.ask(checked_address(address), "Measure", pb.MeasureReq(), pb.MeasureRep, deadline)
        return decode_measurements(record)

    def unreached(self, address: str, timeout_seconds: float | None = None) -> dict[str, str]:
        """Return the members that the server at the address can't reach, with the reasons, by id. It tries each of them
        now.

        Raises Unreachable, and Rejected if the server's release does not support this.
        """
        deadline = self._deadline(timeout_seconds)
        record = self._gateway.ask(checked_address(address), "Reach", pb.ReachReq(), pb.ReachRep, deadline)
        return dict(record.silent)

    def take_snapshot(self, address: str, timeout_seconds: float = 60.0) -> int:
        """Let the server at the address create a snapshot; blocks until it is recorded, and returns its index.

        Raises SnapshotFailed, Unreachable, and OutcomeUnknown if it may still be created.
        """
        address = checked_address(address)
        deadline = self._deadline(timeout_seconds)
        request = pb.TakeSnapshotReq(timeout_ms=timeout_in_ms(timeout_seconds))
        answer = self._gateway.ask(
            address,
            "TakeSnapshot",
            request,
            pb.TakeSnapshotRep,
            deadline,
            changes_something=True,
            metadata=self._for,
        )
        index: int = answer.index
        return index

    def backup(self, address: str = "", timeout_seconds: float = 600.0, *, only_leader: bool = False) -> Backup:
        """Let the leader, or the server at the address, create a snapshot, and return it as the bytes of a backup file.

            with open("monday.geraft", "wb") as file:
                file.writelines(client.backup().pieces)

        A backup of the leader includes every write that was answered before. Blocks until the first bytes arrive.
        timeout_seconds: limit for the whole transfer. Raises SnapshotFailed, NoLeader and Unreachable; with an address
        and only_leader also NotLeader.
        """
        check_timeout(timeout_seconds)
        if address:
            address = checked_address(address)
            backup = request_backup(self._gateway, address, timeout_seconds, of_leader=only_leader, metadata=self._for)
        else:
            backup = request_leader_backup(self._gateway, self.cluster_info, timeout_seconds, self._for)
        return keep_connection(backup, self)

    def cluster_info(self, timeout_seconds: float | None = None) -> ClusterInfo:
        """Return the leader and the members, as known by the leader, or else by the server with the latest term."""
        deadline = self._deadline(timeout_seconds)
        leader = self._gateway.leader
        if leader:
            try:
                return _cluster_info(self._gateway.who_leads(leader, deadline))
            except NothingHappened:
                self._gateway.unreachable(leader)
        probe = self._gateway.probe(deadline)
        answers = sorted(probe.answers.values(), key=lambda answer: (answer.term, bool(answer.leader_id)))
        if not answers:
            raise probe.no_answer_error()
        return _cluster_info(answers[-1])

    def get_config(self, address: str, timeout_seconds: float | None = None) -> tuple[Setting, ...]:
        """Return the present settings of the server at the address. Raises Unreachable."""
        address = checked_address(address)
        deadline = self._deadline(timeout_seconds)
        return _settings(self._gateway.ask(address, "GetConfig", pb.GetConfigReq(), pb.GetConfigRep, deadline))

    def tune_config(
        self, changes: Mapping[str, float], address: str, timeout_seconds: float | None = None
    ) -> tuple[Setting, ...]:
        """Change settings of the server at the address, all or none; return all its settings after the change.

        Raises ConfigError, Unreachable, and OutcomeUnknown if the change may have been made; repeating it is safe.
        """
        address = checked_address(address)
        deadline = self._deadline(timeout_seconds)
        request = pb.TuneConfigReq(changes=changes)
        return _settings(
            self._gateway.ask(
                address,
                "TuneConfig",
                request,
                pb.TuneConfigRep,
                deadline,
                changes_something=True,
                metadata=self._for,
            )
        )

    def _deadline(self, timeout_seconds: float | None) -> float:
        """Return the deadline. Raises ConfigError for an invalid time limit."""
        if timeout_seconds is None:
            timeout_seconds = self._timeout_seconds
        else:
            check_timeout(timeout_seconds)
        deadline: float = monotonic() + timeout_seconds
        return deadline


def _is_final(error: BaseException) -> bool:
    return isinstance(error, WrongCluster) and error.is_final


def _timed_out(kind: CallKind, asked: str) -> GeraftError:
    if kind in READ_KINDS:
        return ReadTimeout(f"{asked} did not answer the read in time")
    return OutcomeUnknown(f"{asked} did not answer in time: the write may have happened, or may still happen")


def _check_read_from(wanted: str) -> None:
    if wanted not in ("leader", "any"):
        raise ConfigError(f'read_from must be "leader" or "any", not {wanted!r}')


def _settings(record: pb.GetConfigRep | pb.TuneConfigRep) -> tuple[Setting, ...]:
    return tuple(
        Setting(
            setting.name,
            int(setting.value) if setting.value.is_integer() else setting.value,
            setting.tunable,
            setting.cluster,
        )
        for setting in record.settings
    )


def _members(records: Iterable[pb.Member]) -> tuple[Member, ...]:
    return tuple(sorted(Member(record.id, record.address, record.store_id) for record in records))


def _cluster_info(record: pb.ClusterInfoRep) -> ClusterInfo:
    configuration = record.configuration
    learners = _members(configuration.learners)
    everyone = {*_members(configuration.outgoing), *learners, *_members(configuration.voters)}
    return ClusterInfo(
        cluster_id=record.cluster_id,
        term=record.term,
        leader_id=record.leader_id,
        leader_address=record.leader_address,
        members=tuple(sorted(everyone)),
        learners=learners,
        identity=record.identity,
    )
