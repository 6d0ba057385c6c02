"""Descriptions of clusters whose members run different releases."""

from __future__ import annotations

from typing import Any

import pytest

from geraft import __version__
from geraft.common import versions


def test_releases_are_described_only_if_they_differ() -> None:
    assert versions.describe_releases({"n1": "0.2.0", "n2": "0.2.0"}) == ""
    assert versions.describe_releases({"n3": "0.1.0", "n1": "0.2.0", "n2": "0.1.0"}) == "n2, n3: 0.1.0; n1: 0.2.0"
    assert versions.describe_releases({"n1": "", "n2": __version__}) == f"n2: {__version__}; n1: an earlier release"


def member(release: str, level: int = 0, supported: int = 0, allowed: int = 0, log_version: int = 0) -> dict[str, Any]:
    return {
        "release": release,
        "log_version": log_version,
        "feature_level": level,
        "feature_level_supported": supported,
        "feature_level_allowed": allowed,
    }


NEW, HELD = member("0.2.0", 1, 2, 2), member("0.2.0", 1, 2, 1)
OLD, OLDEST = member("0.1.0", log_version=1), member("")


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ([member("0.2.0", 2, 2, 2)] * 3, "feature level 2"),
        ([NEW, NEW, OLD], "feature level 1; level 2 waits for n3, which runs 0.1.0"),
        ([OLD, OLD, OLD], "feature level 1"),
        ([member("0.2.0", 0, 2, 2), OLD], "feature level 1; level 2 waits for n2, which runs 0.1.0"),
        (
            [HELD, member("0.2.0", 0, 2, 2), OLDEST],
            "feature level 1; level 2 waits for n1, whose feature_level_max is 1;"
            " n3, which runs a release before 0.1.0",
        ),
        (
            [member("0.2.0", 0, 2, 2), OLDEST],
            "feature level 0; level 2 waits for n2, which runs a release before 0.1.0",
        ),
        (
            [NEW, {"address": "127.0.0.1:1", "error": "refused"}],
            "feature level 1; level 2 waits for n2, which does not answer",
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
