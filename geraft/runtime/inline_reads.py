"""Stale reads and lease reads that run in the calling thread, so that no other thread has to wake up."""

from __future__ import annotations

import gevent

from geraft.calls.requests import Consistency
from geraft.errors import GeraftError, ReadFailed, ReadTimeout
from geraft.runtime.lifecycle import Lifecycle
from geraft.runtime.node_components import NodeComponents
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend
from geraft.threads.signal_handlers import passed_signal_handler


class InlineReader:
    """Answers a read in the caller's thread if the app's state is known to be recent enough.

    A lease read needs two values, each written by a single thread: RaftDriver.lease_view and Applier.applied_index. The
    caller reads them in this order, after the call has begun, and checks the clock last. So at one moment within the
    call no other node could lead, and this app had applied every write that was ever acknowledged. Other reads go
    through the node loop, which may return them as requests.InlineRead.

    threads: the kind of threads or greenlets on which user code runs.
    """

    def __init__(self, parts: NodeComponents, life: Lifecycle) -> None:
        self._parts = parts
        self._life = life
        self._allowed = parts.app.reads_in_callers
        self._reading: set[object] = set()
        self.threads: ThreadBackend = NATIVE_THREADS

    def can_answer(self, consistency: Consistency, min_index: int = 0) -> bool:
        """Whether `read` may answer a read of this consistency now, in the calling thread."""
        if not self._allowed or not self._life.runs_here or not self.threads.includes_caller:
            return False
        if gevent.getcurrent() in self._reading:
            return False  # process_read reads from its own node, and may hold a lock that a nested call would wait for
        parts = self._parts
        lease_view = parts.driver.lease_view
        applied_index = parts.applier.applied_index
        if parts.applier.state_error:
            return False  # the node loop raises the right error
        if consistency is Consistency.LEASE:
            return applied_index >= lease_view.commit_index and parts.clock() < lease_view.sole_until_seconds
        return consistency is not Consistency.LINEARIZABLE and applied_index >= min_index

    def read(self, request: bytes) -> bytes:
        """Run process_read in the calling thread, after can_answer. Blocks as long as the app does.

        Raises ReadFailed if process_read raises. KeyboardInterrupt and the caller's own gevent.Timeout pass through.
        """
        caller = gevent.getcurrent()
        self._reading.add(caller)
        try:
            answer = self._parts.app.process_read(request)
        except GeraftError:
            raise
        except (Exception, SystemExit) as error:
            if isinstance(error, SystemExit) and passed_signal_handler(error):
                raise
            raise ReadFailed(f"process_read raised {error!r}") from error
        finally:
            self._reading.discard(caller)
        if not self._life.runs_here:  # another node may have taken over the app, and changed its state
            raise ReadTimeout("the node stopped during process_read: ask another node")
        if not isinstance(answer, bytes):
            raise ReadFailed(f"process_read must give bytes, not {type(answer).__name__}")
        return answer
