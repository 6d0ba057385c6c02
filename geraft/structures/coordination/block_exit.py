"""Detects the end of a `with` block, even if an exception is raised before the first line of __exit__ runs.

A signal handler, such as the time limit of a task queue, may raise between any two lines. For each `with` block, the
interpreter looks up `__exit__`, and keeps a reference to the result until the block is left. This module makes the
lookup return a new BlockExitCall for each block. The lease that was acquired for the block is renewed only while that
BlockExitCall exists.
"""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, Protocol, overload
from weakref import ref

from gevent.local import local

Leave = Callable[[type[BaseException] | None, BaseException | None, TracebackType | None], None]


class ExitableBlock(Protocol):
    """A context manager whose __exit__ is named _leave."""

    def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None, /
    ) -> None: ...


class BlockExitCall:
    """The __exit__ of one `with` block."""

    __slots__ = ("__weakref__", "of")

    def __init__(self, of: ExitableBlock) -> None:
        self.of = of

    def __call__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.of._leave(kind, error, traceback)


class BlockExit:
    """A descriptor for the __exit__ of a class; it calls _leave."""

    @overload
    def __get__(self, of: None, kind: type) -> Callable[..., None]: ...

    @overload
    def __get__(self, of: ExitableBlock, kind: type) -> BlockExitCall: ...

    def __get__(self, of: ExitableBlock | None, kind: type) -> Any:
        if of is None:
            return _leave  # for ExitStack, which calls it with the object
        end = BlockExitCall(of)
        pending.end = ref(end)
        return end


def _leave(
    of: ExitableBlock, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
) -> None:
    of._leave(kind, error, traceback)


pending = local()
"""Thread-local state that links a `with` block to the lease that is acquired for it.

The attribute `end` refers to the BlockExitCall of the block that this thread or greenlet is about to enter. It is None
once the block has been entered. Callers assign the attribute directly and not through a function, because a signal
handler could raise at the start of that function.
"""


def pending_exit(of: ExitableBlock) -> BlockExitCall | None:
    """Return the BlockExitCall of the `with` block that the calling thread is entering on the context manager `of`.

    Returns None if the thread is not entering such a block.
    """
    found: ref[BlockExitCall] | None = getattr(pending, "end", None)
    end = None if found is None else found()
    return end if end is not None and end.of is of else None
