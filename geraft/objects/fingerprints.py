"""Fingerprints of a user's methods, by which a node detects that they were edited.

Code is compared by the bytecode that runs, because source files may be newer or absent. Docstrings, line numbers, and
the names of the method and its variables are ignored. A changed constant or default counts as an edit only if a source
file has changed too, because an unedited program may compute different values at each start.
"""

from __future__ import annotations

import dis
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from hashlib import blake2b
from types import CodeType
from typing import Any, NamedTuple

from geraft.objects.code_walk import OWN_CODE, CodeWalk, source_path
from geraft.objects.values import pack

BYTECODE = sys.implementation.cache_tag or sys.version
"""Identifies the bytecode format. Fingerprints can be compared only if they were computed with the same format."""
CONTAINERS = (list, dict, set, deque)


class Fingerprint(NamedTuple):
    """Digests of a method and of the functions and values that it refers to.

    code: maps each function name to the digests of all functions with that name.
    values: maps the name of each constant and default to its digest.
    files: maps each module that defines any of these to the path and the digest of its source file. Both are "" for a
    module without a file.
    """

    code: dict[str, list[str]]
    values: dict[str, str]
    files: dict[str, list[str]]


class SourceFiles:
    """A cache of the digests of source files. Each file is read once, because a deployment may replace it later."""

    def __init__(self) -> None:
        self._digests: dict[str, str] = {}

    def digest(self, path: str) -> str:
        """Return the digest of a file; "" if it can't be read."""
        if path not in self._digests:
            self._digests[path] = ""
            with suppress(OSError), open(path, "rb") as file:
                self._digests[path] = _digest(file.read())
        return self._digests[path]

    def of(self, modules: Iterable[str]) -> dict[str, list[str]]:
        """Return Fingerprint.files for these modules."""
        return {module: [path := source_path(module), self.digest(path)] for module in modules}


def is_user_code(function: Callable[..., Any]) -> bool:
    """Return whether the function is user code, and not part of geraft.

    geraft's own functions need no fingerprints, because their behaviour changes only with the feature level.
    """
    return not str(getattr(function, "__module__", "")).startswith("geraft.")


def fingerprint_method(kind: type, function: Callable[..., Any], sources: SourceFiles) -> Fingerprint:
    """Return the fingerprint of a method of the class, with the functions and constants that it refers to."""
    walk = CodeWalk(kind, function)
    code = {name: sorted({_digest(_describe_code(one)) for one in found}) for name, found in walk.code.items()}
    time_passed = getattr(kind, "time_passed", None)  # a new time_passed would run between the old calls
    code["self.time_passed, which is new or gone"] = [str(time_passed is not None and is_user_code(time_passed))]
    constants = {
        name: found
        for name, found in walk.values.items()
        if name.rpartition(".")[2].isupper() or issubclass(type(found[0]), Enum)
    }
    values = {name: _digest(sorted(map(_describe_value, found))) for name, found in (constants | walk.settings).items()}
    return Fingerprint(code, values, sources.of(walk.modules))


def fingerprint_attributes(first: dict[str, Any], second: dict[str, Any]) -> dict[str, str]:
    """Return the digests of the initial attributes by name, for Fingerprint.values.

    first, second: the attributes of two newly created objects. Only attributes that are equal in both get a digest.
    """
    described = {name: _describe_value(value) for name, value in first.items() if name in second}
    return {f"self.{name}": _digest(text) for name, text in described.items() if text == _describe_value(second[name])}


def digest_outer_containers(kind: type, functions: Iterable[Callable[..., Any]]) -> dict[str, str]:
    """Return digests of the class-level and module-level lists, dicts and sets that these methods refer to, by name."""
    found = {name: values for function in functions for name, values in CodeWalk(kind, function).values.items()}
    return {
        name: _digest([(len(value), _describe_value(value)) for value in containers])
        for name, values in found.items()
        if (containers := [value for value in values if issubclass(type(value), CONTAINERS)])
    }


def edited_parts(earlier: Fingerprint, present: Fingerprint, sources: SourceFiles, *, has_failed: bool) -> list[str]:
    """Return the names of the functions, values or files that were edited between two fingerprints.

    A name that occurs in only one of the fingerprints does not count as edited, because its module may be loaded later.

    has_failed: whether a call of the earlier code has raised, perhaps because a name was missing. If so, every change
    of that code's source files counts as an edit.
    """
    edited = set()
    for name in earlier.code.keys() & present.code.keys():
        before, now = set(earlier.code[name]), set(present.code[name])
        is_of_class = name == OWN_CODE or name.startswith("self.")  # others may share a name with later modules
        if before != now and (is_of_class or not (before < now or now < before)):
            edited.add(name)
    changed_files = {
        path
        for module, (path, digest) in earlier.files.items()
        if digest != (present.files[module][1] if module in present.files else sources.digest(path))
    }
    lacks_file = not all(digest for _, digest in earlier.files.values())
    if changed_files or lacks_file:
        common = earlier.values.keys() & present.values.keys()
        edited |= {name for name in common if earlier.values[name] != present.values[name]}
    if has_failed and not edited:
        edited = changed_files
        if lacks_file:
            edited |= (present.code.keys() - earlier.code.keys()) | (present.values.keys() - earlier.values.keys())
    return sorted(edited)


def _describe_value(value: Any) -> str:
    """Describe a value by a text that is the same in every process. If no such text exists, describe only its type."""
    kind = type(value)
    if issubclass(kind, Enum):
        return _describe_value(value.value)
    if kind is re.Pattern:
        return repr((value.pattern, value.flags))
    if kind in (list, tuple):
        value = [one.value if issubclass(type(one), Enum) else one for one in value]
    if kind.__module__ in ("builtins", "collections", "datetime", "decimal", "uuid"):
        with suppress(Exception):  # it may hold any object, and another thread may change it
            return _digest(pack(value))
    return kind.__name__


def _describe_code(value: Any) -> str:
    """Describe code or one of its constants by a text that is the same in every process."""
    if isinstance(value, CodeType):
        steps = [(step.opname, _argument_of(step, value)) for step in dis.get_instructions(value)]
        return repr((steps, value.co_exceptiontable))
    if isinstance(value, tuple):
        return repr([*map(_describe_code, value)])
    if isinstance(value, frozenset):
        return repr(sorted(map(_describe_code, value)))
    return hex(value) if type(value) is int else repr(value)


def _argument_of(step: dis.Instruction, code: CodeType) -> Any:
    """Return what an instruction refers to: a constant by its value, and a local variable by its position."""
    if step.arg is not None and step.opcode in dis.hasconst:
        return _describe_code(code.co_consts[step.arg])
    return step.arg if step.opcode in dis.haslocal else step.argval


def _digest(value: object) -> str:
    return blake2b(value if isinstance(value, bytes) else ascii(value).encode(), digest_size=8).hexdigest()
