"""A cluster grows from one voter to three, and never depends on two machines or on the node of a command."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from listed_nodes import SECRET, Machines
from runtime_parts import QUICK, wait_until

import geraft
from geraft import SqliteStorage, kv
from geraft.common import this_process
from geraft.core.membership import AddServer, ChangeRefused, Member, configuration_after, configuration_of
from geraft.core.store_validation import Conflict, find_store_problem
from geraft.errors import BootstrapRefused
from geraft.recovery import recover
from geraft.runtime.startup.vote_deferral import NO_PARTNER, ONLY_COMMANDS

pytestmark = pytest.mark.slow


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    """n1 has data, and runs with a list of only itself."""
    made = Machines(tmp_path, SECRET)
    start_first(made)
    made.write("n1")
    yield made
    made.stop(*made.nodes)


def start_first(machines: Machines) -> None:
    machines.start("n1", bootstrap={"n1": machines.listed["n1"]})


def start_waiting(machines: Machines, id: str, **options: object) -> None:
    """Start the node, and check that it becomes ready as a learner."""
    machines.start(id, **options)
    wait_until(lambda: not machines.nodes[id].status().not_ready_reason)
    assert NO_PARTNER in machines.nodes[id].status().vote_error


def voter_counts(machines: Machines) -> set[int]:
    """Return the numbers of voters that the cluster has ever had."""
    log = machines.nodes["n1"]._runtime.parts.raft.log
    return {len(configuration.voters) for _, configuration in list(log.configurations)}


def test_rule_42_second_and_third_machine_get_their_votes_in_one_change(
    machines: Machines, caplog: pytest.LogCaptureFixture
) -> None:
    start_waiting(machines, "n2")
    wait_until(lambda: "a write is only as safe as on one machine" in caplog.text)
    machines.write("n2")
    machines.stop("n2")
    machines.write("n1")
    start_waiting(machines, "n3")
    machines.start("n2")
    machines.wait_until_whole()
    assert voter_counts(machines) == {1, 3}
    assert not any(node.status().vote_error for node in machines.nodes.values())
    assert not list(machines.directory.glob("*/*.deferred"))
    machines.stop("n1")
    wait_until(lambda: machines.nodes["n3"].status().leader_id in ("n2", "n3"))


def test_rule_42_start_without_the_list_does_not_end_the_wait(machines: Machines) -> None:
    start_waiting(machines, "n2")
    machines.stop("n2")
    with pytest.raises(BootstrapRefused, match="belongs to another cluster"):
        machines.start("n2", bootstrap={"n2": machines.listed["n3"]})  # as a site without its variables does
    start_waiting(machines, "n2", bootstrap=None)


def test_rule_42_learner_on_purpose_is_no_partner(machines: Machines) -> None:
    machines.start("n3", bootstrap=None, join=[machines.listed["n1"]], listen=machines.listed["n3"], learner=True)
    start_waiting(machines, "n2")
    assert voter_counts(machines) == {1}


def test_rule_42_nodes_of_commands_request_no_vote(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:

        def open_as(id: str, *command: str) -> geraft.OpenedNode:
            monkeypatch.setattr(sys, "argv", list(command))
            options = {"id": id, "members": machines.listed, "secret": SECRET, "config": QUICK}
            return stack.enter_context(geraft.open(machines.directory / id, kv.KeyValueApp, **options))

        nodes = [open_as(id, "manage.py", "migrate") for id in ("n2", "n3")]
        wait_until(lambda: not any(node.status().not_ready_reason for node in nodes))
        assert all(ONLY_COMMANDS in node.status().vote_error for node in nodes)
        open_as("n2", "manage.py", "runserver")
        wait_until(lambda: NO_PARTNER in nodes[0].status().vote_error)
        assert voter_counts(machines) == {1}
        open_as("n3", "manage.py", "runserver")
        wait_until(lambda: voter_counts(machines) == {1, 3})


def test_rule_42_waiting_learner_is_recovered_and_the_old_voter_is_refused(machines: Machines) -> None:
    start_waiting(machines, "n2")
    machines.stop("n1", "n2")
    recover(SqliteStorage(machines.directory / "n2" / "log.db"))
    machines.start("n2")
    assert kv.decode_value(machines.nodes["n2"].read(kv.get("color"), None, 20)) == b"green"
    with pytest.raises(BootstrapRefused, match="restored or recovered"):
        start_first(machines)
    machines.write("n2")
    machines.stop("n2")
    with pytest.raises(BootstrapRefused, match="an earlier start found"):
        start_first(machines)
    machines.start("n2")
    (machines.directory / "n1").rename(machines.directory / "old")
    machines.start("n1", "n3")
    machines.wait_until_whole()


def test_rule_42_recovered_node_yields_only_to_an_old_voter_that_leads(machines: Machines) -> None:
    start_waiting(machines, "n2")
    address = machines.listed["n1"]
    old = machines.nodes["n2"]._runtime._seeds().server_reports([address], lambda store: False)[address]
    machines.stop("n1", "n2")
    recover(SqliteStorage(machines.directory / "n2" / "log.db"))
    machines.start("n2")
    parts = machines.nodes["n2"]._runtime.parts
    judge = partial(find_store_problem, parts.raft, parts.identity.cluster_id, machines.listed)
    assert judge([replace(old, listed=machines.listed, leader_id="")]) is None
    assert isinstance(judge([replace(old, listed=machines.listed)]), Conflict)


@pytest.mark.parametrize("copy_has_learner", [True, False])
def test_rule_42_older_copy_of_the_only_voter_is_refused(machines: Machines, copy_has_learner: bool) -> None:
    if copy_has_learner:
        start_waiting(machines, "n2")
        machines.stop("n2")
    machines.stop("n1")
    shutil.copytree(machines.directory / "n1", machines.directory / "copy")
    start_first(machines)
    start_waiting(machines, "n2")
    machines.write("n1")
    machines.nodes["n2"].wait_until_applied(machines.nodes["n1"].read_index())
    machines.empty("n1")
    (machines.directory / "copy").rename(machines.directory / "n1")
    machines.stop("n2")
    machines.start("n2")
    with pytest.raises(BootstrapRefused, match="lacks acknowledged writes that n2 has"):
        machines.start("n1")
    machines.stop("n2")
    with pytest.raises(BootstrapRefused, match="an earlier start found"):
        start_first(machines)
    recover(SqliteStorage(machines.directory / "n1" / "log.db"))
    start_first(machines)
    machines.write("n1")


def test_only_voter_with_an_empty_store_advises_to_recover_the_learner(machines: Machines) -> None:
    start_waiting(machines, "n2")
    machines.empty("n1")
    machines.start("n1")
    machines.wait_for_reason("n1", "stop n2 and run geraft recover there")


@pytest.mark.parametrize("way", ["promote", "list of two"])
def test_operator_can_choose_two_voters_and_the_third_then_needs_no_partner(machines: Machines, way: str) -> None:
    start_waiting(machines, "n2")
    if way == "promote":
        machines.nodes["n1"].promote("n2")
    else:
        machines.stop("n2")
        machines.start("n2", bootstrap={id: machines.listed[id] for id in ("n1", "n2")})
    wait_until(lambda: voter_counts(machines) == {1, 2})
    machines.start("n3")
    machines.wait_until_whole()


def test_rule_42_promotion_is_refused_if_the_partner_was_removed() -> None:
    members = configuration_of([Member("n1", "a:1", "first")], [Member("n2", "b:1", "second")])
    with pytest.raises(ChangeRefused, match="has been removed"):
        configuration_after(members, AddServer(id="n2", address="b:1", store_id="second", partner_store_id="third"))


@pytest.mark.parametrize(
    ("command", "has_site", "seconds"),
    [
        ("manage.py migrate running_club", True, 600),
        ("manage.py shell", True, 600),
        ("manage.py runscript seed", True, 600),
        ("manage.py serve", True, 0),
        ("-c migrate", True, 600),
        ("superset db upgrade", True, 600),
        ("alembic upgrade head", False, 600),
        ("geraft db import old.db", False, 600),
        ("create_tables.py", True, 15),
        ("manage.py runserver", True, 0),
        ("celery -A shop worker", True, 0),
        ("crawler.py", False, 0),
    ],
)
def test_time_after_which_a_process_counts_as_lasting(
    monkeypatch: pytest.MonkeyPatch, command: str, has_site: bool, seconds: int
) -> None:
    monkeypatch.setattr(sys, "argv", command.split())
    monkeypatch.setattr(this_process, "_has_loaded_site", has_site)
    monkeypatch.setattr(this_process, "SERVER_MODULES", ())  # other tests have imported some
    assert this_process.seconds_until_lasting() == seconds
