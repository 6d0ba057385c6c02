"""The warning about a transaction that keeps other writers waiting."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from geraft.calls.web_requests import request_block
from geraft.db import Connection, slow_writers
from geraft.testing.cluster import wait_until

SLOW_SECONDS = 0.15


@pytest.mark.parametrize("kind", ["plain", "overlapping", "large"])
def test_holder_is_named_once_and_only_if_a_writer_waits(
    connect: Callable[..., Connection], kind: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def warnings() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.name == slow_writers.__name__]

    monkeypatch.setattr(slow_writers, "SLOW_SECONDS", SLOW_SECONDS)
    holder, waiting = (connect(overlap=kind == "overlapping") for _ in range(2))
    with request_block("POST /a\nb"):
        holder.executescript("BEGIN; UPDATE t SET v = 'a password'")
        line = sys._getframe().f_lineno - 1
    if kind == "large":
        holder._link._acquire_in_log(holder._lease, 10)
    time.sleep(3 * SLOW_SECONDS)  # time for a warning that must not come
    assert warnings() == []
    with ThreadPoolExecutor(1) as pool, holder:
        written = pool.submit(waiting.execute, "UPDATE t SET v = 2")
        wait_until("the warning is logged", warnings)
        time.sleep(3 * SLOW_SECONDS)  # time for a second one
    written.result()
    (warning,) = warnings()
    assert r"POST /a\nb in process" in warning and f"at {__file__}:{line} in test_holder" in warning
    assert "password" not in warning
