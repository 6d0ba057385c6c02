"""VoteDeferral: delays the promotion of a new member from learner to voter, as long as the additional voter would lower
the cluster's availability.

Two voters both have to run, so a cluster whose list names three or more goes from one voter to three in one change. And
a node that runs only for a command, such as `migrate`, would leave a silent voter behind (docs/internals/hazards.md,
rule 42).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from geraft.common.logs import Logger
from geraft.core.store_validation import ServerReport
from geraft.errors import StorageFailed
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.settings import NodeSpec
from geraft.storage.newcomer_mark import DeferralMark
from geraft.transport.clients.seeds import SeedClient

log = Logger(__name__)

DISK_SECONDS = 60.0
"""Time limit for the work on the node's directory."""
ONLY_COMMANDS = "a web server or a worker uses its directory, or its present process has run for longer"
NO_PARTNER = "a third machine runs the application, has caught up, and answers this node"


class VoteDeferral:
    """Decides when a learner that has caught up may request its first vote. Use it only on the hub.

    was_deferred: whether the mark was set at the start. A start without the list then does not end the wait.
    will_last: a function that returns whether the node is expected to go on running. It may block on the disk.
    """

    def __init__(
        self,
        spec: NodeSpec,
        parts: NodeComponents,
        mark: DeferralMark,
        seeds: Callable[[], SeedClient],
        *,
        was_deferred: bool,
        will_last: Callable[[], bool],
    ) -> None:
        self._spec = spec
        self._parts = parts
        self._mark = mark
        self._seeds = seeds
        self._will_last = will_last
        self._is_marked = was_deferred
        self._applies = len(spec.bootstrap) > 2 if spec.bootstrap else was_deferred and not spec.join

    def find_partner(self) -> str | None:
        """Return the store id of the learner that must get its vote together with this node; "" if none is needed.

        Return None if the node has to wait. It is then ready without its vote. Blocks, and raises StorageFailed.
        """
        parts = self._parts
        voters = len(parts.raft.configuration.voters)
        if not self._applies or voters % 2 == 0:  # one more voter then leaves the size of the majority as it is
            return ""
        # This comes before the question, so that of two learners that ask at once, at least one finds the other.
        parts.join_state.seeks_partner = parts.log_writer.run(self._will_last, DISK_SECONDS, _hangs)
        if not parts.join_state.seeks_partner:
            self._defer(ONLY_COMMANDS)
            return None
        if voters > 1:
            return ""
        partner = self._ask_learners()
        if partner is None and len(parts.raft.configuration.voters) == 1:  # the partner may have been quicker
            self._defer(NO_PARTNER)
        return partner

    def end(self) -> None:
        """Note that the node no longer waits for its first vote."""
        parts = self._parts
        parts.join_state.seeks_partner = False
        if self._is_marked:
            parts.log_writer.queue.put(self._mark.clear)
            if self._spec.id in parts.raft.configuration.voter_ids:
                log.info("%s has become a voter", self._spec.label)

    def _ask_learners(self) -> str | None:
        """Return the store id of another learner that seeks a partner too; None if there is none."""
        learners = [one for one in self._parts.raft.configuration.learners if one.id != self._spec.id]
        if not learners:
            return None
        answers = self._seeds().server_reports([one.address for one in learners], self._spec.has_other_name)
        for learner in learners:
            answer = answers[learner.address]
            if isinstance(answer, ServerReport) and answer.seeks_partner and answer.store_id == learner.store_id:
                return learner.store_id
        return None

    def _defer(self, condition: str) -> None:
        parts = self._parts
        if not self._is_marked:
            with suppress(StorageFailed):  # a node with a full disk must become ready too
                parts.log_writer.run(self._mark.set, DISK_SECONDS, _hangs)
                self._is_marked = True
        reason = f"this node stays a learner until {condition}"
        first, *others = parts.raft.configuration.voters
        if not others:
            reason += (
                f". Until then the cluster does not survive the loss of {first.id}, and a write is only as safe as on"
                " one machine"
            )
        if reason != parts.readiness.vote_deferral:
            parts.readiness.vote_deferral = reason
            log.warning("%s: %s", self._spec.label, reason)


def _hangs() -> StorageFailed:
    return StorageFailed("the disk of the log store hangs")
