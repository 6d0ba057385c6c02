"""geraft status states whether a real cluster survives the loss of a machine, and --check finds absent machines."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from geraft import Client, RaftNode, SqliteStorage, to_raft_app
from geraft.admin.command import Failed
from geraft.cli import main, run_for_site
from geraft.kv import KeyValueApp
from geraft.sites import Site
from geraft.testing.cluster import wait_until
from geraft.testing.ports import free_addresses

pytestmark = pytest.mark.slow  # starts real nodes

Start = Callable[[str, dict[str, str]], RaftNode]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """A function that starts the node of an id with a list of members."""
    with ExitStack() as running:

        def start(id: str, members: dict[str, str]) -> RaftNode:
            storage = SqliteStorage(str(tmp_path / f"{id}.db"))
            node = RaftNode(to_raft_app(KeyValueApp()), storage, id=id, bootstrap=members)
            return running.enter_context(node)

        yield start


def make_list(count: int) -> dict[str, str]:
    return {f"n{number}": address for number, address in enumerate(free_addresses(count), 1)}


def wait_until_check_gives(node: RaftNode, exit_code: int, *texts: str, option: str = "--check") -> None:
    def matches() -> bool:
        done = CliRunner().invoke(main, ["status", option, "--timeout", "10", "--seeds", node.address])
        print(done.output)
        return done.exit_code == exit_code and all(text in done.output for text in texts)

    wait_until(f"the check exits with {exit_code} and prints {texts}", matches)


def test_check_fails_until_the_listed_machines_have_joined(start: Start) -> None:
    members = make_list(3)
    first = start("n1", {"n1": members["n1"]})
    wait_until_check_gives(first, 0, "does not survive the loss of a machine: n1 is the only voter")

    site = Site(directory="", app=KeyValueApp, members=members, insecure=True)
    with pytest.raises(Failed, match="n2: it is no member: the site's list names it"):
        run_for_site(site, ["status", "--check", "--timeout", "10"], standalone_mode=False)

    first.stop()
    first = start("n1", members)
    wait_until_check_gives(first, 1, "n2: it is no member", "n3: it is no member", "start each listed machine")
    assert first.status().not_ready_reason == ""

    start("n2", members)
    third = start("n3", members)
    wait_until_check_gives(first, 0, "the cluster survives the loss of a machine: 3 of 3 voters are ready")
    wait_until_check_gives(first, 0, option="--must-survive")
    third.stop()
    wait_until_check_gives(first, 1, "geraft: the cluster does not survive", option="--must-survive")
    wait_until_check_gives(first, 0, "does not survive the loss of a machine: 2 of 3 voters are ready (not n3)")


def test_list_may_name_learners_and_removed_founders_beside_three_voters(start: Start) -> None:
    members = make_list(4)
    first, *_ = [start(id, members) for id in members]
    wait_until_check_gives(first, 0, "4 of 4 voters are ready")
    with Client(list(members.values()), 30.0) as client:
        client.transfer_leadership("n1")
        client.demote("n4")
        wait_until_check_gives(first, 0, "3 of 3 voters are ready")
        client.remove_server("n4")
        wait_until_check_gives(first, 0, "3 of 3 voters are ready")
        client.demote("n3")
        wait_until_check_gives(first, 1, "n3: it is only a learner", "geraft promote n3", "n4: it is no member")
        client.remove_server("n3")
        client.remove_server("n2")
    first.stop()
    wait_until_check_gives(start("n1", {"n1": members["n1"]}), 0, "n1 is the only voter")
