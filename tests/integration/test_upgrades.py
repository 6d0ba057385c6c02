"""Members of a released commit and of this version form one cluster, which applies each write exactly once."""

from __future__ import annotations

import shutil
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from rolling_upgrades import RELEASED, ROOT, Upgrade, export, roll, there_and_back, upgrading

from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import MemberTooOld
from geraft.feeds.feed import drop_request
from geraft.testing.cluster import wait_until

pytestmark = [
    pytest.mark.slow,  # two releases, each node is restarted
    pytest.mark.required,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("git") or not (ROOT / ".git").exists(), reason="needs the history"),
]
RELEASES = [*(pytest.param(release, marks=pytest.mark.extended) for release in RELEASED[:-1]), RELEASED[-1]]
"""CI upgrades from the last release only."""


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Return the sources of each released commit."""
    directory = tmp_path_factory.mktemp("released")
    try:
        return {commit: export(commit, directory / commit) for commit in RELEASED}
    except subprocess.CalledProcessError:
        pytest.skip("this clone has no history back to the releases")


@pytest.mark.parametrize("commit", RELEASES)
def test_rolling_upgrade_under_load_applies_each_write_once(
    commit: str, released: dict[str, Path], tmp_path: Path
) -> None:
    assert all(roll(tmp_path, released[commit], seed=1).values())


@pytest.mark.parametrize("commit", RELEASES[1:])
def test_nodes_can_be_downgraded_while_the_feature_level_is_held(
    commit: str, released: dict[str, Path], tmp_path: Path
) -> None:
    assert all(there_and_back(tmp_path, released[commit], seed=1).values())


@pytest.mark.parametrize("release", ["0.2.0", "0.4.0"])
def test_earlier_member_gets_no_entries_of_a_higher_level_until_its_upgrade(
    release: str, released: dict[str, Path], tmp_path: Path
) -> None:
    upgrade = Upgrade(tmp_path, released[release], ROOT, seed=1)
    client, late = upgrade.client, upgrade.members["n3"]
    try:
        for id in ("n1", "n2"):
            upgrade.nodes[id].start(ROOT)
        index = client.commit(b"at the newest level")
        upgrade.nodes["n3"].start(upgrade.old)

        def refusals() -> list[str]:
            leader = client.status(upgrade.members[client.wait_for_leader(60.0)])
            return [peer.refusal for peer in leader.peers if peer.refusal]

        (refusal,) = wait_until("the leader excludes n3", refusals)
        assert f"n3 runs {release}, and the cluster has feature level {FEATURE_LEVEL}: it gets no entries" in refusal
        assert client.status(late).last_log_index < index
        upgrade.replace("n3", ROOT)
    finally:
        upgrade.end()


@pytest.mark.extended
@pytest.mark.parametrize("release", RELEASED)
def test_upgraded_follower_is_ready_under_an_earlier_leader(
    release: str, released: dict[str, Path], tmp_path: Path
) -> None:
    with upgrading(tmp_path, released[release], ROOT, seed=1) as upgrade:
        upgrade.replace("n1", ROOT)
        upgrade.lead("n3")

        def is_ready() -> bool:
            with closing(HTTPConnection(upgrade.members["n1"], timeout=90)) as connection:
                connection.request("GET", "/ready")
                return connection.getresponse().status == 200

        wait_until("n1 is ready", is_ready)


@pytest.mark.extended
def test_entries_that_a_level_0_member_would_misread_are_rejected_until_its_upgrade(
    released: dict[str, Path], tmp_path: Path
) -> None:
    with upgrading(tmp_path, released["first"], ROOT, seed=1) as upgrade:
        upgrade.replace("n1", ROOT)
        upgrade.lead("n3")
        forget = drop_request("search", of_node=False, timeout_seconds=10.0)
        with pytest.raises(MemberTooOld):  # a leader of the old release does not have the call
            upgrade.client.ask_feed(forget, address=upgrade.members["n1"])
        upgrade.replace("n2", ROOT)
        for leader in ("n1", "n2"):
            upgrade.lead(leader)
            with pytest.raises(MemberTooOld, match="n3 runs a release before 0"):
                upgrade.client.drop_feed("search")
        upgrade.go_on("calls were refused")
        upgrade.replace("n3", ROOT)
        wait_until("the feed can be dropped", lambda: _dropped(upgrade.client), 30)
        upgrade.finish()


def _dropped(client: object) -> bool:
    client.drop_feed("search")  # type: ignore[attr-defined]
    return True
