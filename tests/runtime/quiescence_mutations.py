"""Mutations of quiescence, each with the tests of test_quiescence.py that must fail: this proves that they can fail.

`old` must occur exactly once in its file. A change that moves it needs an update here.
"""

from __future__ import annotations

from broken_package import Mutation

QUIESCENCE = "runtime/loop/quiescence.py"
CORE = "core/quiescence.py"
KEEPALIVE = "transport/members/keepalive.py"

MUTATIONS = (
    # Offers of a leader
    Mutation(
        "a node quiesces with an uncommitted entry",
        CORE,
        "raft.commit_index == raft.last_applied == raft.app.handed_index == last_index",
        "True",
        ("test_leader_does_not_quiesce_while_anything_is_in_progress",),
    ),
    Mutation(
        "a node quiesces during a write to its disk",
        CORE,
        "        and raft.is_durable\n",
        "",
        ("test_leader_does_not_quiesce_while_anything_is_in_progress",),
    ),
    Mutation(
        "a node quiesces while callers wait",
        QUIESCENCE,
        "not self._callers.any_waiting and ",
        "",
        ("test_leader_does_not_quiesce_while_anything_is_in_progress",),
    ),
    Mutation(
        "a leader quiesces while its lease is needed",
        QUIESCENCE,
        " or raft.wants_lease",
        "",
        ("test_group_stays_awake_while_heartbeats_or_ticks_are_needed",),
    ),
    Mutation(
        "a node quiesces while a signal receiver runs",
        QUIESCENCE,
        " and not self._dispatcher.running",
        "",
        ("test_group_stays_awake_while_heartbeats_or_ticks_are_needed",),
    ),
    Mutation(
        "a quiescent leader keeps its exclusive lease",
        QUIESCENCE,
        "        self._step(Quiesced())\n",
        "",
        ("test_leader_without_heartbeats_has_no_lease",),
    ),
    Mutation(
        "a leader quiesces while a read is being confirmed",
        CORE,
        "        and not leader.reads_confirming\n",
        "",
        ("test_leader_does_not_quiesce_while_anything_is_in_progress",),
    ),
    Mutation(
        "a leader quiesces without a quorum",
        CORE,
        " if is_quorum(answering, raft.configuration.quorum_groups) else None",
        "",
        ("test_leader_makes_no_offer_without_a_quorum_of_keepalives",),
    ),
    Mutation(
        "a leader quiesces without waiting for the idle time",
        QUIESCENCE,
        "now - self._idle_since >= self._idle_seconds and ",
        "",
        ("test_leader_offers_to_quiesce_after_the_idle_time",),
    ),
    Mutation(
        "work does not reset the idle time",
        QUIESCENCE,
        "            self._idle_since = None\n            return\n",
        "            return\n",
        ("test_any_activity_restarts_the_idle_time",),
    ),
    Mutation(
        "a follower that lags receives an offer to quiesce",
        CORE,
        "progress.match_index < last_index or ",
        "",
        ("test_leader_makes_no_offer_while_a_reachable_follower_can_not_quiesce",),
    ),
    Mutation(
        "a leader quiesces although a keep-alive is outdated",
        QUIESCENCE,
        "if now - keepalive.seen_at > KEEPALIVES_MIN * self._keepalive_seconds or not",
        "if not",
        ("test_leader_makes_no_offer_while_a_reachable_follower_can_not_quiesce",),
    ),
    Mutation(
        "a connected follower without a keep-alive is left out of the offer",
        QUIESCENCE,
        "                return  # it is up",
        "                continue  # it is up",
        ("test_leader_makes_no_offer_while_a_reachable_follower_can_not_quiesce",),
    ),
    Mutation(
        "a disconnected follower keeps the group awake",
        CORE,
        " if id in raft.peers.connected]",
        "]",
        ("test_unreachable_follower_does_not_keep_the_others_awake",),
    ),
    Mutation(
        "a node quiesces although keep-alives are too rare",
        QUIESCENCE,
        "return self._patience_seconds(raft) >= KEEPALIVES_MIN * self._keepalive_seconds",
        "return True",
        (
            "test_times_too_short_for_keepalives_keep_all_nodes_awake",
            "test_follower_with_times_too_short_for_keepalives_rejects_the_offer",
        ),
    ),
    Mutation(
        "the pause between offers does not grow",
        QUIESCENCE,
        "self._offer_pause_seconds = min(2 * self._offer_pause_seconds, OFFER_PAUSE_SECONDS_MAX)",
        "pass",
        ("test_pause_after_failed_offers_doubles_up_to_a_limit_and_quiescence_resets_it",),
    ),
    # Quiescent leader
    Mutation(
        "one accepted offer is enough to quiesce",
        QUIESCENCE,
        "if len(self._quiescent) < len(self._asked):",
        "if not self._quiescent and self._asked:",
        ("test_leader_quiesces_only_once_all_followers_have_accepted",),
    ),
    Mutation(
        "an answer to an old offer counts",
        QUIESCENCE,
        "answer.number != self._number or ",
        "",
        ("test_answer_to_an_earlier_offer_does_not_count",),
    ),
    Mutation(
        "a refusal of an offer is ignored",
        QUIESCENCE,
        "        if not answer.quiescent:\n            return True\n",
        "        if not answer.quiescent:\n            return False\n",
        ("test_one_refusal_ends_the_offer_for_all",),
    ),
    Mutation(
        "an offer never times out",
        QUIESCENCE,
        "return self.state is QuiescenceState.OFFERING and self._clock() > self._offered_until",
        "return False",
        ("test_unanswered_offer_ends_after_a_while",),
    ),
    Mutation(
        "a late tick ends an offer whose answers have arrived",
        QUIESCENCE,
        "sorted(items, key=_is_tick)",
        "items",
        ("test_answers_that_arrived_before_the_end_of_the_offer_was_noticed_count",),
    ),
    Mutation(
        "the patience with members does not apply to keep-alives",
        QUIESCENCE,
        " + raft.settings.patience_seconds",
        "",
        ("test_patient_nodes_stay_quiescent_beside_a_silent_process_until_its_stream_ends",),
    ),
    Mutation(
        "work that began during an offer is ignored",
        QUIESCENCE,
        "        if not self._is_idle():\n            return False\n        patience_seconds",
        "        patience_seconds",
        ("test_leader_that_is_busy_when_the_last_answer_arrives_does_not_quiesce",),
    ),
    # Followers
    Mutation(
        "an offer of any term is accepted",
        QUIESCENCE,
        " or offer.term != raft.term:",
        ":",
        ("test_offer_of_another_term_or_of_another_node_than_the_leader_is_ignored",),
    ),
    Mutation(
        "an offer of any sender is accepted",
        QUIESCENCE,
        "offer.sender != raft.leader_id or ",
        "",
        ("test_offer_of_another_term_or_of_another_node_than_the_leader_is_ignored",),
    ),
    Mutation(
        "a follower quiesces although its log differs",
        QUIESCENCE,
        "            and offer.last_entry == raft.log.last_entry\n",
        "",
        ("test_follower_rejects_an_offer_if",),
    ),
    Mutation(
        "a follower quiesces although it is not idle",
        QUIESCENCE,
        "            and self._is_idle()\n            and self._has_enough_keepalives(raft)\n",
        "            and self._has_enough_keepalives(raft)\n",
        ("test_follower_rejects_an_offer_while_anything_is_in_progress",),
    ),
    Mutation(
        "an offer is accepted before its withdrawal in the same turn is handled",
        "runtime/loop/node_loop.py",
        "        self._quiesce_offers[offer.sender] = offer\n",
        "        if self.quiescence is not None:\n            self.quiescence.offered(offer)\n",
        ("test_withdrawn_offer_is_not_accepted", "test_other_items_are_handled_before_an_offer_of_the_same_turn"),
    ),
    Mutation(
        "a leader offers to quiesce before it has handled the other items of the turn",
        "runtime/loop/node_loop.py",
        "        self._ticked = True\n",
        "        if self.quiescence:\n            self.quiescence.tick()\n",
        ("test_other_items_are_handled_before_a_tick_starts_quiescence",),
    ),
    # Keep-alives
    Mutation(
        "a node quiesces under a keep-alive that has ended",
        KEEPALIVE,
        "        if self.ended:\n            return False\n",
        "",
        ("test_ended_keepalive_does_not_count", "test_follower_rejects_an_offer_if"),
    ),
    Mutation(
        "missing keep-alives wake no node",
        KEEPALIVE,
        "if self._quiescent and now - self.seen_at > self._patience_seconds:",
        "if False:",
        (
            "test_silent_keepalive_wakes_all_its_nodes_after_three_quarters_of_an_election_timeout",
            "test_follower_with_a_silent_keepalive_wakes_the_leader",
        ),
    ),
    Mutation(
        "the end of a stream wakes no node",
        KEEPALIVE,
        "            self._post(self._wake_all)\n",
        "            pass\n",
        ("test_broken_stream_wakes_both_sides",),
    ),
    Mutation(
        "the node that quiesced last sets the keep-alive timeout",
        KEEPALIVE,
        "if not self._quiescent or patience_seconds < self._patience_seconds:",
        "if True:",
        ("test_shortest_patience_decides_when_a_keepalive_is_silent",),
    ),
    Mutation(
        "the end of a stream wakes nodes outside the hub",
        KEEPALIVE,
        "self._post(self._wake_all)",
        "self._wake_all()",
        ("test_ended_keepalive_wakes_nodes_only_on_the_hub",),
    ),
    Mutation(
        "a keep-alive wakes nodes again that are awake",
        KEEPALIVE,
        "quiescent, self._quiescent = self._quiescent, {}",
        "quiescent = self._quiescent",
        ("test_keepalive_wakes_each_quiescent_node_once_and_no_node_that_left",),
    ),
    # Waking
    Mutation(
        "a waking leader does not notify its followers",
        QUIESCENCE,
        "            for peer, keepalive in asked.items():\n"
        "                keepalive.leave(self._wake)\n"
        "                self._transport.offer_quiesce(peer, raft.term, raft.log.last_entry, 0)\n",
        "            for peer, keepalive in asked.items():\n                keepalive.leave(self._wake)\n",
        (
            "test_waking_leader_notifies_all_asked_followers_before_any_other_message",
            "test_leader_that_ends_an_offer_notifies_all_asked_followers",
            "test_one_refusal_ends_the_offer_for_all",
        ),
    ),
    Mutation(
        "a waking follower does not notify its leader",
        QUIESCENCE,
        "            self._transport.answer_quiesce(leader_id, raft.term, self._accepted, False)\n",
        "",
        (
            "test_waking_follower_notifies_its_leader",
            "test_waking_follower_names_the_offer_that_it_accepted",
            "test_quiescent_follower_accepts_another_offer",
        ),
    ),
    Mutation(
        "the core of a waking node gets no messages for the keep-alives",
        QUIESCENCE,
        "        step = self._step\n",
        "        def step(event: Any) -> None:\n"
        "            if type(event) is Tick and event.now_seconds == now:\n"
        "                self._step(event)\n",
        (
            "test_waking_follower_gets_one_heartbeat_with_the_time_of_the_last_keepalive",
            "test_waking_leader_gets_one_reply_per_follower_with_the_time_of_its_last_keepalive",
        ),
    ),
    Mutation(
        "the leader's last keep-alive gets the time of waking",
        QUIESCENCE,
        "            step(tick(now_seconds=min(keepalive.seen_at, now)))\n            step(heartbeat)\n",
        "            step(tick(now_seconds=now))\n            step(heartbeat)\n",
        ("test_waking_follower_gets_one_heartbeat_with_the_time_of_the_last_keepalive",),
    ),
    Mutation(
        "quiescence counts as a pause of the leader",
        QUIESCENCE,
        "was_quiescent=was is QuiescenceState.QUIESCENT",
        "was_quiescent=False",
        ("test_quiescent_leader_wakes_for_the_apps_next_deadline",),
    ),
    Mutation(
        "a follower's last keep-alive gets the time of waking",
        QUIESCENCE,
        "                    step(tick(now_seconds=min(keepalive.seen_at, now)))\n                    if",
        "                    step(tick(now_seconds=now))\n                    if",
        ("test_waking_leader_gets_one_reply_per_follower_with_the_time_of_its_last_keepalive",),
    ),
    Mutation(
        "a quiescent follower does not record the end of its granted lease",
        QUIESCENCE,
        "        self._step(Tick(now_seconds=self._clock()))  # a granted",
        "        # a granted",
        ("test_quiescent_follower_knows_when_its_granted_lease_ends",),
    ),
    Mutation(
        "waking extends the lease",
        CORE,
        "        round=progress.acked_round,\n"
        "        last_applied=progress.applied_index,\n"
        "        silent_seconds=0.0,\n",
        "        round=raft.leadership.round,\n"
        "        last_applied=progress.applied_index,\n"
        "        silent_seconds=raft.settings.election_timeout_seconds,\n",
        ("test_waking_extends_no_lease",),
    ),
    Mutation(
        "a waking node keeps the time from before quiescence",
        QUIESCENCE,
        "        step(tick(now_seconds=now))\n",
        "",
        ("test_lease_read_that_wakes_a_leader_needs_a_new_lease",),
    ),
    Mutation(
        "the time since the last keep-alive passes in one step",
        QUIESCENCE,
        "while now - raft.now > part:",
        "while False:",
        ("test_waking_node_passes_the_time_since_the_last_keepalive_in_steps_that_are_no_pause",),
    ),
    Mutation(
        "a real pause of the process passes in small steps",
        QUIESCENCE,
        "if part and now - raft.now <= 2 * self._patience_seconds(raft):",
        "if part:",
        ("test_pause_of_the_process_does_not_count_as_silence_of_others",),
    ),
    Mutation(
        "a stopping quiescent node does not notify its peers",
        QUIESCENCE,
        "        if self.state is QuiescenceState.AWAKE:\n            return\n",
        "        if True:\n            return\n",
        (
            "test_quiescent_node_that_stops_notifies_others_but_not_its_core",
            "test_node_that_stops_during_an_offer_notifies_others_and_an_awake_one_does_not",
        ),
    ),
    Mutation(
        "a tick wakes a node that is quiescent",
        QUIESCENCE,
        "            return self.state is QuiescenceState.OFFERING and self._clock()",
        "            return self.state is QuiescenceState.QUIESCENT or self._clock()",
        ("test_late_tick_does_not_wake_a_quiescent_node",),
    ),
    Mutation(
        "a node that wakes does not tick again",
        QUIESCENCE,
        "        else:\n            self._resume()\n",
        "",
        ("test_waking_leader_notifies_all_asked_followers_before_any_other_message",),
    ),
    # Other facts that tests cover
    Mutation(
        "a group quiesces although quiescence is disabled",
        QUIESCENCE,
        "not self._idle_seconds or raft",
        "raft",
        ("test_group_without_quiescence_offers_nothing",),
    ),
    Mutation(
        "a leader without followers does not quiesce",
        CORE,
        "return reached if is_quorum(",
        "return reached if reached and is_quorum(",
        ("test_group_of_one_quiesces_without_keepalives",),
    ),
    Mutation(
        "a follower does not answer an offer",
        QUIESCENCE,
        "        self._transport.answer_quiesce(offer.sender, raft.term, offer.number, quiescent)\n",
        "",
        (
            "test_idle_follower_accepts_the_offer_and_answers",
            "test_follower_rejects_an_offer_if",
        ),
    ),
    Mutation(
        "repeated answers of one follower are counted",
        QUIESCENCE,
        "self._quiescent.add(answer.sender)",
        "self._quiescent.add(str(len(self._quiescent)))",
        ("test_repeated_answer_counts_once",),
    ),
    Mutation(
        "an answer counts although its sender got no offer",
        QUIESCENCE,
        " or answer.sender not in self._asked:",
        ":",
        ("test_answer_of_a_follower_without_an_offer_does_not_count",),
    ),
    Mutation(
        "an answer to a heartbeat is lost during an offer",
        QUIESCENCE,
        "            self._step(item)  # reply to a heartbeat before the offer\n",
        "",
        (
            "test_replies_to_heartbeats_before_an_offer_do_not_end_it",
            "test_reply_that_changes_the_leader_ends_an_offer",
        ),
    ),
    Mutation(
        "events for a quiescent node are dropped",
        QUIESCENCE,
        "        return True\n\n    def tick",
        "        return self.state is QuiescenceState.OFFERING\n\n    def tick",
        (
            "test_any_item_wakes_a_quiescent_node_and_is_handled_then",
            "test_silent_keepalive_wakes_all_its_nodes_after_three_quarters_of_an_election_timeout",
        ),
    ),
    Mutation(
        "the arrival of keep-alives is not recorded",
        KEEPALIVE,
        "        self.seen_at = self._clock()\n",
        "        pass\n",
        (
            "test_keepalive_counts_from_the_start_of_its_stream_and_from_each_beat",
            "test_quiescent_group_sends_nothing_and_steps_no_core",
        ),
    ),
    Mutation(
        "missing keep-alives are tolerated too long",
        QUIESCENCE,
        "PATIENCE = 0.75\n",
        "PATIENCE = 3.0\n",
        (
            "test_dead_leader_of_a_quiescent_group_is_suspected_as_early_as_any_other",
            "test_silent_keepalive_wakes_all_its_nodes_after_three_quarters_of_an_election_timeout",
        ),
    ),
    Mutation(
        "a waking follower stays registered with its keep-alive",
        QUIESCENCE,
        "            keepalive, self._keepalive = self._keepalive, None\n            keepalive.leave(self._wake)\n",
        "            keepalive, self._keepalive = self._keepalive, None\n",
        ("test_awake_node_is_registered_with_no_keepalive",),
    ),
    Mutation(
        "the app's deadline does not wake a quiescent leader",
        QUIESCENCE,
        "            self._wake_in(max(due_in_seconds, 0.0))\n",
        "            pass\n",
        ("test_quiescent_leader_wakes_for_the_apps_next_deadline",),
    ),
    Mutation(
        "the time of a peer's last keep-alive is not reported",
        QUIESCENCE,
        "return keepalive.seen_at if keepalive is not None and",
        "return 0.0 if keepalive is not None and",
        ("test_status_of_a_quiescent_node_has_the_last_sign_of_life_of_each_peer",),
    ),
)
