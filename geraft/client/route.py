"""Route: the interface through which a call reaches the cluster, whether the node runs in this process or in another
one. RouteSlot holds the route that one process currently uses.

RaftNode, OpenedNode and Client inherit their calls from ClusterMethods, which checks the arguments and passes them to
the route of the process. There are four routes:

LocalRoute: used by the process that runs the node. It puts calls into the node's inbox; some reads run in the caller's
thread. RemoteRoute: used by a Client, and by any call that specifies its server. It sends calls to the server that the
gateway chooses, with retries. DirectoryRoute: used by a process that is attached to a directory. It is a RemoteRoute
whose stale reads, feeds and status requests go to the directory's node. ParentRoute: used by a forked child of a
RaftNode. It works like DirectoryRoute, with the parent's node. Calls that control the node raise NodeForked.

Each process creates its own slot at its first call, so a forked child uses nothing of its parent. The route in the slot
is replaced when the process takes over the node of its directory, or hands that node over. A call that gets NodeStopped
from the replaced route has changed nothing, and starts again on the new route. A Session belongs to the slot, so it
repeats a write on the new route with the same session and number.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from geraft.errors import GeraftError, NodeStopped

if TYPE_CHECKING:
    from geraft.calls.outage_log import OutageLog
    from geraft.calls.requests import AdminRequest, Call, CallKind, Consistency, SessionWrite
    from geraft.feeds.items import FeedPage, FeedRequest
    from geraft.runtime.reports.measurements import Measurements
    from geraft.runtime.reports.status import ClusterInfo, NodeStatus

T = TypeVar("T")


class Route(ABC):
    """Carries calls to a node in this process (LocalRoute) or to servers in other processes (RemoteRoute).

    The methods of ClusterMethods document the calls and their errors, and check the types and ranges of the arguments
    before they use the route. Safe in any thread and greenlet. A route belongs to the process that made it.
    """

    @property
    @abstractmethod
    def command_bytes_max(self) -> int:
        """Size of the largest command."""

    @property
    @abstractmethod
    def outage_log(self) -> OutageLog:
        """The log of the calls that wait for a leader on this route."""

    @abstractmethod
    def check(self) -> None:
        """Raise NodeStopped, NodeForked or Rejected if the caller can't use this route now."""

    @abstractmethod
    def check_message(self, message: bytes) -> None:
        """Raise CommandTooLarge or Rejected if the message can never be sent, so that a session does not retry it."""

    # Writes

    @abstractmethod
    def write(self, kind: CallKind, command: bytes, timeout_seconds: float, wait_for_leader: bool) -> Any:
        """Return the app's reply for CallKind.APPLY, or the index for CallKind.COMMIT."""

    @abstractmethod
    def write_many(self, batches: list[list[bytes]], timeout_seconds: float) -> list[Any]:
        """Return the reply or the error of each command. An exception is raised only if nothing was written."""

    @abstractmethod
    def attempt(self, kind: CallKind, command: bytes, session: SessionWrite | None, deadline: float) -> Any:
        """Send a write once, and return its answer. Used by WriteSession, which does the retries."""

    def attempt_at_home(self, kind: CallKind, command: bytes, session: SessionWrite | None, deadline: float) -> Any:
        """Send a call once like `attempt`, but through the node of this machine if there is one."""
        return self.attempt(kind, command, session, deadline)

    def submit_at_home(self, call: Call) -> None:
        """Send a call to the node of this machine, and do not wait for its answer. Raises NothingHappened errors."""
        raise NodeStopped("this process has no node")

    def attempt_at_home_or_leader(
        self, kind: CallKind, command: bytes, session: SessionWrite | None, deadline: float
    ) -> Any:
        """Like `attempt_at_home`, but send the call to the leader too if that node does not answer soon."""
        return self.attempt(kind, command, session, deadline)

    @abstractmethod
    def attempt_all(self, calls: list[Call]) -> list[Any]:
        """Send each write once, and return the answer or the error of each. Raises an error only if no write was
        sent."""

    @abstractmethod
    def may_retry(self, error: BaseException) -> bool:
        """Return whether the error means that nothing happened, and that another attempt on this route may succeed.

        Call this only for a call that is to wait, because the route may report the error to its outage_log.
        """

    # Reads

    @abstractmethod
    def read(
        self,
        request: bytes,
        consistency: Consistency,
        min_index: int,
        timeout_seconds: float,
        wait_for_leader: bool = True,
    ) -> bytes:
        """Return the app's answer.

        consistency: the level that checked_consistency returned. It is REACHED if there is a min_index.
        """

    @abstractmethod
    def read_everywhere(self, request: bytes, timeout_seconds: float) -> dict[str, bytes | GeraftError]: ...

    @abstractmethod
    def ask_index(self, consistency: Consistency, min_index: int, timeout_seconds: float) -> int:
        """Wait until the node has applied enough entries to answer a read of this consistency, and return its last
        applied index."""

    def ask_index_at_home(self, consistency: Consistency, min_index: int, timeout_seconds: float) -> int:
        """Like `ask_index`, but through the node of this machine if there is one, as queries go."""
        return self.ask_index(consistency, min_index, timeout_seconds)

    @abstractmethod
    def ask_feed(self, ask: FeedRequest) -> FeedPage: ...

    # The node and its cluster

    def leaderless_seconds(self) -> float:
        """Return for how long the node of this machine has had no leader; 0 if that is unknown.

        A result below outages.ELECTION_SECONDS may be outdated.
        """
        return 0.0

    @abstractmethod
    def status(self, timeout_seconds: float, makes_read: bool = False) -> NodeStatus: ...

    @abstractmethod
    def measurements(self, timeout_seconds: float) -> Measurements: ...

    @abstractmethod
    def cluster_info(self, timeout_seconds: float) -> ClusterInfo: ...

    @abstractmethod
    def wait_for_leader(self, timeout_seconds: float) -> str: ...

    @abstractmethod
    def take_snapshot(self, timeout_seconds: float) -> int: ...

    @abstractmethod
    def administer(self, admin_request: AdminRequest) -> None:
        """Send a membership change or a transfer to the leader, and block until it is done."""


class RouteSlot:
    """Holds the current route of a RaftNode, OpenedNode or Client in one process. A forked child creates its own
    slot.

    The route is replaced when the process takes over the node of its directory, or hands that node over. Calls may
    still be running on the old route at that time.
    """

    before_first_calls: Callable[[RouteSlot], None] | None = None
    """A function that runs before each call that needs a leader, until it resets this attribute."""

    def __init__(self, route: Route) -> None:
        self.route = route

    def call(self, method: Callable[[Route], T]) -> T:
        """Return method(route). If the call raises NodeStopped and the route was replaced meanwhile, repeat it on
        the new route."""
        route = self.route
        try:
            return method(route)
        except NodeStopped as error:
            return method(self.replacement(route, error))

    def replacement(self, route: Route, error: NodeStopped) -> Route:
        """Return the route that has replaced `route`, so that the caller can repeat a failed call there.

        error: the error of that call, which must mean that the call had no effect. It is raised if the route has not
        been replaced.
        """
        if self.route is not route:
            return self.route
        try:
            raise error
        finally:
            del error  # avoids a reference cycle of error and frame

    # For a WriteSession. Its name and numbers are replicated state, so each attempt may take another route.

    def attempt(self, kind: CallKind, command: bytes, session: SessionWrite, deadline: float) -> Any:
        return self.route.attempt(kind, command, session, deadline)

    def attempt_all(self, calls: list[Call]) -> list[Any]:
        return self.route.attempt_all(calls)

    def may_retry(self, error: BaseException) -> bool:
        return self.route.may_retry(error)
