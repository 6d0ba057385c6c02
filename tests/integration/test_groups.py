"""Three processes, each with one node of several groups: kills, suspensions, broken links and membership changes."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from cluster_stories import KEEPS_LEADER, NEVER_SECONDS, make_impatient, tune
from host_processes import end_program, line_of, start_program
from manual_pages import readme_code

from geraft.client import Client
from geraft.kv import decode_pairs, decode_value, get, list_pairs
from geraft.runtime.reports.status import NodeStatus
from geraft.testing.cluster import Cluster, LinkedCluster, free_addresses, wait_until, write_surely

pytestmark = pytest.mark.slow  # real processes

ROOT = Path(__file__).resolve().parent.parent.parent
GROUPS = [f"g{number}" for number in range(4)]
OPTIONS = [option for group in GROUPS for option in ("--group", group)]


class Groups:
    """Clients of every group of a cluster of processes."""

    def __init__(self, cluster: Cluster, groups: list[str] | None = None) -> None:
        self.cluster = cluster
        self.clients = {group: Client(list(cluster.members.values()), group=group) for group in groups or GROUPS}
        self.written: dict[str, dict[str, bytes]] = {group: {} for group in self.clients}

    def close(self) -> None:
        for client in self.clients.values():
            client.close()

    def write(self, name: str) -> None:
        """Write one key to each group, whose value names the group."""
        for group, client in self.clients.items():
            value = f"{name} in {group}".encode()
            write_surely(client, name, value)
            self.written[group][name] = value

    def status(self, group: str, node: str) -> NodeStatus:
        return self.clients[group].status(self.cluster.address(node))

    def leaders(self, *nodes: str) -> dict[str, str]:
        """Return the leader of each group, once these nodes agree on it. Raises AssertionError if they do not in
        time."""

        def of(group: str) -> str:
            statuses = [self.status(group, node) for node in nodes or self.cluster.members]
            named = {status.leader_id for status in statuses}
            leading = [status.id for status in statuses if status.role == "leader"]
            return leading[0] if len(named) == 1 and named == set(leading) else ""

        return {group: wait_until(f"a leader of {group}", partial(of, group)) for group in self.clients}

    def wait_until_all_quiescent(self, *nodes: str) -> None:
        def quiescent(group: str) -> bool:
            return all("is quiescent" in self.status(group, node).explanation for node in nodes or self.cluster.members)

        for group in self.clients:
            wait_until(f"{group} is quiescent", partial(quiescent, group), 150.0)

    def check(self, *nodes: str) -> None:
        """Check that each of these nodes has exactly the writes of its group."""
        for group in self.written:
            for node in nodes or self.cluster.members:
                wait_until(f"{node} has all of {group}", partial(self._has_all, group, node))

    def _has_all(self, group: str, node: str) -> bool:
        address = self.cluster.address(node)
        reply = self.clients[group].read(list_pairs(""), "stale", address=address)
        return dict(decode_pairs(reply)) == self.written[group]


@pytest.fixture
def three(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[tuple[Cluster, Groups]]:
    """Its parameter: more options of the nodes."""
    with Cluster(tmp_path, options=[*OPTIONS, *getattr(request, "param", ())]) as cluster, ExitStack() as stack:
        groups = Groups(cluster)
        stack.callback(groups.close)
        yield cluster, groups


def test_killed_process_loses_no_acknowledged_write_of_any_group(three: tuple[Cluster, Groups]) -> None:
    cluster, groups = three
    groups.write("before")
    groups.wait_until_all_quiescent()
    victim = groups.leaders()[GROUPS[0]]
    left = [node for node in cluster.members if node != victim]
    cluster.kill(victim)
    groups.write("without it")
    groups.wait_until_all_quiescent(*left)
    groups.check(*left)
    cluster.restart(victim)
    groups.check()
    groups.wait_until_all_quiescent()


@pytest.mark.extended
def test_leader_of_an_ended_process_is_replaced_before_the_election_timeout(tmp_path: Path) -> None:
    with Cluster(tmp_path, options=OPTIONS[:4]) as cluster, ExitStack() as stack:
        groups = Groups(cluster, GROUPS[:2])
        stack.callback(groups.close)
        groups.write("before")
        for group in groups.clients:
            tune(cluster.members.values(), group=group, election_timeout_seconds=NEVER_SECONDS)
        cluster.kill(groups.leaders()[GROUPS[0]])
        groups.write("without it")


@pytest.mark.extended
def test_all_groups_survive_the_kill_of_all_processes(three: tuple[Cluster, Groups]) -> None:
    cluster, groups = three
    for number in range(3):
        groups.write(f"key {number}")
    for node in cluster.members:
        cluster.kill(node)
    cluster.start()
    groups.write("after")
    groups.check()


@pytest.mark.extended
@pytest.mark.real_limits("member_patience_seconds", "client", "connection_silence_seconds")
@pytest.mark.parametrize("three", [KEEPS_LEADER], indirect=True, ids=["keeps leader"])
def test_groups_of_a_suspended_process_get_new_leaders(three: tuple[Cluster, Groups]) -> None:
    """Its keep-alives stop, so the other processes elect leaders for its groups. When it continues, it follows them."""
    cluster, groups = three
    groups.write("before")
    before = groups.leaders()
    victim = before[GROUPS[0]]
    for group, leader in before.items():
        if leader == victim:
            make_impatient(cluster, *cluster.members, group=group)
    groups.wait_until_all_quiescent()
    left = [node for node in cluster.members if node != victim]
    cluster.pause(victim)
    during = groups.leaders(*left)
    assert victim not in during.values()
    assert {group: leader for group, leader in before.items() if leader != victim}.items() <= during.items(), (
        "groups with a running leader keep it"
    )
    groups.write("meanwhile")
    cluster.resume(victim)
    groups.check()
    assert set(groups.leaders()) == set(GROUPS)
    groups.wait_until_all_quiescent()


@pytest.mark.extended
def test_processes_have_two_connections_each_way_however_many_groups(three: tuple[Cluster, Groups]) -> None:
    cluster, groups = three
    groups.wait_until_all_quiescent()
    ports = {int(address.rpartition(":")[2]): node for node, address in cluster.members.items()}
    for node in cluster.members:

        def two_to_each_other(node: str = node) -> bool:
            out = [ports[port] for port in ports_dialled_by(cluster.nodes[node].pid) if port in ports]
            return sorted(out) == sorted([*(set(cluster.members) - {node})] * 2)

        wait_until(f"{node} has opened two to each other", two_to_each_other)


@pytest.mark.extended
@pytest.mark.real_limits("member_patience_seconds")
def test_one_way_connection_loss_is_detected_while_groups_are_quiescent(tmp_path: Path) -> None:
    with LinkedCluster(tmp_path, options=OPTIONS[:4]) as cluster, ExitStack() as stack:
        groups = Groups(cluster, GROUPS[:2])
        stack.callback(groups.close)
        groups.write("before")
        groups.wait_until_all_quiescent()
        leader = groups.leaders()[GROUPS[0]]
        others = [node for node in cluster.members if node != leader]
        with cluster.links.cut((leader, other) for other in others):
            groups.write("meanwhile")
        groups.write("after")
        groups.check()
        groups.wait_until_all_quiescent()


@pytest.mark.extended
def test_groups_work_with_one_monkey_patched_process(tmp_path: Path) -> None:
    with Cluster(tmp_path, options=OPTIONS, patched=1) as cluster, ExitStack() as stack:
        groups = Groups(cluster)
        stack.callback(groups.close)
        groups.write("before")
        groups.wait_until_all_quiescent()
        cluster.kill("n3")
        groups.write("without it")
        cluster.restart("n3")
        groups.check()
        cluster.kill("n1")
        groups.write("with the patched one")
        groups.check("n2", "n3")


@pytest.mark.extended
def test_membership_changes_of_one_group_leave_the_others_unchanged(tmp_path: Path) -> None:
    with Cluster(tmp_path, options=[*OPTIONS[:4], "--trailing-entries", "5"]) as cluster, ExitStack() as stack:
        groups = Groups(cluster, GROUPS[:2])
        stack.callback(groups.close)
        for part in range(2):  # the log is compacted up to the older of two snapshots
            for number in range(10):
                groups.write(f"key {10 * part + number}")
            for group in groups.clients:
                leader = groups.leaders()[group]
                groups.clients[group].take_snapshot(cluster.address(leader), timeout_seconds=20.0)
        cluster.add("n4", join=["n1"])
        for group, client in groups.clients.items():
            wait_until(f"n4 votes in {group}", partial(is_voter, client, "n4"))
        groups.check("n4")
        first, second = groups.clients

        def has_left() -> bool:
            if is_voter(groups.clients[first], "n4"):
                groups.clients[first].remove_server("n4", timeout_seconds=20.0)  # again if its outcome was unknown
            return not is_voter(groups.clients[first], "n4")

        wait_until(f"n4 has left {first}", has_left, 60.0)
        wait_until(f"n4 votes in {second}", lambda: is_voter(groups.clients[second], "n4"))
        new_leader = next(node for node in cluster.members if node != groups.leaders("n1", "n2", "n3")[second])

        def new_leader_leads() -> bool:
            groups.clients[second].transfer_leadership(new_leader, timeout_seconds=20.0)
            return groups.leaders("n1", "n2", "n3")[second] == new_leader

        wait_until(f"{new_leader} leads {second}", new_leader_leads)
        groups.write("after")
        assert decode_value(groups.clients[second].read(get("after"))) == f"after in {second}".encode()


@pytest.mark.extended
def test_documented_program_for_groups_works(tmp_path: Path) -> None:
    code = readme_code("RaftHost(", ROOT / "docs" / "toolkit/experimental.md")
    (tmp_path / "counter.py").write_text(readme_code("# counter.py", ROOT / "docs" / "toolkit/state-machine.md"))
    program = tmp_path / "program.py"
    program.write_text(code)
    members = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    named = [f"{id}={address}" for id, address in members.items()]
    processes = [start_program(program, id, *named, directory=tmp_path) for id in members]
    try:
        assert [line_of(process) for process in processes] == ["ready\n"] * 3
        deposits = [("ann", 5), ("bob", 7), ("ann", 1)]
        for process, (tenant, number) in zip(processes, deposits, strict=True):
            assert process.stdin is not None
            process.stdin.write(f"{tenant} {number}\n")
            process.stdin.flush()
            answer = line_of(process)
            assert answer == {"ann 5": "5\n", "bob 7": "7\n", "ann 1": "6\n"}[f"{tenant} {number}"]
        for process in processes:
            assert process.stdin is not None
            process.stdin.close()
        assert [process.wait(30) for process in processes] == [0, 0, 0]
    finally:
        for process in processes:
            end_program(process)


def is_voter(client: Client, node: str) -> bool:
    return node in voters(client)


def ports_dialled_by(pid: int) -> list[int]:
    """Return the remote port of each established TCP connection of the process (proc(5): net/tcp)."""
    sockets = set()
    for name in os.listdir(f"/proc/{pid}/fd"):
        try:
            sockets.add(os.readlink(f"/proc/{pid}/fd/{name}"))
        except FileNotFoundError:
            pass  # closed meanwhile
    rows = []
    for table in ("tcp", "tcp6"):
        with open(f"/proc/{pid}/net/{table}") as file:
            rows += [line.split() for line in file.readlines()[1:]]
    return [int(row[2].rpartition(":")[2], 16) for row in rows if row[3] == "01" and f"socket:[{row[9]}]" in sockets]


def voters(client: Client) -> set[str]:
    info = client.cluster_info()
    return {member.id for member in info.members} - {member.id for member in info.learners}
