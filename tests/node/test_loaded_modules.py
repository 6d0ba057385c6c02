"""Processes whose node runs elsewhere do not load it, and parts that are loaded late still work."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

import geraft
from geraft.common.time_limits import time_limits
from geraft.errors import ConfigError
from geraft.node.opened_node import _import_unless_short
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

for package in ("apsw", "geraft_django", "geraft_flask"):
    pytest.importorskip(package, reason="make .venv/dev installs it")

pytestmark = pytest.mark.slow

SHARED_TYPES = {
    "geraft.core",
    *(f"geraft.core.{name}" for name in ("entries", "frozen", "membership", "messages", "snapshots")),
    "geraft.runtime",
    "geraft.runtime.extension",
    "geraft.runtime.reports",
    *(f"geraft.runtime.reports.{name}" for name in ("measurements", "receiver_names", "retained_signals", "status")),
}
"""The modules of the core and the runtime that only define values and interfaces."""

BEGIN = "import sys\ndirectory, address, role = sys.argv[1:]\n"
END = """
print(*(module.__name__ for name, module in list(sys.modules.items()) if name.startswith(("geraft", "google."))))
"""
AS_COMMAND = "sys.argv = ['manage.py', 'report']\n"
SETTINGS = """
import django
from django.conf import settings
settings.configure(
    SECRET_KEY="key",
    INSTALLED_APPS=["geraft_django"],
    DATABASES={"default": {"ENGINE": "geraft_django.db"}},
    GERAFT={"DIRECTORY": directory, "MEMBERS": {"n1": address}, "ROLE": role},
)
"""
BACKENDS = """
settings.CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}
settings.STORAGES = {"default": {"BACKEND": "geraft_django.storage.GeraftStorage"}}
"""
SETUP = """
django.setup()
from django.core.cache import cache
from django.core.management import call_command
from django.db import connection
def query():
    connection.cursor().execute("SELECT * FROM sqlite_master")
"""
DJANGO = SETTINGS + BACKENDS + SETUP
DJANGO_CALLS = DJANGO + "import geraft_django.middleware, geraft_django.signals; query(); cache.set('key', 1)"
FLASK = """
import flask, geraft_flask
app = flask.Flask("site")
app.config.update(SECRET_KEY="key", GERAFT_DIRECTORY=directory, GERAFT_MEMBERS={"n1": address}, GERAFT_ROLE=role)
extension = geraft_flask.Geraft(app)
"""
SCRIPT = """
import geraft.db, geraft.structures
store = geraft.open(directory, geraft.structures.Structures, members={"n1": address}, role=role)
geraft.db.connect(store).execute("SELECT * FROM sqlite_master")
"""
CLI = """
import contextlib, geraft.cli
with contextlib.suppress(SystemExit):
    geraft.cli.main(["status", "--seeds", address])
"""

Place = tuple[str, str]
"""The directory and the address of a node."""


@pytest.fixture
def unused(tmp_path: Path) -> Place:
    return str(tmp_path / "n1"), free_addresses(1)[0]


@pytest.fixture
def running(unused: Place) -> Iterator[Place]:
    with geraft.open(unused[0], Structures, members={"n1": unused[1]}, role="own"):
        yield unused


def loaded_by(program: str, place: Place, role: str = "") -> set[str]:
    command = [sys.executable, "-c", BEGIN + program + END, *place, role]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    return set(done.stdout.splitlines()[-1].split())


def of_node(modules: set[str]) -> set[str]:
    return {name for name in modules if name.startswith(("geraft.core", "geraft.runtime"))} - SHARED_TYPES


@pytest.mark.parametrize(
    ("program", "role"),
    [
        pytest.param(DJANGO_CALLS, "attach", id="Django worker"),
        pytest.param(AS_COMMAND + DJANGO_CALLS, "", id="Django command"),
        pytest.param(FLASK + "extension.object.dict('d')['key'] = 1", "spawn", id="Flask worker"),
        pytest.param(SCRIPT, "spawn", id="script"),
        pytest.param(CLI, "", id="command line"),
    ],
)
def test_process_beside_the_node_loads_neither_core_nor_runtime(program: str, role: str, running: Place) -> None:
    loaded = loaded_by(program, running, role)
    assert "geraft.client.client" in loaded
    assert of_node(loaded) == set()
    assert not loaded & {"geraft.objects.app", "geraft.pages.app", "geraft.transport.serving.server"}


def test_command_that_lasts_imports_the_node_before_any_takeover(running: Place) -> None:
    program = """
import threading
from geraft.common.time_limits import time_limits
time_limits.local_short_command_seconds = 0.0
is_importing = threading.Event()
sys.addaudithook(lambda event, given: event == "import" and given[0] == "geraft.core.raft" and is_importing.set())
query()
assert is_importing.wait(60)
"""
    assert "geraft.pages.app" in loaded_by(AS_COMMAND + DJANGO + program, running)


def test_import_before_a_takeover_passes_quietly_if_a_late_patch_breaks_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The module raises the error that the locks of a running import raise after monkey.patch_all()."""
    source = "print('begun')\nraise RuntimeError('cannot release un-acquired lock')"
    (tmp_path / "patched_meanwhile.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(time_limits, "local_short_command_seconds", 0.0)
    with (until_stop := threading.Lock()):
        _import_unless_short(["patched_meanwhile"], until_stop, SimpleNamespace(start=lambda run, name: run()))
    assert capsys.readouterr() == ("begun\n", "")


def test_check_of_a_database_loads_neither_client_nor_structures(unused: Place) -> None:
    loaded = loaded_by(AS_COMMAND + SETTINGS + SETUP + "call_command('check')", unused)
    assert "geraft_django.db.base" in loaded
    assert not loaded & {"geraft.client", "geraft.core", "geraft.runtime", "geraft.objects", "google.protobuf"}


def test_check_of_a_cache_and_uploads_loads_neither_client_nor_structures(unused: Place) -> None:
    program = "from geraft_django import middleware, sessions, storage, store, urls; call_command('check')"
    loaded = loaded_by(AS_COMMAND + DJANGO + program, unused)
    assert "geraft_django.cache" in loaded
    assert not loaded & {"geraft.client", "geraft.core", "geraft.runtime", "geraft.structures.base", "google.protobuf"}


def test_django_service_loads_the_structures_with_the_site(unused: Place) -> None:
    assert {"geraft.structures.store", "geraft.frameworks.fills"} <= loaded_by(DJANGO, unused, "attach")


@pytest.mark.parametrize("site", [DJANGO, FLASK], ids=["Django", "Flask"])
def test_service_that_may_run_the_node_loads_it_with_the_site(site: str, unused: Place) -> None:
    assert {"geraft.client.client", "geraft.runtime.node_runtime"} <= loaded_by(site, unused)


def test_spawn_rejects_arguments_before_it_writes(unused: Place) -> None:
    with pytest.raises(ConfigError, match="join needs advertise or listen"):
        geraft.open(unused[0], Structures, id="n1", join=[unused[1]], role="spawn")
    assert not Path(unused[0]).exists()


def test_mock_of_the_public_store_does_not_affect_the_database(running: Place) -> None:
    program = "from unittest import mock\nwith mock.patch('geraft_django.store'): query()"
    loaded_by(AS_COMMAND + DJANGO + program, running)


def test_exit_handler_of_a_command_makes_the_first_query(unused: Place) -> None:
    loaded_by(AS_COMMAND + DJANGO + "import atexit; atexit.register(query)", unused)


def test_exit_handler_from_before_the_first_query_still_has_the_node(unused: Place) -> None:
    loaded_by(AS_COMMAND + DJANGO + "import atexit; atexit.register(query); query()", unused)


def test_idle_connection_closes_quietly_after_python_has_cleared_the_late_modules(unused: Place) -> None:
    program = """
import io
from django.core.files.storage import default_storage
default_storage.open(default_storage.save("name", io.BytesIO(b"content"))).read()
"""
    loaded_by(AS_COMMAND + DJANGO + program, unused)


def test_threads_of_a_command_make_their_first_calls_at_once(unused: Place) -> None:
    program = """
import threading, geraft_django
from django.core.files.storage import default_storage
for call in (query, lambda: cache.set("a", 1), lambda: geraft_django.store(), lambda: default_storage.exists("a")) * 2:
    threading.Thread(target=call).start()
"""
    loaded_by(AS_COMMAND + DJANGO + program, unused)


@pytest.mark.parametrize("package", ["geraft.objects", "geraft.db.adapter", "geraft.structures", "geraft.client"])
def test_package_that_is_loaded_late_imports_none_of_its_modules(package: str, unused: Place) -> None:
    """A thread that imports a module locks it, and waits for the package. The package must not wait for that module."""
    assert [name for name in loaded_by(f"import {package}", unused) if name.startswith(f"{package}.")] == []


def test_node_is_imported_with_the_switch_interval_of_a_scan(unused: Place) -> None:
    program = """
import geraft_django
microseconds = []
def note(event, arguments):
    if event == "import" and arguments[0] == "geraft.core.raft":
        microseconds.append(round(sys.getswitchinterval() * 1e6, -1))
sys.addaudithook(note)
geraft_django.store().node.stop()
assert (microseconds, sys.getswitchinterval()) == ([10], 0.005)
"""
    loaded_by(AS_COMMAND + DJANGO + program, unused)


def test_fork_waits_for_the_late_import_of_another_thread(unused: Place) -> None:
    program = """
import os, threading
from geraft.threads import late_imports
has_begun, may_end, is_complete = threading.Event(), threading.Event(), threading.Event()
late_imports._sleep = lambda seconds: may_end.set()
def load():
    with late_imports.late_import():
        has_begun.set()
        may_end.wait()
        is_complete.set()
threading.Thread(target=load, daemon=True).start()
has_begun.wait()
if not os.fork():
    with late_imports.late_import():
        os._exit(not is_complete.is_set())
assert os.wait()[1] == 0
"""
    loaded_by(program, unused)
