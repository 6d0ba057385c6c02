"""Reads entries from the store for peers that lag. On a thread of its own: no user's code can keep it busy."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from geraft.common.logs import Logger
from geraft.core.effects import LoadEntries
from geraft.core.entries import EntryBatch
from geraft.core.events import EntriesLoaded
from geraft.storage.base import RaftStorage
from geraft.threads.pool import Pool
from geraft.threads.user_hub import natively
from geraft.threads.worker import Worker

log = Logger(__name__)


class LogReader(Worker):
    """Answers each LoadEntries in its queue with EntriesLoaded. loaded: gets them, on the thread; must not block."""

    def __init__(
        self,
        storage: RaftStorage,
        loaded: Callable[[EntriesLoaded], None],
        on_crash: Callable[[BaseException], None],
        pool: Pool | None = None,
    ) -> None:
        super().__init__("geraft log reader", on_crash, pool)
        self._storage = storage
        self._loaded = loaded

    def work(self, item: Any) -> bool:
        effect: LoadEntries = item
        try:
            batches = self._storage.read(effect.first_index, effect.last_index, effect.bytes_max)
        except Exception:
            log.exception("entries from %d on could not be read for %s", effect.first_index, effect.peer)
            batches = []
        self._loaded(EntriesLoaded(peer=effect.peer, first_index=effect.first_index, batches=tuple(batches)))
        return False


def read_log(storage: RaftStorage, first_index: int, last_index: int, bytes_max: int) -> list[EntryBatch]:
    """storage.read for the threads on which the code of users runs: a disk holds up no greenlet beside the caller."""
    if not storage.native:
        return storage.read(first_index, last_index, bytes_max)
    batches: list[EntryBatch] = natively(storage.read, first_index, last_index, bytes_max)
    return batches
