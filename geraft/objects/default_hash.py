"""The hash of a plain object whose class has no state_hash.

Attributes with their initial values and fields with their defaults are left out. So nodes have equal hashes during a
rolling upgrade that adds an attribute or a field, until a command uses it.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable
from hashlib import blake2b
from typing import Any

import msgpack

from geraft.objects.registry import by_kind
from geraft.objects.snapshots import has_snapshot_methods, pieces_of
from geraft.objects.values import Unserializable, pack


def hash_attributes(state: Any, make: Callable[[], Any]) -> bytes | None:
    """Return the hash of the object's attributes; None if they are not serialisable. make: creates a new object."""
    initial = vars(make())
    try:
        if has_snapshot_methods(type(state)):  # its bytes may differ for equal states, and its attributes may be caches
            own, state = state.snapshot(), make()
            state.restore(own)
        digest = blake2b(digest_size=16)
        for name, value in sorted(vars(state).items()):
            if name not in initial or not _is_same(value, initial[name]):
                for piece in pieces_of({name: value}, _pack_comparably):
                    digest.update(piece)
    except (Unserializable, ValueError, TypeError, OverflowError, RecursionError):
        return None
    return digest.digest()


def _is_same(value: Any, other: Any) -> bool:
    return type(value) is type(other) and bool(value == other)


def _pack_comparably(value: Any) -> bytes:
    packed: bytes = msgpack.Packer(default=_plain_form, strict_types=True, buf_size=1024).pack(value)
    return packed


def _plain_form(value: Any) -> Any:
    """Return a value of a type that MessagePack lacks as one that it has."""
    kind = type(value)
    registered = by_kind.get(kind)
    if registered is not None and registered.fields is not None:
        fields = {field.name: field for field in dataclasses.fields(value)}
        return {name: part for name in sorted(fields) if not _is_default(part := getattr(value, name), fields[name])}
    if kind in (set, frozenset):
        return sorted(map(_pack_comparably, value))
    if isinstance(value, dict):
        return dict(value)
    return list(value) if kind in (tuple, deque) else pack(value)


def _is_default(value: Any, field: dataclasses.Field[Any]) -> bool:
    if field.default_factory in (list, dict, set):  # other factories may give another value each time
        return type(value) is field.default_factory and not value
    return _is_same(value, field.default)
