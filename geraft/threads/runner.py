"""Runner: shows whether a caller would wait for work that it has interrupted itself."""

from gevent import getcurrent

from geraft.threads.native import existing_hub, native_ident


class Runner:
    """The greenlet that creates this object, in order to do work for which other callers may wait."""

    __slots__ = ("_greenlet_id", "_thread")

    def __init__(self) -> None:
        self._greenlet_id = id(getcurrent())
        self._thread = native_ident()

    @property
    def is_interrupted(self) -> bool:
        """Whether that greenlet can't continue while the caller waits. Ask only while the work is unfinished."""
        current = getcurrent()
        return self._thread == native_ident() and (id(current) == self._greenlet_id or current is existing_hub())
