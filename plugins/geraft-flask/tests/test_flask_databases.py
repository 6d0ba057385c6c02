"""Flask-SQLAlchemy on the node of the site."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("flask_sqlalchemy", reason="the plugin does not require it")

import sqlalchemy as sa
from flask import Flask, Response, jsonify
from flask_sqlalchemy import SQLAlchemy
from geraft_flask import Geraft

import geraft.db
from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until


class Shop(Structures):
    pass


def new_site(directory: Path, url: str = "geraft://", **settings: Any) -> Flask:
    app = Flask(__name__)
    app.config.update(GERAFT_DIRECTORY=str(directory), GERAFT_ID="first", SQLALCHEMY_DATABASE_URI=url, **settings)
    app.config.update(GERAFT_MEMBERS={"first": free_addresses(1)[0]}, SECRET_KEY="for tests")
    return app


def tables(engine: sa.Engine) -> list[str]:
    return sa.inspect(engine).get_table_names()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Flask, SQLAlchemy, Geraft[Shop]]]:
    """A site whose URL names its directory through a link, and whose database is used first, outside of a request."""
    root = tmp_path_factory.mktemp("site")
    (root / "link").symlink_to(root)
    app = new_site(root / "n1", f"geraft://{root}/link/n1", GERAFT_CONSISTENCY="own_writes")
    db = SQLAlchemy(app)
    extension = Geraft(app, Shop)
    with app.app_context():
        engine = db.engine
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE note (text)")

    @app.get("/")
    def read_three_times() -> Response:
        counts = []
        for _ in range(3):
            counts.append(db.session.scalar(sa.text("SELECT count(*) FROM note")))
            db.session.commit()
        return jsonify(counts)

    yield app, db, extension
    engine.dispose()
    extension.stop()


@pytest.mark.slow
def test_url_opens_the_node_with_the_settings_of_the_site(site: Any) -> None:
    app, _, extension = site
    node = extension.object.node
    assert node.running
    assert (node.id, node.address, node.status().app) == ("first", app.config["GERAFT_MEMBERS"]["first"], "object Shop")


@pytest.mark.slow
def test_bare_url_means_the_current_site(site: Any, tmp_path: Path) -> None:
    app, _, extension = site
    other = new_site(tmp_path)
    Geraft(other)
    engine = sa.create_engine("geraft://", poolclass=sa.pool.NullPool)
    with app.app_context():
        assert tables(engine) == ["note"]
        with extension.cluster_in_memory(), pytest.raises(ConfigError, match="sqlite://"):
            tables(engine)
    with pytest.raises(ConfigError, match="several sites"):
        tables(engine)


@pytest.mark.slow
@pytest.mark.parametrize(("consistency", "count"), [("own_writes", 3), ("request", 1)])
def test_consistency_of_the_site_decides_how_often_a_request_asks(
    site: Any, monkeypatch: pytest.MonkeyPatch, consistency: str, count: int
) -> None:
    app, db, extension = site
    node, calls = extension.object.node._node, []
    read = node.read
    monkeypatch.setitem(app.config, "GERAFT_CONSISTENCY", consistency)
    monkeypatch.setattr(node, "read", lambda *given, **options: calls.append(1) or read(*given, **options))
    monkeypatch.setattr("geraft.node.sole_voter_reader.SoleVoterReader.read", lambda _: None)  # as with several voters
    with app.app_context():
        db.engine.dispose()  # new connections read the setting
    for expected in (count, 2 * count):
        assert app.test_client().get("/").json == [0, 0, 0]
        assert len(calls) == expected


def failing_site(directory: Path, error: Exception) -> Flask:
    app = new_site(directory)
    Geraft(app)

    @app.get("/")
    def view() -> str:
        raise sa.exc.OperationalError("UPDATE secret", (), error)

    @app.after_request
    def sign(response: Any) -> Any:
        response.headers["Signed"] = "yes"
        return response

    return app


@pytest.mark.parametrize(
    ("kind", "status", "retry"),
    [
        (geraft.db.Unavailable, 503, "1"),
        (geraft.db.Locked, 503, "1"),
        (geraft.db.TransactionAborted, 503, "1"),
        (geraft.db.CommitUnknown, 504, None),
        (geraft.db.OperationalError, 500, None),
    ],
)
def test_wrapped_errors_become_responses(tmp_path: Path, kind: Any, status: int, retry: str | None) -> None:
    answer = failing_site(tmp_path, kind("failed")).test_client().get("/")
    assert (answer.status_code, answer.headers.get("Retry-After"), answer.headers["Signed"]) == (status, retry, "yes")
    assert "secret" not in answer.text


@pytest.mark.parametrize(("handled", "status"), [(sa.exc.SQLAlchemyError, 418), (Exception, 503)])
def test_only_a_handler_for_errors_of_sqlalchemy_comes_first(tmp_path: Path, handled: Any, status: int) -> None:
    app = failing_site(tmp_path, geraft.db.Locked("failed"))
    app.register_error_handler(handled, lambda error: ("own", error.code if error.code == 503 else 418))
    assert app.test_client().get("/").status_code == status


@pytest.mark.slow
def test_site_without_a_database_imports_neither_apsw_nor_sqlalchemy() -> None:
    code = (
        "import sys, flask, geraft_flask; app = flask.Flask('site'); geraft_flask.Geraft(app);"
        "app.test_client().get('/'); print({'apsw', 'sqlalchemy'} & sys.modules.keys())"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=120) == "set()\n"


@pytest.mark.slow
def test_sessions_in_a_stale_database_give_one_warning(
    site: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    app, _, _ = site
    monkeypatch.setitem(app.config, "GERAFT_CONSISTENCY", "stale")
    monkeypatch.setitem(app.config, "SESSION_TYPE", "sqlalchemy")
    with app.app_context():
        for _ in range(2):
            tables(sa.create_engine("geraft://", poolclass=sa.pool.NullPool))
    assert caplog.text.count("can miss a login or a logout") == 1


@pytest.mark.slow
def test_slow_writer_names_its_request_and_line(
    site: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    app, db, extension = site

    def slow_view() -> str:
        db.session.execute(sa.text("DELETE FROM note"))
        with closing(geraft.db.connect(extension.object, timeout=1)) as other, pytest.raises(geraft.db.Locked):
            other.execute("BEGIN IMMEDIATE")
        return ""

    monkeypatch.setattr("geraft.db.slow_writers.SLOW_SECONDS", 0.2)
    monkeypatch.setitem(app.view_functions, "read_three_times", slow_view)
    wait_until(
        "the warning is logged", lambda: app.test_client().get("/?token=1") and "GET / in process" in caplog.text
    )
    assert f"at {__file__}:{slow_view.__code__.co_firstlineno + 1} in slow_view" in caplog.text
