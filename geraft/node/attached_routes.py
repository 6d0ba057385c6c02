"""Routes of a process whose node runs in another process of the same machine: in its parent, or in the process that
owns the directory."""

from __future__ import annotations

from abc import abstractmethod
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, cast

from geraft.calls.requests import LOCAL_CONSISTENCIES, AdminRequest, Call, CallKind, Consistency, SessionWrite
from geraft.client.client import Client
from geraft.client.outages import ELECTION_SECONDS
from geraft.client.remote_route import RemoteRoute
from geraft.client.retry import RETRY_SECONDS, RETRY_SECONDS_MAX, AttemptTime, retry_until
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
"""Shortest time for which that answer is reused, which limits the node's load during an outage."""


class AttachedRoute(RemoteRoute):
    """A remote route that sends stale reads, feeds and status requests preferably to one node, called its home node.

    client: the client whose connections the route uses. The connections are closed when that client is closed or
    garbage-collected.
    """

    def __init__(self, client: Client) -> None:
        other = client._remote()
        super().__init__(other.gateway, other.timeout_seconds, other.command_bytes_max, explain=other.explain)
        self.client = client
        self._home = ""
        """The address at which the home node, the node on this machine, has last answered."""
        self._leaderless_seconds = 0.0
        self._ask_for_leader_at = 0.0

    @abstractmethod
    def find_home(self) -> str:
        """Return the address of the home node, which this process is attached to. Raises NodeStopped if no process
        runs it."""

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
        until: float = 0.0,
    ) -> Any:
        """Send a request like `ask`, but to the home node, which this process is attached to.

        The node's address is cached, and looked up again only after a failure.

        until: a later deadline, which applies to a read as long as the node works on it.
        """
        deadline = monotonic() + timeout_seconds
        time = AttemptTime(deadline)
        may_forward = consistency not in LOCAL_CONSISTENCIES

        def attempt() -> Any:
            home = self._home = self._home or self.find_home()
            try:
                return self.attempt(
                    kind,
                    request,
                    None,
                    time.next(),
                    consistency,
                    min_index,
                    address=home,
                    until=max(deadline, until),
                    may_forward=may_forward,
                )
            except NothingHappened:
                self._home = ""
                raise

        return retry_until(deadline, attempt, self.may_retry)

    def attempt_at_home(self, kind: CallKind, command: bytes, session: SessionWrite | None, deadline: float) -> Any:
        try:
            home = self._home = self._home or self.find_home()
            return self.attempt(kind, command, session, deadline, address=home, may_forward=True)
        except NodeFull:
            return self.attempt(kind, command, session, deadline)
        except NothingHappened:
            self._home = ""
            raise

    def submit_at_home(self, call: Call) -> None:
        self.gateway.connection(self._home or self.find_home()).submit([call], forwarded=False, flushes=True)

    def attempt_from_home(self, kind: CallKind, command: bytes, session: SessionWrite | None, deadline: float) -> Any:
        now = monotonic()
        try:
            return self.attempt_at_home(
                kind, command, session, now + min((deadline - now) / 2, time_limits.client_home_read_seconds)
            )
        except (NodeStopped, ReadTimeout, Unreachable):
            return self.attempt(kind, command, session, deadline)
        except OutcomeUnknown:
            with suppress(GeraftError):  # no error proves that the first attempt had no effect
                return self.attempt(kind, command, session, deadline)
            raise

    def leaderless_seconds(self) -> float:
        """Ask the home node, but only if its last answer is so old that an outage may have begun since."""
        now = monotonic()
        if now >= self._ask_for_leader_at:
            try:
                seconds = self.gateway.who_leads(
                    self.find_home(), now + time_limits.client_home_leader_seconds
                ).leaderless_seconds
            except GeraftError:
                seconds = 0.0  # other members may answer the call
            self._leaderless_seconds = seconds
            self._ask_for_leader_at = now + max(ELECTION_SECONDS - seconds, LEADER_ANSWER_SECONDS)
        return self._leaderless_seconds

    def ask_feed(self, ask: FeedRequest) -> FeedPage:
        return self.ask_feed_at(self.find_home(), ask)

    def status(self, timeout_seconds: float) -> NodeStatus:
        return self.status_at(self.find_home(), monotonic() + timeout_seconds)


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


class DirectoryRoute(AttachedRoute):
    """The route of a process that is attached to the node of a directory. During a takeover, calls wait until
    another process runs the node."""

    def __init__(self, client: Client, storage: DiskStorage, id: str) -> None:
        super().__init__(client)
        self._storage = storage
        self._id = id
        self._is_home_alive = partial(_is_node_alive, self.gateway, storage)
        self.direct_reads = DirectReads(storage.socket_path, self.command_bytes_max, self._is_home_alive)
        self._lease_file = LeaseFileReader(storage.lease_path)

    def find_home(self) -> str:
        address = holder_of(self._storage.lock_path)[1]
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
        """Run a read, over this process's direct connection to its node if possible.

        If that node shows no sign of life, another member answers a stale read.
        """
        began_at = monotonic()
        direct = self.direct_reads.read(request, consistency, min_index, timeout_seconds)
        if isinstance(direct, bytes):
            return direct
        try:
            if direct is not None and timeout_seconds and monotonic() >= began_at + timeout_seconds:
                raise ReadTimeout(f"node {self._id} did not answer the read in time")
            return self._read_over_stream(request, consistency, min_index, began_at, timeout_seconds, wait_for_leader)
        except ReadTimeout:
            if direct is None or (answer := direct.answer()) is None:
                raise
            return answer
        finally:
            if direct is not None:
                direct.close()

    def _read_over_stream(
        self,
        request: bytes,
        consistency: Consistency,
        min_index: int,
        began_at: float,
        timeout_seconds: float,
        wait_for_leader: bool,
    ) -> bytes:
        deadline = began_at + timeout_seconds
        # The direct read has waited for the same process.
        home_seconds = began_at + time_limits.client_home_read_seconds - monotonic()
        if (
            consistency in LOCAL_CONSISTENCIES
            and home_seconds > 0
            and (self._home or holder_of(self._storage.lock_path)[1])
        ):
            try:
                seconds = min(_seconds_until(deadline), home_seconds)
                return cast(bytes, self._ask_home(CallKind.READ, request, consistency, min_index, seconds, deadline))
            except NothingHappened as error:
                if timeout_seconds and _has_used_its_time(error, deadline):
                    raise
                if monotonic() >= deadline - RETRY_SECONDS_MAX:  # so short an attempt may fail for lack of time alone
                    with suppress(Unreachable):
                        seconds = _seconds_until(deadline)
                        return cast(bytes, self.ask(CallKind.READ, request, consistency, min_index, seconds))
                    raise
        if consistency is Consistency.LEASE and home_seconds > 0 and self._lease_file.read() is not None:
            try:
                start_by = monotonic() + min(_seconds_until(deadline) / 2, home_seconds)
                home = self._home = self._home or self.find_home()
                answer = self.attempt(
                    CallKind.READ, request, None, start_by, consistency, address=home, until=deadline, may_forward=True
                )
                return cast(bytes, answer)
            except NothingHappened as error:
                self._home = ""
                if timeout_seconds and _has_used_its_time(error, deadline):
                    raise
        seconds = _seconds_until(deadline)
        return cast(bytes, self.ask(CallKind.READ, request, consistency, min_index, seconds, wait_for_leader))

    def _wait_for_read(self, connection: ServerConnection, direct: bool, call: Call, until: float) -> bool:
        """Leave a frozen home node after the short time of its attempt, which is sooner than the stream would."""
        seconds = call.deadline - monotonic()
        if seconds > time_limits.client_home_read_seconds or connection.address != self._home:
            return connection.wait_for_read(call, until, forwarded=direct)
        return wait_while_alive(call.wait, self._is_home_alive, seconds, until)

    def status(self, timeout_seconds: float) -> NodeStatus:
        """Ask until the timeout, which no attempt exceeds, as readiness pages rely on it. 0 allows a short time."""
        deadline = monotonic() + (timeout_seconds or time_limits.client_last_attempt_seconds)
        return retry_until(deadline, lambda: self.status_at(self.find_home(), deadline), self.may_retry)

    def measurements(self, timeout_seconds: float) -> Measurements:
        return self._repeat(timeout_seconds, lambda left: self.measurements_at(self.find_home(), monotonic() + left))

    def cluster_info(self, timeout_seconds: float) -> ClusterInfo:
        return self._repeat(timeout_seconds, super().cluster_info)

    def take_snapshot(self, timeout_seconds: float) -> int:
        return self.take_snapshot_at(self.find_home(), timeout_seconds)


def _is_node_alive(gateway: Gateway, storage: DiskStorage, deadline: float) -> bool:
    """Return whether the node of the directory responds by the deadline. A running query does not delay that."""
    address = holder_of(storage.lock_path)[1]
    if not address:
        return False
    try:
        gateway.who_leads(address, deadline)
    except GeraftError:
        return False
    return True


def _has_used_its_time(error: GeraftError, deadline: float) -> bool:
    """Return whether a read has waited until its deadline. Another attempt would only run its query again."""
    return isinstance(error, ReadTimeout) and monotonic() >= deadline


def _seconds_until(deadline: float) -> float:
    """Return the time left until the deadline, but at least enough for one more attempt."""
    return max(deadline - monotonic(), RETRY_SECONDS)
