"""Loads a snapshot that may be from a release up to 0.8.0, and its global variables and class attributes as attributes.

The variables are one record, directly after the snapshot's header: [DELETE, VARIABLES, rows]. Each row is an owner, a
name, and the value as pieces_of() encodes it. A variable that commands have deleted has no pieces. For a dict, the
pieces also have the attribute DELETED_KEYS. The row LINKS lists shared values, which become copies.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from io import BytesIO
from typing import Any

import msgpack

from geraft.errors import ClassEdited, ConfigError, StorageCorrupt
from geraft.objects.methods import user_method
from geraft.objects.replicated import attributes_of
from geraft.objects.snapshots import DELETE, apply_piece, has_own_snapshot, load
from geraft.objects.values import Malformed, pack, unpack_stream

VARIABLES = "variables outside the object"
RECORD_HEAD = pack([DELETE, VARIABLES, None])[:-1]
LINKS = "shared values"
DELETED_KEYS = "deleted keys"
"""The initial keys of a dict that commands have deleted. Any other missing key is new in the code, and stays."""

Variable = tuple[str, dict[str, Any]]
"""The name of a variable, and its decoded pieces."""


def split_variables(snapshot: bytes) -> tuple[bytes, list[Variable]]:
    """Return the snapshot without the record of the variables, and these variables. Raises StorageCorrupt."""
    unpacker = msgpack.Unpacker(BytesIO(snapshot), max_buffer_size=0)
    try:
        unpacker.skip()
    except msgpack.UnpackException, ValueError:  # load() reports a foreign snapshot
        return snapshot, []
    at = unpacker.tell()
    if not snapshot.startswith(RECORD_HEAD, at):
        return snapshot, []
    try:
        variables = [(name, _decode(encoded)) for _, name, encoded in unpacker.unpack()[-1] if name != LINKS]
    except (msgpack.UnpackException, Malformed, ValueError, TypeError, KeyError, AttributeError) as error:
        raise StorageCorrupt(f"the variables in the snapshot can't be read: {error}") from None
    return b"".join((snapshot[:at], memoryview(snapshot)[unpacker.tell() :])), variables


def _decode(encoded: bytes) -> dict[str, Any]:
    pieces: dict[str, Any] = {}
    for piece in unpack_stream(BytesIO(encoded)):
        apply_piece(pieces, *piece)
    return pieces


def load_with_variables(
    make: Callable[[], Any], class_name: str, snapshot: bytes, variables: list[Variable], *, may_lack: bool
) -> Any:
    """Like load(), and give each variable to the attribute of its name. Raises ConfigError if that would lose one.

    If the name is taken, by a stored attribute or by an earlier variable, an underscore is appended to it.

    Raises ClassEdited if an old snapshot lacks something that __init__ sets, unless may_lack. The old entries would
    change it, and feature level 8 would take each node's own value as stored. A rename would go unnoticed.
    """
    state, unset = make(), object()
    attributes, initial, names = vars(state), attributes_of(state), {name for name, _ in variables}
    watched = initial.keys() & names if user_method(type(state), "restore") else initial.keys()
    attributes.update(dict.fromkeys(watched, unset))
    structures = dict(state._geraft_structures())
    load(lambda: state, class_name, snapshot)
    lacking = {name for name in watched if attributes.get(name) is unset}
    taken = (names & attributes.keys()) - lacking
    attributes.update({name: initial[name] for name in lacking})
    for name, pieces in variables:
        attribute = name
        while attribute in taken:
            attribute += "_"
        taken.add(attribute)
        if attribute in initial and not has_own_snapshot(type(state)):
            if name in pieces:
                attributes[attribute] = _merge(pieces[name], initial[attribute], pieces)
            else:
                attributes.pop(attribute, None)
        elif name in pieces and not type(state)._geraft_has_no_variables:
            own = ", remove snapshot() but keep restore()" if has_own_snapshot(type(state)) else ""
            raise ConfigError(  # after a StorageForeign, the node would replay the log instead
                f"the snapshot has the global variable or class attribute {name}, and geraft now stores only"
                f" attributes. Nothing is lost: set self.{attribute} in __init__{own}, and use that attribute. To drop"
                " the stored value instead, add the keyword replicated_variables=[] to the class"
            )
    added = [f"self.{name}" for name in sorted(lacking - taken)]
    added += [
        f"the structure {name!r}" for name, one in structures.items() if state._geraft_structures().get(name) is one
    ]
    if added and state.context.outcomes is None and not may_lack:
        raise ClassEdited(
            f"the snapshot is from geraft 0.8.0 or earlier, and lacks {added[0]}, which __init__ sets. Nothing is"
            " lost. If you have just added it, leave it out until all nodes have run this release. Otherwise run"
            " `geraft snapshot` under the old release. If it replaces a global variable or class attribute, first let a"
            " command copy that variable to it. See docs/operations/upgrades.md"
        )
    return state


def _merge(value: Any, initial: Any, pieces: dict[str, Any]) -> Any:
    if not (isinstance(value, dict) and isinstance(initial, dict)):
        return value
    for key in initial:
        if key not in pieces.get(DELETED_KEYS, ()):
            value.setdefault(key, initial[key])
    return Counter(value) if type(initial) is Counter else value  # the replacement for a defaultdict(int)
