"""Applies the entries after the snapshot again while a node starts, up to the last one whose reply it has recorded.

These entries are known to be committed, so the replay needs no leader. It runs before the node contacts other members
or writes to its store. So a start with an app that gives other replies fails, and changes nothing. Only a replay that
takes longer than a few seconds continues after the start (docs/internals/hazards.md, rule 53).
"""

from __future__ import annotations

from geraft.common.time_limits import time_limits
from geraft.core.events import CommitReported
from geraft.runtime.startup.lifecycle import Lifecycle, Phase, StartDeadline
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, finish

POLL_SECONDS = 0.01


def replay_log(life: Lifecycle, start: StartDeadline, last_index: int) -> None:
    """Apply the entries up to last_index. Raises the error that has ended the applier meanwhile, if any.

    Call this when the components are connected, before the node loop runs. It returns early if the app waits at
    an entry.
    """
    parts, hub = life.parts, life.hub
    assert hub is not None
    replayed = Waiter()

    def begin() -> None:
        parts.events.is_open = True  # the applier's events wait in the inbox
        parts.driver.step(CommitReported(term=parts.raft.log.last_entry.term, index=last_index))
        parts.applier.run_soon(lambda: finish([replayed], [None]))

    hub.call(begin, timeout_seconds=start.left())
    deadline = monotonic() + min(time_limits.local_replay_seconds, start.left() / 2)
    while not replayed.wait(POLL_SECONDS) and monotonic() < deadline:
        is_stuck = parts.applier.apply_error and not parts.applier.on_probation
        if is_stuck or life.phase is not Phase.STARTING or life.stop_wanted:
            break
    if life.cause is not None:
        raise life.cause
