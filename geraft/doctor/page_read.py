"""The readiness check of a Django or Flask site: tests whether this process can read current data through its node and
from its databases. The test read takes the same path as the site's queries.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from geraft.calls.readiness_read import SharedRead, why_not_current
from geraft.calls.requests import Consistency
from geraft.calls.web_requests import request_block
from geraft.client.client import Client
from geraft.client.cluster_methods import ClusterMethods
from geraft.errors import GeraftError
from geraft.threads.native import monotonic
from geraft.threads.single_flight import SingleFlight

if TYPE_CHECKING:
    from geraft.runtime.reports.status import DatabaseStatus, NodeStatus

DATABASES_MAX = 4
"""The number of databases that a probe reads. Each one keeps files open in the process."""


class _Probes:
    """What the probes of one process share for one node."""

    def __init__(self) -> None:
        self.read = SharedRead()
        self._flight = SingleFlight()
        self._answer: tuple[float, NodeStatus | GeraftError] | None = None

    @classmethod
    def of(cls, node: ClusterMethods) -> _Probes:
        probes: _Probes = vars(node._slot()).setdefault("_probes", cls())
        return probes

    def status(self, node: ClusterMethods) -> NodeStatus:
        began_at = monotonic()
        while self._answer is None or self._answer[0] < began_at:
            self._flight.run(partial(self._ask, node))
        if isinstance(answer := self._answer[1], GeraftError):
            raise answer.with_traceback(None)
        return answer

    def _ask(self, node: ClusterMethods) -> None:
        answer: NodeStatus | GeraftError
        try:
            answer = node.status()
        except GeraftError as error:
            answer = error
        self._answer = monotonic(), answer


def shared_status(node: Any) -> NodeStatus:
    """Return node.status(). Concurrent probes share one request, as each would need a connection of its own."""
    status: NodeStatus = _Probes.of(node).status(node) if isinstance(node, ClusterMethods) else node.status()
    return status


def why_pages_fail(node: object, status: NodeStatus) -> str:
    """Return why this process can't make a current read through the node; "" if it has just made one."""
    if not isinstance(node, ClusterMethods):
        return ""  # a cluster in memory, or a program's own object, which has only a status
    return _Probes.of(node).read.failure_of(partial(_read, node, status.databases))


def status_after_read(node: Any) -> NodeStatus:
    """Return node.status(), in which the node is ready only if this process has just made a current read."""
    status = shared_status(node)
    return replace(status, not_ready_reason=status.not_ready_reason or why_pages_fail(node, status))


def _read(node: ClusterMethods, databases: Sequence[DatabaseStatus], deadline: float) -> str:
    def ask_index(consistency: Consistency, min_index: int, seconds: float) -> int:
        return node._slot().call(lambda route: route.ask_index_at_home(consistency, min_index, seconds))

    failure = why_not_current(ask_index, deadline, has_details=True)
    if failure or not databases or isinstance(node, Client) or find_spec("apsw") is None:
        return failure
    from geraft.db.probe import why_unreadable

    with request_block():  # a request does not wait for the first leader
        for database in sorted(databases, key=lambda one: -one.commits)[:DATABASES_MAX]:
            if failure := why_unreadable(node, database.name, deadline):
                return failure
    return ""
