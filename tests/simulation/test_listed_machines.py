"""Random orders of starting, stopping and emptying listed machines give one cluster, which loses no committed entry."""

from __future__ import annotations

import pytest
from listed_machines import run_seeds


@pytest.mark.parametrize(
    "seeds", [pytest.param(range(25), marks=pytest.mark.slow), pytest.param(range(25, 1025), marks=pytest.mark.long)]
)
def test_rule_21_random_orders_never_give_two_clusters(seeds: range) -> None:
    counts = run_seeds(seeds)
    assert min(counts[kind] for kind in ("emptied", "AddServer", "RemoveServer", "whole")) >= len(seeds) // 3, counts
