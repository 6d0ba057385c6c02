"""Client: blocking calls to a cluster from a process that runs no node."""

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
    LOCAL,
    READ_KINDS,
    Call,
    Caller,
    CallKind,
    Consistency,
    SessionWrite,
    check_index,
    checked_consistency,
    in_ms,
)
from geraft.client.backups import Backup, backup_of, backup_of_leader, with_held
from geraft.client.gateway import Connection, Gateway, Metadata, Seeds, parse_seeds
from geraft.client.membership import MembershipCalls
from geraft.client.retry import AttemptTime, retry_until
from geraft.client.rights import RightsCalls
from geraft.client.session import WriteSession
from geraft.client.write_batches import answers_of, check_command, portions_of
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
)
from geraft.feeds.feed import Feed, dropping
from geraft.feeds.items import Ask, Page, Source
from geraft.names import checked_address
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.measurements import Measurements, decode_measurements
from geraft.runtime.status import ClusterInfo, NodeStatus, decode_status
from geraft.security.tls import Tls, checked_tls
from geraft.threads.native import monotonic, start_native_thread
from geraft.threads.per_process import OfOneProcess, ProcessLocal
from geraft.threads.waiters import check_timeout
from geraft.transport.audit_log import FOR_KEY
from geraft.transport.feed_rpcs import ask_by
from geraft.transport.groups import check_group
from geraft.transport.grpc_mode import interpreter_ends
from geraft.transport.lazy_grpc import grpc

FEED_GRACE_SECONDS = 2.0
"""For so long the answer of a node is waited for that waits for the next entry."""


@dataclass(frozen=True, eq=False)
class _Own:
    """What a client has in one process, and what ends with it if nobody closes the client."""

    gateway: Gateway
    session: WriteSession | None


def _close_dropped(gateway: Gateway) -> None:
    """Close the connections of a client that nobody holds any more: each has sockets, and its hub would keep them.

    On a thread of its own, as Python collects garbage wherever it is, also under a lock that this takes.
    """
    if not gateway.closed and not gateway.forked:
        with suppress(NodeStopped):  # no thread can be started: the process ends
            start_native_thread(gateway.close, name="geraft close")


class Client(MembershipCalls, RightsCalls, OfOneProcess):
    """Writes to and reads from a cluster, through whichever of its servers leads.

        with Client("127.0.0.1:7001,127.0.0.1:7002") as client:
            client.apply(b"deposit 10")

    seeds: addresses "host:port" of some of the servers, as a list or in one string with commas; the others are learnt.
    Or a function that gives them, which is asked again whenever nobody is known to lead: for addresses that move.
    Nothing is asked before the first call. For any number of threads and greenlets: their calls share one stream. In a
    forked child it works by itself, over connections, and a session, of its own.

    Every call blocks only its caller, at most for its timeout_seconds (default: the client's). Reads, and what surely
    did not happen, are tried again within that time; a write that may have happened is not, and raises OutcomeUnknown.

    exactly_once: writes that may have happened are tried again too, and still applied once: the client opens a session
    in the replicated state at its first write and numbers its writes (Raft dissertation 6.3). Off by default, as a
    session is a place in a bounded table, and many writes may as well be applied twice: see docs/client.md.

    group: which of the servers' groups is meant, where their processes hold several. A server that does not have it
    is passed over; if none of them has it, calls raise UnknownGroup when their time is up.

    read_from: whom reads ask, "leader" or "any", which takes the members in turn. Whoever is asked answers; one that is
    not the leader asks it first, but for stale reads.
    tls: the certificate of the client and the authorities of the cluster, a Tls or the directory of the files. A call
    that its role does not allow raises AccessDenied.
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
        self._tls = checked_tls(tls)
        self._exactly_once = exactly_once
        self._fresh_reads = FreshReads()
        self._closed = False
        self._caller: Caller | None = None
        self._for: Metadata = ()
        self._own: ProcessLocal[_Own] = ProcessLocal()
        self._here()

    def _make_own(self) -> _Own:
        if self._closed:
            raise NodeStopped("the client was closed")
        gateway = self._make_gateway()
        session = WriteSession(self._send_of_session, self._may_retry) if self._exactly_once else None
        own = _Own(gateway, session)
        finalize(own, _close_dropped, gateway).atexit = False
        return own

    def _make_gateway(self) -> Gateway:
        return Gateway(self._seeds, self._message_bytes_max, self._group, self._tls)

    def _here(self) -> _Own:
        """What belongs to this process: in a forked child it is made at the first call there."""
        return self._own.made() or self._own.get(self._make_own)

    @property
    def _gateway(self) -> Gateway:
        return self._here().gateway

    @property
    def _session(self) -> WriteSession | None:
        """That of the writes; None for who acts for others, as it writes in its own name."""
        return self._here().session if self._caller is None else None

    def __repr__(self) -> str:
        group = f"group {self._group} at " if self._group else ""
        seeds = parse_seeds(self._seeds()) if callable(self._seeds) else self._seeds
        return f"<Client of {group}{', '.join(seeds)}>"

    @property
    def servers(self) -> tuple[str, ...]:
        """The addresses that it knows: those of the members as far as it has learnt them, and the seeds."""
        return self._gateway.servers

    @property
    def exactly_once(self) -> bool:
        """Whether its writes are applied once, whatever happens on the way."""
        return self._exactly_once

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Calls that wait end: reads with NodeStopped, writes with OutcomeUnknown.

        A session is closed first, for which this blocks a second at most.
        """
        if self._closed:
            return
        own = self._own.made()  # none in a forked child that has not used it: the rest is the parent's
        if own is not None and own.session is not None:
            own.session.close()
        self._closed = True
        if own is not None:
            own.gateway.close()

    def acting_for(self, who: str, client: str = "") -> Self:
        """The same client, for what somebody else asks for: who, in words, for the log of what admins do.

        client: his name as rules have it, so that writes, reads and feeds may do no more with keys than he may.
        For a server that asks for others. It shares all connections, so it needs no close; and no session: writes that
        may have happened are not repeated.
        """
        other = copy(self)
        other._caller = Caller(client)
        other._for = ((FOR_KEY, who.encode(errors="replace")),)
        return other

    # Writes and reads

    def apply(self, command: bytes, timeout_seconds: float | None = None) -> bytes:
        """Write; blocks until the command is applied, and gives the app's reply.

        Raises NothingHappened errors (NoLeader, Unreachable, ProposalDropped: retry freely), Rejected errors (Refused
        with what the app says of the command), AnswerLost if the write happened and its answer can't be given, and
        OutcomeUnknown if the write may have happened or still happen. With exactly_once that comes only when the time
        is up, or as SessionExpired; and AnswerForgotten if it did happen, with an answer too large to be kept.
        """
        reply: bytes = self._call(CallKind.APPLY, command, timeout_seconds)
        return reply

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float | None = None) -> list[bytes | GeraftError]:
        """Write all of these commands, each as apply does, and many at a time: a thousand take little more than one.

        Gives for each the app's reply, or in its place the error that apply would have raised; they are no transaction.
        They stand in the log in this order, unless some had to be sent again or one has more than 64 KiB. Blocks until
        all have an answer, for the timeout at most. Raises CommandTooLarge and ConfigError before anything is written.
        """
        deadline = self._deadline(timeout_seconds)
        portions = portions_of(commands, self._message_bytes_max)
        session = self._session
        if session is None:
            return [answer for portion in portions for answer in self._write_all(portion, deadline)]
        return [
            answer
            for portion in portions
            for answer in session.write_all(CallKind.APPLY, portion, deadline, self._attempt_all)
        ]

    def _write_all(self, commands: list[bytes], deadline: float) -> list[Any]:
        """Have them written; what certainly did not happen is tried again."""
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
            for at in left:  # of which nothing was sent the last time, perhaps
                answers[at] = error
        return answers

    def _attempt_all(self, calls: list[Call]) -> list[Any]:
        """One try of all, at one server; the answers, or the errors in their places. Raises if nobody can be asked."""
        gateway = self._here().gateway
        gateway.use()
        connection, direct = gateway.route(calls[0].deadline)
        asked = connection.address
        with ExitStack() as spans:
            for call in calls:
                call.wait_for_leader = False  # as in _attempt
                spans.enter_context(tracing.follow(call))
            connection.submit(calls, forwarded=direct)
            answers = answers_of(calls, lambda: _timed_out(CallKind.APPLY, asked))
        self._learn(gateway, asked, next((one for one in answers if isinstance(one, GeraftError)), None))
        return answers

    def commit(self, command: bytes, timeout_seconds: float | None = None) -> int:
        """Write like apply, but blocks only until the command is committed, and gives its index. Raises as apply.

        With exactly_once it blocks until the command is applied, and gives the index at which it was.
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
        """Read; blocks until the app has answered.

        consistency: "linearizable", which is the default, sees every write that was answered before; "lease" too, as
        long as clocks keep their speed, and is faster; "stale" is whatever the asked server has applied. min_index:
        makes it a stale read that waits until the server has applied that entry: with what commit gave, it sees that
        write on any server. max_age_seconds: makes it a stale read that sees every write that was answered so long ago;
        to know them the leader is asked once in such a time. address: which server a stale read asks, by default any.
        read_from: whom to ask, by default as the client was told. Raises NothingHappened errors (ReadTimeout among
        them) and ReadFailed.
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
            if level not in LOCAL:
                raise ConfigError('address is for consistency="stale": other reads are the leader\'s to answer')
            address = checked_address(address)
        spread = (read_from or self._read_from) == "any" and not address
        reply: bytes = self._call(CallKind.READ, request, timeout_seconds, level, address, spread, min_index)
        return reply

    def read_everywhere(self, request: bytes, timeout_seconds: float = 1.0) -> dict[str, bytes | GeraftError]:
        """Have each member answer a stale read itself, learners too: the answers by id, or what was raised instead.

        Blocks for timeout_seconds at most for each of them. Raises NothingHappened errors if nobody knows the members.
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
        """Block until a server has applied the entry at index, as commit gives it; gives how far it is then.

        address: which server, by default any. Raises NothingHappened errors, as ReadTimeout.
        """
        check_index(index, "index")
        address = checked_address(address) if address else ""
        applied: int = self._call(CallKind.INDEX, b"", timeout_seconds, Consistency.REACHED, address, min_index=index)
        return applied

    def read_index(self, timeout_seconds: float | None = None) -> int:
        """The index of an entry that is no earlier than any write that was answered before, as RaftNode.read_index."""
        index: int = self._call(CallKind.INDEX, b"", timeout_seconds)
        return index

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
            lambda: self._attempt(kind, message, consistency, address, time.next(), spread=spread, min_index=min_index),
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
    ) -> Any:
        """One try; tells the gateway what it learnt."""
        gateway = self._here().gateway
        gateway.use()
        direct = True
        connection: Connection
        if address:
            connection = gateway.connection(address)
        elif spread:
            connection, direct = gateway.spread(deadline), False
        elif consistency in LOCAL:
            connection = gateway.anyone(deadline)
        else:
            connection, direct = gateway.route(deadline)
        # Without a leader the server says so at once: we look for another server meanwhile.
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
                value = call.result(deadline - monotonic(), lambda: _timed_out(kind, asked))
        except GeraftError as error:
            self._learn(gateway, asked, error)
            raise
        gateway.reached(asked)
        return value

    @staticmethod
    def _learn(gateway: Gateway, asked: str, error: GeraftError | None) -> None:
        """Tell the gateway what an answer says of who gave it. Raises NodeStopped if the client was closed."""
        match error:
            case NotLeader():
                gateway.not_leader(asked, error.leader_address)
            case None | SessionExpired():
                gateway.reached(asked)
            case NoLeader() | NodeStopped() | OutcomeUnknown() | ReadTimeout() | StateDiverged():
                gateway.not_leader(asked, "")  # the next call asks around first
            case NodeFull():
                gateway.full(asked)
            case Unreachable() | UnknownGroup():
                gateway.unreachable(asked)
                gateway.check()  # a client that was closed meanwhile says so

    def _may_retry(self, error: BaseException) -> bool:
        """Nothing happened, and another attempt may fare better."""
        hopeless = isinstance(error, NodeForked) or self._closed or interpreter_ends()
        return isinstance(error, NothingHappened) and not hopeless

    def channel(self) -> grpc.Channel:
        """A gRPC channel for stubs of your own, which ends at whoever leads: for a service that runs beside each node.

            stub = BankStub(client.channel())

        Each call goes to the server that leads when it is made, and stays there; for the address at which its node is
        reached, so the service must be on the node's port (make_raft_service). Without a leader a call raises
        grpc.RpcError with UNAVAILABLE, after a second at most; with wait_for_ready=True it waits for one, as long as
        its timeout lets it. Calls end with the client, or with the channel, as CANCELLED.

        For any thread and any greenlet, in a patched process too. docs/services.md tells more.
        """
        from geraft.client.channel import LeaderChannel  # which loads gRPC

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
        """Every command that was committed and applied, as RaftNode.feed, with one position for the whole cluster.

        Whichever server is asked, the feed goes on where it was: the leader, or with read_from="any" another member as
        long as that answers, which may be a heartbeat late. Needs the role write.
        """
        source = Source(self._ask_feed_of_one(), lambda: self._closed)
        return Feed(source, name, after=after, new_after=new_after, shared=True, timeout_seconds=timeout_seconds)

    def _ask_feed_of_one(self) -> Callable[[Ask], Page]:
        """ask_feed of one member after the other, as it is told by read_from."""
        address = ""

        def ask(ask: Ask) -> Page:
            nonlocal address
            if not address and self._read_from == "any":
                deadline = monotonic() + self._timeout_seconds
                for _ in range(2):  # two in turn, one of whom does not lead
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
        """Forget a feed that nobody reads any more. store_id: of the node whose feed it is, as status tells."""
        seconds = self._timeout_seconds if timeout_seconds is None else timeout_seconds
        self.ask_feed(dropping(name, store_id=store_id, of_node=False, timeout_seconds=seconds))

    def ask_feed(self, ask: Ask, *, address: str = "") -> Page:
        """What a Feed asks for. address: of the server that is asked, by default the leader or else any."""
        if self._caller is not None:
            ask = ask._replace(client=self._caller.client)
        gateway = self._gateway
        gateway.use()
        deadline = monotonic() + (ask.wait_seconds or self._timeout_seconds) + FEED_GRACE_SECONDS
        address = address or gateway.anyone(deadline).address

        def ask_node(method: str, request: Any, answer_type: Any) -> Any:
            return gateway.ask(address, method, request, answer_type, deadline, changes_something=ask.mark is not None)

        try:
            return ask_by(ask_node, ask)
        except (Unreachable, UnknownGroup, OutcomeUnknown):
            gateway.unreachable(address)
            raise

    def ask_signals(self, after: int, wait_seconds: float, address: str) -> pb.ReadSignalsRep:
        """What geraft.node.signal_listener asks for: what the node at the address has told after this number."""
        deadline = monotonic() + wait_seconds + FEED_GRACE_SECONDS
        request = pb.ReadSignalsReq(after=after, timeout_ms=in_ms(wait_seconds))
        answer: pb.ReadSignalsRep = self._gateway.ask(address, "ReadSignals", request, pb.ReadSignalsRep, deadline)
        return answer

    # Questions

    def status(self, address: str = "", timeout_seconds: float | None = None) -> NodeStatus:
        """How one server sees itself and its peers: the one at the address, by default the leader or else any."""
        deadline = self._deadline(timeout_seconds)
        address = checked_address(address) if address else self._gateway.anyone(deadline).address
        try:
            record = self._gateway.ask(address, "Status", pb.StatusReq(), pb.StatusRep, deadline)
        except (Unreachable, UnknownGroup):
            self._gateway.unreachable(address)
            raise
        return decode_status(record)

    def measurements(self, address: str, timeout_seconds: float | None = None) -> Measurements:
        """How long the server at the address takes for what it does, as RaftNode.measurements. Raises Unreachable."""
        deadline = self._deadline(timeout_seconds)
        record = self._gateway.ask(checked_address(address), "Measure", pb.MeasureReq(), pb.MeasureRep, deadline)
        return decode_measurements(record)

    def unreached(self, address: str, timeout_seconds: float | None = None) -> dict[str, str]:
        """Which members the server at the address can't reach, and why, by their ids. It tries each now.

        Raises Unreachable, and Rejected if it is of a release that can't tell.
        """
        deadline = self._deadline(timeout_seconds)
        record = self._gateway.ask(checked_address(address), "Reach", pb.ReachReq(), pb.ReachRep, deadline)
        return dict(record.silent)

    def take_snapshot(self, address: str, timeout_seconds: float = 60.0) -> int:
        """Have the server at the address make a snapshot now; blocks until it is recorded, and gives its index.

        Raises SnapshotFailed, Unreachable, and OutcomeUnknown if it may still be made.
        """
        address = checked_address(address)
        deadline = self._deadline(timeout_seconds)
        request = pb.TakeSnapshotReq(timeout_ms=in_ms(timeout_seconds))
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
        """Have the leader, or the server at the address, make a snapshot now, and send it as the bytes of a file.

            with open("monday.geraft", "wb") as file:
                file.writelines(client.backup().pieces)

        Every write that was answered before is in it, if the leader made it. Blocks until the first bytes are here.
        timeout_seconds: what all of it may take. Raises SnapshotFailed, NoLeader and Unreachable; with an address and
        only_leader also NotLeader.
        """
        check_timeout(timeout_seconds)
        if address:
            address = checked_address(address)
            backup = backup_of(self._gateway, address, timeout_seconds, of_leader=only_leader, metadata=self._for)
        else:
            backup = backup_of_leader(self._gateway, self.cluster_info, timeout_seconds, self._for)
        return with_held(backup, self)

    def cluster_info(self, timeout_seconds: float | None = None) -> ClusterInfo:
        """Who leads and who is a member: as told by the leader, or without one by the server with the latest term."""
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
            raise probe.nobody()
        return _cluster_info(answers[-1])

    def get_config(self, address: str, timeout_seconds: float | None = None) -> tuple[Setting, ...]:
        """The settings in force on the server at the address. Raises Unreachable."""
        address = checked_address(address)
        deadline = self._deadline(timeout_seconds)
        return _settings(self._gateway.ask(address, "GetConfig", pb.GetConfigReq(), pb.GetConfigRep, deadline))

    def tune_config(
        self, changes: Mapping[str, float], address: str, timeout_seconds: float | None = None
    ) -> tuple[Setting, ...]:
        """Change settings of the server at the address, all or none; gives all settings, which are in force then.

        Raises ConfigError, Unreachable, and OutcomeUnknown if it may have been done; to repeat it does no harm.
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
        """Raises ConfigError for a time that is none."""
        if timeout_seconds is None:
            timeout_seconds = self._timeout_seconds
        else:
            check_timeout(timeout_seconds)
        deadline: float = monotonic() + timeout_seconds
        return deadline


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
    )
