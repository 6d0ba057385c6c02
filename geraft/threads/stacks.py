"""Reads the stack of another thread, without reading source files and without triggering a garbage collection.

Python creates a frame object at the first access to the frame, and Python 3.11 may collect garbage during that
allocation. The collection runs finalizers, which can let other threads run. If this happens in sys._current_frames(),
the process deadlocks, because that call holds the lock on the list of threads (CPython issue 106883). If it happens in
`frame.f_back` and the other thread leaves the frame, the process crashes.

No frame may be kept while other threads run: if a thread ends with a suspended greenlet, greenlet frees the memory of
its frames. So iterators written in C read the whole stack in one call, and return only code objects and line numbers.
"""

from __future__ import annotations

import gc
import operator
import sys
from collections.abc import Callable, Iterable
from functools import partial
from itertools import accumulate, chain, compress, repeat, takewhile
from types import CodeType
from typing import Any, TypeVar, cast

from gevent.hub import Hub
from greenlet import greenlet

T = TypeVar("T")

FRAMES_MAX = 20


def stack_of(thread: int) -> str:
    """Return the innermost calls of the thread with this ident, as Python prints them but without source lines.

    The result is "" for an unknown thread, and for a hub that waits in its event loop.
    """
    calls = calls_of(thread)[:FRAMES_MAX]
    if calls and calls[0][0] is Hub.run.__code__:
        return ""
    return "".join(f'  File "{code.co_filename}", line {line}, in {code.co_name}\n' for code, line in reversed(calls))


def calls_of(thread: int, within: greenlet | None = None) -> list[tuple[CodeType, int]]:
    """Return the code and the line of each call of the thread with this ident, the innermost first.

    within: a greenlet of that thread. While it is suspended, its calls are returned instead.
    """
    suspended: Iterable[Any] = map(getattr, [within], ["gr_frame"], [None])
    running: Iterable[Any] = map(dict.get, map(operator.call, [sys._current_frames]), [thread])
    innermost: Iterable[Any] = map(next, [filter(None, chain(suspended, running))], [None])
    # The walk goes to the end of the stack, because `accumulate` keeps its last item.
    frames = takewhile(bool, accumulate(chain(innermost, repeat("f_back")), getattr))
    return _without_collection(partial(list, map(operator.attrgetter("f_code", "f_lineno"), frames)))


def _without_collection(read: Callable[[], T]) -> T:
    """Call `read`, a function written in C, while the garbage collector is off."""
    restore: list[Callable[[], object]] = []  # gets gc.enable if the collector is on when `save` is called
    save = partial(restore.extend, compress([gc.enable], map(operator.call, [gc.isenabled])))
    calls: Iterable[Callable[[], object]] = chain([save, gc.disable, read], restore)
    try:
        # No other thread runs between these calls, so none switches the collector, sees it off or forks without it.
        return cast(T, list(map(operator.call, calls))[2])
    except BaseException:  # of an audit hook
        if restore:
            gc.enable()
        raise
