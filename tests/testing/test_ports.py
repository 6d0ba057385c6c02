"""Addresses for nodes that start a moment later: no other process may get them meanwhile."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from geraft.testing import ports
from geraft.testing.cluster import Cluster
from geraft.testing.ports import PORTS_OF_A_PROCESS, free_addresses


def ports_in_a_child(count: int) -> set[str]:
    """Return the ports that a forked child gets."""
    reads, writes = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(writes, " ".join(free_addresses(count)).encode())
        os._exit(0)
    os.close(writes)
    with os.fdopen(reads) as pipe:
        given = pipe.read().split()
    os.waitpid(child, 0)
    assert len(set(given)) == count
    return set(given)


def test_ports_are_free_and_not_repeated_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(ports, "_is_free", lambda port: True)  # closed connections of earlier tests hold some ports
        given = [*free_addresses(1), *free_addresses(PORTS_OF_A_PROCESS - 2)]
    assert len(set(given)) == len(given)
    (taken,) = free_addresses(1)
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", int(taken.rpartition(":")[2])))
        assert taken not in [free_addresses(1)[0] for _ in range(PORTS_OF_A_PROCESS)]


@pytest.mark.extended
def test_another_process_gets_ports_of_another_range() -> None:
    def range_of(address: str) -> int:
        return int(address.rpartition(":")[2]) // PORTS_OF_A_PROCESS

    (ours,) = free_addresses(1)
    theirs = [ports_in_a_child(1) for _ in range(200)]  # so many, since each takes a random range
    assert range_of(ours) not in {range_of(address) for given in theirs for address in given}


def test_request_for_too_many_ports_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "_is_free", lambda port: False)
    with pytest.raises(OSError, match="only 0 are free"):
        free_addresses(1)


@pytest.mark.extended
def test_cluster_takes_other_addresses_if_another_socket_took_one(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    taken = cluster.address("n1")
    with socket.create_server(("127.0.0.1", int(taken.rpartition(":")[2]))), cluster:
        assert cluster.address("n1") != taken
