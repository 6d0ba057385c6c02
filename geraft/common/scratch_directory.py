"""A temporary directory that survives the exit of a forked child."""

from __future__ import annotations

import os
import shutil
import tempfile
import weakref


class ScratchDirectory:
    """Like tempfile.TemporaryDirectory, but only the process that has created the directory deletes it."""

    def __init__(self, prefix: str) -> None:
        self.name = tempfile.mkdtemp(prefix=prefix)
        self.cleanup = weakref.finalize(self, _remove, self.name, os.getpid())


def _remove(path: str, creator_pid: int) -> None:
    if os.getpid() == creator_pid:
        shutil.rmtree(path, ignore_errors=True)
