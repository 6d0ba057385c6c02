"""The entries of each feature level have the answers, hashes and effects that a release gave them (logs/README.md)."""

from __future__ import annotations

import lzma
import sqlite3
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path

import msgpack
import pytest
from released import Export, run

from geraft.common.level_rules import RULES
from geraft.common.versions import FEATURE_LEVELS, __version__
from geraft.testing.fork_server import run_script

pytestmark = pytest.mark.slow

LOGS = Path(__file__).parent / "logs"
NAMES = sorted(path.name.removesuffix(".msgpack.xz") for path in LOGS.glob("*.msgpack.xz"))
REPLAY = """
import sys
from pathlib import Path
import replay
from geraft.common.level_rules import RULES
path, *removed_rules = sys.argv[1:]
for rule in removed_rules:
    for rules in RULES:
        setattr(rules, rule, getattr(RULES[-1], rule))
replay.register_generated_types()
print(replay.first_difference(Path(path)), end="")
"""
EVALUATE = """
import sys
sys.path.append(sys.argv[1])
import record
record.evaluate_input()
"""
RULE_NAMES = [name for name in vars(RULES[-1]) if name != "level"]
UNSEEN_RULES = {
    "reference_snapshots": "it decides how a node stores a snapshot, and changes no answer, hash or state",
    "named_app": "no entry below level 8 has a name",
    "summed_replies": "it adds a checksum for the apps of users, and changes no answer, hash or state",
}
"""The rules that no replay can show, each with the reason."""


@pytest.fixture(scope="module")
def recording(export: Export, tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Return a function that takes one of NAMES, and returns the file with its logs and their expected results.

    Some answers depend on the versions of Python and SQLite. With other versions than the recorded ones, the release
    evaluates the stored entries again.
    """

    @cache
    def recording(name: str) -> Path:
        path = LOGS / f"{name}.msgpack.xz"
        stored = msgpack.unpackb(lzma.decompress(path.read_bytes()))
        if stored["versions"] == [*sys.version_info[:2], *sqlite3.sqlite_version_info[:2]]:
            return path
        logs = run(export(stored["commit"], "geraft"), "-c", EVALUATE, LOGS, input=msgpack.packb(stored["logs"]))
        path = tmp_path_factory.mktemp("logs") / path.name
        path.write_bytes(lzma.compress(msgpack.packb({"logs": msgpack.unpackb(logs)}), preset=0))
        return path

    return recording


def first_difference(path: Path, *removed_rules: str) -> str:
    """Replay the logs of a file. removed_rules: the rules that have the value of the newest level at all levels."""
    done = run_script(REPLAY, [str(path), *removed_rules], python_path=[LOGS], timeout_seconds=240)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_each_level_of_an_earlier_release_has_its_logs() -> None:
    assert {f"level-{level.number}" for level in FEATURE_LEVELS if level.release != __version__} <= set(NAMES)


@pytest.mark.parametrize("name", NAMES)
def test_recorded_logs_have_the_same_answers_hashes_and_states(name: str, recording: Callable[[str], Path]) -> None:
    assert first_difference(recording(name)) == ""


@pytest.mark.parametrize("rule", sorted({*RULE_NAMES} - {*UNSEEN_RULES}))
def test_a_recorded_log_needs_each_rule(rule: str, recording: Callable[[str], Path]) -> None:
    level = max(rules.level for rules in RULES if getattr(rules, rule) != getattr(RULES[-1], rule))
    assert first_difference(recording(f"level-{level}"), rule), f"extend logs/scripts.py, and record level-{level}"


def test_unseen_rules_exist() -> None:
    assert set(UNSEEN_RULES) <= set(RULE_NAMES)
