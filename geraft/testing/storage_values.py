"""Sample values that use every field of the RaftStorage interface, and a comparison that ignores no field.

`==` is not enough to test a store: it ignores some fields of a Configuration.
"""

from __future__ import annotations

import reprlib
from collections.abc import Iterable, Iterator
from dataclasses import fields, is_dataclass, replace
from functools import cache

from geraft.core.entries import EntryBatch, EntryKind, EntryTime, StateCheck, StateHash
from geraft.core.membership import Birth, Configuration, Member
from geraft.replicated.encoding import LARGE_BYTES, EntryVerdict, encode_level, encode_session_write, encode_verdict

DERIVED_BATCH_FIELDS = frozenset({"encoded", "size_bytes", "last_index"})
"""The only fields that are not compared. A batch computes them from its other fields."""


# Comparison -----------------------------------------------------------------------------------------------------------


@cache
def stored_fields(kind: type) -> tuple[str, ...]:
    """Return the names of the fields that a store must keep of a dataclass or named tuple; () for other types."""
    if not is_dataclass(kind):
        return getattr(kind, "_fields", ())
    derived = DERIVED_BATCH_FIELDS if issubclass(kind, EntryBatch) else ()
    return tuple(field.name for field in fields(kind) if field.name not in derived)


def whole(value: object) -> object:
    """Return the value as nested dicts and lists, which are equal only if all stored fields are."""
    kind: type = type(value)
    if names := stored_fields(kind):
        return {name: whole(getattr(value, name)) for name in names}
    if isinstance(value, tuple | list):
        return [whole(item) for item in value]
    return value


def whole_entries(batches: Iterable[EntryBatch]) -> list[dict[str, object]]:
    """Return each entry with all fields of its batch. The result does not depend on the borders of the batches."""
    shared_names = [name for name in stored_fields(EntryBatch) if name not in ("first_index", "commands")]
    entries: list[dict[str, object]] = []
    for batch in batches:
        shared = {name: whole(getattr(batch, name)) for name in shared_names}
        for index, command in enumerate(batch.commands, batch.first_index):
            entries.append({"index": index, "command": command, **shared})
    return entries


def differences(found: object, expected: object, path: str) -> Iterator[str]:
    """Describe each field in which two results of whole() or whole_entries() differ. path: the name of the value."""
    if found == expected:
        return
    if isinstance(found, dict) and isinstance(expected, dict) and found.keys() == expected.keys():
        for name in expected:
            yield from differences(found[name], expected[name], f"{path}.{name}")
    elif isinstance(found, list) and isinstance(expected, list):
        if len(found) != len(expected):
            yield f"{path} has {len(found)} items instead of {len(expected)}"
        for position, pair in enumerate(zip(found, expected, strict=False)):
            yield from differences(*pair, f"{path}[{position}]")
    else:
        yield f"{path} is {reprlib.repr(found)} instead of {reprlib.repr(expected)}"


def assert_same(found: object, expected: object, path: str) -> None:
    """Raise AssertionError with the first of the differences(), if there is one."""
    if difference := next(differences(found, expected, path), None):
        raise AssertionError(f"the store lost or changed data: {difference}")


# Samples --------------------------------------------------------------------------------------------------------------


def sample_configuration(generation: int) -> Configuration:
    """Return a joint configuration. Those of different generations differ only in fields that `==` ignores."""
    members = tuple(Member(f"n{number}", f"127.0.0.1:700{number}", f"store-{number}") for number in range(1, 6))
    return Configuration(
        voters=members[:2],
        learners=members[3:],
        outgoing=members[1:3],
        birth=Birth("cluster", "0123456789abcdef", 2**32 + generation),
        lossy_stores=("store-4", f"store-5-{generation}"),
        has_read_leases=True,
    )


def with_time_and_trace(batch: EntryBatch) -> EntryBatch:
    """Return the batch with a time and a trace that depend on its term and first index."""
    number = 1000 * batch.term + batch.first_index
    time = EntryTime(elapsed_us=2**40 + number, wall_us=1_800_000_000_000_000 + number)
    return replace(batch, time=time, trace=b"\0\xfftrace %d" % number, encoded=None)


def sample_batches(term: int, first_index: int) -> list[EntryBatch]:
    """Return consecutive batches of every kind. The first one holds a configuration, the last one three commands."""
    batches: list[EntryBatch] = []

    def add(kind: EntryKind, *commands: bytes, check: StateCheck | None = None) -> None:
        index = batches[-1].last_index + 1 if batches else first_index
        members = sample_configuration(index) if kind is EntryKind.CONFIGURATION else None
        batch = EntryBatch(
            term=term, first_index=index, kind=kind, commands=commands, configuration=members, check=check
        )
        batches.append(with_time_and_trace(batch))

    add(EntryKind.CONFIGURATION, b"")
    add(EntryKind.NOOP, b"")
    add(EntryKind.NOOP, b"", check=StateCheck())
    add(EntryKind.NOOP, b"", check=StateCheck(full=True, agreed=StateHash(first_index + 2, b"\0\xfffirst hash")))
    agreed = StateHash(first_index + 3, b"\0\xffsecond hash", full=True, schemas=b"\0\xffschema")
    add(EntryKind.NOOP, b"", check=StateCheck(agreed=agreed, of_replies=True))
    add(EntryKind.LEVEL, encode_level(2))
    add(EntryKind.COMMAND, b"small", bytes(LARGE_BYTES))
    add(EntryKind.VERDICT, encode_verdict(EntryVerdict(batches[-1].last_index, accepted=True)))
    add(EntryKind.SESSION, encode_session_write(7, 1, 1, b"one"), encode_session_write(7, 2, 1, b"two"))
    add(EntryKind.COMMAND, bytes(range(256)), b"", b"last")
    return batches
