"""Deep copies of values. A copy equals the value as a snapshot would restore it, and shares nothing mutable with its
original. value_sharing.py decides which values the command of a subclass gets as copies.
"""

from __future__ import annotations

from contextvars import ContextVar
from datetime import date, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from geraft.errors import ArgumentRefused
from geraft.objects.values import Malformed, Unserializable, pack_new, pack_without_zones, unpack

IMMUTABLE = frozenset({type(None), bool, int, str, bytes, date, timedelta, UUID})
"""Types whose values need no copy.

datetime is not listed, because not every time zone can be stored. float is not listed, because a NaN that is used as a
key matches only the identical object, and not its copy.
"""
is_old_call = ContextVar("is_old_call", default=False)
"""Whether a user's command below feature level 8 is replayed. Its copies lose their zones and types, as they did."""


def _copy(value: Any) -> Any:
    return unpack((pack_without_zones if is_old_call.get() else pack_new)(value))


def needs_copy(value: Any) -> bool:
    """Return whether the value could behave differently from its copy."""
    kind = type(value)
    if kind is float:
        return bool(value != value)
    return bool(value.is_nan()) if kind is Decimal else kind not in IMMUTABLE


def copy_value(value: Any) -> Any:
    """Return a copy of the value.

    A value that can't be serialised is returned unchanged, because commands in logs of level 2 and below have stored
    such values.
    """
    if type(value) is list and IMMUTABLE.issuperset(map(type, value)):
        return value.copy()
    try:
        return _copy(value) if needs_copy(value) else value
    except Unserializable, Malformed:
        return value


def copy_argument(value: Any) -> Any:
    """Return a copy that a structure may store. Raises ArgumentRefused if a snapshot could not hold it."""
    if type(value) is list and IMMUTABLE.issuperset(map(type, value)):
        return value.copy()
    try:
        # Snapshots and hashes put a value into up to four containers, which count towards the limit of nesting.
        return _copy([[[[value]]]])[0][0][0][0] if needs_copy(value) else value
    except (Unserializable, Malformed) as error:
        raise ArgumentRefused(f"a structure can't hold this value: {error}") from None
