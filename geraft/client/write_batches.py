"""Many commands that one caller hands in together."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from geraft.app import Question
from geraft.calls.requests import Call, check_size
from geraft.errors import ConfigError, GeraftError
from geraft.threads.native import monotonic

PORTION_COMMANDS = 1000
PORTION_BYTES = 4 * 1024 * 1024
"""So much is under way at a time of what one caller hands in together."""


def check_command(command: bytes) -> None:
    """Raises ConfigError for what can't be meant to be written."""
    if not isinstance(command, bytes):
        raise ConfigError(f"a command must be bytes, not {type(command).__name__}")
    if isinstance(command, Question):
        raise ConfigError("this is a query, and would be taken for a command with the same bytes: ask it with read")


def portions_of(commands: Iterable[bytes], bytes_max: int) -> list[list[bytes]]:
    """The commands, in portions that are written at a time. Raises ConfigError and CommandTooLarge for any of them."""
    portions: list[list[bytes]] = []
    size_bytes = PORTION_BYTES
    for command in commands:
        check_command(command)
        check_size(command, bytes_max)
        size_bytes += len(command)
        if size_bytes > PORTION_BYTES or len(portions[-1]) >= PORTION_COMMANDS:
            portions.append([])
            size_bytes = len(command)
        portions[-1].append(command)
    return portions


def answers_of(calls: Iterable[Call], on_timeout: Callable[[], BaseException]) -> list[Any]:
    """What each was answered, or the error in its place; blocks until all are, or their deadlines have passed."""
    answers: list[Any] = []
    for call in calls:
        try:
            answers.append(call.result(max(call.deadline - monotonic(), 0.0), on_timeout))
        except GeraftError as error:
            answers.append(error)
    return answers
