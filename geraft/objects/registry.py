"""register_type: the dataclasses and enums that may be used in calls, results and snapshots of replicated objects."""

from __future__ import annotations

import dataclasses
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from enum import Enum
from typing import Any, NamedTuple, TypeVar, overload
from weakref import WeakSet
from zlib import crc32

from geraft.errors import ConfigError

Kind = TypeVar("Kind", bound=type)
_CONSTANT_FACTORIES = dataclasses.MISSING, list, dict, set, frozenset, tuple, deque, OrderedDict, Counter


class Registered(NamedTuple):
    """A class that was registered with register_type().

    name: the name of the class in the log.
    fields: the field names of a dataclass, in order; None for an enum.
    """

    kind: type[Any]
    name: str
    fields: tuple[str, ...] | None


by_kind: dict[type, Registered] = {}
by_name: dict[str, Registered] = {}
used_names: set[str] = set()
"""The names of the types of which this process has encoded or decoded a value. Each stored value is among these."""
with_factories: dict[str, Registered] = {}
"""The dataclasses in by_name that have a default_factory which may give differing values."""
observers: WeakSet[Any] = WeakSet()
"""Objects whose method on_type_registered() is called after each registration."""

decoded_schemas: dict[bytes, tuple[type[Any], tuple[str, ...]]] = {}
"""A cache for the decoder. Maps an encoded dataclass schema to the dataclass and the names of the stored fields."""
decoded_members: dict[bytes, Enum] = {}
"""A cache for the decoder. Maps the encoded name of an enum member to the member."""


@overload
def register_type[Kind: type](kind: Kind, /) -> Kind: ...
@overload
def register_type(*, name: str) -> Callable[[Kind], Kind]: ...
def register_type(kind: Any = None, /, *, name: str = "") -> Any:
    """Allow a dataclass or an enum as argument, result and state of replicated objects.

        @geraft.register_type
        @dataclass
        class Account: ...

    name: the name of the type in the log and in snapshots; the default is the class name. Pass the old name when you
    rename the class.

    Each process that uses the object has to register the class. A dataclass is stored as its fields, and restored
    without calling __init__ or __post_init__; a field that is added later needs a default that is always the same.

    Raises ConfigError if the class is neither a dataclass nor an enum, or if another class is already registered under
    the name.
    """
    if kind is None:
        return lambda kind: _register(kind, name)
    return _register(kind, name)


def schema_checksums() -> bytes:
    """Return two CRC-32s for each of the user's types in used_names: of its name, and of its fields or members."""
    checksums = []
    for one in by_name.copy().values():
        if one.name in used_names and not one.name.startswith("geraft."):
            parts = tuple(one.kind.__members__) if issubclass(one.kind, Enum) else one.fields
            checksums += [crc32(ascii(one.name).encode()), crc32(ascii(parts).encode())]
    return b"".join(checksum.to_bytes(4, "big") for checksum in checksums)


def register_again(registered: Registered) -> None:
    """Register a class under the name that it has in another process."""
    _register(registered.kind, registered.name)


def _register(kind: Any, name: str) -> Any:
    if not isinstance(kind, type) or not (issubclass(kind, Enum) or dataclasses.is_dataclass(kind)):
        raise ConfigError(
            f"register_type() takes a dataclass or an enum, not {kind!r}: put @register_type above @dataclass"
        )
    name = name or kind.__name__
    taken = by_name.get(name)
    if taken is not None and _place(taken.kind) != _place(kind):  # a reloaded module registers its classes again
        raise ConfigError(
            f"{_place(taken.kind)} is registered as {name!r}: register {_place(kind)} under another one, as"
            f' @register_type(name="...")'
        )
    fields = None
    if not issubclass(kind, Enum):
        fields = tuple(field.name for field in dataclasses.fields(kind))
        try:
            object.__new__(kind)
        except TypeError as error:
            raise ConfigError(f"{_place(kind)} can't be restored from its fields alone: {error}") from None
    by_kind[kind] = by_name[name] = Registered(kind, name, fields)
    with_factories.pop(name, None)
    if dataclasses.is_dataclass(kind) and any(
        field.default_factory not in _CONSTANT_FACTORIES for field in dataclasses.fields(kind)
    ):
        with_factories[name] = by_name[name]
    if taken is not None:  # values of the earlier class equal none of this one
        decoded_schemas.clear()
        decoded_members.clear()
    for observer in list(observers):
        observer.on_type_registered()
    return kind


def _place(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
