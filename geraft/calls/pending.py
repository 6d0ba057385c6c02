"""Makes a stopping node or an exiting process wait for the commands that later() has queued and that have no answer
yet. The callers of later() do not wait for these commands themselves."""

from __future__ import annotations

import math
import os
from typing import Protocol
from weakref import ref

from geraft.threads.native import monotonic
from geraft.threads.process_exit import ExitStep, exit_steps, prepare_exit


class BackgroundSender(Protocol):
    """Implemented by objects.batch_sender.BatchSender. cluster: the node or client that it calls."""

    cluster: object

    def finish(self, began_at: float, deadline: float) -> None:
        """Block until the present calls have ended, the cluster has ceased to answer, or the deadline has passed.

        began_at: the time at which the caller began to wait for its senders.
        """


_senders: set[ref[BackgroundSender]] = set()  # unlike a WeakSet, it can be copied while another thread adds to it


def register_sender(sender: BackgroundSender) -> None:
    """Let stops wait for the sender. Its thread must keep it alive while it has calls."""
    _senders.add(ref(sender, _senders.discard))
    prepare_exit()


def send_pending_calls(cluster: object = None, timeout_seconds: float = math.inf) -> None:
    """Block until the pending calls have ended, as long as the cluster answers.

    cluster: the node or client whose calls are meant; None for all calls of the process.
    """
    began_at = monotonic()
    for reference in _senders.copy():
        sender = reference()
        if sender is not None and (cluster is None or sender.cluster is cluster):
            sender.finish(began_at, began_at + timeout_seconds)


def send_before_stop(node: object, timeout_seconds: float | None) -> float | None:
    """Send the pending calls of a node that is about to stop, and return the time limit for the rest of its stop.

    timeout_seconds: the limit that the caller of stop() has given, if any. The calls get half of it.
    """
    if timeout_seconds is None:
        send_pending_calls(node)
        return None
    began_at = monotonic()
    send_pending_calls(node, timeout_seconds / 2)
    return float(timeout_seconds - min(monotonic() - began_at, timeout_seconds / 2))


os.register_at_fork(after_in_child=_senders.clear)
exit_steps[ExitStep.SEND_PENDING_CALLS] = send_pending_calls
