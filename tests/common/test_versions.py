"""Descriptions of clusters whose members run different releases."""

from __future__ import annotations

from typing import Any

import pytest

from geraft.common import versions


def test_releases_are_described_only_if_they_differ() -> None:
    assert versions.describe_releases({"n1": "0.2.0", "n2": "0.2.0"}) == ""
    assert versions.describe_releases({"n3": "0.1.0", "n1": "0.2.0", "n2": "0.1.0"}) == "n2, n3: 0.1.0; n1: 0.2.0"


def member(release: str, level: int, supported: int, allowed: int) -> dict[str, Any]:
    return {
        "release": release,
        "feature_level": level,
        "feature_level_supported": supported,
        "feature_level_allowed": allowed,
    }


NEW, HELD, OLD = member("1.0.0", 7, 8, 8), member("1.0.0", 7, 8, 7), member("0.8.0", 7, 7, 7)


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ([member("1.0.0", 8, 8, 8)] * 3, "feature level 8"),
        ([NEW, NEW, OLD], "feature level 7; level 8 waits for n3, which runs 0.8.0"),
        ([OLD, OLD, OLD], "feature level 7"),
        ([NEW, NEW], "feature level 7; level 8 follows in a moment"),
        (
            [HELD, NEW, OLD],
            "feature level 7; level 8 waits for n1, whose feature_level_max is 7; n3, which runs 0.8.0",
        ),
        (
            [NEW, {"address": "127.0.0.1:1", "error": "refused"}],
            "feature level 7; level 8 waits for n2, which does not answer",
        ),
        ([{"address": "127.0.0.1:1", "error": "refused"}], ""),
    ],
)
def test_feature_level_summary_names_members_that_block_a_higher_level(
    members: list[dict[str, Any]], expected: str
) -> None:
    reported = [{**each, "id": f"n{number}"} for number, each in enumerate(members, 1)]
    assert versions.describe_cluster_level(reported) == expected


def test_main_additions_of_each_feature_level_are_named() -> None:
    named = [number for number, additions in versions.MAIN_ADDITIONS.items() if additions]
    assert named == [level.number for level in versions.FEATURE_LEVELS[1:]]
