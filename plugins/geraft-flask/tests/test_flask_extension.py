"""The extension in a site: first use, responses for errors, pages and commands. One node for all tests."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from http.cookies import SimpleCookie
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")

from flask import Flask, request
from geraft_flask import Geraft, current_geraft, operator_pages, pages
from geraft_flask.own_writes import watch_visits
from geraft_flask.settings import read_settings

import geraft
from geraft.errors import ArgumentRefused, ConfigError, NoLeader, OutcomeUnknown, Refused, StorageFailed
from geraft.sites import SiteSettings
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster
from geraft.testing.ports import free_addresses


def new_site(directory: Path, **settings: Any) -> Flask:
    app = Flask(__name__)
    app.config.update(
        GERAFT_DIRECTORY=str(directory / "n1"), GERAFT_LISTEN=free_addresses(1)[0], GERAFT_TIMEOUT_SECONDS=60
    )
    app.config.update(settings)
    return app


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Flask]:
    """A site with a node, which is opened by the first test that needs it."""
    app = new_site(tmp_path_factory.mktemp("site"))
    extension = Geraft(app)
    app.register_blueprint(pages)
    app.register_blueprint(operator_pages)

    @app.post("/visits")
    def visit() -> str:
        return str(current_geraft.dict("visits").incr("all"))

    yield app
    extension.stop()


def test_import_of_a_site_opens_nothing(site: Flask) -> None:
    assert site.test_client().get("/geraft/health").json == {"healthy": True}
    assert not Path(site.config["GERAFT_DIRECTORY"]).exists()


def test_view_writes_and_pages_show_the_node(site: Flask) -> None:
    visitor = site.test_client()
    assert visitor.post("/visits").text == "1"
    assert visitor.post("/visits").text == "2"
    ready = visitor.get("/geraft/ready")
    assert (ready.status_code, ready.json) == (200, {"ready": True})
    assert visitor.get("/geraft/status").json["id"] == "n1"
    metrics = visitor.get("/geraft/metrics")
    assert metrics.status_code == 501 or re.search(
        r"geraft_leader_known\{(?s:.*)geraft_commit_seconds_count\{", metrics.text
    )


def test_a_cache_pickles_nothing(site: Flask) -> None:
    pytest.importorskip("cachelib")
    from geraft_flask.cache import GeraftCache

    with site.app_context():
        cache = GeraftCache()
        assert cache.set("page", site.make_response(("<p>", 201))) and cache.get("page").status_code == 201
        with pytest.raises(ArgumentRefused):
            cache.set("page", object())


def test_command_line_uses_the_cluster_of_the_site(site: Flask) -> None:
    assert site.test_client().post("/visits").status_code == 200
    reported = site.test_cli_runner().invoke(args=["geraft", "status", "--json"])
    assert json.loads(reported.output)["nodes"][0]["role"] == "leader"
    assert "flask geraft status" in site.test_cli_runner().invoke(args=["geraft", "status", "--help"]).output


@pytest.mark.parametrize(
    ("error", "status", "retry"),
    [(NoLeader("n1 at 10.0.0.1"), 503, "1"), (OutcomeUnknown("late"), 504, None), (Refused("too much"), 409, None)],
)
def test_errors_become_responses_for_browsers_and_programs(
    tmp_path: Path, error: Exception, status: int, retry: str | None
) -> None:
    app = new_site(tmp_path)
    Geraft(app)

    @app.get("/")
    def view() -> str:
        raise error

    program = app.test_client().get("/")
    assert (program.status_code, program.headers.get("Retry-After")) == (status, retry)
    assert program.json is not None and program.json["status"] == status and "10.0.0.1" not in program.text
    browser = app.test_client().get("/", headers={"Accept": "text/html,*/*;q=0.8"})
    assert browser.content_type.startswith("text/html") and "<h1>" in browser.text


def test_site_can_have_its_own_error_pages(tmp_path: Path) -> None:
    app = new_site(tmp_path)
    Geraft(app)
    app.add_url_rule("/", view_func=lambda: (_ for _ in ()).throw(NoLeader("nobody")))
    app.register_error_handler(503, lambda error: ("we are moving", 503))
    answer = app.test_client().get("/")
    assert (answer.text, answer.headers["Retry-After"]) == ("we are moving", "1")


def test_reason_of_a_failed_readiness_is_only_in_the_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "n1").write_text("no directory")
    app = new_site(tmp_path)
    Geraft(app)
    app.register_blueprint(pages)
    answer = app.test_client().get("/geraft/ready")
    assert (answer.status_code, answer.json) == (503, {"ready": False})
    assert str(tmp_path / "n1") in caplog.text


def test_pages_for_the_load_balancer_include_neither_status_nor_metrics(tmp_path: Path) -> None:
    app = new_site(tmp_path)
    app.register_blueprint(pages)
    assert {rule.rule for rule in app.url_map.iter_rules() if "/geraft" in rule.rule} == {
        "/geraft/health",
        "/geraft/ready",
    }


def test_faults_are_logged_and_program_errors_raised(tmp_path: Path, caplog: Any) -> None:
    app = new_site(tmp_path)
    Geraft(app)
    app.add_url_rule("/full", "full", view_func=lambda: (_ for _ in ()).throw(StorageFailed("disk full")))
    app.add_url_rule("/wrong", "wrong", view_func=lambda: (_ for _ in ()).throw(ConfigError("no such thing")))
    assert app.test_client().get("/full").status_code == 503
    assert "disk full" in caplog.text
    assert app.test_client().get("/wrong").status_code == 500


def id_of(settings: SiteSettings) -> str:
    return settings.of_node(Structures).node_id()


def test_settings_are_read_from_the_site_or_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GERAFT_DIRECTORY", "/data/n2")
    monkeypatch.setenv("GERAFT_MEMBERS", "n1=10.0.0.1:7001, n2=10.0.0.2:7001")
    monkeypatch.setenv("GERAFT_CONFIG", "election_timeout_seconds=2")
    settings = read_settings({"GERAFT_TIMEOUT_SECONDS": 3})
    assert (settings.directory, id_of(settings), settings.timeout_seconds) == ("/data/n2", "n2", 3.0)
    assert settings.members == {"n1": "10.0.0.1:7001", "n2": "10.0.0.2:7001"}
    assert settings.config is not None and settings.config.election_timeout_seconds == 2
    assert id_of(read_settings({"GERAFT_DIRECTORY": "/data/n1"})) == "n1"


@pytest.mark.parametrize("typed", ['"{}/n1"', "'{}/n1'", "{}/n1\r", " {}/n1 ", "~/n1", "\ufeff{}/n1"])
def test_directory_may_have_quotes_and_a_tilde(typed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("GERAFT_DIRECTORY", typed.format(tmp_path))
    monkeypatch.setenv("GERAFT_EXACTLY_ONCE", "true\r")
    settings = read_settings({})
    assert (settings.directory, id_of(settings), settings.exactly_once) == (f"{tmp_path}/n1", "n1", True)


def test_existing_directory_with_the_literal_name_is_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    Path("~/n1").mkdir(parents=True)
    assert read_settings({"GERAFT_DIRECTORY": "~/n1"}).directory == "~/n1"


@pytest.mark.parametrize(
    ("name", "value", "why"),
    [
        ("GERAFT_DIRECTORY", "$HOME/n1", "GERAFT_DIRECTORY: '$HOME/n1' has an unexpanded variable"),
        ("GERAFT_DIRECTORY", '"/srv/n1', "or a quote at one end"),
        ("GERAFT_MEMBERS", "n1=10.0.0.1:7001,n1=10.0.0.2:7001", "GERAFT_MEMBERS: 'n1' is named twice"),
        ("GERAFT_CONFIG", "trailing_entries=10.000", "trailing_entries must be a whole number, not '10.000'"),
        ("GERAFT_TIMEOUT_SECONDS", "5s", "it must be a number of seconds above 0, not '5s'"),
        ("GERAFT_DIRECTROY", "n1", "there is no setting GERAFT_DIRECTROY; there are GERAFT_DIRECTORY"),
        ("GERAFT_MEMBERS", "n1", "GERAFT_MEMBERS: 'n1' is not of the form"),
        ("GERAFT_MEMBERS", ["10.0.0.1:7001"], "GERAFT_MEMBERS: it must be a dict, or text"),
        ("GERAFT_MEMBERS", {}, "GERAFT_MEMBERS: the list of members is empty"),
        ("GERAFT_MEMBERS", [], "GERAFT_MEMBERS: the list of members is empty"),
        ("GERAFT_MEMBERS", {"n1": "10.0.0.1"}, "add the port"),
        ("GERAFT_MEMBERS", {"n2": "10.0.0.2:7001"}, "the node 'n1' is not in GERAFT_MEMBERS"),
        ("GERAFT_SECRET", 1234, "GERAFT_SECRET: it must be text from `geraft secret`"),
        ("GERAFT_JOIN", 7001, "GERAFT_JOIN: an address must be host:port, or several in a list, not 7001"),
        ("GERAFT_JOIN", "10.0.0.1:7001", "GERAFT_JOIN needs GERAFT_LISTEN"),
        ("GERAFT_CONFIG", "election_timeout_seconds=soon", "election_timeout_seconds must be a number, not 'soon'"),
        ("GERAFT_TIMEOUT_SECONDS", "soon", "GERAFT_TIMEOUT_SECONDS: "),
        ("GERAFT_CONFIG", {"heartbeat": 1}, "GERAFT_CONFIG: there is no setting 'heartbeat'"),
        ("GERAFT_CONSISTENCY", "fresh", "GERAFT_CONSISTENCY: it must be one of linearizable"),
        ("GERAFT_EXACTLY_ONCE", "maybe", "GERAFT_EXACTLY_ONCE: it must be true or false"),
    ],
)
def test_wrong_setting_is_reported_when_the_site_is_created(name: str, value: object, why: str) -> None:
    app = Flask(__name__)
    app.config.update(GERAFT_DIRECTORY="n1", GERAFT_ID="n1")
    app.config[name] = value
    with pytest.raises(ConfigError) as reported:
        Geraft(app)
    assert why in str(reported.value)


def test_a_site_is_tested_on_a_cluster_in_memory(tmp_path: Path) -> None:
    app = new_site(tmp_path)
    extension = Geraft(app)
    app.register_blueprint(pages)
    app.add_url_rule("/", "visit", lambda: str(current_geraft.counter("visits").add()))
    for _ in range(2):
        with extension.cluster_in_memory() as cluster:
            visitor = app.test_client()
            assert [visitor.get("/").text, visitor.get("/").text] == ["1", "2"]
            assert visitor.get("/geraft/ready").status_code == 200
            cluster.unreachable = NoLeader("cut off")
            assert [visitor.get(path).status_code for path in ("/", "/geraft/ready")] == [503, 503]
    assert not Path(app.config["GERAFT_DIRECTORY"]).exists()


def test_site_can_have_an_object_beside_the_structures(tmp_path: Path) -> None:
    class Bank(geraft.ReplicatedObject):
        def __init__(self) -> None:
            self.cents = 0

        @geraft.command
        def deposit(self, cents: int) -> int:
            self.cents += cents
            return self.cents

    app = Flask(__name__)
    app.config.update(BANK_DIRECTORY=str(tmp_path / "bank"), BANK_LISTEN=free_addresses(1)[0], BANK_TIMEOUT_SECONDS=60)
    data, bank = Geraft(app), Geraft(app, Bank, prefix="BANK")
    with pytest.raises(ConfigError, match="prefix GERAFT"):
        Geraft(app, Structures)
    try:
        assert bank.object.deposit(5) == 5
    finally:
        bank.stop()
    with app.app_context(), pytest.raises(ConfigError, match="set the environment variable GERAFT_DIRECTORY"):
        data.object.names()


def test_cookie_has_the_index_of_the_last_write(tmp_path: Path) -> None:
    app = new_site(tmp_path, GERAFT_CONSISTENCY="own_writes")
    with pytest.raises(ConfigError, match="SECRET_KEY"):
        Geraft(app)
    app.secret_key = "for tests"
    extension = Geraft(app)

    @app.route("/", methods=["GET", "POST"])
    def view() -> str:
        visits = current_geraft.dict("visits")
        return str(visits.incr("all") if request.method == "POST" else visits.get("all"))

    visitor, other = app.test_client(), app.test_client()
    try:
        assert "Set-Cookie" not in other.get("/").headers
        written = visitor.post("/")
        assert written.text == "1"
        cookie = SimpleCookie(written.headers["Set-Cookie"])["geraft"]
        assert int(cookie.value.partition(".")[0]) >= 1 and cookie["httponly"]
        assert visitor.get("/").text == "1"
        assert app.test_client(use_cookies=False).get("/", headers={"Cookie": "geraft=9999.made-up"}).text == "1"
    finally:
        extension.stop()


def test_cookie_has_the_attributes_of_the_session_cookie() -> None:
    site, cluster = Flask(__name__), MemoryCluster(Structures)
    site.config.update(
        SECRET_KEY="old",
        SESSION_COOKIE_PATH="/shop",
        SESSION_COOKIE_DOMAIN="example.org",
        SESSION_COOKIE_SECURE=True,
        SESSION_COOKIE_SAMESITE="None",
        SESSION_COOKIE_PARTITIONED=True,
    )
    store = Structures.over(watch_visits(site, "geraft").through(cluster))
    site.add_url_rule("/shop", "shop", lambda: str(store.dict("visits").incr("all")))
    site.add_url_rule(
        "/shop/read", "read", lambda: str(store.with_options(consistency="stale").dict("visits").get("all"))
    )
    (reported,) = site.test_client().get("/shop").headers.getlist("Set-Cookie")
    cookie, *where = reported.split("; ")
    partitioned = ["Partitioned"] if "SESSION_COOKIE_PARTITIONED" in Flask.default_config else []  # from Flask 3.1 on
    assert {*where} == {"Path=/shop", "Domain=example.org", "Secure", "HttpOnly", "SameSite=None", *partitioned}
    site.config.update(SECRET_KEY="new", SECRET_KEY_FALLBACKS=["old"])
    asked = []
    read = cluster.read
    cluster.read = lambda *args, min_index=0, **more: (
        asked.append(min_index) or read(*args, min_index=min_index, **more)
    )
    assert site.test_client(use_cookies=False).get("/shop/read", headers={"Cookie": cookie}).text == "1"
    assert asked == [cluster.index], "the mark that the old key has signed counts"


def test_the_examples_of_the_guide_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Bank(geraft.ReplicatedObject):
        def __init__(self) -> None:
            self.balances: dict[str, int] = {}

        @geraft.command
        def deposit(self, account: str, cents: int) -> int:
            self.balances[account] = self.balances.get(account, 0) + cents
            return self.balances[account]

    monkeypatch.setattr("geraft.opening.by_name", {})  # a node process can't import the local types of other tests
    for prefix in ("GERAFT", "BANK"):
        monkeypatch.setenv(f"{prefix}_DIRECTORY", str(tmp_path / prefix.lower()))
        monkeypatch.setenv(f"{prefix}_LISTEN", free_addresses(1)[0])
        monkeypatch.setenv(f"{prefix}_TIMEOUT_SECONDS", "60")
    names: dict[str, Any] = {"__name__": "wall", "Bank": Bank}
    page = (Path(__file__).resolve().parents[3] / "docs" / "sites/flask.md").read_text()
    try:
        for code in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
            if not code.startswith(("# board.py", "# state.py", "# flask_shop.py")):  # other tests run these
                exec(code, names)
        names["app"].secret_key = "for tests"
        assert names["app"].test_client().post("/visits").text == "1"
        assert names["bank"].object.deposit("ann", 5) == 505
        with names["geraft"].cluster_in_memory() as cluster:
            names["test_a_visit_counts"](cluster)
    finally:
        for name in {"geraft", "bank"} & names.keys():
            names[name].stop()


def test_the_example_of_the_readme_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GERAFT_DIRECTORY", str(tmp_path / "n1"))
    monkeypatch.setattr("geraft.opening.by_name", {})  # a node process can't import the local types of other tests
    monkeypatch.setenv("GERAFT_LISTEN", free_addresses(1)[0])
    monkeypatch.setenv("GERAFT_TIMEOUT_SECONDS", "60")
    page = (Path(__file__).resolve().parent.parent / "README.md").read_text()
    (code,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    names: dict[str, Any] = {"__name__": "wall"}
    exec(code, names)
    try:
        assert names["app"].test_client().post("/visits").text == "1"
    finally:
        names["geraft"].stop()
