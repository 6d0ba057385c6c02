"""Finds encoded dataclasses that lack a field for which each node would compute another default.

The decoder refuses such a value, but a node that meets it in the log can only wait for a corrected class. So a starting
node searches its log, and the leader searches each new write. Neither decodes the values for this.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable
from functools import cache, lru_cache
from typing import Any, cast

from geraft.errors import ClassEdited
from geraft.objects.outcomes.entries import is_outcome, read_outcome
from geraft.objects.registry import by_kind, with_factories
from geraft.objects.values import pack, seal, unseal, why_default_varies


def check_added_fields(entries: Iterable[tuple[int, int, bytes]]) -> None:
    """Raise ClassEdited if a command stores such a value. entries: the result of logged_commands()."""
    if with_factories:
        for _, _, command in entries:
            if reason := why_field_is_missing(read_outcome(command).changes if is_outcome(command) else command):
                raise ClassEdited(reason)


def why_field_is_missing(packed: bytes) -> str:
    """Return why a value in these bytes can't be decoded alike by all nodes, and the remedy; "" if there is none."""
    for registered in list(with_factories.values()):
        name, present, schemas = _patterns(registered.name, registered.fields or ())
        if name not in packed or packed.count(name) == packed.count(present):
            continue
        found = {packed[one.end() : one.end() + int.from_bytes(one[0][1:])] for one in schemas.finditer(packed)}
        for schema in found:
            if reason := _why_unfit(cast(Hashable, registered.kind), schema):
                return reason
    return ""


@lru_cache(maxsize=256)
def _why_unfit(kind: Any, schema: bytes) -> str:
    try:
        return why_default_varies(by_kind[kind], unseal(schema)[1:])
    except Exception:  # the bytes only resemble a schema, or the user's factory has failed, as it will in the decoder
        return ""


@cache
def _patterns(name: str, fields: tuple[str, ...]) -> tuple[bytes, bytes, re.Pattern[bytes]]:
    """Return the encoded name of a dataclass, its present schema, and a pattern for the header of any of its schemas.

    A schema is a MessagePack binary that holds a checksum, and a list of the name and the fields.
    """
    header = rb"(?s)(?:\xc4.|\xc5..)(?=.{4}(?:[\x91-\x9f]|\xdc..)" + re.escape(pack(name)) + rb")"
    return pack(name), seal(name, *fields), re.compile(header)
