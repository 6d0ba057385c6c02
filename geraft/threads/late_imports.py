"""Makes it safe to import a large part of geraft, such as the client or the node, only at its first use: a fork, Ctrl-C
or an upgrade of the package must not break the import (docs/internals/architecture.md#what-a-process-imports).

A module that postpones such an import imports this one at its top, which does everything that can't wait:

- It keeps the sources, so the postponed modules belong to the same release as the loaded ones.
- It loads gevent, which takes the importing thread for the main thread.
- It registers geraft's exit handlers. Handlers that the program registers later run before them, and can use the node.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

from gevent.monkey import get_original

import geraft.threads.process_exit  # noqa: F401
from geraft.common.kept_sources import keep_sources
from geraft.common.lazy import DelayedInterrupt
from geraft.threads.native import monotonic, native_ident
from geraft.threads.thread_switches import switch_interval

FORK_WAIT_SECONDS = 30.0
POLL_SECONDS = 0.005

_sleep = get_original("time", "sleep")
_fork_gate = get_original("_thread", "RLock")()
"""Held during a fork. An import does not hold it, as that could deadlock with Python's own locks for modules."""
_importing_threads: dict[object, int] = {}


@contextmanager
def late_import() -> Iterator[None]:
    """Delay Ctrl-C, and the forks of other threads, until the imports in the block are complete.

    A child that is forked during an import inherits the lock of the module, and would wait for it for ever.

    The block has the switch interval of a scan. Imports release the interpreter lock for each access to a file, so a
    takeover by a command that computes would otherwise leave the machine without a node for a long time.
    """
    block = object()
    with DelayedInterrupt():
        try:
            with _fork_gate:
                _importing_threads[block] = native_ident()
            switch_interval.add_scan(block)
            yield
        finally:
            _importing_threads.pop(block, None)
            switch_interval.discard_scan(block)


def _wait_until_imports_end() -> None:
    deadline = monotonic() + FORK_WAIT_SECONDS
    _fork_gate.acquire()
    while set(_importing_threads.copy().values()) - {native_ident()} and monotonic() < deadline:
        _fork_gate.release()
        try:
            _sleep(POLL_SECONDS)
        finally:
            _fork_gate.acquire()


keep_sources()
os.register_at_fork(
    before=_wait_until_imports_end, after_in_parent=_fork_gate.release, after_in_child=_fork_gate.release
)
