"""What the handlers of all RPCs need: how one ends, how long it may take, and what is open."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

from geraft.common.logs import Logger
from geraft.errors import NodeStopped
from geraft.threads.native import native_lock
from geraft.transport import failures
from geraft.transport.grpc_mode import GrpcMode, Outbox, Outlet
from geraft.transport.lazy_grpc import grpc

log = Logger(__name__)

T = TypeVar("T")

if TYPE_CHECKING:
    Context = grpc.ServicerContext
else:
    Context = Any


def guarded(handler: Callable[[Any, Context], T]) -> Callable[[Any, Context], T]:
    """The handler, with every way to fail turned into a status and a failure; the node lives on."""

    def serve(request: Any, context: Context) -> T:
        try:
            return handler(request, context)
        except Exception as error:
            if not isinstance(error, failures.EXPECTED):
                log.exception("an RPC failed")
            failures.abort(context, error)
            raise

    return serve


def within(context: Context, seconds: float) -> float:
    """So many seconds, or what the RPC's own deadline leaves."""
    remaining = context.time_remaining()  # None if the caller set no deadline, whatever the stubs say
    return min(seconds, float(remaining)) if remaining is not None else seconds


class OpenStreams:
    """The streams that are served just now, each by the outbox of what leaves on it. Any thread."""

    def __init__(self, mode: GrpcMode) -> None:
        self._mode = mode
        self._lock = native_lock()
        self._open: set[Outlet] = set()
        self._closed = False

    def __len__(self) -> int:
        return len(self._open)

    @contextmanager
    def opened(self, context: Context) -> Iterator[Outbox]:
        """For as long as the stream is served; what waits in the outbox is dropped then."""
        outbox = self._mode.outbox()
        try:
            self.add(outbox)
        except NodeStopped as stopping:
            failures.abort(context, stopping)
        try:
            yield outbox
        finally:
            outbox.close()
            self.discard(outbox)

    def add(self, outbox: Outlet) -> None:
        """It is open from now on. Raises NodeStopped."""
        with self._lock:
            if self._closed:
                raise NodeStopped("the node is stopping")
            self._open.add(outbox)

    def discard(self, outbox: Outlet) -> None:
        with self._lock:
            self._open.discard(outbox)

    def close(self) -> None:
        """End every one of them, and take no more."""
        with self._lock:
            self._closed = True
            outboxes = list(self._open)
        for outbox in outboxes:
            outbox.close()
