"""A site finds its node's id and address by itself, and its commands work on its own cluster."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.admin.command import Failed
from geraft.cli import main, run_for_site
from geraft.errors import AddressInUse, ConfigError, NodeStopped
from geraft.feeds.items import FeedRequest
from geraft.names import split_address
from geraft.security.secret import new_secret
from geraft.sites import Site, SiteSettings, members_in
from geraft.sql import Database
from geraft.structures import Structures
from geraft.testing.ports import free_addresses

ELSEWHERE = {"n2": "198.51.100.2:7001", "n3": "198.51.100.3:7001"}
"""Members on other machines. No test connects to them."""


class Shop(Structures):
    """The class of a site."""


Run = Callable[..., str]


@pytest.fixture(autouse=True)
def lone_address(monkeypatch: pytest.MonkeyPatch) -> str:
    """A free address in place of the fixed one, which another program of this machine may use."""
    (address,) = free_addresses(1)
    monkeypatch.setattr("geraft.sites.LONE_ADDRESS", address)
    return address


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs a command of a site, and returns its output."""

    def run_command(site: Site, *arguments: object) -> str:
        capsys.readouterr()
        run_for_site(site, [str(each) for each in arguments], standalone_mode=False)
        return capsys.readouterr().out

    return run_command


@contextmanager
def occupied(address: str) -> Iterator[None]:
    with socket.create_server(split_address(address)):
        yield


def test_address_decides_before_the_name_of_an_empty_directory(tmp_path: Path) -> None:
    site = Site(str(tmp_path / "n2"), Shop, members={"n1": "127.0.0.1:7001", **ELSEWHERE})
    assert site.node_id() == "n1"
    assert replace(site, advertise=ELSEWHERE["n3"]).node_id() == "n3"
    assert replace(site, members={"n1": "127.0.0.1:7001", "n2": "127.0.0.1:7002"}).node_id() == "n2"
    with pytest.raises(ConfigError, match=r"no member has an address of this machine .* set GERAFT_ID"):
        replace(site, directory=str(tmp_path / "data"), members=ELSEWHERE).node_id()


def test_with_a_secret_no_node_is_named_after_a_member_on_another_machine(tmp_path: Path) -> None:
    site = Site(str(tmp_path / "n2"), Shop, members=ELSEWHERE, listen="0.0.0.0:7001")
    assert site.node_id() == "n2"
    site = replace(site, secret=new_secret())
    with pytest.raises(ConfigError, match="no member has an address of this machine"):
        site.node_id()
    assert replace(site, members={"n1": "127.0.0.1:7001", "n2": "127.0.0.1:7002"}).node_id() == "n2"


def test_site_that_ran_alone_keeps_its_id_in_a_list(tmp_path: Path) -> None:
    site = Site(str(tmp_path / "geraft"), Shop)
    with site.open():
        pass
    assert replace(site, members={"geraft": "198.51.100.1:7001", "n1": "127.0.0.1:7001"}).node_id() == "geraft"
    with pytest.raises(ConfigError) as raised:
        replace(site, members={"n1": "127.0.0.1:7001", **ELSEWHERE}).open()
    assert 'write "geraft=127.0.0.1:7001,n2=198.51.100.2:7001,n3=198.51.100.3:7001" on every machine' in str(
        raised.value
    )


@pytest.mark.slow
@pytest.mark.parametrize("second", ["new", "of the same address", "copied"])
def test_two_lone_sites_work_side_by_side(tmp_path: Path, lone_address: str, run: Run, second: str) -> None:
    sites = {name: Site(str(tmp_path / name / "n1"), Shop) for name in ("shop", "blog")}
    if second != "new":
        with sites["blog"].open() as earlier:
            earlier.counter("visits").add()
    if second == "copied":
        shutil.copytree(tmp_path / "blog", tmp_path / "shop")
    for turn, order in enumerate((("shop", "blog"), ("blog", "shop")), 1):
        with sites[order[0]].open() as first, sites[order[1]].open() as last, sites[order[1]].open() as attached:
            first.list("notes").append(order[0])
            attached.list("notes").append(order[1])
            assert {order[0]: first, order[1]: last}["shop"].node.address == lone_address
            for name, site in sites.items():
                assert run(site, "data", "notes").split() == [name] * turn


@pytest.mark.slow
def test_takeover_moves_to_a_free_port(tmp_path: Path, lone_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(str(tmp_path / "n1"), Shop)
    take_over: Any = geraft.node.opened_node._NodeAccess.take_over

    def lose_the_port(*arguments: Any) -> Any:
        with occupied(lone_address):
            return take_over(*arguments)

    monkeypatch.setattr("geraft.node.opened_node._NodeAccess.take_over", lose_the_port)
    with site.open() as owner, site.open() as attached:
        owner.counter("visits").add()
        owner.node.stop()
        assert attached.with_options(timeout_seconds=30).counter("visits").value == 1
        assert attached.node.address != lone_address


@pytest.mark.slow
def test_site_gets_a_list_while_another_has_its_former_address(tmp_path: Path) -> None:
    shop, blog = (Site(str(tmp_path / name / "n1"), Shop) for name in ("shop", "blog"))
    with blog.open() as store:
        store.counter("visits").add()
    with shop.open(), replace(blog, members={"n1": free_addresses(1)[0]}).open() as store:
        assert store.counter("visits").add() == 2


def test_client_that_is_made_during_a_takeover_waits_for_the_address(tmp_path: Path) -> None:
    site = Site(str(tmp_path / "n1"), Shop)
    with site.open() as store:
        lock_path, make_client = store.node.lock_path, store.node.make_client
    Path(lock_path).write_text("")  # as the next owner leaves it until its node listens
    with make_client() as client, site.open():
        assert Shop.over(client).counter("visits").add() == 1


def test_member_of_a_larger_cluster_does_not_move(tmp_path: Path, lone_address: str, run: Run) -> None:
    site = Site(str(tmp_path / "n1"), Shop)
    with site.open() as store:
        store.node.wait_for_leader()
    voters = f"n1={lone_address},n2={free_addresses(1)[0]}"
    run(site, "recover", "--voters", voters, "--yes-i-accept-that-acknowledged-writes-may-be-lost")
    with occupied(lone_address), pytest.raises(AddressInUse):
        geraft.open(site.directory, Shop, any_port=True)


@pytest.mark.slow
def test_commands_of_a_stopped_site_do_not_reach_another(tmp_path: Path, lone_address: str, run: Run) -> None:
    shop, blog, new = (Site(str(tmp_path / name / "n1"), Shop) for name in ("shop", "blog", "new"))
    with blog.open() as store:
        store.counter("visits").add()
    with shop.open() as store:
        store.counter("visits").add()
        for site in (blog, new):
            with pytest.raises(NodeStopped, match="no node runs in"):
                run(site, "status")
        assert "visits" in run(blog, "data", "--seeds", lone_address)


@pytest.mark.slow
def test_site_is_operated_by_its_commands(tmp_path: Path, run: Run) -> None:
    members = {"n1": free_addresses(1)[0]}
    site, backup = Site(str(tmp_path / "data"), Shop, members=members, secret=new_secret()), tmp_path / "monday"
    assert site.secret is not None and site.secret not in repr(site)
    with site.open() as store:
        store.list("notes").extend(["Grüße\x1b[2J\n", 5])
        index = store.node.read_index()
        store.cache("pages").set_many({f"/{number}": b"<p>" for number in range(1500)})
        store.queue("mails").put("ann")
        with store.lock("report"):
            assert run(site, "data") == "mails\tqueue\t1\nnotes\tlist\t2\npages\tcache\t1500\nreport\tlock\n"
            assert run(site, "data", "report").startswith("held by\t")
        assert run(site, "data", "pages", "--limit", 0) == "".join(f"/{n}\tb'<p>'\n" for n in range(1500))
        assert run(site, "data", "mails", "--limit", 2) == "ready\t1\ndelayed\t0\n"
        assert f"n1  {members['n1']}  leader" in run(site, "change-membership", "--voters", "n1")
        run(site, "backup", backup)
    assert run(site, "replay", "--to", index, "--data") == "notes\tlist\t2\n"
    assert "n1" in run(site, "log", "dump")
    shutil.rmtree(site.directory)
    assert run(site, "restore", backup).endswith("start the site, whose members are n1\n")
    assert "Start the site" in run(site, "recover", "--yes-i-accept-that-acknowledged-writes-may-be-lost")
    with site.open():
        assert run(site, "data", "notes") == "Grüße\\x1b[2J\\n\n5\n"


@pytest.mark.parametrize("app", [Shop, Database])
def test_kv_command_is_refused_before_it_reaches_the_log_of_another_app(tmp_path: Path, app: Any) -> None:
    with Site(str(tmp_path / "n1"), app).open() as opened:
        node = opened.node
        index = node.read_index()
        with pytest.raises(Failed, match="not a key-value store"):
            main(["kv", "put", "color", "green", "--seeds", node.address], standalone_mode=False)
        page = node.ask_feed(FeedRequest(after=index))
        assert list(page.items) == []


def test_settings_as_text_equal_those_as_values() -> None:
    values = {
        "DIRECTORY": Path("/srv/n1"),
        "ID": 1,
        "MEMBERS": {"1": "127.0.0.1:7001"},
        "INSECURE": False,
        "EXACTLY_ONCE": True,
        "CONFIG": {"trailing_entries": 9},
        "OPEN_TIMEOUT_SECONDS": 7,
    }
    texts = ["'/srv/n1'", "1", '"1=127.0.0.1:7001"\r', "0", "Yes", "trailing_entries=9", " 7"]
    settings = SiteSettings.read(dict(zip(values, texts, strict=True)))
    assert settings == SiteSettings.read(values)
    members, config = members_in(texts[2]), geraft.Config(trailing_entries=9)
    assert settings.of_node(dict) == Site("/srv/n1", dict, "1", members, config=config, timeout_seconds=7)


@pytest.mark.parametrize("empty", [None, "", (), {}, False])
def test_empty_settings_are_not_set(empty: object) -> None:
    names = ("ID", "MEMBERS", "JOIN", "LISTEN", "SECRET", "TLS_DIR", "CONFIG", "ROLE", "CONSISTENCY")
    assert SiteSettings.read(dict.fromkeys(names, empty)) == SiteSettings()
