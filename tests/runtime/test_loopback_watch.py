"""A node reports that its own name resolves to loopback while other members are elsewhere."""

from __future__ import annotations

import socket
from typing import Any

import pytest
from runtime_parts import Journal, wait_until

from geraft import MemoryStorage, RaftNode
from geraft.runtime.startup import loopback_watch
from geraft.runtime.startup.loopback_watch import wait_for_loopback_error
from geraft.testing.cluster import free_addresses

IPS = {"web1": ["127.0.1.1"], "web2": ["192.0.2.2"], "here": ["192.0.2.1"], "both": ["127.0.1.1", "192.0.2.1"]}


@pytest.fixture(autouse=True)
def names(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the watch sees these addresses, and it opens no connections."""
    known = {**IPS, "localhost": ["127.0.0.1"], "127.0.0.1": ["127.0.0.1"]}
    monkeypatch.setattr(loopback_watch, "_ips_of", lambda address: known.get(address.partition(":")[0], []))
    monkeypatch.setattr(loopback_watch, "is_of_this_machine", lambda ip: ip == "192.0.2.1")
    monkeypatch.setattr(loopback_watch, "CHECK_SECONDS", 0.001)


@pytest.mark.parametrize("host", ["0.0.0.0", "127.0.0.1", "localhost", "here", "both"])
def test_chosen_loopback_and_reachable_addresses_are_no_error(host: str) -> None:
    assert wait_for_loopback_error(f"{host}:7001", lambda: ["web2:7001"]) == ""


def test_error_comes_with_the_first_member_on_another_machine() -> None:
    rounds = iter([[], ["web1:7002", "here:7003", "127.0.0.1:7004", "unknown:7001"], ["web2:7001"]])
    error = wait_for_loopback_error("web1:7001", rounds.__next__)
    assert "loopback address 127.0.1.1, to which its name web1 resolves here, so the member at web2:7001" in error


def test_node_names_the_cause_in_its_log_and_status(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    resolve = socket.getaddrinfo

    def on_loopback(host: str, *arguments: Any, **options: Any) -> Any:
        return resolve("127.0.0.1" if host in IPS else host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", on_loopback)
    first, second = (address.rpartition(":")[2] for address in free_addresses(2))
    members = {"n1": f"web1:{first}", "n2": f"web2:{second}"}
    with RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap=members) as node:
        wait_until(lambda: "n1: this node listens only on the loopback address" in caplog.text)
        assert "/etc/hosts" in node.status().explanation
