"""The switch interval of the interpreter is short while the process runs a node, unless the program sets its own."""

from __future__ import annotations

import socket
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from runtime_parts import Journal

import geraft
from geraft import MemoryStorage, RaftHost, RaftNode
from geraft.errors import AddressInUse
from geraft.kv import KeyValueApp
from geraft.runtime import node_runtime
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.thread_switches import SwitchInterval


@pytest.fixture(autouse=True)
def process_without_nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Hide the nodes that other tests of this process still run."""
    monkeypatch.setattr(node_runtime, "switch_interval", SwitchInterval())
    before = sys.getswitchinterval()
    sys.setswitchinterval(0.005)
    yield
    sys.setswitchinterval(before)


def interval_ms() -> float:
    return round(sys.getswitchinterval() * 1000, 2)


def start_node(address: str = "") -> RaftNode:
    return RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address or free_addresses(1)[0]}).start()


def test_interval_is_short_until_the_last_node_stops() -> None:
    (address,) = free_addresses(1)
    with RaftHost(address) as host:
        assert interval_ms() == 5
        with start_node() as first:
            assert interval_ms() == 0.5
            second = host.node("group", Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address}).start()
        first.stop()
        assert interval_ms() == 0.5
        second.stop()
        assert interval_ms() == 5


@pytest.mark.parametrize("own_ms", [0.5, 20])
def test_interval_that_the_program_has_set_is_kept(own_ms: float) -> None:
    sys.setswitchinterval(own_ms / 1000)
    with start_node():
        assert interval_ms() == own_ms
    assert interval_ms() == own_ms


@pytest.mark.parametrize("own_ms", [2, 5])
def test_interval_that_the_program_sets_beside_a_node_is_kept(own_ms: float) -> None:
    with start_node():
        sys.setswitchinterval(own_ms / 1000)
        start_node().stop()
        assert interval_ms() == own_ms
    assert interval_ms() == own_ms


def test_failed_start_restores_the_interval() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(AddressInUse):
        start_node(f"127.0.0.1:{taken.getsockname()[1]}")
    assert interval_ms() == 5


@pytest.mark.slow
def test_forked_child_has_the_default_and_so_has_an_attached_process_until_its_takeover(tmp_path: Path) -> None:
    program = """
        import os, sys
        import geraft
        from geraft.kv import KeyValueApp

        with geraft.open(sys.argv[1], KeyValueApp(), id="n1", members={"n1": sys.argv[2]}):
            if not os.fork():
                print(round(sys.getswitchinterval() * 1000, 2), flush=True)
                os._exit(0)
            os.wait()
            sys.stdin.read()
    """
    (address,) = free_addresses(1)
    command = [sys.executable, "-c", textwrap.dedent(program), str(tmp_path), address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as owner:
        assert owner.stdin is not None and owner.stdout is not None
        assert owner.stdout.readline() == "5.0\n"
        with geraft.open(tmp_path, KeyValueApp(), id="n1", members={"n1": address}):
            assert interval_ms() == 5
            owner.stdin.close()
            wait_until("the interval is short", lambda: interval_ms() == 0.5, 30)
    assert interval_ms() == 5


def test_signal_handler_can_wait_for_a_thread_that_changes_the_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    owner, read = SwitchInterval(), sys.getswitchinterval

    def read_and_run_handler() -> float:
        monkeypatch.setattr(sys, "getswitchinterval", read)
        seconds = read()
        pool.submit(owner.add_scan, "other").result(30)
        return seconds

    with ThreadPoolExecutor(1) as pool:
        monkeypatch.setattr(sys, "getswitchinterval", read_and_run_handler)
        owner.add_user("main")
    assert interval_ms() == 0.01
    owner.discard_scan("other")
    assert interval_ms() == 0.5
    owner.discard_user("main")
    assert interval_ms() == 5
