"""The commands of a site act on its own data, if other sites share the cluster."""

from __future__ import annotations

import json
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
pytest.importorskip("apsw", reason="make .venv/dev installs it")

import click
from django.conf import settings
from django.core.files.base import ContentFile
from django.core.management import CommandError, call_command
from django.test import override_settings
from geraft_django import opened, store
from geraft_django.storage import GeraftStorage

import geraft.db
from geraft.admin.site_databases import SiteDatabases
from geraft.cli import main, run_for_site
from geraft.objects.values import ClassMismatch
from geraft.sites import Site
from geraft.structures import Dict, Structures
from geraft.testing.cluster import free_addresses
from geraft.web import SiteNames

pytestmark = [
    pytest.mark.slow,  # the first test starts a node
    pytest.mark.filterwarnings("ignore:Overriding setting DATABASES"),  # only the command reads it
]

NAMES = ("default", "blog", "reports")
OTHER_ENGINE = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    given = {"DIRECTORY": tmp_path_factory.mktemp("site") / "n1", "MEMBERS": {"n1": free_addresses(1)[0]}}
    with override_settings(GERAFT=given):
        yield


@pytest.fixture
def file(node: None, tmp_path: Path) -> str:
    """A file to import. Its only row is "file", and that of each database in the cluster is the database's name."""
    with closing(sqlite3.connect(tmp_path / "in.sqlite3")) as plain:
        plain.executescript("CREATE TABLE origin (name); INSERT INTO origin VALUES ('file')")
    for name in NAMES:
        with closing(geraft.db.connect(store(), name)) as connection:
            connection.executescript(f"DROP TABLE IF EXISTS origin; CREATE TABLE origin AS SELECT '{name}' AS name")
    return str(tmp_path / "in.sqlite3")


def origin_in(connection: Any) -> str:
    with closing(connection):
        return str(connection.execute("SELECT name FROM origin").fetchall()[0][0])


def replaced() -> list[str]:
    return [name for name in NAMES if origin_in(geraft.db.connect(store(), name)) != name]


def entry(name: str = "") -> dict[str, str]:
    return {"ENGINE": "geraft_django.db", "NAME": name}


@pytest.mark.parametrize(
    ("databases", "expected", "is_announced"),
    [
        ({"default": entry()}, "default", False),
        ({"default": entry("blog")}, "blog", False),
        ({"default": entry("blog"), "replica": entry("blog"), "cache": OTHER_ENGINE}, "blog", False),
        ({"default": entry(), "reports": entry()}, "default", True),
        ({"default": OTHER_ENGINE, "shop": entry("default")}, "default", True),
        ({"default": OTHER_ENGINE}, "default", True),
        ({"default": entry("/srv/db.sqlite3")}, "default", True),
    ],
)
def test_export_and_import_act_on_the_database_of_the_site(
    file: str, capsys: pytest.CaptureFixture[str], databases: dict[str, Any], expected: str, is_announced: bool
) -> None:
    with override_settings(DATABASES=databases):
        call_command("geraft", "db", "export", f"{file}.out")
        call_command("geraft", "db", "import", file, "--replace")
    assert (origin_in(sqlite3.connect(f"{file}.out")), replaced()) == (expected, [expected])
    assert ("replaces the database 'default', which has the tables origin" in capsys.readouterr().err) == is_announced


@pytest.mark.parametrize(
    "databases",
    [
        {"default": entry("blog"), "reports": entry()},
        {"default": entry("blog"), "shop": entry("default"), "reports": entry()},
        {"default": OTHER_ENGINE, "reports": entry()},
    ],
)
def test_site_without_a_clear_database_has_to_name_it(file: str, databases: dict[str, Any]) -> None:
    with override_settings(DATABASES=databases):
        for arguments in ["export", f"{file}.out"], ["import", file, "--replace"]:
            with pytest.raises(click.UsageError, match=r"--name is required: .* reports"):
                call_command("geraft", "db", *arguments)
        assert replaced() == []
        call_command("geraft", "db", "import", file, "--replace", "--name", "reports")
    assert replaced() == ["reports"]


def test_name_of_the_site_applies_only_to_its_own_directory(file: str, tmp_path: Path) -> None:
    running = settings.GERAFT["DIRECTORY"]
    for directory, expected in (running, "blog"), (tmp_path / "n1", "default"):
        site = Site(str(directory), Structures)
        arguments = ["db", "export", f"{file}.{expected}", "--data-dir", str(running)]
        run_for_site(site, arguments, databases=SiteDatabases("blog"), standalone_mode=False)
        assert origin_in(sqlite3.connect(f"{file}.{expected}")) == expected


def test_database_with_an_unreadable_schema_can_be_replaced(file: str, capsys: pytest.CaptureFixture[str]) -> None:
    with closing(geraft.db.connect(store())) as connection:
        connection.executescript("PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = 'CREATE nonsense'")
    call_command("geraft", "db", "import", file, "--replace")
    assert (replaced(), "whose tables can't be read" in capsys.readouterr().err) == (["default"], True)


@pytest.mark.parametrize(
    ("change", "is_refused"),
    [
        ("CREATE TABLE added (a)", False),
        ("DROP TABLE users", False),
        ("ALTER TABLE users RENAME TO reports", True),
    ],
)
def test_file_with_other_tables_needs_a_name_if_there_is_another_database(
    file: str, change: str, is_refused: bool
) -> None:
    with closing(geraft.db.connect(store())) as database, closing(sqlite3.connect(file)) as plain:
        database.executescript("DROP TABLE IF EXISTS added; CREATE TABLE IF NOT EXISTS users (name)")
        plain.executescript(f"CREATE TABLE users (name); {change}")
    if is_refused:
        with pytest.raises(click.UsageError, match=r"--name is required: .* would lose users\. .* blog, reports"):
            call_command("geraft", "db", "import", file, "--replace")
        assert replaced() == []
    call_command("geraft", "db", "import", file, "--replace", *["--name", "default"] * is_refused)
    assert replaced() == ["default"]


@pytest.mark.parametrize(("others", "expected"), [((), "file"), (("reports",), "default")])
def test_only_database_of_a_cluster_takes_any_file_unless_the_site_has_another(
    file: str, tmp_path: Path, others: tuple[str, ...], expected: str
) -> None:
    with closing(sqlite3.connect(file)) as plain:
        plain.execute("CREATE TABLE reports (a)")
    with geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": free_addresses(1)[0]}) as lone:
        with closing(geraft.db.connect(lone)) as database:
            database.executescript("CREATE TABLE origin AS SELECT 'default' AS name; CREATE TABLE users (name)")
        site, databases = Site(str(tmp_path / "n1"), Structures), SiteDatabases("default", others) if others else None
        with pytest.raises(click.UsageError, match="--name is required") if others else nullcontext():
            arguments = ["db", "import", file, "--replace", "--data-dir", site.directory]
            run_for_site(site, arguments, databases=databases, standalone_mode=False)
        assert origin_in(geraft.db.connect(lone)) == expected


def test_export_of_uploads_does_not_take_the_files_of_another_site(node: None, tmp_path: Path) -> None:
    for database in "uploads", "invoices":
        GeraftStorage(database).save(database, ContentFile(""))
    storages = {
        "default": {"BACKEND": "django.core.files.storage.FileSystemStorage"},
        "private": {"BACKEND": "geraft_django.storage.GeraftStorage", "OPTIONS": {"database": "invoices"}},
    }
    with override_settings(STORAGES=storages):
        with pytest.raises(CommandError, match=r"--database is required: .* invoices"):
            call_command("geraft_export_media", tmp_path)
        call_command("geraft_export_media", tmp_path, database="invoices")
    assert [path.name for path in tmp_path.iterdir()] == ["invoices"]


@pytest.fixture
def jobs(node: None, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The package geraft_jobs, whose verb `tasks` the command line has for this test."""
    verbs = pytest.importorskip("geraft_jobs.tasks_command", reason="make .venv/dev installs it")
    monkeypatch.setitem(main.commands, "tasks", verbs.tasks)  # the tests switch installed plugins off
    return sys.modules["geraft_jobs"]


def as_site(name: str) -> Any:
    """Return the settings of a site that an earlier release has recorded by its key."""
    SiteNames(store(), [f"the key of {name}"], has_older_data=lambda: True).check()
    return override_settings(SECRET_KEY=f"the key of {name}")


def add_failed_tasks(site: str) -> tuple[Any, Any]:
    """Store a failed task and a dead letter as GeraftTasks does, which needs Django 6. Return their structures."""
    with as_site(site):
        results = store().cache(opened.own_name("django task results default", lasting=True))
        queue = store().queue(opened.own_name("django tasks default default", lasting=True), attempts_max=1)
    failure = {"status": "FAILED", "task": "tasks.send", "finished_at": datetime.now(UTC), "errors": [["", "wrong"]]}
    results.set("a" * 32, failure | {"queue": queue.name})
    queue.put("b" * 32)
    queue.take().give_back()
    return results, queue


@pytest.mark.parametrize("site", ["shop", "blog"])  # only the first site has names without a suffix
def test_all_failed_tasks_are_those_of_the_site(jobs: Any, capsys: pytest.CaptureFixture[str], site: str) -> None:
    structures = {one: add_failed_tasks(one) for one in ("shop", "blog")}
    with as_site(site):
        call_command("geraft", "tasks", "forget", "--all")
    kept = {one: (len(results), queue.sizes().dead > 0) for one, (results, queue) in structures.items()}
    assert kept == dict.fromkeys(structures, (1, True)) | {site: (0, False)}
    assert "failed tasks of other sites, which --all leaves alone" in capsys.readouterr().err


@pytest.fixture
def fail_task(jobs: Any) -> Callable[[str], None]:
    """A function that lets a task of the named application fail, in a cluster without other tasks."""
    for name in store().names():
        store().delete(name)

    def fail(application: str) -> None:
        tasks = jobs.Tasks(store(), name=application)
        tasks.task(name="send")(lambda: 1 / 0).later()
        tasks.worker().run(until_empty=True)

    return fail


@pytest.mark.parametrize(("options", "is_announced"), [([], True), (["--app", "mails"], False)])
def test_applications_of_other_tasks_are_announced(
    fail_task: Callable[[str], None], capsys: pytest.CaptureFixture[str], options: list[str], is_announced: bool
) -> None:
    fail_task("mails")
    for name in "old name", "new name":  # the cluster records one site as two, which must not stop its scripts
        SiteNames(store(), [], name).own("sessions")
    call_command("geraft", "tasks", "forget", "--all", *options)
    printed = capsys.readouterr()
    assert (printed.out, "in the cluster: 1 of 'mails' (task)" in printed.err) == ("forgotten: 1\n", is_announced)


def test_tasks_of_several_applications_are_not_forgotten_together(
    fail_task: Callable[[str], None], capsys: pytest.CaptureFixture[str]
) -> None:
    for application in "mails", "invoices":
        fail_task(application)
    with pytest.raises(click.UsageError, match=r"--app is required: .* 'invoices', 'mails'"):
        call_command("geraft", "tasks", "forget", "--all")
    call_command("geraft", "tasks", "forget", "--all", "--app", "mails")
    fail_task("mails")
    call_command("geraft", "tasks", "requeue", "--all")  # it deletes nothing, so scripts keep working
    assert capsys.readouterr().out == "forgotten: 1\nrequeued: 2\n"


def test_failed_task_of_another_application_stays_while_the_own_has_none(
    jobs: Any, fail_task: Callable[[str], None], capsys: pytest.CaptureFixture[str]
) -> None:
    fail_task("blog")
    store().queue("kombu queue celery").put("an application of another kind does not count")
    own = jobs.Tasks(store(), name="shop")
    own.task(name="pay")(lambda: None).later()
    own.worker().run(until_empty=True)
    with pytest.raises(click.UsageError, match=r"--app is required: .*: 'blog', 'shop'$"):
        call_command("geraft", "tasks", "forget", "--all")
    call_command("geraft", "tasks", "forget", "--all", "--task", "send")
    assert capsys.readouterr().out == "forgotten: 1\n"


def test_application_counts_if_the_class_of_its_result_is_unknown(
    fail_task: Callable[[str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    def undecodable(_: Any) -> None:
        raise ClassMismatch("this process has not imported the class")

    fail_task("blog")
    store().dict("shop results")["a" * 24] = [None, ""]
    monkeypatch.setattr(Dict, "values", undecodable)
    with pytest.raises(click.UsageError, match=r"--app is required: .*: 'blog', 'shop'$"):
        call_command("geraft", "tasks", "forget", "--all")


def add_dead_letter(application: str) -> Any:
    """Give the Celery application a dead letter, and return its queue."""
    letters = store().queue(f"{application} queue celery", attempts_max=1)
    letters.put(json.dumps({"body": "", "properties": {"delivery_tag": "1"}}))
    letters.take().give_back()
    return letters


@pytest.mark.parametrize("use", ["message", "idle worker"])
def test_dead_letter_of_another_celery_application_stays(
    fail_task: Callable[[str], None], monkeypatch: pytest.MonkeyPatch, use: str
) -> None:
    celery = pytest.importorskip("celery")
    pytest.importorskip("geraft_jobs.celery")
    letters = add_dead_letter("blog")
    options = {"store": store, "name": "shop"}
    with (
        celery.Celery(broker="geraft:///x", broker_transport_options=options, set_as_current=False) as app,
        app.connection_for_read() as connection,
    ):
        app.send_task("pay")
        if use == "idle worker":
            store().delete("shop queue celery")
            app.control.mailbox.Node("worker", channel=connection.default_channel).listen(callback=print)
        with pytest.raises(click.UsageError, match=r"--app is required: .*: 'blog', 'shop'$"):
            call_command("geraft", "tasks", "forget", "--all")
    store().delete("shop queue celery")
    monkeypatch.setattr("geraft_jobs.overview.time", lambda: time.time() + 601)
    assert "shop bindings" in store().names()  # as after a change of the application's name
    call_command("geraft", "tasks", "forget", "--all")
    assert letters.sizes().dead == 0


def test_structures_with_similar_names_are_no_applications(
    fail_task: Callable[[str], None], capsys: pytest.CaptureFixture[str]
) -> None:
    fail_task("mails")
    add_dead_letter("shop")
    store().queue("print queue office").put("a document")
    store().dict("print bindings")["office"] = {"cover": "glued"}
    store().dict("key bindings")[1] = "escape"
    store().dict("search results")["a" * 24] = [1, 2]
    call_command("geraft", "tasks", "forget", "--all")
    assert capsys.readouterr().out == "forgotten: 2\n"


@pytest.mark.parametrize("options", [[], ["--kind", "django"], ["--app", "default"]])
def test_flask_site_forgets_django_tasks_only_on_request(fail_task: Callable[[str], None], options: list[str]) -> None:
    results, _ = add_failed_tasks("shop")
    site = Site(str(settings.GERAFT["DIRECTORY"]), Structures)
    run_for_site(site, ["tasks", "forget", "--all", *options], standalone_mode=False)
    assert len(results) == (0 if options else 1)
