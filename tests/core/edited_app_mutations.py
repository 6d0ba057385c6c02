"""Mutations of the core that break the protection against edits of an app (rule 20)."""

from __future__ import annotations

from broken_package import Mutation

MUTATIONS = (
    Mutation(
        "followers get entries that earlier code has applied",
        "state.py",
        "            return max(self.log.base.index, min(self.app.edited_index, snapshot.index))",
        "            pass",
        ("test_rule_20_follower_gets_a_snapshot_instead_of_entries_that_earlier_code_applied",),
    ),
    Mutation(
        "advisory checks ignore the cost of a hash",
        "advisory_checks.py",
        "COST_FACTOR * raft.checks.hash_seconds",
        "0",
        ("test_rule_20_advisory_checks_follow_writes_restarts_and_the_cost_of_a_hash",),
    ),
    Mutation(
        "a difference is withdrawn while the server that differs is silent",
        "advisory_checks.py",
        "if is_complete and heard.keys() >= tally.suspects & raft.configuration.members.keys():",
        "if True:",
        ("test_rule_20_advisory_difference_is_reported_once_and_quarantines_no_server",),
    ),
    Mutation(
        "a leaving follower goes on storing commands",
        "replication.py",
        "    if raft.process.is_leaving and leaving.ignores(raft, request):",
        "    if False:",
        ("test_rule_20_leaving_follower_stores_no_command_and_learns_which_are_committed",),
    ),
    Mutation(
        "a leaving follower commits entries that it has not compared",
        "leaving.py",
        "    if raft.log.last_entry.term == request.term:",
        "    if True:",
        ("test_rule_20_leaving_follower_commits_no_entry_of_an_earlier_leader",),
    ),
    Mutation(
        "a leaving leader goes on taking commands",
        "replication.py",
        "    if raft.process.is_leaving and transfer is None:",
        "    if False:",
        ("test_rule_20_leaving_leader_takes_no_command_and_waits_for_its_followers",),
    ),
)
