"""ListedEntry: brings a node with an empty log into a cluster, by querying the members in its list.

core/founding.py decides on each action, and this module carries it out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import gevent

from geraft.calls.requests import MembershipRequest
from geraft.common.logs import Logger
from geraft.core.entries import Ballot
from geraft.core.events import Found, NewcomerMarkChanged
from geraft.core.founding import Applicant, Enter, Request, Wait, next_move
from geraft.core.membership import RemoveServer
from geraft.core.store_validation import ServerReport
from geraft.errors import AccessDenied, ConfigError, GeraftError, StorageFailed, Unreachable
from geraft.names import printable
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.settings import NodeSpec
from geraft.storage.newcomer_mark import NewcomerMark
from geraft.threads.native import monotonic
from geraft.transport.clients.seeds import SeedClient

log = Logger(__name__)

PAUSE_SECONDS_MIN = 0.025
PAUSE_SECONDS_MAX = 1.0
"""Limits for the pause between two rounds of queries. The pause is a twentieth of the time waited so far."""
REQUEST_SECONDS = 5.0
"""Time limit for one change of members."""
STORE_SECONDS = 60.0
"""Time limit for a write to the store."""
QUIET_SECONDS = 10.0
"""How long the node waits for the other members before it logs a warning. Their machines may still be starting."""


class ListedEntry:
    """Makes a node with an empty log found or join a cluster, using its list of members. Use it only on the hub.

    set_addresses: a callback that receives the other members' addresses as the cluster reports them. The node needs
    them because its log has no addresses yet.
    """

    def __init__(
        self,
        spec: NodeSpec,
        parts: NodeComponents,
        mark: NewcomerMark,
        seeds: SeedClient,
        set_addresses: Callable[[dict[str, str]], None],
    ) -> None:
        self._spec, self._label = spec, spec.label
        self._own = Applicant(
            id=spec.id,
            store_id=parts.identity.store_id,
            listed=spec.bootstrap or {},
            cluster_name=spec.cluster_name,
            app_name=parts.app_check.name,
            has_secret=spec.has_secret,
            has_credentials=spec.tls is not None,
            identity_in_secret=spec.identity_in_secret,
        )
        self._parts = parts
        self._mark = mark
        self._seeds = seeds
        self._set_addresses = set_addresses
        self._others = {id: address for id, address in sorted(self._own.listed.items()) if id != spec.id}
        if parts.join_state.is_undecided:
            parts.join_state.wait = self._move({}, {id: Unreachable("no answer") for id in self._others})
        elif not parts.raft.configuration.voters:
            set_addresses(self._others)  # the first thing to arrive may be the offer of a snapshot

    def run(self) -> None:
        """Block until the node is a founder, or until its log has the entry that added it as a learner."""
        parts, began_at, warned = self._parts, monotonic(), None
        while parts.join_state.is_undecided or (parts.raft.store_membership.is_newcomer and not parts.raft.was_member):
            wait = parts.join_state.wait = self._move(*self._ask())
            waited_seconds = monotonic() - began_at
            if wait is not None and wait != warned and (wait.refused_by or waited_seconds > QUIET_SECONDS):
                warned = wait
                log.warning("%s has an empty store, and waits: %s", self._label, wait.reason)
            gevent.sleep(min(max(waited_seconds / 20, PAUSE_SECONDS_MIN), PAUSE_SECONDS_MAX))
        parts.join_state.wait = None

    def _move(self, answers: dict[str, ServerReport], errors: Mapping[str, Exception]) -> Wait | None:
        """Carry out the action that follows from a round of answers.

        Return None if that made progress. Otherwise return a Wait with the reason.
        """
        move = next_move(
            self._own, answers, "" if self._parts.join_state.is_undecided else self._parts.identity.cluster_id
        )
        if isinstance(move, Enter):
            self._enter(move)
            return None
        wait = self._request(move) if isinstance(move, Request) else move
        if wait is None:
            return None
        silent = "; ".join(
            f"{id} at {self._others[id]}: {str(error).removeprefix(f'{self._others[id]}: ')}"
            for id, error in errors.items()
        )
        denied = next((id for id, error in errors.items() if isinstance(error, AccessDenied | ConfigError)), "")
        return Wait(printable(f"{wait.reason} ({silent})" if silent else wait.reason), wait.refused_by or denied)

    def _ask(self) -> tuple[dict[str, ServerReport], dict[str, Exception]]:
        """Return the answer or the error of each other listed member, by id."""
        replies = self._seeds.server_reports(self._others.values(), self._spec.has_other_name)
        answers: dict[str, ServerReport] = {}
        errors: dict[str, Exception] = {}
        for id, address in self._others.items():
            reply = replies[address]
            if isinstance(reply, Exception):
                errors[id] = reply
            elif reply.node_id != id:
                errors[id] = ConfigError(f"node {reply.node_id} answers there: correct the address")
            else:
                answers[id] = reply
        return answers, errors

    def _request(self, request: Request) -> Wait | None:
        own, replaces = self._own, isinstance(request.change, RemoveServer)
        if self._parts.storage.durable and not self._parts.storage.path:
            return Wait("its store has no path beside which to mark it as a newcomer: give it one", request.via)
        if replaces and not self._is_at_listed_address():
            reason = (
                f"this node does not answer at {own.listed[own.id]}, so it does not replace the member {own.id}:"
                f" correct its id or address; if only calls to itself are blocked, run geraft remove-server {own.id}"
            )
            return Wait(reason, request.via)
        if not self._parts.raft.store_membership.is_newcomer:
            self._mark_as_newcomer(True)
        admin_request = MembershipRequest(request.change, monotonic() + REQUEST_SECONDS)
        try:
            self._seeds.send_admin_request(
                self._own.listed[request.via], admin_request, request.cluster_id, REQUEST_SECONDS
            )
        except GeraftError as error:
            what = f"remove the earlier {self._own.id}" if replaces else "add this node"
            return Wait(f"cluster {request.cluster_id} does not {what} yet: {error}")
        if replaces:
            log.warning("%s has an empty store, and replaces the member of that id", self._label)
        return None

    def _is_at_listed_address(self) -> bool:
        """Whether the server that answers at this node's address in the list is this node itself.

        If it is not, the real member with this id may be restarting at that address.
        """
        (reply,) = self._seeds.ask([self._own.listed[self._own.id]], use_dial=False).values()
        return not isinstance(reply, GeraftError) and reply.store_id == self._own.store_id

    def _enter(self, enter: Enter) -> None:
        parts = self._parts
        if parts.join_state.is_undecided:
            if parts.raft.store_membership.is_newcomer and self._own.id in enter.configuration.voter_ids:
                self._mark_as_newcomer(False)  # the mark is from an earlier request, which had no effect
            identity = parts.identity._replace(cluster_id=enter.cluster_id)
            if identity != parts.identity:
                self._store(lambda: parts.storage.recover(identity, Ballot(0), []))
                parts.identity = identity
            if enter.is_first:
                parts.events.put(Found(configuration=enter.configuration))  # ahead of every message of a member
            parts.join_state.is_undecided = False
            log.info("%s %s cluster %s", self._label, "founds" if enter.is_first else "joins", enter.cluster_id)
        if not enter.is_first:
            members = enter.configuration.members
            self._set_addresses({id: member.address for id, member in members.items() if id != self._own.id})

    def _mark_as_newcomer(self, is_set: bool) -> None:
        """Set or clear the mark, first in the store and then in the core.

        This waits for the core, because the next action lets members send messages, and the mark decides which of them
        are accepted.
        """
        self._store(self._mark.set if is_set else self._mark.clear)
        self._parts.events.put_and_wait(NewcomerMarkChanged(is_set=is_set))

    def _store(self, write: Callable[[], None]) -> None:
        self._parts.log_writer.run(write, STORE_SECONDS, lambda: StorageFailed("a write to the log store hangs"))
