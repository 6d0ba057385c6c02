"""RaftHost: nodes of many groups in one process, on one port. Here all run in the process of the test."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import Mock

import gevent
import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from runtime_parts import QUICK, Journal, in_thread, wait_for_heartbeats, wait_until

from geraft import Client, Config, MemoryStorage, RaftHost, RaftNode, raft_server_options, to_raft_app
from geraft.calls.requests import Call, CallKind, TransferRequest
from geraft.core import reads
from geraft.core.effects import Role
from geraft.errors import AddressInUse, ConfigError, NodeStopped, NoLeader, UnknownGroup, Unreachable
from geraft.objects.app import ObjectApp
from geraft.pb import geraft_pb2 as pb
from geraft.service import grpc_executor
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow

IDS = ["n1", "n2", "n3"]


def wait_until_quiescent(nodes: list[RaftNode]) -> None:
    """Wait until all these nodes are quiescent. The error names those that are awake, with their explanations."""

    def awake() -> list[str]:
        reported = [(node.id, node.status().explanation) for node in nodes]
        return [f"{id}: {explanation}" for id, explanation in reported if "is quiescent" not in explanation]

    try:
        wait_until(lambda: not awake(), timeout_seconds=90.0)
    except AssertionError:
        raise AssertionError(f"awake: {awake()}") from None


def wait_for_keepalives(host: RaftHost, count: int) -> None:
    """Wait until so many more keep-alives have been answered on each stream that the host has opened."""
    for link in list(host._shared.multiplexer._links.values()):
        wait_for_keepalives_of(link, count)


def wait_for_keepalives_of(link: Any, count: int) -> None:
    keepalive, times = wait_until(lambda: link.keepalive), set[float]()
    wait_until(lambda: times.add(keepalive.seen_at) or len(times) > count)


class Hosts:
    """Three hosts in one process. nodes: by group and id."""

    def __init__(self, quiesce_after_seconds: float = 0.15) -> None:
        self.members = dict(zip(IDS, free_addresses(3), strict=True))
        self.hosts = {
            id: RaftHost(address, config=QUICK, quiesce_after_seconds=quiesce_after_seconds).start()
            for id, address in self.members.items()
        }
        self.apps: dict[tuple[str, str], Journal] = {}

    def add(self, *groups: str) -> None:
        """Start a node of each of these groups in each host."""
        for group in groups:
            for id in IDS:
                self.add_one(group, id)

    def add_one(self, group: str, id: str, storage: MemoryStorage | None = None) -> RaftNode:
        app = self.apps[group, id] = Journal()
        return self.hosts[id].node(group, app, storage or MemoryStorage(), id=id, bootstrap=self.members).start()

    def node(self, group: str, id: str) -> RaftNode:
        return self.hosts[id].nodes[group]

    def leader(self, group: str) -> RaftNode:
        def leading() -> RaftNode | None:
            nodes = [host.nodes[group] for host in self.hosts.values() if group in host.nodes]
            return next((node for node in nodes if node.running and node.status().role == "leader"), None)

        found: RaftNode = wait_until(leading)
        return found

    def quiesce(self, *groups: str) -> None:
        """Wait until all nodes of these groups are quiescent."""
        wait_until_quiescent([host.nodes[group] for host in self.hosts.values() for group in groups])

    def stop(self) -> None:
        for host in self.hosts.values():
            host.stop()


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    made = Hosts()
    yield made
    made.stop()


def test_each_group_is_its_own_cluster(hosts: Hosts) -> None:
    hosts.add("a", "b")
    hosts.node("a", "n1").apply(b"one", timeout_seconds=20)
    hosts.node("b", "n2").apply(b"two", timeout_seconds=20)
    wait_until(lambda: all(len(app.commands) == 1 for app in hosts.apps.values()))
    assert {group: app.commands for (group, _), app in hosts.apps.items()} == {"a": [b"one"], "b": [b"two"]}
    clusters = {hosts.node(group, id).cluster_info().cluster_id for group in "ab" for id in IDS}
    assert len(clusters) == 2
    assert {hosts.node(group, id).address for group in "ab" for id in IDS} == set(hosts.members.values())


def test_idle_group_quiesces_until_it_gets_a_call(hosts: Hosts) -> None:
    hosts.add("a", "b")
    hosts.quiesce("a", "b")
    terms = {group: hosts.leader(group).status().term for group in "ab"}
    hosts.node("a", "n1").apply(b"x", timeout_seconds=20)  # forwarded, if another node leads
    hosts.quiesce("a", "b")
    for group in "ab":
        for id in IDS:
            wait_until(partial(is_quiescent_and_hears, hosts.node(group, id)))
    assert terms == {group: hosts.leader(group).status().term for group in "ab"}, "nobody campaigned"
    wait_until(lambda: all(hosts.apps["a", id].commands == [b"x"] for id in IDS))


def is_quiescent_and_hears(node: RaftNode) -> bool:
    """A follower sees its leader, a leader sees all others."""
    status = node.status()
    leader_or_all = [peer for peer in status.peers if status.role == "leader" or peer.id == status.leader_id]
    heard = all(peer.heard_seconds_ago is not None and peer.heard_seconds_ago < 1 for peer in leader_or_all)
    return status.is_quiescent and "is quiescent" in status.explanation and heard


def test_quiescent_group_sends_no_messages(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    from geraft.transport.members.multiplexer import ProcessStream

    hosts.add("a")
    sent: list[int] = []
    put_item = ProcessStream.put_item

    def note(stream: Any, kind: int, encoded: bytes) -> None:
        sent.append(kind)
        put_item(stream, kind, encoded)

    monkeypatch.setattr(ProcessStream, "put_item", note)
    hosts.quiesce("a")
    began = monotonic()
    sent.clear()
    steps = {id: hosts.node("a", id)._runtime.parts.raft.now for id in IDS}
    wait_until(lambda: len(sent) >= 6 * 20)
    assert set(sent) == {pb.ITEM_KIND_KEEPALIVE_REQ}
    assert monotonic() - began > 0.65, "one keep-alive to each of two others, every 50 ms"
    assert steps == {id: hosts.node("a", id)._runtime.parts.raft.now for id in IDS}, "the core gets no event"


def test_quiescent_group_elects_a_leader_after_the_end_of_its_leaders_process(hosts: Hosts) -> None:
    hosts.add("a")
    hosts.quiesce("a")
    leader = hosts.leader("a")
    before = leader.status().term
    hosts.hosts[leader.id]._shared._release(20.0)  # as if the process died: no transfer, all its streams break
    others = [hosts.node("a", id) for id in IDS if id != leader.id]
    wait_until(lambda: any(node.status().role == "leader" for node in others))
    assert others[0].apply(b"x", timeout_seconds=20)
    assert others[0].status().term > before
    wait_until_quiescent(others)
    hosts.hosts[leader.id].stop(1.0)  # its leader would wait in vain for a transfer


def test_stopping_leader_of_a_quiescent_group_transfers_leadership(hosts: Hosts) -> None:
    hosts.add("a", "b")
    hosts.quiesce("a", "b")
    leader = hosts.leader("a")
    others = [hosts.node("a", id) for id in IDS if id != leader.id]
    hosts.hosts[leader.id].forget("a")
    wait_until(lambda: any(node.status().role == "leader" for node in others))
    assert "a" not in hosts.hosts[leader.id].nodes
    hosts.quiesce("b")
    with pytest.raises(NodeStopped):
        leader.apply(b"x")


def test_host_that_does_not_stop_in_time_releases_its_port(monkeypatch: pytest.MonkeyPatch) -> None:
    (address,) = free_addresses(1)
    name, _, port = address.rpartition(":")
    host = RaftHost(address, config=QUICK).start()
    socket.create_connection((name, int(port)), 60).close()
    monkeypatch.setattr(gevent, "killall", lambda greenlets: gevent.sleep(2))
    host.stop(2.0)

    def refused() -> bool:
        try:
            socket.create_connection((name, int(port)), 60).close()
        except ConnectionRefusedError:
            return True
        return False

    wait_until(refused)


@pytest.mark.real_limits("member_patience_seconds")  # the connections of the failed node stay open
def test_failing_leader_of_a_quiescent_group_notifies_its_followers(hosts: Hosts) -> None:
    """Its process lives and sends keep-alives, but they do not stand for this node any more."""
    hosts.add("a")
    hosts.quiesce("a")
    leader = hosts.leader("a")
    others = [hosts.node("a", id) for id in IDS if id != leader.id]
    leader._runtime.failed(RuntimeError("as if a part of it had died"))
    wait_until(lambda: any(node.status().role == "leader" for node in others))
    with others[0].session() as session:
        assert session.apply(b"x")


def test_two_of_three_nodes_quiesce_without_the_third_and_accept_its_return(hosts: Hosts) -> None:
    hosts.add("a")
    leader = hosts.leader("a")
    gone = next(id for id in IDS if id != leader.id)
    hosts.quiesce("a")
    storage = hosts.node("a", gone)._runtime.parts.storage
    assert isinstance(storage, MemoryStorage)
    hosts.hosts[gone].stop()
    left = [hosts.node("a", id) for id in IDS if id != gone]
    left[0].apply(b"missed", timeout_seconds=20)
    wait_until_quiescent(left)
    hosts.hosts[gone] = RaftHost(hosts.members[gone], config=QUICK, quiesce_after_seconds=0.15).start()
    hosts.add_one("a", gone, storage)
    wait_until(lambda: hosts.apps["a", gone].commands == [b"missed"])
    hosts.quiesce("a")


def test_reads_of_every_consistency_work_after_quiescence(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "LEASES_WANTED_SECONDS", 1.0)  # how long a leader stays awake after a lease read
    hosts.add("a")
    hosts.node("a", "n2").apply(b"x", timeout_seconds=20)
    for consistency in ("linearizable", "lease"):
        for id in IDS:
            hosts.quiesce("a")
            assert hosts.node("a", id).read(b"", timeout_seconds=20, consistency=consistency) == b"1"
    assert hosts.node("a", "n1").read(b"", consistency="stale") == b"1"


def all_have(apps: list[Journal], count: int) -> bool:
    return all(len(app.commands) == count for app in apps)


@pytest.mark.extended
def test_many_callers_use_many_groups_through_every_host(hosts: Hosts) -> None:
    groups = [f"g{number}" for number in range(8)]
    hosts.add(*groups)

    def write(group: str, id: str) -> None:
        with hosts.node(group, id).session() as session:
            for number in range(10):
                session.apply(f"{id} {number}".encode(), timeout_seconds=30)

    for thread, outcome in [in_thread(partial(write, group, id)) for group in groups for id in IDS]:
        thread.join(90)
        assert outcome == [None]
    for group in groups:
        apps = [hosts.apps[group, id] for id in IDS]
        wait_until(partial(all_have, apps, 30))
        assert hosts.apps[group, "n1"].commands == hosts.apps[group, "n2"].commands == hosts.apps[group, "n3"].commands


def test_client_names_its_group(hosts: Hosts) -> None:
    hosts.add("a", "b")
    with Client(hosts.members.values(), group="b") as client:
        client.apply(b"x", timeout_seconds=20)
        wait_until(lambda: hosts.apps["b", "n1"].commands == [b"x"])
        assert hosts.apps["a", "n1"].commands == []

    def error_of(client: Client) -> UnknownGroup | None:
        """Return the error at the time limit of a call, or None if a server has not answered by then."""
        with pytest.raises((UnknownGroup, Unreachable)) as raised:
            client.apply(b"x", timeout_seconds=0.5)
        return raised.value if isinstance(raised.value, UnknownGroup) else None

    for group, said in (("c", "which has a, b"), ("", "name the one")):
        with Client(hosts.members.values(), group=group) as client:
            assert said in str(wait_until(partial(error_of, client)))


def test_health_service_reports_the_host_and_each_group(hosts: Hosts) -> None:
    hosts.add("a")
    hosts.leader("a")
    address = hosts.members["n1"]
    with grpc.insecure_channel(address) as channel:
        check = health_pb2_grpc.HealthStub(channel).Check  # type: ignore[attr-defined]

        def status(service: str) -> int:
            return int(check(health_pb2.HealthCheckRequest(service=service), timeout=60).status)

        assert status("") == health_pb2.HealthCheckResponse.SERVING
        wait_until(lambda: status("geraft.Raft/a") == health_pb2.HealthCheckResponse.SERVING)
        hosts.hosts["n1"].forget("a")
        with pytest.raises(grpc.RpcError, match="unknown service"):
            status("geraft.Raft/a")


def test_group_of_one_node_quiesces() -> None:
    (address,) = free_addresses(1)
    with RaftHost(address, config=QUICK, quiesce_after_seconds=0.1) as host:
        node = host.node("a", Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address}).start()
        assert node.apply(b"x", timeout_seconds=20)
        wait_until_quiescent([node])
        assert node.apply(b"y", timeout_seconds=20)


def test_group_without_quiescence_stays_awake() -> None:
    made = Hosts(quiesce_after_seconds=0)
    try:
        made.add("a")
        leader = made.leader("a")
        wait_for_heartbeats(leader, 10)
        assert "is quiescent" not in leader.status().explanation
    finally:
        made.stop()


def test_hanging_app_of_one_group_does_not_stop_other_groups(hosts: Hosts) -> None:
    hosts.add("a", "b")
    go_on = threading.Event()

    def hang(command: bytes, index: int) -> None:
        assert go_on.wait(30)

    for id in IDS:
        hosts.apps["a", id].on_write = hang
    waiting = threading.Thread(target=lambda: hosts.node("a", "n1").apply(b"x", timeout_seconds=30))
    waiting.start()
    for number in range(20):
        hosts.node("b", "n1").apply(b"%d" % number, timeout_seconds=20)
    go_on.set()
    waiting.join(30)
    assert not waiting.is_alive()


# A fault in the work for one group, or towards one process, does not affect others


def fault(*_: Any) -> None:
    raise RuntimeError("as if there were a mistake in geraft")


def test_node_whose_ticks_fail_ends_and_other_nodes_keep_theirs(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    hosts.add("a", "b")
    leader = hosts.leader("a")
    hosts.leader("b")
    victim = next(hosts.node("a", id) for id in IDS if id != leader.id)
    monkeypatch.setattr(victim._runtime.parts.log_writer, "busy_since", fault)
    leader.apply(b"x", timeout_seconds=20)  # wakes all of them
    wait_until(lambda: not victim.running)
    for id in IDS:
        hosts.node("b", id).apply(b"y", timeout_seconds=20)
    hosts.quiesce("b")  # takes some time


def test_message_that_a_node_cannot_handle_does_not_end_the_stream_of_others(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    hosts.add("a", "b")
    leader = hosts.leader("a")
    other = next(id for id in IDS if id != leader.id)
    hosts.quiesce("a", "b")
    multiplexer = hosts.hosts[other]._shared.multiplexer
    arrivals = set(multiplexer._inbound)
    monkeypatch.setattr(hosts.node("a", other)._runtime.parts.events, "message_arrived", fault)
    leader.apply(b"x", timeout_seconds=20)  # forwarded by the third node
    wait_until(lambda: "internal error of node" in refusals_of(leader, other))
    raft = hosts.node("a", other)._runtime.parts.raft

    def gives_up_on_its_leader() -> bool:
        raft.watch.patient_until_seconds = 0.0  # each time, because the node renews its patience when it wakes
        return raft.role is Role.PRE_CANDIDATE

    wait_until(gives_up_on_its_leader)  # as it gets no answers, nor do its requests get through
    keepalives = [link.keepalive for link in multiplexer._links.values()]
    wait_for_keepalives(hosts.hosts[other], 10)
    assert not any(each.error for each in arrivals), "ended by us"
    assert set(multiplexer._inbound) == arrivals
    assert [link.keepalive for link in multiplexer._links.values()] == keepalives
    assert "the stream /geraft.Raft/Carry to" not in caplog.text, "failed by what came back"
    hosts.node("b", other).apply(b"y", timeout_seconds=20)


def refusals_of(node: RaftNode, peer: str) -> str:
    return next(each.refusal for each in node.status().peers if each.id == peer)


def test_unreachable_process_does_not_affect_keepalives_to_others(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts.add("a")
    hosts.quiesce("a")
    multiplexer = hosts.hosts["n1"]._shared.multiplexer
    links = list(multiplexer._links.values())
    failing = Mock(side_effect=fault)
    monkeypatch.setattr(links[0], "send_sign_of_life", failing)
    wait_until(lambda: failing.called)
    wait_for_keepalives_of(links[1], 4)


class SlowDisk(MemoryStorage):
    """Each write takes a while, in which further ones queue up."""

    def write(self, ballot: Any, batches: Any) -> None:
        threading.Event().wait(0.005)
        super().write(ballot, batches)


def test_groups_that_write_constantly_do_not_starve_another_group() -> None:
    """As many groups as there are threads for log stores."""
    (address,) = free_addresses(1)
    with RaftHost(address, storage_threads_max=2) as host:
        nodes = [
            host.node(group, Journal(), SlowDisk(), id="n1", bootstrap={"n1": address}).start()
            for group in ("busy", "busier", "quiet")
        ]
        for node in nodes:
            node.apply(b"x", timeout_seconds=20)
        enough = threading.Event()

        def write(node: RaftNode) -> None:
            while not enough.is_set():
                node.apply(b"y", timeout_seconds=20)

        writers = [threading.Thread(target=write, args=(node,)) for node in nodes[:2] for _ in range(16)]
        for writer in writers:
            writer.start()
        try:
            for _ in range(10):
                busy = [node.status().commit_index for node in nodes[:2]]
                threading.Event().wait(0.1)
                nodes[2].apply(b"z", timeout_seconds=20)
                for node, index in zip(nodes[:2], busy, strict=True):
                    wait_until(lambda node=node, index=index: node.status().commit_index > index)
        finally:
            enough.set()
            for writer in writers:
                writer.join(30)


# Rejected arguments


def refusals() -> list[tuple[str, Callable[[], object], str]]:
    member = {"n1": "127.0.0.1:1"}
    return [
        ("no port", lambda: RaftHost("here"), "listen must be host:port"),
        ("no threads", lambda: RaftHost("127.0.0.1:0", app_threads_max=0), "app_threads_max must be at least 1"),
        ("negative quiescence", lambda: RaftHost("127.0.0.1:0", quiesce_after_seconds=-1), "must be a number"),
        (
            "no group",
            lambda: RaftHost("127.0.0.1:0").node("", Journal(), MemoryStorage(), id="n1", bootstrap=member),
            "group must not be empty",
        ),
        (
            "a strange group",
            lambda: RaftHost("127.0.0.1:0").node("a b", Journal(), MemoryStorage(), id="n1", bootstrap=member),
            "is not a valid group name",
        ),
    ]


@pytest.mark.parametrize(("what", "make", "said"), refusals(), ids=[what for what, _, _ in refusals()])
def test_invalid_arguments_of_a_host_are_rejected(what: str, make: Callable[[], object], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        make()


def test_second_node_of_a_group_is_rejected(hosts: Hosts) -> None:
    hosts.add("a")
    with pytest.raises(ConfigError, match="already has a node of group 'a'"):
        hosts.add_one("a", "n1")


def test_taken_port_is_rejected_and_everything_is_released(hosts: Hosts) -> None:
    second = RaftHost(hosts.members["n1"])
    with pytest.raises(AddressInUse):
        second.start()
    with pytest.raises(NodeStopped, match="can be started only once"):
        second.start()
    second.stop()


def test_node_starts_only_in_a_running_host() -> None:
    (address,) = free_addresses(1)
    host = RaftHost(address, config=QUICK)
    node = host.node("a", Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address})
    with pytest.raises(NodeStopped, match="start it before its nodes"):
        node.start()
    host.start()
    host.stop()
    host.stop()
    late = host.node("b", Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address})
    with pytest.raises(NodeStopped, match="was stopped"):
        late.start()


def test_peer_in_a_process_without_groups_is_reported() -> None:
    plain, address = free_addresses(2)
    members = {"n1": address, "n2": plain}
    with (
        RaftNode(Journal(), MemoryStorage(), id="n2", bootstrap={"n2": plain}, config=QUICK),
        RaftHost(address, config=QUICK) as host,
    ):
        node = host.node("a", Journal(), MemoryStorage(), id="n1", bootstrap=members).start()
        wait_until(lambda: "holds no groups: make its nodes by a RaftHost" in node.status().explanation)
        with pytest.raises(NoLeader, match="holds no groups"):
            node.apply(b"x", wait_for_leader=False)


def test_times_too_short_for_keepalives_keep_a_group_awake() -> None:
    """A node that suspects its leader after few keep-alives can't quiesce: every late one would wake it."""
    members = dict(zip(IDS, free_addresses(3), strict=True))
    slow = Config(heartbeat_interval_seconds=0.2, election_timeout_seconds=2.0)
    made = {id: RaftHost(each, config=slow, quiesce_after_seconds=0.1).start() for id, each in members.items()}
    try:
        nodes = [
            host.node("a", Journal(), MemoryStorage(), id=id, bootstrap=members, config=QUICK).start()
            for id, host in made.items()
        ]
        nodes[0].apply(b"x", timeout_seconds=20)
        leader, *_ = wait_until(lambda: [node for node in nodes if node.status().role == "leader"])
        wait_for_heartbeats(leader, 20)
        assert not any("is quiescent" in node.status().explanation for node in nodes)
    finally:
        for host in made.values():
            host.stop()


def test_returned_forwarded_calls_wake_a_quiescent_node(hosts: Hosts) -> None:
    """They were forwarded before the node was quiescent, and the former leader did not accept them."""
    hosts.add("a")
    hosts.quiesce("a")
    follower = next(hosts.node("a", id) for id in IDS if hosts.node("a", id).status().role != "leader")
    call = Call(CallKind.APPLY, b"came back", deadline=monotonic() + 60)
    follower._runtime.services.resubmit([call])
    assert call.wait(60)
    assert call.error is None
    hosts.quiesce("a")
    admin_request = TransferRequest("", monotonic() + 60, forwarded=False)
    follower._runtime.services.resubmit_admin_request(admin_request)
    assert admin_request.wait(60)
    assert admin_request.error is None


def test_host_runs_on_a_grpc_server_of_the_user() -> None:
    (address,) = free_addresses(1)
    server = grpc.server(grpc_executor(), options=raft_server_options())
    echo = {"Say": grpc.unary_unary_rpc_method_handler(lambda request, context: request)}
    host = RaftHost(address, server=server, config=QUICK, quiesce_after_seconds=0.1)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("example.Echo", echo)])
    assert server.add_insecure_port(address)
    server.start()
    try:
        with host:
            for group in "ab":
                host.node(group, Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address}).start()
            with Client(address, group="b") as client, grpc.insecure_channel(address) as channel:
                client.apply(b"x", timeout_seconds=20)
                assert channel.unary_unary("/example.Echo/Say")(b"hello", timeout=60) == b"hello"
        with (
            grpc.insecure_channel(address) as channel,
            pytest.raises(grpc.RpcError, match="no node runs on this server"),
        ):
            channel.unary_unary("/geraft.Raft/Status")(b"", timeout=60)
    finally:
        server.stop(0.5).wait(60)


def test_app_without_work_during_long_quiescence_does_not_count_as_stuck(hosts: Hosts) -> None:
    hosts.add("a")
    hosts.quiesce("a")
    leader = hosts.leader("a")
    watchdog = leader._runtime.parts.watchdog
    silent: list[float] = []

    def write(command: bytes, index: int) -> None:
        threading.Event().wait(0.3)
        silent.append(watchdog.app_silent_seconds)

    hosts.apps["a", leader.id].on_write = write
    # Its last progress was long ago, and at the position where it will be next.
    watchdog._app_progress_at, watchdog._app_at = watchdog._app_progress_at - 1000.0, leader.status().last_log_index + 1
    leader.apply(b"x", timeout_seconds=20)
    wait_until(lambda: silent)
    assert silent[0] < 500


def test_log_time_runs_in_a_group_with_shorter_times_than_the_ticks_of_its_host() -> None:
    (address,) = free_addresses(1)
    hasty = Config(heartbeat_interval_seconds=0.005, election_timeout_seconds=0.02, acceptable_pause_seconds=0.001)
    slow = Config(heartbeat_interval_seconds=1, election_timeout_seconds=10)
    with RaftHost(address, config=slow, quiesce_after_seconds=0) as host:
        app = to_raft_app(ObjectApp(Structures))
        node = host.node("hasty", app, MemoryStorage(), id="n1", bootstrap={"n1": address}, config=hasty).start()
        values = Structures.over(node).dict("values")
        values.set("key", 1, ttl_seconds=1.5)

        def has_expired() -> bool:
            gevent.sleep(1)  # calls cause ticks, so frequent ones would hide the fault
            return "key" not in values

        wait_until(has_expired)
