"""The node gets the settings of its site whichever process starts first, or `geraft status --check` fails."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from geraft import Client
from geraft.admin.command import Failed
from geraft.backups.settings import ContinuousBackup
from geraft.cli import run_for_site
from geraft.common.this_process import COMMAND_SECONDS
from geraft.doctor.faults import NamedBackup, faults_in
from geraft.node.candidates import Candidacy, Candidate, fittest
from geraft.node.opener import NO_BACKUP, backup_id_of, mark_site_keys
from geraft.sites import Site
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

for package in ("fsspec", "geraft_django", "geraft_flask", "geraft_jobs"):
    pytest.importorskip(package, reason="make .venv/dev installs it")

DJANGO = """
import django, django.conf
django.conf.settings.configure(GERAFT=given, SECRET_KEY=key, INSTALLED_APPS=["geraft_django"])
django.setup()
from geraft_django import store as open_site
"""
FLASK = """
import flask, geraft_flask
app = flask.Flask("shop")
app.config.update({f"GERAFT_{name}": value for name, value in given.items()}, SECRET_KEY=key)
open_site = geraft_flask.Geraft(app).start
"""
BROKER = """
from geraft_jobs.places import place_of
store = place_of(["geraft://" + given["DIRECTORY"]], {}).open()
"""
FRAMEWORKS = [pytest.param(DJANGO, id="Django"), pytest.param(FLASK, id="Flask")]


@contextmanager
def running(program: str, given: dict[str, Any], key: str = "key", **variables: str) -> Iterator[int]:
    """Run a process until the block ends, and yield its id once it has run the program."""
    text = f"import sys\ngiven, key = {given!r}, {key!r}\n{program}\nprint('open', flush=True)\nsys.stdin.read()"
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", text], env=os.environ | variables, **pipes) as process:
        assert process.stdout is not None and process.stdout.readline() == b"open\n"
        yield process.pid


def failure_of_check(site: Site) -> str:
    try:
        run_for_site(site, ["status", "--check"], standalone_mode=False)
    except Failed as error:
        return str(error)
    return ""


@pytest.mark.slow
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_worker_that_has_loaded_the_site_makes_its_backup(
    framework: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (address,) = free_addresses(1)
    given = {"DIRECTORY": str(tmp_path / "n1"), "BACKUP_URL": str(tmp_path / "saved")}
    with running(framework + BROKER, given, GERAFT_MEMBERS=f"n1={address}", GERAFT_ROEL="x"), Client(address) as client:
        wait_until("the backup runs", lambda: client.status(address, 60).backup_age_seconds, 90)
    assert capfd.readouterr().err.count("GERAFT_ROEL: did you mean GERAFT_ROLE?") == 1


@pytest.mark.slow
@pytest.mark.parametrize("role", ["", "spawn"])
def test_worker_gives_the_node_to_a_site_with_other_settings(role: str, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    directory = str(tmp_path / "n1")
    variables = {"GERAFT_DIRECTORY": directory, "GERAFT_MEMBERS": f"n1={address}", "GERAFT_ROLE": role}
    first = BROKER + "store.dict('tasks')['first'] = 1"
    with (
        running(first, {"DIRECTORY": directory}, **variables),
        Site(directory, Structures, members={"n1": address}, listen=address).open() as store,
    ):
        wait_until("the site runs the node", lambda: store.node.running, 60)
        assert store.dict("tasks")["first"] == 1


@pytest.fixture
def site(tmp_path: Path) -> Site:
    backup = ContinuousBackup(str(tmp_path / "saved"))
    return Site(str(tmp_path / "n1"), Structures, members={"n1": free_addresses(1)[0]}, backup=backup)


@pytest.mark.slow
def test_process_without_the_backup_gives_the_node_up_unasked(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Candidacy, "ask_if_preferred", lambda *_: None)  # as when both start at the same moment
    with replace(site, backup=None).open(), site.open() as store:
        wait_until("the site runs the node", lambda: store.node.running, 60)
        wait_until("the check passes", lambda: not failure_of_check(site), 90)


@pytest.mark.slow
def test_worker_without_the_key_adds_no_plain_file_to_an_encrypted_backup(site: Site, tmp_path: Path) -> None:
    (key := tmp_path / "key").write_text("ab" * 32)
    saved, (address,) = tmp_path / "saved", site.seeds()
    site = replace(site, backup=ContinuousBackup(str(saved), str(key)))
    with site.open() as store:  # without a framework, which would record the key file
        store.dict("salaries")["ann"] = "confidential"
        wait_until("the backup runs", lambda: store.node.status().backup_age_seconds, 90)
    variables = {"GERAFT_DIRECTORY": site.directory, "GERAFT_MEMBERS": f"n1={address}", "GERAFT_BACKUP_URL": str(saved)}
    with running(BROKER, {"DIRECTORY": site.directory}, **variables):
        wait_until("the check fails", lambda: "is encrypted" in failure_of_check(site), 60)
        with site.open():
            wait_until("the site continues the backup", lambda: not failure_of_check(site), 90)
    assert not any(b"confidential" in file.read_bytes() for file in saved.rglob("*") if file.is_file())


@pytest.mark.slow
def test_backup_that_the_node_does_not_make_is_an_error(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    def is_logged_by_an_open() -> bool:
        with site.open():
            return "the settings name a backup that node n1 does not make" in caplog.text

    with replace(site, backup=None, role="own").open():
        wait_until("the error is logged", is_logged_by_an_open, 60)
        wait_until("the check fails", lambda: "does not make the continuous backup" in failure_of_check(site), 60)


@pytest.mark.slow
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_check_fails_while_machines_have_different_secret_keys(framework: str, tmp_path: Path) -> None:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    sites = [Site(str(tmp_path / id), Structures, id, members) for id in members]
    first, second = ({"DIRECTORY": one.directory, "ID": one.id, "MEMBERS": members} for one in sites)
    with ExitStack() as stack:
        for one in sites:
            stack.enter_context(one.open())
        stack.enter_context(running(framework + "open_site()", first, "one key"))
        with running(framework + "open_site()", second, "another key"):
            wait_until("the check fails", lambda: "different SECRET_KEYs" in failure_of_check(sites[0]), 60)
        with running(framework + "open_site()", second, "one key"):
            wait_until("the check passes", lambda: not failure_of_check(sites[0]), 60)


# Ranks and faults -----------------------------------------------------------------------------------------------------

URL, SITE = {"opener": "url", "settings": "a"}, {"opener": "site", "settings": "b"}
SAVES, COMMAND = {"has_backup": True}, {"lasting_after_seconds": COMMAND_SECONDS}


@pytest.mark.parametrize(
    ("first", "second", "gives_way"),
    [
        (URL, SITE, True),
        ({}, SAVES, True),
        (SITE, URL | SAVES, True),
        (URL | SAVES, SITE, False),
        (URL, SITE | {"settings": "a"}, False),
        (SITE, SITE | {"settings": "a"}, False),
        ({}, SITE, False),
        (URL, SITE | SAVES | COMMAND, False),
        (URL | COMMAND, SITE | SAVES, False),
        (URL, SITE | SAVES | {"failure": "StorageFailed"}, False),
        (URL | {"abilities": frozenset({"command a", "command b"})}, SITE | SAVES, False),
    ],
)
def test_rank_by_settings(first: dict[str, Any], second: dict[str, Any], gives_way: bool) -> None:
    usual = Candidate("1", "", 0.0, abilities=frozenset({"command a"}), has_backup=False)
    owner, other = usual._replace(ran_at=1.0, **first), usual._replace(token="2", **second)
    assert fittest([owner, other])[0] == (other if gives_way else owner)


def faulty(leader: dict[str, Any], follower: dict[str, Any], backup: NamedBackup | None = None) -> list[str]:
    usual = {"cluster_id": "c", "peers": [], "process_id": 7}
    nodes = [usual | {"id": "n1", "role": "leader"} | leader, usual | {"id": "n2", "role": "follower"} | follower]
    return [fault.about for fault in faults_in(nodes, (), backup)]


def test_missing_backup_is_a_fault_of_a_voter_or_of_the_node_of_the_site() -> None:
    makes, lacks, is_saved = {"backup_id": "b"}, {"backup_id": NO_BACKUP}, {"backup_age_seconds": 1.0}
    of_follower = NamedBackup("b", "n2")
    assert faulty(lacks, lacks) == faulty(makes, {}) == faulty(makes, makes, of_follower) == []
    assert faulty(makes, lacks) == ["n2"] and faulty(makes, lacks | {"membership": "learner"}) == []
    assert faulty(lacks, makes) == faulty(lacks, makes, of_follower) == ["n1"]
    assert faulty(makes, lacks | is_saved, of_follower) == faulty(makes, {"backup_id": "c"}, of_follower) == ["n2"]
    assert faulty({}, {}, of_follower) == ["n1", "n2"]
    assert faulty(is_saved, is_saved, of_follower) == []


def test_id_of_a_backup_depends_only_on_its_place() -> None:
    urls = ["/saved", "file:///saved/", "s3://a:old@bucket/shop", "s3://a:new@bucket/shop"]
    first, second, third, fourth = (backup_id_of(ContinuousBackup(url)) for url in urls)
    assert first == second != third == fourth


def test_rotated_keys_and_keys_of_other_sites_are_no_fault() -> None:
    def keys(site: str, *secret_keys: str | bytes) -> dict[str, Any]:
        return {"site_keys": mark_site_keys(site, secret_keys)}

    assert faulty(keys("shop", "old"), keys("shop", "new")) == ["cluster"]
    for other in (keys("shop", "new", "old"), keys("shop", b"old"), keys("blog", "new"), {}):
        assert faulty(keys("shop", "old"), other) == []
