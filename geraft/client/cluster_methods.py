"""ClusterMethods: the calls that RaftNode, OpenedNode and Client have in common; Session: writes applied once."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable
from functools import partial
from types import TracebackType
from typing import Any, ClassVar, Literal, Self

from geraft.calls.fresh_reads import FreshReads
from geraft.calls.membership import MembershipMethods
from geraft.calls.readiness_read import read_seconds_max
from geraft.calls.request_writes import record_write
from geraft.calls.requests import (
    LOCAL_CONSISTENCIES,
    CallKind,
    Consistency,
    MembershipRequest,
    TransferRequest,
    check_index,
    checked_consistency,
)
from geraft.calls.timeouts import name_limit, name_limit_in
from geraft.calls.web_requests import is_in_request
from geraft.client.outages import wait_out_outage
from geraft.client.remote_route import RemoteRoute
from geraft.client.route import RouteSlot
from geraft.client.session import WriteSession
from geraft.client.write_batches import check_command, split_into_batches
from geraft.common.time_limits import CALL_SECONDS, DefaultSeconds, call_limit
from geraft.core.membership import MembershipChange
from geraft.errors import ConfigError, GeraftError, NodeStopped, NoLeader
from geraft.feeds.feed import Feed, drop_request
from geraft.feeds.items import FeedPage, FeedRequest, FeedSource
from geraft.names import check_id, checked_address
from geraft.runtime.reports.measurements import Measurements
from geraft.runtime.reports.status import ClusterInfo, NodeStatus
from geraft.threads.native import monotonic
from geraft.threads.per_process import ProcessBound, ProcessLocal
from geraft.threads.waiters import check_timeout

ELECTION_SECONDS = DefaultSeconds(10.0)
"""Default time limit of wait_for_leader."""


class ClusterMethods(MembershipMethods, ProcessBound):
    """Checks the arguments of each call, and passes it to the route that this process uses.

    Every method may be called from any thread and any greenlet, patched or not, and blocks only its caller.

    timeout_seconds: the time limit of a call. None means 5 s, or the timeout that was passed to the Client.
    address: "host:port" of the server to ask. By default a node answers itself, and a Client asks the leader, or any
        server if there is no leader.
    """

    is_node: ClassVar[bool]
    """Whether the object represents one node of the cluster, as RaftNode and OpenedNode do."""

    def __init__(self, timeout_seconds: float = CALL_SECONDS) -> None:
        self._timeout_seconds = call_limit(timeout_seconds)
        self._slots: ProcessLocal[RouteSlot] = ProcessLocal()
        self._fresh_reads = FreshReads()

    @abstractmethod
    def _open(self) -> RouteSlot:
        """Choose the route of this process. Runs at its first call, and again in each forked child."""

    @abstractmethod
    def _remote(self) -> RemoteRoute:
        """Return the route for calls that specify the address of a server."""

    @abstractmethod
    def _has_ended(self) -> bool:
        """Return whether the object was stopped or closed, or has failed. Its feeds end when this is true."""

    def _slot(self) -> RouteSlot:
        return self._slots.made() or self._slots.get(self._open)

    def _seconds(self, timeout_seconds: float | None) -> float:
        """Return the time limit of a call. Raises ConfigError for an invalid one."""
        if timeout_seconds is None:
            return self._timeout_seconds
        check_timeout(timeout_seconds)
        return timeout_seconds

    # Writes

    def apply(self, command: bytes, timeout_seconds: float | None = None, *, wait_for_leader: bool = True) -> bytes:
        """Append the command to the log of the cluster. Blocks until it is applied, and returns the app's reply.

        A follower forwards the call once, to the leader that it knows. A Client or an attached process also retries the
        write, if the failed attempt certainly had no effect.

        wait_for_leader: what to do if there is no leader, or if the leader's state machine is stuck at an entry that it
        can't apply. If True, wait until the timeout. If False, raise NoLeader, Unreachable or ProposalDropped at once,
        with the reason. An exactly-once write that was already sent is retried in either case.

        The exception shows what became of the write:

        - NoLeader, NotLeader, Unreachable, ProposalDropped or NodeStopped: nothing happened, so you can retry.
        - CommandTooLarge or Refused: the command was rejected. `Refused` has the state machine's message.
        - AnswerLost: the write was applied, but its answer is not available.
        - OutcomeUnknown: the write may have happened, or may still happen.

        A Client with exactly_once raises the errors of Session.apply.
        """
        reply: bytes = self._write(CallKind.APPLY, command, timeout_seconds, wait_for_leader)
        return reply

    def commit(self, command: bytes, timeout_seconds: float | None = None, *, wait_for_leader: bool = True) -> int:
        """Write like apply(), but block only until the command is committed: a majority has it, so it will be applied.

        Returns the index of the command's log entry. Raises the errors of apply(). A Client with exactly_once blocks
        until the command is applied.
        """
        index: int = self._write(CallKind.COMMIT, command, timeout_seconds, wait_for_leader)
        return index

    def _write(self, kind: CallKind, command: bytes, timeout_seconds: float | None, wait_for_leader: bool) -> Any:
        if type(command) is not bytes:
            check_command(command)
        if timeout_seconds is None:
            timeout_seconds = self._timeout_seconds
        else:
            check_timeout(timeout_seconds)
        slot = self._slots.made() or self._slot()
        seconds = wait_out_outage(slot, timeout_seconds) if wait_for_leader else timeout_seconds
        try:
            if is_in_request():
                return _write_in_request(slot, kind, command, seconds, wait_for_leader)
            route = slot.route
            try:  # inlined slot.call, which saves two stack frames
                return route.write(kind, command, seconds, wait_for_leader)
            except NodeStopped as error:
                return slot.replacement(route, error).write(kind, command, seconds, wait_for_leader)
        except GeraftError as error:
            name_limit(error, timeout_seconds)
            raise

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float | None = None) -> list[bytes | GeraftError]:
        """Write many commands at once. A thousand commands take little longer than one.

        Returns for each command the app's reply, or the exception that apply() would have raised. The commands are not
        a transaction. They are normally applied in the given order. The order may differ if the leader changes, if
        commands have to be retried, or if a command exceeds 64 KiB. Blocks until all commands have an answer, at most
        for the timeout. Raises NodeStopped if the node does not run. If the method raises CommandTooLarge or
        ConfigError, nothing was written.
        """
        limit_seconds, slot = self._seconds(timeout_seconds), self._slot()
        batches = split_into_batches(commands, slot.route.command_bytes_max)
        try:
            seconds = wait_out_outage(slot, limit_seconds)
        except NoLeader as error:
            return [error for batch in batches for _ in batch]
        answers = record_write(lambda: slot.call(lambda route: route.write_many(batches, seconds)), is_batch=True)
        return name_limit_in(answers, limit_seconds)

    def session(self) -> Session:
        """Return a session, whose writes are applied exactly once. Sends no messages yet."""
        return Session(self)

    # Reads

    def read(
        self,
        request: bytes,
        consistency: Consistency | Literal["linearizable", "lease", "stale"] | None = None,
        timeout_seconds: float | None = None,
        *,
        address: str = "",
        read_from: str = "",
        min_index: int = 0,
        max_age_seconds: float | None = None,
        wait_for_leader: bool = True,
    ) -> bytes:
        """Run the state machine's process_read, and return its answer.

        consistency: one of three levels. "linearizable" (default) sees every write that was acknowledged before the
        call, because a majority first confirms that the leader still leads (Raft dissertation 6.4). "lease" guarantees
        the same as long as clocks drift by less than Config.clock_drift_max. A node that gets `lease` reads obtains a
        read lease, which lets it answer them for a short time without asking another member. "stale" reads the state
        that the asked node has applied.

        min_index: make a stale read that waits until the asked node has applied the entry with this index. Pass the
        index that commit() returned, and the read sees that write on any node.

        max_age_seconds: make a stale read that sees every write that was acknowledged at least max_age_seconds ago.
        This costs one request to the leader per max_age_seconds.

        address: the node that answers a stale read.
        read_from: the node to send the read to: "leader", or "any" for all members in turn. See Client.
        wait_for_leader: if False, fail at once if there is no leader. See apply().

        In the process that runs the node, process_read may run in the calling thread, where the timeout does not
        interrupt it (see RaftApp.reads_in_callers).

        Raises ReadFailed if process_read raises an exception, and reports that exception in it. Can also raise
        ReadTimeout, and the same NothingHappened errors as apply().
        """
        if not isinstance(request, bytes):
            raise ConfigError(f"a request must be bytes, not {type(request).__name__}")
        if timeout_seconds is None:
            seconds = self._timeout_seconds
        else:
            check_timeout(seconds := timeout_seconds)
        limit_seconds = seconds
        if max_age_seconds is not None:
            min_index, seconds = self._fresh_reads.begin(
                max_age_seconds, consistency, min_index, seconds, self.read_index
            )
            consistency = Consistency.STALE
        level = checked_consistency(consistency, min_index)
        if not address and not read_from:
            slot = self._slots.made() or self._slot()
            if wait_for_leader and level not in LOCAL_CONSISTENCIES:
                seconds = wait_out_outage(slot, seconds)
            route = slot.route
            try:
                try:  # as in _write
                    return route.read(request, level, min_index, seconds, wait_for_leader)
                except NodeStopped as error:
                    return slot.replacement(route, error).read(request, level, min_index, seconds, wait_for_leader)
            except GeraftError as error:
                name_limit(error, limit_seconds)
                raise
        if read_from:
            check_read_from(read_from)
        if address:
            if level not in LOCAL_CONSISTENCIES:
                raise ConfigError('address requires consistency="stale", because other reads depend on the leader')
            address = checked_address(address)
        spreads = read_from == "any"
        ask = partial(self._remote().ask, CallKind.READ, request, level, min_index, seconds, wait_for_leader)
        answer: bytes = _within(limit_seconds, ask, address, spreads)
        return answer

    def read_everywhere(self, request: bytes, timeout_seconds: float = 1.0) -> dict[str, bytes | GeraftError]:
        """Send a stale read to each member, learners included; return the answers or errors by id.

        Blocks for at most timeout_seconds for each member. Raises NothingHappened errors if the members are unknown.
        """
        if not isinstance(request, bytes):
            raise ConfigError(f"a request must be bytes, not {type(request).__name__}")
        seconds = self._seconds(timeout_seconds)
        answers = self._slot().call(lambda route: route.read_everywhere(request, seconds))
        name_limit_in(list(answers.values()), seconds)
        return answers

    def read_index(self, timeout_seconds: float | None = None) -> int:
        """Return a log index that covers every write acknowledged before this call (ReadIndex, Raft dissertation 6.4).

        If you pass the returned index to read() as min_index, that read sees all earlier writes, whichever node answers
        it. read_index() costs as much as a read with the default consistency, "linearizable", and raises the same
        errors.
        """
        limit_seconds, slot = self._seconds(timeout_seconds), self._slot()
        seconds = wait_out_outage(slot, limit_seconds)
        return _within(limit_seconds, partial(_ask_index, slot, Consistency.LINEARIZABLE, 0, seconds))

    def wait_until_applied(self, index: int, timeout_seconds: float | None = None, *, address: str = "") -> int:
        """Block until the node has applied the log entry at `index`, and return the node's last applied index.

        index: the result of commit().

        Raises NothingHappened errors, such as ReadTimeout.
        """
        check_index(index, "index")
        seconds = self._seconds(timeout_seconds)
        if address:
            at = checked_address(address)
            ask = partial(self._remote().ask, CallKind.INDEX, b"", Consistency.REACHED, index, seconds, address=at)
            applied: int = _within(seconds, ask)
            return applied
        return _within(seconds, partial(_ask_index, self._slot(), Consistency.REACHED, index, seconds))

    # Feeds

    def feed(
        self,
        name: str = "",
        *,
        after: int | None = None,
        new_after: int = 0,
        shared: bool = False,
        timeout_seconds: float | None = None,
        acts: bool = False,
    ) -> Feed:
        """Iterate endlessly over all committed and applied commands, in order: `for item in node.feed("search")`.

        name: the name under which the cluster stores the consumer's position, so that the next consumer continues
        there. Without a name the feed begins with the next command and stores no position, which suits a cache in
        memory.

        shared: store one position for the whole cluster, for a consumer that may run anywhere. By default each node has
        its own position, for example for a search index on the node's machine. The feeds of a Client are always shared.

        new_after: a new feed begins after the entry with this index; by default it begins at the first entry.

        after: begin after this entry and ignore the stored position, for a consumer that stores its position itself.

        timeout_seconds: end the iteration after this time without an item; None: never.

        acts: also yield the actions of admins, each as an AdminAct.

        The feed continues when another process takes the node over, and when a Client has to ask another node. A
        Client needs the access role "write". By default a Client reads the feed from the leader. With read_from="any"
        it reads from another member, and stays with that member as long as the member answers.

        The nodes keep up to Config.feed_log_bytes_max of old log entries for consumers that lag behind. A consumer that
        lags by more gets a Compacted item, which reports that entries are missing. See Feed and docs/data/feeds.md.
        """
        return Feed(
            self._feed_source(),
            name,
            after=after,
            new_after=new_after,
            shared=shared or not self.is_node,
            timeout_seconds=timeout_seconds,
            acts=acts,
        )

    def _feed_source(self) -> FeedSource:
        return FeedSource(self.ask_feed, self._has_ended)

    def drop_feed(
        self, name: str, *, shared: bool = False, store_id: str = "", timeout_seconds: float | None = None
    ) -> None:
        """Delete the stored position of an unused feed, so that the nodes stop keeping old log entries for that feed.

        Dropping a feed that does not exist is not an error. A consumer that still reads the feed gets FeedTaken. Raises
        NothingHappened errors, and OutcomeUnknown.

        shared: True if the feed was opened with shared=True, so that it has one position for the whole cluster.
        store_id: the id of another node's log store, as shown by status(). Pass it to drop that node's feed.
        """
        if shared and store_id:
            raise ConfigError("a shared feed belongs to no node: pass shared or store_id, not both")
        of_node = self.is_node and not shared and not store_id
        seconds = self._seconds(timeout_seconds)
        _within(seconds, self.ask_feed, drop_request(name, store_id=store_id, of_node=of_node, timeout_seconds=seconds))

    def ask_feed(self, ask: FeedRequest, *, address: str = "") -> FeedPage:
        """Return the next batch of items for a Feed. With `address`, ask the node at that address. For internal use."""
        if address:
            return self._remote().ask_feed_at(address, ask)
        return self._slot().call(lambda route: route.ask_feed(ask))

    # The node and its cluster

    def status(
        self, address: str = "", timeout_seconds: float | None = None, *, makes_read: bool = False
    ) -> NodeStatus:
        """Return the status of the asked node, and its view of the peers.

        A node in this process returns its own status without sending messages. If a Client is given an address, the
        node there may belong to another cluster; the status shows its cluster.

        makes_read: the node first makes the current read of a readiness probe, and reports a failure in
        not_ready_reason. That read takes up to 3.5 seconds, which are added to the timeout. The node of a group makes
        no read.
        """
        seconds = self._seconds(timeout_seconds) + (read_seconds_max() if makes_read else 0.0)
        if address:
            deadline = monotonic() + seconds
            return self._remote().status_at(checked_address(address), deadline, is_named=True, makes_read=makes_read)
        return self._slot().call(lambda route: route.status(seconds, makes_read))

    def measurements(self, address: str = "", timeout_seconds: float | None = None) -> Measurements:
        """Return the node's queue lengths, counters, and latencies of commits, applies, log writes and reads.

        The node starts to measure latencies when this method is first called, so there is no overhead until then.
        Raises NodeStopped and Unreachable.
        """
        seconds = self._seconds(timeout_seconds)
        if address:
            return self._remote().measurements_at(checked_address(address), monotonic() + seconds)
        return self._slot().call(lambda route: route.measurements(seconds))

    def cluster_info(self, timeout_seconds: float | None = None) -> ClusterInfo:
        """Return the leader and the members, as known to the node in this process.

        A Client or an attached process asks the leader. Without a leader, it uses the answer of the node with the
        latest term.
        """
        seconds = self._seconds(timeout_seconds)
        return self._slot().call(lambda route: route.cluster_info(seconds))

    def wait_for_leader(self, timeout_seconds: float = ELECTION_SECONDS) -> str:
        """Block until a leader is known, and return its id.

        After the timeout, raises NoLeader with the reason, or another NothingHappened error.
        """
        check_timeout(timeout_seconds)
        return self._slot().call(lambda route: route.wait_for_leader(call_limit(timeout_seconds)))

    def _take_snapshot(self, address: str, timeout_seconds: float) -> int:
        check_timeout(timeout_seconds)
        if address:
            return self._remote().take_snapshot_at(checked_address(address), timeout_seconds)
        return self._slot().call(lambda route: route.take_snapshot(timeout_seconds))

    def transfer_leadership(self, target: str = "", timeout_seconds: float = CALL_SECONDS) -> None:
        """Transfer leadership to a voter, by default the one with the longest log (Raft dissertation 3.10).

        A follower forwards the call once, to the leader that it knows. Blocks until a new term begins, or the attempt
        is aborted after an election timeout. New writes wait meanwhile. If lease_seconds() on the leader has guaranteed
        a period without another leader, the transfer waits until that period has ended.

        Raises TransferFailed if the leader remains the leader, NoLeader or Unreachable if there is no leader, and
        OutcomeUnknown if the target may have taken over or may still do so.
        """
        check_timeout(timeout_seconds)
        deadline = monotonic() + call_limit(timeout_seconds)
        target = check_id(target) if target else ""
        self._slot().call(lambda route: route.administer(TransferRequest(target, deadline, forwarded=False)))

    def _change(self, change: MembershipChange, timeout_seconds: float) -> None:
        check_timeout(timeout_seconds)
        deadline = monotonic() + timeout_seconds
        self._slot().call(lambda route: route.administer(MembershipRequest(change, deadline)))


def _within[T](limit_seconds: float, call: Callable[..., T], *arguments: Any) -> T:
    """Return call(*arguments). If the call times out, its error names the caller's time limit."""
    try:
        return call(*arguments)
    except GeraftError as error:
        name_limit(error, limit_seconds)
        raise


def _ask_index(slot: RouteSlot, consistency: Consistency, min_index: int, seconds: float) -> int:
    return slot.call(lambda route: route.ask_index(consistency, min_index, seconds))


def _write_in_request(slot: RouteSlot, kind: CallKind, command: bytes, seconds: float, wait_for_leader: bool) -> Any:
    return record_write(lambda: slot.call(lambda route: route.write(kind, command, seconds, wait_for_leader)))


def check_read_from(wanted: str) -> None:
    """Raise ConfigError unless the value is valid for read_from."""
    if wanted not in ("leader", "any"):
        raise ConfigError(f'read_from must be "leader" or "any", not {wanted!r}')


class Session:
    """A session, which ensures that each write is applied exactly once, even if it is retried (Raft dissertation 6.3).

        with node.session() as session:
            session.apply(b"deposit 10")

    Without a session, apply() and commit() raise OutcomeUnknown if the leader changes before the answer arrives. A
    session numbers its writes, so that the cluster recognises duplicates. It retries each write until the outcome is
    known or the timeout expires, even if another process takes the node over. Any number of threads and greenlets can
    share one session, for the life of the process. A forked child opens one of its own. Each session counts towards
    Config.sessions_max.

    The nodes store the answer of each write, in case the write is repeated. Each new write also reports which earlier
    answers the caller has received, and the nodes delete those answers. Sessions and answers never expire by age, but
    only when a limit is exceeded. The limits are the settings that the leader had when the session was opened.

    If there are more than sessions_max sessions, the least recently used session expires. However, if more than a
    quarter of all sessions have made no write, one of those expires instead. Otherwise, the same rule applies to the
    sessions that have made only one write. So a client that opens sessions in a loop loses its own barely used
    sessions.

    The nodes keep all sessions, and the answers to their writes, in a table. If the table exceeds
    session_table_bytes_max, the largest sessions lose their oldest answers. If that is not enough, a session expires if
    its caller has not confirmed the answers to thousands of writes. When a session has expired, its unsent writes move
    to a new session.
    """

    def __init__(self, node: ClusterMethods) -> None:
        self._node = node
        self._own: ProcessLocal[_SlotSession] = ProcessLocal()
        self._is_closed = False

    def __repr__(self) -> str:
        own = self._own.made()
        return f"<Session {(own and own.id) or 'not open'} of {getattr(self._node, 'id', self._node)}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Delete the session from the replicated state. Blocks for at most a second. Later writes are rejected."""
        self._is_closed = True
        own = self._own.made()
        if own is not None:
            own.close()

    def apply(self, command: bytes, timeout_seconds: float | None = None) -> bytes:
        """Write the command exactly once. Blocks until the command is applied, and returns the app's reply.

        Raises NothingHappened errors if the command will not be applied, and OutcomeUnknown after the timeout. Raises
        SessionExpired if the session has expired, and an earlier attempt may already have applied the command. Raises
        AnswerForgotten if the command was applied but its answer was too large to be stored.
        """
        reply: bytes = self._write(CallKind.APPLY, command, timeout_seconds)
        return reply

    def commit(self, command: bytes, timeout_seconds: float | None = None) -> int:
        """Write the command exactly once. Blocks until the command is applied, and returns its index. Raises the errors
        of apply()."""
        index: int = self._write(CallKind.COMMIT, command, timeout_seconds)
        return index

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float | None = None) -> list[bytes | GeraftError]:
        """Write many commands at once, each exactly once. Returns the reply or the exception of each, in order."""
        limit_seconds = self._node._seconds(timeout_seconds)
        session = self._session
        slot = session.slot
        batches = split_into_batches(commands, slot.route.command_bytes_max)
        slot.call(lambda route: route.check())
        try:
            seconds = wait_out_outage(slot, limit_seconds)
        except NoLeader as error:
            return [error for batch in batches for _ in batch]
        deadline = monotonic() + seconds
        answers: list[bytes | GeraftError] = []
        for batch in batches:
            write = partial(session.write_all, CallKind.APPLY, batch, deadline, slot.attempt_all)
            answers += record_write(write, is_batch=True)
        return name_limit_in(answers, limit_seconds)

    def _write(self, kind: CallKind, command: bytes, timeout_seconds: float | None) -> Any:
        if type(command) is not bytes:
            check_command(command)
        limit_seconds = self._node._seconds(timeout_seconds)
        session = self._session
        session.slot.route.check_message(command)
        seconds = wait_out_outage(session.slot, limit_seconds)
        try:
            if is_in_request():
                return record_write(partial(session.write, kind, command, monotonic() + seconds))
            return session.write(kind, command, monotonic() + seconds)
        except GeraftError as error:
            name_limit(error, limit_seconds)
            raise

    @property
    def _session(self) -> _SlotSession:
        return self._own.made() or self._own.get(self._open)

    def _open(self) -> _SlotSession:
        if self._is_closed:
            raise NodeStopped("the session was closed")
        return _SlotSession(self._node._slot())


class _SlotSession(WriteSession):
    """A session that belongs to the RouteSlot of one process. In a forked child its writes raise NodeForked."""

    def __init__(self, slot: RouteSlot) -> None:
        super().__init__(slot.attempt, slot.may_retry)
        self.slot = slot
