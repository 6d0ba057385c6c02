"""StorageSuite fails every store that loses one field of one value.

The fields are found from the types. So a new field fails these tests until the suite's samples set it to a value other
than its default.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from dataclasses import is_dataclass, replace
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest

import geraft.storage
from geraft.storage import Ballot, Configuration, EntryBatch, EntryKind, Identity, MemoryStorage, Snapshot, StoredState
from geraft.testing.storage_suite import StorageSuite
from geraft.testing.storage_values import stored_fields

pytestmark = pytest.mark.slow

FieldPath = tuple[tuple[type, str], ...]
"""Class and name of each field on the way from a value to one of its parts."""


def paths_in(kind: Any) -> Iterator[FieldPath]:
    for argument in get_args(kind):
        yield from paths_in(argument)
    for name in stored_fields(kind):
        yield ((kind, name),)
        hint = get_type_hints(kind, localns={"Configuration": Configuration})[name]
        for rest in paths_in(hint):
            yield ((kind, name), *rest)


def without(value: Any, path: FieldPath) -> Any:
    """Return the value with the field at its default, or emptied if it has no default."""
    kind, name = path[0]
    if type(value) in (tuple, list):
        return type(value)(without(item, path) for item in value)
    if not isinstance(value, kind):
        return value
    lost = without(getattr(value, name), path[1:]) if path[1:] else default_of(value, name)
    return replace(value, **{name: lost}) if is_dataclass(value) else value._replace(**{name: lost})


def default_of(value: Any, name: str) -> Any:
    parameters = inspect.signature(type(value)).parameters
    if parameters[name].default is inspect.Parameter.empty:
        return emptied(getattr(value, name))
    others = {other: getattr(value, other) for other in parameters if other != name}
    return getattr(type(value)(**others), name)  # this also runs a default factory


def emptied(value: Any) -> Any:
    if isinstance(value, EntryKind):
        return EntryKind.COMMAND
    return type(value)(**{name: emptied(getattr(value, name)) for name in stored_fields(type(value))})


class Lossy(MemoryStorage):
    def __init__(self, lost: FieldPath) -> None:
        super().__init__()
        self.lost = lost


class LosesInState(Lossy):
    def open(self) -> StoredState:
        return without(super().open(), self.lost)


class LosesAtClose(Lossy):
    def close(self) -> None:
        super().close()
        self._batches = without(self._batches, self.lost)


class LosesUntilReopened(Lossy):
    def open(self) -> StoredState:
        self.opened_with = super().open()
        return self.opened_with

    def read(self, *arguments: int) -> list[EntryBatch]:
        found = super().read(*arguments)
        return found if self.state is self.opened_with else without(found, self.lost)


class LosesInCutRead(Lossy):
    def read(self, *arguments: int) -> list[EntryBatch]:
        return [batch if batch in self._batches else without(batch, self.lost) for batch in super().read(*arguments)]


class LosesInTruncatedBatch(Lossy):
    def write(self, ballot: Ballot | None, batches: Any) -> None:
        uncut = [*self._batches, *batches]
        super().write(ballot, batches)
        self._batches = [batch if batch in uncut else without(batch, self.lost) for batch in self._batches]


class LosesInCompaction(Lossy):
    def compact(self, index: int, bytes_max: int) -> Any:
        base = super().compact(index, bytes_max)
        self._batches = without(self._batches, self.lost)
        self._state = without(self._state, self.lost)
        return base


def loses_in(method: str) -> type[Lossy]:
    """Return a store that loses the field in the arguments of one method."""

    def call(self: Lossy, *arguments: Any) -> None:
        getattr(MemoryStorage, method)(self, *without(arguments, self.lost))

    return type(f"loses_in_{method}", (Lossy,), {method: call})


def failure_of(make: Callable[[], MemoryStorage], tests: str = "") -> str | None:
    """Run the suite's tests of fields whose names contain `tests`, and return the message of the first failure."""

    class Suite(StorageSuite):
        persistent = False

        def make_storage(self, directory: Path) -> MemoryStorage:
            return make()

    try:
        for name in vars(StorageSuite):
            if name.endswith("_every_field") and tests in name:
                getattr(Suite(), name)()
    except (AssertionError, geraft.storage.LogGap) as error:
        return str(error)
    return None


@pytest.mark.parametrize(
    ("store", "kind", "tests"),
    [
        (loses_in("initialise"), Identity | EntryBatch, "writes"),
        (loses_in("write"), Ballot | EntryBatch, "writes"),
        (loses_in("recover"), Identity | Ballot | EntryBatch, "recovery"),
        (loses_in("record_snapshot"), Snapshot, "snapshot"),
        (loses_in("reset"), Snapshot, "snapshot"),
        (LosesInState, StoredState, "snapshot"),
        (LosesAtClose, EntryBatch, "writes"),
        (LosesUntilReopened, EntryBatch, "writes"),
        (LosesInCutRead, EntryBatch, "reads"),
        (LosesInTruncatedBatch, EntryBatch, "truncation"),
        (LosesInCompaction, EntryBatch | StoredState, "compaction"),
    ],
)
def test_suite_fails_a_store_that_loses_one_field(store: type[Lossy], kind: Any, tests: str) -> None:
    no_field = ((Lossy, "lost"),)
    assert failure_of(lambda: store(no_field), tests) is None
    paths = list(paths_in(kind))
    if store in (LosesInCutRead, LosesInTruncatedBatch):
        # A batch with one of these fields has a single entry, so it is never cut.
        paths = [path for path in paths if path[0][1] not in ("configuration", "check")]
    assert len(paths) >= 8
    passed = [path for path in paths if failure_of(lambda path=path: store(path), tests) is None]
    assert [".".join(name for _, name in path) for path in passed] == []


class IgnoresVote(MemoryStorage):
    def write(self, ballot: Ballot | None, batches: Any) -> None:
        super().write(ballot if ballot and ballot.term != self.state.ballot.term else None, batches)


class CutsIndexes(MemoryStorage):
    def read(self, first_index: int, last_index: int, bytes_max: int) -> list[EntryBatch]:
        return super().read(first_index % 2**32, last_index % 2**32, bytes_max)


@pytest.mark.parametrize(
    ("kind", "test"),
    [(IgnoresVote, "test_a_ballot_changes_within_its_term"), (CutsIndexes, "test_indexes_exceed_32_bits")],
)
def test_suite_fails_a_store_that_loses_some_values(kind: type[MemoryStorage], test: str, tmp_path: Path) -> None:
    suite, storage = StorageSuite(), kind()
    suite.persistent = False
    storage.open()
    with pytest.raises(AssertionError):
        getattr(suite, test)(storage, tmp_path)


def test_suite_fails_a_store_that_writes_only_when_it_is_closed(tmp_path: Path) -> None:
    class Late(geraft.storage.FileStorage):
        pending: Any = None

        def write(self, *arguments: Any) -> None:
            self.pending = arguments

        def close(self) -> None:
            if self.pending:
                super().write(*self.pending)
            super().close()

    class Suite(StorageSuite):
        def make_storage(self, directory: Path) -> Late:
            return Late(directory / "log")

    with pytest.raises(AssertionError, match="a killed process loses"):
        Suite().test_a_write_is_in_the_files_before_the_store_is_closed(tmp_path)


def test_failure_names_the_lost_field() -> None:
    failure = failure_of(lambda: LosesAtClose(((EntryBatch, "configuration"), (Configuration, "birth"))))
    assert "after reopening, entries[0].configuration.birth is None instead of" in str(failure)


def test_every_type_of_the_interface_is_exported() -> None:
    kinds = {kind for path in paths_in(EntryBatch | StoredState) for kind, _ in path}
    assert [kind for kind in kinds if getattr(geraft.storage, kind.__name__, None) is not kind] == []
