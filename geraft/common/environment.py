"""Reading values from environment variables and command lines, where users often leave quotes and spaces."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TypeVar

from geraft.errors import ConfigError

Value = TypeVar("Value")

QUOTES = ('""', "''", "\u201c\u201d")


def typed(text: str) -> str:
    """Remove what environment files leave around a value: quotes, spaces, a carriage return, a byte-order mark."""
    text = text.strip().strip("\ufeff").strip()
    return text[1:-1].strip() if len(text) > 1 and text[0] + text[-1] in QUOTES else text


def typed_path(text: str) -> str:
    """Strip quotes and spaces from a path like `typed`, and expand ~. Raises ValueError for an unexpanded variable
    or an unpaired quote.

    If a file or directory has exactly the given text as its path, the text is returned unchanged, because an earlier
    release may have created it.
    """
    if os.path.lexists(text):
        return text
    path = os.path.expanduser(typed(text))
    if path[:1] in ("~", "$") or "${" in path or {path[:1], path[-1:]} & set("".join(QUOTES)):
        raise ValueError(f"{text!r} has an unexpanded variable, or a quote at one end only: write the whole path")
    return path


def from_environment(name: str, read: Callable[[str], Value], default: Value, what: str) -> Value:
    """Parse an environment variable with `read`; return the default if it is unset or empty.

    Raises ConfigError, with the variable's name and value, if `read` raises ValueError.

    what: a description of the expected value, for that error message.
    """
    text = typed(os.environ.get(name, ""))
    if not text:
        return default
    try:
        return read(text)
    except ValueError:
        raise ConfigError(f"{name} must be {what}, not {text!r}") from None


def whole_number(least: int, most: int) -> Callable[[str], int]:
    """Return a parser for from_environment that accepts whole numbers from least to most."""

    def read(text: str) -> int:
        if not least <= int(text) <= most:
            raise ValueError
        return int(text)

    return read
