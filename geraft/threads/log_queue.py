"""The queue between geraft's loggers and the handlers of `logging`, which may block.

Threads and greenlets of geraft only queue their records. While the queue has records, a writer passes them to the
handlers. The writer is a native thread. In a monkey-patched process it is a greenlet of the user hub instead, because
`logging` uses gevent's locks there. Threads of the user's program call the handlers themselves, unless that would
overtake a queued record or block in a full pipe.

A record keeps the time, thread name, context variables and values of its logging call, and records keep their order. A
slow handler delays a record for the other handlers too. Stopping a node waits up to 1 s for queued records, and
pytest's caplog waits for them whenever it is read. Uncaught errors in geraft's hubs are logged, not printed.

In a patched process the writer waits for a full pipe without blocking the user hub. But if the pipe is almost full, a
record that is longer than the free space (on Linux a traceback of more than 4 KiB) blocks the hub until the reader
continues. A handler also blocks the hub while it computes, or makes a blocking call that gevent has not patched.
"""

from __future__ import annotations

import atexit
import logging
import os
from collections import deque
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from typing import Any

import gevent
from gevent import monkey

from geraft.common.logs import Logger, PendingRecord
from geraft.common.time_limits import time_limits
from geraft.errors import NodeStopped
from geraft.threads.forked_greenlets import bound_to_process, leave_descendants_unbound
from geraft.threads.native import existing_hub, monotonic, native_lock, own_thread_name, start_native_thread
from geraft.threads.user_hub import known_user_hub, own_greenlet_name

log = Logger(__name__)

WAITING_BYTES_MAX = 4 * 1024 * 1024
"""Size limit for all queued records. Above the limit new records are dropped, until the queue has shrunk to half of
the limit."""
POLL_SECONDS = 0.005

_select = monkey.get_original("select", "select")
_sleep = monkey.get_original("time", "sleep")


@dataclass(slots=True)
class _Queued:
    """A queued record, with the context variables of the code that logged it.

    offset: total size in bytes of all records that were queued before it.
    """

    record: PendingRecord
    context: Context
    offset: int
    is_written: bool = False


class LogQueue:
    """Records that wait for the handlers. Safe in any thread.

    The queue takes no lock that could block, because signal handlers and finalizers may log. As a result its counters
    may be slightly inexact.
    """

    def __init__(self) -> None:
        self._waiting: deque[_Queued] = deque()  # a record stays until it is written
        self._queued_bytes = 0
        self._dropped = 0
        self._writing = native_lock()  # held while a writer runs
        self._progress_at = 0.0
        self._closed = False

    def submit(self, record: PendingRecord) -> None:
        """Write the record, or queue it. Never blocks a thread or greenlet of geraft."""
        own_name = own_thread_name() or own_greenlet_name()
        if not own_name and not self._waiting and not _has_full_stream(record):
            record.write()
        elif self._dropped or self._waiting_bytes() > WAITING_BYTES_MAX:
            self._dropped += 1
        else:
            size_bytes = record.detach(own_name)
            self._waiting.append(_Queued(record, copy_context(), self._queued_bytes))
            self._queued_bytes += size_bytes
        self._start_writer()

    def _waiting_bytes(self) -> int:
        try:
            return self._queued_bytes - self._waiting[0].offset
        except IndexError:
            return 0

    def _start_writer(self) -> None:
        if self._closed or not (self._waiting or self._dropped) or not self._writing.acquire(False):
            return
        self._progress_at = monotonic()
        if (callbacks := known_user_hub()) is not None:
            callbacks.post(gevent.spawn_raw, bound_to_process(self._write_in_user_hub))
            return
        try:
            start_native_thread(self._write_all, name="geraft logging")
        except NodeStopped:
            self._writing.release()  # the next record or flush tries again

    def _write_in_user_hub(self) -> None:
        leave_descendants_unbound()  # a thread that a handler starts at its first record serves the whole program
        self._write_all()

    def _write_all(self) -> None:
        try:
            while not self._closed:
                if self._dropped and self._waiting_bytes() <= WAITING_BYTES_MAX // 2:
                    dropped, self._dropped = self._dropped, 0
                    log.warning("%d log records were dropped, as a log handler or its reader is too slow", dropped)
                if not self._waiting:
                    break
                if _has_full_stream(self._waiting[0].record):
                    # A blocked write would stop the user hub, and hold locks that the interpreter needs at its exit.
                    _pause(10 * POLL_SECONDS)
                else:
                    self._write_first()
        finally:
            self._writing.release()
            self._start_writer()  # for a record that was queued just before the release

    def _write_first(self) -> None:
        first = self._waiting[0]
        try:
            with suppress(Exception):  # of a filter or handler of the user; the node can't do anything about it
                first.context.run(first.record.write)
        finally:
            first.is_written, self._progress_at = True, monotonic()
            self._waiting.popleft()

    def flush(self, timeout_seconds: float) -> None:
        """Wait until the records that are queued now are written, at most for timeout_seconds."""
        try:
            last = self._waiting[-1]
        except IndexError:
            return
        self._start_writer()
        if existing_hub() is gevent.getcurrent():
            return  # a callback of a hub can't wait
        deadline = monotonic() + timeout_seconds
        while not last.is_written and monotonic() < min(
            deadline, self._progress_at + time_limits.local_log_record_seconds
        ):
            _pause(POLL_SECONDS)

    def close(self) -> None:
        """Write no further records."""
        self._closed = True

    def free_handlers(self) -> None:
        """Give new locks to the handlers that a hanging writer may be using. Otherwise logging.shutdown would wait
        for the old locks for ever."""
        with suppress(IndexError):
            for handler in self._waiting[0].record.handlers():
                handler.createLock()


def is_full(stream: Any) -> bool:
    """Return whether the stream is a pipe, socket or terminal that would block a write now."""
    try:
        return not _select([], [stream.fileno()], [], 0)[1]
    except Exception:  # the stream may be any object, with or without a descriptor
        return False


def _has_full_stream(record: PendingRecord) -> bool:
    return any(
        isinstance(handler, logging.StreamHandler) and is_full(getattr(handler, "stream", None))
        for handler in record.handlers()
    )


def _pause(seconds: float) -> None:
    (_sleep if known_user_hub() is None else gevent.sleep)(seconds)


_queue = LogQueue()


def submit_record(record: PendingRecord) -> None:
    """Write or queue a record. This function is installed as `logs.submit`."""
    _queue.submit(record)


def flush_logs(timeout_seconds: float) -> None:
    """Wait until the handlers have received all records logged so far, at most for timeout_seconds."""
    _queue.flush(timeout_seconds)


def has_queued_records() -> bool:
    """Return whether a record waits for the handlers, or is being written."""
    return bool(_queue._waiting or _queue._dropped)


def _reset_after_fork() -> None:
    """In a forked child: drop the queued records, because the parent writes them."""
    global _queue
    _queue = LogQueue()


def _flush_at_exit() -> None:
    """Flush the queue at exit. Runs after the exit handlers of nodes and hubs, and before the exit handler of
    `logging`."""
    _queue.flush(time_limits.local_log_record_seconds)
    _queue.close()
    _queue.free_handlers()


os.register_at_fork(after_in_child=_reset_after_fork)
atexit.register(_flush_at_exit)
