"""Splits the commands of apply_many into batches, and waits for their answers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from geraft.app import ReadOnlyRequest
from geraft.calls.requests import Call, check_message_size
from geraft.errors import ConfigError, GeraftError
from geraft.threads.native import monotonic

BATCH_COMMANDS_MAX = 1000
BATCH_BYTES_MAX = 4 * 1024 * 1024
"""Size limit for one batch of commands, which a caller sends at once."""


def check_command(command: bytes) -> None:
    """Raise ConfigError if the value is not a valid command."""
    if not isinstance(command, bytes):
        raise ConfigError(f"a command must be bytes, not {type(command).__name__}")
    if isinstance(command, ReadOnlyRequest):
        raise ConfigError("a query was passed to a write, which would run its bytes as a command: pass it to read()")


def split_into_batches(commands: Iterable[bytes], bytes_max: int) -> list[list[bytes]]:
    """Split the commands into batches. Raises ConfigError or CommandTooLarge if any command is invalid."""
    portions: list[list[bytes]] = []
    size_bytes = 0
    for command in commands:
        if type(command) is not bytes or len(command) > bytes_max:  # spares two calls for each usual command
            check_command(command)
            check_message_size(command, bytes_max)
        size_bytes += len(command)
        if not portions or size_bytes > BATCH_BYTES_MAX or len(portions[-1]) >= BATCH_COMMANDS_MAX:
            portions.append([])
            size_bytes = len(command)
        portions[-1].append(command)
    return portions


def collect_answers(calls: Iterable[Call], on_timeout: Callable[[], BaseException]) -> list[Any]:
    """Return the answer or the error of each call; blocks until all are answered, or their deadlines have passed."""
    answers: list[Any] = []
    for call in calls:
        try:
            answers.append(call.result(max(call.deadline - monotonic(), 0.0), on_timeout))
        except GeraftError as error:
            answers.append(error)
    return answers
