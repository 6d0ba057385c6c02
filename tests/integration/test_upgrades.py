"""A cluster of 0.8.0 is upgraded one node at a time, and an older one after a stop of all nodes. No write is lost."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from rolling_upgrades import IDS, ROOT, Upgrade, export
from site_upgrades import Site

from geraft import __version__

pytestmark = [
    pytest.mark.slow,  # two releases, each node is restarted
    pytest.mark.required,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("git") or not (ROOT / ".git").exists(), reason="needs the history"),
]
HOLD_6, HOLD_7 = "feature_level_max=6", "feature_level_max=7"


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
