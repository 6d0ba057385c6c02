"""Route: the way from a caller to its cluster; RouteSlot: the route that is in use in one process."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from geraft.errors import GeraftError, NodeStopped

if TYPE_CHECKING:
    from geraft.calls.requests import AdminRequest, Call, CallKind, Consistency, SessionWrite
    from geraft.feeds.items import FeedPage, FeedRequest
    from geraft.runtime.reports.measurements import Measurements
    from geraft.runtime.reports.status import ClusterInfo, NodeStatus

T = TypeVar("T")


class Route(ABC):
    """Carries calls to a node in this process (LocalRoute) or to servers in other processes (RemoteRoute).

    The methods of ClusterMethods document the calls and their errors, and have checked the types and ranges of the
    arguments. Any thread and greenlet. A route belongs to the process that made it.
    """

    @property
    @abstractmethod
    def command_bytes_max(self) -> int:
        """Size of the largest command."""

    @abstractmethod
    def check(self) -> None:
        """Raise NodeStopped, NodeForked or Rejected if the caller can't use this route now."""

    @abstractmethod
    def check_message(self, message: bytes) -> None:
        """Raise CommandTooLarge or Rejected for a message that must not be sent, however often a session tries."""

    # Writes

    @abstractmethod
    def write(self, kind: CallKind, command: bytes, timeout_seconds: float, wait_for_leader: bool) -> Any:
        """Return the app's reply for CallKind.APPLY, or the index for CallKind.COMMIT."""

    @abstractmethod
    def write_many(self, batches: list[list[bytes]], timeout_seconds: float) -> list[Any]:
        """Return the reply or the error of each command. Raises only before anything is written."""

    @abstractmethod
    def attempt(self, kind: CallKind, command: bytes, session: SessionWrite | None, deadline: float) -> Any:
        """Send a write once, and return its answer. For a WriteSession, which repeats it."""

    @abstractmethod
    def attempt_all(self, calls: list[Call]) -> list[Any]:
        """Send the writes once, and return the answer or the error of each. Raises if none was sent."""

    @abstractmethod
    def may_retry(self, error: BaseException) -> bool:
        """Return whether nothing happened, and another attempt by this route may succeed."""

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
        """Return the app's answer. consistency: from checked_consistency, so REACHED if there is a min_index."""

    @abstractmethod
    def read_everywhere(self, request: bytes, timeout_seconds: float) -> dict[str, bytes | GeraftError]: ...

    @abstractmethod
    def ask_index(self, consistency: Consistency, min_index: int, timeout_seconds: float) -> int:
        """Return the last applied index, as soon as it suffices for a read of this consistency."""

    @abstractmethod
    def ask_feed(self, ask: FeedRequest) -> FeedPage: ...

    # The node and its cluster

    @abstractmethod
    def status(self, timeout_seconds: float) -> NodeStatus: ...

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
    """The route of a RaftNode, OpenedNode or Client in one process. A forked child makes a slot of its own.

    A takeover or a hand-over assigns another route, while calls may be under way on the old one.
    """

    def __init__(self, route: Route) -> None:
        self.route = route

    def call(self, method: Callable[[Route], T]) -> T:
        """Return method(route). See `replacement`."""
        route = self.route
        try:
            return method(route)
        except NodeStopped as error:
            return method(self.replacement(route, error))

    def replacement(self, route: Route, error: NodeStopped) -> Route:
        """Return the route on which a call starts again that got this error, which says that nothing has happened.

        Raises the error if the route that raised it is still in use.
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
