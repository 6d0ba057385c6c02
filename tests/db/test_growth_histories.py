"""Histories of default reads on real processes, while a cluster grows from one voter to three and shrinks (rule 43).

The workers use a database or a cache. The first node is killed or suspended before, during and after the changes, and
its leadership moves away. Whenever it is the only voter, each of its three workers must answer reads without a message.
The node's records last an hour in these runs, so their expiry can't hide a stale read.

In some runs, the first machine is reset to an image from before the growth (rule 48).
"""

from __future__ import annotations

import math
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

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
LEARNER_GOES_ON = ["core/store_validation.py", "if raft.id in voters or not has_our_voters:", "if True:"]
"""A mutation with which a learner does not stop when its leader was reset, so that its reads alone must be safe."""
TRUST_INDEX = ["runtime/loop/call_handler.py", "return not call.message or has_matched(", "return True or has_matched("]
TRUST_VERSION = ["db/history_check.py", "return unmatched is None or (", "return True or ("]
"""Mutations with which a node, or a reader of a database, takes any number of the leader for one of its own history."""
SHORT_WAIT_FOR_OWN_NODE = pytest.mark.real_limits("call", call_catch_up_seconds=0.2)
"""A transaction on a machine with a lost history holds the write lease for as long as it waits for its node."""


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


class ResetRun(GrowthRun):
    """A run in which n1 is reset to an image from before n2 has joined it. Its only step is "reset grow".

    No rule can save the writes between the image and the reset, so the history leaves out all calls of that time.
    """

    _lost_seconds = 0.0, 0.0

    def _inject(self, fault: str, change: str) -> None:
        first, image = self._directory / "n1", self._directory / "image"
        self._rest(self._workers)
        self._kill(*self._workers)
        shutil.copytree(first, image, ignore=shutil.ignore_patterns("*.sock"))
        copied_at = time.monotonic()
        self._start_machine(0)
        self._start_machine(1)
        self._wait_for_calls_on_n2("committed")
        self._wait_for_commits()
        self._rest(self._workers)
        self._kill(*self._workers_of_n1())
        shutil.rmtree(first)
        image.rename(first)
        self._lost_seconds = copied_at, time.monotonic()

        self._start_machine(0, {"n1": self._members["n1"]})
        self._wait_for_commits()
        self._wait_for_calls_on_n2("committed", "failed", "unknown", "rolled back")
        self._rest(self._workers)
        self._kill(*self._workers)
        shutil.rmtree(self._directory / "n2")
        self._start_machine(0)
        super()._inject("spare", change)

    def _start_machine(self, first_place: int, members: dict[str, str] | None = None) -> None:
        for place in range(first_place, WORKERS + READERS, 3):
            self._start(place, members)
        self._order("work")

    def _wait_for_calls_on_n2(self, *outcomes: str) -> None:
        """Wait until each worker of n2 has ended several further calls with one of these outcomes."""
        began_at = time.monotonic()

        def has_calls(worker: WorkerProcess) -> bool:
            calls = worker.transactions.values()
            return sum(began_at < one.began < one.ended < math.inf and one.outcome in outcomes for one in calls) >= 4

        self._wait_until("n2 has calls", lambda: all(has_calls(one) for one in self._workers if one.node == "n2"))

    def _history(self) -> list[Any]:
        copied_at, reset_at = self._lost_seconds
        return [one for one in super()._history() if not copied_at < one.began < reset_at]


@pytest.mark.slow
@pytest.mark.extended
@SHORT_WAIT_FOR_OWN_NODE
@pytest.mark.parametrize("mutations", [[], [LEARNER_GOES_ON]], ids=["learner stops", "learner goes on"])
@pytest.mark.parametrize("mode", GROWTH_MODES)
def test_history_has_no_violation_after_a_reset_of_the_first_machine(
    tmp_path: Path, mode: str, mutations: list[list[str]]
) -> None:
    outcome = ResetRun(tmp_path, mode, seed=1, mutations=mutations).run(["reset grow"], situations=())
    print(outcome)
    assert outcome.violations == []


@pytest.mark.long
@SHORT_WAIT_FOR_OWN_NODE
@pytest.mark.parametrize(
    ("mode", "mutation", "expected"),
    [("growing database", TRUST_VERSION, "aborted read"), ("growing cache", TRUST_INDEX, "illegal")],
)
def test_history_detects_reads_from_the_lost_history(
    tmp_path: Path, mode: str, mutation: list[str], expected: str
) -> None:
    run = ResetRun(tmp_path, mode, seed=1, mutations=[LEARNER_GOES_ON, mutation])
    found = {violation.partition(":")[0] for violation in run.run(["reset grow"], situations=()).violations}
    assert expected in found and "no progress" not in found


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


def test_mutations_apply() -> None:
    for file, old, _ in (KEEP_RECORD, LEARNER_GOES_ON, TRUST_INDEX, TRUST_VERSION):
        assert (ROOT / "geraft" / file).read_text().count(old) == 1
