"""Run Django's own tests of caches and sessions on geraft_django, with the clock of this machine.

    pip download --no-deps --no-binary :all: django==5.2.20 && tar xf django-5.2.20.tar.gz
    python plugins/geraft-django/tests/djangos_own.py django-5.2.20

The version should be the installed one. It takes about a minute. With --node at the end the tests run on a real node
with new, temporary files. This module also contains the settings of that run.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

SECRET_KEY = "for Django's tests"
USE_TZ = False
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DATABASES = {name: {"ENGINE": "django.db.backends.sqlite3"} for name in ("default", "other")}
GERAFT: dict[str, object] = {
    "DIRECTORY": os.environ.get("DIRECTORY_OF_THE_NODE", "/nowhere/n1"),
    "LISTEN": "127.0.0.1:7391",
}
GERAFT["REAL_CLUSTER_IN_TESTS"] = bool(os.environ.get("ON_A_NODE"))

CACHE_TESTS = """
from cache.tests import BaseCacheTests, caches_setting_for_tests
from django.test import TestCase, override_settings

@override_settings(CACHES=caches_setting_for_tests(BACKEND="geraft_django.cache.GeraftCache"))
class GeraftCacheTests(BaseCacheTests, TestCase):
    pass
"""
SESSION_TESTS = """
from django.test import SimpleTestCase
from geraft_django.sessions import SessionStore
from sessions_tests.tests import SessionTestsMixin

class GeraftSessionTests(SessionTestsMixin, SimpleTestCase):
    backend = SessionStore
"""


def main() -> int:
    tests = Path(sys.argv[1]).resolve() / "tests"
    (tests / "cache" / "tests_geraft.py").write_text(CACHE_TESTS)
    (tests / "sessions_tests" / "tests_geraft.py").write_text(SESSION_TESTS)
    here = Path(__file__).resolve().parent
    path = os.pathsep.join(filter(None, [str(here), str(here.parent), os.environ.get("PYTHONPATH", "")]))
    labels = ["cache.tests_geraft", "sessions_tests.tests_geraft"]
    command = [sys.executable, "runtests.py", "--settings=djangos_own", "--parallel=1", *labels]
    with TemporaryDirectory() as directory:
        environment = {**os.environ, "PYTHONPATH": path, "DIRECTORY_OF_THE_NODE": f"{directory}/n1"}
        environment["ON_A_NODE"] = "yes" if sys.argv[2:] == ["--node"] else ""
        return subprocess.call(command, cwd=tests, env=environment)


if __name__ == "__main__":
    sys.exit(main())
