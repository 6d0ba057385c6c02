"""Two clusters, two leaders and members without their vote, as status --check, doctor and the page find them."""

from __future__ import annotations

from contextlib import closing, nullcontext
from types import SimpleNamespace
from typing import Any, cast

import pytest
from click.testing import CliRunner

from geraft.admin.survey import survey_members
from geraft.admin.watcher import Watcher
from geraft.cli import main, status
from geraft.doctor import faults
from geraft.doctor.faults import faults_in

IDS = ("n1", "n2", "n3")


def node(id: str, role: str = "follower", refusal: str = "", **changes: Any) -> dict[str, Any]:
    """refusal: why this node refuses n3."""
    common = {"voter": True, "connected": True, "match_index": 0, "heard_seconds_ago": 0.0}
    peers = [
        {"id": peer, "address": f"{peer}:1", "refusal": refusal if peer == "n3" else "", **common}
        for peer in IDS
        if peer != id
    ]
    return {
        **dict.fromkeys(("apply_error", "snapshot_error", "vote_error", "app", "explanation"), ""),
        "not_ready_reason": "",
        **dict.fromkeys(("snapshot_index", "snapshot_size_bytes", "log_size_bytes", "process_id", "log_base_index"), 0),
        **dict.fromkeys(("writes_waiting", "reads_waiting", "calls_parked", "answer_seconds"), 0),
        **dict.fromkeys(("last_log_index", "commit_index", "last_applied"), 0),
        **dict.fromkeys(("feature_level", "feature_level_supported", "feature_level_allowed"), 7),
        "release": "0.9.0",
        "id": id,
        "address": f"{id}:1",
        "run_id": id,
        "role": role,
        "term": 4,
        "leader_id": "n1",
        "peers": peers,
        "cluster_id": "c",
        "identity": "site",
        "generation": 7,
        "membership": "voter",
        **changes,
    }


def surveyed(*others: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """The answers by address: those of a healthy cluster, unless they are replaced."""
    return {each["address"]: each for each in (node("n1", "leader"), node("n2"), node("n3"), *others)}


def failed(**marks: bool) -> dict[str, Any]:
    return {"address": "n3:1", "error": "why", **marks}


REFUSING = node("n1", "leader", refusal="another store")
FAULTS = {
    "another cluster id": (
        [node("n1", "leader", cluster_id="x")],
        "n1: it belongs to another cluster: cluster_id",
    ),
    "another identity": ([node("n3", identity="x")], "n3: it belongs to another cluster: identity is x at n3:1"),
    "another generation": ([node("n3", generation=0)], "n3: it belongs to another cluster: generation is 0"),
    "a stranger": ([node("m1", cluster_id="x")], "m1: it belongs to another cluster"),
    "a stranger to a site": ([failed(other_cluster=True)], "n3: it is no member of this cluster: why"),
    "a copy": ([node("n3", address="copy:1", run_id="copy")], "n3: it runs 2 times, as copies of one directory do"),
    "two leaders": ([node("n2", "leader", term=5)], "cluster: it has 2 leaders (n1 in term 4, n2 in term 5)"),
    "lost data": ([node("n3", vote_error="lost data")], "n3: it lacks its vote: lost data"),
    "an empty node": ([node("n3", membership="none", cluster_id="list")], "n3: it waits to join"),
    "a refused store": ([REFUSING], "n3: it gets no entries from the leader: another store"),
    "another secret": ([REFUSING, failed(refused=True)], "n3: it gets no entries from the leader"),
    "an unready leader": ([node("n1", "leader", not_ready_reason="why")], "not ready for writes: not ready: n1 (why)"),
    "an unready majority": (
        [node("n2", not_ready_reason="why"), node("n3", not_ready_reason="why")],
        "cluster: it is not ready for writes: not ready: n2 (why), n3 (why)",
    ),
    "different states": ([node("n1", "leader", state_difference="n3 differs", explanation="n3 differs")], "n3 differs"),
    "a failed trial": ([node("n3", backup_trial_error="why")], "n3: it can't continue the backup: why"),
}
HARMLESS = {
    "an unready minority": [node("n3", not_ready_reason="why")],
    "a learner": [node("n3", membership="learner")],
    "a second address": [node("n3", address="alias:1")],
    "a member that is down": [REFUSING, failed()],
    "nothing applied yet": [node("n3", identity="", generation=0)],
    "restored, before the election": [node("n3", term=1, generation=0)],
    "a removed node": [node("n4", membership="removed", vote_error="not confirmed")],
}


class Answers:
    """Gives the answers of one survey after the other, and then repeats the last ones."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *surveys: dict[str, dict[str, Any]]) -> None:
        self._surveys = list(surveys)
        self._seeds = tuple(surveys[0])
        monkeypatch.setattr(faults, "time", SimpleNamespace(sleep=lambda seconds: self._next()))
        monkeypatch.setattr(status, "client_of", lambda *arguments: nullcontext())
        monkeypatch.setattr(status, "query_status_and_readiness", lambda client, address, **_: self.of(address))
        monkeypatch.setattr(Watcher, "_ask_readiness", lambda watcher, address: self.of(address))
        monkeypatch.setattr(Watcher, "_ask", lambda watcher, address: self.of(address))

    def _next(self) -> None:
        self._surveys = self._surveys[1:] or self._surveys

    def of(self, address: str) -> dict[str, Any]:
        return dict(self._surveys[0][address])

    def check(self) -> tuple[int, str]:
        done = CliRunner().invoke(main, ["status", "--check", "--json", "--seeds", ",".join(self._seeds)])
        return done.exit_code, done.stderr

    def page(self) -> tuple[str, str]:
        with closing(Watcher(lambda: cast(Any, SimpleNamespace(servers=self._seeds)))) as watcher:
            picture = watcher.next().picture
        return picture["state"], picture["explanation"]


@pytest.mark.parametrize("name", FAULTS)
def test_check_and_page_fail_for_a_lasting_fault(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    others, expected = FAULTS[name]
    answers = Answers(monkeypatch, surveyed(*others))
    (code, message), (state, explanation) = answers.check(), answers.page()
    assert (code, state) == (1, "faulty")
    assert expected in message and expected in explanation


@pytest.mark.parametrize("name", HARMLESS)
def test_harmless_state_is_no_fault(name: str) -> None:
    answers = surveyed(*HARMLESS[name])
    assert faults_in(survey_members(lambda address: dict(answers[address]), answers)) == []


@pytest.mark.parametrize("name", ["two leaders", "lost data"])
def test_fault_that_the_second_survey_lacks_is_not_reported(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    surveys = surveyed(*FAULTS[name][0]), surveyed(node("n2", vote_error="has just started"))
    assert Answers(monkeypatch, *surveys).check() == (0, "")
    assert Answers(monkeypatch, *surveys).page()[0] == "well"


def test_check_asks_again_if_it_misses_the_leader_during_a_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    assert Answers(monkeypatch, surveyed(node("n1")), surveyed()).check() == (0, "")
    starting = surveyed(node("n2", vote_error="has just started"))
    assert Answers(monkeypatch, starting, surveyed(node("n1")), surveyed()).check() == (0, "")


def test_check_fails_if_the_new_leader_after_an_election_is_not_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    surveys = surveyed(node("n1")), surveyed(*FAULTS["an unready leader"][0])
    assert Answers(monkeypatch, *surveys).check()[0] == 1
