"""Responses of a Django site to its visitors, and messages to its developers."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import unittest
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from django.conf import settings
from django.core.cache import cache
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import ManagementUtility
from django.test import Client, SimpleTestCase, override_settings
from django.views.debug import ExceptionReporter
from geraft_django import conf, signals, store
from geraft_django.test import GeraftTestMixin

import geraft.signals
from geraft.errors import ConfigError, NoLeader
from geraft.security.secret import new_secret

SECRET = new_secret()
GOOD = {"DIRECTORY": "/srv/site/n1", "ID": "n1", "MEMBERS": {"n1": "10.0.0.1:7001"}, "INSECURE": True}


def test_session_survives_an_outage_of_the_cluster(cluster: Any) -> None:
    browser = Client(raise_request_exception=False)
    assert browser.get("/").content == b"1 of 1"
    assert browser.get("/").content == b"2 of 2"
    cluster.unreachable = NoLeader("1 of 3 voters answers: 10.0.0.1")
    answer = browser.get("/")
    assert (answer.status_code, answer["Retry-After"]) == (503, "1")
    assert "10.0.0.1" not in answer.content.decode()
    cluster.unreachable = None
    assert browser.get("/").content == b"3 of 3"
    cluster.pass_time(settings.SESSION_COOKIE_AGE)
    assert browser.get("/").content == b"1 of 4"


def test_no_visitor_is_logged_out_while_the_cluster_is_unreachable(cluster: Any) -> None:
    ann, bob = Client(raise_request_exception=False), Client(raise_request_exception=False)
    assert ann.get("/enter/ann").status_code == 200
    cluster.unreachable = NoLeader("cut off")
    assert ann.get("/who").status_code == 503
    assert bob.get("/enter/bob").status_code == 503, "his session is saved after the view, by a middleware"
    cluster.unreachable = None
    assert ann.get("/who").content == b"ann"


@pytest.mark.parametrize(("how", "status"), [("refused", 409), ("unknown", 504), ("bug", 500)])
def test_errors_of_views_become_responses(cluster: Any, how: str, status: int) -> None:
    answer = Client(raise_request_exception=False).get(f"/fail/{how}", headers={"Accept": "application/json"})
    assert answer.status_code == status
    if how == "refused":
        assert json.loads(answer.content)["detail"] == "the balance is 3"


def test_visitor_sees_own_writes_on_any_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        override_settings(GERAFT={**GOOD, "CONSISTENCY": "own_writes"}),
        GeraftTestMixin.cluster_in_memory() as cluster,
    ):
        asked = []
        read = cluster.read

        def noted(*args: Any, min_index: int = 0, **others: Any) -> bytes:
            asked.append(min_index)
            return read(*args, **others)

        monkeypatch.setattr(cluster, "read", noted)
        browser = Client()
        browser.get("/")
        index = cluster.index
        assert browser.cookies["geraft"]["httponly"]
        asked.clear()
        browser.get("/total")
        assert asked[0] == index, "his first read waits for what he wrote in his last request"
        browser.cookies["geraft"] = "999999:forged"
        asked.clear()
        browser.get("/total")
        assert asked[0] == 0


@pytest.mark.parametrize(
    ("setting", "used"), [("stale", "linearizable"), ("own_writes", "linearizable"), ("lease", "lease")]
)
def test_sessions_and_locks_never_read_stale(setting: str, used: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with override_settings(GERAFT={**GOOD, "CONSISTENCY": setting}), GeraftTestMixin.cluster_in_memory() as cluster:
        asked = []
        read = cluster.read

        def noted(request: bytes, consistency: str = "", *args: Any, **others: Any) -> bytes:
            asked.append(consistency)
            return read(request, consistency, *args, **others)

        monkeypatch.setattr(cluster, "read", noted)
        browser, lock = Client(), cache.lock("report")
        browser.get("/enter/ann")
        asked.clear()
        assert browser.get("/who").content == b"ann"
        assert not lock.locked()
        assert set(asked) == {used}


def test_reason_of_a_failed_readiness_is_only_in_the_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "n1").write_text("no directory")
    with override_settings(GERAFT={"DIRECTORY": tmp_path / "n1"}, MIDDLEWARE=[]):
        answer = Client().get("/health/")
    assert (answer.status_code, json.loads(answer.content)) == (503, {"ready": False})
    assert str(tmp_path / "n1") in caplog.text


@pytest.mark.slow
def test_modules_can_be_imported_before_the_settings_are_configured() -> None:
    program = """
import importlib, os, pkgutil
os.environ.pop("DJANGO_SETTINGS_MODULE", None)
import django, geraft_django
for module in pkgutil.walk_packages(geraft_django.__path__, "geraft_django."):
    is_loaded_by_the_app = module.name == "geraft_django.db.dbbackup"  # django-dbbackup itself needs the settings
    if not is_loaded_by_the_app and (module.name != "geraft_django.tasks" or django.VERSION >= (6, 0)):
        importlib.import_module(module.name)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


def test_log_has_no_complete_session_key(cluster: Any, caplog: pytest.LogCaptureFixture) -> None:
    visitor = Client()
    visitor.get("/enter/ann")
    key = visitor.cookies["sessionid"].value
    with override_settings(SECRET_KEY="a newer key"):
        assert visitor.get("/who").content == b"a stranger"
    assert "was written under another SECRET_KEY" in caplog.text
    assert key not in caplog.text and key[:8] not in caplog.text


class RolledBack(GeraftTestMixin, SimpleTestCase):
    """Run by a test below: each of its tests finds the writes of the class, and none of the other test."""

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        store().dict("accounts")["ann"] = 5

    def test_one(self) -> None:
        self.assertEqual(store().dict("accounts").incr("ann"), 6)
        cache.set("a", 1, 60)
        self.cluster.pass_time(60)
        self.assertIsNone(cache.get("a"))

    def test_the_health_page(self) -> None:
        self.assertEqual(self.client.get("/health/").status_code, 200)
        self.cluster.unreachable = NoLeader("cut off")
        self.assertEqual(self.client.get("/health/").status_code, 503)

    test_other = test_one


def test_test_case_rolls_the_cluster_back() -> None:
    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromTestCase(RolledBack)(result)
    assert (result.testsRun, result.errors, result.failures) == (3, [], [])


def test_every_signal_of_geraft_reaches_receivers_of_django() -> None:
    assert set(signals.__all__) == set(geraft.signals.__all__)
    received = []

    def receive(sender: Any, **details: Any) -> None:
        received.append((sender, details["index"]))
        raise ValueError("a receiver that fails")

    for name in signals.__all__:
        ours, theirs = getattr(signals, name), getattr(geraft.signals, name)
        others = list(theirs.receivers_for(ours))
        ours.connect(receive)
        ours.connect(receive)
        (bridge,) = [one for one in theirs.receivers_for(ours) if one not in others]
        bridge(ours, index=5)
        ours.disconnect(receive)
        assert bridge not in list(theirs.receivers_for(ours)), "it costs nothing without a receiver"
    assert received == [(getattr(signals, name), 5) for name in signals.__all__]


def cache_with(**options: Any) -> dict[str, Any]:
    return {"CACHES": {"default": {"BACKEND": "geraft_django.cache.GeraftCache", "OPTIONS": options}}}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({}, None),
        ({"GERAFT": None}, "GERAFT must be a dict"),
        ({"GERAFT": {**GOOD, "Directroy": "x"}}, "did you mean DIRECTORY?"),
        ({"GERAFT": {}}, None),
        ({"GERAFT": {"DIRECTORY": Path("/srv/site/n1")}}, None),
        ({"GERAFT": {**GOOD, "DIRECTORY": "n1"}}, "is the relative path n1"),
        ({"GERAFT": {**GOOD, "DIRECTORY": '"/srv/site/n1"\r'}}, None),
        ({"GERAFT": {**GOOD, "DIRECTORY": "$HOME/n1"}}, """["DIRECTORY"]: '$HOME/n1' has an unexpanded"""),
        ({"GERAFT": {**GOOD, "ID": "n2"}}, 'is not in GERAFT["MEMBERS"]'),
        ({"GERAFT": {**GOOD, "MEMBERS": {"n1": "10.0.0.1"}}}, "10.0.0.1"),
        ({"GERAFT": {**GOOD, "CONFIG": {"heartbeat_interval": 1}}}, "heartbeat_interval"),
        ({"GERAFT": {**GOOD, "INSECURE": False}}, "other machines reach 10.0.0.1:7001"),
        ({"GERAFT": {**GOOD, "INSECURE": False, "LISTEN": "[::]:7001"}}, "other machines reach [::]:7001"),
        ({"GERAFT": {**GOOD, "INSECURE": False, "SECRET": SECRET}}, None),
        ({"GERAFT": {**GOOD, "SECRET": "short"}}, "needs at least 32"),
        ({"GERAFT": {**GOOD, "SECRET": SECRET, "TLS_DIR": "/nowhere"}}, "pass only one of secret and tls"),
        ({"GERAFT": {**GOOD, "ID": None, "MEMBERS": '"a=127.0.0.1:7001, b=198.51.100.1:7001"\r'}}, None),
        ({"GERAFT": {**GOOD, "ID": None, "MEMBERS": "b=198.51.100.1:7001"}}, 'correct the list, or set GERAFT["ID"]'),
        ({"GERAFT": {**GOOD, "MEMBERS": "10.0.0.1:7001"}}, "'10.0.0.1:7001' is not of the form id=host:port"),
        ({"GERAFT": {**GOOD, "INSECURE": "0"}}, "other machines reach 10.0.0.1:7001"),
        ({"GERAFT": {**GOOD, "INSECURE": "true\r", "TIMEOUT_SECONDS": "5", "CONFIG": "trailing_entries=9"}}, None),
        ({"GERAFT": {**GOOD, "EXACTLY_ONCE": 2}}, 'GERAFT["EXACTLY_ONCE"]: it must be true or false'),
        ({"GERAFT": {**GOOD, "CONSISTENCY": "fresh"}}, 'GERAFT["CONSISTENCY"]: it must be one of linearizable'),
        ({"GERAFT": {**GOOD, "ROLE": "leader"}}, 'GERAFT["ROLE"]: it must be one of'),
        ({"GERAFT": {**GOOD, "TIMEOUT_SECONDS": "5s"}}, 'GERAFT["TIMEOUT_SECONDS"]: it must be a number'),
        ({"GERAFT": {**GOOD, "OPEN_TIMEOUT_SECONDS": -1}}, 'GERAFT["OPEN_TIMEOUT_SECONDS"]: it must be a number'),
        ({"GERAFT": {**GOOD, "TLS_DIR": "/nowhere"}}, "no node can start on this machine: /nowhere"),
        ({"GERAFT": {**GOOD, "INSECURE": False, "MEMBERS": {"n1": "127.0.0.2:7001"}}}, None),
        ({"GERAFT": {**GOOD, "APP": "shop.Missing"}}, "can't be imported"),
        ({"GERAFT": {**GOOD, "APP": 5}}, "must be a class"),
        ({"GERAFT": {**GOOD, "APP": "collections.Counter"}}, "must make a ReplicatedObject"),
        ({"GERAFT": {**GOOD, "APP": "geraft.ReplicatedObject"}}, "no room for a cache"),
        (cache_with(MAX_ENTRIES=5, CONSISTENCY="stale"), None),
        (cache_with(MAX_ENTRYS=5), "there is no 'MAX_ENTRYS'; there are MAX_ENTRIES"),
        (cache_with(CONSISTENCY="own_writes"), "set it in GERAFT"),
        (cache_with(TIMEOUT_SECONDS="x"), "the OPTIONS of the cache 'default': TIMEOUT_SECONDS: it must be a number"),
        ({"MEDIA_ROOT": "/srv/site"}, "shows to everybody"),
        ({"GERAFT": {**GOOD, "CONSISTENCY": "own_writes"}, "MIDDLEWARE": []}, "needs a cookie"),
        ({"MIDDLEWARE": settings.MIDDLEWARE[::-1]}, "does not stand first"),
    ],
)
def test_checks_report_wrong_settings_before_a_start(changed: dict[str, Any], expected: str | None) -> None:
    with override_settings(**{"GERAFT": GOOD, **changed}):
        found = run_checks(tags=["geraft"])
    assert len(found) == (expected is not None), found
    assert expected is None or expected in found[0].msg


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"JOIN": "127.0.0.1:1, 127.0.0.2:1", "MEMBERS": None}, "geraft: no node answers"),
        ({"MEMBERS": ["127.0.0.1:1"]}, 'manage.py geraft: GERAFT["MEMBERS"]: it must be a dict'),
        ({"JOIN": "127.0.0.1", "MEMBERS": None}, 'geraft: GERAFT["JOIN"]: an address must be host:port'),
    ],
)
def test_command_uses_the_members_in_the_settings_and_reports_errors_there(
    changed: dict[str, Any], expected: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with override_settings(GERAFT={**GOOD, **changed}), pytest.raises(SystemExit) as ended:
        ManagementUtility(["manage.py", "geraft", "status", "--check"]).execute()
    assert expected in f"{ended.value.code}\n{capfd.readouterr().err}"


def test_variables_complete_the_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"DIRECTORY": "/srv/n1", "MEMBERS": "n1=127.0.0.1:1,n2=127.0.0.1:2", "ID": "n1"}.items():
        monkeypatch.setenv(f"GERAFT_{name}", value)
    members = {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2"}
    for given, expected, warnings in (
        ({}, ("/srv/n1", members), []),
        ({"DIRECTORY": "/srv/n2", "MEMBERS": None}, ("/srv/n2", members), []),
        ({"MEMBERS": members}, ("/srv/n1", members), []),
        ({"MEMBERS": "n1=127.0.0.1:1"}, ("/srv/n1", {"n1": "127.0.0.1:1"}), ["geraft.W004"]),
        ({"JOIN": "127.0.0.1:2", "LISTEN": "127.0.0.1:1"}, ("/srv/n1", None), ["geraft.W004"]),
    ):
        with override_settings(GERAFT=given):
            found = conf.read_settings()
            assert (found.directory, found.members) == expected
            assert [one.id for one in run_checks(tags=["geraft"])] == warnings
    monkeypatch.setenv("GERAFT_ROLE", "leader")
    assert [one.msg.partition(":")[0] for one in run_checks(tags=["geraft"])] == ["GERAFT_ROLE"]


@pytest.mark.filterwarnings("ignore:Overriding setting DATABASES")  # only the checks read it
@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"MEDIA_ROOT": "/srv/media"}, "geraft.W005"),
        ({"CACHES": {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}}, "geraft.W006"),
        ({"SESSION_ENGINE": "django.contrib.sessions.backends.file"}, "geraft.W007"),
        ({"DATABASES": {"default": {"ENGINE": "geraft_django.db", "ATOMIC_REQUESTS": True}}}, "geraft.W008"),
    ],
)
def test_checks_warn_about_what_does_not_suit_several_machines(changed: dict[str, Any], expected: str) -> None:
    on_one_machine = {expected} & {"geraft.W007", "geraft.W008"}
    for members, warnings in ("n1=127.0.0.1:1", on_one_machine), ("n1=127.0.0.1:1,n2=n2:2", {expected}):
        with override_settings(GERAFT={**GOOD, "MEMBERS": members}, **changed):
            assert {one.id for one in run_checks(tags=["geraft"])} == warnings


GUIDE = "docs/sites/django.md"


def examples_of(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (Path(__file__).resolve().parents[3] / page).read_text(), re.DOTALL)


@pytest.mark.filterwarnings("ignore:Overriding setting DATABASES")  # only the checks read it
@pytest.mark.parametrize("page", [GUIDE, "plugins/geraft-django/README.md"])
def test_documented_settings_are_valid(monkeypatch: pytest.MonkeyPatch, page: str) -> None:
    code = "".join(code for code in examples_of(page) if code.startswith("# settings.py"))
    given: dict[str, Any] = {}
    exec(code, {"BASE_DIR": Path("/srv/site")}, given)
    assert "geraft_django" in given.pop("INSTALLED_APPS")
    given["MIDDLEWARE"] = [one for one in given.get("MIDDLEWARE", ()) if one is not ...]
    monkeypatch.setenv("GERAFT_SECRET", SECRET)
    given["GERAFT"]["ADVERTISE"] = "10.0.0.1:7001"  # as if this were that machine
    with override_settings(**given):
        assert run_checks() == []


def test_views_in_the_guide_work(cluster: Any) -> None:
    names: dict[str, Any] = {"__name__": "views"}
    for code in examples_of(GUIDE):
        if not code.startswith("# settings.py"):
            exec(code, names)
    assert (store().dict("accounts")["ann"], store().queue("mails").qsize()) == (5, 1)


@pytest.mark.parametrize(
    "changed",
    [
        {"SECRET": SECRET, "MEMBERS": {"n1": "no port"}},
        {"SECRET": SECRET, "ROLE": "leader"},
        {"SECRET": f"{SECRET},short"},
        {"SECRET": f"{SECRET} with a space"},
        {"SECRET": SECRET.encode()},
        {"SECRET": SECRET, "CONFIG": {"heartbeat": 1}},
        {"SECRETS": SECRET},
        {"BACKUP_URL": f"ftp://ann:{SECRET}@127.0.0.1/shop", "CONFIG": {"heartbeat": 1}},
    ],
)
def test_debug_page_does_not_show_the_secret(changed: dict[str, Any]) -> None:
    with override_settings(GERAFT={**GOOD, **changed}, DEBUG=True):
        del changed  # the page shows the variables of this frame too
        try:
            store()
        except (ImproperlyConfigured, ConfigError) as error:
            page = ExceptionReporter(None, type(error), error, error.__traceback__).get_traceback_html()
    assert ("Local vars" in page, SECRET in page) == (True, False)
