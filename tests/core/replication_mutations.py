"""Mutations of the core that break appends and the commit rule (rules 3, 4, 24)."""

from __future__ import annotations

from broken_package import Mutation

MUTATIONS = (
    Mutation(
        "the entry before an append is not checked",
        "replication.py",
        "    if prev.index > log.base.index and log.term_at(prev.index) != prev.term:",
        "    if prev.index > log.last_entry.index:",
        ("test_rule_03_entries_that_do_not_follow_the_log_are_rejected",),
    ),
    Mutation(
        "only the conflicting entry is replaced",
        "replication.py",
        "                _truncate_to(raft, first_new - 1)",
        "                return",
        (
            "test_rule_03_a_conflict_drops_everything_after_it",
            "test_rule_03_removed_configuration_is_rolled_back",
        ),
    ),
    Mutation(
        "an append removes all entries after it, conflict or not",
        "replication.py",
        "            if first_new > verified:\n                continue  # we hold all of it",
        "            if first_new > verified:\n                _truncate_to(raft, verified)\n                continue",
        ("test_rule_03_late_append_removes_nothing",),
    ),
    Mutation(
        "a removed configuration stays in force",
        "log.py",
        "            self.configurations.pop()",
        "            break",
        ("test_rule_03_removed_configuration_is_rolled_back",),
    ),
    Mutation(
        "committed entries may be removed",
        "replication.py",
        "            if first_new <= raft.seen_committed.index:",
        "            if False:",
        ("test_rule_03_committed_entries_are_never_removed",),
    ),
    Mutation(
        "the follower commits up to the end of its own log",
        "replication.py",
        "    raft.commit_to(min(request.commit_index, verified))",
        "    raft.commit_to(request.commit_index)",
        ("test_rule_03_no_more_is_committed_than_the_message_verified",),
    ),
    Mutation(
        "heartbeats carry the leader's commit index",
        "replication.py",
        "                commit_index=min(raft.commit_index, progress.match_index),",
        "                commit_index=raft.commit_index,",
        ("test_rule_03_heartbeat_commits_no_more_than_the_follower_acknowledged",),
    ),
    Mutation(
        "entries of earlier terms are committed by counting",
        "commit.py",
        "    if index <= raft.commit_index or raft.log.term_at(index) != raft.term:",
        "    if index <= raft.commit_index:",
        ("test_rule_04_entry_of_an_earlier_term_is_not_committed_by_counting",),
    ),
    Mutation(
        "the leader counts itself before its disk has the entry",
        "commit.py",
        "    index = replication.agreed_index(raft, leader, raft.writes.durable_index)",
        "    index = replication.agreed_index(raft, leader, raft.log.last_entry.index)",
        ("test_rule_04_leader_counts_itself_only_once_durable",),
    ),
    Mutation(
        "learners count towards a quorum",
        "membership.py",
        "        groups = (self.voters, self.outgoing) if self.outgoing else (self.voters,)",
        "        groups = (self.voters + self.learners,)",
        ("test_rule_04_voters_of_the_latest_configuration_count",),
    ),
    Mutation(
        "half of the voters count as a majority",
        "quorum.py",
        "        reached = values[(len(values) - 1) // 2] if values else 0",
        "        reached = values[len(values) // 2] if values else 0",
        ("test_rule_04_leader_outside_the_configuration_does_not_count_itself",),
    ),
    Mutation(
        "a configuration outlives its entry",
        "log.py",
        "        while self.configurations and self.configurations[-1][0] > index:",
        "        while False:",
        ("test_rule_03_removed_configuration_is_rolled_back",),
    ),
    Mutation(
        "a reported commit index counts for any log",
        "commit.py",
        "    if raft.log.last_entry.term == reported.term:",
        "    if True:",
        ("test_rule_24_reported_commit_index_counts_only_for_a_log_that_ends_in_its_term",),
    ),
    Mutation(
        "a commit notice names no entry",
        "replication.py",
        "_append_message(raft, progress, last_entry, ())",
        "_append_message(raft, progress, raft.log.base, ())",
        ("test_rule_24_commit_notice_names_the_last_entry_also_to_a_follower_that_has_not_acknowledged_it",),
    ),
    Mutation(
        "commit notices are sent between appends",
        "replication.py",
        "    if raft.commit_index < last_entry.index:",
        "    if False:",
        ("test_rule_24_no_commit_notice_is_sent_after_a_later_append",),
    ),
)
