"""A site that uses its node before it calls Geraft(app), or never calls it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from home_project import project_is_home  # noqa: F401

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("flask_caching", reason="the plugin does not require it")
pytest.importorskip("sqlalchemy", reason="the plugin does not require it")

from flask import Flask
from flask_caching import Cache
from geraft_flask import Geraft, current_geraft
from sqlalchemy import create_engine, inspect

import geraft
from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow


class Renamed(Structures):
    pass


class Shop(Structures):
    @geraft.command
    def sell(self) -> None:
        pass


def new_site(directory: Path, **settings: Any) -> Flask:
    app = Flask(__name__)
    app.config.update(GERAFT_DIRECTORY=str(directory / "n1"), GERAFT_LISTEN=free_addresses(1)[0], **settings)
    app.config.update(SECRET_KEY="for tests", CACHE_TYPE="geraft_flask.cache.flask_caching")
    return app


@pytest.mark.parametrize("url", ["sqlite+geraft://", "geraft://{}/n1"])
def test_extension_continues_with_the_node_of_the_factory(tmp_path: Path, url: str) -> None:
    app = new_site(tmp_path, GERAFT_CONSISTENCY="own_writes")
    cache, engine = Cache(app), create_engine(url.format(tmp_path))
    with app.app_context():
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE note (text)")
        cache.set("a", 1)
        node = current_geraft.node
    extension = Geraft(app)
    app.add_url_rule("/", "count", lambda: str(cache.cache.inc("a")))
    answer = app.test_client().get("/")
    assert (answer.text, answer.headers["Set-Cookie"][:7]) == ("2", "geraft=")
    assert inspect(engine).get_table_names() == ["note"]
    assert node.address == app.config["GERAFT_LISTEN"]
    engine.dispose()
    extension.stop()
    assert not node.running


def test_extension_rejects_another_class_and_other_settings(tmp_path: Path) -> None:
    app = new_site(tmp_path)
    with app.app_context(), current_geraft.node:
        with pytest.raises(ConfigError, match="with the class Structures: call Geraft"):
            Geraft(app, Shop)
        app.config["GERAFT_MEMBERS"] = "n1=127.0.0.1:1,n2=127.0.0.1:2"
        with pytest.raises(ConfigError, match=r"with other settings \(members\)"):
            Geraft(app)


@pytest.mark.parametrize("founder", ["site", "script"])
def test_rule_35_settings_alone_do_not_open_the_directory_of_another_class(tmp_path: Path, founder: str) -> None:
    if founder == "site":
        with Geraft(new_site(tmp_path), Renamed).object as renamed:
            renamed.dict("stock")["tea"] = 5
    else:
        with geraft.open(tmp_path / "n1", Shop, id="n1", members={"n1": free_addresses(1)[0]}) as shop:
            shop.sell()
    log = (tmp_path / "n1" / "log.db").read_bytes()
    with pytest.raises(ConfigError, match="has a class of its own"):
        Cache(new_site(tmp_path)).set("a", 1)
    assert (tmp_path / "n1" / "log.db").read_bytes() == log


def test_factory_needs_no_import_and_no_context_but_a_site(tmp_path: Path) -> None:
    code = """if True:
        import flask, limits.storage, pytest, sqlalchemy
        from geraft.errors import ConfigError

        def create_app(directory):
            app = flask.Flask("shop")
            app.config["GERAFT_DIRECTORY"] = f"~/{directory}"
            with sqlalchemy.create_engine("sqlite+geraft://").begin() as connection:
                connection.exec_driver_sql("CREATE TABLE note (text)")
            return app

        with pytest.raises(ConfigError, match="no Flask site"):
            sqlalchemy.create_engine("sqlite+geraft://").connect()
        app = create_app("of-the-settings")
        with app.app_context():
            print(limits.storage.storage_from_string("geraft://").incr("ann", 60))
        with pytest.raises(ConfigError, match="several sites"):
            create_app("of-a-test")
    """
    variables = {**os.environ, "GERAFT_DIRECTORY": "~/of-the-variable", "GERAFT_LISTEN": free_addresses(1)[0]}
    assert subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=variables, text=True) == "1\n"
    assert os.listdir(tmp_path) == ["of-the-settings"]


def test_url_finds_the_site_while_an_upgrade_has_removed_the_entry_points(tmp_path: Path) -> None:
    code = f"""if True:
        import importlib.metadata, flask, sqlalchemy

        app = flask.Flask("shop")
        app.config.update(GERAFT_DIRECTORY="~/n1", GERAFT_LISTEN="{free_addresses(1)[0]}")
        engine = sqlalchemy.create_engine("geraft://")
        importlib.metadata.entry_points = lambda **selection: []
        with app.app_context(), engine.connect() as connection:
            print(connection.exec_driver_sql("SELECT 7").scalar())
    """
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.stdout == "7\n", done.stderr
