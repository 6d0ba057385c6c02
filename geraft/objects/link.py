"""ClusterLink, which connects the proxy of a replicated object to the cluster; RemoteCommand and RemoteQuery, the
methods of such a proxy."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, Self, TypeVar, cast

from geraft.calls.pending import send_pending_calls
from geraft.calls.request_writes import Counts, RecordedWrite, record_write
from geraft.calls.requests import Consistency
from geraft.calls.timeouts import name_limit
from geraft.calls.waiting_writes import waiting_writes
from geraft.calls.web_requests import is_in_request
from geraft.common.time_limits import time_limits
from geraft.common.versions import OUTCOMES_LEVEL
from geraft.errors import (
    AnswerLost,
    ArgumentRefused,
    ConfigError,
    FeatureLevelTooLow,
    GeraftError,
    ReadFailed,
    ReentrantCall,
    Refused,
)
from geraft.objects.abilities import ability_for
from geraft.objects.batch_sender import BatchSender
from geraft.objects.calls import (
    CLUSTER_LEVEL,
    pack_batch,
    pack_call,
    pack_method_check,
    read_answer,
    seal_method,
)
from geraft.objects.command_future import CommandFuture
from geraft.objects.methods import Arguments, Command, CommandCall, Method, Query, QueryCall, all_or_raise, is_user_code
from geraft.objects.versions import (
    AGAIN_SECONDS,
    call_as,
    capabilities_of,
    unsupported_call,
    why_level_too_low,
)
from geraft.threads.native import fork_lock, monotonic
from geraft.threads.waiters import check_timeout

if TYPE_CHECKING:
    from geraft.node.opened_node import OpenedNode
    from geraft.node.raft_node import RaftNode

P = ParamSpec("P")
R = TypeVar("R")

CONSISTENCIES = ("linearizable", "lease", "stale")
ON_LEADER: Any = Consistency.LEADER
"""A further value for the argument `consistency`, with which geraft's own queries are answered by the leader."""


class Cluster(Protocol):
    """The interface through which the proxy of a replicated object reaches the cluster. RaftNode and Client
    implement it."""

    def apply(self, command: bytes, /) -> bytes: ...

    def commit(self, command: bytes, /) -> int: ...

    def read(self, request: bytes, /) -> bytes: ...


def is_node(cluster: Any) -> bool:
    """Return whether `cluster` is a node rather than a client. A test double counts as a node if it has a `session`
    method.
    """
    return bool(getattr(cluster, "is_node", hasattr(cluster, "session")))


class _SharedLink:
    """The cluster and the session that all objects from the same open() or over() share.

    owned: whether to stop the node when the object is closed.
    """

    def __init__(self, cluster: Any, owned: bool) -> None:
        self.cluster = cluster
        self.owned = owned
        self.sealed: dict[Method[..., Any], bytes] = {}
        known = capabilities_of(cluster)
        self.known, self.shorter = known.commands, known.shorter
        self.asking, self.asked = known.asking, known.asked
        self.required_until: dict[Method[..., Any], float] = {}
        """For each command, the time until which calls skip ClusterLink.require(), which looks for a process that
        supports the command."""
        self.kept: dict[str, Any] = {}
        self.has_zones = False
        """Whether the cluster's feature level is known to allow named time zones."""
        self._session: Any = None

    def session(self) -> Any:
        """Return the session for exactly-once writes.

        If the cluster is reached through a node, the session is opened on first use. A client serves as its own
        session.
        """
        if not is_node(self.cluster):
            if self.cluster.exactly_once:
                return self.cluster
            raise ConfigError("exactly_once is an option of the client: create it with Client(..., exactly_once=True)")
        with fork_lock():
            if self._session is None:
                self._session = self.cluster.session()
            return self._session

    def close(self) -> None:
        send_pending_calls(self.cluster)  # they may need the session
        if self._session is not None:
            self._session.close()
        if self.owned:
            self.cluster.stop()


class ClusterLink:
    """The connection from the proxy of a replicated object to the cluster, with the proxy's call options."""

    def __init__(
        self,
        shared: _SharedLink,
        kind: Any,
        timeout_seconds: float | None,
        consistency: str,
        exactly_once: bool,
        freshness: Mapping[str, float] | None = None,
    ) -> None:
        if consistency not in CONSISTENCIES and consistency is not ON_LEADER:
            raise ConfigError(f"consistency must be one of {', '.join(CONSISTENCIES)}, not {consistency!r}")
        if timeout_seconds is not None:
            check_timeout(timeout_seconds)
        self._shared = shared
        self._kind = kind
        self._timeout_seconds = timeout_seconds
        self._consistency = consistency
        self._exactly_once = exactly_once
        self._freshness = freshness or {}
        """The freshness that stale queries require: min_index, max_age_seconds, or both."""
        writer = shared.session() if exactly_once else shared.cluster
        limit = {} if timeout_seconds is None else {"timeout_seconds": timeout_seconds}
        self._writer = writer
        apply = writer.apply
        self.apply = apply if timeout_seconds is None else lambda command: apply(command, timeout_seconds)
        self.commit = partial(writer.commit, **limit) if limit else writer.commit
        self.read = partial(shared.cluster.read, consistency=consistency, **self._freshness, **limit)
        self.known = shared.known
        self.kept = shared.kept
        self._sender: BatchSender | None = None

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
        """Return the link through which objects of the class `kind` reach the cluster.

        owned: whether to stop the node when the link is closed.
        """
        if not all(callable(getattr(cluster, name, None)) for name in ("apply", "commit", "read")):
            raise ConfigError(f"{kind.__name__}.over takes a RaftNode or a Client, not {cluster!r}")
        return cls(_SharedLink(cluster, owned), kind, timeout_seconds, consistency, exactly_once)

    def changed(
        self,
        timeout_seconds: float | None,
        consistency: str | None,
        exactly_once: bool | None,
        min_index: int | None,
        max_age_seconds: float | None,
    ) -> ClusterLink:
        """Return a link to the same cluster with the given options changed."""
        given = {"min_index": min_index or None, "max_age_seconds": max_age_seconds}
        freshness = {name: value for name, value in given.items() if value is not None}
        if consistency is None:
            consistency = "stale" if freshness else self._consistency
        if consistency == "stale":
            kept = {name: value for name, value in self._freshness.items() if name != "min_index" or min_index is None}
            freshness = {**kept, **freshness}
        return ClusterLink(
            self._shared,
            self._kind,
            self._timeout_seconds if timeout_seconds is None else timeout_seconds,
            consistency,
            self._exactly_once if exactly_once is None else exactly_once,
            freshness,
        )

    def wait_until_applied(self, index: int, timeout_seconds: float | None) -> int:
        seconds = self._timeout_seconds if timeout_seconds is None else timeout_seconds
        limit = {} if seconds is None else {"timeout_seconds": seconds}
        applied: int = self._shared.cluster.wait_until_applied(index, **limit)
        return applied

    def catch_up(self) -> None:
        """Block until the local node has applied all writes that were answered before."""
        limit = {} if self._timeout_seconds is None else {"timeout_seconds": self._timeout_seconds}
        cluster = self._shared.cluster
        cluster.wait_until_applied(cluster.read_index(**limit), **limit)

    def node(self) -> RaftNode | OpenedNode:
        if not is_node(self._shared.cluster):
            raise ConfigError(
                f"this {self._kind.__name__} is reached through a client, which has no node: call the client's methods"
                " instead"
            )
        return cast("RaftNode | OpenedNode", self._shared.cluster)

    def leader_elsewhere(self) -> Any:
        """Return a client for the leader; None if the leader runs in this process, or can't be asked directly."""
        find = getattr(self._shared.cluster, "leader_elsewhere", None)
        return None if find is None else find()

    @property
    def reads_stale(self) -> bool:
        """Whether queries may miss writes that were answered before."""
        return self._consistency == "stale"

    @property
    def reads_under_lease(self) -> bool:
        """Whether queries have the consistency "lease"."""
        return self._consistency == "lease"

    @property
    def call_seconds(self) -> float:
        """The time limit of a call."""
        if self._timeout_seconds is not None:
            return self._timeout_seconds
        seconds: float = getattr(self._shared.cluster, "_timeout_seconds", time_limits.call_seconds)
        return seconds

    @property
    def reached(self) -> str:
        """A readable description of the node or client."""
        return repr(self._shared.cluster)

    def close(self) -> None:
        self._shared.close()

    def send(
        self, name: str, call: bytes, confirm: Callable[[], bytes], recorded: RecordedWrite | None
    ) -> CommandFuture[Any]:
        """Send the encoded call in the background, and return a future for its result.

        name: the name of the command.
        confirm: a function that returns the encoded call in a version that the cluster can run.
        recorded: the record of the call in its web request, which gets the outcome.
        """
        with fork_lock():
            sender = self._sender
            if sender is None or sender.pid != os.getpid():
                sender = self._sender = BatchSender(self._shared.cluster, self._writer, self.call_seconds)
        return sender.send(name, call, confirm, recorded)

    def seal(self, method: Method[..., Any]) -> bytes:
        """Return the method's identifier in the log (see seal_method). It is cached for all objects that share this
        link."""
        sealed = self._shared.sealed.get(method)
        if sealed is None:
            sealed = self._shared.sealed[method] = seal_method(self._kind._geraft_name, method)
        return sealed

    def choose(self, method: Method[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Method[..., Any]:
        """Return the version of a command that the cluster can run now. Raises Refused if there is none.

        If several threads make their first call concurrently, only one thread asks the leader.
        """
        if monotonic() < self._shared.required_until.get(method, 0.0):
            return self._choose_form(method, args, kwargs)
        self.require(method, len(method.parameters))
        chosen = self._choose_form(method, args, kwargs)
        self._shared.required_until[method] = monotonic() + AGAIN_SECONDS
        return chosen

    def require(self, method: Method[..., Any], count: int) -> bool:
        """Call OpenedNode.require_ability() for a call of the method with `count` arguments, and return its result.

        Returns False if the cluster is not reached through an OpenedNode.
        """
        require = getattr(self._shared.cluster, "require_ability", None)
        return require is not None and bool(require(ability_for(method, count), self.call_seconds))

    def require_zones(self) -> None:
        """Raise FeatureLevelTooLow unless all members can decode a value with a named time zone."""
        if self._shared.has_zones:
            return
        try:
            (level,) = self._ask(pack_method_check([CLUSTER_LEVEL]), "linearizable")
            self._shared.has_zones = level >= OUTCOMES_LEVEL
        except (TypeError, ValueError) as error:
            raise self._wrong_app_error(error) from None
        if not self._shared.has_zones:
            raise FeatureLevelTooLow(
                f"a call with a named time zone has changed nothing: {why_level_too_low(OUTCOMES_LEVEL, level)}."
                " Until then, pass value.astimezone(UTC)"
            )

    def _choose_form(
        self, method: Method[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> Method[..., Any]:
        if self._kind._geraft_level_of(method) > 1:
            return self._choose_by_level(method, method.count_given(args, kwargs))
        try:
            return self._choose_once(method)
        except GeraftError as error:
            name_limit(error, self.call_seconds)  # a caller that has waited for another one asks with less time
            raise

    def _choose_once(self, method: Method[..., Any]) -> Method[..., Any]:
        """Choose like _choose, but let concurrent first calls wait for one caller. If that fails, the next one asks."""
        shared, sealed = self._shared, self.seal(method)
        if sealed in shared.asked or self._is_in_outage():
            return self._choose(method)
        deadline = monotonic() + self.call_seconds
        link = self
        chosen: list[Method[..., Any]] = []

        def ask() -> None:
            chosen.append(link._choose(method))
            shared.asked.add(sealed)

        with suppress(ReentrantCall):  # a signal handler asks by itself
            while sealed not in shared.asked and sealed not in self.known and (left := deadline - monotonic()) > 0:
                if shared.asking.run(ask, left):
                    return chosen[0]
                # A short last attempt gives the caller the reason, such as a missing leader.
                last_seconds = min(time_limits.client_last_attempt_seconds, self.call_seconds / 10)
                link = self.changed(max(deadline - monotonic(), last_seconds), None, False, None, None)
        return method if sealed in self.known else link._choose(method)

    def _is_in_outage(self) -> bool:
        """Return whether this is a web request that must fail at once, instead of waiting for another caller."""
        slot = getattr(self._shared.cluster, "_slot", None)
        return slot is not None and is_in_request() and slot().route.leaderless_seconds() >= self.call_seconds

    def _choose_by_level(self, method: Method[..., Any], count: int) -> Method[..., Any]:
        """Return a form of the command with as many of its parameters as the cluster's feature level allows.

        count: the number of parameters that the call needs. Raises FeatureLevelTooLow if the level allows fewer.

        It is enough to ask one node, because every member that receives log entries supports the cluster's level.
        """
        shorter, until = self._shared.shorter.get(method, (method, 0.0))
        if monotonic() < until and len(shorter.parameters) >= count:
            return shorter
        forms = [method.before(length) for length in range(len(method.parameters), count - 1, -1)]
        request = pack_method_check([CLUSTER_LEVEL, *map(self.seal, forms)])
        try:  # a lease read may precede the entry that sets the level of a new cluster
            level, *reasons = self._ask(request, "linearizable")
            why_not = dict(zip(forms, reasons, strict=True))
        except (TypeError, ValueError) as error:
            raise self._wrong_app_error(error) from None
        needed = self._kind._geraft_level_of(forms[-1])
        for form in forms:
            if self._kind._geraft_level_of(form) <= level and not why_not[form]:
                if form is method:
                    self._shared.known.add(self.seal(method))  # for good, as the level never falls
                else:
                    self._shared.shorter[method] = form, monotonic() + AGAIN_SECONDS
                return form
        if needed > level:
            call = (
                method.attribute if count == method.required else f"{method.attribute} with {forms[-1].parameters[-1]}"
            )
            raise FeatureLevelTooLow(f"{call} was not written: {why_level_too_low(needed, level)}")
        raise unsupported_call(
            f"the cluster can't run {method.attribute}, so nothing was written: {why_not[forms[-1]]}"
        )

    def _choose(self, method: Method[..., Any]) -> Method[..., Any]:
        """Return the newest form of the command that the leader can run: an earlier version, or one without trailing
        parameters. The parameters of geraft's own commands depend only on the feature level.

        One request checks all commands of the class. Raises Refused if the leader lacks the command.
        """
        shorter, until = self._shared.shorter.get(method, (method, 0.0))
        if monotonic() < until:
            return shorter
        methods = self._kind._geraft_methods.values()
        commands = [one for one in methods if one.noun == "command" and self._kind._geraft_level_of(one) == 1]
        counts = range(len(method.parameters) - 1, method.required - 1, -1) if is_user_code(method.function) else ()
        versions = [one for one in commands if one.name == method.name and one.version < method.version]
        older = [*map(method.before, counts), *sorted(versions, key=lambda one: -one.version)]
        why_not = self._why_not([*commands, *older])
        self._shared.known.update(self.seal(one) for one in commands if not why_not[one])
        if not why_not[method]:
            return method
        for one in older:
            if not why_not[one]:
                self._shared.shorter[method] = one, monotonic() + AGAIN_SECONDS
                return one
        with suppress(GeraftError):  # the failed read makes the leader's process look for one with a newer class
            self._ask_leader(pack_call(self.seal(method), method, ()))
        raise unsupported_call(f"the leader can't run {method.attribute}, so nothing was written: {why_not[method]}")

    def _why_not(self, methods: Sequence[Method[..., Any]]) -> dict[Any, str]:
        """Return the reason why the leader can't run each method; "" for one that it can run."""
        request = pack_method_check([self.seal(one) for one in methods])
        try:
            return dict(zip(methods, self._ask_leader(request), strict=True))
        except (TypeError, ValueError) as error:
            raise self._wrong_app_error(error) from None

    def _ask_leader(self, request: bytes) -> Any:
        return self._ask(request, ON_LEADER)

    def _ask(self, request: bytes, consistency: str) -> Any:
        options: dict[str, Any] = {"consistency": consistency}
        if self._timeout_seconds is not None:
            options["timeout_seconds"] = self._timeout_seconds
        try:
            return read_answer(self._shared.cluster.read(request, **options))
        except (ReadFailed, AnswerLost) as error:  # another app may answer anything
            raise self._wrong_app_error(error) from None

    def _wrong_app_error(self, error: Exception) -> Refused:
        return unsupported_call(f"the cluster holds no {self._kind._geraft_name}, so nothing was written: {error}")

    def command(self, method: Command[P, R]) -> CommandCall[P, R]:
        return RemoteCommand(self, method)

    def query(self, method: Query[P, R]) -> QueryCall[P, R]:
        return RemoteQuery(self, method)


class RemoteCommand(CommandCall[P, R]):
    """A command that is sent to the cluster."""

    def __init__(self, link: ClusterLink, method: Command[P, R]) -> None:
        self._apply = link.apply
        self._link = link
        self._method = method
        self._sealed = link.seal(method)
        self._known = link.known
        self._on_zone = link.require_zones
        self.__doc__ = method.__doc__
        self.__name__ = method.attribute
        self.__signature__ = method.signature

    def __repr__(self) -> str:
        return f"<{self._method.attribute} of {self._link.reached}>"

    def _pack_supported(self, call: bytes, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        """Return the call in a version that the cluster can run now. Raises Refused if there is none."""
        if self._sealed in self._known:
            return call
        method = self._link.choose(self._method, args, kwargs)
        if method is self._method:
            return call
        return pack_call(self._link.seal(method), method, call_as(method, self._method, args, kwargs))

    def _send_waiting_writes(self) -> None:
        if (waiting := waiting_writes.get()) is not None:
            waiting.before_command(self._method.name)

    def _pack(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        return pack_call(self._sealed, self._method, self._method.bind(args, kwargs), self._on_zone)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        method = self._method
        arguments = args if len(args) == method.positional and not kwargs else method.bind(args, kwargs)
        call = pack_call(self._sealed, method, arguments, self._on_zone)
        if self._sealed not in self._known:
            call = self._pack_supported(call, args, kwargs)
        self._send_waiting_writes()
        result: R = self._apply_recorded(call) if is_in_request() else read_answer(self._apply(call))
        return result

    def _counts(self) -> Counts:
        counts: Counts = self._link._kind._geraft_when_counted(self._method)
        return counts

    def _apply_recorded(self, call: bytes, *, is_batch: bool = False) -> Any:
        return record_write(lambda: read_answer(self._apply(call)), self._counts(), is_batch=is_batch)

    def commit(self, *args: P.args, **kwargs: P.kwargs) -> int:
        self._send_waiting_writes()
        commit, call = self._link.commit, self._pack_supported(self._pack(args, kwargs), args, kwargs)
        index: int = record_write(partial(commit, call), self._counts()) if is_in_request() else commit(call)
        return index

    def many(self, calls: Iterable[Arguments]) -> list[R]:
        packed = [self._pack_one(place, one) for place, one in enumerate(calls)]
        if not packed:
            return []
        packed = [(self._pack_supported(*one), *one[1:]) for one in packed]
        self._send_waiting_writes()
        return all_or_raise(self._apply_recorded(pack_batch([call for call, *_ in packed]), is_batch=True))

    def _pack_one(self, place: int, one: Arguments) -> tuple[bytes, tuple[Any, ...], Mapping[str, Any]]:
        try:
            if isinstance(one, Mapping):
                return self._pack((), one), (), one
            if type(one) is tuple:
                return self._pack(one, {}), one, {}
        except ArgumentRefused as error:
            raise ArgumentRefused(f"call {place}: {error}") from None
        raise ArgumentRefused(
            f"{self._method.attribute}.many takes a tuple of arguments or a dict of keyword arguments for each call,"
            f" but call {place} is a {type(one).__name__}: for one argument write (argument,)"
        )

    def later(self, *args: P.args, **kwargs: P.kwargs) -> CommandFuture[R]:
        call = self._pack(args, kwargs)
        self._send_waiting_writes()
        recorded = RecordedWrite(self._counts()) if is_in_request() else None
        return self._link.send(self.__name__, call, partial(self._pack_supported, call, args, kwargs), recorded)


class RemoteQuery(QueryCall[P, R]):
    """A query that is sent to a node."""

    def __init__(self, link: ClusterLink, method: Query[P, R]) -> None:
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
        else:  # the answering node may lack the parameters that are left out
            count = method.count_given(args, kwargs)
            request = pack_call(self._link.seal(method.before(count)), method, method.bind(args, kwargs)[:count])
        try:
            answer = self._read(request)
        except ReadFailed:
            pack_call(self._sealed, method, method.bind(args, kwargs), self._link.require_zones)  # names that cause
            if not self._link.require(method, method.count_given(args, kwargs)):
                raise
            answer = self._read(request)
        result: R = read_answer(answer)
        return result
