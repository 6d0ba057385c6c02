"""Processes that go on running while another release replaces their files."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest

pytest.importorskip("apsw", reason="the extra db installs it")

from database_user import DatabaseUser, released_user
from released import Export, environment_of, run

from geraft.common.kept_sources import PLUGINS
from geraft.common.versions import FEATURE_LEVEL
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent.parent

BEGIN = """
import os, sys
directory, new, address = sys.argv[1:]
os.chdir(directory)
sys.path[:0] = [f"{directory}/installed/plugins/geraft-{name}" for name in ("django", "flask", "jobs")]

def install():
    os.remove("installed")
    os.symlink(new, "installed")
"""
DJANGO = """
import django
from django.conf import settings
settings.configure(
    SECRET_KEY="key",
    INSTALLED_APPS=["geraft_django"],
    DATABASES={"default": {"ENGINE": "geraft_django.db"}},
    CACHES={"default": {"BACKEND": "geraft_django.cache.GeraftCache"}},
    STORAGES={"default": {"BACKEND": "geraft_django.storage.GeraftStorage"}},
    GERAFT={"DIRECTORY": f"{directory}/n1", "MEMBERS": {"n1": address}},
)
django.setup()
from geraft_django import store
"""
FLASK = """
import flask, geraft_flask
app = flask.Flask("site")
app.config.update(SECRET_KEY="key", GERAFT_DIRECTORY=f"{directory}/n1", GERAFT_MEMBERS={"n1": address})
extension = geraft_flask.Geraft(app)
store = lambda: extension.object
"""
FIRST_USES = """
import geraft, geraft_django.signals, geraft_django.urls, geraft_jobs.tasks
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from geraft_django.sessions import SessionStore
cache.set("key", "value")
assert cache.get("key") == "value"
SessionStore().create()
assert default_storage.open(default_storage.save("name", ContentFile(b"content"))).read() == b"content"
with geraft.Client(address) as client:
    print(client.status(address, 60).release)
"""


@pytest.fixture
def release_050(export: Export) -> Path:
    return export("5eb6709", "geraft", "plugins")


def run_upgraded(program: str, directory: Path, old: Path, new: Path) -> str:
    """Run a program with the old sources, which its call of install() replaces. Return its output."""
    (directory / "installed").symlink_to(old)
    return run(directory / "installed", "-c", BEGIN + program, directory, new, *free_addresses(1)).decode().strip()


def test_site_of_0_5_0_works_with_the_modules_that_it_imports_late(release_050: Path, tmp_path: Path) -> None:
    program = f"{DJANGO}store().node.wait_for_leader(60)\ninstall(){FIRST_USES}"
    assert run_upgraded(program, tmp_path, release_050, ROOT) == "0.5.0"


def test_flask_site_of_0_5_0_first_uses_a_database_after_the_upgrade(release_050: Path, tmp_path: Path) -> None:
    program = f"""{FLASK}
store().node.wait_for_leader(60)
install()
import geraft.db, geraft.db.dialect, geraft.db.uploads
connection = geraft.db.connect(store())
connection.execute("CREATE TABLE t AS SELECT 7")
print(connection.execute("SELECT * FROM t").fetchall())
"""
    assert run_upgraded(program, tmp_path, release_050, ROOT) == "[(7,)]"


@pytest.mark.extended
def test_flask_site_of_0_5_0_first_uses_a_cache_and_limits_after_the_upgrade(release_050: Path, tmp_path: Path) -> None:
    program = f"""{FLASK}
store().node.wait_for_leader(60)
install()
from geraft_flask.cache import GeraftCache
from geraft_flask.rate_limits import GeraftStorage
with app.app_context():
    GeraftCache().set("key", "value")
    print(GeraftCache().get("key"), GeraftStorage().incr("visitor", 600))
"""
    assert run_upgraded(program, tmp_path, release_050, ROOT) == "value 1"


def test_process_of_0_5_0_first_imports_apps_and_plugins_after_the_upgrade(release_050: Path, tmp_path: Path) -> None:
    """A worker with the role attach has loaded the toolkit, but neither the app with databases nor a plugin."""
    program = """
sys.path[:0] = [f"{directory}/installed/plugins/geraft-{name}" for name in ("audit", "otel", "prometheus")]
import geraft.node.opened_node, geraft.objects.app, geraft.plugins, geraft.structures.store
install()
import geraft.db.connection, geraft.kv.app, geraft.sql.app, geraft_audit, geraft_otel, geraft_prometheus
print(geraft.__version__)
"""
    assert run_upgraded(program, tmp_path, release_050, ROOT) == "0.5.0"


@pytest.mark.parametrize("site", [DJANGO, pytest.param(FLASK, marks=pytest.mark.extended)], ids=["Django", "Flask"])
def test_process_of_0_5_0_opens_no_node_of_two_releases(site: str, release_050: Path, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=r"NodeStopped: this process has loaded geraft 0\.5\.0.*: restart"):
        run_upgraded(f"{site}install()\nstore()", tmp_path, release_050, ROOT)


@pytest.mark.parametrize("plugin", ["geraft_django", "geraft_flask"])
def test_process_of_0_5_0_loads_no_site_of_two_releases(plugin: str, release_050: Path, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=r"NodeStopped: this process has loaded geraft 0\.5\.0.*: restart"):
        run_upgraded(
            f"import geraft.opening, geraft.objects.app\ninstall()\nimport {plugin}", tmp_path, release_050, ROOT
        )


def test_task_worker_of_0_5_0_starts_a_present_node_and_works_at_its_level(release_050: Path, tmp_path: Path) -> None:
    installed = tmp_path / "installed"
    installed.symlink_to(release_050)
    options = {"members": {"n1": free_addresses(1)[0]}, "timeout_seconds": 60}
    with released_user(environment_of(installed)) as old_web, released_user(environment_of(installed)) as tasks:
        old_web.open(tmp_path / "n1", {}, **options)
        tasks.open(tmp_path / "n1", {}, role="spawn", **options)
        assert tasks.execute("CREATE TABLE t (a)") == []
        installed.unlink()
        installed.symlink_to(ROOT)
        with closing(DatabaseUser()) as new:
            new.open(tmp_path / "n1", {}, role="attach", **options)
            assert new.execute("ALTER TABLE t ADD b DEFAULT 2") == []
            old_web.close()
            wait_until(
                "the level rises", lambda: not new.failure() and new.status("feature_level") == FEATURE_LEVEL, 60
            )
            assert tasks.execute("INSERT INTO t (a) VALUES (1)") == []
            assert new.execute("SELECT * FROM t") == tasks.execute("SELECT * FROM t") == [(1, 2)]
        tasks.close()


def test_worker_of_0_5_0_takes_over_the_node_after_the_upgrade(release_050: Path, tmp_path: Path) -> None:
    """It first imports the write leases when it builds its node."""
    installed = tmp_path / "installed"
    installed.symlink_to(release_050)
    options = {"members": {"n1": free_addresses(1)[0]}, "timeout_seconds": 60}
    with released_user(environment_of(installed)) as first, released_user(environment_of(installed)) as second:
        first.open(tmp_path / "n1", {}, **options)
        second.open(tmp_path / "n1", {}, **options)
        assert second.execute("CREATE TABLE t (a)") == []
        installed.unlink()
        installed.symlink_to(ROOT)
        first.close()
        wait_until("the second worker runs the node", lambda: not second.failure(), 60)
        assert second.execute("INSERT INTO t VALUES (1)") == []
        assert second.execute("SELECT * FROM t") == [(1,)]
        assert second.status("release") == "0.5.0"
        second.close()


@pytest.mark.parametrize(
    ("commit", "release"), [pytest.param("d450a23", "0.6.0", marks=pytest.mark.extended), ("a900b93", "0.7.0")]
)
def test_site_from_0_6_0_on_stays_on_its_release_after_the_upgrade(
    commit: str, release: str, export: Export, tmp_path: Path
) -> None:
    program = f"{DJANGO}install()\nstore().node.wait_for_leader(60){FIRST_USES}"
    assert run_upgraded(program, tmp_path, export(commit, "geraft", "plugins"), ROOT) == release


def test_present_site_opens_its_node_while_no_files_are_installed(tmp_path: Path) -> None:
    assert run_upgraded(f"{DJANGO}install()\nstore().node.wait_for_leader(60){FIRST_USES}", tmp_path, ROOT, tmp_path)


def test_present_command_takes_over_the_node_while_no_files_are_installed(tmp_path: Path) -> None:
    program = f"""
import time
sys.argv = ["manage.py", "report"]
{DJANGO}
reader, writer = os.pipe()
if not (owner := os.fork()):
    store()
    os.write(writer, b"!")
    time.sleep(60)  # runs the node until the parent kills this process
    os._exit(0)
os.read(reader, 1)
store().dict("d")["key"] = 7
was_loaded = "geraft.core.raft" in sys.modules
install()
os.kill(owner, 9)
while not store().node.running:
    time.sleep(0.02)  # polls for the takeover
print(was_loaded, store().dict("d")["key"])
"""
    assert run_upgraded(program, tmp_path, ROOT, tmp_path) == "False 7"


def test_later_worker_of_a_master_imports_no_changed_file(tmp_path: Path) -> None:
    later = shutil.copytree(ROOT / "geraft" / "common", tmp_path / "later" / "geraft" / "common")
    (later / "versions.py").write_text("__version__ = 'later'")
    program = """
import geraft
for _ in range(2):
    if not os.fork():
        print(geraft.__version__, flush=True)
        os._exit(0)
    os.wait()
    install()
"""
    first, second = run_upgraded(program, tmp_path, ROOT, tmp_path / "later").split()
    assert second == first


def test_sources_of_all_plugins_are_kept() -> None:
    assert {f"geraft-{name}" for name in PLUGINS} == {path.parent.name for path in ROOT.glob("plugins/*/setup.cfg")}
