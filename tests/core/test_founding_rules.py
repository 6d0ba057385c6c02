"""An empty server founds no second cluster, and does not vote in place of a lost server (rule 21)."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from core_servers import (
    acknowledge,
    batch,
    configuration,
    configuration_batch,
    from_peer,
    log_of,
    make_candidate,
    make_leader,
    make_raft,
    only,
    pass_time,
    sent,
    step,
    write,
)
from rule_helpers import answer_round, heartbeat_with_acknowledged, only_voter, vote_request

from geraft.core import admission
from geraft.core.admission import Contact
from geraft.core.effects import ChangeEnded, ChangeOutcome, Effect, Persist, Role, Send
from geraft.core.entries import NO_ENTRY, Ballot, EntryBatch, EntryId, EntryKind
from geraft.core.events import ChangeMembership, NewcomerMarkChanged, Propose, RecordBirth, RivalLeaderSeen
from geraft.core.founding import UNNAMED, Applicant, Enter, Request, Wait, next_move
from geraft.core.membership import (
    AddServer,
    Birth,
    Configuration,
    DemoteServer,
    Member,
    MembershipChange,
    PeerRefusal,
    PromoteServer,
    RemoveServer,
    ReplaceMembers,
)
from geraft.core.messages import AppendEntries, Heartbeat, RequestVote, RequestVoteReply
from geraft.core.parts.stores import RIVAL_SECONDS, StoreMembership
from geraft.core.raft import Raft
from geraft.core.store_validation import ServerReport


def test_rule_21_heartbeat_before_the_first_append_leaves_the_log_to_catch_up_with() -> None:
    """A restarted voter has elected the leader, and would otherwise be ready with an empty state."""
    raft = make_raft([2, 2], Ballot(3))
    step(raft, heartbeat_with_acknowledged(NO_ENTRY))
    assert (raft.store_membership.is_counted, raft.store_membership.catch_up_index > raft.log.last_entry.index) == (
        True,
        True,
    )
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 1), batches=(), commit_index=1))
    assert raft.store_membership.catch_up_index == 1


def test_rule_21_voter_that_was_demoted_while_it_was_down_is_confirmed_only_with_the_demotion() -> None:
    """The leader has demoted us, as another copy of our directory had lost data. This copy lacks that entry."""
    raft = make_raft([2, 2], Ballot(3))
    last = raft.log.last_entry
    heartbeat = heartbeat_with_acknowledged(last, counted=False, commit_index=last.index)
    step(raft, heartbeat)
    assert not raft.store_membership.is_counted
    demotion = EntryBatch(
        term=3,
        first_index=last.index + 1,
        kind=EntryKind.CONFIGURATION,
        commands=(b"",),
        configuration=dataclasses.replace(configuration("23", learners="1"), lossy_stores=("s1",)),
    )
    step(raft, from_peer(AppendEntries, term=3, prev=last, batches=(demotion,), commit_index=last.index + 1))
    step(raft, heartbeat)
    assert (raft.store_membership.is_counted, raft.lost_data) == (True, True)


def test_rule_21_heartbeat_from_before_a_promotion_leaves_the_store_confirmed() -> None:
    raft = make_raft([2, 2], Ballot(3))
    for counted in (True, False):
        step(raft, heartbeat_with_acknowledged(raft.log.last_entry, counted=counted))
        assert raft.store_membership.is_counted


@pytest.mark.parametrize("leads", [False, True])
def test_rule_21_store_is_confirmed_only_after_the_index_to_catch_up_with_is_known(leads: bool) -> None:
    """Other threads ask whether the node is ready in the middle of a step, and a ready node stays caught up."""
    raft = make_candidate([2, 2]) if leads else make_raft([2, 2], Ballot(3))
    seen: list[int] = []

    class Watched(StoreMembership):
        __slots__ = ()

        def __setattr__(self, name: str, value: object) -> None:
            super().__setattr__(name, value)
            if self.is_counted:
                seen.append(self.catch_up_index)

    raft.store_membership.__class__ = Watched
    if leads:
        step(raft, from_peer(RequestVoteReply, term=3, granted=True))
    else:
        step(raft, heartbeat_with_acknowledged(NO_ENTRY))
    assert set(seen) == {4}


LISTED = {id: f"{id}.test:1" for id in "123"}


def applicant(id: str = "1", *, store_id: str = "new", has_secret: bool = True) -> Applicant:
    return Applicant(id=id, store_id=store_id, listed=LISTED, has_secret=has_secret)


def server_report(id: str, members: Configuration | None = None, **changes: Any) -> ServerReport:
    """The answer of an undecided server; with members, that of a server whose cluster "old" has had an election."""
    answer = ServerReport(
        cluster_id=applicant().list_id if members is None else "old",
        store_id=f"s{id}",
        is_undecided=members is None,
        term=0 if members is None else 2,
        leader_id="" if members is None else id,
        configuration=members or configuration(""),
        listed=LISTED,
    )
    return dataclasses.replace(answer, **changes)


def test_rule_21_founding_needs_every_listed_server() -> None:
    two = {"2": server_report("2")}
    for own in (applicant(), applicant(has_secret=False)):
        assert isinstance(next_move(own, {}), Wait)
        assert isinstance(next_move(own, two), Wait)
        assert isinstance(next_move(own, {**two, "3": server_report("3", cluster_id="another list")}), Wait)
        assert isinstance(next_move(own, {**two, "3": server_report("3")}), Enter)


def test_rule_21_founding_with_a_secret_names_every_store() -> None:
    others = {"2": server_report("2"), "3": server_report("3")}
    first, second = (next_move(applicant(store_id=store_id), others) for store_id in ("s1", "new"))
    assert isinstance(first, Enter) and isinstance(second, Enter)
    assert first.configuration == configuration("123")
    assert first.cluster_id != second.cluster_id
    founder = server_report("1", first.configuration, cluster_id=first.cluster_id, term=1)
    assert next_move(applicant("2", store_id="s2"), {"1": founder}) == first


def test_rule_21_empty_majority_joins_the_cluster_of_a_listed_server() -> None:
    for has_secret in (False, True):
        move = next_move(
            applicant(has_secret=has_secret), {"2": server_report("2"), "3": server_report("3", configuration("3"))}
        )
        assert move == Request("old", AddServer(id="1", address="1.test:1", store_id="new", learner=True), "3")


def test_rule_21_server_joins_no_cluster_that_does_not_list_it() -> None:
    for listed in ({"3": "3.test:1"}, {**LISTED, "1": "elsewhere:1"}):
        assert isinstance(next_move(applicant(), {"3": server_report("3", configuration("3"), listed=listed)}), Wait)


def test_rule_21_empty_server_never_enters_as_the_voter_that_it_replaces() -> None:
    unidentified = Configuration(voters=(Member("1", "1.test:1"), *configuration("23").voters))
    for members in (configuration("123"), unidentified):
        move = next_move(applicant(), {"2": server_report("2", members)})
        assert move == Request("old", RemoveServer(id="1", replaced_by="new"), "2")
    assert isinstance(next_move(applicant(has_secret=False), {"2": server_report("2", configuration("123"))}), Wait)
    outdated = {"2": server_report("2", unidentified, term=3), "3": server_report("3", configuration("123"))}
    assert isinstance(next_move(applicant(has_secret=False), outdated), Wait)


def test_rule_21_empty_server_is_a_first_voter_of_a_restored_cluster_only_before_any_election() -> None:
    unidentified = Configuration(voters=tuple(Member(id, address) for id, address in LISTED.items()))
    restored = server_report("2", unidentified, term=1, leader_id="")
    assert next_move(applicant(), {"2": restored, "3": server_report("3")}) == Enter(
        "old", unidentified, is_first=False
    )
    assert isinstance(next_move(applicant(), {"2": restored}), Wait)
    assert isinstance(next_move(applicant(), {"2": restored, "3": dataclasses.replace(restored, term=2)}), Wait)


def replacement(raft: Raft, replaced_by: str) -> list[Effect]:
    change = RemoveServer(id="3", replaced_by=replaced_by)
    return step(raft, ChangeMembership(token=1, change=change, timeout_seconds=30.0))


def test_rule_21_member_that_answers_is_not_replaced() -> None:
    raft = make_leader()
    assert [ended.outcome for ended in only(replacement(raft, "new"), ChangeEnded)] == [ChangeOutcome.REFUSED]
    for _ in range(4):
        answer_round(raft, "2")
        pass_time(raft, 0.5)
    replacement(raft, "new")
    assert raft.configuration == configuration("12")


def test_rule_21_repeated_replacement_does_not_remove_the_new_member() -> None:
    raft = make_leader()
    assert [ended.outcome for ended in only(replacement(raft, "s3"), ChangeEnded)] == [ChangeOutcome.DONE]
    assert raft.configuration == configuration("123")


def newcomer(*voters: Member) -> Raft:
    """A new server whose log ends with these voters. If its store is among them, it was a learner before."""
    log = log_of(first=Configuration(voters=voters))
    if configuration("1").voters[0] in voters:
        log = log_of(first=configuration("23", learners="1"))
        log.append(configuration_batch(1, 2, Configuration(voters=voters)))
    raft = make_raft(ballot=Ballot(1), log=log)
    step(raft, NewcomerMarkChanged(is_set=True))
    return raft


def test_rule_21_newcomer_does_not_campaign_as_the_founder_that_it_replaces() -> None:
    for store_id, role in (("", Role.FOLLOWER), ("lost", Role.FOLLOWER), ("s1", Role.CANDIDATE)):
        raft = newcomer(Member("1", "1.test:1", store_id))
        raft.campaign.at_seconds = raft.now
        pass_time(raft, 0.1)
        assert raft.role is role


def test_rule_21_newcomer_does_not_vote_before_its_admission() -> None:
    for store_id, granted in (("", False), ("s1", True)):
        raft = newcomer(Member("1", "1.test:1", store_id), *configuration("23").voters)
        effects = step(raft, from_peer(RequestVote, term=3, last_entry=EntryId(1, 2), pre_vote=True))
        assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [granted]


def test_rule_21_newcomer_does_not_take_a_learner_without_a_store_id_for_itself() -> None:
    members = Configuration(voters=configuration("23").voters, learners=(Member("1", "1.test:1"),))
    raft = make_raft(ballot=Ballot(1), log=log_of(first=members))
    assert raft.was_member
    step(raft, NewcomerMarkChanged(is_set=True))
    assert not raft.was_member


def test_rule_21_founder_that_is_admitted_again_does_not_take_the_first_entry_for_its_admission() -> None:
    raft = make_raft(ballot=Ballot(1))
    step(raft, NewcomerMarkChanged(is_set=True))
    assert not raft.was_member
    for index, members, is_member, is_promoted in (
        (2, configuration("23"), False, False),
        (3, configuration("23", learners="1"), True, False),
        (4, configuration("123"), True, True),
    ):
        raft.log.append(configuration_batch(1, index, members))
        assert (raft.was_member, raft.was_promoted_by(index)) == (is_member, is_promoted)
    assert not raft.was_promoted_by(3)


def test_rule_21_newcomer_follows_a_leader_that_has_replaced_a_member_of_its_first_entries() -> None:
    for own, leader_id in (((), "2"), (configuration("1").voters, "")):
        raft = newcomer(*own, Member("2", "2.test:1", "lost"))
        step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
        assert raft.leader_id == leader_id


def test_rule_21_only_voter_keeps_its_log_against_the_leader_of_a_second_cluster() -> None:
    for term in (2, 5):
        log = log_of([2])
        log.append(configuration_batch(2, 3, configuration("1")))
        raft = make_raft(log=log)
        append = from_peer(AppendEntries, term=term, prev=EntryId(1, 1), batches=(batch(term, 2),), commit_index=2)
        assert step(raft, append) == []
        assert (raft.term, raft.leader_id, raft.log.last_entry) == (2, "", EntryId(2, 3))


def test_rule_21_newcomer_follows_a_leader_although_its_first_entry_names_it_the_only_voter() -> None:
    raft = newcomer(Member("1", "1.test:1", "lost"))
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    assert raft.leader_id == "2"


def test_rule_21_joiner_that_is_no_newcomer_does_not_lead_as_the_founder_that_it_replaces() -> None:
    for store_id in ("", "lost"):
        log = log_of([2], first=Configuration(voters=(Member("1", "1.test:1"),)))
        log.append(configuration_batch(2, 3, Configuration(voters=(Member("1", "1.test:1", store_id),))))
        raft = make_raft(ballot=Ballot(5), log=log)
        raft.campaign.at_seconds = raft.now
        pass_time(raft, 0.1)
        assert raft.role is Role.FOLLOWER
        step(raft, from_peer(Heartbeat, term=5, commit_index=0, round=1))
        assert raft.leader_id == "2"


BIRTH = Birth("old", "identity", 0)
FOREIGN, REPLACED = PeerRefusal.FOREIGN_CLUSTER, PeerRefusal.STORE_REPLACED


def born(members: Configuration, birth: Birth = BIRTH) -> Configuration:
    return dataclasses.replace(members, birth=birth)


def refusals(own_birth: str, sender: str, store_id: str, birth: str) -> list[PeerRefusal | None]:
    """The answers of a server with the members 1, 2 and 3 to an opening, a request and a reply."""
    contacts = (Contact.OPENING, Contact.REQUEST, Contact.REPLY)
    return [admission.refusal_of(make_raft(), own_birth, sender, store_id, birth, contact) for contact in contacts]


def test_rule_21_server_of_another_birth_is_refused_even_with_a_known_store() -> None:
    for other in (Birth("old", "another", 0), Birth("old", "identity", 1)):
        assert refusals(BIRTH.name, "2", "s2", other.name) == [FOREIGN] * 3
    assert refusals(BIRTH.name, "2", "s2", BIRTH.name) == [None] * 3


def test_rule_21_unknown_store_of_the_same_birth_may_ask_but_its_replies_do_not_count() -> None:
    assert refusals(BIRTH.name, "2", "new", BIRTH.name) == [None, None, REPLACED]


def test_rule_21_store_ids_decide_if_a_server_has_no_birth() -> None:
    for own_birth, birth in (("", ""), (BIRTH.name, ""), ("", BIRTH.name)):
        assert refusals(own_birth, "2", "s2", birth) == [None] * 3
        assert refusals(own_birth, "2", "new", birth) == [REPLACED] * 3


def test_rule_21_server_with_a_birth_refuses_requests_of_a_stranger_without_one() -> None:
    assert refusals(BIRTH.name, "9", "s9", "") == [None, FOREIGN, None]
    assert refusals("", "9", "s9", "") == refusals("", "9", "s9", BIRTH.name) == [None] * 3


def test_rule_21_birth_from_before_a_recovery_does_not_name_the_recovered_cluster() -> None:
    assert born(configuration()).birth_in("old") == BIRTH
    assert born(configuration()).birth_in("recovered") is None


def test_rule_21_member_that_was_away_follows_a_leader_with_a_new_store() -> None:
    for members, leader_id in ((born(configuration()), "2"), (configuration(), "")):
        raft = make_raft(log=log_of(first=members))
        step(raft, Heartbeat(sender="2", sender_store="new", term=3, commit_index=0, round=1))
        assert raft.leader_id == leader_id


def test_rule_21_two_stores_of_one_name_do_not_share_a_vote() -> None:
    for first, second in (("s2", "new"), ("new", "s2"), ("new", "newer")):
        raft = make_raft(log=log_of(first=born(configuration())))
        granted = []
        for store_id in (first, second, first):
            effects = step(raft, RequestVote(sender="2", sender_store=store_id, term=3, last_entry=EntryId(2, 9)))
            write(raft, effects)
            sends = [*only(effects, Send), *(send for persist in only(effects, Persist) for send in persist.then)]
            granted += [send.message.granted for send in sends]
        assert granted == [True, False, True]


def replicate_all(raft: Raft, peers: str = "2345") -> None:
    """Let the peers store each entry of the leader, until it appends no more."""
    for _ in range(10):
        for peer in peers:
            if raft.progress_of(peer) is not None:
                write(raft, acknowledge(raft, raft.log.last_entry.index, peer))


def test_rule_21_leader_records_the_birth_once_the_configuration_in_force_is_committed() -> None:
    raft = make_leader(matched="")
    step(raft, RecordBirth(birth=BIRTH))
    assert raft.configuration.birth is None
    replicate_all(raft)
    write(raft, step(raft, RecordBirth(birth=BIRTH)))
    assert (raft.configuration, raft.configuration.birth) == (configuration(), BIRTH)
    assert step(make_raft(), RecordBirth(birth=BIRTH)) == []


@pytest.mark.parametrize(
    ("change", "after"),
    [
        (AddServer(id="5", address="5.test:1", store_id="s5"), configuration("1235", "4")),
        (AddServer(id="5", address="5.test:1", store_id="s5", learner=True), configuration("123", "45")),
        (RemoveServer(id="3"), configuration("12", "4")),
        (PromoteServer(id="4"), configuration("1234")),
        (DemoteServer(id="3"), configuration("12", "34")),
        (ReplaceMembers(voters=configuration("145").voters), configuration("145")),
    ],
)
def test_rule_21_birth_survives_each_step_of_a_membership_change(
    change: MembershipChange, after: Configuration
) -> None:
    raft = make_leader(log=log_of(first=born(configuration("123", "4"))), matched="234")
    write(raft, step(raft, ChangeMembership(token=1, change=change, timeout_seconds=30.0)))
    replicate_all(raft)
    assert raft.configuration == after
    assert {known.birth for _, known in raft.log.configurations} == {BIRTH}


def test_rule_21_leader_records_the_birth_only_after_the_entry_that_determines_it_is_committed() -> None:
    raft = make_leader()
    write(raft, step(raft, Propose(token=1, commands=(b"level",))))
    step(raft, RecordBirth(birth=BIRTH, index=raft.log.last_entry.index))
    assert raft.configuration.birth is None
    acknowledge(raft, raft.log.last_entry.index)
    assert raft.configuration.birth == BIRTH


def test_rule_21_birth_survives_the_record_of_a_store_id() -> None:
    first = born(Configuration(voters=(*configuration("12").voters, Member("3", "3.test:1"))))
    raft = make_leader(log=log_of(first=first), matched="3")
    assert (raft.configuration, raft.configuration.birth) == (configuration(), BIRTH)


def test_rule_21_only_voter_does_not_lead_for_a_while_after_it_has_met_a_rival() -> None:
    for contact in (RivalLeaderSeen(leader="2"), from_peer(Heartbeat, term=9, commit_index=0, round=1)):
        raft = only_voter(needs_exclusive_lease=False)
        step(raft, contact)
        write(raft, pass_time(raft, RIVAL_SECONDS - 0.1))
        assert (raft.role, raft.term, raft.leader_id) == (Role.FOLLOWER, 3, "")
        for _ in range(20):
            write(raft, pass_time(raft, 0.05))
        assert raft.role is Role.LEADER


@pytest.mark.parametrize("pre_vote", [True, False])
@pytest.mark.parametrize("learners", ["", "2"])
def test_rule_21_only_voter_elects_only_itself(learners: str, pre_vote: bool) -> None:
    """Our store may be an image from before 2 and 3 became voters, and 2 may lack a write that we committed with 3."""
    raft = make_raft(log=log_of(first=born(configuration("1", learners))))
    effects = step(raft, vote_request(pre_vote=pre_vote))
    when_durable = [send for persist in only(effects, Persist) for send in persist.then]
    assert [reply.granted for reply in sent(effects + when_durable, RequestVoteReply)] == [False]
    write(raft, effects)
    for _ in range(60):
        write(raft, pass_time(raft, 0.05))
    assert raft.role is Role.LEADER


def test_rule_21_leader_of_several_voters_ignores_a_rival() -> None:
    raft = make_leader()
    assert step(raft, RivalLeaderSeen(leader="9")) == []
    assert (raft.role, raft.has_rival) == (Role.LEADER, False)


def test_rule_21_server_whose_secret_names_a_cluster_joins_only_that_one_and_founds_none() -> None:
    empty = {"2": server_report("2"), "3": server_report("3")}
    running = {**empty, "3": server_report("3", born(configuration("3")), identity=BIRTH.identity)}
    for name, move in ((BIRTH.identity, Request), (UNNAMED, Request), ("another", Wait)):
        own = dataclasses.replace(applicant(), identity_in_secret=name)
        assert isinstance(next_move(own, empty), Wait)
        assert isinstance(next_move(own, running), move)


def test_rule_21_server_with_credentials_joins_a_cluster_whose_voters_its_longer_list_has() -> None:
    own = dataclasses.replace(applicant(), has_credentials=True)
    answer = server_report("2", configuration("23"), listed={id: LISTED[id] for id in "23"})
    change = AddServer(id="1", address="1.test:1", store_id="new", learner=True)
    assert next_move(own, {"2": answer}) == Request("old", change, "2")
    assert isinstance(next_move(applicant(), {"2": answer}), Wait)
    for changes in (
        {"has_other_name": True},
        {"configuration": configuration("24")},
        {"configuration": configuration()},
    ):
        assert isinstance(next_move(own, {"2": dataclasses.replace(answer, **changes)}), Wait)


def test_rule_21_server_joins_neither_of_two_births_with_one_cluster_id() -> None:
    first = server_report("2", born(configuration("23")))
    for birth, move in ((BIRTH, Request), (Birth("old", "another", 0), Wait), (Birth("old", "identity", 1), Wait)):
        assert isinstance(
            next_move(applicant(), {"2": first, "3": server_report("3", born(configuration("23"), birth))}), move
        )


def test_only_voter_campaigns_before_and_after_its_store_is_recorded() -> None:
    for store_id, ballot in (("", Ballot(1)), ("", Ballot(2, "1")), ("s1", Ballot(5))):
        raft = make_raft(ballot=ballot, log=log_of(first=Configuration(voters=(Member("1", "1.test:1", store_id),))))
        raft.campaign.at_seconds = raft.now
        pass_time(raft, 0.1)
        assert raft.role is Role.CANDIDATE


def test_only_voter_campaigns_after_a_restore_that_kept_the_term_of_its_backup() -> None:
    """The first release restores a store that way."""
    raft = make_raft(ballot=Ballot(7), log=log_of([7], first=Configuration(voters=(Member("1", "1.test:1"),))))
    raft.campaign.at_seconds = raft.now
    pass_time(raft, 0.1)
    assert raft.role is Role.CANDIDATE
