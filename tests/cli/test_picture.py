"""What is said of a cluster, made of what its members say: who is slow, why nobody leads, what has happened."""

from __future__ import annotations

from typing import Any

import pytest
from cluster_samples import NONE, SOUND, gone, measured, node, took

from geraft.cli.monitoring.picture import Look, happened, picture_of, quantiles
from geraft.cli.status import connections


def test_a_sound_cluster_is_told_with_rates_and_lag() -> None:
    moved = [node("n1", "leader", commit_index=150, last_log_index=150), node("n2", commit_index=140), node("n3")]
    picture = picture_of(Look(12.0, moved), SOUND)
    assert (picture["state"], picture["leader_id"], picture["slow"]) == ("well", "n1", [])
    assert [member["commits_per_second"] for member in picture["members"]] == [25.0, 20.0, 0.0]
    assert [member["lag_entries"] for member in picture["members"]] == [0, 50, 50]
    assert picture_of(SOUND, None)["members"][0]["commits_per_second"] is None


@pytest.mark.parametrize(
    ("nodes", "state", "sentence"),
    [
        ([node("n1", "leader"), node("n2"), gone("n3")], "impaired", "leads"),
        ([node("n2", explanation="no leader: 1 of 3 voters answers"), gone("n1")], "no leader", "1 of 3 voters"),
        ([gone("n1"), gone("n2")], "silent", "Connection refused"),
        ([node("n1", "leader", apply_error="entry 7: disk full"), node("n2")], "impaired", "leads"),
    ],
)
def test_what_is_wrong_with_a_cluster_is_told(nodes: list[dict[str, Any]], state: str, sentence: str) -> None:
    picture = picture_of(Look(11.0, nodes), SOUND)
    assert picture["state"] == state and sentence in picture["explanation"]


def test_who_is_slow_is_named_with_what_he_is_slow_at() -> None:
    disks = [node("n1", "leader", measured=measured(took(2))), node("n2", measured=measured(took(3)))]
    slow_disk = Look(11.0, [*disks, node("n3", measured=measured(took(90)))])
    (slow,) = picture_of(slow_disk, SOUND)["slow"]
    assert slow["id"] == "n3" and "a write to its disk takes" in slow["sentence"]
    (slow,) = picture_of(Look(11.0, [*disks, node("n3", answer_seconds=0.4)]), SOUND)["slow"]
    assert slow == {"id": "n3", "sentence": "it answers after 400 ms, and 2 ms elsewhere"}
    leader = node("n1", "leader", last_log_index=5000)
    assert [one["id"] for one in picture_of(Look(11.0, [leader, node("n2")]), SOUND)["slow"]] == ["n2"]


def test_what_happens_between_two_looks_is_told_once() -> None:
    elected = [
        gone("n1"),
        node("n2", "leader", term=5, measured=measured(leader_silent=1)),
        node("n3", snapshot_index=90),
    ]
    told = [sentence for _, sentence in happened(Look(11.0, elected), SOUND)]
    assert told == [
        "n2 leads term 5 (the leader was silent)",
        "n1 does not answer: Connection refused",
        "n3: a snapshot of entry 90",
    ]
    assert list(happened(SOUND, SOUND)) == []
    assert next(happened(Look(11.0, [node("n2")]), SOUND))[0] == "bad"  # nobody leads


def test_quantiles_are_as_exact_as_the_bounds_allow() -> None:
    assert quantiles([]) is None and quantiles(NONE.counts) is None
    found = quantiles(took(40, 100).counts)
    assert found is not None and 25 < found["p50"] < found["p99"] <= 50


def test_status_tells_which_connections_are_not_encrypted() -> None:
    def node(id: str, **carriers: str) -> dict[str, Any]:
        return {"id": id, "peers": [{"id": peer, "connected": True, "carrier": by} for peer, by in carriers.items()]}

    n1, n2 = node("n1", n2="frames over TLS", n3="frames"), node("n2", n1="grpc over TLS")
    assert connections([n1, n2]) == "not encrypted: n1 to n3"
    assert connections([n2, {"id": "n3", "error": "gone"}]) == "what they say to each other is encrypted"
    assert connections([node("n1", n2="frames")]) == "not encrypted: what they say to each other"
    assert connections([node("n1")]) == ""
