"""`flask geraft db` acts on the site's own database, if other sites share the cluster."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from home_project import project_is_home  # noqa: F401

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("sqlalchemy", reason="the plugin does not require it")

from geraft_flask.own_databases import databases_in
from sqlalchemy.engine import make_url

import geraft
import geraft.db
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

URI, BINDS, OPTIONS = "SQLALCHEMY_DATABASE_URI", "SQLALCHEMY_BINDS", "SQLALCHEMY_ENGINE_OPTIONS"
SITE = """
import os
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from geraft_flask import Geraft

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite+geraft://?database=blog"
db = SQLAlchemy(app)
if "QUERIES_WHILE_LOADING" in os.environ:
    with app.app_context():
        db.engine.connect().close()
Geraft(app)
"""


@pytest.mark.parametrize(
    ("config", "main", "names"),
    [
        ({}, "", []),
        ({URI: "postgresql://ann@db/shop?database=blog"}, "", []),
        ({URI: "sqlite+geraft://"}, "default", ["default"]),
        ({URI: make_url("geraft://?timeout=5&database=blog")}, "blog", ["blog"]),
        ({URI: "geraft:///srv/n%201?database=blog"}, "blog", ["blog"]),
        ({URI: "geraft:///srv/another?database=blog"}, "", []),
        ({URI: "geraft://", OPTIONS: {"connect_args": {"name": "blog"}}}, "blog", ["blog"]),
        ({OPTIONS: {"url": "geraft://?database=blog"}}, "blog", ["blog"]),
        ({BINDS: {None: "geraft://?database=blog"}}, "blog", ["blog"]),
        ({URI: "sqlite://", BINDS: {"a": "geraft://", "b": {"url": "geraft://?database=b"}}}, "", ["b", "default"]),
    ],
)
def test_names_come_from_the_settings_of_flask_sqlalchemy(config: dict[str, Any], main: str, names: list[str]) -> None:
    found = databases_in(config, "/srv/n 1", "GERAFT")
    assert (found.main, found.names) == (main, names)


def test_url_without_a_directory_does_not_name_the_node_of_another_prefix() -> None:
    assert databases_in({URI: "geraft://?database=blog"}, "/srv/bank", "BANK").names == []


@pytest.mark.slow
@pytest.mark.parametrize("variables", [{}, {"QUERIES_WHILE_LOADING": "1"}])
def test_import_replaces_the_database_of_the_site(tmp_path: Path, variables: dict[str, str]) -> None:
    (tmp_path / "blog.py").write_text(SITE)
    with closing(sqlite3.connect(tmp_path / "blog.sqlite3")) as file:
        file.execute("CREATE TABLE posts (title)")
    (address,) = free_addresses(1)
    variables |= {"FLASK_APP": "blog", "GERAFT_DIRECTORY": str(tmp_path / "n1"), "GERAFT_LISTEN": address}
    with geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": address}) as store:

        def run(name: str, statement: str) -> list[Any]:
            with closing(geraft.db.connect(store, name, isolation_level=None)) as connection:
                return connection.execute(statement).fetchall()

        run("default", "CREATE TABLE orders (item)")
        command = [sys.executable, "-m", "flask", "geraft", "db", "import", "blog.sqlite3", "--replace"]
        subprocess.run(command, cwd=tmp_path, env=os.environ | variables, timeout=300, check=True)
        tables = {name: run(name, "SELECT name FROM sqlite_schema") for name in ("default", "blog")}
    assert tables == {"default": [("orders",)], "blog": [("posts",)]}
