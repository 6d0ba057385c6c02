"""Rule 20 for drawn programs, edits and crashes: a start has every acknowledged result, or raises and changes nothing.

The expected outcome of each start comes from a model that uses no code of geraft. So the test also fails if a start is
refused without need.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from restarts import Machine

import geraft
from geraft.errors import ClassEdited, CommandFailed, Refused
from geraft.structures import Structures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("every_state_is_digested")]

Numbers = tuple[int, ...]
Outcome = int | str | None


class Program(NamedTuple):
    """The code of a command with one argument. The edits change one field at a time."""

    refused: int
    failing: int
    added: int
    factor: int
    result_modulus: int

    def run(self, numbers: list[int], argument: int) -> int | None:
        if argument == self.refused:
            raise Refused(f"by {self}")
        numbers.append(self.factor * argument + self.added * len(numbers))
        if argument == self.failing:
            raise ValueError(self)
        return sum(numbers) % self.result_modulus if self.result_modulus else None

    def step(self, numbers: Numbers, argument: int) -> tuple[Numbers, Outcome]:
        changed = list(numbers)
        try:
            result = self.run(changed, argument)
        except (Refused, ValueError) as error:
            return numbers, "refused" if isinstance(error, Refused) else "failed"
        return tuple(changed), result


def class_of(program: Program, base: Any, attribute: str) -> Any:
    class Drawn(base):
        def __init__(self) -> None:
            super().__init__()
            setattr(self, attribute, [])

        @geraft.command
        def call(self, argument: int) -> int | None:
            return program.run(getattr(self, attribute), argument)

        @geraft.query
        def read(self) -> Numbers:
            return tuple(getattr(self, attribute))

    return Drawn


class Call(NamedTuple):
    argument: int
    outcome: Outcome
    after: Numbers


def replay(program: Program, numbers: Numbers, calls: list[Call], *, compares_states: bool) -> Numbers | None:
    """Return the state after a replay of the calls; None if the node must not start."""
    for call in calls:
        numbers, outcome = (numbers, "failed") if call.outcome == "failed" else program.step(numbers, call.argument)
        if outcome != call.outcome or (compares_states and numbers != call.after):
            return None
    return numbers


def outcome_of(opened: Any, argument: int) -> Outcome:
    try:
        return opened.call(argument)
    except (Refused, CommandFailed) as error:
        return "failed" if isinstance(error, CommandFailed) else "refused"


SMALL = st.integers(0, 4)
RUNS = st.tuples(
    st.dictionaries(st.sampled_from(Program._fields), SMALL, max_size=1),
    st.lists(st.one_of(SMALL, SMALL, SMALL, SMALL, st.just("snapshot")), min_size=1, max_size=5),
    st.sampled_from(["crash", "crash", "crash", "stop"]),
)
HISTORIES = {
    "program": st.builds(Program, SMALL, SMALL, SMALL, SMALL, SMALL),
    "base": st.sampled_from([geraft.ReplicatedObject, Structures]),
    "attribute": st.sampled_from(["numbers", "_numbers"]),  # only the first is compared
    "runs": st.lists(RUNS, min_size=3, max_size=5),
}


def check_history(program: Program, base: Any, attribute: str, runs: list[Any]) -> None:
    in_snapshot: Numbers = ()
    calls: list[Call] = []
    with tempfile.TemporaryDirectory() as root:
        machine = Machine(Path(root))
        for edit, actions, ending in runs:
            edited = program._replace(**edit)
            if replay(edited, in_snapshot, calls, compares_states=attribute == "numbers") is None:
                stored = machine.stored()
                with pytest.raises(ClassEdited):
                    machine.open(class_of(edited, base, attribute)).node.stop()
                assert machine.stored() == stored
            else:
                program = edited
            numbers = replay(program, in_snapshot, calls, compares_states=False)
            assert numbers is not None
            with machine.open(class_of(program, base, attribute)) as opened:
                assert opened.read() == numbers
                if any(call.outcome == "failed" for call in calls):  # the node may make this snapshot itself
                    actions = ["snapshot", *actions]
                for action in actions:
                    if action == "snapshot":
                        opened.node.take_snapshot()
                        in_snapshot, calls = numbers, []
                    else:
                        numbers, outcome = program.step(numbers, action)
                        assert outcome_of(opened, action) == outcome
                        calls.append(Call(action, outcome, numbers))
                if ending == "crash":
                    machine.crash()
                else:
                    in_snapshot, calls = numbers, []


@pytest.mark.parametrize("examples", [12, pytest.param(500, marks=pytest.mark.long)])
def test_rule_20_start_has_every_acknowledged_result_or_raises(examples: int) -> None:
    @settings(max_examples=examples)
    @given(st.fixed_dictionaries(HISTORIES))
    def check(history: dict[str, Any]) -> None:
        check_history(**history)

    check()
