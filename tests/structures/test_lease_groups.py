"""One small entry renews many claims, and it covers only the claims that their process still holds.

The tests control log time and the clock of the process, and do the work of its renewing thread.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import AccessDenied, FeatureLevelTooLow, LeaseLost, NoLeader, OutcomeUnknown
from geraft.objects.calls import peek_method_names
from geraft.structures import Structures
from geraft.structures.coordination import lease_renewer
from geraft.structures.coordination.lease_renewer import Lease, LeaseRenewer, renewer_of
from geraft.testing.memory import BEGAN_AT, MemoryCluster

SECONDS = 30.0
IN_GROUPS = "claims_renew_in_groups"


class Cluster(MemoryCluster[Structures]):
    """Records the commands. faults: for the name of a command, a function that handles its calls instead."""

    def __init__(self) -> None:
        super().__init__(Structures)
        self.commands: list[bytes] = []
        self.faults: dict[str, Callable[[bytes], bytes]] = {}

    def apply(self, command: bytes, timeout_seconds: float = 0.0) -> bytes:
        (name,) = peek_method_names(command)
        return self.faults.get(name, self.run)(command)

    def run(self, command: bytes) -> bytes:
        self.commands.append(command)
        return super().apply(command)

    def lose_answer(self, command: bytes) -> bytes:
        self.run(command)
        raise OutcomeUnknown("the leader died")

    def refuse(self, command: bytes) -> bytes:
        raise NoLeader("an election runs")

    def restart(self, snapshot: bytes | None = None) -> None:
        self.app.restore(snapshot or self.app.snapshot())
        self.app.feature_level_raised(FEATURE_LEVEL)


class Process:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        monkeypatch.setattr(lease_renewer, "monotonic", lambda: self.now)
        monkeypatch.setattr(LeaseRenewer, "_run_thread", lambda renewer: None)
        self.cluster = Cluster()
        self.cluster.pass_time(1.0)  # the cluster gets a date
        self.store = self.cluster.object()
        self.renewer = renewer_of(self.store)
        self._count = 0

    def take(self, kind: str, seconds: float = SECONDS) -> Lease:
        """Take a new lock, message or run of a job."""
        self._count += 1
        lease = Lease(kind, "queue" if kind == "queue" else f"{kind} {self._count}", seconds, True, None)
        if kind == "queue":
            self.store.queue_put(lease.name, [self._count])
            status = self.store.queue_take(lease.name, lease.claim, seconds)[0]
        elif kind == "once":
            slot = BEGAN_AT + self.cluster.seconds - 1
            status = self.store.once_take_later(lease.name, slot, lease.claim, seconds, 0, 0)
        else:
            status = self.store.claim(kind, lease.name, lease.claim, seconds)
        assert len(status) == 2
        lease.renewed(self.now, status)
        self.renewer.add(lease)
        return lease

    def take_group(self, kind: str = "queue", count: int = 6) -> list[Lease]:
        """Take claims, and let them join a group."""
        leases = [self.take(kind) for _ in range(count)]
        self.live(SECONDS)
        return leases

    def live(self, seconds: float) -> None:
        for _ in range(int(seconds)):
            self.pause(1.0)
            self.renewer._renew(self.renewer._due())

    def pause(self, seconds: float) -> None:
        self.now += seconds
        self.cluster.pass_time(seconds)

    def held(self, leases: list[Lease]) -> list[bool]:
        """Return for each lease whether the cluster has it."""
        return [self.store.claim_standing(one.name, one.claim) == list(one.token or ()) for one in leases]


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Process:
    return Process(monkeypatch)


ALL_BUT_FIRST = [False, *[True] * 5]


@pytest.mark.parametrize("kind", ["queue", "lock", "once"])
def test_renewals_have_the_same_size_for_any_number_of_claims(process: Process, kind: str) -> None:
    sizes, leases = [], []
    for count in (5, 300):
        leases += process.take_group(kind, count)
        process.cluster.commands.clear()
        process.live(2 * SECONDS)
        sizes.append([len(command) for command in process.cluster.commands])
    assert sizes[0] == sizes[1] == [sizes[0][0]] * 6
    assert all(process.held(leases)) and all(one.holds for one in leases)


@pytest.mark.parametrize("refusal", [AccessDenied, FeatureLevelTooLow])
def test_process_that_may_not_renew_groups_names_each_claim(process: Process, refusal: type[Exception]) -> None:
    leases, denied = process.take_group(), []

    def deny(command: bytes) -> bytes:
        denied.append(command)
        raise refusal("the client may not write all keys, or the cluster is held at level 6")

    process.cluster.faults[IN_GROUPS] = deny
    process.live(3 * SECONDS)
    assert (process.held(leases), [one.holds for one in leases], len(denied)) == ([True] * 6, [True] * 6, 1)


def test_claims_of_a_dead_process_end_with_their_lease_and_leave_nothing(process: Process) -> None:
    leases = process.take_group("lock")
    process.cluster.restart()
    process.pause(SECONDS - 1)
    assert (process.held(leases), len(process.store.names()), process.store.delete("")) == ([True] * 6, 6, False)
    process.pause(1)
    assert (process.held(leases), process.cluster.app.next_deadline()) == ([False] * 6, None)


def test_claim_expires_in_a_living_process_after_a_failed_release(
    process: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.structures.coordination.claims.RELEASE_SECONDS", 0)
    locks = [process.store.lock(f"lock {number}", lease_seconds=SECONDS) for number in range(6)]
    monkeypatch.setattr("geraft.structures.coordination.claims.monotonic", lambda: process.now)
    assert all(lock.acquire() for lock in locks)
    process.live(SECONDS)
    monkeypatch.setattr("geraft.structures.coordination.claims.retry_idempotent", lambda attempt, deadline: attempt())
    process.cluster.faults["claim_end"] = process.cluster.refuse
    locks[0].release()
    assert locks[0].locked()
    process.live(SECONDS)
    assert [lock.locked() for lock in locks] == ALL_BUT_FIRST


def test_claim_expires_in_a_living_process_after_a_lost_answer_to_its_request(process: Process) -> None:
    leases = process.take_group()
    process.store.queue_put("queue", ["lost"])
    process.cluster.faults["queue_take"] = process.cluster.lose_answer
    with pytest.raises(OutcomeUnknown):
        process.store.queue_take("queue", b"unknown", SECONDS)
    process.live(SECONDS)
    assert (process.store.claim_standing("queue", b"unknown"), process.held(leases)) == ([], [True] * 6)


@pytest.mark.parametrize("fault", ["lose_answer", "refuse"])
def test_claim_expires_in_a_living_process_although_the_renewal_without_it_fails(process: Process, fault: str) -> None:
    leases = process.take_group()
    process.renewer.forget(leases[0])
    process.cluster.faults[IN_GROUPS] = getattr(process.cluster, fault)
    process.live(11)
    process.cluster.faults.clear()
    process.live(SECONDS - 11)
    assert process.held(leases) == ALL_BUT_FIRST


def test_rule_50_claim_expires_in_a_living_process_after_lease_lost(process: Process) -> None:
    """The cluster has applied the renewals, but the holder can't know that."""
    leases = process.take_group()
    for lease in leases[1:]:
        lease.outlasts_outages = True
    process.cluster.faults[IN_GROUPS] = process.cluster.lose_answer
    process.live(SECONDS - 4)
    with pytest.raises(LeaseLost):
        leases[0].check()
    assert process.held(leases) == [True] * 6
    process.cluster.faults.clear()
    process.live(SECONDS)
    assert process.held(leases) == [one.holds for one in leases] == ALL_BUT_FIRST


def test_claim_expires_in_a_living_process_after_an_answer_that_came_too_late(process: Process) -> None:
    """The answer shows that the claim is in the group, but its holder has got LeaseLost."""
    leases = process.take_group()
    for lease in leases[1:]:
        lease.outlasts_outages = True

    def answer_late(command: bytes) -> bytes:
        process.cluster.faults.clear()
        answer = process.cluster.run(command)
        process.pause(SECONDS - 4)
        return answer

    process.cluster.faults[IN_GROUPS] = answer_late
    process.live(10)
    with pytest.raises(LeaseLost):
        leases[0].check()
    process.live(4)
    assert process.held(leases) == [one.holds for one in leases] == ALL_BUT_FIRST


def test_groups_survive_an_undo_and_a_snapshot_beside_renewals(process: Process) -> None:
    leases = process.take_group(count=1500)
    complete = process.cluster.app.begin_snapshot()
    process.store.queue_acknowledge("queue", leases[0].claim)
    process.renewer.forget(leases[1])
    process.live(10)
    process.cluster.app._undo.roll_back()
    snapshot = b"".join(complete())
    process.live(SECONDS)
    assert process.held(leases) == [False, False, *[True] * 1498]
    process.cluster.restart(snapshot)
    assert process.held(leases) == [True] * 1500
    process.pause(0)
    assert process.held(leases) == [False] * 1500


def test_rule_50_late_renewal_does_not_bring_a_claim_back_into_its_group(process: Process) -> None:
    leases = process.take_group()
    first = next(command for command in process.cluster.commands if peek_method_names(command) == {IN_GROUPS})
    process.renewer.forget(leases[0])
    process.live(20)
    process.cluster.run(first)
    process.live(10)
    assert process.held(leases) == ALL_BUT_FIRST


ENDINGS: dict[str, tuple[str, Callable[[Structures, Lease], object]]] = {
    "acknowledge": ("queue", lambda store, lease: store.queue_acknowledge(lease.name, lease.claim)),
    "give back": ("queue", lambda store, lease: store.queue_give_back(lease.name, lease.claim)),
    "exchange": ("queue", lambda store, lease: store.queues_exchange([(lease.name, lease.claim)], [], [], [], [], 0)),
    "release": ("lock", lambda store, lease: store.claim_end(lease.name, lease.claim)),
    "delete": ("lock", lambda store, lease: store.delete(lease.name)),
    "finish": ("once", lambda store, lease: store.once_finish(lease.name, lease.claim)),
    "end a run": ("once", lambda store, lease: store.claim_end(lease.name, lease.claim)),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_rule_50_next_renewal_reports_a_claim_that_another_process_has_ended(process: Process, ending: str) -> None:
    kind, end = ENDINGS[ending]
    leases = process.take_group(kind)
    end(process.cluster.object(), leases[0])
    process.cluster.restart()
    process.live(10)
    assert [one.holds for one in leases] == ALL_BUT_FIRST


def test_process_learns_that_its_group_has_expired(process: Process) -> None:
    leases = process.take_group()
    process.cluster.pass_time(SECONDS)
    process.live(11)
    assert [one.gone for one in leases] == [True] * 6


def test_process_learns_which_claims_a_restored_cluster_lacks(process: Process) -> None:
    leases = process.take_group(count=5)
    backup = process.cluster.app.snapshot()
    leases.insert(0, process.take("queue"))
    process.live(10)
    process.cluster.restart(backup)
    process.live(11)
    assert process.held(leases) == [one.holds for one in leases] == ALL_BUT_FIRST


@pytest.mark.parametrize("seed", range(5))
def test_rule_50_process_and_cluster_agree_in_random_histories(process: Process, seed: int) -> None:
    """A lease on which the process relies exists. One that it has given up ends within its duration."""
    chance, cluster = Random(seed), process.cluster
    leases: list[Lease] = []
    ends_by: dict[Lease, float] = {}
    late: list[bytes] = []

    def delay(command: bytes) -> bytes:
        late.append(command)
        raise OutcomeUnknown("the command is still on its way")

    for _ in range(600):
        number = chance.random()
        if number < 0.2:
            leases.append(process.take(chance.choice(("queue", "lock", "once")), chance.choice((6.0, 12.0))))
            leases[-1].outlasts_outages = chance.random() < 0.5
        elif number < 0.33 and leases:
            process.renewer.forget(lease := leases.pop(chance.randrange(len(leases))))
            ends_by[lease] = process.now + lease.seconds
            if chance.random() < 0.5:
                process.store.claim_end(lease.name, lease.claim)
        elif number < 0.4:
            cluster.faults[IN_GROUPS] = chance.choice((cluster.lose_answer, cluster.refuse, delay))
        elif number < 0.6:
            cluster.faults.clear()
        elif number < 0.7 and late:
            cluster.run(late.pop(chance.randrange(len(late))))
            ends_by = {one: process.now + one.seconds if process.now < end else end for one, end in ends_by.items()}
        elif number < 0.73:
            state_hash = cluster.app.state_hash(cluster.index, False)
            cluster.restart()
            assert cluster.app.state_hash(cluster.index, True) == state_hash
        process.live(1)
        assert all(process.held([one for one in leases if one.holds]))
        assert not any(process.held([one for one, end in ends_by.items() if end <= process.now]))
    assert sum(peek_method_names(command) == {IN_GROUPS} for command in cluster.commands) > 50
