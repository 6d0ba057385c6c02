"""What others can cause does not fill the log."""

from __future__ import annotations

import pytest

from geraft.common import logs
from geraft.common.logs import Logger


def test_one_place_writes_a_bounded_number_of_warnings(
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
