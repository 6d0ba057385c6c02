"""Nodes with an empty store and a list of members found a cluster, join it, or replace a lost member."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from late_founders import late_founder
from listed_nodes import SECRET, Machines
from runtime_parts import QUICK, take_snapshots, wait_for_heartbeats, wait_until, wait_until_log_is_idle

from geraft import FileRepository, MemoryStorage, RaftNode, RaftStorage, SqliteStorage, kv, to_raft_app
from geraft.core import replication
from geraft.core.entries import Ballot
from geraft.core.founding import first_entry
from geraft.core.membership import initial_configuration
from geraft.errors import BootstrapRefused, ConfigError, NodeStopped
from geraft.recovery import recover
from geraft.storage.base import Identity, new_store_id
from geraft.testing.cluster import free_addresses
from geraft.transport.transport import Transport

pytestmark = pytest.mark.slow


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Callable[[str], Machines]]:
    made: list[Machines] = []

    def machines(secret: str) -> Machines:
        made.append(Machines(tmp_path, secret))
        return made[-1]

    yield machines
    for each in made:
        each.stop(*each.nodes)


@pytest.mark.parametrize("secret", [SECRET, ""], ids=["secret", "none"])
def test_rule_21_founding_waits_for_the_last_machine(make: Callable[[str], Machines], secret: str) -> None:
    machines = make(secret)
    machines.start("n1", "n2")
    machines.wait_for_reason("n2", "2 of 3 voters answer, and it takes 3 to found a cluster (n3 at 127.0.0.1:")
    machines.stop("n1")
    machines.start("n3", "n1")
    machines.write("n3")
    machines.wait_until_whole()


def test_rule_21_store_with_only_a_first_entry_founds_no_other_list_unasked(tmp_path: Path) -> None:
    machines = Machines(tmp_path, "")
    first = initial_configuration({"n1": machines.listed["n1"], "n4": free_addresses(1)[0]})
    storage = SqliteStorage(tmp_path / "n1" / "log.db")
    storage.open()
    storage.initialise(Identity("earlier", "n1", new_store_id("")), [first_entry(first)])
    storage.close()
    with pytest.raises(BootstrapRefused, match="already holds the state"):
        machines.start("n1")


def test_rule_21_empty_machines_wait_for_the_one_with_data_and_join_it(make: Callable[[str], Machines]) -> None:
    machines = make(SECRET)
    machines.run_alone(free_addresses(1)[0])
    machines.start("n2", "n3")
    machines.wait_for_reason("n3", "2 of 3 voters answer")
    machines.start("n1")
    machines.wait_until_whole()
    assert {member.id: member.address for member in machines.nodes["n3"].cluster_info().members} == machines.listed


def test_rule_21_undecided_node_takes_no_message_of_a_member(make: Callable[[str], Machines]) -> None:
    """The leader reaches n3, whose own questions get no answer. Its list has the id of the leader's cluster."""
    machines = make("")
    with late_founder(machines.listed):
        machines.start("n1", "n2")
    machines.write("n1")
    (closed,) = free_addresses(1)
    machines.start("n3", dial={machines.listed[id]: closed for id in ("n1", "n2")})
    leader = machines.nodes[machines.nodes["n1"].wait_for_leader()]
    wait_for_heartbeats(leader, 30)  # no event shows a rejected message; the leader connects several times meanwhile
    status = machines.nodes["n3"].status()
    assert (status.term, status.last_log_index, status.leader_id) == (0, 0, "")


def test_machines_that_reach_each_other_only_by_dial_found_a_cluster(make: Callable[[str], Machines]) -> None:
    machines = make(SECRET)
    dial = dict(zip(machines.listed.values(), free_addresses(3), strict=True))
    for id, address in machines.listed.items():
        machines.start(id, listen=dial[address], dial=dial)
    machines.write("n1")
    machines.wait_until_whole()


def test_machines_join_once_a_member_has_the_longer_list(make: Callable[[str], Machines]) -> None:
    machines = make("")
    machines.start("n1", bootstrap={"n1": machines.listed["n1"]})
    machines.write("n1")
    machines.start("n2", "n3")
    for id in ("n2", "n3"):
        machines.wait_for_reason(id, f"no list of its members has {id}=")
    machines.stop("n1")
    machines.wait_for_reason("n2", "2 of 3 voters answer, and it takes 3 to found a cluster (n1 at ")
    machines.start("n1")
    machines.wait_until_whole()


def test_machine_with_data_does_not_run_beside_a_cluster_founded_without_it(make: Callable[[str], Machines]) -> None:
    machines = make("")
    machines.run_alone()
    with late_founder(machines.listed, "n1"):  # n1 starts once without its volume
        machines.start("n2", "n3")
    machines.write("n2")
    with pytest.raises(BootstrapRefused, match="each may have writes that the other lacks"):
        machines.start("n1")
    machines.stop("n2", "n3")
    machines.start("n1", "n2", "n3")
    wait_until(lambda: not machines.nodes["n1"].running)
    with pytest.raises(NodeStopped, match="each may have writes that the other lacks"):
        machines.write("n1")


def test_rule_21_last_voter_does_not_run_beside_a_second_founding_with_its_id(make: Callable[[str], Machines]) -> None:
    machines = make("")
    machines.start("n1", "n2", "n3")
    machines.write("n1")
    machines.wait_until_whole()
    machines.lead("n1")
    for id in ("n3", "n2"):
        machines.nodes["n1"].remove_server(id, timeout_seconds=20)
    machines.stop("n1")
    machines.empty("n2", "n3")
    with late_founder(machines.listed, "n1"):
        machines.start("n2", "n3")
    machines.write("n2")
    with pytest.raises(BootstrapRefused, match="a member of another cluster"):
        machines.start("n1")
    machines.write("n3")


def test_rule_21_empty_machines_replace_every_member_in_turn(make: Callable[[str], Machines]) -> None:
    """The log then begins with a configuration in which the lost n1 is the only voter."""
    machines = make(SECRET)
    machines.run_alone()
    machines.start("n1", "n2", "n3")
    machines.wait_until_whole()
    for id, other in (("n1", "n2"), ("n2", "n1"), ("n3", "n2")):
        machines.lead(other)
        machines.empty(id)
        machines.start(id)
        machines.wait_until_whole()


def test_rule_21_two_emptied_machines_wait_beside_the_third(make: Callable[[str], Machines]) -> None:
    machines = make(SECRET)
    machines.start("n1", "n2", "n3")
    machines.write("n1")
    machines.wait_until_whole()
    machines.empty("n2", "n3")
    wait_until(lambda: not machines.nodes["n1"].status().leader_id)  # the next test covers an earlier start
    machines.start("n2", "n3")
    machines.wait_for_reason("n2", "needs a leader to admit this node")
    assert len(machines.nodes["n1"].cluster_info().members) == 3


def test_rule_21_two_emptied_machines_are_not_admitted_by_a_leader_that_has_yet_to_step_down(
    make: Callable[[str], Machines], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader counts on a lost member for one election timeout, so it may append the removal of the other one."""
    machines = make(SECRET)
    machines.start("n1", "n2", "n3")
    machines.write("n1")
    machines.wait_until_whole()
    machines.lead("n1")
    leader, recently_active = machines.nodes["n1"], replication.recently_active
    with monkeypatch.context() as patch:  # the timeout for n3 lasts as long as this block
        patch.setattr(replication, "recently_active", lambda *arguments: recently_active(*arguments) | {"n3"})
        wait_until_log_is_idle(leader)
        machines.empty("n2", "n3")
        machines.start("n2", "n3")
        wait_until(lambda: [member.id for member in leader.cluster_info().members] == ["n1", "n3"])
    for id in ("n2", "n3"):
        machines.wait_for_reason(id, "needs a leader to admit this node")
        assert machines.nodes[id].status().last_log_index == 0
    assert leader.status().commit_index < leader.status().last_log_index
    machines.stop("n1")
    recover(SqliteStorage(machines.directory / "n1" / "log.db"))
    machines.start("n1")
    machines.wait_until_whole()


def test_rule_21_second_machine_with_the_same_id_does_not_replace_a_restarting_member(
    make: Callable[[str], Machines], tmp_path: Path
) -> None:
    machines, twin = make(SECRET), make(SECRET)
    machines.start("n1", "n2", "n3")
    machines.write("n1")
    machines.wait_until_whole()
    machines.stop("n3")
    twin.directory, twin.listed = tmp_path / "twin", machines.listed
    (elsewhere,) = free_addresses(1)
    twin.start("n3", listen=elsewhere, dial={machines.listed["n3"]: elsewhere})
    twin.wait_for_reason("n3", "so it does not replace the member n3")
    machines.start("n3")
    machines.wait_until_whole()


def test_voter_that_restarts_before_its_first_entry_fetches_a_snapshot(make: Callable[[str], Machines]) -> None:
    machines = make("")
    config = dataclasses.replace(QUICK, trailing_entries=0)
    with late_founder(machines.listed):
        machines.start("n1", "n2", config=config)
    for _ in range(3):
        machines.write("n1")
        take_snapshots(*machines.nodes.values())
    wait_until(lambda: all(node.status().log_base_index for node in machines.nodes.values()))
    storage = SqliteStorage(machines.directory / "n3" / "log.db")
    storage.open()
    storage.initialise(Identity(machines.nodes["n1"].status().cluster_id, "n3", "store"), [])
    storage.write(Ballot(2), [])
    storage.close()
    machines.start("n3")
    machines.wait_until_whole()


def test_store_without_recover_is_refused_at_the_start_with_a_secret() -> None:
    class Plain(MemoryStorage):
        recover = RaftStorage.recover

    listed = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    with pytest.raises(ConfigError, match=r"Plain does not implement recover\(\)"):
        RaftNode(to_raft_app(kv.KeyValueApp()), Plain(), id="n1", bootstrap=listed, secret=SECRET).start()


def test_durable_store_without_a_path_does_not_join_by_the_list(make: Callable[[str], Machines]) -> None:
    class Remote(MemoryStorage):
        durable = True

    machines = make("")
    machines.run_alone()
    machines.start("n1")
    app = to_raft_app(kv.KeyValueApp(), FileRepository(machines.directory / "snapshots"))
    machines.nodes["n2"] = RaftNode(app, Remote(), id="n2", bootstrap=machines.listed).start()
    machines.wait_for_reason("n2", "its store has no path")


def test_emptied_machine_without_a_secret_joins_after_its_removal(make: Callable[[str], Machines]) -> None:
    machines = make("")
    machines.start("n1", "n2", "n3")
    machines.write("n1")
    wait_until(lambda: all(m.store_id for node in machines.nodes.values() for m in node.cluster_info().members))
    machines.empty("n3")
    machines.start("n3")
    machines.wait_for_reason("n3", "run geraft remove-server n3")
    machines.nodes["n1"].remove_server("n3", timeout_seconds=20)
    machines.wait_until_whole()


def test_newcomer_becomes_a_voter_after_a_restart_and_a_demoted_member_does_not(
    make: Callable[[str], Machines], monkeypatch: pytest.MonkeyPatch
) -> None:
    machines = make("")
    machines.run_alone()
    with monkeypatch.context() as patch:
        patch.setattr("geraft.core.state.RaftState.was_promoted_by", lambda raft, index: True)
        patch.setattr("geraft.storage.newcomer_mark.NewcomerMark.clear", lambda mark: None)
        machines.start("n1", "n2", "n3")
        wait_until(lambda: all(machines.nodes[id].status().membership == "learner" for id in ("n2", "n3")))
        machines.stop("n2", "n3")
    machines.start("n2", "n3")
    machines.wait_until_whole()
    machines.nodes["n1"].demote("n3", timeout_seconds=20)
    wait_until(lambda: machines.nodes["n3"].status().membership == "learner")
    machines.stop("n3")
    machines.start("n3")
    machines.write("n3")
    assert not machines.nodes["n3"]._runtime.parts.raft.store_membership.is_newcomer
    assert machines.nodes["n3"].status().membership == "learner"


def test_machine_with_another_cluster_name_does_not_join(make: Callable[[str], Machines]) -> None:
    machines = make("")
    machines.run_alone()
    machines.start("n1")
    machines.start("n2", "n3", cluster_name="other")
    machines.wait_for_reason("n2", "no list of its members has n2=")


def test_two_machines_with_their_own_data_that_start_together_do_not_both_run(
    make: Callable[[str], Machines], monkeypatch: pytest.MonkeyPatch
) -> None:
    machines = make("")
    machines.run_alone()
    machines.start("n2", bootstrap={"n2": machines.listed["n2"]})
    machines.write("n2")
    machines.stop("n2")
    together, start = threading.Barrier(2, timeout=30), Transport.start
    monkeypatch.setattr(Transport, "start", lambda *arguments: (together.wait(), start(*arguments)))
    with ThreadPoolExecutor(2) as pool:
        errors = [started.exception() for started in [pool.submit(machines.start, id) for id in ("n1", "n2")]]
    assert BootstrapRefused in map(type, errors)
