"""Reads the stack of another thread, without files and without a garbage collection at the wrong moment.

Python creates the object of a frame when it is first asked for, and Python 3.11 may collect garbage during that
allocation. The collection runs finalizers, which can let other threads run. In sys._current_frames() the process then
freezes, because the call holds the lock of the list of threads (CPython issue 106883). In `frame.f_back` it crashes if
the other thread has left the frame.
"""

from __future__ import annotations

import gc
import operator
import sys
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain, compress
from types import FrameType
from typing import TypeVar, cast

from gevent.hub import Hub

T = TypeVar("T")

FRAMES_MAX = 20


def stack_of(thread: int) -> str:
    """Return the innermost calls of the thread with this ident, as Python prints them but without source lines.

    The result is "" for an unknown thread, and for a hub that waits in its event loop.
    """
    frame: FrameType | None = _without_collection(sys._current_frames).get(thread)
    if frame is not None and frame.f_code is Hub.run.__code__:
        return ""
    lines: list[str] = []
    while frame is not None and len(lines) < FRAMES_MAX:
        lines.append(f'  File "{frame.f_code.co_filename}", line {frame.f_lineno}, in {frame.f_code.co_name}\n')
        frame = _without_collection(partial(getattr, frame, "f_back"))
    return "".join(reversed(lines))


def _without_collection(read: Callable[[], T]) -> T:
    """Call `read`, a function written in C, while the garbage collector is off."""
    restore: list[Callable[[], object]] = []  # gets gc.enable if the collector is on when `save` is called
    save = partial(restore.extend, compress([gc.enable], map(operator.call, [gc.isenabled])))
    calls: Iterable[Callable[[], object]] = chain([save, gc.disable, read], restore)
    try:
        # No other thread runs between these calls, so none switches the collector, sees it off or forks without it.
        # No variable may hold the result: it can include this frame, and the cycle would keep all frames alive.
        return cast(T, list(map(operator.call, calls))[2])
    except BaseException:  # of an audit hook
        if restore:
            gc.enable()
        raise
