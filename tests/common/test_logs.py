"""Loggers: limits, escaping, and independence of logging.config."""

from __future__ import annotations

import logging.config
from pathlib import Path

import pytest

from geraft.common import logs
from geraft.common.logs import Logger


def test_each_log_statement_writes_a_bounded_number_of_warnings(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = Logger("geraft.test")
    for number in range(1000):
        log.warning("%d came", number)
    log.error("another kind")
    assert len(caplog.records) == logs.LINES_MAX + 1
    assert caplog.messages[0] == "0 came"
    assert "left out" in caplog.messages[-2]
    caplog.clear()
    monkeypatch.setattr(logs, "LINES_SECONDS", -1.0)
    for _ in range(100):
        log.warning("time has passed")
    assert len(caplog.records) == 100


def test_logging_configured_after_the_import_keeps_geraft_loggers(tmp_path: Path) -> None:
    """logging.config disables all existing loggers by default."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    ours, other = Logger("geraft.test_of_late_settings"), logging.getLogger("other_package")
    handler = {"class": "logging.FileHandler", "filename": str(tmp_path / "site.log")}
    loggers = [one for one in root.manager.loggerDict.values() if isinstance(one, logging.Logger)]
    disabled = [one.disabled for one in loggers]
    try:
        logging.config.dictConfig({"version": 1, "handlers": {"file": handler}, "root": {"handlers": ["file"]}})
        ours.error("the disk is full")
        other.error("not heard")
    finally:
        for one, was_disabled in zip(loggers, disabled, strict=True):
            one.disabled = was_disabled
        for late in root.handlers[:]:
            root.removeHandler(late)
            late.close()
        root.handlers[:] = handlers
        root.setLevel(level)
    assert (tmp_path / "site.log").read_text() == "the disk is full\n"


def test_text_from_others_can_not_forge_log_lines(caplog: pytest.LogCaptureFixture) -> None:
    message = "no account bob\n2026-12-21 pay eve\x1b[2J\u202e"
    log = Logger("geraft.test")
    log.warning("%s: %d, %s: %s", "/close\r", 409, "Refused", ValueError(message))
    log.info("%(said)s", {"said": "a mapping is left alone"})
    assert caplog.messages[0] == r"/close\r: 409, Refused: no account bob\n2026-12-21 pay eve\x1b[2J\u202e"
    error = ValueError("nothing to escape")
    log.warning("%s", error)
    assert caplog.records[-1].args == (error,), "handlers get what was passed"


def test_recent_line_has_the_formatted_message() -> None:
    Logger("geraft.test").event("%s leads", "n1")
    assert logs.recent[-1].message == "n1 leads"
