"""What a server with a log concludes from the answers of the other servers (core/store_validation.py)."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest

from geraft.core.entries import VOTING_DISABLED, Ballot, EntryId
from geraft.core.log import Log
from geraft.core.membership import Birth, Configuration, Member, initial_configuration
from geraft.core.raft import Raft, Settings
from geraft.core.store_validation import (
    Conflict,
    Outdated,
    ServerReport,
    Suspicion,
    committed_configuration_index,
    find_store_problem,
    is_spare,
)

LISTED = {f"n{number}": f"host{number}:7001" for number in range(1, 6)}
BIRTH = Birth("own", "ours", 0)
OTHER = Birth("other", "theirs", 0)


def members(voters: str, learners: str = "", birth: Birth | None = BIRTH) -> Configuration:
    """A store is named like its member. "n1'" is the member n1 with a second store."""

    def group(stores: str) -> tuple[Member, ...]:
        return tuple(Member(store[:2], LISTED[store[:2]], store) for store in stores.split())

    return Configuration(voters=group(voters), learners=group(learners), birth=birth)


def server(configuration: Configuration, voted_for: str = "", leader_id: str = "") -> Raft:
    """n1 in term 3, with this configuration at index 10."""
    log = Log(last_entry=EntryId(3, 20), terms=[(1, 3)], configurations=[(4, configuration), (10, configuration)])
    raft = Raft(
        id="n1",
        store_id="n1",
        ballot=Ballot(3, voted_for),
        log=log,
        settings=Settings(),
        rng=random.Random(0),
        now_seconds=0,
    )
    raft.leader_id = leader_id
    return raft


def restored() -> Raft:
    """n1 of three after a restore, before any election."""
    voters = initial_configuration({id: LISTED[id] for id in ("n1", "n4", "n5")})
    log = Log(base=EntryId(1, 20), last_entry=EntryId(1, 20), configurations=[(20, voters)])
    return Raft(
        id="n1",
        store_id="n1",
        ballot=Ballot(0),
        log=log,
        settings=Settings(),
        rng=random.Random(0),
        now_seconds=0,
        applied_index=20,
    )


def answer(configuration: Configuration, **changes: Any) -> ServerReport:
    """The answer of n5, which leads with a later configuration than that of `server`."""
    report = ServerReport(
        cluster_id=configuration.birth.cluster_id if configuration.birth else "own",
        node_id="n5",
        store_id="n5",
        is_undecided=False,
        term=4,
        leader_id="n5",
        configuration=configuration,
        listed=LISTED,
        committed_index=11,
    )
    return replace(report, **changes)


def stranger(voters: str = "n1' n2' n3' n4' n5'", birth: Birth = OTHER, **changes: Any) -> ServerReport:
    return answer(members(voters, birth=birth), **{"store_id": "n5'", **changes})


THREE = members("n1 n4 n5")
OUTDATED = {
    "replaced": (server(THREE), answer(members("n1' n4 n5"))),
    "replaced by a learner": (server(THREE), answer(members("n4 n5", "n1'"))),
    "replaced before the birth": (server(members("n1 n4 n5", birth=None)), answer(members("n1' n4 n5"))),
    "image of the first machine": (server(members("n1")), answer(THREE)),
    "image from before the birth": (server(members("n1", birth=None)), answer(THREE)),
    "demoted for lost data": (server(THREE, VOTING_DISABLED), answer(members("n4 n5", "n1"), committed_index=10)),
}
CONFLICTS = {
    "founded without this node": (server(members("n1")), stranger()),
    "of as many voters": (server(members("n1")), stranger("n5'", leader_id="")),
    "of this node's learners": (server(members("n1", "n2 n3 n4 n5")), stranger()),
    "with the same cluster id": (server(members("n1 n2")), stranger(birth=Birth("own", "theirs", 0))),
    "with the same cluster id and no birth": (server(members("n1")), answer(members("n1' n4' n5'", birth=None))),
    "an earlier restore of its backup": (restored(), stranger(birth=Birth("own", "ours", 7))),
    "a later generation": (server(THREE), stranger("n5'", Birth("other", "ours", 7))),
}
DOUBTS = {
    "the grown cluster without its leader": (server(members("n1")), answer(THREE, leader_id="")),
    "a replacement without a leader": (server(THREE), answer(members("n1' n4 n5"), leader_id="")),
    "the cluster from before its restore": (restored(), stranger()),
}
HARMLESS = {
    "a later configuration with this store": (server(THREE), answer(members("n1 n2 n4 n5"))),
    "an earlier store of this name": (server(THREE), answer(members("n1' n4 n5"), committed_index=10)),
    "the machines of its restore": (
        restored(),
        answer(replace(THREE, voters=(Member("n1", LISTED["n1"]), *THREE.voters[1:]))),
    ),
    "a removal": (server(THREE), answer(members("n4 n5"))),
    "lost data before the demotion": (server(THREE, VOTING_DISABLED), answer(THREE)),
    "a removed leader that was suspended": (server(members("n1")), answer(THREE, term=2, committed_index=4)),
    "a learner of this node": (
        server(members("n1", "n5")),
        answer(members("n1", "n5"), leader_id="n1", committed_index=10),
    ),
    "an empty server": (server(members("n1")), stranger(is_undecided=True)),
    "an old member that can't be elected": (server(members("n1")), stranger(leader_id="")),
    "an old learner that names a dead leader": (server(members("n1")), stranger("n1' n4'", leader_id="n4")),
    "a stray node": (server(members("n1 n2")), stranger("n5'")),
    "a minority of the list": (server(members("n1 n2 n3")), stranger()),
    "a second founding that has this name": (server(THREE), stranger(birth=Birth("own", "theirs", 0))),
    "a second founding, seen without a birth": (server(members("n1 n4 n5", birth=None)), stranger(birth=BIRTH)),
    "a cluster with another name": (server(members("n1")), stranger(has_other_name=True)),
    "a cluster that does not expect this node": (server(members("n1")), stranger("n4' n5'", listed={})),
    "a cluster beside a removed node": (server(members("n2")), stranger()),
    "a recovery beside a working cluster": (server(THREE, leader_id="n4"), stranger("n5'", Birth("other", "ours", 7))),
}


def objection(raft: Raft, report: ServerReport) -> Outdated | Conflict | Suspicion | None:
    return find_store_problem(raft, "own", LISTED, [report])


@pytest.mark.parametrize("case", OUTDATED)
def test_rule_21_store_is_outdated(case: str) -> None:
    assert isinstance(objection(*OUTDATED[case]), Outdated)


@pytest.mark.parametrize("case", CONFLICTS)
def test_rule_21_node_does_not_run_beside_a_cluster(case: str) -> None:
    assert isinstance(objection(*CONFLICTS[case]), Conflict)


@pytest.mark.parametrize("case", DOUBTS)
def test_rule_21_node_waits_beside(case: str) -> None:
    assert isinstance(objection(*DOUBTS[case]), Suspicion)


@pytest.mark.parametrize("case", HARMLESS)
def test_node_runs_despite(case: str) -> None:
    assert objection(*HARMLESS[case]) is None


def test_configuration_before_the_latest_is_committed_without_a_commit_index() -> None:
    raft = server(THREE)
    assert committed_configuration_index(raft) == 4
    raft.commit_index = 10
    assert committed_configuration_index(raft) == 10


def test_rule_21_store_under_another_name_is_spare_only_if_its_original_runs_or_was_replaced() -> None:
    assert is_spare("n5", BIRTH, 10, [answer(THREE)])
    assert is_spare("n1", BIRTH, 10, [answer(members("n1' n4 n5"))])
    assert not is_spare("n1", BIRTH, 10, [answer(THREE)]), "two machines have swapped their directories"
    assert not is_spare("n5", BIRTH, 10, [answer(THREE, leader_id="")])
    assert not is_spare("n1", BIRTH, 10, [stranger()])
    assert not is_spare("n1", BIRTH, 11, [answer(members("n4 n5"))]), "the answer is from before its addition"
