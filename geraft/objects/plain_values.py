"""Conversion of values such as a StrEnum, a SafeString or a lazy translation to the built-in types that they equal.

Structures refuse such values, because they would come back as another type. Names, cache keys and the calls of tasks
are converted instead, as Redis and JSON do it.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from contextlib import suppress
from datetime import date, datetime
from typing import Any

from geraft.objects.registry import by_kind
from geraft.objects.values import PLAIN, Unserializable, pack


def plain_scalar(value: Any) -> Any:
    """Convert an instance of a subclass of str, bytes, int, float, date or datetime to that base type.

    Lazy text becomes str. Any other value is returned unchanged.
    """
    kind = type(value)
    if kind is str or kind in PLAIN:
        return value
    if issubclass(kind, str):
        return str.__str__(value)  # str() of an enum would return its name
    for base in (int, float, bytes):
        if issubclass(kind, base):
            return base(value)
    if issubclass(kind, date) and kind not in (date, datetime):
        day = value.year, value.month, value.day
        if not issubclass(kind, datetime):
            return date(*day)
        clock = value.hour, value.minute, value.second, value.microsecond
        return datetime(*day, *clock, value.tzinfo, fold=value.fold)
    if not isinstance(value, type) and callable(getattr(value, "casefold", None)):
        return str.__str__(str(value))  # types that behave like text, such as lazy translations
    return value


def plain_value(value: Any) -> Any:
    """Convert the scalars, and the subclasses of dict and list, in a value that can't be serialised as it is.

    Registered types are kept. So is whatever has no equal plain form, and the write of the value then refuses it.
    """
    with suppress(Exception):  # the code of the value's class may raise
        try:
            pack(value)
        except Unserializable:
            return _converted(value)
    return value


def _converted(value: Any) -> Any:
    kind = type(value)
    if kind in by_kind:
        return value
    if issubclass(kind, dict):
        if dict(value.items()) != value:  # the items of a QueryDict lack all but the last value of each key
            return value
        pairs = [(_converted(key), _converted(part)) for key, part in value.items()]
        return kind(dict(pairs)) if kind in (OrderedDict, Counter) else dict(pairs)
    if issubclass(kind, list):
        return list(map(_converted, value))
    return kind(map(_converted, value)) if kind in (tuple, set, frozenset) else plain_scalar(value)
