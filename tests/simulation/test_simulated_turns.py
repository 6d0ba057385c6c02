"""A user's commands run once in a simulated cluster, and each broken rule of their turns is found (rule 20)."""

from __future__ import annotations

import re
from collections.abc import Sequence

import pytest
from method_mutations import Mutation, break_method
from turns_cluster import STORIES, run_seeds

from geraft.objects.extension import ObjectExtension
from geraft.objects.outcomes import sealed
from geraft.objects.state_machine.dispatcher import Dispatcher
from geraft.objects.state_machine.runner import Runner
from geraft.objects.state_machine.working_copy import AttributeCopy
from geraft.objects.turns import Turns
from geraft.runtime.loop.call_handler import CallHandler

pytestmark = [pytest.mark.slow, pytest.mark.real_limits]
LONG = [pytest.mark.long, pytest.mark.timeout(1800)]
SITUATIONS = (
    *("book", "cancel", "note", "look", "sell", "dict_increase", "dict_set", "refusal", "failure"),
    "turn with several calls",
    "calls left for the next turn",
    "outcome without a call",
    "outcome skipped",
    "run that was discarded",
    "call that has run again",
    "forged outcome refused",
)


@pytest.mark.parametrize("seeds", [(0, 2, 13), pytest.param(range(1000), marks=LONG)])
def test_rule_20_every_acknowledged_answer_stays_true_under_faults(seeds: Sequence[int]) -> None:
    counts = run_seeds("faults", seeds)
    assert [situation for situation in SITUATIONS if not counts[situation]] == []


@pytest.mark.parametrize("seeds", [(0,), pytest.param(range(1, 30), marks=LONG)])
@pytest.mark.parametrize("story", [story for story in STORIES if story != "faults"])
def test_rule_20_turns_survive_a_rare_order_of_events(story: str, seeds: Sequence[int]) -> None:
    run_seeds(story, seeds)


WRONG = "wrong answer|wrong state"
MUTATIONS = {
    # An outcome is appended in the term that has computed it, with no other write of the object in between.
    "direct writes pass during a turn": Mutation(
        Turns.admit, "self._turn is not None or ", "", f"{WRONG}|time before its sending", "faults", 1
    ),
    "run begins before the log is applied": Mutation(
        Turns.advance,
        "raft.last_index, loop.clock()",
        "raft.last_applied if raft.elected_at() else raft.last_index, loop.clock()",
        WRONG,
        "faults",
        2,
    ),
    "working copy of a discarded run is kept": Mutation(
        Runner.run, " and kept[:2] == (plan.term, applied.count)", "", WRONG, "faults", 0
    ),
    # A run never changes the node's state.
    "working copy shares the attributes of the node": Mutation(
        AttributeCopy._begin,
        "self._fork()",
        "self._fork()\n        self._attributes.update(attributes_of(live.state))",
        "a run has changed the state",
        "faults",
        0,
    ),
    "command runs on the structures of the node": Mutation(
        AttributeCopy._fork,
        "live.state._geraft_fork(self.view)",
        "live.state._geraft_fork(self.view)\n        self.view._held = live.state._held",
        "a run has changed the state",
        "faults",
        1,
    ),
    # A run and its entries have the same log time.
    "time is not held": Mutation(
        Turns.advance,
        "        if not turn.has_started and",
        "        loop.release_time()\n        if not turn.has_started and",
        WRONG,
        "faults",
        1,
    ),
    "calls join a turn whose time is held": Mutation(
        Turns.admit,
        "self._held(WAITING)",
        "self._held(RUNNING if self._turn and not self._turn.has_started else WAITING)",
        "time before its sending",
        "faults",
        1,
    ),
    # Refusals and calls without changes are entries too.
    "call without changes is answered from its run": Mutation(
        Turns._append,
        "        is_valid = ",
        """        from geraft.objects.outcomes.entries import is_outcome, read_outcome
        from geraft.threads.waiters import finish
        if commands and len(calls) == 1 and is_outcome(commands[0]) and not read_outcome(commands[0]).changes:
            finish([calls.pop()], [read_outcome(commands.pop()).answer])
        is_valid = """,
        "answered without an applied entry",
        "faults",
        0,
    ),
    "refusal keeps its changes": Mutation(
        AttributeCopy.watch,
        "if raised is not None:\n",
        "if raised is not None:\n            self.undo = id\n",
        WRONG,
        "faults",
        0,
    ),
    # A value that the draft has not opened is read-only.
    "sealed value accepts a change": Mutation(
        sealed.refuse_change, "error = ReadOnly", "return ReadOnly", WRONG, "faults", 0
    ),
    # Sessions can expire within a turn.
    "calls of sessions do not run last": Mutation(
        Turns.advance,
        "call.session is not None",
        "call.session is None",
        "skipped, although",
        "expiry_between_outcomes",
        0,
    ),
    "number of an outcome is not checked": Mutation(
        Dispatcher._apply_outcome,
        "        decoded = ",
        "        number = applied.count\n        decoded = ",
        WRONG,
        "expiry_between_outcomes",
        0,
    ),
    "calls of sessions starve": Mutation(
        Turns._append,
        "        self._end()",
        "        self._held(WAITING)[:0] = self._take(RUNNING)\n        self._end()",
        "not served",
        "crowd",
        0,
    ),
    # Further rules of a turn
    "outcomes follow one that Raft has refused": Mutation(
        CallHandler.propose_instead, "return False", "pass", "skipped, although", "refused_outcome", 0
    ),
    "outcome is appended at a higher level": Mutation(
        Turns._append, "self._loop.feature_level)", "turn.level)", "wrong answer", "rising_level", 0
    ),
    "caller may write an outcome": Mutation(
        ObjectExtension.before_append, "self._is_forged(call.message)", "False", "forged outcome", "faults", 1
    ),
    "reached deadline causes no turn": Mutation(
        Turns._wants_turn, " or self._app.is_deadline_reached()", "", "no turn begins", "lost_deadline_turn", 0
    ),
    "new leader ignores a due deadline": Mutation(
        Turns._wants_turn,
        "is_new or self._app.is_deadline_reached()",
        "(not is_new and self._app.is_deadline_reached())",
        "do not expire",
        "lost_deadline_turn",
        0,
    ),
    "new leader keeps the deadline of earlier code": Mutation(
        Turns._wants_turn, "is_new or ", "", "do not expire", "edited_deadline", 0
    ),
    "outcome has the deadline of a later one": Mutation(
        Runner.run,
        "live.own_deadline and plan.time.elapsed_seconds",
        "deadline",
        "but a seat is due",
        "expiry_between_outcomes",
        0,
    ),
    "direct write precedes the initial structures": Mutation(
        Turns.admit, " or self._must_log_structures()", "", WRONG, "replaying_leader", 0
    ),
    "leader trusts the level of its unapplied log": Mutation(
        Turns._lacks_level.fget,  # type: ignore[attr-defined]
        " and self._raft.elected_at() is not None",
        "",
        "refused for a level",
        "replaying_leader",
        0,
    ),
    "initial structures are logged with a call of a session": Mutation(
        Turns.advance, " and not self._must_log_structures():", ":", WRONG, "expiry_in_first_turn", 0
    ),
    "hanging command goes unnoticed": Mutation(
        Turns.on_tick, "self._loop.append_nothing()", "pass", "hanging leader stays", "hanging_command", 0
    ),
    "leader in quarantine repeats its turn at once": Mutation(
        Turns._wants_turn, " or self._node.applier.apply_error", "", "futile turns", "quarantined_leader", 0
    ),
    "leader stays awake after its turns": Mutation(
        Turns._fail_late,
        "if kept := [call for call in calls if call.deadline >= end]:",
        "if [kept := calls]:",
        "become idle",
        "edited_deadline",
        0,
    ),
    "call of a turn that can't start gets no answer": Mutation(
        Turns._fail_late, "(WAITING, RUNNING, DELAYED)", "(WAITING, DELAYED)", "no answer", "stuck_app", 0
    ),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_rule_20_simulated_turns_find_a_broken_rule(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mutation = MUTATIONS[name]
    break_method(mutation, monkeypatch)
    found = []
    for seed in range(mutation.seed, mutation.seed + (60 if mutation.mode == "faults" else 1)):
        try:
            run_seeds(mutation.mode, [seed])
        except AssertionError as error:
            if re.search(mutation.violation, str(error)):
                return
            found.append(str(error))
    pytest.fail(f"no seed has the violation {mutation.violation!r}; others: {found}")


def test_rule_20_simulated_turns_find_an_outcome_of_an_earlier_term(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two checks keep this rule, and each of them suffices."""
    story = "returning_leader"
    ends = Mutation(Turns.on_leader_change, "if self._turn_term and", "return\n        if", WRONG, story, 0)
    compares = Mutation(Turns._append, "(self._raft.term,", "(turn.term,", WRONG, story, 0)
    break_method(ends, monkeypatch)
    run_seeds(story, [0])
    break_method(compares, monkeypatch)
    with pytest.raises(AssertionError, match=WRONG):
        run_seeds(story, [0])
