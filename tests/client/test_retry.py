"""The error of a call after several attempts."""

from __future__ import annotations

import time
from typing import Any

import pytest

from geraft.client import retry
from geraft.client.retry import retry_until
from geraft.errors import GeraftError, LeaseLost, NodeStopped, NoLeader, OutcomeUnknown, Refused, SessionExpired
from geraft.structures.coordination.claims import retry_idempotent
from geraft.threads.native import monotonic


def tried(*outcomes: Any) -> Any:
    """Return an attempt that has these outcomes, one after the other."""
    left = iter(outcomes)

    def attempt() -> Any:
        outcome = next(left)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    return attempt


@pytest.mark.parametrize("last", [NoLeader("nobody leads"), NodeStopped("the node was stopped")])
def test_retry_never_turns_an_unknown_outcome_into_a_refusal(
    last: GeraftError, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first attempt may have deleted the message, whatever the last one answers."""
    now = [100.0]  # simulated time: on a busy machine the timeout could end before the second attempt

    def pause(seconds: float) -> None:
        now[0] += seconds

    monkeypatch.setattr(retry, "monotonic", lambda: now[0])
    monkeypatch.setattr(retry, "sleep", pause)
    with pytest.raises(OutcomeUnknown, match=str(last)) as raised:
        retry_idempotent(
            tried(OutcomeUnknown("leadership was lost"), last, *[NoLeader("nobody leads")] * 99), now[0] + 0.5
        )
    assert "leadership was lost" in str(raised.value)


def test_retry_keeps_definite_errors() -> None:
    unknown = OutcomeUnknown("leadership was lost")
    assert retry_idempotent(tried(unknown, "done"), monotonic() + 30) == "done"
    with pytest.raises(Refused):
        retry_idempotent(tried(unknown, Refused("no")), monotonic() + 30)
    with pytest.raises(LeaseLost):
        retry_idempotent(tried(NoLeader("nobody leads"), LeaseLost("gone")), monotonic() + 30)
    with pytest.raises(NodeStopped):
        retry_idempotent(tried(NoLeader("nobody leads"), NodeStopped("stopped")), monotonic() + 30)


def test_retry_keeps_the_session_expired_error() -> None:
    def may_retry(error: BaseException) -> bool:
        return isinstance(error, OutcomeUnknown) and not isinstance(error, SessionExpired)

    with pytest.raises(SessionExpired):
        retry_until(monotonic() + 30, tried(OutcomeUnknown("?"), SessionExpired("it has expired")), may_retry)


def test_retry_pauses_stay_short_while_there_is_no_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each pause is a small part of the time without a leader. Pauses that double would reach half of it."""
    began = monotonic()
    pauses: list[tuple[float, float]] = []

    def pause(seconds: float) -> None:
        pauses.append((seconds, monotonic() - began))
        time.sleep(seconds)

    monkeypatch.setattr(retry, "sleep", pause)
    assert retry_idempotent(tried(*[NoLeader("nobody leads")] * 16, "done"), monotonic() + 60) == "done"
    assert len(pauses) == 16
    assert all(seconds <= max(0.02, waited / 8) for seconds, waited in pauses), pauses
