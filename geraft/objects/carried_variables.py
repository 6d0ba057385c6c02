"""CarriedVariables: saves the class attributes and global variables that commands have changed in the snapshots of a
replicated object, and sets them again when a node restores a snapshot.

The variables are one record, directly after the snapshot's header: [DELETE, VARIABLES, rows]. Each row is an owner, a
name, and the value as pieces_of() encodes it. A variable that commands have deleted has no pieces. For a dict, the
pieces also have the attribute DELETED_KEYS. The row LINKS has the shared values (shared_values.py).
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import fields
from io import BytesIO
from typing import Any

import msgpack

from geraft.common.logs import Logger
from geraft.errors import StorageCorrupt
from geraft.objects.outer_state import OuterState, Variable
from geraft.objects.shared_values import Link, find_links, private_copy, share_again
from geraft.objects.snapshots import DELETE, VARIABLES, apply_piece, is_mutable, pieces_of
from geraft.objects.values import ClassMismatch, Malformed, Unserializable, pack, unpack_stream

log = Logger(__name__)

OF_OBJECT = ""
"""The owner in the row of a class attribute that the object has as `self.name`. The row names no class, so that the
attribute keeps its value if its class is renamed, or if it moves to a base class or into __init__."""
RECORD_HEAD = pack([DELETE, VARIABLES, None])[:-1]
LINKS = "", "shared values"
DELETED_KEYS = "deleted keys"
"""The first keys of a dict that it lacks now. Another missing key is new in the code, and keeps its value."""

Rows = dict[tuple[str, str], bytes]
"""Encoded values by owner and name."""


class CarriedVariables:
    """Encodes and sets the class attributes and global variables that commands have changed. The caller holds the
    object's lock.

    unplaced: the rows of the installed snapshot whose variables the program has not defined. Later snapshots keep them.
    left_out: the variables that the last call of encode_values() has left out.
    """

    def __init__(self, outer: OuterState) -> None:
        self._outer = outer
        self.unplaced: Rows = {}
        self.left_out: list[Variable] = []

    def encode(self, state: Any) -> Rows:
        """Return the rows for a snapshot of the object `state`."""
        encoded = {self._key_of(variable, state): value for variable, value in self.encode_values().items()}
        links = []
        for link in find_links(vars(state), self._values_of(encoded)):
            with suppress(Unserializable):  # a class with its own snapshot() may have any keys
                links.append(pack(link))
        return self.unplaced | encoded | ({LINKS: b"".join(links)} if links else {})

    def encode_values(self) -> dict[Variable, bytes]:
        """Encode the changed variables, and note those that are left out."""
        changed = list(self._outer.changed)
        encoded = {}
        for variable in changed:
            with suppress(Unserializable, RecursionError):
                encoded[variable] = self._encode_value(variable)
        # A flag may record that a missing value is set up. With it, a new process would skip that set-up for ever.
        flags = [one for one in encoded if type(self._value_of(one)) is bool]
        if flags and (len(encoded) < len(changed) or self._outer.has_set_up_a_library()):
            encoded = {one: value for one, value in encoded.items() if one not in flags}
        self.left_out = [one for one in changed if one not in encoded]
        return encoded

    def _encode_value(self, variable: Variable) -> bytes:
        if variable.name not in self._outer.namespace_of(variable):
            return b""
        value, first = self._value_of(variable), self._outer.first_dict(variable)
        value = private_copy(dict(value) if type(value) is defaultdict and first.default_factory else value)
        parts = {variable.name: value}
        if isinstance(value, dict):
            parts[DELETED_KEYS] = [key for key in first.keys if key not in value]
        return b"".join(pieces_of(parts))

    def _key_of(self, variable: Variable, state: Any) -> tuple[str, str]:
        is_of_object = variable.name not in vars(state) and variable == self._outer.class_attribute(variable.name)
        return OF_OBJECT if is_of_object else variable.owner, variable.name

    def _value_of(self, variable: Variable) -> Any:
        return self._outer.namespace_of(variable).get(variable.name)

    def _values_of(self, keys: Iterable[tuple[str, str]]) -> dict[Any, Any]:
        return {key: self._value_of(self._variable_of(*key)) for key in keys}

    def install(self, rows: Rows, state: Any) -> bool:
        """Set the variables of a snapshot, from which `state` was loaded. Raises StorageCorrupt and ClassMismatch.

        Returns whether that has changed `state`, because a class attribute has become an attribute of the object.
        """
        self.unplaced = dict(rows)
        links = list(unpack_stream(BytesIO(self.unplaced.pop(LINKS, b""))))
        moved = [name for owner, name in rows if owner == OF_OBJECT and name in vars(state)]
        for name in moved:
            vars(state)[name] = _decode(self.unplaced.pop((OF_OBJECT, name))).get(name, vars(state)[name])
        keys = set(self.unplaced)
        self.place()
        self._share_again(keys - self.unplaced.keys(), state, links)
        for owner, name in self.unplaced:
            log.warning(
                "the snapshot has a value for %s, which the program has not defined. Later snapshots keep the value,"
                " and the variable gets it once it is defined",
                self._variable_of(owner, name),
            )
        return bool(moved)

    def _share_again(self, keys: Iterable[tuple[str, str]], state: Any, links: list[Link]) -> None:
        values = self._values_of(keys)
        roots = vars(state) | values
        share_again(roots, links)
        for key, value in values.items():
            if roots[key] is not value:
                self._outer.assign(self._variable_of(*key), roots[key])

    def _can_place(self, variable: Variable) -> bool:
        return self._outer.can_hold_data(variable)

    def place(self) -> None:
        """Set those of the unplaced variables that are defined by now, for example below geraft.open."""
        for (owner, name), encoded in list(self.unplaced.items()):
            variable = self._variable_of(owner, name)
            if self._can_place(variable):
                try:
                    self._set(variable, _decode(encoded))
                except ClassMismatch as error:
                    error.add_note(f"The value is in {variable}. If that is a mere cache, give it another name.")
                    raise
                self._outer.mark_as_changed(variable)
                del self.unplaced[owner, name]

    def _variable_of(self, owner: str, name: str) -> Variable:
        return self._outer.class_attribute(name) if owner == OF_OBJECT else Variable(owner, name)

    def _set(self, variable: Variable, decoded: dict[str, Any]) -> None:
        """Set or delete a variable. A container that no command replaces is refilled, as other names may share it."""
        if variable.name not in decoded:
            self._outer.delete(variable)
            return
        value = decoded[variable.name]
        present, first = self._value_of(variable), self._outer.first_dict(variable)
        if isinstance(value, dict) and isinstance(present, dict):
            deleted = set(decoded[DELETED_KEYS])
            for key in first.keys:
                if key in present and key not in deleted:
                    value.setdefault(key, present[key])
        if type(value) is dict and first.default_factory:
            value = defaultdict(first.default_factory, value)
        if type(value) is bytes and type(present) is bytearray:
            present[:] = value
        elif is_mutable(value) and isinstance(present, type(value)) and not self._outer.is_assigned(variable):
            refill(present, value)
        else:
            self._outer.assign(variable, value)


def refill(container: Any, content: Any) -> None:
    """Replace the items of a container, or the fields of a dataclass."""
    if isinstance(content, dict | set):
        container.clear()
        container.update(content)
    elif isinstance(content, list | deque | bytearray):
        container.clear()
        container.extend(content)
    else:
        for field in fields(content):
            object.__setattr__(container, field.name, getattr(content, field.name))


def _decode(encoded: bytes) -> dict[str, Any]:
    """Return a dict with the variable's name and value; {} for a deleted variable."""
    decoded: dict[str, Any] = {}
    try:
        for piece in unpack_stream(BytesIO(encoded)):
            apply_piece(decoded, *piece)
    except (Malformed, ValueError, TypeError, KeyError, AttributeError) as error:
        raise StorageCorrupt(f"a variable in the snapshot can't be read: {error}") from None
    return decoded


def insert_rows(snapshot: bytes, rows: Rows) -> bytes:
    """Return the snapshot, or its first piece, with the record of the variables."""
    if not rows:
        return snapshot
    unpacker = msgpack.Unpacker(BytesIO(snapshot))
    unpacker.skip()
    at = unpacker.tell()
    record = RECORD_HEAD + pack([[owner, name, encoded] for (owner, name), encoded in sorted(rows.items())])
    return b"".join((snapshot[:at], record, memoryview(snapshot)[at:]))


def split_rows(snapshot: bytes) -> tuple[bytes, Rows]:
    """Return the snapshot without the record of the variables, and the rows of that record. Raises StorageCorrupt."""
    unpacker = msgpack.Unpacker(BytesIO(snapshot), max_buffer_size=0)
    try:
        unpacker.skip()
    except msgpack.UnpackException, ValueError:  # load() reports a foreign snapshot
        return snapshot, {}
    at = unpacker.tell()
    if not snapshot.startswith(RECORD_HEAD, at):
        return snapshot, {}
    try:
        rows = {(owner, name): encoded for owner, name, encoded in unpacker.unpack()[-1]}
    except (msgpack.UnpackException, ValueError, TypeError) as error:
        raise StorageCorrupt(f"the variables in the snapshot can't be read: {error}") from None
    return b"".join((snapshot[:at], memoryview(snapshot)[unpacker.tell() :])), rows
