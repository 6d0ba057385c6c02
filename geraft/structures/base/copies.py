"""Copies of values. A copy is what a snapshot would restore, and shares nothing mutable with its original."""

from __future__ import annotations

from datetime import date, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from geraft.errors import ArgumentRefused
from geraft.objects.values import Malformed, Unserializable, pack, unpack

STRICT_LEVEL = 3
"""From this feature level on, a command of a subclass stores only what a snapshot can hold, copies the keys that it
stores, and adds the members of every Python set in sorted order; and a transaction with an invalid name is refused
before its first change.
"""
IMMUTABLE = frozenset({type(None), bool, int, str, bytes, date, timedelta, UUID})
"""Types whose values need no copy. A datetime would keep its zone, and a NaN is the same key only as itself."""


def needs_copy(value: Any) -> bool:
    """Return whether the value could behave differently from its copy."""
    kind = type(value)
    if kind is float:
        return bool(value != value)
    return bool(value.is_nan()) if kind is Decimal else kind not in IMMUTABLE


def copy_value(value: Any) -> Any:
    """Return a copy; the value itself if it can't be serialised, which earlier feature levels let a command store."""
    if type(value) is list and IMMUTABLE.issuperset(map(type, value)):
        return value.copy()
    try:
        return unpack(pack(value)) if needs_copy(value) else value
    except (Unserializable, Malformed):
        return value


def copy_argument(value: Any) -> Any:
    """Return a copy that a structure may store. Raises ArgumentRefused if a snapshot could not hold it."""
    if type(value) is list and IMMUTABLE.issuperset(map(type, value)):
        return value.copy()
    try:
        # Snapshots and hashes put a value into up to four containers, which count towards the limit of nesting.
        return unpack(pack([[[[value]]]]))[0][0][0][0] if needs_copy(value) else value
    except (Unserializable, Malformed) as error:
        raise ArgumentRefused(f"a structure can't hold this value: {error}") from None
