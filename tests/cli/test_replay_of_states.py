"""geraft replay compares its state with the state hashes in the log."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import make_dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner

import geraft
from geraft import Config, RaftNode, SqliteStorage, register_type, to_raft_app
from geraft.cli import main
from geraft.kv import KeyValueApp, put
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow


class Forgetful(KeyValueApp, name="KeyValueApp"):
    """Another version of the app, which ignores entry 30."""

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        return b"" if entry_index == 30 else super().process_write(request, entry_index)  # type: ignore[return-value]


@pytest.fixture
def place(tmp_path: Path) -> Path:
    (address,) = free_addresses(1)
    config = Config(state_check_entries=8)
    storage = SqliteStorage(tmp_path / "log.db")
    with RaftNode(to_raft_app(KeyValueApp()), storage, id="n1", bootstrap={"n1": address}, config=config) as node:
        raft = node._runtime.parts.raft

        def write_until(what: str, done: Callable[[], bool]) -> None:
            wait_until(what, lambda: node.commit(put(f"key {raft.commit_index}", b"x"), 30) > 0 and done())

        def agreed_at() -> int:
            agreed = raft.leadership.tally.agreed
            return agreed.index if agreed is not None else 0

        write_until("a state after entry 30 was compared", lambda: agreed_at() > 30)
        index = agreed_at()
        write_until("an entry says what it was", lambda: raft.checks.last_index > index)
    return tmp_path


def run(*arguments: str) -> str:
    result = CliRunner().invoke(main, list(arguments))
    assert result.exit_code == 0, result.output
    return result.output


def test_replay_reports_states_that_differ_from_the_cluster(place: Path) -> None:
    assert "state hashes are compared; a majority had" in run("log", "dump", str(place))
    assert "the state is that of a majority of the cluster, up to" in run("replay", str(place), "geraft.kv:KeyValueApp")
    reported = run("replay", str(place), f"{__name__}:Forgetful")
    assert "the state differs from that of a majority of the cluster at entry" in reported


def register_page(*added_fields: tuple[str, type, str]) -> type:
    return register_type(make_dataclass("ReplayedPage", [("text", str), *added_fields]))


def test_added_field_of_a_stored_dataclass_is_no_difference(tmp_path: Path) -> None:
    """A node judges its state in the same way, so the deploy of that field would put all nodes into quarantine."""
    page = register_page()("text")
    members, config = {"n1": free_addresses(1)[0]}, Config(state_check_entries=8)
    with geraft.open(tmp_path, Structures, id="n1", members=members, config=config) as store:
        raft = store.node.raft_node._runtime.parts.raft

        def write_until(what: str, done: Callable[[], bool]) -> None:
            wait_until(what, lambda: store.dict_set.commit("pages", "a", page) > 0 and done())

        first_index = store.dict_set.commit("pages", "a", page)
        tally = raft.leadership.tally
        write_until("the page was compared", lambda: tally.agreed is not None and tally.agreed.index > first_index)
        index = raft.checks.last_index
        write_until("an entry has the result", lambda: raft.checks.last_index > index)
    replay = "replay", str(tmp_path), "geraft.structures:Structures"
    assert "the state is that of a majority of the cluster, up to" in run(*replay)
    register_page(("language", str, "en"))
    reported = run(*replay)
    assert "the state differs" not in reported and "the state was not compared at entry" in reported
