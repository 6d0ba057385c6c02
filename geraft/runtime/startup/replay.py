"""The replay at the start of a node with a user's class: it applies the entries again that it has applied before.

These entries are known to be committed, so the replay needs no leader. It runs before the node contacts other members
or writes to its store. So a start with code that produces other outcomes fails, and changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from geraft.common.time_limits import time_limits
from geraft.core.events import AppCodeEdited, CommitReported
from geraft.runtime.snapshots.idle_snapshots import IdleSnapshots
from geraft.runtime.startup.lifecycle import Lifecycle, Phase, StartDeadline
from geraft.runtime.startup.node_components import NodeComponents
from geraft.storage.outcome_record import OutcomeRecord
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, finish

POLL_SECONDS = 0.01


def replay_recorded_entries(life: Lifecycle, start: StartDeadline) -> list[Callable[[], None]]:
    """Replay the entries whose outcomes are recorded, and begin to record. Return the functions that the node must run
    in greenlets.

    Call this when the components are connected, before the node loop runs. It returns early if the app waits at
    an entry. Raises ClassEdited and StorageFailed.
    """
    parts, hub = life.parts, life.hub
    if not (parts.has_user_code and parts.storage.snapshots_path):
        return []
    raft, applier, user_class = parts.raft, parts.applier, parts.user_class
    assert hub is not None and user_class is not None
    record = OutcomeRecord(parts.storage.snapshots_path, parts.identity.store_id, lambda: raft.log.base.index)
    last_index = applier.run(
        lambda: _pass_outcomes_to_app(parts, record), start.left(), start.too_long("reading the recorded outcomes")
    )

    replayed = Waiter()

    def begin() -> IdleSnapshots:
        idle = IdleSnapshots(parts, record, hub.post)
        applier.outcomes.record = record
        applier.outcomes.on_applied = idle.look_soon
        parts.events.is_open = True  # the applier's events wait in the inbox
        parts.driver.step(CommitReported(term=raft.log.last_entry.term, index=last_index))
        applier.queue.put(end)
        return idle

    def end() -> None:
        if user_class.end_replay(parts.snapshot_manager.catalogue.newest_index, applier.feed_indexes):
            parts.events.put(AppCodeEdited(index=last_index))  # first, so the core has it before the snapshot
            parts.snapshot_manager.make()
        finish([replayed], [None])

    idle = hub.call(begin, timeout_seconds=start.left())
    deadline = monotonic() + min(time_limits.local_replay_seconds, start.left() / 2)
    while not replayed.wait(POLL_SECONDS) and not applier.apply_error and monotonic() < deadline:
        if life.phase is not Phase.STARTING or life.stop_wanted:
            break
    if life.cause is not None:
        raise life.cause
    return [idle.run]


def _pass_outcomes_to_app(parts: NodeComponents, record: OutcomeRecord) -> int:
    """Pass the recorded outcomes of the entries after the snapshot to the app. On the applier's thread.

    Return the last of these entries, or 0.
    """
    assert parts.user_class is not None
    raft, store_id, batches, last_index = parts.raft, parts.identity.store_id, [], 0
    for entry, batch in record.read():
        # An entry may be applied before it is durable here, so the log may lack it or hold the entry that it replaced.
        if entry.index > raft.last_applied and raft.log.term_at(entry.index) == entry.term:
            batches.append(batch)
            last_index = max(last_index, entry.index)
    is_alone = raft.configuration.members.keys() == {raft.id}
    parts.user_class.expect(batches, last_index, store_id, is_alone=is_alone)
    return last_index
