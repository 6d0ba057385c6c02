"""Which node a URL of SQLAlchemy opens, and when it may found a cluster or run the node."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

import geraft
import geraft.db
import geraft.sites
from geraft.db import url_nodes
from geraft.errors import ConfigError
from geraft.node.url_marker import URL_MARKER
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

MakeEngine = Callable[[Any], sa.engine.Engine]


class Shop(Structures):
    pass


@pytest.fixture(autouse=True)
def no_sites(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the Flask sites of earlier tests, which the garbage collector may not have freed yet."""
    monkeypatch.setattr("geraft.db.url_nodes.NODE_FINDERS", [])


@pytest.fixture
def make_engine(monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeEngine]:
    monkeypatch.setattr("geraft.sites.LONE_ADDRESS", free_addresses(1)[0])
    monkeypatch.setattr(url_nodes, "ATTACH_SECONDS", 0.0)
    engines: list[Any] = []

    def make(rest: Any) -> sa.engine.Engine:
        engines.append(sa.create_engine(f"geraft://{rest}"))
        return engines[-1]

    yield make
    for engine in engines:
        engine.dispose()
        engine.dialect.stop_node()


def count(engine: sa.engine.Engine) -> int:
    """Add a row, and return the number of rows."""
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE IF NOT EXISTS visit (id INTEGER PRIMARY KEY)")
        return connection.exec_driver_sql("INSERT INTO visit DEFAULT VALUES").lastrowid


def test_url_founds_an_empty_directory_at_first_use_and_runs_it_again(tmp_path: Path, make_engine: MakeEngine) -> None:
    directory = tmp_path / "a b" / "n1"
    directory.mkdir(parents=True)
    engine: Any = make_engine(f"{tmp_path}/a%20b/n1")
    assert list(directory.iterdir()) == []
    assert count(engine) == 1
    assert count(make_engine(f"/{directory}/")) == 2
    assert count(make_engine(f"{directory}?database=other")) == 1
    engine.dialect.stop_node()
    with pytest.raises(sa.exc.OperationalError) as caught:
        count(engine)
    assert caught.value.connection_invalidated
    assert count(engine) == 3


def test_mistyped_path_creates_nothing(tmp_path: Path, make_engine: MakeEngine) -> None:
    (tmp_path / "n1").mkdir()
    for rest, message in {
        f"{tmp_path}/n2": "there is no directory",
        f"{tmp_path}/n2?app=geraft.structures:Structures": "there is no directory",
        tmp_path: "holds other files",
        f"{tmp_path}/n1?app=os:path": "must name Structures or a subclass",
        f"{tmp_path}/n1?app=os:missing": "was not found",
        "": "Flask site",
    }.items():
        with pytest.raises(ConfigError, match=message):
            make_engine(rest).connect()
    assert list(tmp_path.rglob("*")) == [tmp_path / "n1"]


@pytest.mark.parametrize("variable", ["GERAFT_MEMBERS", "GERAFT_JOIN"])
def test_empty_directory_of_a_cluster_needs_the_class(
    tmp_path: Path, make_engine: MakeEngine, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, f"n1={free_addresses(1)[0]}")
    with pytest.raises(ConfigError, match="app="):
        make_engine(tmp_path).connect()
    assert list(tmp_path.iterdir()) == []


def test_url_without_the_class_attaches_and_never_runs_the_node(
    tmp_path: Path, make_engine: MakeEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    (address,) = free_addresses(1)
    monkeypatch.setenv("GERAFT_MEMBERS", f"n1={address}")
    engine: Any = make_engine(tmp_path)
    with geraft.open(tmp_path, Shop, members={"n1": address}) as shop:
        shop.dict("a")["b"] = 1
        assert count(engine) == 1
        assert len(list((tmp_path / "log.db.processes").iterdir())) == 1  # the engine is no candidate for a takeover
    engine.dispose()
    engine.dialect.stop_node()
    with pytest.raises(sa.exc.OperationalError, match="no process runs the node") as caught:
        count(engine)
    assert isinstance(caught.value.orig, geraft.db.Unavailable)
    assert count(make_engine(f"{tmp_path}?app={__name__}:Shop")) == 2
    with geraft.open(tmp_path, Shop, role="attach") as shop:
        assert shop.dict("a")["b"] == 1


def test_member_without_its_list_founds_no_other_cluster(tmp_path: Path, make_engine: MakeEngine) -> None:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    with geraft.open(tmp_path / "n2", Structures, id="n2", members=members):
        with geraft.open(tmp_path / "n1", Structures, id="n1", members=members):
            assert count(make_engine(tmp_path / "n2")) == 1
        assert count(make_engine(f"{tmp_path}/n1?app=geraft.structures:Structures")) == 2
        assert count(make_engine(tmp_path / "n2")) == 3


def test_member_of_a_cluster_does_not_attach_to_the_lone_node_of_a_url(
    tmp_path: Path, make_engine: MakeEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.node.url_marker.OWNER_SECONDS", 0.1)
    (directory := tmp_path / "n1").mkdir()
    count(make_engine(directory))
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    for _ in range(2):  # the first attempt must leave the marker
        with pytest.raises(ConfigError, match="Stop that program"):
            geraft.open(directory, Structures, members=members)


def test_node_that_a_url_has_founded_joins_no_other_cluster(tmp_path: Path, make_engine: MakeEngine) -> None:
    own, (silent, second) = geraft.sites.LONE_ADDRESS, free_addresses(2)
    (directory := tmp_path / "n1").mkdir()
    engine: Any = make_engine(f"{directory}?id=n1")
    for is_running in (True, False):
        count(engine)
        if not is_running:
            engine.dispose()
            engine.dialect.stop_node()
        with pytest.raises(ConfigError, match="can't join another one"):
            geraft.open(directory, Structures, join=[silent], listen=own)
    count(engine)
    with geraft.open(tmp_path / "n2", Structures, id="n2", join=[own], listen=second) as joined:
        joined.node.read_index()
        geraft.open(directory, Structures, join=[second], listen=own).node.stop()  # this is its own cluster
    assert URL_MARKER not in os.listdir(directory)


@pytest.mark.parametrize(("kind", "members"), [(Shop, ()), (Structures, ("n1", "n2"))])
def test_url_no_longer_runs_its_node_after_a_change_of_class_or_members(
    tmp_path: Path, make_engine: MakeEngine, kind: Any, members: tuple[str, ...]
) -> None:
    engine: Any = make_engine(f"{tmp_path}?id=n1")
    assert count(engine) == 1
    engine.dispose()
    engine.dialect.stop_node()
    listed = dict(zip(members, [geraft.sites.LONE_ADDRESS, *free_addresses(1)], strict=False))
    geraft.open(tmp_path, kind, members=listed or None).node.stop()
    with pytest.raises(sa.exc.OperationalError, match="no process runs the node"):
        count(engine)


FORKING = """
import os, sys, sqlalchemy as sa
engine = sa.create_engine(sys.argv[1])
def run(sql):
    with engine.begin() as connection:
        return connection.exec_driver_sql(sql).lastrowid
run("CREATE TABLE visit (id INTEGER PRIMARY KEY)")
if os.fork() == 0:
    run("INSERT INTO visit DEFAULT VALUES")  # on the pooled connection of the parent
    engine.dispose(close=False)
    run("INSERT INTO visit DEFAULT VALUES")
    os._exit(0)
os.wait()
print(run("INSERT INTO visit DEFAULT VALUES"))
"""


@pytest.mark.interpreter
def test_engine_works_in_a_forked_child(tmp_path: Path) -> None:
    url = f"geraft://{tmp_path}?app=geraft.structures:Structures&members=n1={free_addresses(1)[0]}"
    done = subprocess.run([sys.executable, "-c", FORKING, url], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, "3\n"), done.stderr
    assert URL_MARKER not in os.listdir(tmp_path)
