"""Raises an exception at each point of a call at which a signal handler can, one after the other.

CPython runs signal handlers between two instructions: after a call has returned, where a function begins, and where a
loop goes back. A real signal would have to hit moments of 100 ns; this module tries all of them.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from types import CodeType, FrameType
from typing import Any

import gevent

AFTER = frozenset(
    number for name, number in dis.opmap.items() if name.startswith("CALL") or name in ("RESUME", "JUMP_BACKWARD")
)
"""Instructions after which handlers run."""

Trace = Callable[[FrameType, str, Any], Any]


class Interrupted(Exception):
    """An exception of a signal handler, such as the soft time limit of a task queue, or KeyboardInterrupt."""


@cache
def handlers_of(code: CodeType) -> Callable[[int], int | None]:
    """Return a function from an instruction that raises to the instruction of its handler; None if the exception leaves
    the code."""
    table = dis._parse_exception_table(code)  # type: ignore[attr-defined]  # there is no public one

    def handler(at: int) -> int | None:
        return next((entry.target for entry in table if entry.start <= at < entry.end), None)

    return handler


@contextmanager
def interrupted_at(point: int, handler: Callable[[], object] | None = None) -> Iterator[list[str]]:
    """Raise Interrupted at that point of geraft's code that the caller runs, counted from 0. If there is a
    handler, call that there instead.

    In a patched process other greenlets run in the same thread. If one of the node is hit, the node ends.

    Yields a list, which contains the place once it was reached.
    """
    reached: list[str] = []
    left = point
    struck = gevent.getcurrent()

    def follow(frame: FrameType) -> Trace:
        instructions, handlers, last = frame.f_code.co_code, handlers_of(frame.f_code), 0

        def trace(frame: FrameType, event: str, _: Any) -> Trace:
            nonlocal last, left
            if event == "opcode" and not reached:
                here = frame.f_lasti
                # Here the exception is raised by the next instruction, which must have the same handler.
                if instructions[last] in AFTER and handlers(last) == handlers(here):
                    if left == 0:
                        reached.append(f"{frame.f_code.co_qualname}, line {frame.f_lineno}")
                        if handler is None:
                            raise Interrupted(reached[0])
                        handler()
                    left -= 1
                last = here
            return trace

        return trace

    def enter(frame: FrameType, event: str, _: Any) -> Trace | None:
        if not frame.f_globals.get("__name__", "").startswith("geraft.") or gevent.getcurrent() is not struck:
            return None
        frame.f_trace = trace = follow(frame)  # from Python 3.13 on, f_trace_opcodes has no effect without f_trace
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return trace

    before = sys.gettrace()
    sys.settrace(enter)
    try:
        yield reached
    finally:
        sys.settrace(before)
