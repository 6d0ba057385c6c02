"""Mutations of the core that break determinism, durability and the end of waiting calls (rules 1, 5, 10)."""

from __future__ import annotations

from broken_package import Mutation

MUTATIONS = (
    Mutation(
        "an event has no handler in one role",
        "raft.py",
        "([Role.PRE_CANDIDATE], RequestVoteReply, election.count_pre_vote),",
        "",
        ("test_rule_01_every_event_has_one_place_in_every_role",),
    ),
    Mutation(
        "effects depend on global randomness",
        "replication.py",
        "    first_index = raft.append_own(proposal.kind, proposal.commands, trace=proposal.trace)",
        "    import random\n"
        "    first_index = raft.append_own(proposal.kind, (b'%f' % random.random(), *proposal.commands[1:]))",
        ("test_rule_01_equal_state_and_event_give_equal_effects",),
    ),
    Mutation(
        "a vote is sent before it is durable",
        "election.py",
        "    if granted and not request.pre_vote:\n        raft.send_when_durable(request.sender, reply)",
        "    if granted and not request.pre_vote:\n        raft.send(request.sender, reply)",
        ("test_rule_05_vote_is_durable_before_it_is_granted",),
    ),
    Mutation(
        "entries in memory count as durable",
        "state.py",
        "        if self.writes.has_unsaved or self.writes.is_writing:",
        "        if self.writes.has_unsaved:",
        (
            "test_rule_05_vote_is_durable_before_it_is_granted",
            "test_rule_05_entries_are_durable_before_they_are_acknowledged",
        ),
    ),
    Mutation(
        "a term is sent before it is durable",
        "state.py",
        "        if self.writes.durable_term == self.term:\n            self.send(to, message)",
        "        if True:\n            self.send(to, message)",
        ("test_rule_05_term_is_durable_before_it_is_sent",),
    ),
    Mutation(
        "our own vote counts before it is durable",
        "election.py",
        "    raft.campaign.votes.add(reply.sender)\n    _lead_if_elected(raft)".replace("    raft", "        raft", 1),
        "        raft.campaign.votes |= {reply.sender, raft.id}\n    _lead_if_elected(raft)",
        ("test_rule_05_own_vote_counts_once_durable",),
    ),
    Mutation(
        "votes are requested before our own is durable",
        "election.py",
        "        raft.send_when_durable(id, raft.message(RequestVote, last_entry=raft.log.last_entry, forced=forced))",
        "        raft.send(id, raft.message(RequestVote, last_entry=raft.log.last_entry, forced=forced))",
        ("test_rule_05_own_vote_counts_once_durable",),
    ),
    Mutation(
        "truncated entries count as durable",
        "parts/disk_writes.py",
        "            and event.sequence >= self._first_valid_persist\n"
        "            and log.term_at(event.last_entry.index) == event.last_entry.term\n",
        "",
        ("test_rule_05_truncated_entries_do_not_count_as_durable",),
    ),
    Mutation(
        "a proposal is registered after it was sent",
        "replication.py",
        "    raft.emit(\n        ProposalAccepted(",
        "    for id in leader.progress:\n        send_entries(raft, leader, id)\n"
        "    raft.emit(\n        ProposalAccepted(",
        ("test_rule_10_proposal_is_registered_before_any_server_sees_it",),
    ),
    Mutation(
        "waiting writes are dropped at step-down",
        "leadership.py",
        "        effects.append(ProposalsOutcomeUnknown(term=self.term))\n",
        "",
        (
            "test_rule_10_step_down_ends_all_waits",
            "test_rule_02_higher_term_is_adopted_and_a_leader_steps_down",
        ),
    ),
    Mutation(
        "a transfer is dropped at step-down",
        "leadership.py",
        "        if self.transfer is not None:",
        "        if False:",
        ("test_rule_10_step_down_ends_all_waits",),
    ),
    Mutation(
        "Committed effects leave gaps",
        "state.py",
        "        first_index = self.commit_index + 1\n        self.commit_index = index",
        "        first_index = index\n        self.commit_index = index",
        ("test_rule_10_commits_are_announced_once_and_without_gaps",),
    ),
    Mutation(
        "a transfer leaves entries uncommitted",
        "transfer.py",
        "progress.match_index == raft.log.last_entry.index == raft.commit_index:",
        "progress.match_index == raft.log.last_entry.index:",
        ("test_rule_10_transfer_target_is_asked_once_all_entries_are_committed",),
    ),
    Mutation(
        "a transfer never times out",
        "transfer.py",
        "    elif raft.now >= transfer.deadline_seconds + raft.patience_with(transfer.target):",
        "    elif False:",
        ("test_rule_10_transfer_always_ends",),
    ),
)
