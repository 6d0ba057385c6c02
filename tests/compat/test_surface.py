"""Programs and plugins for an earlier release find all names that they use."""

from __future__ import annotations

import importlib.util
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator

import pytest
from surface import HERE, differences, releases

ROOT = HERE.parent.parent
RELEASES = releases()


def accepted() -> Iterator[tuple[str, str]]:
    """Each accepted difference with its reason."""
    for block in (HERE / "accepted.txt").read_text().split("\n\n")[1:]:
        lines = block.splitlines()
        reason = " ".join(line.strip() for line in lines if line.startswith(" "))
        yield from ((line, reason) for line in lines if not line.startswith(" "))


@pytest.fixture(scope="module")
def found() -> dict[str, list[str]]:
    """The differences between the present geraft and each release."""
    for plugin in ("audit", "django", "flask", "jobs", "otel", "prometheus", "web"):
        if importlib.util.find_spec(f"geraft_{plugin}") is None:
            pytest.skip(f"geraft-{plugin} is not installed, and its names belong to the surface")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GERAFT_")}
    done = subprocess.run(
        [sys.executable, HERE / "surface.py"], env=environment, capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
    today = set(done.stdout.splitlines())
    return {release: differences(facts, today) for release, facts in RELEASES.items()}


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_nothing_of_an_earlier_release_is_missing(found: dict[str, list[str]], release: str) -> None:
    known = dict(accepted())
    assert [difference for difference in found[release] if difference not in known] == []


@pytest.mark.slow
def test_each_accepted_difference_exists_and_has_a_reason(found: dict[str, list[str]]) -> None:
    there = {difference for differences in found.values() for difference in differences}
    for test in (ROOT / "tests").rglob("test_*.py"):
        there |= {
            f"{test.relative_to(ROOT)}::{name}" for name in re.findall(r"^def (test_\w+)", test.read_text(), re.M)
        }
    assert [difference for difference, _ in accepted() if difference not in there] == [], (
        "remove them from accepted.txt"
    )
    assert [difference for difference, reason in accepted() if not reason.endswith(".")] == []


@pytest.mark.parametrize(
    "lost",
    [
        "geraft.errors:NoLeader: is there",
        "geraft.errors:NodeForked: is a NothingHappened",
        "geraft:Client.read: is there",
        "geraft:Client.read: takes timeout_seconds",
        "geraft:Client.read: takes timeout_seconds at place 3",
        "geraft:Client: takes timeout_seconds, by default 5.0",
        "geraft:Config: allows trailing_entries=0",
        "geraft.signals:committed: sends last_index",
        "geraft serve: takes --data-dir",
        "rpc geraft.Raft/RequestApply: is there",
        "metric geraft_role: has the label role",
    ],
)
def test_each_kind_of_loss_is_noticed(lost: str) -> None:
    facts = RELEASES["32fb3bf"]
    assert lost in facts
    without = {fact for fact in facts if fact != lost}
    assert differences(facts, without) == [lost]
    assert differences(without, facts) == []


def test_each_release_has_a_recorded_surface() -> None:
    assert set(RELEASES) == set(tomllib.loads((HERE / "releases.toml").read_text()).values())
    for release, facts in RELEASES.items():
        assert "metric geraft_role: has the label role" in facts, f"{release} was recorded without its plugins"


@pytest.mark.parametrize(
    "lost",
    [
        "geraft.db:connect: is there",
        "geraft.db:Connection: takes idle_seconds",
        "geraft.db:Connection.row_factory: is there",
        "geraft.db:Locked: is a OperationalError",
        "geraft.db: has IntegrityError",
        "geraft.db.dialect:Dialect.stop_node: is there",
        "sqlalchemy geraft://: takes transaction_mode",
        "geraft_django.db.base:DatabaseWrapper: is there",
        "django geraft_django.db: takes timeout, by default 20.0",
        "geraft db import: is there",
    ],
)
def test_loss_in_databases_or_their_backends_is_noticed(lost: str) -> None:
    facts = RELEASES["f8d2845"]
    assert differences(facts, facts - {lost}) == [lost]


@pytest.mark.parametrize(
    "lost",
    [
        "geraft:ContinuousBackup: takes keep_days",
        "geraft.db.uploads:Uploads.save: takes overwrite",
        "geraft_django.storage:GeraftStorage: is there",
        "geraft_flask.uploads:send: is there",
    ],
)
def test_loss_in_uploads_or_continuous_backups_is_noticed(lost: str) -> None:
    facts = RELEASES["2957283"]
    assert differences(facts, facts - {lost}) == [lost]


@pytest.mark.parametrize(
    "lost",
    [
        "geraft.storage:EMPTY_STATE: is there",
        "geraft.storage:Ballot: is there",
        "geraft status: prints nodes.has_read_lease",
    ],
)
def test_loss_in_the_parts_of_a_log_store_or_in_read_leases_is_noticed(lost: str) -> None:
    facts = RELEASES["5eb6709"]
    assert differences(facts, facts - {lost}) == [lost]


@pytest.mark.parametrize(
    "lost", ["geraft.plugin_helpers:ignores_attached: is there", "geraft.testing.idle:wait_until_idle: is there"]
)
def test_loss_in_the_helpers_for_plugins_or_tests_is_noticed(lost: str) -> None:
    facts = RELEASES["d450a23"]
    assert differences(facts, facts - {lost}) == [lost]


@pytest.mark.parametrize(
    "lost",
    [
        "geraft.errors:ReentrantCall: is there",
        "geraft.security.secret:SecretTls: is there",
        "geraft.tracing:trace_with: is there",
        "geraft_flask.uploads:path: is there",
    ],
)
def test_loss_in_the_names_that_0_7_0_has_added_to_the_surface_is_noticed(lost: str) -> None:
    facts = RELEASES["a900b93"]
    assert differences(facts, facts - {lost}) == [lost]


def test_a_lost_route_is_noticed() -> None:
    facts = RELEASES["614f0cd"]
    without = {fact for fact in facts if not fact.startswith("http PUT /v1/kv/{key}: ")}
    assert differences(facts, without) == ["http PUT /v1/kv/{key}: is there"]


def test_a_new_duty_is_noticed_and_a_new_name_is_none() -> None:
    facts = RELEASES["614f0cd"]
    duty = "geraft:Client.read: needs consistency"
    new = {"geraft:Client.new: is there", "geraft:Client.new: takes a", "geraft:Client.new: needs a"}
    assert differences(facts, facts | new | {duty}) == [duty]
