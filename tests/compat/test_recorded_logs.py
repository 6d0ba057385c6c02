"""The entries of each feature level have the answers, hashes and effects that a release gave them (logs/README.md)."""

from __future__ import annotations

from pathlib import Path

import pytest

from geraft.common.level_rules import RULES
from geraft.common.versions import FEATURE_LEVELS, __version__
from geraft.testing.fork_server import run_script

pytestmark = pytest.mark.slow

LOGS = Path(__file__).parent / "logs"
NAMES = sorted(path.name.removesuffix(".msgpack.xz") for path in LOGS.glob("*.msgpack.xz"))
REPLAY = """
import sys
import replay
from geraft.common.level_rules import RULES
name, *removed_rules = sys.argv[1:]
for rule in removed_rules:
    for rules in RULES:
        setattr(rules, rule, getattr(RULES[-1], rule))
replay.register_generated_types()
print(replay.first_difference(replay.HERE / f"{name}.msgpack.xz"), end="")
"""
RULE_NAMES = [name for name in vars(RULES[-1]) if name != "level"]
UNSEEN_RULES = {
    "reference_snapshots": "it decides how a node stores a snapshot, and changes no answer, hash or state",
}
"""The rules that no replay can show, each with the reason."""


def first_difference(name: str, *removed_rules: str) -> str:
    """Replay the logs of a file. removed_rules: the rules that have the value of the newest level at all levels."""
    done = run_script(REPLAY, [name, *removed_rules], python_path=[LOGS], timeout_seconds=240)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_each_level_of_an_earlier_release_has_its_logs() -> None:
    assert {f"level-{level.number}" for level in FEATURE_LEVELS if level.release != __version__} <= set(NAMES)


@pytest.mark.parametrize("name", NAMES)
def test_recorded_logs_have_the_same_answers_hashes_and_states(name: str) -> None:
    assert first_difference(name) == ""
