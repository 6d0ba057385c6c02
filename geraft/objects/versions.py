"""What callers know about the commands that the leader has, which may run an older class during a deploy."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary

from geraft.common.versions import FEATURE_LEVELS
from geraft.errors import Refused
from geraft.objects.methods import Method
from geraft.threads.native import fork_lock
from geraft.threads.single_flight import SingleFlight

AGAIN_SECONDS = 5.0
"""Interval at which the leader is asked again, while it lacks the newest form of a command."""

AnyMethod = Method[..., Any]


class KnownCommands:
    """The commands that the leader can run. All objects that use the same node or client share this cache."""

    def __init__(self) -> None:
        self.commands: set[bytes] = set()
        """The identifiers (see calls.seal_method) of the commands that the leader can run."""
        self.shorter: dict[AnyMethod, tuple[AnyMethod, float]] = {}
        """For each command that the leader lacks in its newest form: the form to call instead, and the time at which
        this cache entry expires."""
        self.asking = SingleFlight()
        self.asked: set[bytes] = set()
        """The identifiers of the commands about which the leader was asked at least once."""


_known: WeakKeyDictionary[Any, KnownCommands] = WeakKeyDictionary()


def capabilities_of(cluster: Any) -> KnownCommands:
    """Return the capabilities known for this node or client, which are kept as long as it exists."""
    with fork_lock():
        return _known.setdefault(cluster, KnownCommands())


def unsupported_call(message: str) -> Refused:
    """Return the error for a call that the code on the leader can't run. Callers expect a plain Refused."""
    error = Refused(message)
    error._is_unsupported_call = True
    return error


class ParameterMissing(Refused):
    """The leader lacks a parameter that the call passes. Nothing was written."""

    _is_unsupported_call = True


def why_level_too_low(needed: int, level: int) -> str:
    """Return the error text for a call that needs feature level `needed` while the cluster is at `level`, including
    the remedy."""
    return (
        f"it needs feature level {needed}, and the cluster has level {level}. The level rises once every member runs"
        f" geraft {FEATURE_LEVELS[needed].release} or later and no feature_level_max holds it; see geraft status"
    )


def call_as(older: AnyMethod, newer: AnyMethod, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[Any, ...]:
    """Convert the arguments of a call of `newer` for the version `older`. Raises ParameterMissing if the call passes
    a parameter that `older` lacks."""
    given = newer.given(args, kwargs)
    for name in given:
        if name not in older.parameters:
            wanted = f"version {newer.version} of it" if newer.version > older.version else "the class that knows it"
            raise ParameterMissing(
                f"{newer.attribute} can't be called with {name} before the leader has {wanted}: nothing was written."
                f" Omit {name} until the deploy is complete"
            )
    return older.bind((), given)
