"""Calls that wait for a cluster without a majority log the reason once, and other waits log nothing."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from opened_nodes import OpenedNodes

import geraft
import geraft.db
from geraft.calls import outage_log
from geraft.client import outages
from geraft.common import logs
from geraft.common.time_limits import time_limits
from geraft.errors import GeraftError, Unreachable
from geraft.node import attached_routes
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.usefixtures("patient_limits")

CONFIG = geraft.Config(heartbeat_interval_seconds=0.02, election_timeout_seconds=0.2)


def warnings() -> list[str]:
    return [line.message for line in logs.recent.copy() if line.name == outage_log.__name__]


@pytest.fixture(autouse=True)
def no_earlier_warnings() -> None:
    logs.recent.clear()


def test_warning_comes_after_ten_seconds_of_waiting_and_once_per_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_limits, "call_report_seconds", type(time_limits)().call_report_seconds)
    log = outage_log.OutageLog("n1")

    def wait_at(*times: float) -> list[str]:
        logs.recent.clear()
        for now in times:
            monkeypatch.setattr(outage_log, "monotonic", lambda now=now: now)
            log.note_wait(lambda: "no leader")
        return warnings()

    warning = "n1: calls have been waiting for the cluster for 10 s: no leader"
    assert wait_at(0, 5, 9.9) == []
    assert wait_at(100, 105, 109.9) == [], "the pause may have separated two short elections"
    assert wait_at(110) == [warning]
    assert wait_at(111, 120, 129, 200, 205, 210, 215) == []
    log.outage = None
    assert wait_at(216, 221) == []
    assert wait_at(226, 227) == [warning]


def lock_in_request(store: Any, _: Any) -> None:
    geraft.db.begin_request()
    try:
        store.with_options(timeout_seconds=0.05).lock("report").acquire()
    finally:
        geraft.db.end_request()


WAITS: dict[str, Callable[[Any, Any], object]] = {
    "write": lambda _, cluster: cluster.apply(b"", 600),
    "many writes": lambda _, cluster: cluster.apply_many([b""], 600),
    "session": lambda _, cluster: cluster.session().apply(b"", 600),
    "read": lambda _, cluster: cluster.read(b"", timeout_seconds=600),
    "leader": lambda _, cluster: cluster.wait_for_leader(600),
    "membership": lambda _, cluster: cluster.remove_server("n3", timeout_seconds=600),
    "lock": lambda store, _: store.lock("report").acquire(),
    "queue": lambda store, _: store.queue("jobs").get(),
    "event": lambda store, _: store.event("ready").wait(),
    "stale watch": lambda store, _: next(store.with_options(consistency="stale").dict("flags").watch()),
    "lock in a web request": lock_in_request,
}


@contextmanager
def waiting(wait: Callable[[], object], end: Callable[[], object]) -> Iterator[None]:
    """Let three threads wait during the block. end: a function that makes their calls fail."""

    def run() -> None:
        with suppress(GeraftError):
            wait()

    threads = [threading.Thread(target=run, daemon=True) for _ in range(3)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        end()
        for thread in threads:
            thread.join()


@pytest.mark.real_limits("client_probe_seconds")  # a client that is closed during a probe waits until its end
@pytest.mark.parametrize(
    ("caller", "wait"),
    [
        *(("node", wait) for wait in ("session", "leader", "membership", "lock", "event", "lock in a web request")),
        *(("attached", wait) for wait in ("read", "queue", "lock in a web request")),
        *((caller, "stale watch") for caller in ("node", "attached", "client")),
        *(("client", wait) for wait in ("write", "many writes", "leader", "membership", "lock")),
    ],
)
def test_callers_without_a_majority_log_the_reason_once(
    caller: str, wait: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "call_report_seconds", 0.05)
    for module in (outages, attached_routes):
        monkeypatch.setattr(module, "ELECTION_SECONDS", 1e-9)
    members = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    with ExitStack() as stack:

        def open_as(role: Any) -> Any:
            return stack.enter_context(
                geraft.open(tmp_path, Structures, id="n1", members=members, config=CONFIG, role=role)
            )

        store = open_as("own")
        if caller == "attached":
            store = open_as("attach")
        cluster = stack.enter_context(geraft.Client(list(members.values()))) if caller == "client" else store.node
        if caller == "client":
            store = Structures.over(cluster)
        with waiting(lambda: WAITS[wait](store, cluster), stack.close):
            wait_until("the reason is logged", warnings)
    (warning,) = warnings()
    assert "no leader" in warning or "no server answers" in warning


@pytest.mark.slow
@pytest.mark.parametrize("caller", ["node", "client"])
def test_each_outage_is_logged_with_the_missing_voter(
    caller: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:
        nodes = OpenedNodes(tmp_path, Structures, lambda _: CONFIG, size=2)
        stack.callback(nodes.close)
        client = stack.enter_context(geraft.Client(list(nodes.members.values())))
        cluster = client if caller == "client" else nodes["n1"].node
        for _ in range(2):
            monkeypatch.setattr(time_limits, "call_report_seconds", 600.0)
            cluster.read_index()
            nodes.stop("n2")
            wait_until("n1 has no leader", lambda: "1 of 2 voters answers" in nodes.status().explanation)
            logs.recent.clear()
            monkeypatch.setattr(time_limits, "call_report_seconds", 0.0)

            def wait_briefly() -> list[str]:
                with suppress(GeraftError):
                    cluster.read_index(0.2)
                return warnings()

            (warning,) = wait_until("the reason is logged", wait_briefly)
            assert nodes.members["n2"] in warning
            nodes.start("n2")


def test_call_that_does_not_wait_logs_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_limits, "call_report_seconds", 0.0)
    with geraft.Client(free_addresses(1)) as client, pytest.raises(Unreachable):
        client.apply(b"", wait_for_leader=False)
    assert warnings() == []


def test_waits_on_a_healthy_cluster_log_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (address,) = free_addresses(1)
    with (
        geraft.open(tmp_path, Structures, id="n1", members={"n1": address}) as store,
        geraft.Client(address) as client,
        store.lock("report"),
    ):
        monkeypatch.setattr(time_limits, "call_report_seconds", 0.0)
        for other in (Structures.over(store.node), Structures.over(client)):
            assert not other.lock("report").acquire(timeout=0.1)
            with pytest.raises(queue.Empty):
                other.queue("jobs").get(timeout=0.1)
    assert warnings() == []
