from __future__ import annotations

import pytest

from geraft.runtime.alarms import ALARMS_MAX, PERIOD_SECONDS, AlarmLog


def test_who_causes_alarms_does_not_fill_the_disk_with_them(caplog: pytest.LogCaptureFixture) -> None:
    now = 5.0
    alarms = AlarmLog("n1", lambda: now)
    for number in range(1000):
        alarms.tell(f"entry {number} conflicts")
    said = [record.getMessage() for record in caplog.records]
    assert said[:ALARMS_MAX] == [f"n1: entry {number} conflicts" for number in range(ALARMS_MAX)]
    assert said[ALARMS_MAX:] == ["n1: further alarms are left out for 60 s at most"]
    now += PERIOD_SECONDS
    alarms.tell("another one")
    assert caplog.records[-1].getMessage() == "n1: another one"
