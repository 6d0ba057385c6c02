"""Pictures and events of a cluster, derived from the status of its members."""

from __future__ import annotations

from typing import Any

import pytest
from cluster_samples import NONE, SOUND, gone, measured, node, took

from geraft.admin.picture import ClusterSample, events_between, lag_of, picture_of, quantiles
from geraft.admin.survey import query_status
from geraft.cli.status import _print_table, describe_encryption, explain_silence
from geraft.errors import AccessDenied, GeraftError


def test_picture_of_a_healthy_cluster_has_rates_and_lag() -> None:
    moved = [node("n1", "leader", commit_index=150, last_log_index=150), node("n2", commit_index=140), node("n3")]
    picture = picture_of(ClusterSample(12.0, moved), SOUND)
    assert (picture["state"], picture["leader_id"], picture["slow"]) == ("well", "n1", [])
    assert [member["commits_per_second"] for member in picture["members"]] == [25.0, 20.0, 0.0]
    assert [member["lag_entries"] for member in picture["members"]] == [0, 50, 50]
    assert picture_of(SOUND, None)["members"][0]["commits_per_second"] is None


def test_lag_under_a_new_leader_comes_from_the_members() -> None:
    peers = [{"id": id, "match_index": 0} for id in ("n2", "n3")]
    leader = {"id": "n1", "last_log_index": 538, "peers": peers}
    assert lag_of({"id": "n2", "last_log_index": 530}, leader) == 8
    assert lag_of({"id": "n3", "error": "refused"}, leader) is None
    peers[1]["match_index"] = 500
    assert lag_of({"id": "n3", "error": "refused"}, leader) == 38


@pytest.mark.parametrize(
    ("nodes", "state", "message"),
    [
        ([node("n1", "leader"), node("n2"), gone("n3")], "impaired", "leads"),
        ([node("n2", explanation="no leader: 1 of 3 voters answers"), gone("n1")], "no leader", "1 of 3 voters"),
        ([gone("n1"), gone("n2")], "silent", "Connection refused"),
        ([node("n1", "leader", apply_error="entry 7: disk full"), node("n2")], "impaired", "leads"),
    ],
)
def test_picture_names_the_state_of_an_impaired_cluster(nodes: list[dict[str, Any]], state: str, message: str) -> None:
    picture = picture_of(ClusterSample(11.0, nodes), SOUND)
    assert picture["state"] == state and message in picture["explanation"]


def test_picture_names_slow_members_with_the_reason() -> None:
    disks = [node("n1", "leader", measured=measured(took(2))), node("n2", measured=measured(took(3)))]
    slow_disk = ClusterSample(11.0, [*disks, node("n3", measured=measured(took(90)))])
    (slow,) = picture_of(slow_disk, SOUND)["slow"]
    assert slow["id"] == "n3" and "a write to its disk takes" in slow["sentence"]
    (slow,) = picture_of(ClusterSample(11.0, [*disks, node("n3", answer_seconds=0.4)]), SOUND)["slow"]
    assert slow == {"id": "n3", "cause": "answers", "sentence": "it answers after 400 ms, and 2 ms elsewhere"}
    leader = node("n1", "leader", last_log_index=5000)
    assert [one["id"] for one in picture_of(ClusterSample(11.0, [leader, node("n2")]), SOUND)["slow"]] == ["n2"]


def test_events_between_two_samples_are_reported_once() -> None:
    elected = [
        gone("n1"),
        node("n2", "leader", term=5, measured=measured(leader_silent=1)),
        node("n3", snapshot_index=90),
    ]
    reported = [message for _, message in events_between(ClusterSample(11.0, elected), SOUND)]
    assert reported == [
        "n2 leads term 5 (no message from the leader)",
        "n1 does not answer: Connection refused",
        "n3: a snapshot of entry 90",
    ]
    assert list(events_between(SOUND, SOUND)) == []
    assert next(events_between(ClusterSample(11.0, [node("n2")]), SOUND))[0] == "bad"  # there is no leader


def test_members_that_an_earlier_sample_could_not_see_were_not_added() -> None:
    silent = ClusterSample(9.0, [gone("n1") | {"id": ""}])
    assert list(events_between(SOUND, silent)) == [("good", "n1 leads term 4")]
    alone = ClusterSample(9.0, [node("n1", "leader", peers=[])])
    assert [text for _, text in events_between(SOUND, alone)] == ["n2 was added at n2:7001", "n3 was added at n3:7001"]
    assert [text for _, text in events_between(alone, SOUND)] == ["n2 was removed", "n3 was removed"]


def test_free_disk_space_is_shown_for_members_with_a_disk() -> None:
    nodes = [node("n1", "leader", disk_free_bytes=0, disk_reserve_bytes=9), node("n2", disk_free_bytes=0)]
    assert [member["disk_free_bytes"] for member in picture_of(ClusterSample(9.0, nodes), None)["members"]] == [0, None]


def test_refused_connection_to_the_leader_is_found_whatever_the_explanation() -> None:
    peers = [{"id": "n1", "refusal": "another secret"}, {"id": "n3", "refusal": "another cluster"}]
    sample = ClusterSample(11.0, [node("n1", "leader"), node("n2", peers=peers), node("n3", explanation="in vain")])
    assert [member["leader_refusal"] for member in picture_of(sample, None)["members"]] == ["", "another secret", ""]


def test_quantiles_are_interpolated_within_buckets() -> None:
    assert quantiles([]) is None and quantiles(NONE.counts) is None
    found = quantiles(took(40, 100).counts)
    assert found is not None and 25 < found["p50"] < found["p99"] <= 50


def test_status_names_unencrypted_connections() -> None:
    def node(id: str, **carriers: str) -> dict[str, Any]:
        return {"id": id, "peers": [{"id": peer, "connected": True, "carrier": by} for peer, by in carriers.items()]}

    n1, n2 = node("n1", n2="frames over TLS", n3="frames"), node("n2", n1="grpc over TLS")
    assert describe_encryption([n1, n2]) == "not encrypted: n1 to n3"
    assert describe_encryption([n2, {"id": "n3", "error": "gone"}]) == "connections between nodes are encrypted"
    assert describe_encryption([node("n1", n2="frames")]) == "not encrypted: connections between nodes"
    assert describe_encryption([node("n1")]) == ""


class Answering:
    """A client whose status() raises these errors, one after the other."""

    def __init__(self, *answers: GeraftError) -> None:
        self.answers = list(answers)

    def status(self, address: str, timeout_seconds: float, makes_read: bool) -> Any:
        raise self.answers.pop(0)


def test_nodes_that_deny_access_are_not_called_silent(capsys: pytest.CaptureFixture[str]) -> None:
    why = "this port takes TLS only: pass tls=, or --tls-dir"
    found = query_status(Answering(AccessDenied(f"a:1: {why}")), "a:1", 1.0) | {"id": ""}  # type: ignore[arg-type]
    assert explain_silence([found]) == f"no node returned its status: a:1: {why}"
    _print_table([found])
    assert capsys.readouterr().out.rstrip().endswith(why)
    assert "Does a node run there?" in explain_silence([gone("n1")])


def test_status_does_not_repeat_an_error_of_the_explanation(capsys: pytest.CaptureFixture[str]) -> None:
    _print_table([node("n1", explanation="follows n2; disk full", apply_error="disk full", state_error="")])
    assert capsys.readouterr().out.count("disk full") == 1


def test_databases_are_those_of_the_node_that_has_applied_most() -> None:
    earlier, later = ({"name": "shop", "commits": commits} for commits in (4, 5))
    nodes = [gone("n1"), node("n2", databases=(earlier,)), node("n3", last_applied=101, databases=(later,))]
    assert picture_of(ClusterSample(10.0, nodes), None)["databases"] == [later]
    assert "databases" not in picture_of(SOUND, None)
    assert "databases" not in picture_of(ClusterSample(10.0, [gone("n1")]), None)
