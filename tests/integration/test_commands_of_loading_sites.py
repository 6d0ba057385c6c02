"""`flask geraft` and `manage.py geraft` work for sites that query while they load."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from home_project import project_is_home  # noqa: F401

import geraft
from geraft.cli import main
from geraft.cli.recover import ACCEPT
from geraft.sites import Site
from geraft.structures import Structures
from geraft.testing import fork_server
from geraft.testing.ports import free_addresses

for package in ("geraft_flask", "geraft_django", "flask_sqlalchemy", "apsw"):
    pytest.importorskip(package, reason="make .venv/dev installs it")

pytestmark = pytest.mark.slow

FLASK = """
import os
from flask import Flask
from geraft.structures import Structures
from geraft_flask import Geraft

class Shop(Structures):
    pass

app = Flask(__name__)
app.config.update(GERAFT_DIRECTORY="~/n1", GERAFT_MEMBERS=os.environ["LIST"], SQLALCHEMY_DATABASE_URI="sqlite+geraft://")
"""
CREATE_ALL = """
from flask_sqlalchemy import SQLAlchemy

Geraft(app, Shop)
db = SQLAlchemy(app)

class Note(db.Model):
    id = db.Column(db.Integer, primary_key=True)

with app.app_context():
    db.create_all()
"""
DJANGO = """
import os
from django.apps import AppConfig
from geraft.structures import Structures

class Shop(Structures):
    pass

class Querying(AppConfig):
    name = "json"

    def ready(self):
        from django.db import connection

        connection.cursor().execute("CREATE TABLE IF NOT EXISTS note (id)")

SECRET_KEY = "for tests"
GERAFT = {"DIRECTORY": os.path.abspath("n1"), "MEMBERS": os.environ["LIST"], "APP": "shop.Shop"}
DATABASES = {"default": {"ENGINE": "geraft_django.db"}}
INSTALLED_APPS = ["shop.Querying", "geraft_django"]
"""
CATCHING = """
geraft = Geraft(app, Shop)
for attempt in range(2):
    try:
        geraft.start()
    except:
        pass
"""
IN_THREAD = """
import threading

thread = threading.Thread(target=Geraft(app, Shop).start)
thread.start()
thread.join()
"""
SITES = {
    "flask": FLASK + CREATE_ALL,
    "flask that catches everything": FLASK + CATCHING,
    "flask with a thread": FLASK + IN_THREAD,
    "flask under gevent": "from gevent import monkey; monkey.patch_all()" + FLASK + CREATE_ALL,
    "django": DJANGO,
    "django with geraft first": DJANGO + "INSTALLED_APPS.reverse()",
}


class Shop(Structures):
    """The class of the sites."""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LIST", f"n1={free_addresses(1)[0]}")
    monkeypatch.setenv("FLASK_APP", "shop")
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop")


def run(code: str, line: str, status: int = 0) -> str:
    """Run a command of the site that has this code, and return its output."""
    Path("shop.py").write_text(code)
    Path("manage.py").write_text("from django.core.management import execute_from_command_line as run; run()")
    program = "flask" if "Flask" in code else os.path.abspath("manage.py")
    done = fork_server.run_program(line.split(), {"PYTHONPATH": "", **os.environ}, program=program)
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize("name", SITES)
def test_site_is_repaired_without_a_majority(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with Site("old", Shop, listen=free_addresses(1)[0]).open() as store:
        store.list("notes").append("Hello")
        main(["backup", "monday", "--seeds", store.node.address], standalone_mode=False)
    monkeypatch.setenv("LIST", "n1={},n2={},n3={}".format(*free_addresses(3)))
    assert "no node answers" in run(SITES[name], "geraft status --timeout 0.1", status=1)
    assert not Path("n1").exists()
    assert "whose members are n1, n2, n3" in run(SITES[name], "geraft restore monday")
    assert run(SITES[name], f"geraft recover {ACCEPT}").count("Start the site") == 1
    with geraft.open("n1", Shop) as recovered:
        assert list(recovered.list("notes")) == ["Hello"]


@pytest.mark.parametrize(
    "code",
    [FLASK + CREATE_ALL, FLASK + "app.config['GERAFT_ROLE'] = 'spawn'" + CREATE_ALL, FLASK, DJANGO],
    ids=["flask", "flask with spawn", "flask without the extension", "django"],
)
def test_database_is_imported_before_the_site_creates_its_tables(code: str) -> None:
    with closing(sqlite3.connect("old.sqlite3")) as connection:
        connection.execute("CREATE TABLE note (id)")
    assert "imported 8192 bytes" in run(code, "geraft db import old.sqlite3")


def test_stopped_site_on_one_machine_is_backed_up_only_if_it_has_a_node() -> None:
    run(FLASK + CREATE_ALL, "geraft backup monday --timeout 0.1", status=1)
    assert not Path("n1").exists()
    run(FLASK + CREATE_ALL, "routes")
    assert "the state of cluster" in run(FLASK + CREATE_ALL, "geraft backup monday")


def test_help_and_unknown_verbs_open_no_node() -> None:
    assert "Usage: flask geraft" in run(FLASK + CREATE_ALL, "geraft --help")
    assert "No such command" in run(FLASK + CREATE_ALL, "geraft restor", status=2)
    assert not Path("n1").exists()


def test_each_prefix_has_the_command_of_its_own_node() -> None:
    bank = f"app.config.update(BANK_DIRECTORY='~/bank', BANK_LISTEN='{free_addresses(1)[0]}')\n"
    code = FLASK + bank + "Geraft(app, prefix='BANK').object.dict('accounts')['ann'] = 1" + CATCHING
    assert "n1 holds no node" in run(code, "geraft db export copy", status=1)
    assert "accounts" in run(code, "bank data")


def test_verb_of_a_plugin_gets_the_whole_site(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
    monkeypatch.delenv("GERAFT_PLUGINS_OFF")
    assert "loaded" in run(FLASK + CREATE_ALL + "print('loaded')", "geraft tasks")


def test_files_are_imported_into_a_new_directory_and_never_replaced() -> None:
    code, photo = FLASK + CATCHING, os.urandom(1_200_000)
    Path("media/photos").mkdir(parents=True)
    Path("media/photos/ann").write_bytes(photo)
    Path("media/note").write_text("first")
    assert "does not exist" in run(code, "geraft import-media missing", status=2)
    assert "Error: --bytes-max" in run(code, "geraft import-media media --bytes-max much", status=1)
    assert not Path("n1").exists()
    assert "the cluster has 2 files of media" in run(code, "geraft import-media media")
    Path("media/note").write_text("second")
    Path("media/large").write_bytes(bytes(11))
    printed = run(code, "geraft import-media media --bytes-max 10", status=1)
    assert "other content" in printed and "larger than" in printed and "lacks 2 of the files" in printed
    run(code, "geraft export-media copy")
    assert (Path("copy/note").read_text(), Path("copy/photos/ann").read_bytes()) == ("first", photo)
