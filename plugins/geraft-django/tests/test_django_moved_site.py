"""A site that has followed docs/sites/move-in.md behaves as it did before."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
pytest.importorskip("apsw", reason="make .venv/dev installs it")

from geraft.node.spawning import wait_until_unused_process_ends
from geraft.opening import storage_in
from geraft.testing.cluster import free_addresses

PAGE = (Path(__file__).resolve().parents[3] / "docs" / "sites/move-in.md").read_text()
(GUIDE,) = [section for section in PAGE.split("\n## ") if section.startswith("Django\n")]
SETTINGS = "".join(re.findall(r"```python\n# settings.py\n(.*?)```", GUIDE, re.DOTALL))

LOG_IN = """
from django.contrib.auth.models import User
from django.test import Client
client = Client()
client.force_login(User.objects.create(username="ann", is_staff=True))
print(client.cookies["sessionid"].value)
"""
LOG_OUT_EVERYWHERE = """
import os
from django.contrib.sessions.models import Session
from django.test import Client
client = Client(headers={"host": "localhost"})
client.cookies["sessionid"] = os.environ["SESSION"]
before = client.get("/admin/").status_code
Session.objects.all().delete()
print(before, client.get("/admin/").status_code)
"""


def test_lines_of_the_guide_keep_the_other_settings() -> None:
    def old_settings() -> dict[str, Any]:
        return {
            "BASE_DIR": Path("/srv/shop"),
            "INSTALLED_APPS": ("shop",),
            "MIDDLEWARE": ("shop.middleware",),
            "DATABASES": {"default": {"ATOMIC_REQUESTS": True, "TIME_ZONE": "Asia/Tokyo"}, "archive": {"NAME": "a"}},
            "CACHES": {"default": {"TIMEOUT": None, "KEY_PREFIX": "shop"}, "pages": {"LOCATION": "pages"}},
            "STORAGES": {"default": {}, "staticfiles": {"BACKEND": "shop.Static"}, "invoices": {"BACKEND": "shop.S3"}},
            "SESSION_ENGINE": "django.contrib.sessions.backends.cached_db",
            "MEDIA_URL": "/files/",
        }

    expected, moved = old_settings(), old_settings()
    expected["INSTALLED_APPS"] = ["shop", "geraft_django"]
    expected["MIDDLEWARE"] = ["geraft_django.middleware.GeraftMiddleware", "shop.middleware"]
    expected["DATABASES"]["default"] |= {"ENGINE": "geraft_django.db", "NAME": "default", "OPTIONS": {}}
    expected["CACHES"]["default"] |= {"BACKEND": "geraft_django.cache.GeraftCache", "LOCATION": "", "OPTIONS": {}}
    expected["STORAGES"]["default"] = {"BACKEND": "geraft_django.storage.GeraftStorage"}
    exec(SETTINGS, moved)
    assert {name: value for name, value in moved.items() if name.isupper() and name != "GERAFT"} == expected


@pytest.mark.slow
def test_login_survives_the_move_and_ends_with_its_row(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GERAFT_DIRECTORY", str(tmp_path / "n1"))
    (project := tmp_path / "code").mkdir()

    def run(*arguments: str, **variables: str) -> str:
        command = [sys.executable, *arguments]
        output = subprocess.check_output(command, cwd=project, env=os.environ | variables, text=True, timeout=300)
        return output.strip().rpartition("\n")[2]

    run("-m", "django", "startproject", "shop", ".")
    run("manage.py", "migrate")
    session = run("manage.py", "shell", "--command", LOG_IN)
    with (project / "shop" / "settings.py").open("a") as settings:
        settings.write(f"{SETTINGS}GERAFT['LISTEN'] = '{free_addresses(1)[0]}'\n")
    run("manage.py", "geraft", "db", "import", "db.sqlite3")
    assert run("manage.py", "shell", "--command", LOG_OUT_EVERYWHERE, SESSION=session) == "200 302"
    wait_until_unused_process_ends(storage_in(tmp_path / "n1"))


def test_guide_has_the_lines_of_the_readme() -> None:
    readme = (Path(__file__).resolve().parents[3] / "README.md").read_text()
    blocks = re.findall(r"```python\n.*?```", GUIDE, re.DOTALL)
    database, _, _, urls = blocks  # the README has the uploads and the cache of a new project
    assert [block for block in (database, urls) if block not in readme] == []
