"""wait_for and notify within one process."""

from __future__ import annotations

import pytest

from geraft.threads.waiters import Waiter
from geraft.watches import notifications
from geraft.watches.notifications import notify, wait_for
from geraft.watches.topics import Prefixed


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


def test_key_ends_only_the_pauses_of_its_prefixes() -> None:
    prefixes = ["eu/", "us/", b"eu/", ""]
    waiters = [Waiter() for _ in prefixes]
    waits = [
        notifications._Wait(notifications._prefixes_by_topic([Prefixed("prices", prefix)]), waiter)
        for prefix, waiter in zip(prefixes, waiters, strict=True)
    ]
    for waiter, wait in zip(waiters, waits, strict=True):
        waiter.block_whole_thread()
        wait.register()
    notify("prices", "eu/tea")
    assert [waiter.done for waiter in waiters] == [True, False, False, True]
    notify("prices")
    assert all(waiter.done for waiter in waiters) and "prices" not in notifications._waiting
