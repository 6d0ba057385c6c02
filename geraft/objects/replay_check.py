"""ReplayCheck: detects that replayed log entries have other results than in their first run, for example after an edit
of the replicated class. The replay continues only while the results are the same.

A *step* is one call of the object for a log entry. Its number is the entry's index for a command or a batch of
commands, and the negated index for time_passed. The record of a batch of entries is two dicts by step, as MessagePack:

outcomes  the CRC-32 of the step's answer; NO_RESULT; REFUSAL; or for a failure, the whole answer as bytes
digests   for some steps, digests of the state after the step (state_digests.py)

The messages of refusals and failures are not compared, because their wording is no part of the state.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any
from zlib import crc32

import msgpack

from geraft.app import LogTime
from geraft.common.logs import Logger
from geraft.errors import ClassEdited
from geraft.objects.calls import RESULT, method_names
from geraft.objects.default_hash import pack_comparably
from geraft.objects.state_digests import Digests, StateDigests
from geraft.objects.values import DATACLASS
from geraft.objects.variable_checksums import is_of_variable
from geraft.replicated.background_work import TimeBudget

log = Logger(__name__)

VARIABLE = "GERAFT_ACCEPT_EDITS"
NO_RESULT = 0
"""The outcome of a command that returns None, and of time_passed."""
REFUSAL = -1
NO_STEP = 0
DIGEST_SECONDS = 1.0
"""Time that a replay may spend on digests of the state. After that, it mainly compares the newest ones."""

Outcome = int | bytes


def outcome_of(answer: bytes, result: Any, before: int = 0) -> int:
    """Return the outcome of a call that has returned. before: the outcome of the earlier calls of its batch.

    Fields of dataclasses count only if they differ from their defaults, so that a field may be added.
    """
    if DATACLASS in answer and answer[0] == RESULT:
        with suppress(Exception):
            answer = pack_comparably(result)
    return crc32(answer, before)


class ReplayCheck:
    """Collects the outcomes of new steps, and compares replayed steps with their first run. For one thread at a time.

    name: the name of the object's class.
    last_index: the last entry of the replay after a restart; 0 once that entry is applied.
    recorded: the outcomes of the first run, by step.
    outcomes: the outcomes of the new steps in this batch of entries; None if no node applies entries.
    is_overridden: whether the replay has kept a failure or accepted outcomes against what the code does now.
    last_step: the step that has produced the present state; NO_STEP if that is unknown, or if the step was replayed.
    """

    def __init__(self, name: str, digests: StateDigests) -> None:
        self._name = name
        self._digests = digests
        self.outcomes: dict[int, Outcome] | None = None
        self.last_step = NO_STEP
        self._new_digests: dict[int, Digests] = {}
        self._last_digests: tuple[int, Digests] = 0, {}
        self._budget = TimeBudget(0.01)
        self._pack: Callable[[Any], bytes] = msgpack.Packer(buf_size=1024).pack
        self._undone = ""
        self.is_overridden = False
        self.expect((), 0, "", is_alone=False)

    def expect(self, batches: Iterable[bytes], last_index: int, store_id: str, *, is_alone: bool) -> None:
        """Load the record of the entries that will be replayed. A step that differs from it raises ClassEdited.

        batches: what end_batch has returned for the entries up to last_index.
        is_alone: whether the cluster has no other member.

        If the node is alone, a call that had failed is undone if it succeeds now. With other members that would be
        unsafe, because a member that has not applied the entry yet would keep its effect.
        """
        self.last_index = self._recorded_index = last_index
        self.recorded: dict[int, Outcome] = {}
        self._recorded_digests: dict[int, Digests] = {}
        for batch in batches:
            outcomes, digests = msgpack.unpackb(batch, strict_map_key=False)
            self.recorded.update(outcomes)
            for step, of_step in digests.items():
                self.recorded.setdefault(step, NO_RESULT)  # geraft's own time_passed has no recorded outcome
                self._recorded_digests.setdefault(step, {}).update(of_step)
        self._last_digested = max(self._recorded_digests, key=lambda step: (abs(step), step), default=0)
        self._budget.grant(DIGEST_SECONDS if last_index else 0.0)
        self._store_mark = f"{crc32(store_id.encode()):08x}"
        self._accepted_index = self._read_accepted_index()
        self._failures_kept_until = last_index if is_alone else self._accepted_index
        if any(abs(step) <= self._accepted_index for step in self.recorded):
            self.is_overridden = True
            log.warning("the entries up to %d are applied again unchecked, as %s says", self._accepted_index, VARIABLE)

    def _read_accepted_index(self) -> int:
        """Return the entry up to which the operator has accepted other outcomes for this store; 0 for none."""
        marks = [mark.strip().partition("-") for mark in os.environ.get(VARIABLE, "").split(",")]
        accepted = [int(index) for index, _, store in marks if store == self._store_mark and index.isdecimal()]
        return max(accepted, default=0)

    # New steps

    def begin_batch(self) -> None:
        self.outcomes = {}

    def record(self, step: int, outcome: Outcome) -> None:
        """Record the outcome of the step that has produced the present state. UndoLog.keep_new_command repeats this."""
        if self.outcomes is not None:
            self.last_step = step
            self.outcomes[step] = outcome

    def note_step(self, step: int) -> None:
        """Note the step that has produced the present state, or NO_STEP, and record no outcome."""
        if self.outcomes is not None:
            self.last_step = step

    def note_digests(self, digests: Digests) -> None:
        """Record digests of the present state."""
        if digests and self.last_step and self.outcomes is not None:
            # An undo runs the same code again. It must not stop a running node for a cache in a declared variable.
            self._last_digests = self.last_step, {name: digests[name] for name in digests if not is_of_variable(name)}
            self._new_digests.setdefault(self.last_step, {}).update(digests)

    def end_batch(self, index: int) -> bytes:
        """Return the record of the batch of entries that ends at index; b"" if there is nothing to record."""
        if 0 < self.last_index <= index:
            self.last_index, self.recorded, self._recorded_digests = 0, {}, {}
        if not self.outcomes and not self._new_digests:
            return b""
        digests, self._new_digests = self._new_digests, {}
        return self._pack((self.outcomes, digests))

    # Replayed steps

    def has_failed(self, step: int) -> bool:
        return isinstance(self.recorded.get(step), bytes)

    def kept_failure(self, step: int) -> bytes:
        """Return the answer of the step if it has failed, and must stay failed whatever it does now; otherwise b""."""
        first = self.recorded[step]
        return first if isinstance(first, bytes) and abs(step) <= self._failures_kept_until else b""

    def note_undone(self, step: int, done: bytes | LogTime) -> None:
        """Note that a step with a kept failure does not fail now."""
        log.warning("%s failed in the first run, so it is undone", self._describe(step, done))
        self.is_overridden = True
        if abs(step) > self._accepted_index:
            self._undone = self._undone or self._describe(step, done)

    def check_without_snapshot(self, reason: str) -> None:
        """Raise ClassEdited if the node has undone a step by itself, as a new member would apply that step from the
        log. reason: why no snapshot can replace the log."""
        if self._undone:
            raise self._error(
                f"{self._undone} succeeds now, but failed in the first run, and no snapshot can be made ({reason})",
                can_snapshot=False,
            )
        log.warning("a new member may get another state than this node, as no snapshot can be made: %s", reason)

    def check_replayed(self, step: int, done: bytes | LogTime, outcome: Outcome, state: Any) -> None:
        """Raise ClassEdited if a step has produced something else than before the restart."""
        self.last_step = NO_STEP
        if abs(step) <= self._accepted_index:
            return
        difference = _compare(self.recorded[step], outcome)
        digests = None if difference else self._recorded_digests.get(step)
        if digests and (step == self._last_digested or self._budget.has_time()):
            with self._budget:
                difference = self._digests.find_difference(digests, state)
        if difference:
            raise self._error(f"{self._describe(step, done)} {difference}")

    def check_repeated(self, step: int, done: bytes | LogTime, first: Outcome, again: Outcome, state: Any) -> None:
        """Raise ClassEdited if a step has produced something else in the undo of a later step."""
        difference = _compare(first, again)
        if step == self._last_digests[0]:
            difference = difference or self._digests.find_difference(self._last_digests[1], state)
        if difference and abs(step) > self._accepted_index:
            index = max(self._recorded_index, abs(self.last_step))
            raise self._error(f"a failed call can't be undone: {self._describe(step, done)} {difference}", index)

    def _error(self, difference: str, accepted_index: int = 0, *, can_snapshot: bool = True) -> ClassEdited:
        step = "once with the earlier code, and stop it cleanly" if can_snapshot else "with the earlier code"
        return ClassEdited(
            f"{difference}. The code was edited, or is not deterministic. After an edit, start the node {step}."
            ' See "An edit after a crash" in docs/data/changing-a-class.md'
            " before you risk losing data with"
            f" {VARIABLE}={accepted_index or self._recorded_index}-{self._store_mark}"
        )

    def _describe(self, step: int, done: bytes | LogTime) -> str:
        """Name the step's methods and entry. The arguments are left out, as they may be secret."""
        return f"{method_names(done) if isinstance(done, bytes) else self._name + '.time_passed'} in entry {abs(step)}"


def _compare(first: Outcome, again: Outcome) -> str:
    """Describe how the outcome of a replayed step differs from its first outcome; "" if it does not."""
    if first == again or type(first) is type(again) is bytes:
        return ""
    if isinstance(again, bytes):
        now = f"fails now ({msgpack.unpackb(again[1:])[0]})"
    elif again == REFUSAL:
        now = "is refused now"
    elif first == REFUSAL or isinstance(first, bytes):
        now = "succeeds now"
    else:
        return "returns another result than in the first run"
    before = "failed" if isinstance(first, bytes) else "was refused" if first == REFUSAL else "succeeded"
    return f"{now}, but {before} in the first run"
