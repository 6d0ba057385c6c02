"""The read of a site's readiness page, which takes the same path as the site's queries."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING

from geraft.calls.readiness_read import SharedRead, why_not_current
from geraft.calls.requests import Consistency
from geraft.calls.web_requests import request_block
from geraft.client.client import Client
from geraft.client.cluster_methods import ClusterMethods

if TYPE_CHECKING:
    from geraft.runtime.reports.status import DatabaseStatus, NodeStatus

DATABASES_MAX = 4
"""The number of databases that a probe reads. Each one keeps files open in the process."""


def why_pages_fail(node: object, status: NodeStatus) -> str:
    """Return why this process can't make a current read through the node; "" if it has just made one."""
    if not isinstance(node, ClusterMethods):
        return ""  # a cluster in memory, or a program's own object, which has only a status
    shared: SharedRead = vars(node._slot()).setdefault("_page_read", SharedRead())
    return shared.failure_of(partial(_read, node, status.databases))


def _read(node: ClusterMethods, databases: Sequence[DatabaseStatus], deadline: float) -> str:
    def ask_index(consistency: Consistency, min_index: int, seconds: float) -> int:
        return node._slot().call(lambda route: route.ask_index(consistency, min_index, seconds))

    failure = why_not_current(ask_index, deadline, has_details=True)
    if failure or not databases or isinstance(node, Client) or find_spec("apsw") is None:
        return failure
    from geraft.db.probe import why_unreadable

    with request_block():  # a request does not wait for the first leader
        for database in sorted(databases, key=lambda one: -one.commits)[:DATABASES_MAX]:
            if failure := why_unreadable(node, database.name, deadline):
                return failure
    return ""
