"""A site with sessions adds its first class as its guide describes, and keeps its data."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from home_project import project_is_home  # noqa: F401

from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
IMPORTS = "import geraft\nfrom geraft.structures import Structures\n"
DJANGO = """
import django
from django.conf import settings

settings.configure(SECRET_KEY="key", INSTALLED_APPS=["geraft_django"], GERAFT={SETTING})
django.setup()
from geraft_django import store
from geraft_django.sessions import SessionStore

session = SessionStore(cookie.read_text() or None)
visits = session["visits"] = session.get("visits", 0) + 1
session.save()
cookie.write_text(session.session_key)
structures = store()
"""
FLASK = """
import flask, flask_session
from geraft_flask import Geraft
from geraft_flask.cache import GeraftCache

app = flask.Flask("shop")
app.config.update(SECRET_KEY="key")
SETTING
app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=GeraftCache("sessions"))
flask_session.Session(app)

@app.get("/")
def visit():
    flask.session["visits"] = flask.session.get("visits", 0) + 1
    return str(flask.session["visits"])

browser = app.test_client()
browser.set_cookie("session", cookie.read_text())
visits = browser.get("/").text
cookie.write_text(browser.get_cookie("session").value)
structures = shop.object
"""
SCRIPT = """
structures = geraft.open("n1", SETTING, id="n1", members={"n1": os.environ["GERAFT_LISTEN"]})
visits = structures.dict("sessions").incr("ann")
"""
PROGRAM = """
import os, pathlib
from state import *

cookie = pathlib.Path("cookie")
cookie.touch()
{site}
structures.queue("mails").put("welcome")
{call}
print(visits, structures.queue("mails").qsize(), structures.dict("balances").get("ann"))
structures.node.take_snapshot()
"""
GUIDES = {
    "docs/sites/django.md": (DJANGO, "", '"APP": "state.Shop"', "store(Shop)"),
    "docs/sites/flask.md": (FLASK, "shop = Geraft(app)", "shop = Geraft(app, Shop)", "shop.object"),
    "docs/data/structures.md": (SCRIPT, "Structures", "Shop", "structures"),
}
"""For each guide: the site, its setting before and after the change, and the expression for its object."""


@pytest.mark.parametrize("page", GUIDES)
def test_guide_keeps_sessions_and_queues(tmp_path: Path, page: str) -> None:
    site, old_setting, new_setting, shop = GUIDES[page]
    for plugin in re.findall(r"from (geraft_\w+) import", site):
        pytest.importorskip(plugin, reason="make .venv/dev installs it")
    guide = (ROOT / page).read_text()
    (source,) = [code for code in re.findall(r"```python\n(.*?)```", guide, re.DOTALL) if "class Shop(" in code]
    assert f"`{new_setting}`" in guide
    variables = {"GERAFT_DIRECTORY": str(tmp_path / "n1"), "GERAFT_LISTEN": free_addresses(1)[0], "GERAFT_ROLE": "own"}

    def run(state: str, setting: str, call: str = "") -> str:
        (tmp_path / "state.py").write_text(IMPORTS + state)
        program = PROGRAM.format(site=site.replace("SETTING", setting), call=call)
        arguments = [sys.executable, "-B", "-c", program]
        done = subprocess.run(
            arguments, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True, timeout=120
        )
        return done.stdout.strip() or done.stderr

    assert run("", old_setting) == "1 1 None"
    assert 'class Shop(Structures, name="Structures")' in run(source.replace(', name="Structures"', ""), new_setting)
    assert run(source, new_setting, f'{shop}.book("ann", 500)') == "2 2 500"
