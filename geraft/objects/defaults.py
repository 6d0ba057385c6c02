"""Defaults: the values that a node gives to the added fields of stored dataclasses (docs/internals/hazards.md).

The default in a class may be edited, so a node uses it only until the log has one. The first that the log gets counts.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import wraps
from typing import Any, Concatenate, Protocol

from geraft.common.no_ops import do_nothing
from geraft.objects.values import (
    ClassMismatch,
    Unserializable,
    VaryingDefault,
    class_default,
    give_default,
    pack_new,
    unpack,
)


class Defaults:
    """The encoded defaults of one node, by "type.field". Any thread may read the dicts, which are never changed.

    given: all defaults that the node has used, or has found in the log.
    unlogged: those that the applied entries lack. Another node's default may still replace them.
    is_logging: whether a running node writes these to the log.
    on_change: a function that is called before a new default is used.
    """

    def __init__(self) -> None:
        self.begin({})

    def begin(self, given: dict[str, bytes]) -> None:
        """Start with the defaults that earlier processes of the node have given."""
        self.given, self.is_logging = given, False
        self.on_change: Callable[[], None] = do_nothing
        self.follow({}, {})

    def give(self, name: str, field: dataclasses.Field[Any]) -> Any:
        """Return a new value for this field of the type `name`. Raises ClassMismatch."""
        key = f"{name}.{field.name}"
        try:
            if key not in self.given:
                self._change({key: pack_new(class_default(name, field))})
            return unpack(self.given[key])
        except Unserializable as error:
            raise VaryingDefault(f"stored values lack {key}, and its default can't be stored: {error}") from None
        except ClassMismatch as error:
            if key not in self.given:
                raise
            raise VaryingDefault(
                f"stored values keep the default that {key} had in an earlier deploy, also after a rollback. Keep the"
                f" type of that default, or give the field another name ({error})"
            ) from None

    def follow(self, logged: dict[str, bytes], assumed: dict[str, bytes]) -> bool:
        """Take the defaults of a state (see AppliedOutcomes). Return whether that has replaced a given one."""
        before, self._logged = self.given, logged
        self._change(assumed | logged)
        return not before.items() <= self.given.items()

    def _change(self, new: dict[str, bytes]) -> None:
        before, self.given = self.given, self.given | new
        self.unlogged = {key: one for key, one in self.given.items() if key not in self._logged}
        if self.given != before:
            self.on_change()


class HasDefaults(Protocol):
    defaults: Defaults


def with_defaults[Owner: HasDefaults, **Arguments, Result](
    method: Callable[Concatenate[Owner, Arguments], Result],
) -> Callable[Concatenate[Owner, Arguments], Result]:
    """Let all that a method decodes get the defaults of its node."""

    @wraps(method)
    def run(self: Owner, /, *arguments: Arguments.args, **options: Arguments.kwargs) -> Result:
        token = give_default.set(self.defaults.give)
        try:
            return method(self, *arguments, **options)
        finally:
            give_default.reset(token)

    return run
