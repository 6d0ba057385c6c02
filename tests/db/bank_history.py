"""The checker of the bank test: compares the workers' journals with the final content of the database."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

ACCOUNTS = 10
OPENING_BALANCE = 1000

Event = dict[str, Any]
"""A line of a journal (bank_worker.py)."""


class Transfer(NamedTuple):
    """A row of the table `transfers`. position: from 1, in the order of commits."""

    position: int
    id: str
    source: int
    target: int
    amount: int
    is_staged: bool
    source_balance: int


class Call(NamedTuple):
    """A call with its place in the order of commits. ended: infinite if its outcome is unknown."""

    began: float
    ended: float
    position: float
    name: str


def violations(events: Sequence[Event], transfers: Sequence[Transfer]) -> list[str]:
    """Return what contradicts a serial order of all calls that respects real time. Each begins with its kind."""
    return [*_check_outcomes(events, transfers), *_check_balances(events, transfers), *_check_order(events, transfers)]


def _by_id(events: Sequence[Event], kind: str) -> dict[str, Event]:
    return {event["id"]: event for event in events if event["event"] == kind}


def _reads(events: Sequence[Event]) -> list[Event]:
    return [event for event in events if event["event"] == "read"]


def _check_outcomes(events: Sequence[Event], transfers: Sequence[Transfer]) -> Iterator[str]:
    counts, began = Counter(transfer.id for transfer in transfers), _by_id(events, "began")
    yield from (f"lost: {id}" for id in _by_id(events, "acknowledged") if not counts[id])
    yield from (f"doubled: {id}" for id, count in counts.items() if count > 1)
    yield from (f"refused but committed: {id}" for id in _by_id(events, "refused") if counts[id])
    for transfer in transfers:
        sent = began.get(transfer.id, {})
        if any(sent.get(field) != getattr(transfer, field) for field in ("source", "target", "amount", "is_staged")):
            yield f"never sent: {transfer}"


def _check_balances(events: Sequence[Event], transfers: Sequence[Transfer]) -> Iterator[str]:
    """Repeat the transfers. Each of them, and each read, must have seen the state at its position."""
    states: dict[int, tuple[list[int], list[str]]] = {0: ([OPENING_BALANCE] * ACCOUNTS, [])}
    balances, ballast = states[0]
    for transfer in transfers:
        balances = list(balances)
        balances[transfer.source] -= transfer.amount
        balances[transfer.target] += transfer.amount
        ballast = [transfer.id] if transfer.is_staged else ballast
        states[transfer.position] = balances, ballast
        if transfer.source_balance != balances[transfer.source]:
            yield f"wrong balance: {transfer} follows {balances[transfer.source] + transfer.amount}"
    for read in _reads(events):
        if (read["balances"], read["ballast"]) != states.get(read["position"]):
            yield f"wrong read: {read} in place of {states.get(read['position'])}"


def _check_order(events: Sequence[Event], transfers: Sequence[Transfer]) -> Iterator[str]:
    """No call may come before one that had ended when it began."""
    began, acknowledged = _by_id(events, "began"), _by_id(events, "acknowledged")
    calls = [Call(read["began"], read["at"], read["position"] + 0.5, "a read") for read in _reads(events)]
    for position, id, *_ in transfers:
        if id in began:
            calls.append(
                Call(began[id]["at"], acknowledged[id]["at"] if id in acknowledged else math.inf, position, id)
            )
    moments = [(call.began, False, call) for call in calls] + [(call.ended, True, call) for call in calls]
    latest = Call(0, 0, 0, "the start")
    for _, is_end, call in sorted(moments):
        if call.position < latest.position and not is_end:
            yield f"out of order: {call} began after {latest}"
        elif call.position > latest.position and is_end:
            latest = call
