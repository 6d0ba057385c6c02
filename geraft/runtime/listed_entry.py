"""ListedEntry: asks the listed members on behalf of a node with an empty log, and carries out core/founding.py."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import gevent

from geraft.calls.requests import MembershipRequest
from geraft.common.logs import Logger
from geraft.core.entries import Ballot
from geraft.core.events import Found
from geraft.core.founding import Applicant, Enter, Request, Standing, Wait, next_move
from geraft.core.membership import NO_MEMBERS, RemoveServer
from geraft.errors import GeraftError, StorageFailed
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import BadRecord, decode_configuration
from geraft.runtime.node_components import NodeComponents
from geraft.runtime.settings import NodeSpec
from geraft.storage.base import is_store_of
from geraft.storage.newcomer_mark import NewcomerMark
from geraft.threads.native import monotonic
from geraft.transport.seeds import SeedClient

log = Logger(__name__)

PAUSE_SECONDS_MIN = 0.025
PAUSE_SECONDS_MAX = 1.0
"""The pause between two rounds of questions is a twentieth of the time waited so far, within these limits."""
REQUEST_SECONDS = 5.0
"""Time limit for one change of members."""
STORE_SECONDS = 60.0
"""Time limit for a write to the store."""
QUIET_SECONDS = 10.0
"""How long the node waits before it logs a warning: the other machines may be starting."""


class ListedEntry:
    """Brings a node with a list of members into a cluster. For the hub.

    set_addresses: gets the addresses of the other members according to the cluster, as the log lacks them so far.
    """

    def __init__(
        self,
        spec: NodeSpec,
        parts: NodeComponents,
        mark: NewcomerMark,
        seeds: SeedClient,
        set_addresses: Callable[[dict[str, str]], None],
    ) -> None:
        self._label = spec.label
        self._own = Applicant(
            id=spec.id,
            store_id=parts.identity.store_id,
            listed=spec.bootstrap or {},
            cluster_name=spec.cluster_name,
            has_secret=spec.has_secret,
        )
        self._parts = parts
        self._mark = mark
        self._seeds = seeds
        self._set_addresses = set_addresses
        self._others = {id: address for id, address in sorted(self._own.listed.items()) if id != spec.id}
        if parts.is_undecided:
            parts.why_not_entered = self._move({}, [f"{id} at {at}: no answer" for id, at in self._others.items()])

    def run(self) -> None:
        """Block until the node is a founder, or until its log has the entry that added it as a learner."""
        parts, began_at, warned = self._parts, monotonic(), ""
        while parts.is_undecided or (parts.raft.is_newcomer and not parts.raft.was_member):
            reason = parts.why_not_entered = printable(self._move(*self._ask()))
            waited_seconds = monotonic() - began_at
            if reason not in ("", warned) and waited_seconds > QUIET_SECONDS:
                warned = reason
                log.warning("%s has an empty store, and waits: %s", self._label, reason)
            gevent.sleep(min(max(waited_seconds / 20, PAUSE_SECONDS_MIN), PAUSE_SECONDS_MAX))
        parts.why_not_entered = ""

    def _move(self, answers: dict[str, Standing], silences: list[str]) -> str:
        """Make the move for a round of answers. Return what the node waits for; "" if it has made progress."""
        if not self._parts.is_undecided:
            cluster_id = self._parts.identity.cluster_id
            answers = {id: one for id, one in answers.items() if one.cluster_id == cluster_id and not one.is_undecided}
            if not answers:
                return f"no listed member of cluster {cluster_id} answers ({'; '.join(silences)})"
        match next_move(self._own, answers):
            case Wait(reason):
                return f"{reason} ({'; '.join(silences)})" if silences else reason
            case Request() as request:
                return self._request(request)
            case Enter() as enter:
                self._enter(enter)
                return ""

    def _ask(self) -> tuple[dict[str, Standing], list[str]]:
        """Return the answers by id, and for each other listed member why there is none."""
        replies = self._seeds.ask(self._others.values())
        answers, silences = {}, []
        for id, address in self._others.items():
            reply = replies[address]
            if isinstance(reply, GeraftError):
                silences.append(f"{id} at {reply}" if str(reply).startswith(address) else f"{id} at {address}: {reply}")
            elif reply.node_id not in ("", id):
                silences.append(f"node {reply.node_id} answers at {address}, not {id}: correct the address")
            else:
                try:
                    answers[id] = self._standing(reply)
                except BadRecord as error:
                    silences.append(f"{id} at {address}: {error}")
        return answers, silences

    def _standing(self, reply: pb.ClusterInfoRep) -> Standing:
        has_other_name = is_store_of(reply.store_id, self._own.cluster_name) is False
        listed: Mapping[str, str] = {} if has_other_name else {member.id: member.address for member in reply.listed}
        return Standing(
            cluster_id=reply.cluster_id,
            store_id=reply.store_id,
            is_undecided=reply.undecided,
            term=reply.term,
            leader_id=reply.leader_id,
            configuration=decode_configuration(reply.configuration) if reply.configuration.voters else NO_MEMBERS,
            listed=listed,
        )

    def _request(self, request: Request) -> str:
        if not self._parts.raft.is_newcomer:
            self._store(self._mark.set)
            self._parts.raft.is_newcomer = True
        replaces = isinstance(request.change, RemoveServer)
        admin_request = MembershipRequest(request.change, monotonic() + REQUEST_SECONDS)
        try:
            self._seeds.fulfil(self._own.listed[request.via], admin_request, request.cluster_id, REQUEST_SECONDS)
        except GeraftError as error:
            what = f"remove the earlier {self._own.id}" if replaces else "add this node"
            return f"cluster {request.cluster_id} does not {what} yet: {error}"
        if replaces:
            log.warning("%s has an empty store, and replaces the member of that id", self._label)
        return ""

    def _enter(self, enter: Enter) -> None:
        parts = self._parts
        if parts.is_undecided:
            if parts.raft.is_newcomer and self._own.id in enter.configuration.voter_ids:
                self._store(self._mark.clear)  # of an earlier request, which had no effect
                parts.raft.is_newcomer = False
            identity = parts.identity._replace(cluster_id=enter.cluster_id)
            if identity != parts.identity:
                self._store(lambda: parts.storage.recover(identity, Ballot(0), []))
                parts.identity = identity
            if enter.is_first:
                parts.tell(Found(configuration=enter.configuration))  # ahead of every message of a member
            parts.is_undecided = False
            log.info("%s %s cluster %s", self._label, "founds" if enter.is_first else "joins", enter.cluster_id)
        if not enter.is_first:
            members = enter.configuration.members
            self._set_addresses({id: member.address for id, member in members.items() if id != self._own.id})

    def _store(self, write: Callable[[], None]) -> None:
        self._parts.log_writer.run(write, STORE_SECONDS, lambda: StorageFailed("a write to the log store hangs"))
