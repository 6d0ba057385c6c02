"""SnapshotFetch: a snapshot that streams from the leader into the app, without ever being in memory as a whole."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from zlib import crc32

from geraft.common.logs import Logger
from geraft.core.entries import EntryId
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageCorrupt
from geraft.threads.native import monotonic
from geraft.threads.queues import CooperativeQueue

log = Logger(__name__)

PIPE_BYTES_MAX = 4 * 1024 * 1024
"""Maximum number of received bytes that wait for the app. Beyond it, the transport pauses the stream."""
PROGRESS_SECONDS = 5.0
"""Interval at which the progress of a fetch is logged."""


class FetchCancelled(Exception):
    """The fetch was cancelled. Raised in save_snapshot while it waits for bytes."""


class FetchFailed(Exception):
    """The rest of the snapshot can't be fetched. Raised in save_snapshot while it waits for bytes."""


class SnapshotFetch:
    """A snapshot that is being fetched from the leader. The transport puts bytes in, and the applier's thread takes
    them out.

    offset: the number of bytes received so far. A broken stream resumes at this offset.
    error: why the fetch failed, if it did.
    """

    def __init__(self, leader: str, last_entry: EntryId) -> None:
        self.leader = leader
        self.last_entry = last_entry
        self.snapshot: Snapshot | None = None
        self.offset = 0
        self.cancelled = False
        self.ended = False
        self.error = ""
        self._taken_bytes = 0
        self._checksum = 0
        self._pipe = CooperativeQueue()  # of Snapshot | bytes | Exception | None
        self._logged_at = monotonic()

    # Called by the transport ------------------------------------------------------------------------------------------

    @property
    def full(self) -> bool:
        """Whether the transport has to wait until the app has taken more bytes."""
        return self.offset - self._taken_bytes > PIPE_BYTES_MAX

    @property
    def size_bytes(self) -> int:
        """Size of the whole snapshot; 0 until its record has arrived."""
        return self.snapshot.size_bytes if self.snapshot is not None else 0

    @property
    def complete(self) -> bool:
        return self.snapshot is not None and self.offset == self.snapshot.size_bytes

    def begin(self, snapshot: Snapshot) -> bool:
        """Accept the snapshot record with which every stream begins.

        Returns False if it differs from the record of an earlier stream, so that the fetch can't resume.
        """
        if self.snapshot is None:
            if snapshot.last_entry != self.last_entry:
                return False
            self.snapshot = snapshot
            self._pipe.put(snapshot)
            log.info("fetching snapshot %d.%d from %s: %d bytes", *self.last_entry, self.leader, snapshot.size_bytes)
        return snapshot == self.snapshot

    def put(self, chunk: bytes) -> None:
        snapshot = self.snapshot
        assert snapshot is not None, "the record comes first"
        if self.offset + len(chunk) > snapshot.size_bytes:
            self.fail(f"{self.leader} sends more than the {snapshot.size_bytes} bytes of the snapshot's record")
            return
        self.offset += len(chunk)
        self._pipe.put(chunk)
        now = monotonic()
        if now - self._logged_at >= PROGRESS_SECONDS:
            self._logged_at = now
            log.info("snapshot %d.%d: %d of %d bytes", *self.last_entry, self.offset, snapshot.size_bytes)

    def finish(self) -> None:
        """Mark the snapshot as completely received."""
        self._pipe.put(None)

    def fail(self, message: str) -> None:
        """End the fetch with an error, as the rest of the snapshot can't be fetched."""
        self.ended = True
        self._pipe.put(FetchFailed(message))

    def cancel(self) -> None:
        """Cancel the fetch. Any thread; may be repeated."""
        self.cancelled = self.ended = True
        self._pipe.put(FetchCancelled())

    # Called by the applier --------------------------------------------------------------------------------------------

    def save(self, save_snapshot: Callable[[Iterator[bytes], int], None]) -> Snapshot:
        """Pass the snapshot to the app's save_snapshot, and return its record. Blocks until it is complete or the fetch
        fails."""
        snapshot = self._pipe.get()
        if not isinstance(snapshot, Snapshot):
            assert isinstance(snapshot, Exception), "the record comes first"
            raise snapshot
        chunks = self._chunks(snapshot)
        save_snapshot(chunks, snapshot.index)
        for _ in chunks:  # the checksum is compared after the last chunk, so the app must take all of them
            raise StorageCorrupt(f"the app's save_snapshot() did not read all bytes of snapshot {snapshot.index}")
        if self.cancelled:
            raise FetchCancelled
        return snapshot

    def _chunks(self, snapshot: Snapshot) -> Iterator[bytes]:
        while (item := self._pipe.get()) is not None:
            if not isinstance(item, bytes):
                assert isinstance(item, Exception), "the record comes once"
                raise item
            self._taken_bytes += len(item)
            self._checksum = crc32(item, self._checksum)
            yield item
        if (self._taken_bytes, self._checksum) != (snapshot.size_bytes, snapshot.checksum):
            raise StorageCorrupt(
                f"snapshot {snapshot.index} of {self.leader} arrived with {self._taken_bytes} bytes and checksum"
                f" {self._checksum:08x}, its record says {snapshot.size_bytes} and {snapshot.checksum:08x}"
            )
