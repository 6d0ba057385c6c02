"""An operator's random moves give no second cluster and no false readiness, and each broken rule is found."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import listed_mutations
import pytest
from listed_machines import run_seeds
from listed_mutations import MUTATIONS, Mutation

pytestmark = pytest.mark.real_limits

MOVES = (
    *("emptied", "reset", "returned", "copied", "twin", "shorter list", "longer list", "secret named", "partition"),
    *("grown to 3", "grown to 5", "deployed", "away", "strayed", "restored", "recovered", "forgotten"),
)
OUTCOMES = ("founded", "set aside", "refused", "only voter warned", "rival contacted", "no secret")


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(50), marks=pytest.mark.slow),
        pytest.param(range(50, 3000), marks=[pytest.mark.long, pytest.mark.timeout(3600)]),
    ],
)
def test_rule_21_random_orders_never_give_two_clusters(seeds: range) -> None:
    counts = run_seeds(seeds)
    assert [kind for kind in (*MOVES, *OUTCOMES) if counts[kind] < len(seeds) / 50] == [], counts
    assert counts["whole"] >= len(seeds) / 2, counts
    assert counts["faults ended"] >= 0.9 * len(seeds), f"too many runs end without a verdict: {counts}"


def test_every_mutation_of_listed_machines_fits_its_file() -> None:
    package = Path(__file__).resolve().parents[2] / "geraft"
    assert [each.name for each in MUTATIONS if (package / each.file).read_text().count(each.old) != 1] == []


@pytest.fixture(scope="module")
def found() -> dict[str, list[object] | str]:
    """By mutation: a seed and its violation, or an error."""
    done = subprocess.run([sys.executable, listed_mutations.__file__], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return dict(map(json.loads, done.stdout.splitlines()))


@pytest.mark.slow
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name.replace(" ", "-"))
def test_listed_machines_find_a_broken_rule(mutation: Mutation, found: dict[str, list[object] | str]) -> None:
    result = found[mutation.name]
    assert isinstance(result, list) and mutation.violation in str(result[1]), result
