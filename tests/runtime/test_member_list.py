"""Over existing state, a plausible list of members is accepted, and helps to find members that have moved."""

from __future__ import annotations

import dataclasses
import logging
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
from runtime_parts import QUICK, Journal, wait_until

from geraft import RaftNode, SqliteStorage
from geraft.core.entries import Ballot, EntryId
from geraft.core.membership import Configuration, Member, initial_cluster_id
from geraft.errors import BootstrapRefused
from geraft.runtime.startup.member_list import MovedMembers, check_member_list
from geraft.runtime.startup.settings import NodeSpec
from geraft.storage.base import Identity, StoredState, new_store_id
from geraft.testing.cluster import free_addresses

FOUNDERS = {"n1": "a:1", "n2": "b:1", "n3": "c:1"}


def members(ids: str, **addresses: str) -> dict[str, str]:
    return {id: addresses.get(id, f"{id}:1") for id in ids.split()}


def state(
    voters: dict[str, str], *, index: int = 9, learners: dict[str, str] | None = None, name: str = ""
) -> StoredState:
    """The state of a store whose cluster began with FOUNDERS, and has these members since the entry `index`."""
    configuration = Configuration(
        voters=tuple(Member(id, voters[id]) for id in sorted(voters)),
        learners=tuple(Member(id, at) for id, at in sorted((learners or {}).items())),
    )
    return StoredState(
        identity=Identity(initial_cluster_id(FOUNDERS, name), "n1", "store"),
        ballot=Ballot(3),
        first_index=1,
        last_entry=EntryId(3, 20),
        terms=(),
        configurations=((index, configuration),),
    )


def spec(listed: dict[str, str], name: str = "") -> NodeSpec:
    return NodeSpec(id="n1", bootstrap=listed, cluster_name=name)


@pytest.mark.parametrize(
    "listed",
    [
        FOUNDERS,
        members("n1 n2 n4"),
        members("n4 n2 n1"),
        members("n1 n2 n4 n5"),
        members("n1 n2 n4", n1="x:1", n2="y:1", n4="z:1"),
    ],
)
def test_list_of_the_members_is_accepted_with_or_without_learners_and_at_any_address(
    listed: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    check_member_list(spec(listed), state(members("n1 n2 n4"), learners=members("n5")))
    assert not caplog.records


def test_node_that_missed_replacements_accepts_the_current_list(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.WARNING, "geraft"):
        check_member_list(spec(members("n1 n2 n4")), state(members("n1 n2 n3")))
    assert "n4 is not a member as far as this node knows, n3 is a member and not in the list" in caplog.text


@pytest.mark.parametrize("listed", [members("n1"), members("n1 n4 n5"), members("n1 n4 n5 n6 n7")])
def test_list_of_another_cluster_is_rejected_with_the_possible_remedies(listed: dict[str, str]) -> None:
    with pytest.raises(BootstrapRefused, match=r"members are n1=n1:1,n2=n2:1,n3=n3:1; .* start without bootstrap"):
        check_member_list(spec(listed), state(members("n1 n2 n3")))


@pytest.mark.parametrize("other", ["b", ""])
def test_store_of_another_cluster_name_is_rejected(other: str) -> None:
    """Also once the log is compacted and a founder is replaced: two groups of a host may have the same members."""
    founded = state(FOUNDERS, index=1, name="a")
    check_member_list(spec(FOUNDERS, "a"), founded)
    compacted = state(members("n1 n2 n4"), name="a")
    assert compacted.identity is not None
    recorded = dataclasses.replace(compacted, identity=compacted.identity._replace(store_id=new_store_id("a")))
    check_member_list(spec(members("n1 n2 n4"), "a"), recorded)
    for store, listed in ((founded, FOUNDERS), (recorded, members("n1 n2 n4"))):
        with pytest.raises(BootstrapRefused, match=r"nothing shows that it is a cluster (named 'b'|without a name)"):
            check_member_list(spec(listed, other), store)


def test_store_of_an_earlier_release_does_not_record_the_name_so_it_must_be_proved() -> None:
    compacted, listed = state(members("n1 n2 n4"), name="a"), members("n1 n2 n4")
    check_member_list(spec(FOUNDERS, "a"), compacted)
    for name in ("a", "b"):
        with pytest.raises(BootstrapRefused, match="start with the cluster_name"):
            check_member_list(spec(listed, name), compacted)


def test_recovered_cluster_accepts_the_list_of_its_members() -> None:
    """geraft recover gives the cluster another id, while the log still begins with the old founders."""
    recovered = dataclasses.replace(state(FOUNDERS, index=1), identity=Identity("drawn", "n1", new_store_id("")))
    check_member_list(spec(FOUNDERS), recovered)
    alone = Configuration(voters=(Member("n1", "a:1"),))
    check_member_list(
        spec(FOUNDERS), dataclasses.replace(recovered, configurations=(*recovered.configurations, (30, alone)))
    )


@pytest.mark.parametrize("voters", ["n1", "n1 n2", "n1 n2 n3"])
def test_longer_list_is_accepted_without_a_warning(voters: str, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, "geraft"):
        check_member_list(spec(members("n1 n2 n3 n4 n5 n6 n7")), state(members(voters)))
    assert not caplog.records


def test_members_are_tried_at_addresses_of_a_newer_list_until_the_log_has_them() -> None:
    known = members("n1 n2 n3")
    moved = MovedMembers(spec(members("n1 n2 n3", n1="x:1", n2="y:1")), state(known))
    assert moved.own_address == "x:1"
    assert not moved.is_whole_cluster
    assert moved.find({"n2": "n2:1", "n3": "n3:1"}) == {"n2": "y:1", "n3": "n3:1"}
    assert moved.find({"n2": "z:1", "n3": "n3:1"}) == {"n2": "z:1", "n3": "n3:1"}


def test_list_of_the_founders_changes_no_address() -> None:
    """It may stay in settings for good, and a member may have moved since."""
    moved = MovedMembers(spec(FOUNDERS), state(members("n1 n2 n3")))
    assert moved.own_address == ""
    assert moved.find({"n2": "n2:1"}) == {"n2": "n2:1"}
    assert moved.addresses == ["b:1", "c:1"]


@pytest.mark.slow
def test_cluster_continues_after_all_members_have_moved(tmp_path: Path) -> None:
    addresses = free_addresses(6)
    before, after = (dict(zip(("n1", "n2", "n3"), some, strict=True)) for some in (addresses[:3], addresses[3:]))

    def start(id: str, listed: dict[str, str], stack: ExitStack) -> RaftNode:
        return stack.enter_context(
            RaftNode(Journal(), SqliteStorage(tmp_path / f"{id}.db"), id=id, bootstrap=listed, config=QUICK)
        )

    with ExitStack() as stack:
        nodes = [start(id, before, stack) for id in before]
        nodes[0].apply(b"kept", 30)
        wait_until(lambda: all(node.status().last_applied >= nodes[0].status().commit_index for node in nodes))
    with ExitStack() as stack:
        nodes = [start(id, after, stack) for id in after]
        assert nodes[0].apply(b"x", 30)
        wait_until(lambda: {m.id: m.address for m in nodes[2].cluster_info().members} == after)
    with ExitStack() as stack:  # also by the founders' list, as the log has the new addresses
        nodes = [start(id, before, stack) for id in before]
        assert nodes[0].apply(b"y", 30)
        assert nodes[0].address == after["n1"]
    with ExitStack() as stack:
        start("n4", {"n4": before["n2"]}, stack).apply(b"z", 30)
        with pytest.raises(BootstrapRefused, match="answers at the addresses of the list: correct"):
            start("n1", {**before, "n3": free_addresses(1)[0]}, stack)


def test_copy_of_a_store_is_rejected_while_its_node_runs(tmp_path: Path) -> None:
    """With the list of a test environment it would take part in the cluster that it was copied from."""
    here, there = free_addresses(2)

    def node(name: str, address: str) -> RaftNode:
        return RaftNode(
            Journal(), SqliteStorage(tmp_path / name / "log.db"), id="n1", bootstrap={"n1": address}, config=QUICK
        )

    with node("first", here) as first:
        first.apply(b"x", 30)
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    with node("first", here) as first:
        first.apply(b"y", 30)
        with pytest.raises(BootstrapRefused, match="is a copy of its store"):
            node("copy", there).start()
    with node("copy", there) as moved:
        moved.apply(b"z", 30)
