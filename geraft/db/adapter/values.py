"""Parameters and column values, with the adapters and converters that are registered in the `sqlite3` module."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from sqlite3 import PrepareProtocol, adapters, converters
from typing import Any

RawRow = tuple[Any, ...]
# The name and the declared type of each column, as APSW reports them.
RawColumns = tuple[tuple[Any, ...], ...]
Description = tuple[tuple[str, None, None, None, None, None, None], ...]
Converters = list[tuple[int, Callable[[bytes], Any]]]

PLAIN_TYPES = frozenset({int, float, str, bytes, bool, type(None)})
_ADAPTER_KEYS = {kind: (kind, PrepareProtocol) for kind in PLAIN_TYPES}
_TYPE_IN_NAME = re.compile(r"\[([^\[\]]*)\]")
_END_OF_TYPE = re.compile(r"[ (]")


def is_storable(value: object) -> bool:
    """Return whether SQLite has a type for the value."""
    if value is None or isinstance(value, int | float | str):
        return True
    try:
        memoryview(value)  # type: ignore[arg-type]
    except TypeError:
        return False
    return True


def adapt_parameters(parameters: Any) -> Any:
    """Return bindings for APSW. They can be used repeatedly without calling an adapter again."""
    if type(parameters) is not tuple and type(parameters) is not list:
        if isinstance(parameters, dict):
            return _NamedParameters(parameters)
        if not hasattr(parameters, "__getitem__"):
            raise sqlite3.ProgrammingError("parameters are of unsupported type")
        parameters = [_item(parameters, index) for index in range(len(parameters))]
    for value in parameters:
        key = _ADAPTER_KEYS.get(type(value))
        if key is None or key in adapters:
            return [_adapt(value, number) for number, value in enumerate(parameters, 1)]
    return parameters


def _item(sequence: Any, index: int) -> Any:
    if isinstance(sequence, Mapping):
        raise sqlite3.ProgrammingError(f"named parameters must be in a dict, not in a {type(sequence).__name__}")
    return sequence[index]


def _adapt(value: Any, label: int | str) -> Any:
    key = _ADAPTER_KEYS.get(type(value))
    if key is not None and key not in adapters:
        return value
    value = sqlite3.adapt(value, PrepareProtocol, value)
    if not is_storable(value):
        raise sqlite3.ProgrammingError(
            f"Error binding parameter {label}: type '{type(value).__name__}' is not supported"
        )
    return value


class _NamedParameters(Mapping[str, Any]):
    """Named parameters that are adapted lazily, at their first use. The caller's dict may hold values that the
    statement does not use."""

    def __init__(self, given: dict[str, Any]) -> None:
        self._given = given
        self._adapted: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._adapted:
            try:
                value = self._given[name]
            except LookupError:
                raise sqlite3.ProgrammingError(f"You did not supply a value for binding parameter :{name}.") from None
            self._adapted[name] = _adapt(value, f":{name}")
        return self._adapted[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._given)

    def __len__(self) -> int:
        return len(self._given)


@dataclass(frozen=True, slots=True)
class Columns:
    """The columns of a result."""

    description: Description
    # The index of each column that may have a converter, the type in its name, and its declared type.
    types: tuple[tuple[int, str | None, str | None], ...]
    type_names: frozenset[str]

    def find_converters(self) -> Converters:
        """Return the index and the converter of each column for which a converter is currently registered."""
        if self.type_names.isdisjoint(converters):
            return []
        registered: dict[Any, Any] = converters
        return [
            (index, converter)
            for index, in_name, declared in self.types
            if (converter := registered.get(in_name) or registered.get(declared))
        ]


@lru_cache(maxsize=512)
def describe_columns(raw_columns: RawColumns, detect_types: int) -> Columns:
    """Apply PARSE_COLNAMES and PARSE_DECLTYPES to the columns."""
    description = []
    types = []
    for index, (name, declaration, *_) in enumerate(raw_columns):
        in_name = declared = None
        if detect_types & sqlite3.PARSE_COLNAMES and "[" in name:
            if found := _TYPE_IN_NAME.search(name):
                in_name = found[1].upper()
            name = name.partition("[")[0].removesuffix(" ")
        if detect_types & sqlite3.PARSE_DECLTYPES and declaration:
            declared = _END_OF_TYPE.split(declaration)[0].upper()
        description.append((name, None, None, None, None, None, None))
        if in_name is not None or declared is not None:
            types.append((index, in_name, declared))
    names = frozenset(name for _, *both in types for name in both if name is not None)
    return Columns(tuple(description), tuple(types), names)


def convert_row(row: RawRow, column_converters: Converters, text_factory: Callable[[bytes], Any]) -> RawRow:
    """Apply the converters, and `text_factory` to the text in the other columns."""
    values = list(row)
    if text_factory is not str:
        converted = {index for index, _ in column_converters}
        for index, value in enumerate(row):
            if type(value) is str and index not in converted:
                values[index] = text_factory(value.encode())
    for index, converter in column_converters:
        value = row[index]
        if value is not None:
            data = value.encode() if type(value) is str else _to_bytes(value)
            # In `sqlite3`, an empty value is None too, and never reaches the converter.
            values[index] = converter(data) if data else None
    return tuple(values)


def _to_bytes(value: bytes | int | float) -> bytes:
    """Return the value as SQLite casts it to a blob."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, int):
        return b"%d" % value
    digits, e, exponent = (b"%.15g" % value).partition(b"e")
    if digits.endswith(b"inf"):
        return digits.title()
    return (digits if b"." in digits else digits + b".0") + e + exponent
