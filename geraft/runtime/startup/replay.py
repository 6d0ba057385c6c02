"""The replay at the start of a node with a user's class: it applies the entries again that it has applied before.

These entries are known to be committed, so the replay needs no leader. It runs before the node contacts other members
or writes to its store. So a start with code that produces other outcomes fails, and changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from geraft.core.events import CommitReported
from geraft.runtime.snapshots.idle_snapshots import IdleSnapshots
from geraft.runtime.startup.lifecycle import Lifecycle, Phase, StartDeadline
from geraft.runtime.startup.node_components import NodeComponents
from geraft.storage.outcome_record import OutcomeRecord
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep

WAIT_SECONDS_MAX = 5.0
"""Time limit for the start's wait for the replay. A longer replay continues while the node runs, as web servers end a
worker that takes long to start."""
POLL_SECONDS = 0.002


def replay_recorded_entries(life: Lifecycle, start: StartDeadline) -> list[Callable[[], None]]:
    """Replay the entries whose outcomes are recorded, and begin to record. Return the functions that the node must run
    in greenlets.

    Call this when the components are connected, before the node loop runs. Raises ClassEdited and StorageFailed.
    """
    parts, hub = life.parts, life.hub
    if not (parts.has_user_code and parts.storage.snapshots_path):
        return []
    assert hub is not None
    raft, applier = parts.raft, parts.applier
    record = OutcomeRecord(parts.storage.snapshots_path, parts.identity.store_id, lambda: raft.log.base.index)
    last_index, may_differ = applier.run(
        lambda: _pass_outcomes_to_app(parts, record), start.left(), start.too_long("reading the recorded outcomes")
    )

    def begin() -> IdleSnapshots:
        idle = IdleSnapshots(parts, record, hub.post)
        applier.outcome_record, applier.on_outcomes = record, idle.look_soon
        parts.events.is_open = True  # the applier's events wait in the inbox
        parts.driver.step(CommitReported(term=raft.log.last_entry.term, index=last_index))
        if may_differ:  # so other members must get these entries as part of a snapshot
            raft.edited_index = last_index
            applier.queue.put(idle.make_snapshot)
        return idle

    idle = hub.call(begin, timeout_seconds=start.left())
    _wait_for_replay(life, last_index, start)
    return [idle.run]


def _pass_outcomes_to_app(parts: NodeComponents, record: OutcomeRecord) -> tuple[int, bool]:
    """Pass the recorded outcomes of the entries after the snapshot to the app. On the applier's thread.

    Return the last of these entries, or 0, and whether another node could compute a different state from them.
    """
    assert parts.user_class is not None
    raft, store_id, batches, last_index = parts.raft, parts.identity.store_id, [], 0
    for entry, batch in record.read():
        # An entry may be applied before it is durable here, so the log may lack it or hold the entry that it replaced.
        if entry.index > raft.last_applied and raft.log.term_at(entry.index) == entry.term:
            batches.append(batch)
            last_index = max(last_index, entry.index)
    is_alone = raft.configuration.members.keys() == {raft.id}
    return last_index, parts.user_class._geraft_expect(batches, last_index, store_id, is_alone=is_alone)


def _wait_for_replay(life: Lifecycle, last_index: int, start: StartDeadline) -> None:
    """Block until the app has applied the entry at last_index, or waits at an entry, or has taken too long.

    Raises the error that has ended the replay, such as ClassEdited.
    """
    applier = life.parts.applier
    deadline = monotonic() + min(WAIT_SECONDS_MAX, start.left() / 2)
    while applier.applied_index < last_index and not applier.apply_error and monotonic() < deadline:
        if life.phase is not Phase.STARTING or life.stop_wanted:
            break
        sleep(POLL_SECONDS)
    if life.cause is not None:
        raise life.cause
