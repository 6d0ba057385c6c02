"""OuterState: finds class attributes and global variables that commands change.

The search serves classes without the keyword `replicated_variables`. It is frozen: programs rely on what it finds, and
a class for which it is wrong declares its variables.
"""

from __future__ import annotations

import dis
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary
from zlib import crc32

import msgpack

from geraft.objects.lazy_set_up import NamesInFunction, find_set_up, repeat_set_up, share_a_value
from geraft.objects.shared_values import find_links

CONTAINERS = (list, dict, set, deque, tuple, frozenset, bytearray)
VALUE_MODULES = ("datetime", "decimal", "uuid", "fractions")
INERT_MODULES = ("logging", "os", "pathlib", "re")
"""The libraries whose objects a repeated set-up may use. Others, such as a random generator, may have hidden state."""
VARYING_NAMES = {"random", "secrets", "time", "today", "now", "utcnow", "localdate", "localtime"}
"""The names by which a set-up uses chance or a clock. Its result may be the same at once, but not after a restart."""
NO_DATA = msgpack.packb(None)
SMALL_BYTES = 1024
"""Maximum size of a value whose content is compared around each batch. A larger value is compared by its identity and
length, and by its content only before a snapshot."""


class Variable(NamedTuple):
    """A class attribute or a global variable.

    owner: "module:Class" or "module:". The name of the replicated class's own module is left out, because that module
    may be __main__ in one process and not in another.
    """

    owner: str
    name: str

    @property
    def is_of_class(self) -> bool:
        return not self.owner.endswith(":")

    @property
    def entry(self) -> str:
        """The variable as it is written in `replicated_variables`."""
        return f"{self.owner}{'.' if self.is_of_class else ''}{self.name}".removeprefix(":")

    def __str__(self) -> str:
        module, _, kind = self.owner.partition(":")
        if kind:
            return f"the class attribute {kind.rpartition('.')[2]}.{self.name}"
        return f"the global variable {module}.{self.name}" if module else f"the global variable {self.name}"


class FirstDict(NamedTuple):
    """A dict in a variable, as it was before any command or snapshot has changed it."""

    keys: tuple[Any, ...] = ()
    default_factory: Any = None


SetUps = dict[Variable, frozenset[Variable]]
"""The global variables that hold lazy set-up, each with the variables that its set-up function uses."""

_by_class: WeakKeyDictionary[type, tuple[list[Variable], dict[Variable, FirstDict], SetUps]] = WeakKeyDictionary()
"""These findings outlive a node, as the variables do. The next node of the process may replay the same commands, and
see no change."""


class _Fingerprint(NamedTuple):
    shape: tuple[int, int]
    size_bytes: int
    checksum: int
    value: Any


class OuterState:
    """Watches the data in those class attributes and global variables whose names occur in the commands, or in the
    application's functions and classes that the commands name.

    Only a change between begin_batch() and end_batch() counts, and an assignment only if that code has one to this
    name. So the rest of the program may set these variables. Lazy set-up does not count either.

    changed: the variables that commands have changed, in the order in which they were found.
    """

    def __init__(self, kind: type, functions: Iterable[Callable[..., Any]]) -> None:
        self._kind = kind
        self._functions = list(functions)
        self._owners: dict[str, Any] = {}  # classes, and the dicts of modules
        self._declared_owners: dict[str, Any] = {}
        self._names_in: dict[FunctionType, NamesInFunction] = {}
        self._dotted_owners: set[str] = set()  # those whose variables the code may name as attributes
        self._namespaces: list[Mapping[str, Any]] = []
        self._variables: dict[Variable, Mapping[str, Any]] = {}
        self._names_count = -1
        self._assigned_attributes: set[str] = set()
        self._assigned_globals: set[str] = set()
        self._seen_owners: set[str] = set()
        self._seen: dict[Variable, _Fingerprint] = {}
        self._is_in_batch = False
        self.changed, self._first_dicts, self._set_ups = _by_class.setdefault(kind, ([], {}, {}))

    # Changes

    def begin_batch(self) -> None:
        self._is_in_batch = True
        if self._variables or self._names_count != sum(map(len, self._namespaces)):
            self._look()

    def end_batch(self) -> None:
        self._is_in_batch = False
        if self._variables or self._names_count != sum(map(len, self._namespaces)):
            self._note_changes(self._look())

    def check_large_values(self) -> None:
        """Compare the contents of the large values, too."""
        if not self._is_in_batch:
            self._look()
        self._note_changes(self._look(is_thorough=True))

    def mark_as_changed(self, *variables: Variable) -> None:
        self.changed += [variable for variable in variables if variable not in self.changed]

    def _look(self, *, is_thorough: bool = False) -> dict[Variable, bool]:
        """Return the variables that have changed since the last call, unless they are in `changed` already.

        The value for each variable is whether it was None before.
        """
        self._find_new_variables()
        known_owners, self._seen_owners = self._seen_owners, set(self._owners)
        changed = {}
        for variable, namespace in self._variables.items():
            value: Any = namespace.get(variable.name)
            before = self._seen.get(variable)
            shape = id(value), len(value) if issubclass(type(value), CONTAINERS) else 0
            is_skipped = before and before.size_bytes > SMALL_BYTES and before.shape == shape and not is_thorough
            if is_skipped or variable in self.changed:
                continue
            content = self._content_of(value)
            now = self._seen[variable] = _Fingerprint(shape, len(content), crc32(content), value)
            if before is None:  # a new global variable or class may be defined below geraft.open
                is_changed = content != NO_DATA and variable.is_of_class and variable.owner in known_owners
            else:
                is_changed = before.checksum != now.checksum
            if is_changed and (self.is_assigned(variable) or (before is not None and before.value is value)):
                changed[variable] = before is not None and before.value is None
        return changed

    # Lazy set-up

    def _note_changes(self, changes: dict[Variable, bool]) -> None:
        """Mark the variables that _look() has returned as changed, except those that hold lazy set-up."""
        if not changes:
            return
        by_setter: dict[FunctionType, list[Variable]] = {}
        for variable, was_none in changes.items():
            setter = self._find_set_up(variable) if was_none else None
            if setter is None:
                self.mark_as_changed(variable)
            else:
                by_setter.setdefault(setter, []).append(variable)
        unproven = dict(changes)
        try:
            for setter, variables in by_setter.items():
                search = OuterState(self._kind, [setter])
                search._find_new_variables()
                if self._is_repeatable(setter, variables, search):
                    for variable in variables:
                        self._set_ups[variable] = frozenset(search._variables)
                        del unproven[variable]
        finally:  # also after an interrupt, as _look() reports each change only once
            self.mark_as_changed(*unproven)
        self._mark_dependent_set_ups()

    def _find_set_up(self, variable: Variable) -> FunctionType | None:
        methods = getattr(self._kind, "_geraft_methods", {}).values()
        with_queries = OuterState(self._kind, [*self._functions, *(method.function for method in methods)])
        with_queries._find_new_variables()
        return find_set_up(variable.name, self._variables[variable], with_queries._names_in)

    def _is_repeatable(self, setter: FunctionType, variables: list[Variable], search: OuterState) -> bool:
        """Return whether the function gives the variables their present values again, as a new process needs it to.

        Only a second run shows that: the command that has called the function may have changed its result since.
        search: the search that began at this function.
        """
        values = {one.name: self._variables[one].get(one.name) for one in variables}
        helpers = [one for one in search._names_in if one is not setter and one.__globals__ is setter.__globals__]
        used = search.used_values().values()
        # The second run must change neither state nor the real values, and must not open a second connection.
        if (
            any(one in self.changed for one in search._variables)
            or any(values.keys() & search._names_in[helper].read for helper in helpers)
            or not self._is_only_data(values)
            or not self._is_only_data([one for one in used if type(one).__module__.split(".")[0] not in INERT_MODULES])
            or any(VARYING_NAMES & names.read for names in search._names_in.values())
        ):
            return False
        # A function that reads its variable may be a counter, which only a further call reveals.
        times = 2 if values.keys() & self._names_in[setter].read else 1
        return all(
            self._content_of(repeated) == self._content_of(values) and not share_a_value(values, repeated)
            for repeated in repeat_set_up(setter, values, times)
        )

    def _is_only_data(self, value: Any) -> bool:
        """Return whether _content_of() covers the whole value, so that it holds no object of a library."""

        def data_of(part: Any) -> Any:
            if (data := self._data_of(part)) is None:
                raise TypeError
            return data

        try:
            msgpack.packb(value, default=data_of)
        except Exception:  # as in _content_of
            return False
        return True

    def check_set_ups(self, state: Any) -> None:
        """Mark lazy set-up as changed if it shares a value with the state, through which commands may change it."""
        if set_ups := [one for one in self._set_ups if one not in self.changed]:
            rest = vars(state) | self._values_of(self.changed)
            for path, source in find_links(rest, self._values_of(set_ups)):
                if source[0] in rest:
                    self.mark_as_changed(path[0])
            self._mark_dependent_set_ups()

    def _mark_dependent_set_ups(self) -> None:
        """Mark lazy set-up as changed if it was computed from state, or if a stored flag may record it as done."""
        if self._set_ups and bool in map(type, self._values_of(self.changed).values()):
            self.mark_as_changed(*self._set_ups)
        while dependent := [one for one, used in self._set_ups.items() if not used.isdisjoint(self.changed)]:
            self.mark_as_changed(*dependent)
            for variable in dependent:
                del self._set_ups[variable]

    def _values_of(self, variables: list[Variable]) -> dict[Any, Any]:
        return {one: self.namespace_of(one).get(one.name) for one in variables}

    # Access to the variables

    def used_values(self) -> dict[Variable, Any]:
        """Return the values of all variables that the search finds."""
        self._find_new_variables()
        return self._values_of(list(self._variables))

    def find_owner(self, module: str, class_name: str) -> Any:
        """Return a class that the commands use, or for "" the dict of a module; None if the search has not found it."""
        self._find_new_variables()
        return self._owners.get(f"{'' if module == self._kind.__module__ else module}:{class_name}")

    def names_of(self, variable: Variable) -> list[tuple[Mapping[str, Any], str]]:
        """Return the name of the variable and the global name of its class, if any, each with its namespace."""
        names = [(self.namespace_of(variable), variable.name)]
        module, _, class_name = variable.owner.partition(":")
        namespace = self._owners.get(f"{module}:", {})
        if namespace.get(class_name) is self.owner_of(variable):
            names.append((namespace, class_name))
        return names

    def owner_of(self, variable: Variable) -> Any:
        return self._owners[variable.owner]

    def add_variable(self, owner: Any, name: str) -> Variable:
        """Make a declared variable accessible. owner: its class, or the dict of its module."""
        variable = Variable(self._owner_name(owner), name)
        self._owners[variable.owner] = self._declared_owners[variable.owner] = owner
        self.first_dict(variable)
        return variable

    def class_attribute(self, name: str) -> Variable:
        """Return the attribute that the replicated class has or inherits under this name. It need not exist."""
        kind = next((base for base in self._kind.__mro__ if name in vars(base)), self._kind)
        return Variable(self._owner_name(kind), name)

    def namespace_of(self, variable: Variable) -> Mapping[str, Any]:
        self._find_new_variables()
        return _namespace_of(self._owners.get(variable.owner, {}))

    def first_dict(self, variable: Variable) -> FirstDict:
        """Describe the variable's value at the first call for it. The result is empty for a value that is no dict."""
        if variable not in self._first_dicts:
            value: Any = self.namespace_of(variable).get(variable.name)
            keys = tuple(value) if issubclass(type(value), dict) else ()
            self._first_dicts[variable] = FirstDict(keys, value.default_factory if type(value) is defaultdict else None)
        return self._first_dicts[variable]

    def has_set_up_a_library(self) -> bool:
        """Return whether a variable that commands assign holds an object without data, such as a compiled pattern."""
        values = [namespace.get(one.name) for one, namespace in self._variables.items() if self.is_assigned(one)]
        return any(value is not None and self._content_of(value) == NO_DATA for value in values)

    def is_assigned(self, variable: Variable) -> bool:
        """Return whether the code of the commands assigns to the variable's name, or deletes it."""
        if variable.owner in self._dotted_owners and variable.name in self._assigned_attributes:
            return True
        return not variable.is_of_class and variable.name in self._assigned_globals

    def can_hold_data(self, variable: Variable) -> bool:
        """Return whether the variable exists and is no function or class, or commands create it in a class."""
        namespace = self.namespace_of(variable)
        if variable.name in namespace:
            return not _code_in(namespace[variable.name])
        return variable.is_of_class and variable.owner in self._owners and self.is_assigned(variable)

    def assign(self, variable: Variable, value: Any) -> None:
        if variable.is_of_class:
            setattr(self._owners[variable.owner], variable.name, value)
        else:
            self._owners[variable.owner][variable.name] = value

    def delete(self, variable: Variable) -> None:
        if not variable.is_of_class:
            self._owners[variable.owner].pop(variable.name, None)
        elif variable.name in self.namespace_of(variable):
            delattr(self._owners[variable.owner], variable.name)

    # The search in the code

    def _find_new_variables(self) -> None:
        """Search the code again if a name was defined since the last search."""
        if self._names_count == sum(map(len, self._namespaces)):
            return
        attributes = {"__init__", "__post_init__"}  # a call of a class does not name its __init__
        global_names: set[str] = set()
        places: dict[int, tuple[Any, set[str]]] = {}  # owners, each with the names by which the code may use it
        visited: dict[int, Any] = {}
        own_inits = [vars(base).get("__init__") for base in self._kind.__mro__]
        waiting: list[Any] = [*self._kind.__mro__, *self._functions]
        while waiting:
            for value in waiting:
                visited[id(value)] = value
                if type(value) is FunctionType and self._is_application(value.__globals__.get("__name__")):
                    in_function = self._names_in[value] = NamesInFunction(set(), set())
                    for step in _steps_of(value.__code__):
                        is_global = "GLOBAL" in step.opname
                        (global_names if is_global else attributes).add(step.argval)
                        if step.opname.startswith(("STORE_", "DELETE_")):
                            (self._assigned_globals if is_global else self._assigned_attributes).add(step.argval)
                            if is_global:
                                in_function.assigned.add(step.argval)
                        else:
                            in_function.read.add(step.argval)
                    places[id(value.__globals__)] = value.__globals__, global_names
                elif issubclass(type(value), type) and self._is_application(value.__module__):
                    places[id(value)] = value, attributes
                elif type(value) is ModuleType and self._is_application(value.__name__):
                    places[id(value)] = vars(value), attributes
            found = {
                Variable(self._owner_name(owner), name): _namespace_of(owner)
                for owner, names in places.values()
                for name in sorted(names)
                if name in _namespace_of(owner)
            }
            reached = [*waiting, *(namespace.get(variable.name) for variable, namespace in found.items())]
            waiting = [
                code
                for value in reached
                for code in _code_in(value)
                if id(code) not in visited and not any(code is init for init in own_inits)
            ]
        # A variable that was deleted stays, so that its deletion counts as a change.
        self._variables |= {one: namespace for one, namespace in found.items() if not _code_in(namespace.get(one.name))}
        self._owners = {self._owner_name(owner): owner for owner, _ in places.values()} | self._declared_owners
        self._dotted_owners = {self._owner_name(owner) for owner, names in places.values() if names is attributes}
        self._namespaces = [_namespace_of(owner) for owner, _ in places.values()]
        self._names_count = sum(map(len, self._namespaces))
        for variable in list(self._variables):
            self.first_dict(variable)

    def _owner_name(self, owner: Any) -> str:
        module, kind = (owner.get("__name__"), "") if type(owner) is dict else (owner.__module__, owner.__qualname__)
        return f":{kind}" if module == self._kind.__module__ else f"{module}:{kind}"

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


def _namespace_of(owner: Any) -> Mapping[str, Any]:
    return owner if type(owner) is dict else vars(owner)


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
