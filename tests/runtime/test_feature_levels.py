"""The feature level is part of the log: all nodes apply an entry by the same rules, also after restarts."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator

import pytest
from runtime_parts import QUICK, Journal, TamedStorage, applier_events, wait_until, wait_until_log_is_idle

from geraft import Config, MakeSnapshot, RaftNode
from geraft.common import versions
from geraft.core.entries import EntryBatch, EntryId, EntryKind
from geraft.core.snapshots import Snapshot
from geraft.errors import ConfigError, GeraftError, ReadTimeout, Refused
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import cluster_state, sessions
from geraft.replicated.encoding import encode_level
from geraft.runtime.applying.applier import Applier, ApplyWork, InstallWork
from geraft.runtime.applying.callbacks import SnapshotMaker
from geraft.runtime.loop.call_handler import CallHandler
from geraft.storage import MemoryStorage
from geraft.testing.cluster import free_addresses


class Levelled(Journal):
    """Records feature levels in between the commands."""

    def __init__(self) -> None:
        super().__init__()
        self.fail: Callable[[], None] = lambda: None

    def feature_level_raised(self, level: int) -> None:
        self.fail()
        self.applied.append((0, b"level %d" % level))


class Bench:
    def __init__(self, app: Journal | None = None) -> None:
        self.app = app or Levelled()
        self.failures: list[tuple[int, str]] = []
        self.applier = Applier(
            self.app,
            MemoryStorage(),
            retry_seconds=0.001,
            retry_max_seconds=0.001,
            on_crash=lambda error: None,
        )
        events = applier_events(apply_failed=lambda index, attempt, error: self.failures.append((index, str(error))))
        self.applier.connect(events, SnapshotMaker())

    def apply(self, *batches: EntryBatch) -> list[bytes]:
        """What the app has got so far."""
        self.applier.work(ApplyWork(batches[0].first_index, batches[-1].last_index, batches, []))
        return self.app.commands

    def snapshot(self) -> Snapshot:
        return Snapshot(
            last_entry=EntryId(1, self.applier.applied_index),
            configuration=None,  # type: ignore[arg-type]
            configuration_index=1,
            size_bytes=0,
            checksum=0,
            sessions=self.applier.cluster_state.encode(),
        )


def commands(index: int, *given: bytes) -> EntryBatch:
    return EntryBatch(term=1, first_index=index, kind=EntryKind.COMMAND, commands=given)


def level(index: int, level: int = 2) -> EntryBatch:
    return EntryBatch(term=1, first_index=index, kind=EntryKind.LEVEL, commands=(encode_level(level),))


def test_app_learns_of_a_higher_level_between_two_entries_and_levels_never_fall() -> None:
    bench = Bench()
    assert bench.apply(commands(1, b"a"), level(2), commands(3, b"b"), level(4), level(5, 1), commands(6, b"c")) == [
        b"a",
        b"level 2",
        b"b",
        b"c",
    ]
    assert bench.applier.cluster_state.feature_level == 2


def test_restarted_app_learns_the_level_before_its_first_entry() -> None:
    bench = Bench()
    bench.apply(commands(1, b"a"), level(2))
    later = Bench()
    later.applier.resume_from_snapshot(bench.snapshot())
    assert later.apply(commands(3, b"b")) == [b"level 2", b"b"]
    fresh = Bench()
    fresh.applier.resume_from_snapshot(None)
    assert fresh.apply(commands(1, b"a")) == [b"a"]


def test_app_learns_the_level_of_an_installed_snapshot() -> None:
    bench = Bench()
    bench.apply(commands(1, b"a"), level(2))
    behind = Bench()
    behind.apply(commands(1, b"a"))
    behind.applier.work(InstallWork(bench.snapshot(), []))
    assert behind.apply(commands(3, b"b")) == [b"level 2", b"b"]


def test_feature_level_raised_is_retried_if_it_raises() -> None:
    app = Levelled()
    troubles: Iterator[BaseException] = iter([OSError("disk"), OSError("disk again")])

    def fail() -> None:
        for trouble in troubles:
            raise trouble

    app.fail = fail  # type: ignore[method-assign]
    bench = Bench(app)
    assert bench.apply(level(1), commands(2, b"a")) == [b"level 2", b"a"]
    assert bench.failures == [(1, "disk"), (1, "disk again")]


def test_app_that_refuses_the_level_continues() -> None:
    app = Levelled()

    def refuse() -> None:
        raise Refused("no")

    app.fail = refuse  # type: ignore[method-assign]
    assert Bench(app).apply(level(1), commands(2, b"a")) == [b"a"]


def test_stored_log_has_level_1_from_the_first_entry_that_needs_it() -> None:
    limits = sessions.SessionLimits()
    for index, (command, expected) in enumerate(
        [
            (sessions.open_session_command(limits), 0),
            (sessions.close_session_command(1), 0),
            (sessions.open_session_command(limits, name=2**63), 1),
            (sessions.expire_sessions_command(), 1),
        ],
        start=1,
    ):
        table = cluster_state.ClusterState()
        table.apply(index, command, _no_write)
        assert table.feature_level == expected, command


def test_snapshot_of_release_0_1_0_shows_its_level() -> None:
    limits = sessions.SessionLimits()
    for name, expected in ((0, 0), (2**63, 1)):
        table = cluster_state.ClusterState()
        table.apply(7, sessions.open_session_command(limits, name=name), _no_write)
        record = pb.SessionTable.FromString(table.encode())
        record.ClearField("feature_level")
        assert cluster_state.ClusterState.decode(record.SerializeToString()).feature_level == expected


def test_app_with_feature_level_raised_is_copied_and_never_folded() -> None:
    class Copied(Levelled):
        def __init__(self) -> None:
            super().__init__()
            self.copies: list[int] = []
            self.on_snapshot_request = lambda index: MakeSnapshot.FOLD

        def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
            self.copies.append(snapshot_index)
            return lambda: None

        def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
            return iter([b"state"])

        def delete_snapshot(self, snapshot_index: int) -> None:
            pass

    app = Copied()
    with RaftNode(
        app, MemoryStorage(), id="n1", listen="127.0.0.1:0", bootstrap={"n1": "127.0.0.1:0"}, config=QUICK
    ) as node:
        node.apply(b"a")
        wait_until(lambda: app.copies)


def _no_write(command: bytes, index: int) -> bytes:
    pytest.fail("no command for the app")


@pytest.mark.slow
def test_read_waits_for_the_entry_with_which_the_leader_raises_the_level() -> None:
    """Otherwise the first call of a new cluster could be refused for a level that none of its writes will have."""
    app, storage = Levelled(), TamedStorage()
    config = dataclasses.replace(QUICK, feature_level_max=7)
    with RaftNode(app, storage, id="n1", bootstrap={"n1": free_addresses(1)[0]}, config=config) as node:
        node.apply(b"a", 30)
        wait_until_log_is_idle(node)
        storage.write_gate.close()
        try:
            node.tune(feature_level_max=8)
            assert storage.write_gate.held.wait(30)
            with pytest.raises(ReadTimeout):
                node.read(b"", "linearizable", 0.3)
        finally:
            storage.write_gate.open()
        assert node.read(b"", "linearizable", 30) == b"3"
        assert app.commands == [b"level 7", b"a", b"level 8"]


@pytest.mark.parametrize("level", range(1, 7))
def test_rule_18_setting_below_level_7_is_refused_with_the_step(level: int) -> None:
    step = rf"feature_level_max is {level}.*remove feature_level_max.*stop the whole cluster"
    with pytest.raises(ConfigError, match=step):
        Config(feature_level_max=level)
    with pytest.raises(ConfigError, match=step):
        Config().tuned({"feature_level_max": level})


def test_rule_18_leader_is_not_ready_and_starts_no_write_before_level_7(monkeypatch: pytest.MonkeyPatch) -> None:
    app = Levelled()
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": free_addresses(1)[0]}, config=QUICK) as node:
        node.apply(b"a", 30)
        assert app.commands == [b"level %d" % versions.FEATURE_LEVEL, b"a"]
    app = Levelled()
    monkeypatch.setattr(CallHandler, "_propose_level", lambda *_: 0)  # as if Raft refused the entry
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": free_addresses(1)[0]}, config=QUICK) as node:
        wait_until(lambda: node.status().not_ready_reason == "the cluster has not reached feature level 7")
        with pytest.raises(GeraftError):
            node.apply(b"a", 0.3)
        assert app.commands == []
