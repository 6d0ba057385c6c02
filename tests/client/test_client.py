"""The client against servers that announce a leader, over real connections."""

from __future__ import annotations

import gc
import math
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import gevent
import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "transport"))
from stub_clusters import ENDLESS_SECONDS, StubCluster, assert_fails, free_address
from transport_harness import wait_until

from geraft import kv
from geraft.calls.requests import CallKind, Consistency, timeout_in_ms
from geraft.client import Client
from geraft.client.cluster_view import parse_seeds
from geraft.client.retry import exponential_pause
from geraft.errors import (
    ConfigError,
    NodeStopped,
    NoLeader,
    OutcomeUnknown,
    ProposalDropped,
    ReadFailed,
    ReadTimeout,
    Unreachable,
)
from geraft.threads.waiters import TIMEOUT_SECONDS_MAX, finish

# Calls and their answers


def test_garbage_collected_client_closes_its_connections(cluster: StubCluster) -> None:
    client = Client(cluster.seeds, 30.0)
    client.read(b"r")
    gateway = client._gateway
    other = client.acting_for("somebody")
    del client
    gc.collect()
    assert other.read(b"r") == b"echo r"  # over the same connections
    del other
    gc.collect()
    wait_until(lambda: gateway.connections.is_closed and not gateway.connections.by_address)


def test_retry_pauses_double_up_to_a_limit() -> None:
    assert [exponential_pause(0.02, times, 0.25) for times in (0, 1, 3, 4, 5000)] == [0.02, 0.04, 0.16, 0.25, 0.25]


def test_writes_and_reads_reach_the_leader_from_any_seed(cluster: StubCluster) -> None:
    for seed in cluster.seeds:
        with Client(seed, 30.0) as client:
            assert client.apply(b"w") == b"echo w"
            assert client.commit(b"c") > 0
            assert client.read(b"r") == b"echo r"
            assert client.read(b"r", "lease") == b"echo r"
    leader = cluster.peers["n1"]
    assert not cluster.peers["n2"].calls and not cluster.peers["n3"].calls
    assert [call.kind for call in leader.calls[:2]] == [CallKind.APPLY, CallKind.COMMIT]
    assert [call.consistency for call in leader.calls[2:4]] == [Consistency.LINEARIZABLE, Consistency.LEASE]
    assert all(call.forwarded for call in leader.calls)  # they were addressed to the leader itself


def test_client_refuses_to_apply_a_query(cluster: StubCluster) -> None:
    """kv.get("a") has the bytes of a command that clears a, and kv.list_pairs("a") of one that deletes it."""
    with Client(cluster.seeds, 30.0) as client:
        for write in (client.apply, client.commit, lambda query: client.apply_many([b"x", query])):
            for query in (kv.get("a"), kv.list_pairs("a")):
                with pytest.raises(ConfigError, match="pass it to read"):
                    write(query)
        client.read(kv.get("a"))
    assert [call.kind for call in cluster.peers["n1"].calls] == [CallKind.READ]


@pytest.mark.slow
def test_many_threads_share_one_stream(cluster: StubCluster) -> None:
    commands = [[b"%d.%d" % (name, number) for number in range(20)] for name in range(50)]
    all_started = threading.Barrier(len(commands))
    with Client(cluster.seeds, 30.0) as client, ThreadPoolExecutor(len(commands)) as threads:

        def write(own: list[bytes]) -> list[bytes]:
            all_started.wait(60)
            return [client.apply(command) for command in own]

        answers = list(threads.map(write, commands))
    assert answers == [[b"echo " + command for command in own] for own in commands]
    # A server creates one RemoteCaller for each stream that it accepts.
    (caller,) = {call.caller for peer in cluster.peers.values() for call in peer.calls}
    assert caller is not None


def test_client_calls_block_only_their_greenlets(cluster: StubCluster) -> None:
    leader = cluster.peers["n1"]
    with Client(cluster.seeds, 30.0) as client:
        client.apply(b"first")
        leader.answer_calls = False
        waiting = [gevent.spawn(client.apply, b"%d" % number) for number in range(20)]
        beside = gevent.spawn(lambda: gevent.sleep(0.01) or "ran")
        assert beside.get(timeout=60) == "ran"
        with gevent.Timeout(60):
            while len(leader.calls) < 21:
                gevent.sleep(0.01)
        finish(leader.calls[1:], [b"at last"] * 20)
        gevent.joinall(waiting, timeout=20)
        assert [greenlet.value for greenlet in waiting] == [b"at last"] * 20


def test_stale_read_goes_to_the_given_server_or_any(cluster: StubCluster) -> None:
    third = cluster.peers["n3"]
    third.call_error = None
    with Client(cluster.seeds, 30.0) as client:
        assert client.read(b"r", "stale", address=third.address) == b"echo r"
        assert len(third.calls) == 1 and third.calls[0].consistency is Consistency.STALE
        assert client.read(b"r", Consistency.STALE) == b"echo r"
        with pytest.raises(ConfigError):
            client.read(b"r", address=third.address)
        with pytest.raises(ConfigError):
            client.read(b"r", "sometimes")


def test_status_and_cluster_info(cluster: StubCluster) -> None:
    with Client(cluster.seeds[1]) as client:
        info = client.cluster_info()
        assert (info.cluster_id, info.leader_id) == ("c1", "n1")
        assert [member.id for member in info.members] == ["n1", "n2", "n3"]
        assert client.status().id == "n1"
        assert client.status(cluster.seeds[2]).id == "n3"
        with pytest.raises(Unreachable):
            client.status(free_address(), timeout_seconds=1.0)


# Following the leader


def test_client_follows_leader_hints_and_elections(cluster: StubCluster) -> None:
    with Client(cluster.seeds[0]) as client:
        client.apply(b"1")
        cluster.lead("n2")
        assert client.apply(b"2") == b"echo 2"
        cluster.lead("")
        threading.Timer(0.5, cluster.lead, args=("n3",)).start()
        assert client.apply(b"3") == b"echo 3"
        assert [call.message for call in cluster.peers["n3"].calls if call.error is None] == [b"3"]


def test_client_works_after_its_only_seed_has_stopped(cluster: StubCluster) -> None:
    with Client(cluster.seeds[0]) as client:
        client.apply(b"1")
        cluster.peers["n1"].transport.stop()
        cluster.lead("n2")
        try:
            answer = client.apply(b"2")
        except OutcomeUnknown:  # the write was sent at the moment in which the stream broke
            answer = client.apply(b"2")
        assert answer == b"echo 2"


def test_client_keeps_seeds_and_ignores_empty_member_lists(cluster: StubCluster) -> None:
    with Client([cluster.seeds[0], free_address()]) as client:
        client.apply(b"1")
        gateway = client._gateway
        assert len(gateway.view.servers) == 4
        for peer in cluster.peers.values():
            peer.members = {}
        gateway.search.probe(time.monotonic() + 60)
        assert len(gateway.view.servers) == 4
        for peer in cluster.peers.values():
            peer.members = {"n3": cluster.peers["n3"].address}
        wait_until(lambda: gateway.search.probe(time.monotonic() + 60) and len(gateway.view.servers) == 3)
        assert gateway.view.servers == (*client._seeds, cluster.peers["n3"].address)


@pytest.mark.slow
def test_unreachable_leader_is_called_through_another_member(cluster: StubCluster) -> None:
    for peer in cluster.peers.values():
        peer.leader = ("n9", "127.0.0.1:1")
        peer.call_error = None
    with Client(cluster.seeds[1]) as client:
        assert client.apply(b"around") == b"echo around"
    taken = [call for peer in cluster.peers.values() for call in peer.calls if call.error is None]
    assert len(taken) == 1 and not taken[0].forwarded  # so that a follower forwards it


# Errors


@pytest.mark.slow
def test_call_without_leader_ends_at_its_timeout_with_a_description(cluster: StubCluster) -> None:
    cluster.lead("")
    cluster.peers["n3"].transport.stop()
    with Client(cluster.seeds, ENDLESS_SECONDS) as client:
        assert_fails(lambda: client.apply(b"w", timeout_seconds=60), NoLeader, "no leader: 2 of 3 servers answer")
        with pytest.raises((NoLeader, Unreachable)):  # Unreachable if no server answers in the time that is left
            client.apply(b"w", timeout_seconds=0.3)
        assert not any(peer.calls for peer in cluster.peers.values())


def test_call_without_any_server_raises_unreachable_in_time() -> None:
    with Client([free_address(), free_address()], ENDLESS_SECONDS) as client:
        with pytest.raises(Unreachable, match="0 of 2 servers answer"):
            client.apply(b"w", timeout_seconds=0.5)
        with pytest.raises(Unreachable):
            client.cluster_info(timeout_seconds=0.5)


@pytest.mark.slow
def test_write_that_was_not_sent_is_retried(cluster: StubCluster) -> None:
    leader = cluster.peers["n1"]
    leader.call_error = ProposalDropped("leadership is being handed over")
    with Client(cluster.seeds, 30.0) as client:

        def relent() -> None:
            wait_until(lambda: len(leader.calls) >= 3)
            leader.call_error = None

        thread = threading.Thread(target=relent)
        thread.start()
        assert client.apply(b"w") == b"echo w"
        thread.join()
        leader.call_error = ProposalDropped("too much waits")
        assert_fails(lambda: client.apply(b"w"), ProposalDropped, "too much waits")


@pytest.mark.slow
def test_write_of_unknown_outcome_is_not_retried(cluster: StubCluster) -> None:
    leader = cluster.peers["n1"]
    leader.call_error = OutcomeUnknown("leadership was lost")
    with Client(cluster.seeds, ENDLESS_SECONDS) as client:
        with pytest.raises(OutcomeUnknown, match="leadership was lost"):
            client.apply(b"w")
        assert len(leader.calls) == 1
        leader.call_error = ReadFailed("no such key")
        with pytest.raises(ReadFailed, match="no such key"):
            client.read(b"r")
        leader.call_error, leader.answer_calls = None, False
        with pytest.raises(OutcomeUnknown, match="may have happened"):
            client.apply(b"w", timeout_seconds=0.4)

        def read_times_out() -> bool:
            with pytest.raises((ReadTimeout, NoLeader, Unreachable)) as raised:  # the time may end during the search
                client.read(b"r", timeout_seconds=0.4)
            return raised.type is ReadTimeout

        wait_until(read_times_out)

        def stop_once_sent() -> None:
            wait_until(lambda: any(call.message == b"last" for call in leader.calls))
            leader.transport.stop()

        thread = threading.Thread(target=stop_once_sent)
        thread.start()
        with pytest.raises(OutcomeUnknown, match="connection broke"):
            client.apply(b"last")
        thread.join()


def test_closed_client_raises_node_stopped(cluster: StubCluster) -> None:
    client = Client(cluster.seeds, 30.0)
    cluster.peers["n1"].answer_calls = False
    ended: list[BaseException] = []

    def caller(kind: str) -> None:
        try:
            client.apply(b"w") if kind == "w" else client.read(b"r")
        except BaseException as error:
            ended.append(error)

    threads = [threading.Thread(target=caller, args=(kind,)) for kind in "wr"]
    for thread in threads:
        thread.start()
    wait_until(lambda: len(cluster.peers["n1"].calls) == 2)
    client.close()
    client.close()
    for thread in threads:
        thread.join(60)
    assert {type(error) for error in ended} == {OutcomeUnknown, NodeStopped}
    for call in (client.apply, client.commit, client.read):
        with pytest.raises(NodeStopped, match="the client was closed"):
            call(b"x")
    with pytest.raises(NodeStopped):
        client.status()


def test_client_works_in_a_forked_child(cluster: StubCluster) -> None:
    with Client(cluster.seeds) as client, Client(cluster.seeds, exactly_once=True) as numbering:
        client.apply(b"1")
        numbering.apply(b"1")
        first = numbering._remote().session
        assert first is not None
        session = first.id
        locks = [first._lock]
        for gateway in (numbering._gateway, client._gateway):
            parts = (gateway.view, gateway.checked, gateway.connections, gateway.search, gateway.poller)
            locks += [part._lock for part in parts]
        for lock in locks:
            lock.acquire()  # held by another thread when the process forks
        child = os.fork()
        if child != 0:
            for lock in locks:
                lock.release()
        if child == 0:
            answers = []
            try:
                answers = [each.apply(b"2") for each in (client, numbering)]
                second = numbering._remote().session
                assert second is not None
                answers.append(b"%d" % (second.id == session))  # sessions differ
                client.close()
                numbering.close()
                client.apply(b"3")
            except NodeStopped:
                os._exit(7 if answers == [b"echo 2", b"echo 2", b"0"] else 1)
            finally:
                os._exit(2)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 7
        assert client.apply(b"3") == numbering.apply(b"3") == b"echo 3"


@pytest.mark.parametrize("seeds", ["", ",", [], "nonsense", "h:1,h", ["h:x"]])
def test_seeds_must_be_addresses(seeds: str | list[str]) -> None:
    with pytest.raises(ConfigError):
        Client(seeds)


def test_seeds_are_given_as_a_list_or_with_commas() -> None:
    assert parse_seeds("a:1, b:2,a:1") == parse_seeds(["a:1", "b:2"]) == ("a:1", "b:2")
    with pytest.raises(ConfigError):
        Client("a:1", timeout_seconds=0)
    with Client("127.0.0.1:1") as client, pytest.raises(ConfigError):
        client.apply("text")  # type: ignore[arg-type]


@pytest.mark.parametrize("seconds", ["1", -1, math.nan, math.inf, 1e12])
def test_invalid_timeout_is_refused_before_anything_is_sent(seconds: Any) -> None:
    with Client("127.0.0.1:1") as client, Client("127.0.0.1:1", exactly_once=True) as once:
        for call in (
            partial(Client, "127.0.0.1:1"),
            partial(client.apply, b"x"),
            partial(client.commit, b"x"),
            partial(client.read, b"x"),
            partial(once.apply, b"x"),
            client.status,
            partial(client.take_snapshot, "127.0.0.1:1"),
            client.cluster_info,
            partial(client.remove_server, "n1"),
            client.transfer_leadership,
        ):
            with pytest.raises(ConfigError, match="timeout_seconds must be a number from 0"):
                call(timeout_seconds=seconds)
    assert (timeout_in_ms(0), timeout_in_ms(1.5), timeout_in_ms(TIMEOUT_SECONDS_MAX)) == (1, 1500, 2**31 - 1)


@pytest.mark.slow
def test_closing_an_inherited_client_in_a_forked_child_needs_no_grpc() -> None:
    script = """
import os, sys
from geraft import Client
from geraft.errors import NodeStopped
from geraft.client.server_connections import ServerConnection
ServerConnection.send_unary = lambda *_: False  # over gRPC, as to a server without frames
client = Client("127.0.0.1:9", exactly_once=True)
for ask in (lambda: client.apply(b"w", 0.1), lambda: client.status("127.0.0.1:9")):  # in frames, and over gRPC
    try:
        ask()
    except Exception:
        pass
library = sys.modules["grpc._cython.cygrpc"]
if os.fork() == 0:
    client.close()
    assert sys.modules["grpc._cython.cygrpc"] is library
    try:
        client.apply(b"w", 0.1)
    except NodeStopped:
        os._exit(3)
    os._exit(4)
assert os.waitstatus_to_exitcode(os.wait()[1]) == 3
os._exit(0)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
