"""A site whose node runs a SimpleRaftApp, a RaftApp or a DiskRaftApp."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from io import BytesIO
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")

from flask import Flask, request
from geraft_flask import Geraft, current_geraft, operator_pages, pages
from site_machines import FACTORIES, load_machines

import geraft
from geraft.client.cluster_methods import Session
from geraft.errors import ConfigError, NoLeader, ReadFailed, Refused
from geraft.testing.ports import free_addresses

Shop = Callable[..., tuple[Flask, Geraft[Any]]]


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    return load_machines(tmp_path, monkeypatch)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    extensions = []

    def make(machine: Any, **settings: Any) -> tuple[Flask, Geraft[Any]]:
        app = Flask(__name__)
        app.config.update(GERAFT_DIRECTORY=str(tmp_path / "n1"), GERAFT_LISTEN=free_addresses(1)[0], SECRET_KEY="key")
        app.config.update(GERAFT_TIMEOUT_SECONDS=60, **settings)
        extension = Geraft(app, machine)
        extensions.append(extension)
        app.register_blueprint(pages)
        app.register_blueprint(operator_pages)
        app.post("/", endpoint="write")(lambda: extension.object.apply(request.data))
        app.get("/", endpoint="read")(lambda: current_geraft.read(b"tea"))
        return app, extension

    yield make
    for extension in extensions:
        extension.stop()


def check_views(app: Flask) -> None:
    browser = app.test_client()
    assert browser.post("/", data="tea 5").text == "5"
    refused = browser.post("/", data="tea many")
    assert refused.status_code == 409 and refused.json["detail"].endswith(" and a number")
    assert browser.get("/").text == "5"
    assert browser.get("/geraft/ready").status_code == 200
    assert browser.get("/geraft/status").json["role"] == "leader"


@pytest.mark.parametrize("name", [*FACTORIES, "instance"])
def test_views_get_the_opened_node(shop: Shop, machines: ModuleType, name: str) -> None:
    app, extension = shop(getattr(machines, name))
    check_views(app)
    assert type(extension.object) is geraft.OpenedNode


@pytest.mark.parametrize("name", FACTORIES)
def test_each_cluster_in_memory_begins_empty(shop: Shop, machines: ModuleType, name: str, tmp_path: Path) -> None:
    app, extension = shop(getattr(machines, name))
    for _ in range(2):
        with extension.cluster_in_memory() as cluster:
            check_views(app)
            with cluster.rolled_back():
                seven, refused = extension.object.apply_many([b"tea 2", b"tea"])
                assert (seven, type(refused)) == (b"7", Refused)
            assert extension.object.read(b"tea") == b"5"
            with pytest.raises(ReadFailed):
                extension.object.read(b"\xff")
            cluster.unreachable = NoLeader("cut off")
            assert app.test_client().post("/", data="tea 1").status_code == 503
    assert not (tmp_path / "n1").exists()


def test_cluster_in_memory_passes_time_and_undoes_half_a_command(shop: Shop, machines: ModuleType) -> None:
    class Timed(machines.Simple):
        def time_passed(self, time: geraft.LogTime, entry_index: int) -> None:
            self.counts["seconds"] = int(time.elapsed_seconds)

        def process_write(self, request: bytes, entry_index: int) -> bytes:
            self.counts["seconds"] = -1
            raise KeyError(request)

    _, extension = shop(Timed)
    with extension.cluster_in_memory() as cluster:
        cluster.pass_time(60)
        with pytest.raises(KeyError):
            extension.object.apply(b"")
        assert extension.object.read(b"seconds") == b"60"


@pytest.mark.parametrize(("name", "message"), [("on_disk", "new, empty storage"), ("instance", "can't share")])
def test_cluster_in_memory_leaves_the_state_of_a_node_alone(
    shop: Shop, machines: ModuleType, name: str, message: str
) -> None:
    _, extension = shop(getattr(machines, name))
    extension.object.apply(b"tea 5")
    with pytest.raises(ConfigError, match=message), extension.cluster_in_memory():
        pass
    assert extension.object.read(b"tea") == b"5"


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, ...]]:
    """The calls that reach the node or its sessions, without their commands."""
    noted = []

    def watch(kind: type, name: str) -> None:
        method = getattr(kind, name)

        def watched(self: Any, command: bytes, *arguments: Any, **options: Any) -> Any:
            noted.append((kind.__name__, name, *arguments, *options.values()))
            return method(self, command, *arguments, **options)

        monkeypatch.setattr(kind, name, watched)

    for name in ("apply", "commit", "apply_many"):
        watch(geraft.OpenedNode, name)
        watch(Session, name)
    watch(geraft.OpenedNode, "read")
    return noted


@pytest.mark.parametrize(("exactly_once", "writer"), [(False, "OpenedNode"), (True, "Session")])
def test_settings_are_the_defaults_of_calls(
    shop: Shop, machines: ModuleType, calls: list[Any], exactly_once: bool, writer: str
) -> None:
    node = shop(machines.Stock, GERAFT_CONSISTENCY="lease", GERAFT_EXACTLY_ONCE=exactly_once)[1].object
    assert (node.apply(b"tea 1"), node.apply(b"tea 1", 70), node.apply_many([b"tea 1"])) == (b"1", b"2", [b"3"])
    index = node.commit(b"tea 1")
    assert {node.read(b"tea"), node.read(b"tea", "linearizable", 70), node.read(b"tea", min_index=index)} == {b"4"}
    assert calls == [
        (writer, "apply", 60),
        (writer, "apply", 70),
        (writer, "apply_many", 60),
        (writer, "commit", 60),
        ("OpenedNode", "read", "lease", 60),
        ("OpenedNode", "read", "linearizable", 70),
        ("OpenedNode", "read", None, 60, index),
    ]
    if exactly_once:
        with pytest.raises(ConfigError, match="EXACTLY_ONCE"):
            node.apply(b"tea 1", wait_for_leader=False)
    else:
        assert node.apply(b"tea 1", wait_for_leader=False) == b"5"


@pytest.mark.parametrize("exactly_once", [False, True])
def test_visitor_reads_own_writes(shop: Shop, machines: ModuleType, calls: list[Any], exactly_once: bool) -> None:
    app, extension = shop(machines.Stock, GERAFT_CONSISTENCY="own_writes", GERAFT_EXACTLY_ONCE=exactly_once)

    @app.put("/")
    def write_in_session() -> bytes:
        with extension.object.session() as session:
            return session.apply(b"tea 1")

    browser = app.test_client()
    for method in ("POST", "PUT"):
        before = extension.object.read_index(60)
        count = browser.open("/", method=method, data="tea 1").text
        calls.clear()
        assert browser.get("/").text == count
        _, _, consistency, _, min_index = calls[0]
        assert consistency == "stale" and min_index > before


def new_cache() -> Any:
    pytest.importorskip("cachelib", reason="the plugin does not require it")
    from geraft_flask.cache import GeraftCache

    return GeraftCache()


@pytest.mark.parametrize(
    ("setting", "value", "named"),
    [
        ("CACHE_TYPE", "geraft_flask.cache.flask_caching", "CACHE_TYPE"),
        ("SESSION_CACHELIB", None, "SESSION_CACHELIB"),
        ("RATELIMIT_STORAGE_URI", "geraft://", "RATELIMIT_STORAGE_URI"),
        ("SQLALCHEMY_DATABASE_URI", "sqlite+geraft://", "the database of SQLAlchemy"),
    ],
)
def test_setting_that_needs_structures_is_refused_at_the_start(
    shop: Shop, machines: ModuleType, tmp_path: Path, setting: str, value: Any, named: str
) -> None:
    value = value or new_cache()
    with pytest.raises(ConfigError, match=f"{named} needs the class Structures"):
        shop(machines.Stock, **{setting: value})
    app, extension = shop(machines.adapted, **{setting: value})
    with pytest.raises(ConfigError, match=f"{named} needs the class Structures"):
        extension.start()
    assert not (tmp_path / "n1").exists()
    Geraft(app, machines.Stock, prefix="STOCK")  # the remedy that the message names


def test_use_of_structures_without_a_setting_writes_nothing(shop: Shop, machines: ModuleType) -> None:
    pytest.importorskip("apsw", reason="the plugin does not require it")
    from geraft_flask import uploads

    from geraft.db.url_nodes import UrlNode

    cache = new_cache()
    app, extension = shop(machines.Stock)
    index = extension.object.commit(b"tea 1")
    for use in (lambda: cache.set("a", 1), lambda: uploads.save("a", BytesIO(b"a")), UrlNode().get):
        with app.app_context(), pytest.raises(ConfigError, match="needs the class Structures"):
            use()
    assert extension.object.status().last_log_index == index
