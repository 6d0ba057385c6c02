"""Records which dataclasses a hash of the whole state has covered.

The hash of a stored dataclass covers all its fields, so a deploy that adds a field changes the hash of the same state.
Two nodes therefore compare such hashes only if the dataclasses in their states have the same fields. Dataclasses that
are registered but not stored do not count, because the processes of a site may import different modules.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from geraft.objects.registry import by_kind

_schemas: ContextVar[set[str] | None] = ContextVar("hashed schemas", default=None)


@contextmanager
def recording_schemas(schemas: set[str]) -> Iterator[None]:
    """Add the name and fields of each dataclass that the block encodes or hashes to the set, as one text."""
    token = _schemas.set(schemas)
    try:
        yield
    finally:
        _schemas.reset(token)


def note_dataclass(kind: type) -> None:
    """Note that a value of this dataclass is being encoded or hashed."""
    if (schemas := _schemas.get()) is not None and (registered := by_kind.get(kind)) is not None:
        schemas.add(" ".join((registered.name, *(registered.fields or ()))))
