"""Mutations of the core that break the checks of senders, terms and invalid messages (rules 2, 11)."""

from __future__ import annotations

from broken_package import Mutation

MUTATIONS = (
    Mutation(
        "a lower term is handled like our own",
        "raft.py",
        "        if message.term < self.term:",
        "        if message.term < 0:",
        (
            "test_rule_02_lower_term_is_refused_with_ours",
            "test_rule_02_reply_of_another_term_does_not_count",
        ),
    ),
    Mutation(
        "a deposed leader does not learn our term",
        "raft.py",
        "            if type(message) in REPLIES_TO_STALE_LEADERS:",
        "            if type(message) in REPLIES_TO_STALE_LEADERS and type(message) is not Heartbeat:",
        ("test_rule_02_lower_term_is_refused_with_ours",),
    ),
    Mutation(
        "replies do not make a leader step down",
        "raft.py",
        "            if isinstance(message, RequestVoteReply) and message.pre_vote and message.granted:",
        "            if isinstance(message, RequestVoteReply | AppendEntriesReply | HeartbeatReply):",
        ("test_rule_02_higher_term_is_adopted_and_a_leader_steps_down",),
    ),
    Mutation(
        "messages of replaced stores are accepted",
        "raft.py",
        "message.sender, message.sender_store) is not None:",
        "message.sender, message.sender_store) is not None and False:",
        ("test_rule_02_replaced_store_is_refused",),
    ),
    Mutation(
        "any stranger is followed as the leader",
        "raft.py",
        "        if not members or message.sender in members or message.sender == self.leader_id:",
        "        if True:",
        (
            "test_rule_02_leader_outside_the_configuration_is_followed_only_without_another_leader",
            "test_rule_02_second_leader_of_our_term_outside_the_configuration_is_ignored",
            "test_rule_02_terms_in_other_messages_of_unknown_servers_are_ignored",
        ),
    ),
    Mutation(
        "a leader outside the configuration is never followed",
        "raft.py",
        "            return not (has_leader and election.is_leader_alive(self))",
        "            return False",
        ("test_rule_02_leader_outside_the_configuration_is_followed_only_without_another_leader",),
    ),
    Mutation(
        "any server may force an election",
        "election.py",
        "        and (request.sender in members or not members)",
        "       ",
        ("test_rule_02_only_a_member_may_force_an_election",),
    ),
    Mutation(
        "any later term is adopted",
        "raft.py",
        "        if message.term > self.term + TERM_LEAP_MAX and",
        "        if False and",
        ("test_rule_02_implausible_term_is_refused",),
    ),
    Mutation(
        "a new server refuses a late term",
        "raft.py",
        "TERM_LEAP_MAX and (self.term or members):",
        "TERM_LEAP_MAX:",
        ("test_rule_02_new_server_adopts_any_term",),
    ),
    Mutation(
        "entries at the base of the log are not compared",
        "replication.py",
        "    if _contradicts_base(raft, request):",
        "    if False:",
        ("test_rule_11_append_with_another_entry_at_the_base_is_refused",),
    ),
    Mutation(
        "every append across the base of the log is refused",
        "replication.py",
        "        batch.first_index <= base.index <= batch.last_index and batch.term != base.term for",
        "        batch.first_index <= base.index <= batch.last_index for",
        ("test_rule_11_append_across_the_base_is_accepted_if_it_agrees_there",),
    ),
    Mutation(
        "terms have no upper limit",
        "election.py",
        "    if raft.term >= INDEX_MAX:",
        "    if False:",
        ("test_rule_11_highest_possible_term_is_harmless",),
    ),
    Mutation(
        "acknowledgements of unsent entries are accepted",
        "replication.py",
        "    if reply.match_index > raft.log.last_entry.index:",
        "    if False:",
        ("test_rule_11_replies_about_unsent_entries_are_harmless",),
    ),
    Mutation(
        "a leader accepts appends of its own term",
        "raft.py",
        "        (NOT_LEADING, AppendEntries, replication.answer_append),",
        "        (EVERY_ROLE, AppendEntries, replication.answer_append),",
        (
            "test_rule_11_forged_second_leader_of_our_term_is_harmless",
            "test_rule_01_every_event_has_one_place_in_every_role",
        ),
    ),
)
