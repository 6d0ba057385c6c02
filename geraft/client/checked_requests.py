"""CheckedRequests: sends a client's unary requests, such as status requests, and ensures that they are not answered by
a server of another cluster.

The client first checks that the server belongs to its cluster (binding.py). The request then carries the store name of
the checked server, so that any other server rejects it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from geraft.client.binding import CheckedServers, Metadata, OtherIncarnation
from geraft.client.leader_search import LeaderSearch
from geraft.client.poller import POLL_SECONDS, patience_until
from geraft.client.server_connections import ServerConnections
from geraft.client.single_requests import RequestSender
from geraft.common.no_ops import do_nothing
from geraft.errors import (
    Unreachable,
    WrongCluster,
)
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep

T = TypeVar("T")

RECONNECT_SECONDS = 0.1
"""Pause before the next attempt to reach a server that accepts connections but does not respond."""
CHECKED_SECONDS = 2 * POLL_SECONDS
"""Time for which unary requests rely on the last check that a server belongs to the client's cluster.

The store name in each request does not replace the check, because a node in a copy of the directory has the same name.
"""


class CheckedRequests:
    """Sends unary requests to checked servers, and waits for a server that is still starting gRPC. Safe in any thread
    and greenlet."""

    def __init__(
        self, checked: CheckedServers, connections: ServerConnections, sender: RequestSender, search: LeaderSearch
    ) -> None:
        self._checked = checked
        self._connections = connections
        self._sender = sender
        self._search = search

    def ask(
        self,
        address: str,
        method: str,
        request: Any,
        answer_type: Any,
        deadline: float,
        *,
        changes_something: bool = False,
        metadata: Metadata = (),
        of_any_cluster: bool = False,
    ) -> Any:
        """Send one unary request to one server, and block until it answers.

        changes_something: True if the request changes state. A missing answer then raises OutcomeUnknown, unless the
            server was never reached.
        metadata: gRPC metadata to send in addition to that of the group and the store.
        of_any_cluster: if True, the server may belong to another cluster.

        Raises Unreachable, WrongCluster and the errors of the server.
        """
        self._connections.check()

        def ask(store: Metadata) -> Any:
            all_metadata = (*metadata, *store)
            return self._sender.ask(address, method, request, answer_type, deadline, changes_something, all_metadata)

        if of_any_cluster:
            return _repeat_while_unresponsive(partial(ask, ()), deadline)
        return self.ask_checked(address, deadline, ask)

    def ask_checked(self, address: str, deadline: float, ask: Callable[[Metadata], T]) -> T:
        """Check that the server belongs to the client's cluster, then return ask(metadata).

        The metadata restricts a request to the checked server. The check may block while it asks that server for the
        leader. Raises WrongCluster, and the errors of RequestSender.who_leads and of `ask`.
        """

        def ask_checked_server() -> T:
            return ask(self.check_server(address, deadline))

        def check_alive() -> None:
            """Raise if the server does not answer in frames either, so that the caller can choose another one."""
            self._sender.who_leads(address, patience_until(deadline))

        try:
            return _repeat_while_unresponsive(ask_checked_server, deadline, check_alive)
        except WrongCluster as error:  # a different node of the same cluster may have the address now
            self._checked.discard(address)
            if isinstance(error, OtherIncarnation):
                self._search.probe(deadline)
            return _repeat_while_unresponsive(ask_checked_server, deadline, check_alive)

    def check_server(self, address: str, deadline: float) -> Metadata:
        """Check the server unless it was checked recently, and return the metadata that restricts a request to it.

        Raises the errors of RequestSender.who_leads.
        """
        checked = self._checked.last_check(address)
        while checked is None or monotonic() - checked.at > CHECKED_SECONDS:
            self._sender.who_leads(address, deadline)
            checked = self._checked.last_check(address)
        return checked.metadata


def _repeat_while_unresponsive[T](ask: Callable[[], T], deadline: float, check: Callable[[], None] = do_nothing) -> T:
    """Return ask(). Repeat it until the deadline while the server accepts the connection but does not respond.

    A node starts gRPC for its first caller. On a busy machine that takes longer than gRPC waits for a connection. The
    request was not sent then, so it may be repeated even if it changes something.

    check: a function that is called before each repetition, and may raise.
    """
    unresponsive: Unreachable | None = None
    while True:
        try:
            return ask()
        except Unreachable as error:
            if unresponsive is not None and monotonic() >= deadline:
                raise unresponsive from None  # The last attempt had too little time to find the reason.
            if not error.is_unresponsive or monotonic() + 2 * RECONNECT_SECONDS > deadline:
                raise
            unresponsive = error
        check()
        sleep(RECONNECT_SECONDS)
