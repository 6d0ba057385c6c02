"""The simulator: equal seeds give equal histories, correct clusters pass, and broken ones fail."""

from __future__ import annotations

import math
import os
import random
import re
import subprocess
import sys
import uuid
from collections import Counter
from dataclasses import replace
from pathlib import Path

import gevent
import pytest
from campaign import CANDIDATES, WANTED, chosen

import geraft
from geraft.calls.requests import CallKind, Consistency, RemoteCall
from geraft.common.time_limits import TimeLimits
from geraft.core import raft as core
from geraft.core import reads, transfer
from geraft.objects.app import ObjectApp
from geraft.objects.snapshots import items_of
from geraft.runtime.loop.callers import PendingReads
from geraft.structures import Structures
from geraft.testing.objects import read_calls, record
from geraft.testing.simulation import Faults, Simulation, SimulationFailed
from geraft.testing.simulation.mail import SimulatedMail

pytestmark = pytest.mark.real_limits  # some tests advance virtual time without Simulation.run

ROOT = Path(__file__).resolve().parent.parent.parent


def simulate(root: Path, *arguments: str, hash_seed: str = "0") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "geraft", "simulate", *arguments],
        cwd=root,
        env={**os.environ, "PYTHONPATH": str(root), "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )


@pytest.mark.parametrize(
    ("nodes", "seeds"),
    [
        pytest.param(1, range(1, 4), marks=pytest.mark.slow),
        (3, range(1, 4)),
        pytest.param(5, range(1, 4), marks=pytest.mark.slow),
    ],
)
def test_clusters_pass_and_recover(nodes: int, seeds: range) -> None:
    """A few seeds for a quick result; the campaign below has more."""
    for seed in seeds:
        Simulation(seed, nodes=nodes, seconds=10).run()


@pytest.mark.slow
def test_transfers_of_leaders_that_followers_cannot_call_are_safe(monkeypatch: pytest.MonkeyPatch) -> None:
    """While faults occur, each server is unreachable as soon as it leads."""

    def keep_connected(mail: SimulatedMail, peer: str) -> bool:
        raft = mail._server.raft
        return not mail._world.injector.is_active or raft is None or peer != raft.leader_id

    monkeypatch.setattr(SimulatedMail, "keep_connected", keep_connected)
    monkeypatch.setattr("geraft.runtime.reports.readiness.time_limits", TimeLimits(member_unreachable_seconds=0.25))
    transfers, hand_over = [], transfer._hand_over_unreachable
    monkeypatch.setattr(
        transfer, "_hand_over_unreachable", lambda *of: transfers.append(hand_over(*of)) or transfers[-1]
    )
    for seed in range(1, 4):
        Simulation(seed, nodes=3 + seed % 2 * 2, seconds=10).run()
    assert any(transfers)


@pytest.mark.slow
def test_quiescent_nodes_are_simulated_on_request() -> None:
    assert Simulation(1, quiescent=True).keepalives is not None
    assert Simulation(1).keepalives is None
    ended = simulate(ROOT, "--quiescent", "--nodes", "1", "--seconds", "1", "--seeds", "1")
    assert ended.returncode == 0, ended.stderr


def test_first_step_after_a_start_is_checked() -> None:
    simulation = Simulation(1, nodes=3)
    server = simulation.servers["1"]
    server.start(simulation.settings)
    assert server.raft is not None
    assert server.raft.seen == server.raft.compared() != ()


@pytest.mark.slow
def test_a_hub_in_the_thread_makes_no_difference() -> None:
    alone = Simulation(2, nodes=3, seconds=10).run().counters
    gevent.sleep(0)  # makes one; code that asks for it would wait for it to run
    assert Simulation(2, nodes=3, seconds=10).run().counters == alone


@pytest.mark.slow
def test_members_change_and_can_all_be_added_again() -> None:
    met: Counter[str] = Counter()
    for seed, nodes in ((1, 1), (2, 3), (5, 3), (4, 5)):
        faults = replace(Faults.drawn(random.Random(seed)), members=True)
        met += Simulation(seed, nodes=nodes, seconds=10, faults=faults).run().counters
    for situation in ("change done", "change refused", "joint configuration"):
        assert met[situation], situation


@pytest.mark.slow
def test_without_faults_every_call_succeeds() -> None:
    # With this seed no server is isolated at the end, while callers are served.
    simulation = Simulation(1, seconds=10, faults=Faults(per_second=0)).run()
    assert min(client.done for client in simulation.clients) > 10
    assert simulation.counters["write with an unknown outcome"] == 0
    assert simulation.counters["leader deposed with an uncommitted tail"] == 0


@pytest.mark.parametrize("seed", [2, 5, 12])
def test_returned_call_is_handled_between_heartbeats(seed: int) -> None:
    """Heartbeats delay the timers of a follower, and only ticks examine a waiting call."""
    simulation = Simulation(seed, faults=Faults(per_second=0))
    for server in simulation.servers.values():
        server.start(simulation.settings)
    simulation.agenda.run_until(5.0)
    (leader,) = simulation.leaders()
    follower = next(server for id, server in simulation.servers.items() if id != leader)
    answered: list[RemoteCall] = []
    call = RemoteCall(CallKind.APPLY, b"set a 1", deadline=follower.clock() + 5.0, number=1, sink=answered.extend)
    follower.at_once(follower.loop.park, [call])
    simulation.agenda.run_until(6.0)
    assert answered == [call]
    assert call.error is None


def test_paused_leader_answers_no_read_once_another_may_lead() -> None:
    """Other threads of the process continue, and may read before the node loop learns how long it was paused."""
    simulation = Simulation(3, faults=Faults(per_second=0))
    for server in simulation.servers.values():
        server.start(simulation.settings)
    simulation.agenda.run_until(5.0)
    (id,) = simulation.leaders()
    leader = simulation.servers[id]
    assert leader.raft is not None and leader.raft.leadership is not None
    leader.raft.leadership.leases_wanted_until_seconds = math.inf
    simulation.agenda.run_until(6.0)
    assert leader.can_answer(Consistency.LEASE)
    leader.pause(30.0)
    assert leader.can_answer(Consistency.LEASE)
    simulation.agenda.run_until(6.0 + simulation.settings.election_timeout_seconds)
    assert not leader.can_answer(Consistency.LEASE)
    assert leader.can_answer(Consistency.STALE)


@pytest.mark.extended
@pytest.mark.parametrize("run", ["7 --seconds 5", "14 --seconds 5", "4 --seconds 5 --state-checks --nodes 5"])
def test_a_seed_gives_the_same_trace_in_every_process(run: str) -> None:
    one, other = (simulate(ROOT, "--trace", *run.split(), hash_seed=hash_seed) for hash_seed in "12")
    assert one.returncode == 0, one.stdout[-3000:] + one.stderr
    assert len(one.stdout.splitlines()) > 1000
    assert one.stdout.splitlines()[:-1] == other.stdout.splitlines()[:-1]  # the last line has the elapsed time


@pytest.mark.extended
def test_a_trace_changes_nothing() -> None:
    lines: list[str] = []
    traced = Simulation(3, seconds=5, trace=lines.append).run()
    assert Simulation(3, seconds=5).run().counters == traced.counters


def test_violation_reports_seed_history_and_replay_command(monkeypatch: pytest.MonkeyPatch) -> None:
    def confirm_at_once(raft: core.Raft, request: reads.ReadRequested) -> None:
        raft.emit(reads.ReadConfirmed(tokens=(request.token,), read_index=raft.commit_index))

    monkeypatch.setitem(core.HANDLERS, (core.Role.LEADER, reads_requested()), confirm_at_once)
    with pytest.raises(SimulationFailed) as failed:
        for seed in range(1, 100):
            Simulation(seed).run()
    assert "confirms a read" in failed.value.reason
    assert len(failed.value.trace) > 10
    assert f"--trace {failed.value.seed} --nodes 3 --seconds 20" in str(failed.value)


def reads_requested() -> type:
    from geraft.core.events import ReadRequested

    return ReadRequested


@pytest.mark.extended
def test_command_reports_its_result() -> None:
    done = simulate(ROOT, "--seeds", "1:2", "--seconds", "3", "--verbose")
    assert done.returncode == 0, done.stderr
    *_, situation, last = done.stdout.splitlines()
    assert re.match(r"seeds 2, violations 0, simulated \d+ s, cpu ", last)
    assert situation.strip().endswith("write with an unknown outcome")


@pytest.mark.extended
def test_command_accepts_an_app(tmp_path: Path) -> None:
    commands = tmp_path / "commands"
    commands.write_bytes(b"deposit 10\nwithdraw 5\n")
    app = ("--app", "geraft.kv:KeyValueApp", "--commands", str(commands))
    done = simulate(ROOT, "--seeds", "1:2", "--seconds", "3", *app)
    assert done.returncode == 0, done.stderr
    assert simulate(ROOT, "--seeds", "1", *app[:2]).returncode == 2
    assert simulate(ROOT, "--seeds", "1", "--app", "geraft.kv:Nothing", *app[2:]).returncode == 2


@pytest.mark.slow
def test_campaign_reaches_the_rare_situations() -> None:
    """Every rule holds in these situations, also for quiescent groups, which faults wake."""
    met: Counter[str] = Counter()
    plays = chosen()
    for number, play in enumerate(dict.fromkeys([*plays, *CANDIDATES])):
        if number >= len(plays) and all(met[situation] for situation in WANTED):
            break  # the other seeds are for code that has changed since these were chosen
        met += play.simulation().run().counters
    assert [situation for situation in WANTED if not met[situation]] == []


def test_undisturbed_group_stays_quiescent() -> None:
    still = Simulation(26, quiescent=True, faults=Faults(per_second=0.0), seconds=30.0).run()
    assert still.counters["a node is quiescent"] > 20


class Seats(geraft.ReplicatedObject):
    """Seats that are reserved for a while."""

    def __init__(self) -> None:
        self.held: dict[str, float] = {}
        self.freed: list[tuple[str, int, str]] = []

    def time_passed(self) -> None:
        for seat in [seat for seat, until in self.held.items() if until <= self.context.elapsed_seconds]:
            del self.held[seat]
            self.freed.append((seat, self.context.index, self.context.new_id()))

    def next_deadline(self) -> float | None:
        return min(self.held.values(), default=None)

    @geraft.command
    def hold(self, seat: str, seconds: float) -> bool:
        if seat in self.held:
            return False
        self.held[seat] = self.context.elapsed_seconds + seconds
        return True


def hold_seats(seats: Seats) -> None:
    for seat, seconds in (("a", 0.2), ("b", 1.0), ("c", 3.0), ("d", 0.0)):
        seats.hold(seat, seconds)


@pytest.mark.parametrize("quiescent", [False, True])
@pytest.mark.slow
def test_items_expire_at_the_same_entry_on_all_nodes(quiescent: bool) -> None:
    """Whichever server leads, is isolated or restarts. At the end no expired item is left."""
    for seed in range(1, 7):
        commands = record(Seats, hold_seats).commands
        simulation = Simulation(seed, seconds=8, app_factory=Seats, commands=commands, quiescent=quiescent).run()
        apps = [server.app_under_test for server in simulation.servers.values() if server.app_under_test is not None]
        assert any(items_of(app.snapshot())["freed"] for app in apps)


class Orders(Structures):
    def __init__(self) -> None:
        super().__init__()
        self.names: list[str] = []
        self.dict("stock")["nails"] = 1000

    @geraft.command
    def order(self, count: int) -> str:
        self.names.append(uuid.uuid4().hex)
        self.dict("stock").incr("nails", -count)
        if count > 1:
            raise geraft.Refused("too many")
        return self.names[-1]


@pytest.mark.slow
def test_command_of_an_object_runs_once_for_all_nodes() -> None:
    """So it need not be deterministic, and its refusal keeps no change."""
    commands = read_calls(Orders, ["order(1)", "order(2)", "dict_increase('stock', 'screws', 1)"]).commands
    simulation = Simulation(1, seconds=3, app_factory=Orders, commands=commands).run()
    for server in simulation.servers.values():
        assert server.app_under_test is not None
        app = ObjectApp(Orders)
        app.restore(server.app_under_test.snapshot())
        orders = app._live.state
        assert 0 < len(set(orders.names)) == 1000 - orders.dict("stock")["nails"]


@pytest.mark.slow
def test_followers_answer_linearizable_reads_themselves(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader returns the index that a read needs. A server that answers earlier is detected."""
    for seed in range(1, 7):
        Simulation(seed, seconds=8, followers_read=True).run()
    wait_for = PendingReads.wait_for
    monkeypatch.setattr(PendingReads, "wait_for", lambda self, index, call: wait_for(self, 0, call))
    with pytest.raises(SimulationFailed, match="read"):
        for seed in (23, *range(1, 150)):  # 23 found it last, and soon
            Simulation(seed, seconds=8, followers_read=True).run(replay=False)
