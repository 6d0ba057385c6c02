"""Replicated objects are replayed and simulated like any app, with calls that are recorded, read from text, or
generated."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import pytest
import wrong_objects
from wrong_objects import Right

import geraft
from geraft.cli.check_app import calls_in, utf8_of
from geraft.errors import ConfigError, GeraftError
from geraft.objects.app import ObjectApp
from geraft.objects.calls import describe_call, pack_batch
from geraft.objects.history import method_calls
from geraft.testing.determinism import assert_deterministic, check_determinism
from geraft.testing.objects import make_up, read_calls, record
from geraft.testing.simulation import Simulation

if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT = Path(__file__).resolve().parent.parent.parent


def story(right: Right) -> None:
    for word, times in (("a", 1), ("b", 2), ("a", 9), ("c", 0), ("d", 3), ("b", 1)):
        with contextlib.suppress(GeraftError):
            right.add(word, times)
    with contextlib.suppress(GeraftError):
        right.count("a")


def test_calls_are_recorded() -> None:
    calls = record(Right, story)
    assert [describe_call(command) for command in calls.commands][:3] == [
        "Right.add('a', 1)",
        "Right.add('b', 2)",
        "Right.add('a', 9)",
    ]
    assert [describe_call(query) for query in calls.queries] == ["Right.count('a')"]
    assert describe_call(pack_batch(calls.commands[:2])) == "Right.add('a', 1); Right.add('b', 2)"
    assert describe_call(b"deposit") is None


def test_calls_are_read_as_in_python() -> None:
    lines = [
        "add('a', 1)",
        "",
        " add('b', times=2)",
        "add('a', 9)",
        "add('c', 0)",
        "add('d', 3)",
        "add('b')",
        "count('a')",
    ]
    assert read_calls(Right, lines) == record(Right, story)
    for line, says in (
        ("add", "line 1 must be a call"),
        ("add(", "line 1"),
        ("add(open('x'))", "with literals"),
        ("__init__()", "not a command or query; the methods are add, count"),
    ):
        with pytest.raises(ConfigError, match=says):
            read_calls(Right, [line])


def test_calls_are_generated_from_annotations() -> None:
    calls = make_up(Right)
    assert calls == make_up(Right)
    assert len(set(calls.commands)) > 30

    class Vague(geraft.ReplicatedObject):
        @geraft.command
        def add(self, word) -> None:  # type: ignore[no-untyped-def]
            ...

    with pytest.raises(ConfigError, match="generated for add"):
        make_up(Vague)


type Cents = int
type Pair[Item] = tuple[Item, Item]


def test_calls_are_generated_from_aliases_and_beside_an_unknown_result_type() -> None:
    class Till(geraft.ReplicatedObject):
        @geraft.command
        def add(self, cents: Cents, names: Pair[str]) -> Sequence[int]:
            return [cents]

    (call,) = method_calls(make_up(Till).commands[0])
    cents, names = call.arguments
    assert (type(cents), list(map(type, names))) == (int, [str, str])


@pytest.mark.parametrize(
    "factory",
    [
        Right,
        wrong_objects.ReadsTheClock,
        wrong_objects.HasItsOwnFormat,
        pytest.param(wrong_objects.HasItsOwnHash, marks=pytest.mark.extended),
    ],
)
def test_correct_object_passes(factory: Any) -> None:
    commands, queries = record(factory, story)
    outcome = assert_deterministic(factory, commands, queries=queries)
    assert (outcome.commands, outcome.states, outcome.note) == (6, 6, "")


@pytest.mark.parametrize(
    ("factory", "what", "message"),
    [
        (wrong_objects.KeepsOneListTwice, "outcome", "its outcome can't be stored"),
        (wrong_objects.ReturnsAnIterator, "outcome", "what it returned is lost"),
        (wrong_objects.ChangesInAQuery, "query", "count is a query, and can't change the object"),
        (wrong_objects.PopsAHeapInAQuery, "query", "count('a') has changed the object"),
        (wrong_objects.LosesItsWords, "snapshot", "lose self.words: the answer to LosesItsWords.count('a') is then 0,"),
        pytest.param(wrong_objects.HashesTheOrderOfASet, "state hash", "hash seed", marks=pytest.mark.extended),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else "",
)
def test_wrong_object_is_detected(factory: Any, what: str, message: str) -> None:
    commands, queries = record(factory, story)
    found = check_determinism(factory, commands, queries=queries).differences
    assert any(one.what == what and message in str(one) for one in found), found


def test_lost_attribute_is_detected_by_the_answer_of_a_command() -> None:
    commands = read_calls(wrong_objects.LosesItsWords, ["add('a')", "add('a')"]).commands
    assert str(check_determinism(wrong_objects.LosesItsWords, commands)) == (
        "faulty: command 2 (LosesItsWords.add('a', 1)): snapshot() and restore() lose self.words:"
        " the answer is then 100, and not 200"
    )


def test_commands_of_a_wrapped_object_run_too() -> None:
    commands = record(wrong_objects.KeepsOneListTwice, story).commands
    assert [one.what for one in check_determinism(wrapped, commands).differences] == ["outcome"]


def wrapped() -> geraft.RaftApp:
    return geraft.to_raft_app(ObjectApp(wrong_objects.KeepsOneListTwice))


@pytest.mark.extended
def test_command_line_accepts_the_class(tmp_path: Path) -> None:
    def run(*arguments: str, **more: Any) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "geraft", *arguments],
            cwd=Path(__file__).parent,
            env={"PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            check=False,
            **more,
        )

    right = run("check-app", "wrong_objects:Right")
    assert right.stdout.startswith("deterministic: 100 commands"), right.stderr
    calls = "add('a')\nadd('b')\ncount('a')\n"
    simulated = run("simulate", "--seeds", "1:2", "--app", "wrong_objects:Right", "--commands", "-", input=calls)
    assert "violations 0" in simulated.stdout, simulated.stderr
    wrong = run("check-app", "wrong_objects:KeepsOneListTwice", "--commands", "-", input=calls)
    assert wrong.stdout.startswith("faulty: command 1 (KeepsOneListTwice.add(")
    assert wrong.returncode == 1


@pytest.mark.extended
def test_simulated_cluster_runs_the_object() -> None:
    for seed in range(1, 4):
        Simulation(seed, seconds=5.0, app_factory=Right, commands=make_up(Right).commands).run()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_commands_are_read_in_the_encodings_that_editors_save(encoding: str) -> None:
    text = 'deposit("änn", 5)\r\nbalance("änn")\r\n'
    assert calls_in(utf8_of(text.encode(encoding))) == ['deposit("änn", 5)', 'balance("änn")']


@pytest.mark.parametrize(("encoding", "line"), [("latin-1", 2), ("utf-16-le", 1)])
def test_commands_in_another_encoding_are_refused_with_the_line(encoding: str, line: int) -> None:
    with pytest.raises(click.UsageError, match=f"line {line} of the commands is not UTF-8: save the file"):
        calls_in(utf8_of('deposit("ann", 5)\ndeposit("änn", 5)\n'.encode(encoding)))
