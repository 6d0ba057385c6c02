"""Log time, random numbers and new ids for commands: the same on every node, and after a restart."""

from __future__ import annotations

import copy
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import geraft
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import CommandFailed, ConfigError, ReadFailed
from geraft.objects.app import ObjectApp


class Desk(geraft.ReplicatedObject):
    """Places that are reserved for a time, and a list of events."""

    def __init__(self) -> None:
        self.taken: dict[str, float] = {}
        self.book: list[tuple[Any, ...]] = []

    def time_passed(self) -> None:
        now = self.context.elapsed_seconds
        for until, name in sorted((until, name) for name, until in self.taken.items() if until <= now):
            del self.taken[name]
            self.book.append((name, until, self.context.index, self.context.new_id()))
            if name == "broken":
                raise KeyError(name)

    def next_deadline(self) -> float | None:
        return min(self.taken.values(), default=None)

    @geraft.command
    def take(self, name: str, seconds: float = 10.0) -> tuple[int, str]:
        self.taken[name] = self.context.elapsed_seconds + seconds
        return self.context.index, self.context.new_id()

    @geraft.command
    def draw(self) -> tuple[int, float, datetime]:
        return self.context.random.randrange(1000), self.context.random.random(), self.context.now()

    @geraft.command
    def fail(self) -> None:
        self.taken.clear()
        raise KeyError("nobody")

    @geraft.query
    def left(self, name: str) -> float:
        return self.taken[name] - self.context.elapsed_seconds

    @geraft.query
    def id_of_a_query(self) -> str:
        return self.context.new_id()


class Node:
    """The app of one node, with its part of the log."""

    def __init__(self) -> None:
        self.app = ObjectApp(Desk)
        self.app.feature_level_raised(FEATURE_LEVEL)
        self.index = 0
        self.log: list[Any] = []

    def pass_time(self, elapsed_seconds: float, generation: int = 0) -> None:
        self.replay([geraft.LogTime(elapsed_seconds, 1_800_000_000.0 + elapsed_seconds, generation)])
        self.replay(self.app.entries_for(None, self.index + 1))

    def apply(self, command: bytes, **_: object) -> bytes:
        return self._apply_entry(*self.app.entries_for(command, self.index + 1))

    def _apply_entry(self, entry: bytes) -> bytes:
        self.index += 1
        self.log.append(entry)
        return self.app.process_write(entry, self.index)

    def commit(self, command: bytes, **_: object) -> int:
        self.apply(command)
        return self.index

    def read(self, request: bytes, **_: object) -> bytes:
        return self.app.process_read(request)

    def replay(self, log: list[Any]) -> None:
        """Apply these log times and entries."""
        for given in log:
            if isinstance(given, geraft.LogTime):
                self.log.append(given)
                self.app.time_passed(given, self.index + 1)
            else:
                with suppress(geraft.Refused):
                    self._apply_entry(given)


def use(node: Node) -> Desk:
    """Use the whole context, with commands that fail in between."""
    desk = Desk.over(node)
    for second in range(8):
        node.pass_time(second + 0.5)
        desk.take(f"for {second}", seconds=2.0)
        desk.draw.many([(), ()])
        with pytest.raises(CommandFailed):
            desk.fail()
        desk.draw()
    return desk


def test_context_values_are_equal_on_all_nodes_and_after_a_restart() -> None:
    first, second = Node(), Node()
    use(first)
    second.replay(first.log)
    assert first.app.snapshot() == second.app.snapshot()
    for cut in range(0, len(first.log), 5):
        before, after = Node(), Node()
        before.replay(first.log[:cut])
        after.app.restore(before.app.snapshot())
        after.app.feature_level_raised(FEATURE_LEVEL)
        after.index = before.index
        after.replay(first.log[cut:])
        assert after.app.snapshot() == first.app.snapshot()


def test_time_passed_runs_before_the_commands_of_the_entry() -> None:
    node = Node()
    desk = Desk.over(node)
    node.pass_time(1.0)
    index, _ = desk.take("a", seconds=2.0)
    assert index == 1
    assert desk.left("a") == 2.0
    assert node.app.next_deadline() == 3.0
    node.pass_time(2.9)
    assert desk.left("a") == pytest.approx(0.1)
    node.pass_time(3.0)
    assert node.app.next_deadline() is None
    with pytest.raises(ReadFailed):
        desk.left("a")


def test_new_ids_are_unique_after_a_recovery() -> None:
    drawn = []
    for generation in (0, 7):
        node = Node()
        node.pass_time(1.0, generation)
        desk = Desk.over(node)
        drawn += [desk.take("a")[1], desk.take("a")[1], *(one[1] for one in desk.take.many([("a",), ("a",)]))]
    assert len(set(drawn)) == len(drawn) == 8
    assert {len(id) for id in drawn} == {32}
    with pytest.raises(ReadFailed, match="not available in a query"):
        desk.id_of_a_query()


def test_log_time_advances_when_time_passed_raises(caplog: pytest.LogCaptureFixture) -> None:
    first, second = Node(), Node()
    desk = Desk.over(first)
    first.pass_time(1.0)
    desk.take("a", seconds=1.0)
    desk.take("broken", seconds=2.0)
    desk.take("c", seconds=5.0)
    first.pass_time(4.0)
    assert "Desk.time_passed has failed" in caplog.text and "KeyError: 'broken'" in caplog.text
    assert desk.left("a") == -2.0  # all changes of the call are undone
    assert desk.left("c") == 2.0
    with pytest.raises(CommandFailed):
        desk.fail()
    assert desk.left("a") == -2.0
    second.replay(first.log)
    assert first.app.snapshot() == second.app.snapshot()


def test_pass_time_advances_the_time_of_a_plain_object() -> None:
    desk = Desk()
    first, second = desk.take("a", seconds=2.0), desk.take("b", seconds=9.0)
    assert second[0] == first[0] + 1
    assert len({one[0] for one in desk.take.many([("c",), ("d",)])}) == 1
    before = desk.context.now()
    desk.context.pass_time(1.5)
    assert desk.context.now() - before == timedelta(seconds=1.5)
    assert desk.left("a") == 0.5
    desk.context.pass_time(0.5)
    assert "a" not in desk.taken
    assert desk.book[0][:2] == ("a", 2.0)
    assert desk.next_deadline() == 9.0
    other = copy.deepcopy(desk)
    other.context.pass_time(20.0)
    assert (len(other.taken), len(desk.taken)) == (0, 3)
    assert "context" not in " ".join(vars(desk))
    with pytest.raises(ValueError, match="0 or more"):
        desk.context.pass_time(-1.0)


def test_only_the_state_has_a_context() -> None:
    node = Node()
    desk = Desk.over(node)
    with pytest.raises(AttributeError, match="context: this object is a proxy"):
        _ = desk.context
    with pytest.raises(AttributeError, match="time_passed: this object is a proxy"):
        desk.time_passed()


def test_a_log_without_times_begins_the_clock_at_zero() -> None:
    node = Node()
    assert Desk.over(node).draw()[2] == datetime.fromtimestamp(0, UTC)


def test_node_hooks_can_not_be_commands() -> None:
    with pytest.raises(ConfigError, match="remove its decorator"):

        class Wrong(geraft.ReplicatedObject):
            @geraft.command
            def time_passed(self) -> None: ...
