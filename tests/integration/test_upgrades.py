"""A cluster of 0.8.0 is upgraded one node at a time, and an older one after a stop of all nodes. No write is lost."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

import pytest
from rolling_upgrades import IDS, PROGRAMS, ROOT, STEP_SECONDS, Upgrade, environment_of, export
from site_upgrades import Site

from geraft import __version__
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import FeatureLevelTooLow
from geraft.testing.cluster import wait_until
from geraft.testing.patience import patient_except, using_limits

pytestmark = [
    pytest.mark.slow,  # two releases, each node is restarted
    pytest.mark.required,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("git") or not (ROOT / ".git").exists(), reason="needs the history"),
]
HOLD_6, HOLD_7 = "feature_level_max=6", "feature_level_max=7"
STOP_ALL, LIFT_HOLD = "stop the whole cluster, install", "remove feature_level_max"
"""Words of the two upgrade steps that nodes name in their logs."""


def sources_of(release: str, factory: pytest.TempPathFactory) -> Path:
    try:
        return export(release, factory.mktemp("released") / release)
    except subprocess.CalledProcessError:
        pytest.skip("this clone has no history back to the releases")


@pytest.fixture(scope="module")
def release_070(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return sources_of("0.7.0", tmp_path_factory)


@pytest.fixture(scope="module")
def release_080(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return sources_of("0.8.0", tmp_path_factory)


@pytest.fixture
def upgrade(tmp_path: Path) -> Iterator[Upgrade]:
    with closing(Upgrade(tmp_path)) as upgrade:
        yield upgrade


def test_rolling_upgrade_under_load_applies_each_write_once(upgrade: Upgrade, release_080: Path) -> None:
    """The downgrade follows. Clients of both releases write, and each mixture has a leader of each release."""
    upgrade.start(release_080)
    upgrade.start_writers(release_080)
    upgrade.start_writers(ROOT)
    upgrade.wait_for_writes()
    for source in (ROOT, release_080):
        for id in IDS:
            upgrade.replace(id, source, HOLD_7)
            for leader in dict.fromkeys((id, IDS[-1])):
                upgrade.lead(leader)
                upgrade.go_on(f"{leader} leads")
        assert {upgrade.status(id).release for id in IDS} == {__version__ if source == ROOT else "0.8.0"}
    upgrade.finish()


def test_site_is_upgraded_and_downgraded_without_a_failed_request(release_080: Path, tmp_path: Path) -> None:
    pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
    with closing(Site(tmp_path)) as site:
        for id in IDS:
            site.start(id, release_080)
        for id in IDS:
            site.wait_until_ready(id)
        site.post("n1", "create-table")
        with site.visited():
            for source, release in ((ROOT, __version__), (release_080, "0.8.0")):
                for id in IDS:
                    site.deploy(id, source, HOLD_7)
                    code = site.post(id, "code")
                    assert code["node"] == release
                    assert all(Path(file).is_relative_to(source) for file in code["files"])


# Clusters with a class of the user


class LedgerUpgrade(Upgrade):
    """A cluster of 0.8.0 with the class Ledger. ledger: a proxy of the present release."""

    def __init__(self, directory: Path, release_080: Path) -> None:
        super().__init__(directory, "ledger:Ledger")
        self._release_080 = release_080
        spec: Any = spec_from_file_location("ledger", PROGRAMS / "ledger.py")
        spec.loader.exec_module(module := module_from_spec(spec))
        self.ledger = module.Ledger.over(self.client, timeout_seconds=STEP_SECONDS)

    def add_with_080(self, *entries: str) -> None:
        command = [sys.executable, str(PROGRAMS / "ledger.py"), self.seeds, *entries]
        subprocess.run(command, env=environment_of(self._release_080), check=True, timeout=STEP_SECONDS)

    def take_snapshots(self, *ids: str) -> None:
        index = max(self.status(id).commit_index for id in ids)
        for id in ids:
            wait_until(f"{id} catches up", lambda id=id: self.status(id).last_applied >= index, STEP_SECONDS)  # type: ignore[misc]
            self.client.take_snapshot(self.members[id])

    def restart(self, id: str, source: Path) -> None:
        self.nodes[id].stop()
        self.nodes[id].start(source)

    def assert_commands_wait_for_the_level(self) -> None:
        with pytest.raises(FeatureLevelTooLow):
            self.ledger.with_options(timeout_seconds=3).add("refused")

    def assert_each_node_has(self, *entries: str) -> None:
        for id in IDS:
            self.lead(id)
            assert self.ledger.all() == list(entries)


@pytest.fixture
def ledgers(tmp_path: Path, release_080: Path) -> Iterator[LedgerUpgrade]:
    with closing(LedgerUpgrade(tmp_path, release_080)) as ledgers:
        ledgers.start(release_080)
        ledgers.add_with_080("first", "second")
        ledgers.take_snapshots(*IDS)
        yield ledgers


def test_class_of_a_user_is_upgraded_by_snapshots_and_a_stop_of_all_nodes(ledgers: LedgerUpgrade) -> None:
    for node in ledgers.nodes.values():
        node.stop()
    ledgers.start(ROOT, ids=["n1", "n2"])
    assert ledgers.ledger.all() == ["first", "second"]
    ledgers.assert_commands_wait_for_the_level()
    ledgers.nodes["n3"].start(ROOT)
    ledgers.wait_for_level(FEATURE_LEVEL)
    assert ledgers.ledger.add("third") == 3
    ledgers.assert_each_node_has("first", "second", "third")


@pytest.mark.extended
def test_rolling_upgrade_with_a_class_of_a_user_loses_nothing(ledgers: LedgerUpgrade, release_080: Path) -> None:
    ledgers.restart("n1", ROOT)
    ledgers.lead("n1")
    ledgers.assert_commands_wait_for_the_level()
    ledgers.lead("n3")
    ledgers.add_with_080("third")
    wait_until_logged(ledgers, "n1", "GERAFT_ACCEPT_EDITS=Ledger")
    assert "GERAFT_ACCEPT_EDITS=Ledger" in ledgers.nodes["n1"].failure(ROOT)

    ledgers.nodes["n1"].start(release_080)
    ledgers.add_with_080("fourth")
    ledgers.take_snapshots(*IDS)
    for id in IDS:
        ledgers.restart(id, ROOT)
    ledgers.wait_for_level(FEATURE_LEVEL)
    assert ledgers.ledger.add("fifth") == 5
    ledgers.assert_each_node_has("first", "second", "third", "fourth", "fifth")


@pytest.mark.extended
def test_node_that_an_old_call_has_stopped_accepts_it_after_the_upgrade_of_the_others(ledgers: LedgerUpgrade) -> None:
    ledgers.restart("n1", ROOT)
    ledgers.lead("n3")
    ledgers.add_with_080("third")
    wait_until_logged(ledgers, "n1", "GERAFT_ACCEPT_EDITS=Ledger")
    ledgers.take_snapshots("n2", "n3")
    for id in ("n2", "n3"):
        ledgers.restart(id, ROOT)
    assert ledgers.ledger.all() == ["first", "second", "third"]

    ledgers.nodes["n1"].variables = {"GERAFT_ACCEPT_EDITS": "Ledger"}
    ledgers.nodes["n1"].start(ROOT)
    ledgers.wait_for_level(FEATURE_LEVEL)
    assert ledgers.ledger.add("fourth") == 4
    ledgers.assert_each_node_has("first", "second", "third", "fourth")


# Releases before 0.8.0


def start_and_write(upgrade: Upgrade, source: Path, *settings: str) -> None:
    """Start a new cluster, and let a client of its release write."""
    upgrade.start(source, *settings)
    upgrade.start_writers(source, ["once"])
    upgrade.wait_for_writes()


def wait_until_logged(upgrade: Upgrade, id: str, text: str) -> None:
    wait_until(f"{id} logs {text!r}", lambda: text in upgrade.nodes[id].log_path.read_text(), STEP_SECONDS)


def test_rule_18_killed_cluster_of_070_starts_without_a_member_and_refuses_it_until_its_upgrade(
    upgrade: Upgrade, release_070: Path
) -> None:
    start_and_write(upgrade, release_070)
    upgrade.end_writers()
    upgrade.compare("the writes of 0.7.0")
    stored, last_index = upgrade.commands_of("n3"), upgrade.status("n3").last_log_index
    for node in upgrade.nodes.values():
        node.kill()

    upgrade.start(ROOT, ids=["n1", "n2"])
    upgrade.start_writers(ROOT, ["once"])
    upgrade.wait_for_writes()
    assert min(upgrade.status(id).feature_level for id in ("n1", "n2")) == 7

    upgrade.nodes["n3"].start(release_070)
    for id in ("n3", upgrade.client.wait_for_leader(STEP_SECONDS)):
        wait_until_logged(upgrade, id, STOP_ALL)
    upgrade.wait_for_writes()
    assert upgrade.status("n3").last_log_index == last_index

    upgrade.replace("n3", ROOT)
    upgrade.finish()
    assert upgrade.commands_of("n3")[: len(stored)] == stored


def test_rule_18_upgraded_node_takes_no_part_in_a_cluster_of_070(upgrade: Upgrade, release_070: Path) -> None:
    start_and_write(upgrade, release_070)
    upgrade.lead("n1")
    upgrade.nodes["n3"].stop()
    upgrade.wait_for_writes()
    before = upgrade.status("n1")

    upgrade.nodes["n3"].start(ROOT)
    for id in ("n1", "n3"):
        wait_until_logged(upgrade, id, STOP_ALL)
    upgrade.wait_for_writes()
    after = upgrade.status("n1")
    assert (after.leader_id, after.term, after.feature_level) == ("n1", before.term, 6)
    assert upgrade.status("n3").last_log_index < before.last_log_index

    upgrade.end_writers()
    for node in upgrade.nodes.values():
        node.stop()
    upgrade.start(ROOT)
    upgrade.finish()
    upgrade.wait_for_level(FEATURE_LEVEL)


# Clusters of 0.8.0 below level 7


def lift_hold(upgrade: Upgrade, *ids: str) -> None:
    for id in ids:
        upgrade.client.tune_config({"feature_level_max": 0}, upgrade.members[id])


def test_node_that_holds_level_6_does_not_start(upgrade: Upgrade) -> None:
    assert LIFT_HOLD in upgrade.nodes["n1"].failure(ROOT, HOLD_6)


def test_upgraded_node_stops_until_its_cluster_is_no_longer_held_at_level_6(
    upgrade: Upgrade, release_080: Path
) -> None:
    """Only n1 holds the level, first as the leader and then as a follower."""
    start_and_write(upgrade, release_080, HOLD_6)
    lift_hold(upgrade, "n2")
    upgrade.nodes["n3"].stop()
    for leader in ("n1", "n2"):
        upgrade.lead(leader)
        with using_limits(patient_except(member_level_seconds=0.1)):
            assert LIFT_HOLD in upgrade.nodes["n3"].failure(ROOT)
        upgrade.wait_for_writes()
        assert [upgrade.status(id).feature_level for id in ("n1", "n2")] == [6, 6]

    lift_hold(upgrade, "n1")
    upgrade.replace("n3", ROOT)
    upgrade.wait_for_level(7)
    upgrade.finish()


@pytest.mark.real_limits(member_level_seconds=0.0)  # a restarted follower checks the level while it replays its log
def test_cluster_that_left_level_6_within_its_term_is_upgraded_without_a_stop(
    upgrade: Upgrade, release_080: Path
) -> None:
    start_and_write(upgrade, release_080, HOLD_6)
    upgrade.lead("n3")
    upgrade.wait_for_writes()
    held = upgrade.status("n3")
    lift_hold(upgrade, *IDS)
    upgrade.wait_for_level(7)
    upgrade.replace("n1", ROOT)
    assert (held.feature_level, held.term) == (6, upgrade.status("n1").term)
    upgrade.replace("n2", ROOT)
    upgrade.replace("n3", ROOT)
    upgrade.finish()
