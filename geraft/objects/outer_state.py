"""OuterState: finds class attributes and global variables that commands change. No snapshot contains them."""

from __future__ import annotations

import dis
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple
from zlib import crc32

import msgpack

CONTAINERS = (list, dict, set, deque, tuple, frozenset, bytearray)
VALUE_MODULES = ("datetime", "decimal", "uuid", "fractions")
NO_DATA = msgpack.packb(None)
SMALL_BYTES = 1024
"""Maximum size of a value whose content is compared around each batch. A larger value is compared by its identity and
length, and by its content only before a snapshot."""


class Variable(NamedTuple):
    """A class attribute or a global variable. label: its name in messages."""

    label: str
    name: str
    is_of_class: bool


class _Seen(NamedTuple):
    shape: tuple[int, int]
    size_bytes: int
    checksum: int
    value: Any


class OuterState:
    """Watches the data in those class attributes and global variables whose names occur in the commands, or in the
    application's functions and classes that the commands name.

    Only a change between begin_batch() and end_batch() counts, and an assignment only if that code has one to this
    name. So the rest of the program may set these variables.

    changed: the variables that commands have changed, in the order in which they were found.
    """

    def __init__(self, kind: type, functions: Iterable[Callable[..., Any]]) -> None:
        self._kind = kind
        self._functions = list(functions)
        self._namespaces: list[Mapping[str, Any]] = []
        self._variables: dict[Variable, Mapping[str, Any]] = {}
        self._names_count = -1
        self._assigned: set[Variable] = set()
        self._classes: set[str] = set()  # the prefixes of their labels
        self._seen: dict[Variable, _Seen] = {}
        self._is_in_batch = False
        self.changed: list[Variable] = []

    def begin_batch(self) -> None:
        self._is_in_batch = True
        if self._variables or self._names_count != sum(map(len, self._namespaces)):
            self._look()

    def end_batch(self) -> bool:
        """Return whether commands have changed any variable so far."""
        self._is_in_batch = False
        if self._variables or self._names_count != sum(map(len, self._namespaces)):
            self.changed += self._look()
        return bool(self.changed)

    def check_large_values(self) -> None:
        """Compare the contents of the large values, too."""
        if not self._is_in_batch:
            self._look()
        self.changed += self._look(is_thorough=True)

    def _look(self, *, is_thorough: bool = False) -> list[Variable]:
        """Return the variables that have changed since the last call, unless they are in `changed` already."""
        known_classes = self._classes
        if self._names_count != sum(map(len, self._namespaces)):  # a name was defined
            self._find_variables()
        changed = []
        for variable, namespace in self._variables.items():
            value: Any = namespace.get(variable.name)
            before = self._seen.get(variable)
            shape = id(value), len(value) if issubclass(type(value), CONTAINERS) else 0
            is_skipped = before and before.size_bytes > SMALL_BYTES and before.shape == shape and not is_thorough
            if is_skipped or variable in self.changed:
                continue
            content = self._content_of(value)
            now = self._seen[variable] = _Seen(shape, len(content), crc32(content), value)
            if before is None:  # a new global variable or class may be defined below geraft.open
                is_changed = content != NO_DATA and variable.label.removesuffix(variable.name) in known_classes
            else:
                is_changed = before.checksum != now.checksum
            if is_changed and (variable in self._assigned or (before is not None and before.value is value)):
                changed.append(variable)
        return changed

    def _find_variables(self) -> None:
        # The names of attributes, and of global variables. A call of a class does not name its __init__.
        names: dict[bool, set[str]] = {True: {"__init__", "__post_init__"}, False: set()}
        assigned: set[tuple[bool, str]] = set()
        owners: dict[int, tuple[str, Mapping[str, Any], bool]] = {}
        visited: dict[int, Any] = {}
        own_inits = [vars(base).get("__init__") for base in self._kind.__mro__]
        waiting: list[Any] = [*self._kind.__mro__, *self._functions]
        while waiting:
            for value in waiting:
                visited[id(value)] = value
                if type(value) is FunctionType and self._is_application(value.__globals__.get("__name__")):
                    for step in _steps_of(value.__code__):
                        is_attribute = "GLOBAL" not in step.opname
                        names[is_attribute].add(step.argval)
                        if step.opname.startswith("STORE_"):
                            assigned.add((is_attribute, step.argval))
                    owners[id(value.__globals__)] = "", value.__globals__, False
                elif issubclass(type(value), type) and self._is_application(value.__module__):
                    owners[id(value)] = f"{value.__name__}.", vars(value), True
                elif type(value) is ModuleType and self._is_application(value.__name__):
                    owners[id(value)] = f"{value.__name__}.", vars(value), False
            found = {
                Variable(prefix + name, name, is_of_class): namespace
                for prefix, namespace, is_of_class in owners.values()
                for name in sorted(names[bool(prefix)])
                if name in namespace
            }
            reached = [*waiting, *(namespace.get(variable.name) for variable, namespace in found.items())]
            waiting = [
                code
                for value in reached
                for code in _code_in(value)
                if id(code) not in visited and not any(code is init for init in own_inits)
            ]
        self._variables = {one: namespace for one, namespace in found.items() if not _code_in(namespace.get(one.name))}
        self._assigned = {one for one in self._variables if (one.label != one.name, one.name) in assigned}
        self._namespaces = [namespace for _, namespace, _ in owners.values()]
        self._names_count = sum(map(len, self._namespaces))
        self._classes = {prefix for prefix, _, is_of_class in owners.values() if is_of_class}

    def _content_of(self, value: Any) -> bytes:
        """Return bytes that change with the value's data. The objects of libraries, such as loggers, have none."""
        try:
            content: bytes = msgpack.packb(value, default=self._data_of, buf_size=1024)
        except Exception:  # it may contain itself, and another thread may change it
            return b"%d items" % len(value) if issubclass(type(value), CONTAINERS) else NO_DATA
        return content

    def _data_of(self, value: Any) -> Any:
        kind = type(value)
        if issubclass(kind, CONTAINERS):
            return list(value)
        if kind in (int, count) or kind.__module__ in VALUE_MODULES:
            return repr(value)
        return getattr(value, "__dict__", None) if self._is_application(kind.__module__) else None

    def _is_application(self, module: object) -> bool:
        """Return whether the module belongs to the application, and not to geraft or a library."""
        package = str(module).partition(".")[0]
        if package == "geraft" or package in sys.stdlib_module_names:
            return False
        path = getattr(sys.modules.get(package), "__file__", None) or ""
        return package == self._kind.__module__.partition(".")[0] or "-packages" not in path


def _code_in(value: Any) -> list[Any]:
    """Return the functions, classes and modules that a value is or wraps. Uses no isinstance(), which would resolve
    lazy proxies such as Flask's request."""
    kind = type(value)
    if issubclass(kind, type):
        return list(value.__mro__)
    if kind is property:
        return [value.fget]
    if kind is FunctionType:
        return [value, *([value.__wrapped__] if "__wrapped__" in vars(value) else [])]
    if kind in (classmethod, staticmethod) or kind.__module__ == "geraft.objects.methods":
        return [getattr(value, "__wrapped__", None)]
    return [value] if kind is ModuleType else []


def _steps_of(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions that name an attribute or a global variable, also those of inner functions."""
    yield from (step for step in dis.get_instructions(code) if step.opcode in dis.hasname)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _steps_of(constant)
