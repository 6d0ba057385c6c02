"""Errors of timeouts, whose message names the time limit that the caller has given.

The code that notices a timeout knows only the time of one attempt, or the rest of a limit. So it names no duration.
Each layer that has a limit of its own then puts that limit into the message, and the outermost layer does so last.
"""

from __future__ import annotations

from typing import Any

from geraft.threads.native import monotonic


class Deadline(float):
    """A time on the clock `monotonic`. limit_seconds: the caller's time limit that ends then."""

    limit_seconds: float

    @staticmethod
    def after(limit_seconds: float) -> Deadline:
        deadline = Deadline(monotonic() + limit_seconds)
        deadline.limit_seconds = limit_seconds
        return deadline


def timeout_error[E: BaseException](kind: type[E], before: str, after: str = "") -> E:
    """Return an error whose message has "in time" between the two texts, until name_limit replaces these words."""
    error = kind()
    vars(error)["_around_limit"] = before, after
    name_limit(error, None)
    return error


def name_limit(error: object, limit_seconds: float | None) -> None:
    """Let an error of timeout_error name this time limit, or no limit for None. Other values stay unchanged."""
    if isinstance(error, BaseException) and (texts := getattr(error, "_around_limit", None)):
        limit = "in time" if limit_seconds is None else f"within {float(limit_seconds):g} s"
        error.args = (f"{texts[0]} {limit}{texts[1]}",)


def name_limit_in(answers: list[Any], limit_seconds: float) -> list[Any]:
    """Call name_limit for the errors among the answers of apply_many, and return the answers."""
    for answer in answers:
        if type(answer) is not bytes:
            name_limit(answer, limit_seconds)
    return answers


def name_deadline(error: BaseException, deadline: float) -> None:
    """Let the error of an attempt name the limit behind the deadline of all attempts. A plain float has none."""
    name_limit(error, deadline.limit_seconds if isinstance(deadline, Deadline) else None)
