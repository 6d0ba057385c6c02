"""Mutations of the core that break pre-votes, check-quorum and the time of campaigns (rule 9)."""

from __future__ import annotations

from broken_package import Mutation

MUTATIONS = (
    Mutation(
        "a leader whose exit was reported never counts as alive again",
        "failure_detector.py",
        "        self.has_exited = False  # the report of its exit was wrong",
        "        pass",
        ("test_rule_09_leader_that_is_heard_again_has_not_exited",),
    ),
    Mutation(
        "the exit of the leader is ignored",
        "parts/elections.py",
        "        self.detector.has_exited = True",
        "        pass",
        ("test_rule_09_exit_of_the_leader_allows_an_election_at_once",),
    ),
    Mutation(
        "any number of reported exits of one leader is trusted",
        "parts/elections.py",
        "        if sum(id == peer and at > since for id, at in self._recent_exits) >= EXITS_MAX:",
        "        if False:",
        ("test_rule_09_repeated_exits_of_a_leader_are_ignored",),
    ),
    Mutation(
        "the exit of any server counts as the leader's",
        "parts/elections.py",
        "peer != self.last_leader_id or ",
        "",
        ("test_rule_09_exit_of_another_server_changes_nothing",),
    ),
    Mutation(
        "the exit of the last leader delays the next one's election",
        "parts/elections.py",
        '        self.last_leader_id = ""  # its exit',
        "        pass  # its exit",
        ("test_rule_09_server_that_has_voted_gives_the_new_leader_time",),
    ),
    Mutation(
        "a deposed leader campaigns against the next one",
        "roles.py",
        "        raft.watch.detector.restart(raft.now)\n        raft.update_peers()",
        "        raft.update_peers()",
        ("test_rule_09_deposed_leader_ignores_the_exit_of_its_predecessor",),
    ),
    Mutation(
        "a reply to an earlier campaign counts",
        "election.py",
        " or reply.campaign not in (0, raft.campaign.number)",
        "",
        ("test_rule_09_reply_to_an_earlier_campaign_is_ignored",),
    ),
    Mutation(
        "the pre-vote is skipped",
        "election.py",
        "        start_pre_vote(raft)",
        "        start_vote(raft)",
        ("test_rule_09_campaign_starts_with_a_pre_vote_that_changes_nothing",),
    ),
    Mutation(
        "a leader without a quorum does not step down",
        "replication.py",
        "    if not has_active_quorum(raft, leader):",
        "    if False:",
        ("test_rule_09_leader_without_its_quorum_steps_down",),
    ),
    Mutation(
        "a leader grants votes to others",
        "election.py",
        "    if raft.role is Role.LEADER:\n        return True\n",
        "    if raft.role is Role.LEADER:\n        return False\n",
        ("test_rule_09_leader_refuses_votes",),
    ),
    Mutation(
        "a vote is granted while a leader lives",
        "election.py",
        "    if request.term < raft.term or (is_leader_alive(raft) and not forced):",
        "    if request.term < raft.term:",
        (
            "test_rule_09_leader_refuses_votes",
            "test_rule_09_follower_with_a_live_leader_refuses_votes",
            "test_rule_09_restarted_server_withholds_votes",
            "test_rule_06_a_lease_ends_before_any_follower_may_vote",
        ),
    ),
    Mutation(
        "a restarted server votes at once",
        "state.py",
        "may_have_had_leader=ballot.term > 0",
        "may_have_had_leader=False",
        ("test_rule_09_restarted_server_withholds_votes",),
    ),
    Mutation(
        "a granted vote does not delay our campaign",
        "parts/elections.py",
        "        self.detector.restart(now_seconds)\n",
        "",
        ("test_rule_09_appends_heartbeats_and_granted_votes_delay_a_campaign",),
    ),
    Mutation(
        "appends and heartbeats do not delay our campaign",
        "parts/elections.py",
        "        self.detector.record_message(now_seconds)\n",
        "",
        (
            "test_rule_09_appends_heartbeats_and_granted_votes_delay_a_campaign",
            "test_rule_09_regular_heartbeats_cause_no_suspicion",
        ),
    ),
    Mutation(
        "the failure detector has no lower bounds",
        "failure_detector.py",
        "min(max(wanted, self.floor_seconds), CAP_FACTOR * self.floor_seconds)",
        "mean + 3 * 0.009 + 0 * wanted",
        ("test_rule_09_regular_heartbeats_cause_no_suspicion",),
    ),
)
