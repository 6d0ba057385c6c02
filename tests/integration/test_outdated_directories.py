"""Directories that were replaced, reset or copied, and lists that are too short, give no second cluster."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft import Config, kv
from geraft.errors import BootstrapRefused, NodeStopped, NoLeader, OutcomeUnknown, StorageForeign, StoreOutdated
from geraft.security.secret import new_secret
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

CONFIG = Config(heartbeat_interval_seconds=0.05, election_timeout_seconds=0.5)
UNANSWERED = NoLeader, OutcomeUnknown
"""On a busy machine the caller's time ends before the node refuses the write."""


class Machines:
    """Machines that open one directory each, with one list of three members."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.secret = directory, new_secret()
        self.listed = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self.nodes: dict[str, geraft.OpenedNode] = {}

    def start(self, *ids: str, **options: Any) -> None:
        for id in ids:
            arguments = {"id": id, "members": self.listed, "secret": self.secret, "config": CONFIG, **options}
            self.nodes[id] = geraft.open(self.directory / id, kv.KeyValueApp, **arguments)

    def stop(self, *ids: str) -> None:
        for id in ids:
            self.nodes.pop(id).stop()

    def copy(self, source: str, target: str) -> None:
        shutil.rmtree(self.directory / target, ignore_errors=True)
        shutil.copytree(self.directory / source, self.directory / target, ignore=shutil.ignore_patterns("*.sock"))

    def found(self) -> None:
        self.start("n1", "n2", "n3")
        # A rival candidate may depose the first leader, which leaves the outcome of the write unknown.
        wait_until("the first write succeeds", lambda: self.nodes["n1"].commit(kv.put("order", b"1"), 20))
        for node in self.nodes.values():
            wait_until("the node has the write", lambda node=node: node.read(kv.get("order"), consistency="stale"))
        self.wait_until_ready()

    def run_alone(self) -> None:
        self.start("n1", members={"n1": self.listed["n1"]})
        self.nodes["n1"].apply(kv.put("order", b"1"), 20)
        self.wait_until_ready()

    def is_ready(self, id: str) -> bool:
        try:
            return not self.nodes[id].status().not_ready_reason
        except geraft.errors.GeraftError:
            return False  # the node starts again

    def wait_until_ready(self) -> None:
        """Wait for each node. From its first "ready" on, it must be a voter and have the data.

        The exception is the second of three machines, which gets its vote with the third (rule 42).
        """
        learners = []
        for id, node in self.nodes.items():
            wait_until(f"{id} is ready", lambda id=id: self.is_ready(id))
            if node.status().membership != "voter":
                assert list(self.directory.glob(f"{id}/*.deferred")) or node.status().membership == "voter"
                learners.append(node)
            assert kv.decode_value(node.read(kv.get("order"), consistency="stale")) == b"1"
        assert len(learners) <= 1
        wait_until("all nodes vote", lambda: all(node.status().membership == "voter" for node in learners))

    def assert_refuses_writes(self, id: str, reason: str) -> None:
        """Wait until the node reports the reason, and check that a write fails with it."""
        node = self.nodes[id]
        wait_until(f"{id} reports the reason", lambda: reason in node.status().explanation)
        with pytest.raises(UNANSWERED, match=reason):
            node.apply(kv.put("lost", b"1"), 1.5)

    def set_aside(self) -> list[str]:
        return sorted(path.parts[-4] for path in self.directory.glob("n?/set-aside/2*/log.db"))


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    made = Machines(tmp_path)
    yield made
    made.stop(*made.nodes)


def replace_n3(machines: Machines) -> None:
    """Start n3 once without its volume, then put the volume back."""
    machines.stop("n3")
    machines.copy("n3", "volume")
    shutil.rmtree(machines.directory / "n3")
    if not machines.secret:
        machines.nodes["n1"].remove_server("n3", timeout_seconds=20)
    machines.start("n3")
    machines.wait_until_ready()
    machines.stop("n3")
    machines.copy("volume", "n3")


def test_rule_21_replaced_directory_is_set_aside_and_a_waiting_call_succeeds(machines: Machines) -> None:
    machines.found()
    replace_n3(machines)
    machines.start("n3")
    assert kv.decode_value(machines.nodes["n3"].read(kv.get("order"), None, 30)) == b"1"
    machines.wait_until_ready()
    assert machines.set_aside() == ["n3"]


def test_rule_21_replaced_directory_without_a_secret_stops_and_names_the_command(machines: Machines) -> None:
    machines.secret = ""
    machines.found()
    replace_n3(machines)
    machines.start("n3")
    with pytest.raises(NodeStopped, match=r"has replaced the store of n3.*run geraft remove-server n3") as stopped:
        machines.nodes["n3"].read(kv.get("order"), None, 30)
    assert isinstance(stopped.value.cause, StoreOutdated)
    assert machines.set_aside() == []


def test_replaced_directory_waits_for_a_leader_and_says_why(machines: Machines) -> None:
    machines.found()
    replace_n3(machines)
    machines.stop("n2")
    wait_until("n1 has no leader", lambda: not machines.nodes["n1"].status().leader_id)
    machines.start("n3")
    for id, reason in (("n3", "has replaced the store of n3"), ("n1", "1 of 3 voters answers")):
        wait_until(reason, lambda id=id, reason=reason: reason in machines.nodes[id].status().explanation)
    assert machines.set_aside() == []
    machines.start("n2")
    machines.wait_until_ready()


@pytest.mark.parametrize("is_noticed", [False, True], ids=["the image stays", "the volume returns"])
def test_rule_21_older_image_of_a_follower_is_not_ready_until_it_has_joined_again(
    machines: Machines, is_noticed: bool
) -> None:
    machines.found()
    machines.nodes["n1"].transfer_leadership("n1", 20)
    raft = machines.nodes["n1"].raft_node._runtime.parts.raft
    wait_until("the cluster has its birth, and so can record a store that lost data", lambda: raft.configuration.birth)
    machines.stop("n3")
    machines.copy("n3", "image")
    machines.start("n3")
    index = machines.nodes["n1"].commit(kv.put("later", b"1"), 20)
    wait_until("n3 has acknowledged", lambda: machines.nodes["n1"].status().peers[1].match_index >= index)
    machines.stop("n3")
    machines.copy("n3", "volume")
    machines.copy("image", "n3")
    if is_noticed:  # without a list the node can't join again, and stops
        machines.start("n3", members=None)
        wait_until("n3 stops", lambda: not machines.nodes["n3"].running)
        machines.stop("n3")
        machines.nodes["n1"].commit(kv.put("last", b"1"), 20)  # n3 may stop before its demotion is committed
        machines.copy("volume", "n3")
    machines.start("n3")
    machines.wait_until_ready()
    assert machines.set_aside() == ["n3"]


def test_rule_21_clones_of_the_first_machine_join_it_and_so_does_its_image(machines: Machines) -> None:
    machines.run_alone()
    machines.stop("n1")
    for name in ("n2", "n3", "image"):
        machines.copy("n1", name)
    machines.start("n1")
    for id in ("n2", "n3"):
        machines.start(id, id="", advertise=machines.listed[id])
    machines.wait_until_ready()
    assert machines.set_aside() == ["n2", "n3"]

    machines.nodes["n2"].transfer_leadership("n2", 20)
    machines.nodes["n2"].read_index(20)  # the transfer returns when the election begins
    machines.stop("n1")
    machines.copy("image", "n1")
    machines.start("n1")
    assert machines.set_aside() == ["n1", "n2", "n3"], "before it accepts any call"
    machines.wait_until_ready()


def test_rule_21_clone_of_the_waiting_second_machine_joins_as_the_third(machines: Machines) -> None:
    machines.run_alone()
    machines.start("n2")
    wait_until("n2 is ready", lambda: machines.is_ready("n2"))
    machines.stop("n2")
    machines.copy("n2", "n3")
    machines.start("n2", "n3")
    machines.wait_until_ready()
    assert machines.set_aside() == ["n3"]
    assert [node.status().membership for node in machines.nodes.values()] == ["voter"] * 3


def test_rule_21_image_of_the_first_machine_acknowledges_nothing_until_its_cluster_has_a_leader(
    machines: Machines,
) -> None:
    machines.run_alone()
    machines.stop("n1")
    machines.copy("n1", "image")
    machines.start("n1", "n2", "n3")
    machines.wait_until_ready()
    machines.stop("n3", "n2", "n1")
    machines.copy("image", "n1")
    machines.start("n2", "n1")
    with pytest.raises(UNANSWERED):  # from its first moment on
        machines.nodes["n1"].apply(kv.put("lost", b"1"), 0.5)
    machines.assert_refuses_writes("n1", "is a copy from the time when it was the only voter")
    machines.start("n3")
    machines.wait_until_ready()
    assert machines.set_aside() == ["n1"]


def test_rule_21_image_of_the_first_machine_elects_no_member_that_lacks_a_write(machines: Machines) -> None:
    machines.run_alone()
    machines.stop("n1")
    machines.copy("n1", "image")
    machines.start("n1", "n2", "n3")
    machines.wait_until_ready()
    machines.stop("n2")
    machines.nodes["n1"].apply(kv.put("later", b"2"))
    machines.stop("n3", "n1")
    machines.copy("image", "n1")
    machines.start("n2", "n1")
    n2 = machines.nodes["n2"].raft_node._runtime.parts.raft
    first_campaign = n2.campaign.number
    wait_until("n2 has asked the image for its vote", lambda: n2.campaign.number > first_campaign + 3)
    machines.start("n3")
    machines.wait_until_ready()
    assert kv.decode_value(machines.nodes["n2"].read(kv.get("later"))) == b"2"


def test_rule_21_swapped_directories_are_not_set_aside(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.runtime.startup.store_validator.ORIGINAL_SECONDS", 0.5)
    machines.found()
    machines.stop("n3")
    with pytest.raises(StorageForeign, match="belongs to node 'n3', not to 'n2'"):
        geraft.open(
            machines.directory / "n3",
            kv.KeyValueApp,
            id="n2",
            members=machines.listed,
            listen="127.0.0.1:0",
            secret=machines.secret,
        )
    machines.start("n3")
    machines.wait_until_ready()
    assert machines.set_aside() == []


def test_rule_21_clone_with_the_id_of_its_running_original_does_not_start(machines: Machines) -> None:
    machines.run_alone()
    machines.stop("n1")
    machines.copy("n1", "n2")
    machines.start("n1")
    with pytest.raises(BootstrapRefused, match="is a copy of its store"):
        machines.start("n2", id="n1", listen=machines.listed["n2"])


def test_rule_21_clone_that_started_first_stops_once_its_original_runs(machines: Machines) -> None:
    machines.run_alone()
    machines.stop("n1")
    machines.copy("n1", "n2")
    machines.start("n2", id="n1", advertise=machines.listed["n2"])
    clone = machines.nodes["n2"]
    clone.apply(kv.put("later", b"1"), 20)
    log = clone.raft_node._runtime.parts.raft.log
    wait_until("the log has the new address", lambda: log.configuration.voters[0].address == machines.listed["n2"])
    machines.start("n1")
    wait_until("the clone stops", lambda: not clone.running)
    machines.nodes["n1"].apply(kv.put("later", b"1"), 20)


def test_rule_21_first_machine_with_a_short_list_stops_acknowledging(machines: Machines) -> None:
    machines.run_alone()
    machines.start("n2", "n3")  # their list extends that of n1
    machines.wait_until_ready()
    machines.stop("n1")
    shutil.rmtree(machines.directory / "n1")
    machines.start("n1", members={"n1": machines.listed["n1"]})
    first = machines.nodes["n1"]
    wait_until("n1 meets its rival", lambda: "another cluster" in first.status().not_ready_reason)
    with pytest.raises(NoLeader, match="is a cluster of its own"):
        first.apply(kv.put("lost", b"1"), wait_for_leader=False)


def test_rule_21_secret_that_names_a_cluster_founds_none(machines: Machines) -> None:
    machines.run_alone()
    machines.secret = new_secret(machines.nodes["n1"].status().identity)
    machines.stop("n1")
    (machines.directory / "n1").rename(machines.directory / "volume")
    with pytest.raises(BootstrapRefused, match="made for an existing cluster"):
        machines.start("n1", members={"n1": machines.listed["n1"]})
    machines.start("n1", "n2", "n3")
    machines.assert_refuses_writes("n3", "made for an existing cluster")
    machines.stop("n1")
    machines.copy("volume", "n1")
    machines.start("n1")
    machines.wait_until_ready()


def test_secret_of_another_cluster_stops_only_a_sole_voter(
    machines: Machines, caplog: pytest.LogCaptureFixture
) -> None:
    machines.run_alone()
    machines.stop("n1")
    with pytest.raises(BootstrapRefused, match="the secret was made for cluster other"):
        machines.start("n1", secret=new_secret("other"))
    machines.start("n1", "n2", "n3")
    machines.wait_until_ready()
    machines.stop("n1")
    machines.start("n1", secret=f"{new_secret('other')},{machines.secret}")
    machines.wait_until_ready()
    wait_until("the mismatch is logged", lambda: "the secret was made for cluster other" in caplog.text)


def test_rule_21_host_is_not_ready_before_its_last_group() -> None:
    (address,) = free_addresses(1)

    def status_of_ready() -> int:
        with closing(HTTPConnection(address, timeout=30)) as connection:
            connection.request("GET", "/ready")
            return connection.getresponse().status

    with geraft.RaftHost(address).start(groups=["a", "b"]) as host:
        for group in ("a", "b"):
            assert status_of_ready() == 503
            app = geraft.to_raft_app(kv.KeyValueApp())
            node = host.node(group, app, geraft.MemoryStorage(), id="n1", bootstrap={"n1": address}).start()
            node.apply(kv.put("order", b"1"), 20)
        wait_until("the host is ready", lambda: status_of_ready() == 200)
