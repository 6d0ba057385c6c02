"""method_calls: decodes the commands of replicated objects that feeds return as bytes."""

from __future__ import annotations

from typing import Any, NamedTuple

from geraft.errors import GeraftError
from geraft.objects.bounded import unpack_bounded
from geraft.objects.calls import BATCH, BATCH_RESULT, read_answer, read_call
from geraft.objects.outcomes.entries import call_in
from geraft.objects.values import ClassMismatch, Malformed, unpack, unseal


class MethodCall(NamedTuple):
    """A call of a command, as it is stored in the log.

    owner: the name of the replicated class.
    name: the name of the command.
    arguments: all arguments that were passed, in order.
    is_known: whether the outcome of the call is known. If so, `returned` is the method's result, or `error` is the
    error that the caller got.
    """

    owner: str
    name: str
    arguments: tuple[Any, ...]
    is_known: bool = False
    returned: Any = None
    error: GeraftError | None = None


def method_calls(command: bytes, result: bytes | GeraftError | None = None) -> list[MethodCall]:
    """Return the method calls in a command from the log: one call, or several for a batch. Returns an empty list if
    the command is not a method call.

        for item in bank.node.feed("search"):
            for call in method_calls(item.command, item.result):

    result: the command's result, as the feed returns it.

    A call that ended with an error did not change the object. Decoding does not need the class of the object, but the
    types of the arguments must be registered.
    """
    try:
        parts = read_call(call_in(command), unpack_bounded)  # the log contains refused calls, too
        if parts[0] != BATCH:
            _, owner, name, *_ = unseal(parts[0])
            return [MethodCall(owner, name, tuple(parts[1:]), *_outcome(result))]
        results = unpack(result[1:]) if isinstance(result, bytes) and result[:1] == bytes([BATCH_RESULT]) else None
    except ClassMismatch, Malformed, ValueError:
        return []
    found: list[MethodCall] = []
    for position, part in enumerate(parts[1:]):
        found += method_calls(part, results[position] if results is not None else result)
    return found


def _outcome(result: bytes | GeraftError | None) -> tuple[bool, Any, GeraftError | None]:
    if result is None:
        return False, None, None
    if isinstance(result, GeraftError):
        return True, None, result
    try:
        return True, read_answer(result), None
    except GeraftError as error:
        return True, None, error
