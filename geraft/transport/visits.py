"""A request to a page: answered by a WSGI application on a thread of its own, and sent by the hub."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from geraft.common.logs import Logger
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, finish
from geraft.transport.limits import Place

log = Logger(__name__)

Wsgi = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]
MADE_SECONDS = 900.0
"""What an application may take for a piece of its answer."""
TAKEN_SECONDS = 900.0
"""For so long at most an application waits until one is sent; the hub gives up long before, and says so."""


class RunBeside(Protocol):
    """Runs something soon where it may block, as Services.run_beside_app."""

    def __call__(self, run: Callable[[], None], *, name: str) -> None: ...


class _Piece(NamedTuple):
    """Some of an answer. taken: told when it was sent. data: None at the end."""

    data: bytes | None
    taken: Waiter
    failed: bool = False


class _Gone(Exception):
    """The visitor is not there any more."""


class Visit:
    """The answer to one request, for the hub to go through. The application makes each piece while the hub waits, and
    waits while the hub sends: so an answer of any size takes no room, and ends when the visitor leaves."""

    def __init__(
        self,
        application: Wsgi,
        environ: dict[str, Any],
        start_response: Callable[..., object],
        run_beside: RunBeside,
        place: Place,
    ) -> None:
        """In a greenlet of the hub. place: is silent again at the end."""
        self._application = application
        self._environ = environ
        self._start_response = start_response
        self._place = place
        self._head: tuple[str, list[tuple[str, str]]] | None = None
        self._wanted = Waiter()
        self._gone = False
        run_beside(self._run, name="geraft page")

    # On the hub

    def __iter__(self) -> Iterator[bytes]:
        begun = False
        while True:
            piece: _Piece = self._wanted.result(MADE_SECONDS, _cut_off)
            if not begun:
                begun = True
                status, headers = self._head or ("500 Internal Server Error", [])
                self._start_response(status, headers)
            if piece.data is not None:
                yield piece.data
            self._take(piece)
            if piece.failed:
                raise _cut_off()
            if piece.data is None:
                return

    def close(self) -> None:
        """Nobody takes any more; again is no error."""
        self._gone = True
        self._place.silent_since = monotonic()
        if self._wanted.value is not None:  # which is there before it is told
            self._take(self._wanted.value)

    def _take(self, piece: _Piece) -> None:
        self._wanted = Waiter()  # first: the next one may come at once
        finish([piece.taken], [None])

    # Where it may block

    def _run(self) -> None:
        answer: Any = ()
        failed = False
        try:
            answer = self._application(self._environ, self._start)
            for data in answer:
                if data:
                    self._give(data)
        except _Gone:
            pass
        except Exception:
            log.exception("%s %s failed", self._environ["REQUEST_METHOD"], self._environ["PATH_INFO"])
            failed = self._head is not None
        try:
            getattr(answer, "close", lambda: None)()
        except Exception:
            log.exception("the answer to %s did not end cleanly", self._environ["PATH_INFO"])
        with suppress(_Gone):
            self._give(None, failed=failed)

    def _start(self, status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Callable[[bytes], None]:
        self._head = status, headers
        return self._give

    def _give(self, data: bytes | None, *, failed: bool = False) -> None:
        if self._gone:
            raise _Gone
        piece = _Piece(data, Waiter(), failed)
        finish([self._wanted], [piece])
        if not self._gone:  # else nobody may have seen it
            piece.taken.wait(TAKEN_SECONDS)


def _cut_off() -> ConnectionResetError:
    """Has the connection end without the end of the answer, or what is not whole would look so."""
    return ConnectionResetError(errno.ECONNRESET, "the page has not ended")
