"""Batching of calls from many threads: threads that got their answers together send their next calls together."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic

CALLS_MIN = 4
"""Minimum number of answers in one message for which the next calls of the answered threads are batched."""
CALLS_MAX = 64
"""Number of queued calls at which the batch is sent without waiting for the remaining threads.

This gives the server work while those threads run.
"""
SECONDS_PER_CALL = 0.0002
SECONDS_MAX = 0.01
"""Maximum time for which calls are delayed to form one batch.

Up to this limit the delay is SECONDS_PER_CALL for each answered thread: the time that one thread needs to take its
answer and call again.
"""
ABSENT_MAX = 3
PAUSE_SECONDS = 0.1
"""Time for which batching is switched off after it has been useless ABSENT_MAX times in a row.

Batching was useless if the answered threads did not call again. A single such case proves nothing, because the threads
may only have been waiting for a CPU.
"""


class CallBatcher:
    """A call batcher: delays the calls of native threads on one stream, so that they are sent in one batch.

    A crowd is a set of threads that got their answers together and are about to call again. These threads get the GIL
    one by one. If each thread sent its call alone, the server would make many small batches, each with its own disk
    sync and replication. So calls stay in the queue until there are as many new calls as there were answers, or a timer
    expires. Only the hub may call the methods, except for `holds`.

    count_calls: a function that returns how many calls the stream has sent or queued so far.
    send: a function that sends the queued calls.
    """

    def __init__(self, hub: HubThread, count_calls: Callable[[], int], send: Callable[[], None]) -> None:
        self._hub = hub
        self._count_calls = count_calls
        self._send = send
        self._timer: Any = None
        self._began_count = 0
        self._complete_count = 0  # value of count_calls with the last call of the crowd; 0 without a crowd
        self._joined_count = 0  # threads that were answered after the timer began
        self._absent_count = 0  # crowds in a row whose threads did not call again
        self._paused_until = 0.0

    def holds(self, queued_count: int) -> bool:
        """Return whether the calling thread may leave its queued call unsent, because the call will soon be sent in
        a batch. Safe in any thread."""
        return self._complete_count > 0 and queued_count < CALLS_MAX and self._count_calls() < self._complete_count

    def expect(self, answered_count: int) -> None:
        """Expect one new call from each of answered_count threads, which are about to be woken."""
        if answered_count < CALLS_MIN or monotonic() < self._paused_until:
            return
        count = self._count_calls()
        if count < self._complete_count:  # they join the crowd that is gathering, without extending its time
            self._joined_count += answered_count
        else:
            if self._timer is not None:  # the previous crowd is complete
                self._absent_count = 0
            self.end()
            self._began_count, self._joined_count = count, 0
            self._timer = self._hub.hub.loop.timer(min(answered_count * SECONDS_PER_CALL, SECONDS_MAX))
            self._timer.start(self._time_is_up)
        self._complete_count = max(self._complete_count, count) + answered_count

    def _time_is_up(self) -> None:
        """Send the queued calls when the timer expires.

        Threads that were answered after the timer began, and have not called again yet, form the next crowd.
        """
        count = self._count_calls()
        late_count = min(self._complete_count - count, self._joined_count)
        self.end()  # before the send: a call that is queued after it is sent by its thread, or by the next timer
        self._absent_count = self._absent_count + 1 if count - self._began_count < CALLS_MIN else 0
        if self._absent_count >= ABSENT_MAX:
            self._paused_until = monotonic() + PAUSE_SECONDS
        self.expect(late_count)
        self._send()

    def end(self) -> None:
        """Stop delaying calls."""
        self._complete_count = 0
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.stop()
            timer.close()
