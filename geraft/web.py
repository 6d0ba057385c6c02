"""What web applications share, whatever their framework.

answer_to                what an error means in HTTP
readiness, status_of     whether a node can serve, and how it is
Visits                   visitors see what they have written, on whatever node their next request ends
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import asdict
from html import escape
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from geraft.errors import (
    CommandTooLarge,
    GeraftError,
    LeaseLost,
    NothingHappened,
    OutcomeUnknown,
    PartlyApplied,
    ReadTimeout,
    Refused,
    StartRefused,
    StorageError,
    WrongKind,
)
from geraft.plugins import complaints

if TYPE_CHECKING:
    from geraft.calls.requests import Consistency
    from geraft.runtime.status import NodeStatus

RETRY_SECONDS = 1
"""After so long a visitor may try again: an election has an outcome by then."""
REPAIR_SECONDS = 30
"""The same where somebody has to mend something first."""


class Answer(NamedTuple):
    """An error as an HTTP answer.

    sentence: for whoever made the request. It tells nothing of the inside of the site, which str(error) does.
    needs_repair: it won't pass by itself, so log the error for whoever runs the site.
    """

    status: int
    headers: Mapping[str, str]
    sentence: str
    needs_repair: bool = False

    def body(self, accept: str = "") -> tuple[str, str]:
        """Content type and text: a page for a browser, a problem in JSON (RFC 9457) for everybody else.

        accept: the header of the request.
        """
        title = HTTPStatus(self.status).phrase
        first = re.search(r"text/html|[/+]json", accept.lower())  # clients name first what they like best
        if first is not None and first[0] == "text/html":
            page = f"<!doctype html>\n<title>{title}</title>\n<h1>{title}</h1>\n<p>{escape(self.sentence)}</p>\n"
            return "text/html; charset=utf-8", page
        problem = {"title": title, "status": self.status, "detail": self.sentence}
        return "application/problem+json", json.dumps(problem) + "\n"


ANSWERS: tuple[tuple[type[GeraftError], int, int, str], ...] = (
    (CommandTooLarge, 413, 0, "This is larger than what can be kept here. Nothing was changed."),
    (NothingHappened, 503, RETRY_SECONDS, "This can't be done just now. Nothing was changed: try again in a moment."),
    (OutcomeUnknown, 504, 0, "It is not known whether this was done, or will be. Have a look before you try again."),
    (LeaseLost, 409, 0, "Somebody else may have worked on this at the same time. Have a look before you try again."),
    (PartlyApplied, 409, 0, "Only a part of this could be done. Have a look before you try again."),
    (StartRefused, 503, REPAIR_SECONDS, "This can't be done just now. Nothing was changed: try again later."),
    (StorageError, 503, REPAIR_SECONDS, "This can't be done just now. Nothing was changed: try again later."),
)
"""Error, status, seconds for Retry-After (0: without it), sentence. The first that fits counts."""


def answer_to(error: BaseException) -> Answer | None:
    """What an error means to whoever made the request; None: it is a mistake in the program.

    503 with Retry-After: nothing happened, so browsers, clients and load balancers may try again. 504: it may have
    happened. 409: the application refuses it, in its own words, or others were at it. A mistake, such as an argument of
    the wrong type or a command that raised KeyError, is for what the framework does with any exception: a traceback in
    the log, and status 500.
    """
    if isinstance(error, Refused):
        return None if isinstance(error, WrongKind) else Answer(409, {}, str(error))
    for kind, status, seconds, sentence in ANSWERS:
        if isinstance(error, kind):
            headers = {"Retry-After": str(seconds)} if seconds else {}
            return Answer(status, headers, sentence, needs_repair=issubclass(kind, StartRefused | StorageError))
    return None


class Node(Protocol):
    """A node as it can be asked how it stands: a RaftNode, or what geraft.open gives."""

    def status(self) -> NodeStatus: ...


def readiness(node: Node | Callable[[], Node]) -> tuple[int, dict[str, Any]]:
    """Whether the node can serve requests now, for a load balancer: status 200 or 503, and why, for a body in JSON.

    It can if it knows a leader, its app takes what is written, and no health check of a plugin objects. Blocks until
    the node has answered, some seconds at most. node: or a function that opens it; why it can't is told as well.
    """
    try:
        status = (node() if callable(node) else node).status()
    except GeraftError as error:
        return 503, {"ready": False, "explanation": str(error)}
    ready, explanation = bool(status.leader_id) and not status.apply_error, status.explanation
    if ready:
        for complaint in complaints(status):
            ready, explanation = False, complaint
            break
    return 200 if ready else 503, {"ready": ready, "node": status.id, "explanation": explanation}


def status_of(node: Node) -> dict[str, Any]:
    """What the node's status() says, as it can be written in JSON. Raises as that."""
    return asdict(node.status())


# Reading one's own writes -------------------------------------------------------------------------------------------

BEHIND_SECONDS = 1.0
"""For so long a read waits for a node that lags behind; then the leader answers it."""
MARK_SECONDS = 2.0
"""What it may take to find out how far a visitor's writes reach."""
NOW = "now"
"""The mark of a visitor whose writes reach nobody knows how far: up to what has happened when it is read again."""


class Visit:
    """One request of a visitor. Made by Visits.visit."""

    def __init__(self, mark: str) -> None:
        self.index = int(mark) if mark.isascii() and mark.isdigit() and len(mark) < 19 else 0
        self.unsettled = mark == NOW
        """Whether he has written something, and its index is not known yet."""
        self.changed = False
        self.node_lags = False
        self._node: Any = None

    def wrote(self, node: Any) -> None:
        self.unsettled = self.changed = True
        self._node = node

    def settle(self, node: Any, timeout_seconds: float) -> int:
        """The index up to which his reads must see everything."""
        if self.unsettled:
            self.index = node.read_index(timeout_seconds)
            self.unsettled = False
        return self.index

    def mark(self) -> str:
        """What his next request must bring back; "" if that is what this one brought.

        Ask for it once the request is dealt with. Blocks for a moment if he has written something.
        """
        if not self.changed:
            return ""
        try:
            return str(self.settle(self._node, MARK_SECONDS))
        except GeraftError:
            return NOW


class Visits:
    """Lets each visitor see what he has written, while his reads are answered by the nearest node.

        visits = Visits()
        store = Structures.over(visits.through(node), consistency="stale")

        with visits.visit(mark_of_his_cookie) as visit:
            ...                                   # the request
            new_mark = visit.mark()               # for the cookie, unless it is ""

    Behind a load balancer his next request may end on a node that has not applied his last write yet. A stale read then
    waits for it. Whoever writes nothing waits for nothing. Sign the cookie, as a made-up mark would let reads wait.
    """

    def __init__(self) -> None:
        self._present: ContextVar[Visit | None] = ContextVar("geraft visit", default=None)

    def through(self, node: Any) -> Any:
        """The node, or client, as the object must reach it that the requests use. Has all that the node has."""
        return _Watched(node, node, self._present)

    @contextmanager
    def visit(self, mark: str) -> Iterator[Visit]:
        """Deal with a request within this block. mark: what the visitor brought back, "" if nothing."""
        visit = Visit(mark)
        token = self._present.set(visit)
        try:
            yield visit
        finally:
            self._present.reset(token)


class _Watched:
    """A node, or a session of it, whose writes are noted. writer: what takes them."""

    def __init__(self, node: Any, writer: Any, present: ContextVar[Visit | None]) -> None:
        self._node = node
        self._writer = writer
        self._present = present

    def __getattr__(self, name: str) -> Any:
        return getattr(self._writer, name)

    def apply(self, command: bytes, *limits: float, **options: float) -> bytes:
        self._note()
        answer: bytes = self._writer.apply(command, *limits, **options)
        return answer

    def commit(self, command: bytes, *limits: float, **options: float) -> int:
        self._note()
        index: int = self._writer.commit(command, *limits, **options)
        return index

    def session(self) -> Any:
        return _Watched(self._node, self._node.session(), self._present)

    def read(
        self,
        request: bytes,
        consistency: Consistency | str | None = None,
        timeout_seconds: float = 5.0,
        *,
        min_index: int = 0,
        **freshness: float,
    ) -> bytes:
        visit = self._present.get()
        answer: bytes
        if visit is not None and consistency == "stale" and not min_index:
            if visit.node_lags:
                answer = self._node.read(request, None, timeout_seconds)
                return answer
            index = visit.settle(self._node, timeout_seconds)
            try:
                answer = self._node.read(
                    request, "stale", min(timeout_seconds, BEHIND_SECONDS), min_index=index, **freshness
                )
                return answer
            except ReadTimeout:  # it lags, or the cluster was made anew and counts from elsewhere
                consistency, freshness = None, {}
                visit.wrote(self._node)
                visit.node_lags = True
        answer = self._node.read(request, consistency, timeout_seconds, min_index=min_index, **freshness)
        return answer

    def _note(self) -> None:
        visit = self._present.get()
        if visit is not None:
            visit.wrote(self._node)
