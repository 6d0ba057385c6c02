"""A node without an id finds it in its directory, or by its address."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import geraft
from geraft.cli import main
from geraft.errors import ConfigError
from geraft.kv import KeyValueApp
from geraft.node.own_id import own_id

ELSEWHERE = {"n1": "203.0.113.1:7001", "n2": "203.0.113.2:7001"}
"""Addresses that are reserved for documentation. Nothing is sent to them."""
HERE = {"n3": "127.0.0.1:7003", "n4": "127.0.0.1:7004"}


def test_only_member_with_an_address_of_this_machine_is_chosen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def without_dns(host: str, *others: Any, **options: Any) -> Any:
        if host == "late.test":
            raise socket.gaierror
        return resolve(host, *others, **options)

    monkeypatch.setattr(socket, "getaddrinfo", without_dns)
    assert own_id(tmp_path / "node", {**ELSEWHERE, "n3": "localhost:7001", "n4": "late.test:7001"}) == "n3"
    assert list(tmp_path.iterdir()) == []


def test_own_address_decides_between_members_on_one_machine() -> None:
    assert own_id(None, HERE, "127.0.0.1:7004") == "n4"
    assert own_id(None, ELSEWHERE, "203.0.113.2:7001") == "n2"


@pytest.mark.parametrize(
    ("members", "message"),
    [
        (HERE, "the members n3, n4 have addresses of this machine: set id"),
        (ELSEWHERE, "no member has an address of this machine .* set id"),
        (None, "no list of members .* set id"),
    ],
)
def test_open_writes_nothing_if_the_id_is_unclear(tmp_path: Path, members: dict[str, str] | None, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        geraft.open(tmp_path / "node", KeyValueApp, members=members)
    assert list(tmp_path.iterdir()) == []


def test_serve_names_its_option_if_the_id_is_unclear(tmp_path: Path) -> None:
    members = ",".join(f"{id}={address}" for id, address in HERE.items())
    done = CliRunner().invoke(main, ["serve", "--data-dir", str(tmp_path), "--bootstrap", members])
    assert done.exit_code == 2 and "set --id to one of them" in done.output


def test_id_in_the_directory_takes_precedence(tmp_path: Path) -> None:
    moved = {**ELSEWHERE, "n3": "127.0.0.1:7003"}
    with geraft.open(tmp_path, KeyValueApp, members={"n1": "127.0.0.1:0"}) as running:
        assert running.id == own_id(tmp_path, moved) == "n1"
    assert own_id(tmp_path, moved) == "n1"
    with geraft.open(tmp_path, KeyValueApp) as restarted:
        assert restarted.id == "n1"


def test_copy_of_a_directory_gets_the_id_of_its_address_machine_or_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    geraft.open(tmp_path / "n4", KeyValueApp, id="n1", members={"n1": "127.0.0.1:0"}).stop()
    assert own_id(tmp_path / "n4", ELSEWHERE, ELSEWHERE["n2"]) == "n2"
    assert own_id(tmp_path / "n4", {"n1": "127.0.0.1:7001", **HERE}) == "n4"
    assert own_id(tmp_path / "n4", {"n1": "127.0.0.1:7001", "n4": ELSEWHERE["n2"]}) == "n1"
    assert own_id(tmp_path / "n4", ELSEWHERE) == "n1"
    monkeypatch.setattr("geraft.node.own_id.is_of_this_machine", lambda host: host == "203.0.113.2")
    assert own_id(tmp_path / "n4", ELSEWHERE) == "n2"
