from __future__ import annotations

import pytest

from geraft.runtime.reports.node_signals import ALARM_PERIOD_SECONDS, ALARMS_MAX, AlarmLog


def test_number_of_logged_alarms_is_limited(caplog: pytest.LogCaptureFixture) -> None:
    now = 5.0
    alarms = AlarmLog("n1", lambda: now)
    for number in range(1000):
        alarms.report(f"entry {number} conflicts")
    said = [record.getMessage() for record in caplog.records]
    assert said[:ALARMS_MAX] == [f"n1: entry {number} conflicts" for number in range(ALARMS_MAX)]
    assert said[ALARMS_MAX:] == ["n1: further alarms are not logged for up to 60 s"]
    now += ALARM_PERIOD_SECONDS
    alarms.report("another one")
    assert caplog.records[-1].getMessage() == "n1: another one"
