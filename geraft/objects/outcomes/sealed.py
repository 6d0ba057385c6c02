"""Sealed values: the form in which a node stores the attributes of an object, and the changes that it applies to them.

A sealed container or dataclass is an instance of a subclass whose changing methods raise. It holds its real items, so a
query reads it at the speed of the plain type. Its `__class__` is the plain type, and so are all copies of it.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable
from functools import cache, cached_property
from itertools import repeat
from types import MemberDescriptorType
from typing import Any

from geraft.objects.outcomes.entries import CLEAR, SET, SPLICE, UPDATE
from geraft.objects.registry import by_kind
from geraft.objects.values import PLAIN, ClassMismatch, Unserializable

SCALARS = frozenset(PLAIN)
_OF_ALL = "__setitem__", "__delitem__", "clear", "pop"
_OF_DICTS = *_OF_ALL, "popitem", "setdefault", "update", "__ior__"
_OF_SEQUENCES = *_OF_ALL, "append", "extend", "insert", "remove", "reverse", "__iadd__", "__imul__"
MUTATORS: dict[Any, tuple[str, ...]] = {
    dict: _OF_DICTS,
    OrderedDict: (*_OF_DICTS, "move_to_end"),
    Counter: (*_OF_DICTS, "subtract"),
    list: (*_OF_SEQUENCES, "sort"),
    deque: (*_OF_SEQUENCES, "appendleft", "extendleft", "popleft", "rotate"),
    set: (
        *("add", "clear", "discard", "pop", "remove", "update", "__ior__", "__iand__", "__isub__", "__ixor__"),
        *("difference_update", "intersection_update", "symmetric_difference_update"),
    ),
}
"""The mutable container types, each with the methods that change it."""

RecordClass = Callable[[type, Iterable[Any]], type]
"""A function that returns the class for a sealed dataclass, from its plain type and the values of its fields."""


class ReadOnly(BaseException):
    """A sealed value was to be changed. It is no Exception, so that the user's code does not catch it."""


refusals: dict[object, list[ReadOnly]] = {}
"""For each running call, the list of each ReadOnly in this process. The user's code may catch one with a bare
`except:`, or cause it in a thread that drops its errors."""
set_class = vars(object)["__class__"].__set__


def refuse_change(value: Any, *_: Any, **__: Any) -> None:
    error = ReadOnly(f"this {value.__class__.__name__} is read-only")
    for noted in list(refusals.values()):
        noted.append(error)
    raise error


def _reduce(value: Any, protocol: Any) -> Any:
    kind = value.__class__
    if kind not in MUTATORS:
        return _make_record, (kind, fields_of(value))
    return kind, ((list(value), value.maxlen) if kind is deque else (kind(value),))


def _make_record(kind: type, fields: dict[str, Any]) -> Any:
    made: Any = object.__new__(kind)
    for name, value in fields.items():
        object.__setattr__(made, name, value)
    return made


@cache
def _has_setters(kind: type) -> bool:
    """Return whether a field of the dataclass is a property or another descriptor of the user."""
    found = (vars(base).get(name) for base in kind.__mro__ for name in by_kind[kind].fields or ())
    return any(hasattr(one, "__set__") and type(one) is not MemberDescriptorType for one in found)


def _set_fields(record: Any, fields: dict[str, Any]) -> None:
    """Set the fields of a sealed dataclass. Raises Unserializable if a setter does not keep a mutable value."""
    sealed_kind, kind = type(record), record.__class__
    if not _has_setters(kind):
        for name, value in fields.items():
            object.__setattr__(record, name, value)
        return
    set_class(record, kind)
    try:
        for name, value in fields.items():
            object.__setattr__(record, name, value)
            if value.__class__ in MUTATORS and getattr(record, name) is not value:
                raise Unserializable(f"{kind.__name__}.{name} returns another value than was assigned to it")
    finally:
        set_class(record, sealed_kind)


class _Unannounced:
    """Keeps the __init_subclass__ of a user's dataclass from running, as that may keep a registry."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        pass


def disguised_subclass(kind: Any, members: dict[str, Any]) -> type:
    """Return a subclass with these members, whose instances show, copy and pickle like those of `kind`."""
    disguise = {
        "__class__": kind,
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__new__": lambda _, *args, **kwargs: kind(*args, **kwargs),
        "__reduce_ex__": _reduce,
        "__slots__": (),
    }
    if kind is set:
        disguise["__repr__"] = lambda value: repr(set(value))
    metaclass: Any = type(kind)
    if any("__init_subclass__" in vars(base) for base in kind.__mro__[:-1]):
        # As a base, _Unannounced would change the layout, and an instance could no longer change its class.
        order = {"mro": lambda made: [made, _Unannounced, *kind.__mro__]}
        metaclass = type(metaclass.__name__, (metaclass,), order)
    made: type = metaclass(kind.__name__, (kind,), disguise | members)
    return made


sealed_kinds: dict[Any, Any] = {
    kind: disguised_subclass(kind, dict.fromkeys(names, refuse_change) | {"__slots__": ("_watch",)})
    for kind, names in MUTATORS.items()
}
"""The sealed subclass of each container type. The slot belongs to draft.py."""


@cache
def _sealed_record(kind: type) -> type:
    return disguised_subclass(kind, {"__setattr__": refuse_change, "__delattr__": refuse_change})


def is_record(kind: type) -> bool:
    """Return whether the type is a registered dataclass."""
    return kind in by_kind and by_kind[kind].fields is not None


def fields_of(record: Any) -> dict[str, Any]:
    return {name: getattr(record, name) for name in by_kind[record.__class__].fields or ()}


def sealed_copy(value: Any, record_class: RecordClass = lambda kind, _: _sealed_record(kind)) -> Any:
    """Return a sealed copy that shares only immutable parts with the value."""
    kind = value.__class__
    if kind in SCALARS:
        return value
    if kind is set or kind is frozenset:
        members = _sealed_keys(value)
        if kind is frozenset:
            return value if members is value else frozenset(members)
        made = set.__new__(sealed_kinds[set])
        set.update(made, members)
        return made
    is_container = kind in MUTATORS or kind is tuple
    if not (is_container or is_record(kind)):
        return value
    whole = value if is_container else fields_of(value)
    parts = whole.values() if isinstance(whole, dict) else whole
    if not (is_flat := SCALARS.issuperset(map(type, parts))):
        parts = list(map(sealed_copy, parts, repeat(record_class)))
    if kind is tuple:
        return tuple(parts)
    if not is_container:
        sealed_kind = kind if kind.__dataclass_params__.frozen else record_class(kind, parts)
        _set_fields(record := object.__new__(sealed_kind), whole if is_flat else dict(zip(whole, parts, strict=True)))
        return record
    made = kind.__new__(sealed_kinds[kind])
    if kind is list:
        list.extend(made, parts)
    elif kind is deque:
        deque.__init__(made, parts, value.maxlen)
    elif kind is OrderedDict:
        for key, part in zip(_sealed_keys(value), parts, strict=True):
            OrderedDict.__setitem__(made, key, part)
    else:
        keys = _sealed_keys(value)
        dict.update(made, value if is_flat and keys is value else zip(keys, parts, strict=True))
    return made


def _sealed_keys(whole: Any) -> Any:
    """Return the keys of a dict or set. A dataclass among them stays read-only for commands too."""
    return whole if SCALARS.issuperset(map(type, whole)) else list(map(sealed_copy, whole))


def apply_change(attributes: dict[str, Any], change: list[Any]) -> None:
    """Apply a decoded change to sealed attributes. Raises ClassMismatch for a field that this process lacks."""
    operation, path, key, value = change
    whole: Any = attributes
    for step in path:
        whole = whole[step] if isinstance(whole, dict | list | deque | tuple) else _changing_field(whole, step)
    if operation == SET:
        put(
            whole,
            key if type(key) in SCALARS else sealed_copy(key),
            value if type(value) in SCALARS else sealed_copy(value),
        )
    elif operation == SPLICE:
        splice(whole, key[0], key[1], sealed_copy(value))
    elif operation == UPDATE:
        dict.update(whole, sealed_copy(value))
    elif operation == CLEAR:
        _base_of(whole).clear(whole)
    elif isinstance(whole, set):
        set.discard(whole, key)
    elif key in whole:
        _base_of(whole).__delitem__(whole, key)


def _base_of(whole: Any) -> Any:
    """Return the type whose methods change a sealed container."""
    return dict if whole.__class__ is Counter else whole.__class__


def _changing_field(record: Any, name: str) -> Any:
    """Return a field that is about to change, and drop the record's cached properties."""
    fields = by_kind[record.__class__].fields or ()
    if name not in fields:
        raise ClassMismatch(f"{record.__class__.__name__}.{name} is not known here: restart with the newer class")
    attributes = getattr(record, "__dict__", {})
    for cached in attributes.keys() - fields:
        if isinstance(getattr(record.__class__, cached, None), cached_property):
            del attributes[cached]
    return getattr(record, name)


def put(whole: Any, key: Any, value: Any) -> None:
    """Set an item or a field of a sealed value, or add a key to a set."""
    kind = whole.__class__
    if kind is dict or kind is Counter:
        dict.__setitem__(whole, key, value)
    elif kind is OrderedDict:
        OrderedDict.__setitem__(whole, key, value)
    elif kind is set:
        set.add(whole, key)
    else:
        _changing_field(whole, key)
        _set_fields(whole, {key: value})


def splice(whole: Any, start: int, stop: int, items: list[Any]) -> None:
    """Replace a range of a sealed list or deque."""
    if isinstance(whole, list):
        list.__setitem__(whole, slice(start, stop), items)
        return
    deque.rotate(whole, -start)
    for _ in range(stop - start):
        deque.popleft(whole)
    deque.extendleft(whole, reversed(items))
    deque.rotate(whole, start)
