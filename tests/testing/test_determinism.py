"""assert_deterministic and check-app: correct apps pass, and each wrong one is reported with entry and key."""

from __future__ import annotations

import base64
import os
import subprocess
import sys
from pathlib import Path

import pytest
import wrong_apps

from geraft.errors import ConfigError
from geraft.kv import KeyValueApp, compare_and_set, delete, list_pairs, put
from geraft.structures import Structures
from geraft.testing.determinism import AppFactory, Difference, assert_deterministic, check_determinism
from geraft.testing.objects import record

ROOT = Path(__file__).resolve().parent.parent.parent
pytestmark = pytest.mark.extended  # each check starts processes: together they take about half a minute

WORDS = [b"alpha", b"beta", b"gamma", b"delta"] * 3


def first_difference(factory: AppFactory, queries: list[bytes] | None = None) -> Difference:
    outcome = check_determinism(factory, WORDS, queries=queries or [])
    assert str(outcome).startswith("not deterministic: 12 commands")
    assert str(outcome.differences[0]) in str(outcome)
    return outcome.differences[0]


def test_assertion_has_the_report() -> None:
    with pytest.raises(AssertionError, match=r"entry 1 \(b'alpha'\), with another hash seed: the reply differs"):
        assert_deterministic(wrong_apps.RepliesInSetOrder, WORDS)


def test_the_key_value_app_is_deterministic() -> None:
    commands = [put("a", b"1"), put("b", b"2"), compare_and_set("a", b"1", b"3"), delete("b"), b"\xff"] * 4
    outcome = assert_deterministic(KeyValueApp, commands, queries=[list_pairs()])
    assert (outcome.commands, outcome.states) == (20, 20)
    assert outcome.copies == 20 + 16 + 20
    assert outcome.folds == 0  # nodes copy its state
    assert outcome.note == ""


def test_long_logs_are_compared_at_some_entries_and_the_last() -> None:
    outcome = assert_deterministic(KeyValueApp, [put(f"k{number % 50}", b"%d" % number) for number in range(1000)])
    assert outcome.states == 200


def test_a_json_state_in_another_order_is_the_same() -> None:
    assert assert_deterministic(wrong_apps.Words, WORDS, queries=[b"alpha"]).states == len(WORDS)


def test_a_refusal_is_an_answer_like_any_other() -> None:
    assert_deterministic(wrong_apps.RefusesGamma, WORDS, queries=[b"alpha", b"gamma"])


@pytest.mark.parametrize(
    ("factory", "entry", "changed", "what", "key"),
    [
        (wrong_apps.ReadsTheClock, 1, "another time", "state", "alpha"),
        (wrong_apps.ReadsTheDate, 1, "another time", "reply", None),
        (wrong_apps.DrawsNumbers, 1, "random numbers", "reply", None),
        (wrong_apps.RepliesInSetOrder, 1, "hash seed", "reply", None),
        (wrong_apps.SharesState, 1, "once more in the same process", "reply", None),
        (wrong_apps.ForgetsOverASnapshot, 10, "each snapshot installed", "reply", None),
        (wrong_apps.LosesAKey, 2, "each snapshot installed", "state", "beta"),
        (wrong_apps.FoldsWrongly, 3, "each folded snapshot", "state", "gamma"),
        (wrong_apps.CopiesTooLate, 1, "copy stored after later commands", "state", None),
        (wrong_apps.BeginsWithoutACopy, 1, "copy stored after later commands", "state", "beta"),
        (wrong_apps.FoldsIntoItsState, 1, "fold made by the running app", "state", None),
        (wrong_apps.KeepsDeletedKeys, 2, "an app that has an older state", "state", "alpha"),
        (wrong_apps.NeverGoesBack, 1, "an app that has a newer state", "state", "beta"),
        (wrong_apps.IsNeverEmptied, 1, "the empty state was installed", "reply", None),
        (wrong_apps.Raises, 3, "first replay", "reply", None),
        (wrong_apps.ChangesBeforeItRefuses, 3, "without the commands that it refused", "state", "gamma"),
        (wrong_apps.CanNotRestore, 1, "each snapshot installed", "snapshot", None),
        (wrong_apps.AppliesAgainOnAFullDisk, 1, "full at the first attempt", "reply", None),
        (wrong_apps.WritesAFileTooLate, 1, "full at the first attempt", "reply", None),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else None,
)
def test_wrong_app_is_detected(factory: AppFactory, entry: int, changed: str, what: str, key: str | None) -> None:
    found = check_determinism(factory, WORDS).differences
    assert found
    difference = found[0]
    assert (difference.entry, difference.what, difference.key) == (entry, what, key)
    assert changed in difference.changed
    assert difference.command == WORDS[entry - 1]


def test_snapshots_without_keys_are_compared_byte_by_byte() -> None:
    difference = first_difference(wrong_apps.StoresInSetOrder)
    assert "hash seed" in difference.changed
    assert (difference.what, difference.key) == ("state", None)
    assert "from byte 0" in difference.expected


def test_items_of_gives_the_keys_of_a_snapshot() -> None:
    def items(snapshot: bytes) -> dict[bytes, bytes]:
        return dict(line.split() for line in snapshot.splitlines())  # type: ignore[misc]

    assert_deterministic(wrong_apps.StoresInSetOrder, WORDS, items_of=items)


def test_only_an_overridden_fold_is_checked() -> None:
    outcome = assert_deterministic(wrong_apps.make_with_an_argument, WORDS)
    assert (outcome.folds, outcome.note) == (0, "")
    assert assert_deterministic(wrong_apps.FoldsRightly, WORDS).folds == len(WORDS) + 1


def test_raft_app_with_occasional_copies_passes() -> None:
    outcome = assert_deterministic(wrong_apps.LongHand, WORDS, queries=[b""])
    assert (outcome.states, outcome.copies, outcome.folds) == (4, 4 + 3 + 4, 0)
    assert "does not fold" in outcome.note


@pytest.mark.parametrize("factory", [wrong_apps.OnlyCopies, wrong_apps.AsksForCopies, wrong_apps.OnlyFolds])
def test_states_of_a_raft_app_are_compared_at_each_entry(factory: AppFactory) -> None:
    assert assert_deterministic(factory, WORDS, queries=[b""]).states == len(WORDS)


def test_object_whose_log_begins_with_an_unknown_command_passes() -> None:
    calls = record(Structures, lambda store: store.dict("words").incr("alpha"))
    assert assert_deterministic(Structures, [b"unknown", *calls.commands]).states == 2


def test_incomplete_snapshot_is_detected_by_answers() -> None:
    difference = first_difference(wrong_apps.LongHandForgets, queries=[b""])
    assert (difference.entry, difference.what) == (9, "answer to query 1")
    assert (difference.expected, difference.actual) == ("b'9'", "b'7'")


@pytest.mark.parametrize(
    ("factory", "entry", "changed", "what"),
    [
        (wrong_apps.ReadAddsAKey, 1, "after an additional round of the reads", "state"),
        (wrong_apps.ReadChangesLaterReplies, 2, "without the earlier reads", "reply"),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else None,
)
def test_read_that_changes_the_state_is_detected(factory: AppFactory, entry: int, changed: str, what: str) -> None:
    difference = first_difference(factory, queries=[b"omega"])
    assert (difference.entry, difference.changed, difference.what) == (entry, changed, what)


def test_unsupported_app_is_rejected() -> None:
    with pytest.raises(ConfigError, match="another process"):
        assert_deterministic(lambda: KeyValueApp(), WORDS)
    with pytest.raises(ConfigError, match="no commands"):
        assert_deterministic(KeyValueApp, [])
    with pytest.raises(ConfigError, match="module:name"):
        assert_deterministic("geraft.kv", WORDS)
    with pytest.raises(ConfigError, match="no_such_module"):
        assert_deterministic("no_such_module:App", WORDS)
    with pytest.raises(ConfigError, match="not a ReplicatedObject, SimpleRaftApp or RaftApp"):
        assert_deterministic("builtins:dict", WORDS)


def check_app(*arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [sys.executable, "-m", "geraft", "check-app", *arguments],
        input=stdin,
        capture_output=True,
        cwd=Path(__file__).parent,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        timeout=100,
        check=False,
    )


def test_check_app_on_the_key_value_app() -> None:
    done = check_app("geraft.kv:KeyValueApp")
    assert (done.returncode, done.stderr) == (0, b"")
    assert done.stdout.startswith(b"deterministic: 100 commands")


def test_check_app_fails_if_it_has_compared_no_state() -> None:
    done = check_app("wrong_apps:MakesNoSnapshot", "--commands", "-", stdin=b"alpha")
    assert done.returncode == 1
    assert done.stdout.startswith(b"inconclusive: 1 commands, 0 states compared")
    assert b"made no snapshot" in done.stderr


@pytest.mark.parametrize("is_base64", [False, True])
def test_check_app_with_commands_from_a_file(tmp_path: Path, is_base64: bool) -> None:
    lines = [base64.b64encode(word) if is_base64 else word for word in WORDS]
    (tmp_path / "commands").write_bytes(b"\n".join(lines))
    done = check_app("wrong_apps:LosesAKey", "--commands", str(tmp_path / "commands"), *["--base64"] * is_base64)
    assert done.returncode == 1
    assert (
        b"entry 2 (b'beta'), with each snapshot installed in a new app: the state differs at key 'beta'" in done.stdout
    )
    assert done.stderr == b"geraft: wrong_apps:LosesAKey is not deterministic\n"


def test_check_app_compares_the_answers_to_reads(tmp_path: Path) -> None:
    (tmp_path / "reads").write_text("count\n")
    options = "--commands", "-", "--reads", str(tmp_path / "reads")
    done = check_app("wrong_apps:InstallsByAppending", *options, stdin=b"alpha\nbeta")
    assert done.returncode == 1
    assert b"an app that has an older state: the answer to query 1 differs: b'2' at first, b'3' now" in done.stdout


@pytest.mark.parametrize(
    ("arguments", "stdin", "code", "said"),
    [
        (["wrong_apps:Words", "--commands", "-"], b"", 2, b"no commands"),
        (["wrong_objects:Right", "--commands", "-"], b"\n", 2, b"no commands"),
        (["wrong_apps:Words", "--commands", "-", "--base64"], b"%%%\n", 2, b"line 1"),
        (["wrong_apps:Words", "--reads", "-"], b"", 2, b"no reads"),
        (["wrong_apps:Words", "--reads", "-", "--base64"], b"%%%\n", 2, b"line 1 of the reads"),
        (["geraft.structures:Structures", "--reads", "-"], b"dict_increase('a', 'b', 1)", 2, b"calls a command"),
        (["nowhere"], b"", 1, b"module:name"),
        (["wrong_apps:Nothing", "--commands", "-"], b"x", 1, b"Nothing"),
    ],
    ids=["no commands", "no calls", "no base64", "no reads", "bad reads", "writes", "no factory", "no such factory"],
)
def test_check_app_with_wrong_arguments(arguments: list[str], stdin: bytes, code: int, said: bytes) -> None:
    done = check_app(*arguments, stdin=stdin)
    assert done.returncode == code
    assert said in done.stderr
    assert done.stderr.count(b"\n") == 1
