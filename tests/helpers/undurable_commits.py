"""Commits that a node in this process has appended and not applied, so that only writers with `overlap` read them.

A lost commit stays in the log, and a restart would apply it. So no later test may restart that node.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from geraft.db import Connection, TransactionAborted
from geraft.db.link import DatabaseLink
from geraft.pages.app import DatabasesApp
from geraft.pages.leases.write_queue import WriteQueue


@contextmanager
def undurable(writer: Connection, script: str, pool: ThreadPoolExecutor, *, is_lost: bool) -> Iterator[threading.Event]:
    """Append the commit of the script, and keep it from being applied until the event is set or the block ends.

    The leader can't foresee its result either, as if an earlier entry were still to be applied.
    """
    has_arrived, may_apply, commit = threading.Event(), threading.Event(), DatabasesApp._commit

    def commit_late(*arguments: Any) -> bool:
        if not has_arrived.is_set():
            has_arrived.set()
            assert may_apply.wait(30)
            if is_lost:
                return False
        return commit(*arguments)

    with patch.object(DatabasesApp, "_commit", commit_late), patch.object(WriteQueue, "foresee"):
        done = pool.submit(writer.executescript, f"BEGIN; {script}; COMMIT")
        assert has_arrived.wait(30)
        try:
            yield may_apply
        finally:
            may_apply.set()
        assert isinstance(done.exception(), TransactionAborted) is is_lost


@contextmanager
def undurable_until_awaited(writer: Connection, script: str, *, is_lost: bool) -> Iterator[None]:
    """Keep the commit of the script undecided until a transaction that has read it ends without a commit.

    Queries outside of write transactions do not ask for the newest version meanwhile, as the applier is blocked.
    """
    confirm = DatabaseLink.confirm
    with (
        ThreadPoolExecutor(1) as pool,
        undurable(writer, script, pool, is_lost=is_lost) as may_apply,
        patch.object(DatabaseLink, "confirm", lambda *ended: (may_apply.set(), confirm(*ended))),
        patch.object(DatabaseLink, "ask_for_version"),
    ):
        yield
