"""A site's template 503.html."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")

from flask import Flask
from geraft_flask import Geraft

from geraft.errors import NoLeader, OutcomeUnknown

BROWSER = {"Accept": "text/html,*/*;q=0.8"}


def failing_site(folder: Path, template: str, error: type[Exception] = NoLeader) -> Flask:
    def fail() -> dict[str, str]:
        raise error("cut off")

    (folder / "503.html").write_text(template)
    app = Flask(__name__, template_folder=folder)
    app.config["GERAFT_DIRECTORY"] = str(folder / "n1")
    Geraft(app)
    app.add_url_rule("/", view_func=fail)
    app.context_processor(fail)
    return app


def test_browsers_get_the_template_and_programs_json(tmp_path: Path) -> None:
    client = failing_site(tmp_path, "Back soon at {{ url_for('fail') }}").test_client()
    page = client.get("/", headers=BROWSER)
    assert (page.status_code, page.headers["Retry-After"], page.text) == (503, "1", "Back soon at /")
    assert client.get("/").content_type == "application/problem+json"


def test_template_is_not_used_for_another_status(tmp_path: Path) -> None:
    page = failing_site(tmp_path, "Back soon", OutcomeUnknown).test_client().get("/", headers=BROWSER)
    assert "<h1>Gateway Timeout</h1>" in page.text


def test_error_handler_comes_before_the_template(tmp_path: Path) -> None:
    app = failing_site(tmp_path, "Back soon")
    app.register_error_handler(503, lambda error: ("We are moving", 503))
    assert app.test_client().get("/", headers=BROWSER).text == "We are moving"


@pytest.mark.parametrize("text", ["{% if %}", "{% extends 'gone' %}", "{{ user.name }}"])
def test_failing_template_is_logged_and_replaced(tmp_path: Path, caplog: pytest.LogCaptureFixture, text: str) -> None:
    page = failing_site(tmp_path, text).test_client().get("/", headers=BROWSER)
    assert page.status_code == 503 and "<h1>Service Unavailable</h1>" in page.text
    assert "503.html" in caplog.text
