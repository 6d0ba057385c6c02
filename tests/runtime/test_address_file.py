"""A node passes the last known addresses of its members on to later processes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from weakref import WeakValueDictionary

import pytest
from listed_nodes import SECRET, Machines
from name_server import OUTAGES, NameServer, State, name_server

from geraft.testing.cluster import wait_until
from geraft.transport.protocol import resolver

pytestmark = pytest.mark.slow


@pytest.fixture
def names() -> Iterator[NameServer]:
    with name_server() as server:
        yield server


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.real_limits(connection_fresh_lookup_seconds=0.01)
def test_new_process_gets_the_addresses_from_the_directory(
    names: NameServer, outage: State, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machines = Machines(tmp_path, SECRET)
    machines.listed = {id: names.add(address) for id, address in machines.listed.items()}
    file = tmp_path / "n1" / "log.db.addresses"
    try:
        machines.start("n1", "n2", "n3")
        machines.write("n1")
        wait_until("the addresses are saved", lambda: file.exists() and len(json.loads(file.read_text())) == 3)
        machines.stop("n1", "n2", "n3")
        (tmp_path / "n2" / "log.db.addresses").write_text('{"damaged": [[]]}')
        names.state = outage
        monkeypatch.setattr(resolver, "_table", WeakValueDictionary())
        machines.start("n1", "n2")
        machines.write("n2")
    finally:
        machines.stop(*machines.nodes)
