"""A node for each test module, and a new database on it for each test."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import geraft
import geraft.db
from geraft.db import Connection
from geraft.structures import Structures


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with geraft.open(
        tmp_path_factory.mktemp("db") / "n1", Structures, id="n1", members={"n1": "127.0.0.1:0"}
    ) as opened:
        yield opened


@pytest.fixture
def endless_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """No write lease, and no place in a queue, expires on the nodes of this process. Only a release passes it on."""
    for module in ("app", "leases.local_writers", "leases.write_queue"):
        monkeypatch.setattr(f"geraft.pages.{module}.LEASE_SECONDS", 3600.0)


@pytest.fixture
def asking_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each linearizable query of this process asks its node, as it does in a cluster with several voters."""
    monkeypatch.setattr("geraft.node.sole_voter_reader.SoleVoterReader.read", lambda _: None)


@pytest.fixture
def name() -> str:
    return f"Test-{os.urandom(4).hex()}"


@pytest.fixture
def connect(store: Any, name: str, endless_leases: None) -> Iterator[Callable[..., Connection]]:
    """Returns connections in autocommit mode to a new database, whose table t has the row (1, 0)."""
    made: list[Connection] = []

    def connect(**options: Any) -> Connection:
        made.append(geraft.db.connect(store, name, **{"isolation_level": None, "check_same_thread": False, **options}))
        return made[-1]

    connect().executescript("CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, 0)")
    yield connect
    for connection in made:
        connection.close()
