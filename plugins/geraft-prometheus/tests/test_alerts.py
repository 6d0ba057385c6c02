"""Each rule of alerts.yml, evaluated by promtool on the pages that the plugin makes from the status of nodes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import asdict, replace
from functools import partial
from itertools import product
from typing import Any

import pytest

geraft_prometheus = pytest.importorskip("geraft_prometheus", reason="make .venv/dev installs it")

import yaml  # noqa: E402
from alert_rules import RULES, Alert, Pages, Timeline, run_promtool  # noqa: E402

from geraft import Measurements, NodeStatus  # noqa: E402
from geraft.doctor.faults import faults_in  # noqa: E402
from geraft.runtime.reports.measurements import LatencyHistogram  # noqa: E402
from geraft.runtime.reports.status import FeedStatus, PeerStatus  # noqa: E402

pytestmark = pytest.mark.slow

IDS = ("n1", "n2", "n3")
DOWN = [Alert("GeraftClusterDown", "shop")]
ALL_DOWN = dict.fromkeys(IDS)
UNUSED_NUMBERS = ("snapshot_index", "snapshot_size_bytes", "log_base_index", "fetched_bytes", "fetch_size_bytes")


def status_of(
    id: str,
    cluster: str = "shop",
    members: Collection[str] = IDS,
    leader: str = "n1",
    learners: Collection[str] = (),
    **changes: Any,
) -> NodeStatus:
    """Return the status of a healthy member, with the changes."""
    peer = partial(PeerStatus, connected=id == leader, match_index=50_000, heard_seconds_ago=0.1, refusal="")
    status = NodeStatus(
        id=id,
        address=f"{id}:7001",
        cluster_id=cluster,
        role="leader" if id == leader else "follower",
        leader_id=leader,
        term=2,
        membership="learner" if id in learners else "voter",
        listed_ids=tuple(members),
        peers=tuple(
            peer(id=each, address=f"{each}:7001", voter=each not in learners) for each in members if each != id
        ),
        feeds=(FeedStatus(name="search", node_id="", store_id="", index=49_000, lag_entries=1000),),
        backup_age_seconds=42.0,
        **dict.fromkeys(("commit_index", "last_applied", "last_log_index"), 50_000),
        **dict.fromkeys(UNUSED_NUMBERS, 0),
        **dict.fromkeys(("fetching_from", "explanation", "apply_error"), ""),
    )
    return replace(status, **changes)


def page(status: NodeStatus, writes: int = 0, write_seconds: float = 0.002, **elections: int) -> bytes:
    histogram = LatencyHistogram()
    for _ in range(writes):
        histogram.note(write_seconds)
    measured = Measurements(
        **dict.fromkeys(("commit", "apply", "log_write", "read_confirm"), histogram.durations),
        queues={},
        elections={"leader_silent": 0, "handed_over": 0, **elections},
        leader_changes=0,
        committed_entries=0,
        failed_calls={},
    )
    return geraft_prometheus.page_of(status, measured)


def pages_of(cluster: str = "shop", members: Collection[str] = IDS, leader: str = "n1", prefix: str = "") -> Pages:
    """Return the pages of a healthy cluster. The name of a target is the prefix and the id of its node."""
    return {prefix + id: page(status_of(id, cluster, members, leader)) for id in members}


def with_peer(status: NodeStatus, id: str, **changes: Any) -> NodeStatus:
    return replace(status, peers=tuple(replace(peer, **changes) if peer.id == id else peer for peer in status.peers))


def on_leader(**changes: Any) -> Pages:
    return {"n1": page(status_of("n1", **changes))}


FAULTS: dict[str, tuple[int, Callable[[int], Pages]]] = {
    "GeraftClusterDown": (2, lambda _: ALL_DOWN),
    "GeraftNoLeader": (1, lambda _: {**ALL_DOWN, "n1": page(status_of("n1", leader=""))}),
    "GeraftNotReady": (2, lambda _: on_leader(not_ready_reason="entries are not being committed")),
    "GeraftAppFailing": (2, lambda _: on_leader(apply_error="OSError")),
    "GeraftElections": (1, lambda _: {"n1": page(status_of("n1"), leader_silent=4)}),
    "GeraftPeerLags": (6, lambda _: {"n1": page(with_peer(status_of("n1"), "n3", match_index=1))}),
    "GeraftPeerGone": (6, lambda _: {"n1": page(with_peer(status_of("n1"), "n3", connected=False)), "n3": None}),
    "GeraftVoteMissing": (6, lambda _: {"n3": page(status_of("n3", vote_error="this node has lost data"))}),
    "GeraftFeedLags": (11, lambda _: on_leader(feeds=(replace(status_of("n1").feeds[0], lag_entries=2_000_000),))),
    "GeraftDiskSlow": (6, lambda minute: {"n1": page(status_of("n1"), writes=10 * minute, write_seconds=0.8)}),
    "GeraftDiskFilling": (6, lambda _: on_leader(disk_warning="the disk is 90% full")),
    # The figure returns to 0 whenever the node has freed outdated data.
    "GeraftNoRoomToCatchUp": (6, lambda minute: on_leader(disk_missing_bytes=1_000_000 * (minute == 1))),
    "GeraftBackupBehind": (6, lambda minute: on_leader(backup_age_seconds=42.0 + 60 * minute)),
    "GeraftBackupAtRisk": (6, lambda _: {"n3": page(status_of("n3", backup_trial_error="another key"))}),
    "GeraftHubStalls": (1, lambda _: on_leader(hub_stalls=6)),
    "GeraftSnapshotsFailing": (11, lambda _: on_leader(snapshot_error="OSError")),
}
"""For each rule: the minute of a fault in which it fires, and the pages that differ in each minute of that fault."""


def test_promtool_accepts_the_rules() -> None:
    run_promtool("check", "rules", "--lint-fatal", RULES)


def test_each_rule_has_a_fault() -> None:
    names = sorted(rule["alert"] for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"])
    assert names == sorted(FAULTS)


@pytest.mark.parametrize("name", FAULTS)
def test_rule_fires_for_its_fault_in_that_cluster_only_and_ends_with_it(name: str) -> None:
    minutes, fault = FAULTS[name]
    healthy = {**pages_of(), **pages_of("blog", prefix="blog-")}
    alert = Alert(name, "shop", "n3" if name == "GeraftVoteMissing" else "")
    timeline = Timeline()
    timeline.scrape(healthy, minutes=10)
    for minute in range(1, minutes + 1):
        timeline.scrape({**healthy, **fault(minute)}, minutes=1, firing=[alert] if minute == minutes else [])
    timeline.scrape(healthy, minutes=16)
    timeline.check()


def test_backup_with_an_error_fires_whatever_its_age() -> None:
    timeline = Timeline()
    failing = on_leader(backup_error="access denied", backup_age_seconds=0.0)
    timeline.scrape({**pages_of(), **failing}, minutes=6, firing=[Alert("GeraftBackupBehind", "shop")])
    timeline.check()


def test_unready_followers_fire_only_if_no_majority_is_left() -> None:
    unready = {id: page(status_of(id, not_ready_reason="this node fetches a snapshot")) for id in IDS[1:]}
    one_down = {"n1": page(with_peer(status_of("n1"), "n2", connected=False)), "n2": None}
    timeline, firing = Timeline(), [Alert("GeraftNotReady", "shop")]
    timeline.scrape({**pages_of(), "n3": unready["n3"]}, minutes=10)
    timeline.scrape({**pages_of(), **unready}, minutes=2, firing=firing)
    timeline.scrape(pages_of(), minutes=1)
    timeline.scrape({**unready, **one_down}, minutes=2, firing=firing)
    timeline.check()


def test_missing_backup_url_fires_only_for_a_voter_beside_a_node_with_one() -> None:
    without = {id: page(status_of(id, backup_id="none")) for id in IDS}
    with_url = {id: page(status_of(id, backup_id="place")) for id in IDS}
    timeline = Timeline()
    timeline.scrape(without, minutes=6)
    timeline.scrape({**with_url, "n4": page(status_of("n4", backup_id="none", learners=["n4"]))}, minutes=6)
    timeline.scrape({**with_url, "n3": without["n3"]}, minutes=6, firing=[Alert("GeraftBackupAtRisk", "shop")])
    timeline.check()


def test_no_rule_fires_during_a_rolling_restart_under_load() -> None:
    timeline, writes = Timeline(), dict.fromkeys(IDS, 0)

    def scrape(leader: str, minutes: float, **changed: NodeStatus | None) -> None:
        pages = {}
        for id in IDS:
            status = changed.get(id, status_of(id, leader=leader))
            writes[id] = writes[id] + 100 if status else 0
            pages[id] = status and page(status, writes[id], handed_over=writes[id] // 100)
        timeline.scrape(pages, minutes)

    scrape("n1", 10)
    for id, leader in (("n1", "n2"), ("n2", "n3"), ("n3", "n1")):
        away = with_peer(status_of(leader, leader=leader), id, connected=False, match_index=1)
        scrape(leader, 3, **{id: None, leader: away})
        scrape(leader, 0.25, **{id: status_of(id, leader="", backup_age_seconds=200.0), leader: away})
        scrape(leader, 0.25, **{id: status_of(id, leader=leader, vote_error="the leader has not confirmed the store")})
        scrape(leader, 0.5)
    scrape("n1", 16)
    timeline.check()


@pytest.mark.parametrize("members", [IDS[:1], IDS], ids=["one node", "three nodes"])
def test_no_rule_fires_for_a_quick_restart_of_all_nodes(members: tuple[str, ...]) -> None:
    timeline = Timeline()
    timeline.scrape(pages_of(members=members), minutes=10)
    timeline.scrape(dict.fromkeys(members), minutes=0.75)
    timeline.scrape(pages_of(members=members, leader=""), minutes=0.25)
    timeline.scrape(pages_of(members=members), minutes=16)
    timeline.check()


def test_outage_fires_if_the_targets_answer_without_a_node() -> None:
    timeline = Timeline()
    timeline.scrape(pages_of(), minutes=1)
    timeline.scrape(dict.fromkeys(IDS, b""), minutes=2, firing=DOWN)
    timeline.check()


def test_outage_ends_after_a_day() -> None:
    timeline = Timeline(interval_seconds=240)
    timeline.scrape(pages_of(), minutes=8)
    timeline.scrape(ALL_DOWN, minutes=23 * 60, firing=DOWN)
    timeline.scrape(ALL_DOWN, minutes=68)
    timeline.check()


def test_outage_ends_an_hour_after_the_removal_of_the_targets() -> None:
    timeline = Timeline(interval_seconds=60)
    timeline.scrape(pages_of(), minutes=2)
    timeline.scrape({}, minutes=58, firing=DOWN)
    timeline.scrape({}, minutes=4)
    timeline.check()


def test_outage_ends_with_a_recovery_on_one_machine_and_does_not_return_at_its_restart() -> None:
    members = ("n1", "n4", "n5")
    timeline = Timeline()
    timeline.scrape(pages_of(), minutes=1)
    timeline.scrape(ALL_DOWN, minutes=2, firing=DOWN)
    timeline.scrape({**ALL_DOWN, **pages_of("recovered", ["n1"])}, minutes=2)
    timeline.scrape({**ALL_DOWN, **pages_of("recovered", members)}, minutes=2)
    timeline.scrape({**pages_of("recovered", members, leader="n4"), **ALL_DOWN}, minutes=3)
    timeline.check()


def test_nodes_that_wait_to_join_neither_cause_nor_hide_an_outage() -> None:
    waiting = page(status_of("n3", "", leader="", membership="none", peers=()))
    timeline = Timeline()
    timeline.scrape({"n3": waiting}, minutes=0.25)
    timeline.scrape({"n3": None}, minutes=2)
    timeline.scrape(pages_of(), minutes=1)
    timeline.scrape({**ALL_DOWN, "other": waiting}, minutes=2, firing=[*DOWN, Alert("GeraftNoLeader", "")])
    timeline.check()


def clusters_with_learners() -> Iterator[list[NodeStatus]]:
    """Yield clusters of all small sizes, in which the lists and the last member vary."""
    ids = ("n1", "n2", "n3", "n4", "n5")
    lists = [((), ()), (ids[:2], ids[:2]), (ids[:3], ids[:3]), (ids[:1], ids), (ids[:1], ids[1:3])]
    last_members = [{}, {"vote_error": "this node is joining"}]
    for number, (voters, learners, (first_list, later_list), last) in enumerate(
        product((1, 2, 3), (0, 1, 2), lists, last_members)
    ):
        members = ids[: voters + learners]
        of = partial(status_of, cluster=f"c{number}", members=members, learners=members[voters:])
        nodes = [of(id, listed_ids=first_list if id == "n1" else later_list) for id in members]
        removed = of("gone", membership="removed", listed_ids=ids, vote_error="this node has lost data")
        yield [*nodes[:-1], replace(nodes[-1], **last), removed]


def test_learner_fires_exactly_when_the_check_reports_it() -> None:
    pages, reported = {}, {"it is only a learner": [], "it lacks its vote": [], "it is no member": []}
    for nodes in clusters_with_learners():
        pages |= {f"{node.cluster_id}-{node.id}": geraft_prometheus.page_of(node) for node in nodes}
        for fault in faults_in([asdict(node) for node in nodes]):
            reported[fault.summary].append(Alert("GeraftVoteMissing", nodes[0].cluster_id, fault.about))
    assert all(reported.values())
    timeline = Timeline(interval_seconds=120)
    timeline.scrape(pages, minutes=8, firing=reported["it is only a learner"] + reported["it lacks its vote"])
    timeline.check()
