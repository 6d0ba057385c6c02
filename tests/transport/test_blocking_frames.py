"""BlockingFrames in a thread that has a hub: its waits end in time, and leave nothing behind."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from types import FrameType

import gevent
import pytest

from geraft.threads.native import monotonic
from geraft.transport.protocol.blocking_frames import BlockingFrames, NoFrame

WAIT_SECONDS = 0.002


class Interrupted(Exception):
    pass


@pytest.fixture
def frames() -> Iterator[BlockingFrames]:
    """One end of a connection whose other end sends nothing."""
    gevent.get_hub()
    own, other = socket.socketpair()
    own.setblocking(False)
    with own, other:
        frames = BlockingFrames(own, keeps_hub=True)
        yield frames
        frames.close()


def receive_until_interrupted(frames: BlockingFrames, point: int) -> bool:
    """Wait for a frame, and raise at this call or return, also in gevent. Return whether there is such a point."""
    points = count()
    caller = gevent.getcurrent()

    def profile(frame: FrameType, event: str, _: object) -> None:
        is_in_call = frame.f_globals["__name__"].startswith(("geraft", "gevent")) and gevent.getcurrent() is caller
        if is_in_call and event != "c_call" and next(points) == point:
            raise Interrupted

    sys.setprofile(profile)
    try:
        with suppress(NoFrame):
            frames.receive(100, monotonic() + WAIT_SECONDS)
    except Interrupted:
        return True
    finally:
        sys.setprofile(None)
    return False


def test_interrupted_wait_leaves_no_timer_that_raises_or_wakes_later(frames: BlockingFrames) -> None:
    point = 0
    while receive_until_interrupted(frames, point):
        gevent.sleep(2 * WAIT_SECONDS)  # a timer that was left behind would fire here
        point += 1
    assert point > 5


def test_wait_ends_at_its_deadline(frames: BlockingFrames) -> None:
    deadline = monotonic() + 0.05
    with pytest.raises(NoFrame):
        frames.receive(100, deadline)
    assert monotonic() > deadline - 0.01
