"""Chooses the version of a command to send during a rolling upgrade, while some nodes have an older class."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

from geraft.common.versions import FEATURE_LEVELS
from geraft.errors import GeraftError, Refused
from geraft.objects.calls import pack_method_check, read_answer
from geraft.objects.methods import Method
from geraft.threads.native import fork_lock, monotonic
from geraft.threads.single_flight import SingleFlight

AGAIN_SECONDS = 5.0
"""Interval at which the members are asked again for their capabilities, while the newest version of a command can't
be used yet."""

AnyMethod = Method[..., Any]


class MemberCapabilities:
    """The commands that the members of a cluster can run. All objects that use the same node or client share this
    cache.
    """

    def __init__(self) -> None:
        self.commands: set[bytes] = set()
        """The identifiers (see calls.seal_method) of the commands that all members can run."""
        self.shorter: dict[AnyMethod, tuple[AnyMethod, float]] = {}
        """For each command with parameters that some members lack: the form without these parameters, to be called
        instead, and the time at which this cache entry expires."""
        self.asking = SingleFlight()
        self.asked: set[bytes] = set()
        """The identifiers of the commands about which the members were asked at least once."""


_known: WeakKeyDictionary[Any, MemberCapabilities] = WeakKeyDictionary()


def capabilities_of(cluster: Any) -> MemberCapabilities:
    """Return the capabilities known for this node or client, which are kept as long as it exists."""
    with fork_lock():
        return _known.setdefault(cluster, MemberCapabilities())


def unsupported_call(message: str) -> Refused:
    """Return the error for a call that the code on some members can't run. Callers expect a plain Refused."""
    error = Refused(message)
    error._is_unsupported_call = True
    return error


class ParameterMissing(Refused):
    """Some members lack a parameter that the call passes. Nothing was written."""

    _is_unsupported_call = True


def why_level_too_low(needed: int, level: int) -> str:
    """Return the error text for a call that needs feature level `needed` while the cluster is at `level`, including
    the remedy."""
    return (
        f"it needs feature level {needed}, and the cluster has level {level}. The level rises once every member runs"
        f" geraft {FEATURE_LEVELS[needed].release} or later and no feature_level_max holds it; see geraft status"
    )


class VersionSelector:
    """Selects the newest version of a command that every member has. Safe in any thread.

    It never selects a version older than one that the cluster has already used.

    seal: a function that returns a method's identifier in the log.
    ask_members: a function that sends a request to all members, and returns a dict from member id to answer or error.
    """

    def __init__(
        self, seal: Callable[[AnyMethod], bytes], ask_members: Callable[[bytes], Mapping[str, bytes | GeraftError]]
    ) -> None:
        self._seal = seal
        self._ask_members = ask_members
        self._chosen: dict[AnyMethod, tuple[AnyMethod, float]] = {}
        """A cache that maps the newest version of each command to the version to call instead, and the time at which
        this choice expires."""

    def choose(self, versions: Sequence[AnyMethod], in_use: Callable[[], int]) -> AnyMethod:
        """Return the version of a command to call now.

        versions: all versions of the command, the newest first.
        in_use: a function that asks the leader for the newest version that was ever called.

        Raises Refused if no version can be used. Errors of the requests to the leader and the members are passed on.
        """
        newest = versions[0]
        chosen, until = self._chosen.get(newest, (newest, 0.0))
        if monotonic() < until:
            return chosen
        used = in_use()
        chosen = (
            newest if used >= newest.version else self._known_to_all([one for one in versions if one.version >= used])
        )
        self._chosen[newest] = chosen, monotonic() + AGAIN_SECONDS
        return chosen

    def _known_to_all(self, versions: Sequence[AnyMethod]) -> AnyMethod:
        """Return the newest version that all members support. A member that does not answer is assumed to have the
        older class."""
        answers = self._ask_members(pack_method_check([self._seal(one) for one in versions]))
        why_not = {id: answer for id, answer in answers.items() if isinstance(answer, GeraftError)}
        replies = {id: read_answer(answer) for id, answer in answers.items() if not isinstance(answer, GeraftError)}
        for place, method in enumerate(versions):
            lacks = {id: known[place] for id, known in replies.items() if known[place]}
            if not lacks and (place or not why_not):
                return method
        reasons = "; ".join(f"{id}: {reason}" for id, reason in {**why_not, **lacks}.items())
        raise unsupported_call(f"not every member can run {versions[0].attribute}, so nothing was written: {reasons}")


def call_as(older: AnyMethod, newer: AnyMethod, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[Any, ...]:
    """Convert the arguments of a call of `newer` for the version `older`. Raises ParameterMissing if the call passes
    a parameter that `older` lacks."""
    given = newer.given(args, kwargs)
    for name in given:
        if name not in older.parameters:
            wanted = f"version {newer.version} of it" if newer.version > older.version else "the class that knows it"
            raise ParameterMissing(
                f"{newer.attribute} can't be called with {name} before every member has {wanted}: nothing was written."
                f" Omit {name} until all members are upgraded"
            )
    return older.bind((), given)
