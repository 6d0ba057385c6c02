"""CarriedVariables: puts the variables outside an object into its snapshots, and sets them at an installation.

The variables are one record, directly after the snapshot's header: [DELETE, VARIABLES, rows]. Releases up to 0.5.0 read
it as the deletion of an attribute that no object has, so they open such a snapshot without the variables. Each row is
an owner, a name, and the value as pieces_of() encodes it. A variable that commands have deleted has no pieces.
"""

from __future__ import annotations

from collections import defaultdict, deque
from io import BytesIO
from typing import Any

import msgpack

from geraft.common.logs import Logger
from geraft.errors import StorageCorrupt
from geraft.objects.outer_state import OuterState, Variable
from geraft.objects.snapshots import DELETE, VARIABLES, apply_piece, pieces_of
from geraft.objects.values import Malformed, Unserializable, pack, unpack_stream

log = Logger(__name__)

OF_OBJECT = ""
"""The owner in the row of a class attribute that the object has as `self.name`. The row names no class, so that the
attribute keeps its value if its class is renamed, or if it moves to a base class or into __init__."""
RECORD_HEAD = pack([DELETE, VARIABLES, None])[:-1]
REFILLED_TYPES = (dict, list, set, deque, bytearray)

Rows = dict[tuple[str, str], bytes]
"""Encoded values by owner and name."""


class CarriedVariables:
    """Encodes and sets the class attributes and global variables that commands have changed. The caller holds the
    object's lock.

    unplaced: the rows of the installed snapshot whose variables the program has not defined. Later snapshots keep them.
    left_out: the variables that the last call of encode() could not encode.
    """

    def __init__(self, outer: OuterState) -> None:
        self._outer = outer
        self.unplaced: Rows = {}
        self.left_out: list[Variable] = []

    def encode(self, state: Any) -> Rows:
        """Return the rows for a snapshot of the object `state`."""
        rows = dict(self.unplaced)
        left_out = []
        for variable in self._outer.changed:
            owner = OF_OBJECT if self.is_of_object(variable, state) else variable.owner
            try:
                rows[owner, variable.name] = self._encode_value(variable)
            except Unserializable:
                left_out.append(variable)
        self.left_out = left_out
        return rows

    def is_of_object(self, variable: Variable, state: Any) -> bool:
        """Return whether the variable is the class attribute that the object has under this name."""
        return variable.name not in vars(state) and variable == self._outer.class_attribute(variable.name)

    def _encode_value(self, variable: Variable) -> bytes:
        namespace = self._outer.namespace_of(variable)
        if variable.name not in namespace:
            return b""
        value = namespace[variable.name]
        # Other threads may change a dict while it is encoded in pieces. A defaultdict keeps its type by being refilled.
        if type(value) is dict or (type(value) is defaultdict and not self._outer.is_assigned(variable)):
            value = dict(value)
        return b"".join(pieces_of({variable.name: value}))

    def install(self, rows: Rows, state: Any) -> bool:
        """Set the variables of a snapshot, from which `state` was loaded. Raises StorageCorrupt and ClassMismatch.

        Returns whether that has changed `state`, because a class attribute has become an attribute of the object.
        """
        self.unplaced = dict(rows)
        moved = [name for owner, name in rows if owner == OF_OBJECT and name in vars(state)]
        for name in moved:
            vars(state).update(_decode(self.unplaced.pop((OF_OBJECT, name))))
        self.place()
        for owner, name in self.unplaced:
            log.warning(
                "the snapshot has a value for %s, which the program has not defined. Later snapshots keep the value,"
                " and the variable gets it once it is defined",
                self._variable_of(owner, name),
            )
        return bool(moved)

    def place(self) -> None:
        """Set those of the unplaced variables that are defined by now, for example below geraft.open."""
        outer = self._outer
        for (owner, name), encoded in list(self.unplaced.items()):
            variable = self._variable_of(owner, name)
            if outer.can_hold_data(variable):
                self._set(variable, _decode(encoded))
                outer.mark_as_changed(variable)
                del self.unplaced[owner, name]

    def _variable_of(self, owner: str, name: str) -> Variable:
        return self._outer.class_attribute(name) if owner == OF_OBJECT else Variable(owner, name)

    def _set(self, variable: Variable, decoded: dict[str, Any]) -> None:
        """Set or delete a variable. A container that no command replaces is refilled, as other names may share it."""
        if variable.name not in decoded:
            self._outer.delete(variable)
            return
        value = decoded[variable.name]
        present = self._outer.namespace_of(variable).get(variable.name)
        if type(present) is bytearray and type(value) is bytes:
            value = bytearray(value)
        is_refillable = isinstance(value, REFILLED_TYPES) and isinstance(present, type(value))
        if is_refillable and not self._outer.is_assigned(variable):
            _refill(present, value)
        else:
            self._outer.assign(variable, value)


def _refill(container: Any, content: Any) -> None:
    container.clear()
    if isinstance(content, dict | set):
        container.update(content)
    else:
        container.extend(content)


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
    except (msgpack.UnpackException, ValueError):  # load() reports a foreign snapshot
        return snapshot, {}
    at = unpacker.tell()
    if not snapshot.startswith(RECORD_HEAD, at):
        return snapshot, {}
    try:
        rows = {(owner, name): encoded for owner, name, encoded in unpacker.unpack()[-1]}
    except (msgpack.UnpackException, ValueError, TypeError) as error:
        raise StorageCorrupt(f"the variables in the snapshot can't be read: {error}") from None
    return b"".join((snapshot[:at], memoryview(snapshot)[unpacker.tell() :])), rows
