"""Records whether the commands of a web request may have changed data. If such a request fails, its HTTP response must
not ask the client to retry, as that could repeat the write.

A command passes several layers, such as an object's proxy and then the node. The outermost layer records it, because
that layer can decode the result. So every write counts, unless a layer above the node states otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum, auto

from geraft.calls.web_requests import WebRequest, is_in_request, present_request
from geraft.errors import NothingHappened, Rejected

CHANGED = "a command"
"""The item of WebRequest.commits that stands for all commands which have ended and may have changed data."""

_hidden_from: ContextVar[WebRequest | None] = ContextVar("geraft_commands_hidden_from", default=None)
"""The request for which this context records no commands at present."""


class Counts(Enum):
    """The rule for when an applied command counts as a change of its web request."""

    ALWAYS = auto()
    IF_RESULT_IS_TRUE = auto()
    NEVER = auto()


class RecordedWrite:
    """A write of the present request. It counts while it runs, as another task of the request may fail meanwhile."""

    def __init__(self, counts: Counts) -> None:
        request = present_request()
        is_counted = counts is not Counts.NEVER and _hidden_from.get() is not request
        self._counts = counts
        self._commits = request.commits if is_counted else set()
        self._commits.add(self)

    def end(self, outcomes: Iterable[object]) -> None:
        """Record the result or the exception of each command of the write. Any thread may call this method."""
        if any(map(self._may_have_changed, outcomes)):
            self._commits.add(CHANGED)
        self._commits.discard(self)

    def _may_have_changed(self, outcome: object) -> bool:
        if isinstance(outcome, BaseException):
            return not isinstance(outcome, NothingHappened | Rejected)
        return self._counts is Counts.ALWAYS or bool(outcome)


def record_write[R](
    write: Callable[[], R],
    counts: Counts = Counts.ALWAYS,
    *,
    is_batch: bool = False,
    refusals: tuple[type[Exception], ...] = (),
) -> R:
    """Call write() and return its result. In a web request, record whether the call may have changed data.

    is_batch: whether write() returns a list with the result or the exception of each command.
    refusals: the errors that mean that nothing was changed, besides NothingHappened and Rejected.
    """
    if not is_in_request():
        return write()
    recorded = RecordedWrite(counts)
    token = _hidden_from.set(present_request())
    try:
        result = write()
    except BaseException as error:
        recorded.end([] if isinstance(error, refusals) else [error])
        raise
    finally:
        _hidden_from.reset(token)
    recorded.end(result if is_batch and isinstance(result, list) else [result])
    return result


@contextmanager
def housekeeping() -> Iterator[None]:
    """Do not count the commands of the block as changes of the present request. They must be safe to repeat."""
    token = _hidden_from.set(present_request())
    try:
        yield
    finally:
        _hidden_from.reset(token)
