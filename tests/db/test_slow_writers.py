"""The warning about a transaction that keeps other writers waiting."""

from __future__ import annotations

import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest

from geraft.calls.web_requests import request_block
from geraft.db import Connection, keeper, slow_writers
from geraft.testing.cluster import wait_until
from geraft.testing.idle import wait_until_idle

pytestmark = pytest.mark.slow

SLOW_SECONDS = 0.15


@pytest.mark.parametrize("kind", ["plain", "overlapping", "large"])
def test_holder_is_named_once_and_only_if_a_writer_waits(
    store: Any,
    connect: Callable[..., Connection],
    kind: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def warnings() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.name == slow_writers.__name__]

    monkeypatch.setattr(slow_writers, "SLOW_SECONDS", SLOW_SECONDS)
    monkeypatch.setattr(slow_writers, "_take_answer", answers := Mock(wraps=slow_writers._take_answer))
    monkeypatch.setattr(keeper, "warn_if_slow", checks := Mock(wraps=keeper.warn_if_slow))
    holder, waiting = (connect(overlap=kind == "overlapping") for _ in range(2))
    with request_block("POST /a\nb"):
        holder.executescript("BEGIN; UPDATE t SET v = 'a password'")
        line = sys._getframe().f_lineno - 1
    if kind == "large":
        holder._link._acquire_in_log(holder._lease, 60)
    wait_until("the leader has answered twice that no writer waits", lambda: answers.call_count >= 2)
    assert warnings() == []
    with ThreadPoolExecutor(1) as pool, holder:
        written = pool.submit(waiting.execute, "UPDATE t SET v = 2")
        wait_until("the warning is logged", warnings)
        checks.reset_mock()
        wait_until("the keeper has checked both leases three more times", lambda: checks.call_count >= 6)
        wait_until_idle(store)
    written.result()
    (warning,) = warnings()
    assert r"POST /a\nb in process" in warning and f"at {__file__}:{line} in test_holder" in warning
    assert "password" not in warning
