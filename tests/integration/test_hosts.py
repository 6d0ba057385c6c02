"""Nodes inside application processes that sleep, compute, fork, exit and serve, with and without gevent's patches."""

from __future__ import annotations

import http.client
import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from host_processes import Hosts, end_program, line_of, start_program

from geraft.client import Client
from geraft.testing.cluster import wait_until, write_surely

pytestmark = pytest.mark.slow  # real processes, started and ended for each story: minutes together

UNPATCHED, PATCHED = "n1", "n2"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """Two unpatched hosts and a patched one in one cluster, with their logs on disk."""
    with Hosts(tmp_path_factory.mktemp("hosts"), 3, {PATCHED}) as hosts:
        yield hosts


def wait_until_followers_hear(hosts: Hosts, leader: str) -> None:
    """Block until each follower has received a further message from the leader."""
    since = time.monotonic()
    for follower in hosts.members.keys() - {leader}:
        wait_until(
            f"{follower} hears its leader",
            lambda follower=follower: time.monotonic() - since > hosts.silence_seconds(follower, leader),
        )


@pytest.mark.extended
@pytest.mark.parametrize(
    ("host", "work"),
    [
        (UNPATCHED, "compute"),
        (UNPATCHED, "sleep"),
        (PATCHED, "compute"),
        (PATCHED, "sleep"),
    ],
    ids=lambda word: {UNPATCHED: "unpatched", PATCHED: "patched"}.get(word, word),
)
def test_leader_keeps_its_role_while_the_main_thread_computes_for_five_seconds(
    hosts: Hosts, tmp_path: Path, host: str, work: str
) -> None:
    """In a patched process the app runs on the hub of the main thread, so writes wait while that thread computes."""
    app_waits = (host, work) == (PATCHED, "compute")
    term = hosts.let_lead(host)
    with Client(list(hosts.members.values())) as client:
        write_surely(client, "busy", b"before")
        hosts.tell(host, work, busy := tmp_path / "busy")
        try:
            wait_until("the main thread is busy", busy.exists)
            began, rounds = time.monotonic(), 0
            while rounds < 4 or time.monotonic() < began + 5:
                wait_until_followers_hear(hosts, host)
                if not app_waits:
                    write_surely(client, "busy", b"meanwhile")
                assert set(hosts.views().values()) == {(term, host)}
                rounds += 1
        finally:
            busy.unlink(missing_ok=True)
        assert hosts.answer(host)
        write_surely(client, "busy", b"after")
    assert hosts.settle() == (term, host)


@pytest.mark.parametrize("host", [UNPATCHED, PATCHED])
def test_health_and_reflection_are_served_beside_the_node(hosts: Hosts, host: str) -> None:
    hosts.settle()
    with grpc.insecure_channel(hosts.members[host]) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        raft = health_pb2.HealthCheckRequest(service="geraft.Raft")
        serving = health_pb2.HealthCheckResponse.SERVING  # but not while there is no leader
        wait_until("the health check reports that it serves", lambda: stub.Check(raft, timeout=20).status == serving)
        watches = [stub.Watch(raft, timeout=60) for _ in range(20)]
        for watch in watches:
            assert any(update.status == serving for update in watch)
        asked = [reflection_pb2.ServerReflectionRequest(list_services="")]
        (answer,) = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(iter(asked), timeout=20)
        assert "geraft.Raft" in {service.name for service in answer.list_services_response.service}
        assert hosts.ask(host, "write", "beside", "watchers") is not None
        for watch in watches:
            watch.cancel()


@pytest.mark.parametrize("host", [UNPATCHED, PATCHED])
@pytest.mark.parametrize("callers", ["greenlets", "threads"])
def test_two_hundred_callers_in_the_host_process_get_answers(hosts: Hosts, host: str, callers: str) -> None:
    hosts.settle()
    assert hosts.ask(host, f"write_from_{callers}", 200) == 200


def test_writes_of_one_host_are_read_by_the_others(hosts: Hosts) -> None:
    for turn, (writer, reader) in enumerate((one, other) for one in hosts.members for other in hosts.members):
        hosts.ask(writer, "write", "shared", f"{writer}-{turn}")
        assert hosts.ask(reader, "read", "shared") == f"{writer}-{turn}"


@pytest.mark.parametrize("host", [UNPATCHED, PATCHED])
def test_a_forked_child_uses_the_node_of_its_parent_over_the_network(hosts: Hosts, host: str) -> None:
    term = hosts.let_lead(host)
    answers = hosts.ask(host, "use_in_fork")
    served = {name for name, answer in answers.items() if str(answer).startswith("answered")}
    assert served == {"apply", "read", "stale", "status"}
    assert {answers[name] for name in answers.keys() - served} == {"NodeForked"}
    # The node of the parent is not affected.
    hosts.ask(host, "write", "after-the-fork", "1")
    assert hosts.ask(host, "read", "after-the-fork") == "1"
    assert hosts.settle() == (term, host)


@pytest.mark.parametrize("host", [UNPATCHED, PATCHED])
def test_interpreter_exits_soon_without_stopping_its_node(hosts: Hosts, host: str) -> None:
    hosts.let_lead(host)
    hosts.ask(host, "write", "last", "words")
    hosts.end(host)
    log = hosts.log(host).read_text()
    assert "Traceback" not in log
    assert "Fatal" not in log
    hosts.start(host)  # with the data that it left
    assert hosts.ask(host, "read", "last") == "words"


@pytest.mark.parametrize("kind", ["threaded", "patched"])
def test_a_flask_site_with_a_node_in_its_process_answers_writes(kind: str) -> None:
    with open(os.devnull, "w") as nowhere:
        site = start_program("flask_site.py", kind, patched=kind == "patched", stderr=nowhere.fileno())
    try:
        address = line_of(site).strip()
        assert address

        def write_and_read(number: int) -> None:
            connection = http.client.HTTPConnection(address, timeout=60)
            for turn in range(5):
                connection.request("PUT", f"/key{number}/value{turn}")
                response = connection.getresponse()
                assert (response.status, response.read().isdigit()) == (200, True)
                connection.request("GET", f"/key{number}")
                assert connection.getresponse().read() == b"value%d" % turn
            connection.close()

        with ThreadPoolExecutor(16) as visitors:
            list(visitors.map(write_and_read, range(32)))
    finally:
        end_program(site)


def test_start_fails_if_another_hub_of_the_process_uses_grpc() -> None:
    program = start_program("grpc_hub_taken.py", patched=True)
    try:
        assert "refused: gRPC's gevent mode already belongs to another hub" in line_of(program)
        assert program.wait(30) == 0
    finally:
        end_program(program)
