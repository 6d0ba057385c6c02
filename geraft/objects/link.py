"""How an object that stands for one in a cluster reaches it, and what its methods do."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, Self, TypeVar, cast
from weakref import WeakSet

from geraft.errors import AnswerLost, ArgumentRefused, ConfigError, GeraftError, ReadFailed, Refused
from geraft.objects.batch_sender import Sender
from geraft.objects.calls import (
    ask_what_is_known,
    ask_what_is_used,
    pack_at_once,
    pack_call,
    read_answer,
    seal_method,
)
from geraft.objects.command_future import Later
from geraft.objects.methods import Arguments, Command, CommandCall, Method, Query, QueryCall, all_or_raise
from geraft.objects.versions import AGAIN_SECONDS, Versions, call_as, known_of
from geraft.threads.native import fork_lock, monotonic
from geraft.threads.single_flight import SingleFlight
from geraft.threads.waiters import check_timeout

if TYPE_CHECKING:
    from geraft.node.opened_node import OpenedNode
    from geraft.node.raft_node import RaftNode

P = ParamSpec("P")
R = TypeVar("R")

SOON_SECONDS = 0.25
"""For so long a first call waits for what each of the members knows; one that says nothing is taken to know all."""
LATER_SECONDS = 5.0
"""How long a call for later may take if nobody says so, as that of a node."""
CONSISTENCIES = ("linearizable", "lease", "stale")


class Cluster(Protocol):
    """What an object can be reached through: a RaftNode or a Client."""

    def apply(self, command: bytes, /) -> bytes: ...

    def commit(self, command: bytes, /) -> int: ...

    def read(self, request: bytes, /) -> bytes: ...


class _Way:
    """What all objects share that came from one: the cluster, and a session in it. owned: end the node with it."""

    def __init__(self, cluster: Any, owned: bool) -> None:
        self.cluster = cluster
        self.owned = owned
        self.sealed: dict[Method[..., Any], bytes] = {}
        known = known_of(cluster)
        self.known, self.shorter = known.commands, known.shorter
        self.kept: dict[str, Any] = {}
        self.versions: dict[type, Versions] = {}
        self.senders: WeakSet[Sender] = WeakSet()
        self._session: Any = None

    def session(self) -> Any:
        """For writes that are applied once: the node's, opened by the first, or the client itself, which has one."""
        if not hasattr(self.cluster, "session"):
            if self.cluster.exactly_once:
                return self.cluster
            raise ConfigError("exactly_once is for the client to know: make it with Client(..., exactly_once=True)")
        with fork_lock():
            if self._session is None:
                self._session = self.cluster.session()
            return self._session

    def close(self) -> None:
        with fork_lock():
            senders = list(self.senders)
        for sender in senders:
            if sender.pid == os.getpid():
                sender.finish()  # or what nobody waits for would be lost without a word
        if self._session is not None:
            self._session.close()
        if self.owned:
            self.cluster.stop()


class Link:
    """The cluster that holds the object, and how its methods are to be called there."""

    def __init__(
        self,
        way: _Way,
        kind: Any,
        timeout_seconds: float | None,
        consistency: str,
        exactly_once: bool,
        freshness: Mapping[str, float] | None = None,
    ) -> None:
        if consistency not in CONSISTENCIES:
            raise ConfigError(f"consistency must be one of {', '.join(CONSISTENCIES)}, not {consistency!r}")
        if timeout_seconds is not None:
            check_timeout(timeout_seconds)
        self._way = way
        self._kind = kind
        self._timeout_seconds = timeout_seconds
        self._consistency = consistency
        self._exactly_once = exactly_once
        self._freshness = freshness or {}
        """What stale queries must have seen: a min_index, a max_age_seconds, or both."""
        writer = way.session() if exactly_once else way.cluster
        limit = {} if timeout_seconds is None else {"timeout_seconds": timeout_seconds}
        self._apply = apply = writer.apply
        self.apply = apply if timeout_seconds is None else lambda command: apply(command, timeout_seconds)
        self.commit = partial(writer.commit, **limit) if limit else writer.commit
        self.read = partial(way.cluster.read, consistency=consistency, **self._freshness, **limit)
        self.known = way.known
        self.kept = way.kept
        self._choosing = SingleFlight()
        self._has_chosen = False
        self._sender: Sender | None = None

    @classmethod
    def to(
        cls,
        cluster: Any,
        kind: type,
        timeout_seconds: float | None = None,
        consistency: str = "linearizable",
        exactly_once: bool = False,
        *,
        owned: bool = False,
    ) -> Self:
        """The link by which objects of that class reach the cluster. owned: the node ends with the object."""
        if not all(callable(getattr(cluster, name, None)) for name in ("apply", "commit", "read")):
            raise ConfigError(f"{kind.__name__}.over takes a RaftNode or a Client, not {cluster!r}")
        return cls(_Way(cluster, owned), kind, timeout_seconds, consistency, exactly_once)

    def changed(
        self,
        timeout_seconds: float | None,
        consistency: str | None,
        exactly_once: bool | None,
        min_index: int | None,
        max_age_seconds: float | None,
    ) -> Link:
        """The same way, with these options where they are given."""
        given = {"min_index": min_index or None, "max_age_seconds": max_age_seconds}
        freshness = {name: value for name, value in given.items() if value is not None}
        if consistency is None:
            consistency = "stale" if freshness else self._consistency
        if consistency == "stale":
            kept = {name: value for name, value in self._freshness.items() if name != "min_index" or min_index is None}
            freshness = {**kept, **freshness}
        return Link(
            self._way,
            self._kind,
            self._timeout_seconds if timeout_seconds is None else timeout_seconds,
            consistency,
            self._exactly_once if exactly_once is None else exactly_once,
            freshness,
        )

    def wait_until_applied(self, index: int, timeout_seconds: float | None) -> int:
        seconds = self._timeout_seconds if timeout_seconds is None else timeout_seconds
        limit = {} if seconds is None else {"timeout_seconds": seconds}
        applied: int = self._way.cluster.wait_until_applied(index, **limit)
        return applied

    def catch_up(self) -> None:
        """Block until the node here has applied all that was answered before."""
        limit = {} if self._timeout_seconds is None else {"timeout_seconds": self._timeout_seconds}
        cluster = self._way.cluster
        cluster.wait_until_applied(cluster.read_index(**limit), **limit)

    def node(self) -> RaftNode | OpenedNode:
        if not hasattr(self._way.cluster, "session"):
            raise ConfigError(
                f"this {self._kind.__name__} is reached through a client, which has no node: ask the client"
            )
        return cast("RaftNode | OpenedNode", self._way.cluster)

    @property
    def reached(self) -> str:
        """Through what, for people."""
        return repr(self._way.cluster)

    def close(self) -> None:
        self._way.close()

    def send(self, call: bytes, confirm: Callable[[], bytes]) -> Later[Any]:
        """Have the call made beside what the caller does next."""
        with fork_lock():
            sender = self._sender
            if sender is None or sender.pid != os.getpid():
                seconds = LATER_SECONDS if self._timeout_seconds is None else self._timeout_seconds
                sender = self._sender = Sender(self._apply, seconds)
                self._way.senders.add(sender)
        return sender.send(call, confirm)

    def seal(self, method: Method[..., Any]) -> bytes:
        """What calls of the method begin with; the same for all objects of this way."""
        sealed = self._way.sealed.get(method)
        if sealed is None:
            sealed = self._way.sealed[method] = seal_method(self._kind._geraft_name, method)
        return sealed

    def choose(self, method: Method[..., Any]) -> Method[..., Any]:
        """The version of a command that the cluster can run now. Raises Refused if it can run none.

        An entry that the class of the nodes lacks would hold up all of them, as none may leave it out: a caller with a
        newer class must not be able to write one by mistake. Of many first calls at once, one asks the members.
        """
        if self._has_chosen:  # by now it is about one command that not all members know
            return self._choose(method)
        seconds = LATER_SECONDS if self._timeout_seconds is None else self._timeout_seconds
        chosen: list[Method[..., Any]] = []
        if not self._choosing.run(lambda: chosen.append(self._choose(method)), min(2 * SOON_SECONDS, seconds / 10)):
            return method if self.seal(method) in self.known else self._choose(method)
        self._has_chosen = True
        return chosen[0]

    def _choose(self, method: Method[..., Any]) -> Method[..., Any]:
        older = self._older(method)
        if not older:
            return self._confirmed(method)
        versions = self._way.versions.setdefault(self._kind, Versions(self.seal, self._ask_members))
        chosen = versions.choose([method, *older], lambda: self._ask_leader(ask_what_is_used(method.name)))
        if chosen is method:
            self._way.known.add(self.seal(method))
        return chosen

    def _older(self, method: Method[..., Any]) -> list[Method[..., Any]]:
        """The versions of it before this one that the class still has, the newest first."""
        name = method.noun, method.name
        same = (one for one in self._kind._geraft_methods.values() if (one.noun, one.name) == name)
        return sorted((one for one in same if one.version < method.version), key=lambda one: -one.version)

    def _confirmed(self, method: Method[..., Any]) -> Method[..., Any]:
        """The command as the members have it: all its parameters, or without those that some of them lack yet.

        They are asked once for all commands. Raises Refused if the leader has no such command.
        """
        shorter, until = self._way.shorter.get(method, (method, 0.0))
        if monotonic() < until:
            return shorter
        commands = [one for one in self._kind._geraft_methods.values() if one.noun == "command"]
        of_leader, of_others = self._why_not(commands)
        known = (one for one in commands if not of_leader[one] and not of_others[one])
        self._way.known.update(self.seal(one) for one in known if not self._older(one))
        if not of_leader[method] and not of_others[method]:
            return method
        older = [method.before(count) for count in range(len(method.parameters) - 1, method.required - 1, -1)]
        older_of_leader, older_of_others = self._why_not(older) if older else ({}, {})
        for one in older:
            if not older_of_leader[one] and not older_of_others[one]:
                self._way.shorter[method] = one, monotonic() + AGAIN_SECONDS
                return one
        if of_leader[method]:
            raise Refused(f"the leader can't run {method.attribute}, so nothing was written: {of_leader[method]}")
        return method  # it is quite new, and who lacks it waits for the newer class

    def _why_not(self, methods: Sequence[Method[..., Any]]) -> tuple[dict[Any, str], dict[Any, str]]:
        """What keeps the leader from running each of them, and what keeps another member that answers soon; or ""."""
        request = ask_what_is_known([self.seal(one) for one in methods])
        try:
            of_leader = dict(zip(methods, self._ask_leader(request), strict=True))
        except (TypeError, ValueError) as error:
            raise self._holds_another(error) from None
        told = [read_answer(one) for one in self._ask_members(request, SOON_SECONDS).values() if type(one) is bytes]
        return of_leader, {one: max((each[place] for each in told), default="") for place, one in enumerate(methods)}

    def _ask_leader(self, request: bytes) -> Any:
        options: dict[str, Any] = {"consistency": "lease"}  # which only the leader answers, and not whoever is asked
        if self._timeout_seconds is not None:
            options["timeout_seconds"] = self._timeout_seconds
        try:
            return read_answer(self._way.cluster.read(request, **options))
        except (ReadFailed, AnswerLost) as error:  # whatever another app makes of the question
            raise self._holds_another(error) from None

    def _holds_another(self, error: Exception) -> Refused:
        return Refused(f"the cluster holds no {self._kind._geraft_name}, so nothing was written: {error}")

    def _ask_members(self, request: bytes, timeout_seconds: float = 1.0) -> Mapping[str, bytes | GeraftError]:
        ask = getattr(self._way.cluster, "read_everywhere", None)
        if ask is None:  # one that is no cluster, as in tests
            return {"": self._way.cluster.read(request, consistency="lease")}
        answers: Mapping[str, bytes | GeraftError] = ask(request, timeout_seconds)
        return answers

    def command(self, method: Command[P, R]) -> CommandCall[P, R]:
        return SentCommand(self, method)

    def query(self, method: Query[P, R]) -> QueryCall[P, R]:
        return SentQuery(self, method)


class SentCommand(CommandCall[P, R]):
    """A command that the cluster runs."""

    def __init__(self, link: Link, method: Command[P, R]) -> None:
        self._apply = link.apply
        self._link = link
        self._method = method
        self._sealed = link.seal(method)
        self._known = link.known
        self.__doc__ = method.__doc__
        self.__name__ = method.attribute
        self.__signature__ = method.signature

    def __repr__(self) -> str:
        return f"<{self._method.attribute} of {self._link.reached}>"

    def _as_known(self, call: bytes, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        """The call in the version that the cluster can run now. Raises Refused if it can run none."""
        if self._sealed in self._known:
            return call
        method = self._link.choose(self._method)
        if method is self._method:
            return call
        return pack_call(self._link.seal(method), method, call_as(method, self._method, args, kwargs))

    def _pack(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        return pack_call(self._sealed, self._method, self._method.bind(args, kwargs))

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        method = self._method
        arguments = args if len(args) == method.positional and not kwargs else method.bind(args, kwargs)
        call = pack_call(self._sealed, method, arguments)
        if self._sealed not in self._known:
            call = self._as_known(call, args, kwargs)
        result: R = read_answer(self._apply(call))
        return result

    def commit(self, *args: P.args, **kwargs: P.kwargs) -> int:
        index: int = self._link.commit(self._as_known(self._pack(args, kwargs), args, kwargs))
        return index

    def many(self, calls: Iterable[Arguments]) -> list[R]:
        packed = [self._pack_one(place, one) for place, one in enumerate(calls)]
        if not packed:
            return []
        packed = [(self._as_known(*one), *one[1:]) for one in packed]
        return all_or_raise(read_answer(self._apply(pack_at_once([call for call, *_ in packed]))))

    def _pack_one(self, place: int, one: Arguments) -> tuple[bytes, tuple[Any, ...], Mapping[str, Any]]:
        try:
            if isinstance(one, Mapping):
                return self._pack((), one), (), one
            if type(one) is tuple:
                return self._pack(one, {}), one, {}
        except ArgumentRefused as error:
            raise ArgumentRefused(f"call {place}: {error}") from None
        raise ArgumentRefused(
            f"{self._method.attribute}.many takes a tuple of arguments for each call, or a dict of them by name, not"
            f" {type(one).__name__}, as call {place} is: for one argument write (argument,)"
        )

    def later(self, *args: P.args, **kwargs: P.kwargs) -> Later[R]:
        call = self._pack(args, kwargs)
        return self._link.send(call, partial(self._as_known, call, args, kwargs))


class SentQuery(QueryCall[P, R]):
    """A query that a node answers."""

    def __init__(self, link: Link, method: Query[P, R]) -> None:
        self._read = link.read
        self._link = link
        self._method = method
        self._sealed = link.seal(method)
        self.__doc__ = method.__doc__
        self.__name__ = method.attribute
        self.__signature__ = method.signature

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        method = self._method
        if len(args) == method.positional and not kwargs:
            request = pack_call(self._sealed, method, args)
        else:  # the node that answers may not know yet what is left out
            count = method.count_given(args, kwargs)
            request = pack_call(self._link.seal(method.before(count)), method, method.bind(args, kwargs)[:count])
        result: R = read_answer(self._read(request))
        return result
