"""VariableChecksums: checksums of the declared variables, for the default state hash and for the replay check.

A variable is encoded like an attribute of the object, unless it is a dict. Dicts differ between healthy nodes:

- A restored dict gains the keys that are new in the code, after its stored keys. So the order of its items depends on
  when the node was restarted, and it can't be compared with the dict of code that has other initial keys.
- A query adds an empty item on one node only, when it calls setdefault or reads a missing key of a defaultdict.
- The initial value may be built from a set, whose order differs between processes.

So neither the order of a dict counts, nor its items with a false value. The same holds for the dicts under its initial
keys.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from itertools import compress
from typing import Any
from zlib import crc32

from geraft.objects.declaration import Key
from geraft.objects.default_hash import checksum_of, new_comparable_packer
from geraft.objects.outer_state import FirstDict, Variable
from geraft.replicated.state_hash import mix_checksum

DELETED = -1
"""The checksum of a variable that a command has deleted, or has not created yet."""
MODULES_WITH_EMPTY_DEFAULTS = ("builtins", "collections", "decimal")
"""The modules whose classes, such as int and deque, give a defaultdict a default value that is false."""


class VariableChecksums:
    """Computes the checksums of the declared variables of one class.

    first_dicts: for each variable, the description of its initial value.
    """

    def __init__(self, first_dicts: Mapping[Key, FirstDict]) -> None:
        self._compared = {
            key: (_name_of(key, first), first) for key, first in first_dicts.items() if _can_compare(first)
        }

    def compute(self, values: Mapping[Key, Any]) -> dict[str, int]:
        """Return the checksums by name. Two checksums are comparable only if their names are equal."""
        checksums = {}
        for key, (name, first) in self._compared.items():
            with suppress(Exception):  # snapshots report a value that can't be stored
                checksums[name] = _checksum_of(values[key], first.keys) if key in values else DELETED
        return checksums


def is_of_variable(name: str) -> bool:
    """Return whether this is the name of a variable's checksum, and not that of an attribute."""
    return "#" in name


def describe_checksum(name: str) -> str:
    """Return the variable that has the checksum of this name, or else the attribute of this name, for a message."""
    return f"the {name.partition('#')[0]}" if is_of_variable(name) else f"the attribute {name}"


def _name_of(key: Key, first: FirstDict) -> str:
    """Return the name of a variable's checksum. It changes with the initial keys, and is no name of an attribute."""
    entry = Variable(*key).entry.removeprefix(".")
    return f"variable {entry}#{_checksum_of_unordered(first.keys)}"


def _can_compare(first: FirstDict) -> bool:
    """Return whether the items that a query may add are known. The factory is not called, as it may change state."""
    factory = first.default_factory
    return factory is None or (isinstance(factory, type) and factory.__module__ in MODULES_WITH_EMPTY_DEFAULTS)


def _checksum_of(value: Any, first_keys: Collection[Any]) -> int:
    if not isinstance(value, dict):
        return checksum_of("", value)
    if first_keys:
        value = {**value, **{key: _summary_of(value[key]) for key in first_keys if key in value}}
    return _checksum_of_unordered(map(list, compress(value.items(), value.values())))


def _summary_of(item: Any) -> Any:
    """Replace a dict by its checksum, or by None if it has only false values."""
    if not isinstance(item, dict):
        return item
    return {"": _checksum_of(item, item)} if any(item.values()) else None


def _checksum_of_unordered(parts: Iterable[Any]) -> int:
    total = sum(map(mix_checksum, map(crc32, map(new_comparable_packer(), parts))))
    return crc32(b"%d" % total)
