"""Reads the stack of another thread, without reading source files and without triggering a garbage collection.

No frame may be kept while other threads run: if a thread ends with a suspended greenlet, greenlet frees the memory of
its frames. So iterators written in C read the whole stack in one call, and return only code objects and line numbers.
Python starts a garbage collection only between bytecodes, so no finalizer runs during that call either.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Iterable
from itertools import accumulate, chain, repeat, takewhile
from types import CodeType
from typing import Any

from gevent.hub import Hub
from greenlet import greenlet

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
    suspended: Iterable[Any] = map(getattr, [within], ["gr_frame"], [None], strict=False)
    running: Iterable[Any] = map(dict.get, map(operator.call, [sys._current_frames]), [thread], strict=False)
    innermost: Iterable[Any] = map(next, [filter(None, chain(suspended, running))], [None], strict=False)
    # The walk goes to the end of the stack, because `accumulate` keeps its last item.
    frames = takewhile(bool, accumulate(chain(innermost, repeat("f_back")), getattr))
    return list(map(operator.attrgetter("f_code", "f_lineno"), frames))
