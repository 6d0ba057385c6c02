"""Django sites that 0.8.0 has set up in one cluster keep their data, also while its processes still use the cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from released import Export, environment_of

from geraft.testing.cluster import free_addresses

pytest.importorskip("django", minversion="6")
pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")

SETTINGS = """
import os

SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = os.environ["KEY"], ["*"], "geraft_django.urls"
INSTALLED_APPS = ["geraft_django"]
CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}
TASKS = {"default": {"BACKEND": "geraft_django.tasks.GeraftTasks"}}
SESSION_ENGINE = "geraft_django.sessions"
"""
SHOP = """
import django
django.setup()
import geraft_jobs
from django.core.cache import cache
from django.core.management import call_command
from django.tasks import task
from django.test import Client
from geraft.errors import ConfigError
from geraft_django.sessions import SessionStore

@task
def of_django(text):
    print(text)

@geraft_jobs.task
def of_geraft(text):
    print(text)

geraft_jobs.use("geraft_django:store")

def queue(text):
    of_django.enqueue(text)
    of_geraft.later(text)

def work():
    call_command("geraft_worker", "--until-empty")
    geraft_jobs.tasks.tasks.worker().run(until_empty=True)

def log_in():
    session = SessionStore()
    session["name"] = "ann"
    session.save()
    print(session.session_key)

def try_all():
    print(Client().get("/").status_code)
    for use in (lambda: cache.get("a"), log_in, lambda: of_django.enqueue(""), lambda: of_geraft.later("")):
        try:
            use()
        except ConfigError as error:
            print(str(error).split("GERAFT_SITE=")[1].split()[0])
"""


@pytest.mark.slow
@pytest.mark.extended
def test_sites_keep_their_data_and_an_unknown_key_is_refused(export: Export, tmp_path: Path) -> None:
    old = export("cc549f3", "geraft", "plugins")
    code = tmp_path / "code"
    code.mkdir()
    (code / "settings.py").write_text(SETTINGS)
    (code / "shop.py").write_text(SHOP)
    site = {"GERAFT_DIRECTORY": str(tmp_path / "n1"), "GERAFT_LISTEN": free_addresses(1)[0]}
    old_path = [code, old, *(old / "plugins").iterdir()]

    def run(release: str, key: str, statements: str, **variables: str) -> list[str]:
        path = os.pathsep.join(map(str, old_path if release == "old" else [code]))
        variables |= site | {"PYTHONPATH": path, "DJANGO_SETTINGS_MODULE": "settings", "KEY": key}
        command = [sys.executable, "-c", f"from shop import *; {statements}"]
        done = subprocess.run(
            command, env=environment_of(old) | variables, capture_output=True, text=True, timeout=300, check=False
        )
        assert done.returncode == 0, done.stderr[-3000:]
        return done.stdout.split()

    # The shop has changed its key, and the blog has only sessions, of which 0.8.0 records no site.
    run("old", "leaked", "queue('first'); cache.set('a', 1)")
    assert run("old", "shop", "queue('second'); cache.set('a', 2); print(geraft_jobs.__file__)")[0].startswith(str(old))
    (session,) = run("old", "blog", "log_in()")

    # Old and new processes take turns, so the feature level must stay.
    held = {"GERAFT_CONFIG": "feature_level_max=7"}
    assert run("new", "shop", "print(cache.get('a')); queue('third')", **held) == ["2"]
    assert run("new", "blog", f"print(SessionStore({session!r})['name']); queue('blog')", **held) == ["ann"]
    assert run("old", "shop", "work(); queue('fourth')") == ["first", "second", "third"] * 2

    status, *identities = run("new", "newest", "try_all()")
    assert (status, identities) == ("503", [identities[0]] * 4)
    statements = "work(); print(Client().get('/').status_code); log_in()"
    assert run("new", "newest", statements, GERAFT_SITE=identities[0])[:3] == ["fourth", "fourth", "200"]
    assert run("new", "newest", "try_all()") == [status, *identities], "its session does not make it another site"
    assert run("new", "blog", "work()") == ["blog"] * 2
