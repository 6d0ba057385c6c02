"""Costly entries are applied or refused as the first verdict in the log says."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import pytest
from runtime_parts import Journal, applier_events, wait_for_heartbeats, wait_until

from geraft import MakeSnapshot, MemoryStorage, RaftNode
from geraft.core.entries import Ballot, EntryBatch, EntryId, EntryKind
from geraft.core.membership import Configuration, Member
from geraft.core.snapshots import Snapshot
from geraft.replicated.cluster_state import ClusterState
from geraft.replicated.costly_commands import CostlyCommand, Exhausted, LeaderFirst
from geraft.replicated.encoding import EntryVerdict, encode_verdict
from geraft.runtime.applying.applier import (
    AppliedStateRequest,
    Applier,
    ApplyWork,
    FetchWork,
    InstallWork,
    SnapshotMaker,
)
from geraft.runtime.applying.callbacks import ClusterAccess
from geraft.runtime.snapshots.snapshot_fetch import SnapshotFetch
from geraft.testing.cluster import free_addresses


class App(Journal, name="app"):
    """Finds the command b"costly" costly. exhausted: whether an attempt fails."""

    leader_first: LeaderFirst | None = None
    exhausted = False

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        def apply() -> tuple[bytes, MakeSnapshot]:
            return Journal.process_write(self, request, entry_index)

        def attempt() -> tuple[bytes, MakeSnapshot]:
            assert self.leader_first is not None
            if self.exhausted:
                raise Exhausted("it takes too long")
            return apply() if self.leader_first.accept(entry_index) else refuse()

        def refuse() -> tuple[bytes, MakeSnapshot]:
            return b"refused", MakeSnapshot.NONE

        if request != b"costly":
            return apply()
        raise CostlyCommand(is_certain=True, attempt=attempt, apply=apply, refuse=refuse)

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        list(chunks)

    def install_snapshot(self, snapshot_index: int | None) -> None:
        pass


def commands(index: int, *given: bytes, kind: EntryKind = EntryKind.COMMAND) -> EntryBatch:
    return EntryBatch(term=1, first_index=index, kind=kind, commands=given)


class Bench:
    """An applier, and the view of a cluster that it has. committed: last committed entry in the store."""

    def __init__(self, cluster: bool = True) -> None:
        self.app, self.storage = App(), MemoryStorage()
        self.storage.open()
        self.leads = False
        self.committed = 0
        self.proposed: list[EntryVerdict] = []
        self.crashes: list[BaseException] = []
        self.leader_progress = 0, 0  # last applied entry and last entry
        self.questions = 0
        view = ClusterAccess(lambda: self.committed, lambda: self.leads, lambda one: self.propose(one), self.ask_leader)
        self.applier = Applier(
            self.app,
            self.storage,
            retry_seconds=0.01,
            retry_max_seconds=0.01,
            on_crash=self.crashes.append,
        )
        events = applier_events(apply_failed=lambda *failed: self.crashes.append(failed[-1]))
        self.applier.connect(events, SnapshotMaker(), view if cluster else None)
        self.applier.start()

    def propose(self, verdict: EntryVerdict) -> None:
        self.proposed.append(verdict)
        self.append(verdict)

    def ask_leader(self, on_answer: Callable[[int, int], None]) -> None:
        on_answer(*self.leader_progress)
        self.questions += 1

    def wait_until_searched(self) -> None:
        """Wait until the applier has searched the log as it is now, with the leader's present answer."""
        before = self.questions
        wait_until(lambda: self.questions > before + 2 or self.app.commands)

    def append(self, *verdicts: EntryVerdict) -> None:
        """Append verdicts to the log, committed."""
        for verdict in verdicts:
            batch = commands(self.committed + 1, encode_verdict(verdict), kind=EntryKind.VERDICT)
            self.storage.write(Ballot(1), [batch])
            self.committed += 1

    def apply(self, *given: bytes) -> None:
        """Append commands, and have them applied."""
        batch = commands(self.committed + 1, *given)
        self.storage.write(Ballot(1), [batch])
        self.committed = batch.last_index
        self.applier.queue.put(ApplyWork(batch.first_index, batch.last_index, [batch], []))


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    monkeypatch.setattr("geraft.runtime.applying.costly_entries.ASK_SECONDS", 0.001)
    monkeypatch.setattr("geraft.runtime.applying.costly_entries.REPEAT_SECONDS", 0.01)
    bench = Bench()
    yield bench
    assert bench.applier.stop(20)
    assert bench.crashes == []


def test_rule_19_follower_waits_for_the_first_verdict(bench: Bench) -> None:
    bench.apply(b"a", b"costly", b"b")
    wait_until(lambda: bench.applier.position == 2)
    bench.append(EntryVerdict(1, False), EntryVerdict(3, False))
    assert bench.app.commands == [b"a"]
    bench.append(EntryVerdict(2, True), EntryVerdict(2, False))
    wait_until(lambda: bench.app.commands == [b"a", b"costly", b"b"])
    bench.apply(b"costly", b"c")
    bench.append(EntryVerdict(8, False), EntryVerdict(8, True))
    wait_until(lambda: bench.app.commands[-1] == b"c")
    assert bench.app.commands == [b"a", b"costly", b"b", b"c"]
    assert bench.applier.cluster_state.refused == (8,)
    assert bench.proposed == []


@pytest.mark.parametrize("exhausted", [False, True])
def test_rule_19_leader_makes_the_verdict(bench: Bench, exhausted: bool) -> None:
    bench.leads, bench.app.exhausted = True, exhausted
    bench.apply(b"costly", b"b")
    wait_until(lambda: bench.app.commands[-1:] == [b"b"])
    assert bench.proposed == [EntryVerdict(1, not exhausted)]
    assert bench.app.commands == ([b"b"] if exhausted else [b"costly", b"b"])


def test_follower_that_becomes_leader_makes_the_verdict(bench: Bench) -> None:
    bench.apply(b"costly")
    wait_until(lambda: bench.applier.position == 1)
    bench.leads = True
    wait_until(lambda: bench.app.commands == [b"costly"])


def test_verdict_is_proposed_again_until_it_is_in_the_log(bench: Bench) -> None:
    propose, ignored = bench.propose, list[EntryVerdict]()
    bench.propose = lambda verdict: ignored.append(verdict) if len(ignored) < 3 else propose(verdict)  # type: ignore[method-assign]
    bench.leads = True
    bench.apply(b"costly")
    wait_until(lambda: bench.app.commands == [b"costly"])
    assert (len(ignored), bench.proposed) == (3, [EntryVerdict(1, True)])


def test_uncommitted_verdict_does_not_count(bench: Bench) -> None:
    """The next leader replaces it by another one."""
    bench.storage.write(Ballot(1), [commands(1, b"costly", b"b")])
    bench.storage.write(Ballot(1), [commands(3, encode_verdict(EntryVerdict(1, True)), kind=EntryKind.VERDICT)])
    bench.committed = 2
    bench.applier.queue.put(ApplyWork(1, 2, (), []))
    bench.wait_until_searched()
    refusal = EntryBatch(
        term=2, first_index=3, kind=EntryKind.VERDICT, commands=(encode_verdict(EntryVerdict(1, False)),)
    )
    bench.storage.write(Ballot(2), [refusal])
    bench.committed = 3
    wait_until(lambda: bench.applier.applied_index == 2)
    assert bench.app.commands == [b"b"]


def test_entry_that_the_leader_has_applied_without_a_verdict_is_accepted(bench: Bench) -> None:
    bench.apply(b"costly", b"costly")
    bench.wait_until_searched()
    assert bench.app.commands == []
    bench.leader_progress = 2, 2
    wait_until(lambda: bench.app.commands == [b"costly", b"costly"])


def test_former_leader_continues_if_the_next_one_needs_no_verdict(bench: Bench) -> None:
    def lose_leadership(verdict: EntryVerdict) -> None:
        bench.leads, bench.leader_progress = False, (2, 2)

    bench.leads, bench.propose = True, lose_leadership  # type: ignore[method-assign]
    bench.apply(b"costly", b"b")
    wait_until(lambda: bench.app.commands == [b"costly", b"b"])


def test_progress_of_the_leader_counts_only_with_its_whole_log(bench: Bench) -> None:
    """The leader has passed the entry by a refusal that has not arrived yet."""
    bench.leader_progress = 2, 3
    bench.apply(b"costly", b"b")
    bench.wait_until_searched()
    bench.append(EntryVerdict(1, False))
    wait_until(lambda: bench.applier.applied_index == 2)
    assert bench.app.commands == [b"b"]


@pytest.mark.slow
def test_rule_22_progress_of_another_store_is_no_verdict() -> None:
    """The founder stops before its verdict, and returns with an empty store. Its new log reaches the same index."""

    class Failing(App):
        def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
            raise OSError("the disk is full")

    first, second = free_addresses(2)
    app = App()
    learner = RaftNode(app, MemoryStorage(), id="n2", join=[first], listen=second, learner=True)
    try:
        with RaftNode(Failing(), MemoryStorage(), id="n1", bootstrap={"n1": first}) as founder:
            learner.start()
            wait_until(lambda: learner.status().last_applied == founder.status().last_log_index)
            founder.commit(b"costly")
            wait_until(lambda: learner.status().commit_index == founder.status().last_log_index)
        with RaftNode(App(), MemoryStorage(), id="n1", bootstrap={"n1": first}) as emptied:
            while emptied.status().last_log_index < learner.status().last_log_index:
                emptied.apply(b"x", 30)
            wait_for_heartbeats(emptied, 15)  # the learner reconnects, and asks several times
            assert app.commands == []
    finally:
        learner.stop()


def test_replay_accepts_what_the_log_does_not_refuse() -> None:
    bench = Bench(cluster=False)
    bench.storage.write(Ballot(1), [commands(1, b"costly", b"costly")])
    bench.committed = 2
    bench.append(EntryVerdict(2, False))
    bench.applier.queue.put(ApplyWork(1, 2, (), []))
    wait_until(lambda: bench.applier.applied_index == 2)
    assert bench.app.applied == [(1, b"costly")]
    assert bench.applier.stop(20)


def fetch_snapshot(bench: Bench, refused: tuple[int, ...] = ()) -> Snapshot:
    """Have the applier fetch a snapshot of entry 9."""
    fetch = SnapshotFetch("n1", EntryId(1, 9))
    bench.applier.queue.put(FetchWork(fetch))
    table = ClusterState()
    for index in refused:
        table.refuse(index)
    members = Configuration(voters=(Member("n1", "127.0.0.1:1"),))
    snapshot = Snapshot(
        last_entry=EntryId(1, 9),
        configuration=members,
        configuration_index=1,
        size_bytes=0,
        checksum=0,
        sessions=table.encode(),
    )
    assert fetch.begin(snapshot)
    fetch.finish()
    return snapshot


def test_snapshot_is_installed_if_it_has_replaced_entries_that_still_wait(bench: Bench) -> None:
    bench.apply(b"costly")
    bench.applier.queue.put(ApplyWork(2, 3, (), []))  # the store does not have them any more
    bench.applier.queue.put(ApplyWork(4, 4, [commands(4, b"skipped")], []))
    bench.applier.queue.put(InstallWork(fetch_snapshot(bench), []))
    bench.applier.queue.put(ApplyWork(10, 10, [commands(10, b"b")], []))
    wait_until(lambda: bench.applier.applied_index == 10 or bench.crashes)
    assert bench.app.applied == [(1, b"costly"), (10, b"b")]


@pytest.mark.parametrize("refused", [(), (2,)], ids=["accepted", "refused"])
def test_snapshot_of_the_leader_replaces_compacted_verdicts(bench: Bench, refused: tuple[int, ...]) -> None:
    """Other work that was queued before the snapshot comes afterwards, in order."""
    states: list[int] = []
    bench.apply(b"a", b"costly", b"b")
    bench.apply(b"costly", b"c")
    bench.applier.queue.put(AppliedStateRequest(lambda index, sessions: states.append(index)))
    fetch_snapshot(bench, refused)
    wait_until(lambda: states)
    assert bench.app.commands == [b"a", *([] if refused else [b"costly"]), b"b", b"costly", b"c"]
    assert states == [5]


def test_applier_ends_while_it_waits_for_a_verdict(bench: Bench) -> None:
    ended: list[bool] = []
    bench.apply(b"costly")
    bench.apply(b"b")
    wait_until(lambda: bench.applier.position == 1)
    bench.applier.end_soon(lambda: ended.append(True))
    assert bench.applier.wait_until_ended(20)
    assert ended == [True]
    assert bench.app.commands == []


def test_refused_entries_are_part_of_the_session_table() -> None:
    table = ClusterState()
    table.track_changes()
    table.changes()
    table.refuse(5)
    table.refuse(9)
    parts = table.changes()
    assert ClusterState.decode(b"".join(part for part in parts.values() if part)).refused == (5, 9)
    assert ClusterState.decode(table.encode()).refused == (5, 9)
