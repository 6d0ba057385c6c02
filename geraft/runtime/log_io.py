"""Threads that write and read the log store. LogWriter makes all waiting entries durable with one sync.

loop/ticker.py detects a write that hangs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from geraft.common.logs import Logger
from geraft.common.no_ops import do_nothing
from geraft.core.effects import CompactLog, LoadEntries, Persist, RecordSnapshot, Send
from geraft.core.entries import EntryBatch
from geraft.core.events import EntriesLoaded, LogCompacted, Persisted, SnapshotRecorded
from geraft.errors import StorageError, StorageFailed
from geraft.runtime.loop.raft_driver import PeerTransport
from geraft.runtime.reports.measurements import LatencyHistogram, TraceSpans
from geraft.storage.base import RaftStorage
from geraft.threads.native import monotonic
from geraft.threads.pool import ThreadPool
from geraft.threads.user_hub import run_off_hub
from geraft.threads.worker import WorkerThread

log = Logger(__name__)


GROUP_BYTES_MAX = 8 * 1024 * 1024
"""Maximum size of the entries that are written with one sync. A single Persist effect may exceed it."""


class ForgetSnapshot(NamedTuple):
    """Remove the snapshot from the store's catalogue, and then call `then` with its index."""

    snapshot_index: int
    then: Callable[[int], None]


class LogWriter(WorkerThread):
    """The only thread that opens, writes and closes the log store. A failed write or sync stops the node.

    The thread takes all waiting Persist effects and makes them durable with one sync. It then sends the messages that
    were waiting for this sync itself, which is faster than passing them to the hub. That is safe, because these
    messages stay true whatever the core has done in the meantime.

    persisted: a callback that is called after a Persist is durable, on any thread.
    changed: a callback that is called after any other write, on any thread.
    on_crash: a callback that receives the error of a failed write.
    on_written: a callback that receives the size of the entries after each write.
    traced: the trace spans that measure how long the writes of traced batches take.
    """

    _transport: PeerTransport

    def __init__(
        self,
        storage: RaftStorage,
        persisted: Callable[[Persisted], None],
        changed: Callable[[SnapshotRecorded | LogCompacted], None],
        on_crash: Callable[[BaseException], None],
        pool: ThreadPool | None = None,
        *,
        on_written: Callable[[int], None] = do_nothing,
        traced: TraceSpans | None = None,
    ) -> None:
        super().__init__("geraft log writer", on_crash, pool)
        self._storage = storage
        self._persisted = persisted
        self._changed = changed
        self._busy_since: float | None = None
        self._writes_bytes = 0
        self._began = 0.0  # the last write
        self._on_written = on_written
        self._traced = traced
        self.latency: LatencyHistogram | None = None
        """Latency of writes; None until measurements are requested."""

    def connect(self, transport: PeerTransport) -> None:
        """Set the transport. Call this before the first Persist.

        The transport does not exist yet when this thread starts, because the thread must first open the store.
        """
        self._transport = transport

    @property
    def writes_bytes(self) -> int:
        """Size of the entries that are being written. Any thread."""
        return self._writes_bytes

    def busy_since(self) -> float | None:
        """The time by monotonic() at which the current write began; None if there is none. Any thread."""
        return self._busy_since

    @property
    def storage_warning(self) -> str:
        return self._storage.warning

    def work(self, item: Any) -> bool:
        if not isinstance(item, Persist):
            self._change(item)
            return False
        persist = item
        reset = persist.reset
        ballot = persist.ballot
        batches: list[EntryBatch] = list(persist.batches)
        then: list[Send] = list(persist.then)
        size_bytes = sum(batch.size_bytes for batch in batches)
        found = None
        while size_bytes < GROUP_BYTES_MAX and self.queue.qsize():
            more = self.take_more()
            if not isinstance(more, Persist) or more.reset is not None:
                found = more
                break
            persist = more
            ballot = persist.ballot or ballot
            batches += persist.batches
            then += persist.then
            size_bytes += sum(batch.size_bytes for batch in persist.batches)
        if reset is not None:
            self._store(partial(self._storage.reset, reset))
            self._changed(SnapshotRecorded(snapshot=reset))
        if ballot is not None or batches:
            self._writes_bytes = size_bytes
            self._store(partial(self._storage.write, ballot, batches))
            self._writes_bytes = 0
            if self.latency is not None:
                self.latency.note(monotonic() - self._began)
            for batch in batches:
                if batch.trace and self._traced is not None:
                    self._traced.record_span(batch.last_index, batch.trace, self._began)
        for send in then:
            self._transport.send(send.to, send.message)
        last_entry = batches[-1].last_entry if batches else reset.last_entry if reset is not None else None
        self._persisted(Persisted(sequence=persist.sequence, last_entry=last_entry, ballot=ballot))
        self._on_written(size_bytes)
        return found is not None and self._take(found)

    def _change(self, item: Any) -> None:
        """Carry out an effect other than Persist. Each such effect gets a write of its own."""
        storage = self._storage
        match item:
            case RecordSnapshot(snapshot=snapshot):
                self._store(lambda: storage.record_snapshot(snapshot))
                self._changed(SnapshotRecorded(snapshot=snapshot))
            case CompactLog():
                base = self._store(lambda: storage.compact(item.index, item.bytes_max))
                self._changed(LogCompacted(base=base))
            case ForgetSnapshot():
                self._store(lambda: storage.forget_snapshot(item.snapshot_index))
                item.then(item.snapshot_index)
            case _:
                super().work(item)

    def _store(self, change: Callable[[], Any]) -> Any:
        """Run a change of the store. Raises StorageFailed if the write or its sync fails, which stops the node."""
        self._began = self._busy_since = monotonic()
        try:
            return change()
        except StorageError:
            raise
        except Exception as error:
            raise StorageFailed(f"the log store failed to write: {error!r}") from error
        finally:
            self._busy_since = None


class LogReader(WorkerThread):
    """Reads entries for peers that lag: answers each LoadEntries with EntriesLoaded.

    The reader has its own thread, which no user code can block.

    loaded: a callback that receives the EntriesLoaded events on that thread. It must not block.
    """

    def __init__(
        self,
        storage: RaftStorage,
        loaded: Callable[[EntriesLoaded], None],
        on_crash: Callable[[BaseException], None],
        pool: ThreadPool | None = None,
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
    """Return storage.read() without letting a slow disk block other greenlets. Use it in threads that also run user
    code."""
    if not storage.native:
        return storage.read(first_index, last_index, bytes_max)
    batches: list[EntryBatch] = run_off_hub(storage.read, first_index, last_index, bytes_max)
    return batches
