"""Native threads and forks."""

from __future__ import annotations

import os
import threading
import time

import pytest

from geraft.threads import native

pytestmark = pytest.mark.interpreter


def test_fork_waits_for_ending_threads() -> None:
    """A child forked while a thread ends would hang at its own exit (test_forks.py meets that now and then)."""
    thread = threading.Thread(target=time.sleep, args=[0.1])
    thread.start()
    assert thread.native_id is not None
    native._ending.add(thread.native_id)  # as a thread that has left the interpreter does
    child = os.fork()
    if child == 0:
        os._exit(0)
    assert not os.path.exists(f"/proc/self/task/{thread.native_id}")
    os.waitpid(child, 0)


def test_ids_of_ended_threads_are_removed() -> None:
    for _ in range(2 * native.ENDING_COUNT_MAX):
        ended = native.native_lock()
        ended.acquire()
        native.start_native_thread(ended.release, name="short")
        assert ended.acquire(True, 30)
    assert len(native._ending) <= native.ENDING_COUNT_MAX + 1
