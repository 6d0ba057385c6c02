"""A node passes the last known addresses of its members on to later processes."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import pytest
from listed_nodes import SECRET, Machines
from name_server import OUTAGES, NameServer, State, name_server

from geraft.node.own_id import own_id
from geraft.testing.cluster import wait_until
from geraft.transport.protocol import resolver
from geraft.transport.protocol.resolver import HostName, NameNotResolved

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


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.real_limits("connection_fresh_lookup_seconds")
def test_new_process_finds_its_id_without_the_name_server(
    names: NameServer, outage: State, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machines = Machines(tmp_path, SECRET)
    machines.listed = {id: names.add(address) for id, address in machines.listed.items()}
    file = tmp_path / "n2" / "log.db.addresses"
    try:
        machines.start("n1", "n2", "n3")
        machines.write("n2")
        wait_until("the addresses are saved", lambda: file.exists() and len(json.loads(file.read_text())) == 3)
    finally:
        machines.stop(*machines.nodes)
    look_up = socket.getaddrinfo

    def without_names(host: str, *others: Any, **options: Any) -> Any:
        assert not host.endswith(".localhost"), "this lookup would block as long as the system's resolver waits"
        return look_up(host, *others, **options)

    names.state = outage
    monkeypatch.setattr(resolver, "_table", WeakValueDictionary())
    monkeypatch.setattr(socket, "getaddrinfo", without_names)
    assert own_id(tmp_path / "n2", machines.listed) == "n2"


def test_rule_21_name_that_does_not_exist_is_removed_from_the_file(
    names: NameServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A copy of n1 runs in a network that has only its own name, and the name server then fails."""
    machines = Machines(tmp_path, SECRET)
    machines.listed = {id: names.add(address) for id, address in machines.listed.items()}
    file = tmp_path / "n1" / "log.db.addresses"
    try:
        machines.start("n1", "n2", "n3")
        machines.write("n1")
        wait_until("the addresses are saved", lambda: file.exists() and len(json.loads(file.read_text())) == 3)
        machines.stop("n1")
        monkeypatch.setattr(resolver, "_table", WeakValueDictionary())
        for id in ("n2", "n3"):
            names.move(machines.listed[id])
        machines.start("n1")
        wait_until("the names are removed", lambda: list(json.loads(file.read_text())) == [machines.listed["n1"]])
        names.state = "refuses"
        with pytest.raises(NameNotResolved):
            resolver.resolve(machines.listed["n2"])
    finally:
        machines.stop(*machines.nodes)


SAVED = [("127.0.0.1", 7)]


def saved_name(names: NameServer) -> tuple[str, HostName]:
    """Return a name that does not exist, and for which an earlier process has saved an address."""
    address = names.add("127.0.0.1:7")
    names.move(address)
    name = resolver.host_name(address)
    name.adopt(SAVED)
    return address, name


def test_rule_21_saved_address_is_not_used_before_or_after_the_answer_that_a_name_does_not_exist(
    names: NameServer,
) -> None:
    _, name = saved_name(names)
    assert name.places == []
    for state in ("works", "refuses"):
        names.state = state
        with pytest.raises(NameNotResolved):
            name.resolve(20)
        name.adopt(SAVED)  # as each further client of the directory does


def test_rule_21_saved_address_is_not_used_while_the_answer_is_merely_slow(
    names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "SILENT_SECONDS", 600.0)
    _, name = saved_name(names)
    names.state = "silent"
    with pytest.raises(NameNotResolved, match="no answer in time"):
        name.resolve(0.5)


@pytest.mark.parametrize("outage", OUTAGES)
def test_rule_21_saved_address_ends_with_the_outage_if_the_name_does_not_exist(
    names: NameServer, outage: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "SILENT_SECONDS", 0.05)
    address, name = saved_name(names)
    names.state = outage
    assert name.resolve(20) == SAVED
    names.state = "works"
    wait_until("the answer arrives", lambda: name.refresh() or not name.places)
    with pytest.raises(NameNotResolved):
        resolver.resolve(address)
