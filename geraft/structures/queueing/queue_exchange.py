"""The command with which a worker acknowledges its messages and takes the next ones, in one log entry."""

from __future__ import annotations

from typing import Any

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.objects.values import Unserializable, pack
from geraft.structures.base.state import check_name, check_seconds
from geraft.structures.collections.dict_state import DictChange, DictGuard
from geraft.structures.collections.transactions import Put, TransactionCommands
from geraft.structures.coordination.lease_state import check_claim
from geraft.structures.queueing.queue_state import QueueState

ANSWER_BYTES_MAX = 4 * 1024 * 1024
"""Maximum total size of the message values in one answer. The first value is returned even if it is larger."""
NOWHERE = -1
"""The queue position that queues_exchange returns if it found no messages."""

Claim = tuple[str, bytes]
"""Name of a queue, and a claim in it."""
Wanted = tuple[str, list[bytes], float, int]
"""A request for messages from one queue: the queue's name, a claim id for each message to take, the duration of the
leases in seconds, and attempts_max."""
Exchanged = tuple[list[bool] | None, int, list[Any]]
"""The answer of queues_exchange."""


class ExchangeCommands(TransactionCommands):
    """Commands and queries of workers, which may serve several queues."""

    @command
    def queues_exchange(
        self,
        finished: list[Claim],
        guards: list[DictGuard],
        changes: list[DictChange],
        puts: list[Put],
        wanted: list[Wanted],
        wait_seconds: float,
    ) -> Exchanged:
        """Acknowledge the finished messages, apply a transaction, and take messages from the first non-empty queue.

        The transaction is applied only if all finished messages are still held, so the call may be repeated. Returns a
        tuple of three items:

        1. For each finished message, whether it was still held. None instead of this list if a guard of the transaction
           does not hold; then nothing has changed.
        2. The position in `wanted` of the queue that the messages came from, or NOWHERE if all queues are empty.
        3. The result of queue_take() for each taken message. None stands for a message that was taken but exceeds
           ANSWER_BYTES_MAX; the caller has to end its claim. If all queues are empty, the list instead has one item for
           each queue: the result of queue_take() with `wait_seconds` for that queue's first claim.
        """
        self._check_exchange(finished, changes, wanted, wait_seconds)
        commands = type(self)  # `run` saves the copies that a call from Python makes
        is_held = [self._holds_message(name, claim) for name, claim in finished]
        if all(is_held) and not commands.change_and_put.run(self, guards, changes, puts):
            return None, NOWHERE, []
        for name, claim in finished:
            commands.queue_acknowledge.run(self, name, claim)
        # A message that an earlier call has taken, or that was assigned, comes first.
        places = [place for place, (name, claims, *_) in enumerate(wanted) if self._holds_message(name, claims[0])]
        places += [place for place, (name, *_) in enumerate(wanted) if self._has_ready(name)]
        if not places:
            take = commands.queue_take.run
            statuses = [take(self, name, claims[0], *limits, wait_seconds) for name, claims, *limits in wanted]
            return is_held, NOWHERE, statuses
        for name, claims, *_ in wanted[: places[0]] + wanted[places[0] + 1 :]:
            commands.claim_end.run(self, name, claims[0])
        name, claims, *limits = wanted[places[0]]
        answers = [answer for claim in claims if (answer := commands.queue_take.run(self, name, claim, *limits))]
        return is_held, places[0], within_limit(answers)

    @query
    def queues_assigned(self, claims: list[Claim]) -> tuple[bool, list[Any]]:
        """Return whether any of the queues has a ready message, and the result of queue_assigned for each claim.

        The results include only the first assigned message. Each further assigned message is replaced by None.
        """
        answers: list[Any] = [type(self).queue_assigned.run(self, name, claim) for name, claim in claims]
        for place in [place for place, answer in enumerate(answers) if len(answer) > 1][1:]:
            answers[place] = None
        return any(self._has_ready(name) for name, _ in claims), answers

    def _check_exchange(
        self, finished: list[Claim], changes: list[DictChange], wanted: list[Wanted], wait_seconds: float
    ) -> None:
        """Raise Refused for arguments that would make queues_exchange fail after its first change."""
        check_seconds(wait_seconds)
        changed = {name for name, *_ in changes}
        for name in [one[0] for one in finished] + [one[0] for one in wanted]:
            check_name(name)
            self._find(QueueState, name)
            if name in changed:
                raise Refused(f"{name!r} can't be both a dict and a queue")
        if len({name for name, *_ in wanted}) < len(wanted):
            raise Refused("a take must name each queue once")
        for _, claims, seconds, _ in wanted:
            check_seconds(seconds)
            if not claims:
                raise Refused("a take needs at least one claim for each queue")
            for claim in claims:
                check_claim(claim)

    def _holds_message(self, name: str, claim: bytes) -> bool:
        held = self._find(QueueState, name)
        return held is not None and claim in held.taken

    def _has_ready(self, name: str) -> bool:
        held = self._find(QueueState, name)
        return held is not None and bool(held._ready)


def within_limit(answers: list[Any]) -> list[Any]:
    """Return the answers of queue_take. Once their total size exceeds ANSWER_BYTES_MAX, the remaining answers are
    replaced by None.

    The size may affect only the answer and never the replicated state, because the encoded size of a value may differ
    between versions of its class.
    """
    size_bytes = 0
    for place, (_, value, _) in enumerate(answers if len(answers) > 1 else ()):
        try:
            size_bytes += len(
                value if type(value) is bytes or (type(value) is str and value.isascii()) else pack(value)
            )
        except Unserializable:  # a command of a subclass has stored it in a log of level 2 or below
            size_bytes += ANSWER_BYTES_MAX + 1
        if place and size_bytes > ANSWER_BYTES_MAX:
            return answers[:place] + [None] * (len(answers) - place)
    return answers
