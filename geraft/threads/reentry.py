"""Reentrant calls: a signal handler or a finalizer calls geraft in a thread that is in the middle of another call.

The interrupted code continues only when the handler returns, so the handler's call must never wait for it. That call
either takes a way of its own, or raises ReentrantCall before it has sent anything.

The code that others may have to wait for runs in a section: `with sections.sending`. A section is a reentrant lock that
only one thread uses, so it never blocks. Unlike a flag, it is reset wherever a handler raises an exception.
"""

from __future__ import annotations

from gevent import monkey

from geraft.errors import ReentrantCall
from geraft.threads.native import holds, native_rlock

_NativeLocal = monkey.get_original("_thread", "_local")


class _Sections(_NativeLocal):  # type: ignore[misc, valid-type]  # gevent returns the class without a type
    """The sections of the calling native thread. Code in a section must not switch to another greenlet."""

    def __init__(self) -> None:
        self.sending = native_rlock()
        """The thread may hold the locks of a connection, for which the hub of all clients may be waiting."""
        self.exclusive = native_rlock()
        """The thread holds a lock without which no call to another process is certain to succeed."""


sections = _Sections()


def check_not_exclusive() -> None:
    """Raise ReentrantCall if the caller has interrupted the section `exclusive`."""
    if holds(sections.exclusive):
        raise ReentrantCall()
