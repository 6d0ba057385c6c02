"""Breaks a rule in one method, for the simulations of database writers and of turns."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest


class Mutation(NamedTuple):
    """`old` must occur once in the method. The search for the violation begins at `seed`, which finds it fast."""

    method: Callable[..., Any]
    old: str
    new: str
    violation: str
    mode: str
    seed: int


def break_method(mutation: Mutation, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the method the changed code until the test ends."""
    method, source = mutation.method, inspect.getsource(mutation.method)
    assert source.count(mutation.old) == 1, f"{method.__qualname__} has changed: update the mutation"
    source = source.replace("@property", "")
    defined: dict[str, Any] = {}
    exec(textwrap.dedent(source.replace(mutation.old, mutation.new)), method.__globals__, defined)
    monkeypatch.setattr(method, "__code__", defined[method.__name__].__code__)
