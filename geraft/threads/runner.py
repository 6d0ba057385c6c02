"""Runner: records which greenlet does a piece of shared work, so that a caller can detect that waiting for the work
would deadlock. An example is a signal handler that has interrupted that very greenlet.
"""

from gevent import getcurrent

from geraft.threads.native import existing_hub, native_ident


class Runner:
    """The owner of a piece of work for which other callers may wait: the greenlet that has created this object."""

    __slots__ = ("_greenlet_id", "_thread")

    def __init__(self) -> None:
        self._greenlet_id = id(getcurrent())
        self._thread = native_ident()

    @property
    def is_interrupted(self) -> bool:
        """Whether that greenlet can't continue while the caller waits. Ask only while the work is unfinished."""
        current = getcurrent()
        return self._thread == native_ident() and (id(current) == self._greenlet_id or current is existing_hub())
