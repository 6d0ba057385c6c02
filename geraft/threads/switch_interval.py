"""A short switch interval of the interpreter, while this process runs a node.

A write passes through several threads of a node. Beside a thread that computes, each of them waits one switch interval
whenever it needs the interpreter lock again.
"""

from __future__ import annotations

import os
import sys
from math import isclose

from geraft.threads.native import native_rlock

DEFAULT_SECONDS = 0.005
"""Python's default. Any other value is a choice of the program, and is kept."""
SHORT_SECONDS = 0.0005


class SwitchInterval:
    """Shortens the switch interval when the first node starts, and restores it when the last one ends. Thread-safe."""

    def __init__(self) -> None:
        self._lock = native_rlock()  # reentrant, as a signal handler may stop a node
        self._nodes: set[object] = set()
        self._is_shortened = False

    def add_node(self, node: object) -> None:
        with self._lock:
            is_first = not self._nodes
            self._nodes.add(node)
            if is_first and isclose(sys.getswitchinterval(), DEFAULT_SECONDS):
                self._is_shortened = True
                sys.setswitchinterval(SHORT_SECONDS)

    def discard_node(self, node: object) -> None:
        """Remove the node, if it was added in this process. May be called again."""
        with self._lock:
            self._nodes.discard(node)
            if not self._nodes:
                self._restore()

    def reset_after_fork(self) -> None:
        """Restore the interval in a forked child, where the nodes of the parent do not run."""
        self._lock = native_rlock()  # the thread that held it does not exist here
        self._nodes.clear()
        self._restore()

    def _restore(self) -> None:
        if self._is_shortened and isclose(sys.getswitchinterval(), SHORT_SECONDS):
            sys.setswitchinterval(DEFAULT_SECONDS)
        self._is_shortened = False


switch_interval = SwitchInterval()
os.register_at_fork(after_in_child=switch_interval.reset_after_fork)
