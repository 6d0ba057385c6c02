"""Routes of a process whose node runs in another process of the same machine: in its parent, or in the process that
owns the directory. That node is the process's *home node*.

Stale reads, feeds and status requests prefer the home node. Route documents the methods that have no docstring here.
"""

from __future__ import annotations

from abc import abstractmethod
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from geraft.calls.requests import LOCAL_CONSISTENCIES, AdminRequest, Call, CallKind, Consistency, SessionWrite
from geraft.calls.timeouts import timeout_error
from geraft.client.client import Client
from geraft.client.outages import ELECTION_SECONDS
from geraft.client.remote_route import RemoteRoute
from geraft.client.retry import RETRY_SECONDS, RETRY_SECONDS_MAX, AttemptTime, retry_until
from geraft.client.stuck_members import should_leave
from geraft.common.time_limits import time_limits
from geraft.errors import GeraftError, NodeFull, NodeStopped, NothingHappened, OutcomeUnknown, ReadTimeout, Unreachable
from geraft.node.candidates import why_none_runs
from geraft.storage.lease_file import LeaseFileReader
from geraft.storage.store_lock import holder_of
from geraft.threads.native import monotonic
from geraft.transport.clients.direct_reads import DirectReads, wait_while_alive

if TYPE_CHECKING:
    from geraft.client.gateway import Gateway
    from geraft.client.server_connections import ServerConnection
    from geraft.feeds.items import FeedPage, FeedRequest
    from geraft.runtime.reports.measurements import Measurements
    from geraft.runtime.reports.status import ClusterInfo, NodeStatus
    from geraft.runtime.startup.lifecycle import Lifecycle
    from geraft.storage.disk import DiskStorage

LEADER_ANSWER_SECONDS = 0.01
"""Shortest time for which the home node's answer about the leader is reused. It limits the load during an outage."""


class AttachedRoute(RemoteRoute):
    """A remote route that has a home node.

    client: the client whose connections the route uses. The connections are closed when that client is closed or
    garbage-collected.
    """

    def __init__(self, client: Client) -> None:
        other = client._remote()
        super().__init__(other.gateway, other.timeout_seconds, other.command_bytes_max, explain=other.explain)
        self.client = client
        self._home = ""
        """The address at which the home node has last answered; "" after a failure."""
        self._leaderless_seconds = 0.0
        self._ask_for_leader_at = 0.0

    @abstractmethod
    def find_home(self) -> str:
        """Return the address of the home node. Raises NodeStopped if no process runs it."""

    def read(
        self,
        request: bytes,
        consistency: Consistency,
        min_index: int,
        timeout_seconds: float,
        wait_for_leader: bool = True,
    ) -> bytes:
        if consistency in LOCAL_CONSISTENCIES:
            answer: bytes = self._ask_home(CallKind.READ, request, consistency, min_index, timeout_seconds)
        else:
            answer = self.ask(CallKind.READ, request, consistency, min_index, timeout_seconds, wait_for_leader)
        return answer

    def ask_index(self, consistency: Consistency, min_index: int, timeout_seconds: float) -> int:
        ask = self._ask_home if consistency in LOCAL_CONSISTENCIES else self.ask
        index: int = ask(CallKind.INDEX, b"", consistency, min_index, timeout_seconds)
        return index

    def ask_index_at_home(self, consistency: Consistency, min_index: int, timeout_seconds: float) -> int:
        index: int = self._ask_home(CallKind.INDEX, b"", consistency, min_index, timeout_seconds)
        return index

    def _ask_home(
        self,
        kind: CallKind,
        request: bytes,
        consistency: Consistency,
        min_index: int,
        timeout_seconds: float,
        *,
        until: float = 0.0,
    ) -> Any:
        """Repeat a request like `ask`, but send it to the home node.

        until: a later deadline, which applies to a read as long as the node works on it.
        """
        deadline = monotonic() + timeout_seconds
        time = AttemptTime(deadline)

        def attempt() -> Any:
            home = self._cached_home()
            try:
                return self.attempt(
                    kind,
                    request,
                    session=None,
                    deadline=time.next(),
                    consistency=consistency,
                    min_index=min_index,
                    address=home,
                    until=max(deadline, until),
                    may_forward=consistency not in LOCAL_CONSISTENCIES,
                )
            except NothingHappened:
                self._home = ""
                raise

        return retry_until(deadline, attempt, self.may_retry)

    def _cached_home(self) -> str:
        """Return the address of the home node, and look it up only at the first call and after a failure."""
        home = self._home = self._home or self.find_home()
        return home

    def attempt_at_home(self, kind: CallKind, command: bytes, session: SessionWrite | None, deadline: float) -> Any:
        try:
            return self.attempt(kind, command, session, deadline, address=self._cached_home(), may_forward=True)
        except NodeFull:
            return self.attempt(kind, command, session, deadline)
        except NothingHappened:
            self._home = ""
            raise

    def submit_at_home(self, call: Call) -> None:
        self.gateway.connection(self._home or self.find_home()).submit([call], forwarded=False, flushes=True)

    def attempt_at_home_or_leader(
        self, kind: CallKind, command: bytes, session: SessionWrite | None, deadline: float
    ) -> Any:
        now = monotonic()
        home_deadline = now + min((deadline - now) / 2, time_limits.client_home_read_seconds)
        try:
            return self.attempt_at_home(kind, command, session, home_deadline)
        except NodeStopped, ReadTimeout, Unreachable:
            return self.attempt(kind, command, session, deadline)
        except OutcomeUnknown:
            with suppress(GeraftError):  # no error proves that the first attempt had no effect
                return self.attempt(kind, command, session, deadline)
            raise

    def leaderless_seconds(self) -> float:
        """Ask the home node, but only if its last answer is so old that an outage may have begun since."""
        now = monotonic()
        if now >= self._ask_for_leader_at:
            deadline = now + time_limits.client_home_leader_seconds
            try:
                seconds = self.gateway.who_leads(self.find_home(), deadline).leaderless_seconds
            except GeraftError:
                seconds = 0.0  # other members may answer the call
            self._leaderless_seconds = seconds
            self._ask_for_leader_at = now + max(ELECTION_SECONDS - seconds, LEADER_ANSWER_SECONDS)
        return self._leaderless_seconds

    def ask_feed(self, ask: FeedRequest) -> FeedPage:
        return self.ask_feed_at(self.find_home(), ask)

    def status(self, timeout_seconds: float, makes_read: bool = False) -> NodeStatus:
        return self.status_at(self.find_home(), monotonic() + timeout_seconds, makes_read=makes_read)


class ParentRoute(AttachedRoute):
    """The route of a RaftNode that runs in the parent process. Calls that control the node raise NodeForked."""

    def __init__(self, client: Client, life: Lifecycle) -> None:
        super().__init__(client)
        self._life = life

    def find_home(self) -> str:
        return self._life.reached_at

    def measurements(self, timeout_seconds: float) -> Measurements:
        self._refuse()

    def wait_for_leader(self, timeout_seconds: float) -> str:
        self._refuse()

    def take_snapshot(self, timeout_seconds: float) -> int:
        self._refuse()

    def administer(self, admin_request: AdminRequest) -> None:
        self._refuse()

    def _refuse(self) -> NoReturn:
        self._life.check()
        raise AssertionError("the node runs in this process")


class _Read(NamedTuple):
    """The arguments of one call of DirectoryRoute.read, and the time at which it began."""

    request: bytes
    consistency: Consistency
    min_index: int
    timeout_seconds: float
    began_at: float

    @property
    def deadline(self) -> float:
        return self.began_at + self.timeout_seconds

    def seconds_left(self) -> float:
        """Return the time until the deadline, but at least enough for one more attempt."""
        return max(self.deadline - monotonic(), RETRY_SECONDS)

    def is_overdue(self) -> bool:
        """Return whether the deadline has passed. A read with a timeout of 0 gets each of its attempts anyway."""
        return bool(self.timeout_seconds) and monotonic() >= self.deadline

    def ends_with(self, error: NothingHappened) -> bool:
        """Return whether the failed attempt has used up the read's time. Another would only run the query again."""
        return isinstance(error, ReadTimeout) and self.is_overdue()


class DirectoryRoute(AttachedRoute):
    """The route of a process that is attached to the node of a directory. During a takeover, calls wait until
    another process runs the node."""

    def __init__(self, client: Client, storage: DiskStorage, id: str) -> None:
        super().__init__(client)
        self._storage = storage
        self._id = id
        self._is_home_working = partial(_is_node_working, self.gateway, storage)
        self.direct_reads = DirectReads(storage.socket_path, self.command_bytes_max, self._is_home_working)
        self._lease_file = LeaseFileReader(storage.lease_path)

    def find_home(self) -> str:
        address = _address_of_holder(self._storage)
        if not address:
            reason = why_none_runs(self._storage)
            raise NodeStopped(f"no process runs node {self._id} at present{reason and f': {reason}'}")
        return address

    def read(
        self,
        request: bytes,
        consistency: Consistency,
        min_index: int,
        timeout_seconds: float,
        wait_for_leader: bool = True,
    ) -> bytes:
        """Return the first answer from these sources:

        1. The home node, over this process's direct connection.
        2. The home node, over the stream, if that node can answer without the leader.
        3. The cluster, as for any client.
        4. The direct connection again, if the stream has timed out and a late answer has arrived meanwhile.
        """
        began_at = monotonic()
        direct = self.direct_reads.read(request, consistency, min_index, timeout_seconds)
        if isinstance(direct, bytes):
            return direct
        read = _Read(request, consistency, min_index, timeout_seconds, began_at)
        if direct is None:
            return self._read_over_stream(read, wait_for_leader=wait_for_leader)
        try:
            if read.is_overdue():
                raise timeout_error(ReadTimeout, f"node {self._id} did not answer the read")
            return self._read_over_stream(read, wait_for_leader=wait_for_leader)
        except ReadTimeout:
            late_answer = direct.answer()
            if late_answer is None:
                raise
            return late_answer
        finally:
            direct.close()

    def _read_over_stream(self, read: _Read, *, wait_for_leader: bool) -> bytes:
        # The time of the direct read counts too, because it has waited for the same process.
        home_seconds = read.began_at + time_limits.client_home_read_seconds - monotonic()
        answer = None
        if home_seconds > 0 and read.consistency in LOCAL_CONSISTENCIES:
            answer = self._try_local_read(read, home_seconds)
        elif home_seconds > 0 and read.consistency is Consistency.LEASE:
            answer = self._try_lease_read(read, home_seconds)
        if answer is not None:
            return answer
        return self._ask_cluster(read, wait_for_leader=wait_for_leader)

    def _try_local_read(self, read: _Read, home_seconds: float) -> bytes | None:
        """Ask the home node for up to `home_seconds`. Return None if the cluster is to be asked instead."""
        if not (self._home or _address_of_holder(self._storage)):
            return None
        seconds = min(read.seconds_left(), home_seconds)
        try:
            answer: bytes = self._ask_home(
                CallKind.READ, read.request, read.consistency, read.min_index, seconds, until=read.deadline
            )
        except NothingHappened as error:
            if read.ends_with(error):
                raise
            if monotonic() < read.deadline - RETRY_SECONDS_MAX:
                return None
            # So short an attempt may reach no member for lack of time alone. The home node's error then explains more.
            with suppress(Unreachable):
                return self._ask_cluster(read, wait_for_leader=True)
            raise
        return answer

    def _try_lease_read(self, read: _Read, home_seconds: float) -> bytes | None:
        """Ask the home node once if it has a read lease. Return None if the cluster is to be asked instead."""
        if self._lease_file.read() is None:
            return None
        try:
            answer: bytes = self.attempt(
                CallKind.READ,
                read.request,
                session=None,
                deadline=monotonic() + min(read.seconds_left() / 2, home_seconds),
                consistency=read.consistency,
                address=self._cached_home(),
                until=read.deadline,
                may_forward=True,
            )
        except NothingHappened as error:
            self._home = ""
            if read.ends_with(error):
                raise
            return None
        return answer

    def _ask_cluster(self, read: _Read, *, wait_for_leader: bool) -> bytes:
        seconds = read.seconds_left()
        answer: bytes = self.ask(
            CallKind.READ, read.request, read.consistency, read.min_index, seconds, wait_for_leader
        )
        return answer

    def _wait_for_read(
        self, connection: ServerConnection, direct: bool, call: Call, until: float, may_move: bool
    ) -> bool:
        """Leave a frozen or stuck home node after the short time of its attempt, sooner than any other server."""
        seconds = call.deadline - monotonic()
        if seconds > time_limits.client_home_read_seconds or connection.address != self._home:
            return super()._wait_for_read(connection, direct, call, until, may_move)
        is_working = partial(self._is_home_working, call.consistency)
        return wait_while_alive(call.wait, is_working, seconds, until)

    def status(self, timeout_seconds: float, makes_read: bool = False) -> NodeStatus:
        """Ask until the timeout, which no attempt exceeds, as readiness pages rely on it. 0 allows a short time."""
        deadline = monotonic() + (timeout_seconds or time_limits.client_last_attempt_seconds)
        return retry_until(
            deadline, lambda: self.status_at(self.find_home(), deadline, makes_read=makes_read), self.may_retry
        )

    def measurements(self, timeout_seconds: float) -> Measurements:
        return self._repeat(timeout_seconds, lambda left: self.measurements_at(self.find_home(), monotonic() + left))

    def cluster_info(self, timeout_seconds: float) -> ClusterInfo:
        return self._repeat(timeout_seconds, super().cluster_info)

    def take_snapshot(self, timeout_seconds: float) -> int:
        return self.take_snapshot_at(self.find_home(), timeout_seconds)


def _is_node_working(gateway: Gateway, storage: DiskStorage, consistency: Consistency, deadline: float) -> bool:
    """Return whether a read that was sent to the node of the directory should go on waiting there."""
    return _is_node_alive(gateway, storage, deadline) and not should_leave(
        gateway, _address_of_holder(storage), deadline, may_leave_leader=consistency in LOCAL_CONSISTENCIES
    )


def _is_node_alive(gateway: Gateway, storage: DiskStorage, deadline: float) -> bool:
    """Return whether the node of the directory responds by the deadline. A running query does not delay that."""
    address = _address_of_holder(storage)
    if not address:
        return False
    try:
        gateway.who_leads(address, deadline)
    except GeraftError:
        return False
    return True


def _address_of_holder(storage: DiskStorage) -> str:
    """Return the address that the directory's lock file names for its node, or ""."""
    _, address = holder_of(storage.lock_path)
    return address
