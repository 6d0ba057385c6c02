"""Histories of default reads on real processes, while a cluster grows from one voter to three and shrinks (rule 43)."""

from __future__ import annotations

import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from broken_package import ROOT
from list_run import FAULT_SECONDS_MAX, PATIENCE_SECONDS, Run, WorkerProcess
from list_worker import CONFIG, GROWTH_MODES, READERS, WORKERS

import geraft
from geraft.structures import Structures

pytestmark = pytest.mark.linux

FREE_READS = "reads without a message"
CHANGE_SECONDS = 0.03
"""About the duration of a change of the voters. A fault during a change begins at a random moment of this time."""
KEEP_RECORD = ["runtime/reads/sole_voter.py", "self._leases.memory.write(None, SOLE_VOTER_AT)", "pass"]
"""A mutation with which the node does not withdraw its record when the cluster grows."""


class GrowthRun(Run):
    """A run that begins with the machine n1 alone. Each step is a fault of that machine and a change of the cluster.

    The faults are "kill", "stop" and "orphan" as in list_run.py, and "spare" for none. The changes are "grow", "shrink"
    (which makes n2 and n3 learners), "transfer" (which makes n2 the leader), and "stay" for none.
    """

    _is_alone = True

    def _start_cluster(self) -> None:
        members = {"n1": self._members["n1"]}
        with geraft.open(self._directory / "n1", Structures, id="n1", members=members, config=CONFIG) as store:
            store.cache("history").clear()
        for place in range(0, WORKERS + READERS, 3):
            self._start(place)

    def _workers_of_n1(self) -> list[WorkerProcess]:
        return [one for one in self._workers if one.node == "n1"]

    def _wait_for_progress(self) -> None:
        self._wait_for_commits()
        if self._is_alone:
            before = {one: one.counts[FREE_READS] for one in self._workers_of_n1()}
            self._order("read")
            self._wait_until(FREE_READS, lambda: all(one.counts[FREE_READS] > before[one] for one in before))
            self._order("write")

    def _inject(self, fault: str, change: str) -> None:
        owner = self._wait_until("a worker runs n1", self._find_owner)
        if change == "grow" and self._workers == self._workers_of_n1():
            self._start_other_machines()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(self._change, change)  # the fault may make this attempt fail
            time.sleep(self._random.uniform(0, CHANGE_SECONDS))  # varies the moment of the fault
            self._disturb(fault, owner, others_can_commit=change == "stay" and not self._is_alone)
        self._wait_until(f"the change {change!r} succeeds", lambda: self._change(change) is None)
        self._is_alone = {"grow": False, "shrink": True}.get(change, self._is_alone)

    def _find_owner(self) -> WorkerProcess | None:
        process_id = self._client.status(self._members["n1"], PATIENCE_SECONDS / 3).process_id
        return next((one for one in self._workers if one.process.pid == process_id), None)

    def _start_other_machines(self) -> None:
        for place in (1, 2):
            self._start(place)
        self._order("work")
        self._wait_until("n2 and n3 are members", lambda: len(self._client.cluster_info().members) == 3)

    def _change(self, change: str) -> None:
        if change == "grow":
            self._client.change_membership(voters=list(self._members))
        elif change == "shrink":
            self._client.change_membership(voters=["n1"], learners=["n2", "n3"])
        elif change == "transfer":
            self._client.transfer_leadership("n2")

    def _disturb(self, fault: str, owner: WorkerProcess, *, others_can_commit: bool) -> None:
        def wait() -> None:
            if others_can_commit:
                for _ in range(3):
                    self._wait_for_commits()
            else:
                time.sleep(self._random.uniform(0.3, FAULT_SECONDS_MAX))  # the duration of the fault

        writers = [one for one in self._workers_of_n1() if not one.settings.is_reader]
        if fault == "kill":
            self._kill(owner)
            self._replace([owner])
        elif fault == "orphan":
            self._kill(*sorted(writers, key=lambda one: one is owner))  # the owner last, so that none takes over
            wait()
            self._replace(writers)
        elif fault == "stop":
            if others_can_commit:  # a writer of the stopped node would hold the write lease
                self._rest(writers)
            owner.process.send_signal(signal.SIGSTOP)
            wait()
            owner.process.send_signal(signal.SIGCONT)
            self._order("work")


@pytest.mark.slow
@pytest.mark.parametrize("mode", GROWTH_MODES)
def test_rule_43_history_of_a_growing_cluster_has_no_violation(tmp_path: Path, mode: str) -> None:
    steps = ["kill stay", "spare grow", "spare transfer", "spare shrink"]
    outcome = GrowthRun(tmp_path, mode, seed=1).run(steps, situations=())
    print(outcome)
    assert outcome.violations == []


@pytest.mark.long
@pytest.mark.real_limits
@pytest.mark.timeout(900)
@pytest.mark.parametrize("fault", ["kill", "stop", "orphan"])
@pytest.mark.parametrize("mode", GROWTH_MODES)
def test_rule_43_history_has_no_violation_with_a_fault_at_each_step(tmp_path: Path, mode: str, fault: str) -> None:
    steps = [f"{fault} {change}" for change in ("stay", "grow", "stay", "transfer", "shrink")] * 2
    steps += ["spare grow", f"{fault} stay"]  # this fault hits n1 in the term in which it was the only voter
    outcome = GrowthRun(tmp_path, mode, seed=2).run(steps, situations=())
    print(outcome)
    assert outcome.violations == []


@pytest.mark.long
@pytest.mark.real_limits
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("mode", "expected"), [("growing database", "real time"), ("growing cache", "illegal")])
def test_rule_43_history_detects_a_record_that_is_not_withdrawn(tmp_path: Path, mode: str, expected: str) -> None:
    outcome = GrowthRun(tmp_path, mode, seed=1, mutations=[KEEP_RECORD]).run(["spare grow", "stop stay"], situations=())
    assert expected in {violation.partition(":")[0] for violation in outcome.violations}


def test_mutation_applies() -> None:
    file, old, _ = KEEP_RECORD
    assert (ROOT / "geraft" / file).read_text().count(old) == 1
