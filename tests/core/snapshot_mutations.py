"""Mutations of the core that break log compaction and the installation of snapshots (rules 8, 14)."""

from __future__ import annotations

from broken_package import Mutation

MUTATIONS = (
    Mutation(
        "a snapshot counts before it is recorded",
        "compaction.py",
        "    raft.emit(RecordSnapshot(snapshot=snapshot))\n\n\ndef describe",
        "    raft.snapshots.readable.append(snapshot)\n"
        "    raft.emit(RecordSnapshot(snapshot=snapshot))\n\n\ndef describe",
        ("test_rule_08_log_is_cut_behind_a_durable_snapshot_only",),
    ),
    Mutation(
        "the log is cut up to the snapshot",
        "compaction.py",
        "    index = min(older.index, trailing_from, raft.last_applied, for_feeds)",
        "    index = min(older.index, for_feeds)",
        ("test_rule_08_trailing_and_unapplied_entries_stay",),
    ),
    Mutation(
        "the log is cut though feeds need it",
        "compaction.py",
        "    index = min(older.index, trailing_from, raft.last_applied, for_feeds)",
        "    index = min(older.index, trailing_from, raft.last_applied)",
        ("test_rule_08_entries_needed_by_feeds_stay_up_to_a_limit",),
    ),
    Mutation(
        "trailing entries stay however large they are",
        "compaction.py",
        "max(newest.index - raft.settings.trailing_entries, raft.log.evicted_to)",
        "newest.index - raft.settings.trailing_entries",
        ("test_rule_08_trailing_entries_are_limited_by_the_cache",),
    ),
    Mutation(
        "one snapshot is enough to cut the log",
        "compaction.py",
        "    index = min(older.index, trailing_from, raft.last_applied, for_feeds)",
        "    index = min(trailing_from, raft.last_applied)",
        ("test_rule_14_log_reaches_back_to_the_older_of_two_snapshots",),
    ),
    Mutation(
        "a cut that frees nothing is repeated forever",
        "parts/snapshots.py",
        "            self.futile_index = self.step_index\n",
        "",
        ("test_rule_08_cut_that_frees_nothing_is_not_repeated",),
    ),
    Mutation(
        "a damaged snapshot is offered forever",
        "parts/snapshots.py",
        "                self.readable.remove(snapshot)",
        "                pass",
        ("test_rule_14_damaged_snapshot_is_offered_only_without_a_readable_one",),
    ),
    Mutation(
        "compaction drops the configuration in force",
        "log.py",
        "        del self.configurations[: max(before - 1, 0)]",
        "        del self.configurations[:before]",
        ("test_rule_08_trailing_and_unapplied_entries_stay",),
    ),
    Mutation(
        "the log is cut past a snapshot that a follower is fetching",
        "compaction.py",
        "        if progress.offered is not None and progress.heard_at_seconds >= oldest:",
        "        if False:",
        ("test_rule_08_entries_after_a_fetched_snapshot_stay",),
    ),
    Mutation(
        "always the newest snapshot is offered",
        "replication.py",
        "    snapshot = progress.offered\n",
        "    snapshot = None\n",
        ("test_rule_08_follower_is_offered_the_same_snapshot_again",),
    ),
    Mutation(
        "a snapshot of committed entries is fetched",
        "state.py",
        "        return entry.index <= self.commit_index or self.log.term_at(entry.index) == entry.term",
        "        return self.log.term_at(entry.index) == entry.term",
        ("test_rule_08_snapshot_of_committed_entries_is_acknowledged_without_a_fetch",),
    ),
    Mutation(
        "a fetch continues after the log has passed the snapshot",
        "state.py",
        "        if fetching is not None and fetching.last_entry.index <= index and not self.app.halted:",
        "        if False:",
        ("test_rule_08_log_that_passes_the_snapshot_ends_the_fetch",),
    ),
    Mutation(
        "a log that conflicts with the snapshot is kept if it is long enough",
        "snapshot_fetching.py",
        "    elif raft.agrees(snapshot.last_entry):",
        "    elif snapshot.index <= raft.log.last_entry.index:",
        ("test_rule_08_conflicting_log_is_replaced_by_the_snapshot",),
    ),
    Mutation(
        "a snapshot is acknowledged before it is durable",
        "snapshot_fetching.py",
        "        raft.send_when_durable(raft.leader_id, raft.append_reply(match_index=snapshot.index))",
        "        raft.reply(raft.leader_id, raft.append_reply(match_index=snapshot.index))",
        ("test_rule_08_conflicting_log_is_replaced_by_the_snapshot",),
    ),
    Mutation(
        "the configuration of a snapshot is not announced",
        "snapshot_fetching.py",
        "    raft.configuration_changed()\n",
        "",
        ("test_rule_08_configuration_of_an_installed_snapshot_is_in_force",),
    ),
    Mutation(
        "every snapshot replaces the log",
        "snapshot_fetching.py",
        "    elif raft.agrees(snapshot.last_entry):",
        "    elif False:",
        ("test_rule_08_log_that_agrees_with_the_snapshot_is_kept",),
    ),
    Mutation(
        "a snapshot is installed before earlier entries are applied",
        "snapshot_fetching.py",
        "    if snapshot is None or raft.app.pending:",
        "    if snapshot is None:",
        ("test_rule_08_snapshot_is_installed_after_the_entries_given_to_the_app",),
    ),
    Mutation(
        "a snapshot is fetched from a former leader",
        "roles.py",
        "    if leader_id and raft.snapshots.fetching is not None and raft.snapshots.fetching.leader != leader_id:",
        "    if False:",
        ("test_rule_08_snapshot_is_fetched_from_the_present_leader_only",),
    ),
    Mutation(
        "no entries are appended during a fetch",
        "replication.py",
        "    log = raft.log\n    prev = request.prev\n",
        "    log = raft.log\n    prev = request.prev\n    if raft.snapshots.fetching:\n        return\n",
        ("test_rule_08_appends_and_heartbeats_are_answered_during_a_fetch",),
    ),
)
