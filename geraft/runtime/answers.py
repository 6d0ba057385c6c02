"""Tells callers what became of their writes, once the app has applied them."""

from __future__ import annotations

from typing import Any

from geraft.calls.requests import INDEX_KINDS, Call, CallKind
from geraft.errors import AnswerForgotten, GeraftError, Refused
from geraft.replicated.sessions import Answer
from geraft.runtime.pending import Proposal
from geraft.threads.waiters import fail, finish


def answer_calls(proposal: Proposal, replies: list[Any], first_index: int, *, some_failed: bool) -> None:
    """Give the calls of a proposal what came of their entries. replies: of all entries from first_index on.

    some_failed: whether an error may be among them.
    """
    start = proposal.first_index - first_index
    answers = replies[start : start + len(proposal.calls)]
    calls = proposal.calls
    if proposal.in_session:
        answers = [_answer_in_session(call, outcome) for call, outcome in zip(calls, answers, strict=True)]
    if proposal.wait_for_commit:
        pairs = [pair for pair in zip(calls, answers, strict=True) if pair[0].kind is not CallKind.COMMIT]
        calls = [call for call, _ in pairs]
        answers = [answer for _, answer in pairs]
    if proposal.in_session or some_failed:
        calls, answers = _tell_failed(calls, answers)
    finish(calls, answers)


def _answer_in_session(call: Call, outcome: Answer | GeraftError) -> Any:
    """What the table of sessions says of a call, as the value that it asked for or as an error."""
    if isinstance(outcome, GeraftError):
        return outcome
    if outcome.refusal is not None:
        return Refused(outcome.refusal)
    if call.kind in INDEX_KINDS:
        return outcome.index
    if outcome.reply is None:
        lost = "its answer was too large to keep, or no bytes"
        return AnswerForgotten(f"the write was applied at {outcome.index}; {lost}")
    return outcome.reply


def _tell_failed(calls: list[Call], answers: list[Any]) -> tuple[list[Call], list[Any]]:
    """Tell those whose answer is an error; the others, with their answers."""
    done: list[Call] = []
    values: list[Any] = []
    for call, answer in zip(calls, answers, strict=True):
        if isinstance(answer, GeraftError):
            fail([call], answer)
        else:
            done.append(call)
            values.append(answer)
    return done, values
