"""Failed requests reach the error tracker, at a limited rate."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("cachelib", reason="the plugin does not require it")
pytest.importorskip("limits", reason="the plugin does not require it")
pytest.importorskip("sqlalchemy", reason="the plugin does not require it")

from flask import Flask, got_request_exception, request
from geraft_flask import Geraft, current_geraft
from geraft_flask.cache import GeraftCache
from geraft_flask.rate_limits import GeraftStorage
from sqlalchemy.exc import OperationalError

from geraft.errors import NoLeader, OutcomeUnknown, Refused
from geraft.frameworks import failure_reports

ERRORS = {
    "outage": NoLeader,
    "unknown": OutcomeUnknown,
    "refused": Refused,
    "wrapped": lambda message: OperationalError("COMMIT", (), NoLeader(message)),
}


@pytest.fixture
def app(tmp_path: Path) -> Iterator[Flask]:
    app = Flask(__name__)
    app.config.update(GERAFT_DIRECTORY=str(tmp_path / "n1"), SECRET_KEY="for tests", TESTING=True)

    @app.get("/fail/<how>")
    def fail(how: str) -> str:
        GeraftCache().set("key", "value")
        GeraftStorage().incr("visitor", 60)
        if "credit" in request.args:
            current_geraft.dict("balances").incr("ann", 100)
        if "nested" in request.args:
            app.test_client().get("/")
        raise ERRORS[how]("cut off")

    with Geraft(app).cluster_in_memory():
        yield app


def test_outage_hides_no_half_done_request(app: Flask, caplog: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failure_reports, "monotonic", lambda: 0.0)
    signalled = []
    failures = ["outage"] * 8 + ["wrapped?credit", "unknown", "refused"]
    with got_request_exception.connected_to(lambda _, exception, **others: signalled.append(type(exception)), app):
        statuses = [app.test_client().get(f"/fail/{how}").status_code for how in failures]
    assert statuses == [503] * 8 + [409, 504, 409]
    logged = [one.exc_info[0] for one in caplog.records if one.levelno == logging.ERROR]
    assert logged == signalled == [NoLeader] * 3 + [OperationalError, OutcomeUnknown]

    caplog.clear()
    monkeypatch.setattr(failure_reports, "monotonic", lambda: failure_reports.PERIOD_SECONDS)
    app.test_client().get("/fail/outage")
    assert [one.getMessage() for one in caplog.records if one.levelno == logging.ERROR] == [
        "5 more requests have failed with status 503 (NoLeader), and were logged only as warnings",
        "GET /fail/outage: 503, NoLeader: cut off",
    ]


def test_nested_request_keeps_the_record_of_writes(app: Flask) -> None:
    assert app.test_client().get("/fail/outage?credit&nested").status_code == 409


def fail_again(*arguments: Any, **others: Any) -> Any:
    raise NoLeader("still cut off")


def test_failing_report_does_not_break_the_answer(app: Flask, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app.logger, "callHandlers", fail_again)
    with got_request_exception.connected_to(fail_again, app):
        assert [app.test_client().get("/fail/outage").status_code for _ in range(5)] == [503] * 5
        assert app.test_client().get("/fail/outage?credit").status_code == 409


def test_write_of_a_report_is_no_change_of_the_request(app: Flask) -> None:
    app.after_request(fail_again)
    with got_request_exception.connected_to(lambda _, **others: current_geraft.queue("mail").put("a report"), app):
        assert app.test_client().get("/fail/outage").status_code == 503
