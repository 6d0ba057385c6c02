"""StatusPoller asks members in parallel, and a silent member does not delay the others."""

from __future__ import annotations

import threading
from typing import Any

from geraft.admin.watcher import StatusPoller
from geraft.testing.cluster import wait_until


def test_poller_returns_the_last_answer_of_a_slow_member() -> None:
    may_answer = threading.Event()
    may_answer.set()
    asked: list[str] = []

    def ask(address: str) -> dict[str, Any]:
        asked.append(address)
        assert may_answer.wait(60)
        return {"address": address, "role": "follower", "commit_index": len(asked)}

    poller = StatusPoller(ask, patience_seconds=0.05)
    try:
        wait_until("its first answer", lambda: poller.poll("n1:7001").get("commit_index") == 1)
        may_answer.clear()
        assert [poller.poll("n1:7001")["commit_index"] for _ in range(3)] == [1, 1, 1], "its last answer"
        assert poller.poll("n2:7001") == {"address": "n2:7001", "error": "no answer yet"}
        wait_until("a thread asks n2", lambda: "n2:7001" in asked)
        assert sorted(asked) == ["n1:7001", "n1:7001", "n2:7001"], "one request at a time"
        may_answer.set()
        wait_until("both answers", lambda: all("role" in poller.poll(each) for each in ("n1:7001", "n2:7001")))
    finally:
        may_answer.set()
        poller.close()
