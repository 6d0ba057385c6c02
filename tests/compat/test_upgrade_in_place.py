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
from geraft.common.versions import __version__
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
def release_080(export: Export) -> Path:
    return export("cc549f3", "geraft", "plugins")


def run_upgraded(program: str, directory: Path, old: Path, new: Path) -> str:
    """Run a program with the old sources, which its call of install() replaces. Return its output."""
    (directory / "installed").symlink_to(old)
    return run(directory / "installed", "-c", BEGIN + program, directory, new, *free_addresses(1)).decode().strip()


def test_task_worker_of_0_8_0_starts_a_present_node(release_080: Path, tmp_path: Path) -> None:
    installed = tmp_path / "installed"
    installed.symlink_to(release_080)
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
            wait_until("a present node runs", lambda: not new.failure() and new.status("release") == __version__, 60)
            assert tasks.execute("INSERT INTO t (a) VALUES (1)") == []
            assert new.execute("SELECT * FROM t") == tasks.execute("SELECT * FROM t") == [(1, 2)]
        tasks.close()


def test_worker_of_0_8_0_takes_over_the_node_after_the_upgrade(release_080: Path, tmp_path: Path) -> None:
    installed = tmp_path / "installed"
    installed.symlink_to(release_080)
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
        assert second.status("release") == "0.8.0"
        second.close()


def test_site_of_0_8_0_stays_on_its_release_after_the_upgrade(release_080: Path, tmp_path: Path) -> None:
    program = f"{DJANGO}install()\nstore().node.wait_for_leader(60){FIRST_USES}"
    assert run_upgraded(program, tmp_path, release_080, ROOT) == "0.8.0"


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
