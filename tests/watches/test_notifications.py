"""wait_for and notify within one process."""

from __future__ import annotations

import pytest

from geraft.watches import notifications
from geraft.watches.notifications import notify, wait_for


@pytest.fixture
def no_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the pauses so long that only a notification ends a wait."""
    monkeypatch.setattr(notifications, "PAUSE_SECONDS", 3600.0)
    monkeypatch.setattr(notifications, "PAUSE_SECONDS_MAX", 3600.0)


@pytest.mark.usefixtures("no_polling")
@pytest.mark.parametrize("notified", [["a"], [("b", "name")], ["a", ("b", "name"), "a"]])
def test_any_topic_of_a_set_ends_the_pause(notified: list[object]) -> None:
    answers = [None, "found"]

    def look() -> str | None:
        for topic in notified:
            notify(topic)
        return answers.pop(0)

    assert wait_for(look, frozenset({"a", ("b", "name")}), None) == "found"
    assert not {"a", ("b", "name")} & set(notifications._waiting)
