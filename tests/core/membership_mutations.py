"""Mutations of the core that break membership changes (rule 7)."""

from __future__ import annotations

from broken_package import Mutation

MUTATIONS = (
    Mutation(
        "a new server votes at once",
        "membership.py",
        "    if newcomers and any(member.id in target.voter_ids for member in newcomers):",
        "    if not newcomers:\n        pass\n    else:\n        return target\n    if False:",
        (
            "test_rule_07_new_server_is_a_learner_until_it_has_caught_up",
            "test_rule_07_server_that_does_not_catch_up_is_removed_again",
        ),
    ),
    Mutation(
        "learners are promoted before they have caught up",
        "membership.py",
        "    if any(id not in caught_up for id in target.voter_ids - now.voter_ids):",
        "    if False:",
        (
            "test_rule_07_new_server_is_a_learner_until_it_has_caught_up",
            "test_rule_07_catching_up_goes_in_rounds",
            "test_rule_07_server_that_does_not_catch_up_is_removed_again",
        ),
    ),
    Mutation(
        "one catch-up round is enough, however long it took",
        "membership_changes.py",
        "            if raft.now - catch_up.began_at_seconds <= raft.settings.election_timeout_seconds:",
        "            if True:",
        ("test_rule_07_catching_up_goes_in_rounds",),
    ),
    Mutation(
        "a silent future voter is waited for without end",
        "membership_changes.py",
        "            if progress.heard_at_seconds + raft.patience_with(id) < silent_since:",
        "            if False:",
        ("test_rule_07_server_that_does_not_catch_up_is_removed_again",),
    ),
    Mutation(
        "two membership changes run at once",
        "membership_changes.py",
        "    if leader.change is not None:\n        message",
        "    if False:\n        message",
        ("test_rule_07_one_change_at_a_time",),
    ),
    Mutation(
        "a step of a membership change does not wait for the previous step",
        "membership_changes.py",
        " max(leader.noop_index, raft.log.configuration_index) and leader.transfer is None",
        " leader.noop_index and leader.transfer is None",
        (
            "test_rule_07_step_waits_for_the_previous_one",
            "test_rule_07_several_voters_change_through_a_joint_configuration",
            "test_rule_07_removed_leader_leads_until_the_removal_is_committed",
        ),
    ),
    Mutation(
        "a change does not wait for an entry of our term",
        "membership_changes.py",
        " max(leader.noop_index, raft.log.configuration_index) and leader.transfer is None",
        " raft.log.configuration_index and leader.transfer is None",
        ("test_rule_07_change_waits_for_an_entry_of_our_term",),
    ),
    Mutation(
        "a configuration is in force once it is committed",
        "state.py",
        "        if batch.configuration is not None:\n            self.configuration_changed()",
        "        if False:\n            self.configuration_changed()",
        ("test_rule_07_configuration_is_in_force_when_it_is_appended",),
    ),
    Mutation(
        "several voters change at once",
        "membership.py",
        "    if len(target.voter_ids ^ now.voter_ids) > 1:",
        "    if False:",
        ("test_rule_07_several_voters_change_through_a_joint_configuration",),
    ),
    Mutation(
        "a joint configuration needs the new voters only",
        "membership.py",
        "        groups = (self.voters, self.outgoing) if self.outgoing else (self.voters,)",
        "        groups = (self.voters,)",
        ("test_rule_07_several_voters_change_through_a_joint_configuration",),
    ),
    Mutation(
        "the joint configuration is never left",
        "membership_changes.py",
        "    if raft.configuration.outgoing:",
        "    if raft.configuration.outgoing and leader.change is not None:",
        ("test_rule_07_new_leader_leaves_the_joint_configuration_of_a_dead_one",),
    ),
    Mutation(
        "the last voter may be removed",
        "membership.py",
        "    if not voters:\n        raise",
        "    if False:\n        raise",
        ("test_rule_07_last_voter_cannot_be_removed",),
    ),
    Mutation(
        "a server with a new store is added under its old id",
        "membership.py",
        "    if change.store_id and known.store_id and change.store_id != known.store_id:",
        "    if False:",
        ("test_rule_07_server_with_another_store_cannot_take_the_id_of_a_member",),
    ),
    Mutation(
        "a membership change that loses the quorum is made",
        "membership_changes.py",
        "    if is_quorum(heard, step.quorum_groups):",
        "    if True:",
        ("test_rule_07_change_that_could_not_be_committed_is_refused",),
    ),
    Mutation(
        "a removed leader does not learn of the election of its target",
        "election.py",
        "    asked = raft.configuration.voter_ids | ({raft.campaign.forced_by} if forced else set())",
        "    asked = raft.configuration.voter_ids",
        ("test_rule_07_removed_leader_learns_at_once_of_the_election_of_its_target",),
    ),
    Mutation(
        "a removed leader continues to lead",
        "membership_changes.py",
        "            transfer.hand_over_after_removal(raft, leader)",
        "            pass",
        ("test_rule_07_removed_leader_leads_until_the_removal_is_committed",),
    ),
    Mutation(
        "a removed leader sends nothing more",
        "state.py",
        "        self.update_peers()\n\n    def update_peers",
        "        self.update_peers()\n"
        "        if self.role is Role.LEADER and self.id not in configuration.members:\n"
        "            self.leadership.progress = {}\n\n"
        "    def update_peers",
        ("test_rule_07_removed_leader_leads_until_the_removal_is_committed",),
    ),
    Mutation(
        "a removed leader counts itself",
        "quorum.py",
        "        values = sorted(map(value_of, group))",
        '        values = sorted(map(value_of, group | {"1"}))',
        (
            "test_rule_07_removed_leader_leads_until_the_removal_is_committed",
            "test_rule_04_leader_outside_the_configuration_does_not_count_itself",
        ),
    ),
    Mutation(
        "a removed server receives nothing more",
        "leadership.py",
        "                self.departing.setdefault(id, math.inf)",
        "                self.progress = {peer: self.progress[peer] for peer in peers}\n                break",
        ("test_rule_07_removed_server_receives_its_removal",),
    ),
    Mutation(
        "a server outside the configuration never campaigns",
        "election.py",
        "    return bool(log.configuration.voters) and log.votes_since(raft.commit_index, raft.id)",
        "    return raft.id in log.configuration.voter_ids",
        ("test_rule_07_server_whose_removal_is_not_committed_campaigns",),
    ),
    Mutation(
        "a removed server continues to campaign",
        "election.py",
        "    if raft.is_removed:",
        "    if False:",
        ("test_rule_07_removed_server_stops_campaigning",),
    ),
    Mutation(
        "a removed server can never return",
        "state.py",
        "        return self.store_membership.removed_at >= self.log.configuration_index > 0",
        "        return self.store_membership.removed_at > 0",
        ("test_rule_07_removed_server_stops_campaigning",),
    ),
    Mutation(
        "an older configuration without us removes us too",
        "state.py",
        "        if index > self.store_membership.removed_at and index >= self.log.configuration_index > 0:",
        "        if index > self.store_membership.removed_at:",
        ("test_rule_07_older_configuration_without_us_is_ignored",),
    ),
    Mutation(
        "a server learns of its removal before that is committed",
        "election.py",
        "    index, configuration = raft.log.configuration_at(raft.commit_index)",
        "    index, configuration = raft.log.configuration_at(raft.log.last_entry.index)",
        ("test_rule_07_removed_candidate_learns_of_its_removal",),
    ),
    Mutation(
        "messages of strangers are refused",
        "membership.py",
        "    if known_store and known_store != sender_store:",
        "    if (member is None and configuration.voters) or (known_store and known_store != sender_store):",
        ("test_rule_07_vote_does_not_depend_on_our_configuration",),
    ),
    Mutation(
        "a configuration without voters has a quorum",
        "quorum.py",
        "        reached = values[(len(values) - 1) // 2] if values else 0",
        "        reached = values[(len(values) - 1) // 2]",
        ("test_rule_07_nothing_is_committed_without_voters",),
    ),
)
