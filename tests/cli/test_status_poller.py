"""Members are asked side by side, and none that is silent holds up the others."""

from __future__ import annotations

import threading
from typing import Any

from geraft.cli.monitoring.watcher import Answers
from geraft.testing.cluster import wait_until


def test_a_member_that_takes_its_time_is_shown_as_it_was_until_it_answers_or_fails() -> None:
    may_answer = threading.Event()
    may_answer.set()
    asked: list[str] = []

    def ask(address: str) -> dict[str, Any]:
        asked.append(address)
        assert may_answer.wait(60)
        return {"address": address, "role": "follower", "commit_index": len(asked)}

    answers = Answers(ask, patience_seconds=0.05)
    try:
        wait_until("its first answer", lambda: answers.of("n1:7001").get("commit_index") == 1)
        may_answer.clear()
        assert [answers.of("n1:7001")["commit_index"] for _ in range(3)] == [1, 1, 1], "what it said last"
        assert answers.of("n2:7001") == {"address": "n2:7001", "error": "no answer yet"}
        assert sorted(asked) == ["n1:7001", "n1:7001", "n2:7001"], "one question at a time"
        may_answer.set()
        wait_until("both answers", lambda: all("role" in answers.of(each) for each in ("n1:7001", "n2:7001")))
    finally:
        may_answer.set()
        answers.close()
