"""`dbrestore` of django-dbbackup brings back the whole database, or fails."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from geraft.testing.ports import free_addresses

pytest.importorskip("dbbackup", reason="django-dbbackup is optional")

pytestmark = pytest.mark.slow

SITE = """
import django
from django.conf import settings
from django.core.management import CommandError, call_command
settings.configure(
    SECRET_KEY="key",
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "dbbackup", "geraft_django"],
    DATABASES={"default": {"ENGINE": "geraft_django.db", "NAME": "shop"}},
    STORAGES={"dbbackup": {"BACKEND": "django.core.files.storage.FileSystemStorage", "OPTIONS": {"location": "saved"}}},
)
django.setup()
from django.contrib.auth.models import User
from django.db import connection
def show():
    print(*User.objects.order_by("username"), connection.cursor().execute("SELECT x FROM raw").fetchone()[0])

call_command("migrate", verbosity=0)
User.objects.create(username="ann")
connection.cursor().execute("CREATE TABLE raw (x numeric)").execute("INSERT INTO raw VALUES (%s)", [48.001417000000004])
call_command("dumpdata", "auth.user", output="old.json", verbosity=0)
call_command("dbbackup", compress=True, verbosity=0)
User.objects.create(username="bob")
try:
    call_command("dbrestore", input_path="old.json", interactive=False, verbosity=0)
except CommandError as error:
    print("flush" in str(error))
show()
call_command("dbrestore", uncompress=True, interactive=False, verbosity=0)
show()
"""


def test_dbrestore_removes_later_rows_and_refuses_json(tmp_path: Path) -> None:
    variables = os.environ | {"GERAFT_DIRECTORY": str(tmp_path / "n1"), "GERAFT_LISTEN": free_addresses(1)[0]}
    printed = subprocess.check_output([sys.executable, "-c", SITE], cwd=tmp_path, env=variables, text=True, timeout=300)
    assert printed.splitlines() == ["True", "ann bob 48.001417000000004", "ann 48.001417000000004"]
