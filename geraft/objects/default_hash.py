"""The default state hash, for an object whose class does not define state_hash().

A rolling upgrade that adds or removes an attribute or a dataclass field must not be reported as a divergence. So the
version number of the hash is derived from the names of the initial attributes and of the declared variables, and fields
that have their default values are not hashed.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable
from hashlib import blake2b
from typing import Any
from zlib import crc32

import msgpack

from geraft.objects.registry import by_kind
from geraft.objects.snapshots import has_snapshot_methods, pieces_of
from geraft.objects.values import Unserializable, pack


def hash_attributes(state: Any, make: Callable[[], Any], checksums: dict[str, int] | None = None) -> bytes | None:
    """Return a four-byte version followed by the hash of the object's attributes; None if they are not serialisable.

    make: a function that creates a new object of the same class.
    checksums: a dict that gets checksum_of() for each attribute.

    The version begins with 0xFF, so that it differs from the version of any state_hash() that the class may define
    later.
    """
    new = make()
    version = b"\xff" + blake2b(repr(sorted(vars(new))).encode(), digest_size=3).digest()
    digest = blake2b(digest_size=16)
    try:
        if has_snapshot_methods(type(state)):  # its bytes may differ for equal states, and its attributes may be caches
            new.restore(state.snapshot())
            state = new
        for name, value in sorted(vars(state).items()):
            checksum = checksum_of(name, value, digest.update)
            if checksums is not None:
                checksums[name] = checksum
    except Unserializable, ValueError, TypeError, OverflowError, RecursionError:
        return None
    return version + digest.digest()


def add_variables(hash: bytes, checksums: dict[str, int]) -> bytes:
    """Extend a result of hash_attributes by the checksums of the declared variables (variable_checksums.py)."""
    version = b"\xff" + blake2b(hash[:4] + pack(sorted(checksums)), digest_size=3).digest()
    return version + blake2b(hash + pack(sorted(map(list, checksums.items()))), digest_size=16).digest()


def checksum_of(name: str, value: Any, on_piece: Callable[[bytes], object] | None = None) -> int:
    """Return the CRC-32 of an attribute in its comparable encoding, and pass each piece of that to on_piece."""
    checksum = 0
    for piece in pieces_of({name: value}, pack_comparably):
        if on_piece is not None:
            on_piece(piece)
        checksum = crc32(piece, checksum)
    return checksum


def _is_same(value: Any, other: Any) -> bool:
    return type(value) is type(other) and bool(value == other)


def pack_comparably(value: Any) -> bytes:
    return new_comparable_packer()(value)


def new_comparable_packer() -> Callable[[Any], bytes]:
    """Return a function like pack_comparably that is faster for many values. It is for one thread."""
    packer: Callable[[Any], bytes] = msgpack.Packer(default=_plain_form, strict_types=True, buf_size=1024).pack
    return packer


def _plain_form(value: Any) -> Any:
    """Convert a value that MessagePack can't encode to a type that it can encode."""
    kind = type(value)
    registered = by_kind.get(kind)
    if registered is not None and registered.fields is not None:
        fields = {field.name: field for field in dataclasses.fields(value)}
        return {name: part for name in sorted(fields) if not _is_default(part := getattr(value, name), fields[name])}
    if kind in (set, frozenset):
        return sorted(map(pack_comparably, value))
    if isinstance(value, dict):
        return dict(value)
    return list(value) if kind in (tuple, deque) or isinstance(value, list) else pack(value)


def _is_default(value: Any, field: dataclasses.Field[Any]) -> bool:
    factory: Any = field.default_factory  # a factory that is not a class may return varying values
    return _is_same(value, factory() if type(value) is factory else field.default)
