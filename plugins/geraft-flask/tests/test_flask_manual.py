"""The complete site of docs/sites/flask.md, and the steps for Flask of docs/sites/move-in.md."""

from __future__ import annotations

import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from home_project import project_is_home  # noqa: F401

from geraft.node.spawning import wait_until_unused_process_ends
from geraft.opening import storage_in
from geraft.testing.cluster import free_addresses

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytestmark = pytest.mark.slow

PAGES = Path(__file__).resolve().parents[3] / "docs" / "sites"
MODELS = """
from flask_sqlalchemy import SQLAlchemy

db = SQLAlchemy()

class Hashed(db.TypeDecorator):
    impl, cache_ok = db.Text, True

    def process_bind_param(self, value, dialect):
        return f"hash({value})"

db.Table("login", db.Column("password", Hashed))

class Note(db.Model):
    id = db.Column(db.BigInteger, primary_key=True)
    extra = db.Column(db.JSON)
"""
FACTORY = """
import os
from flask import Flask
from shop.models import db

def create_app():
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{os.getcwd()}/old.sqlite3"
    if os.path.exists("n1"):
        app.config.from_object("settings")
    db.init_app(app)
    with app.app_context():
        db.create_all()
    return app
"""
OLD_DATABASE = """
CREATE TABLE note (id INTEGER PRIMARY KEY, extra JSON);
CREATE TABLE alembic_version (version_num TEXT);
CREATE TABLE login (password TEXT);
INSERT INTO login VALUES ('hash(tea)');
INSERT INTO note VALUES (1, NULL), (2, 'null');
INSERT INTO alembic_version VALUES ('head');
"""


@pytest.fixture
def python(tmp_path: Path) -> Iterator[Callable[..., str]]:
    """A function that runs Python beside the files of both pages, and returns its output."""
    (steps,) = [text for text in (PAGES / "move-in.md").read_text().split("\n## ") if text.startswith("Flask\n")]
    for text in ((PAGES / "flask.md").read_text(), steps):
        for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", text, re.DOTALL):
            (tmp_path / name).write_text(code)
    variables = {"GERAFT_DIRECTORY": str(tmp_path / "n1"), "GERAFT_LISTEN": free_addresses(1)[0], "SECRET_KEY": "key"}
    yield lambda *arguments: subprocess.check_output(
        [sys.executable, *arguments], cwd=tmp_path, env=os.environ | variables, text=True
    )
    wait_until_unused_process_ends(storage_in(tmp_path / "n1"))


def test_complete_site_uses_models_cache_sessions_and_rate_limits(python: Callable[..., str]) -> None:
    code = """if True:
        from board import app

        visitor = app.test_client()
        before = visitor.get("/notes").json["notes"]
        answers = [visitor.post("/notes", data={"text": "tea"}) for _ in range(11)]
        print(before, answers[9].json, answers[10].status_code, len(visitor.get("/notes").json["notes"]))
    """
    assert python("-c", code) == "[] {'pinned by you': 10} 429 10\n"


def test_site_moves_in_and_out(python: Callable[..., str], tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "__init__.py").write_text(FACTORY)
    (tmp_path / "shop" / "models.py").write_text(MODELS)
    with closing(sqlite3.connect(tmp_path / "old.sqlite3")) as old:
        old.executescript(OLD_DATABASE)
    python("copy_to_sqlite.py")
    python("-m", "geraft", "db", "import", "shop.sqlite3")
    code = """if True:
        import subprocess, sys
        from shop.models import Note, db
        from wsgi import app

        with app.app_context():
            db.session.add(Note(extra=[2]))
            db.session.commit()
        subprocess.check_call([sys.executable, "-m", "geraft", "db", "export", "exported.sqlite3"])
    """
    python("-c", code)
    with closing(sqlite3.connect(tmp_path / "exported.sqlite3")) as exported:
        assert exported.execute("SELECT * FROM note").fetchall() == [(1, None), (2, "null"), (3, "[2]")]
        assert exported.execute("SELECT * FROM alembic_version").fetchall() == [("head",)]
        assert exported.execute("SELECT * FROM login").fetchall() == [("hash(tea)",)]
