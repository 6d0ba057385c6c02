"""The decorators command and query, and the behaviour of their methods on a plain object."""

from __future__ import annotations

import inspect
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Self, TypeVar, overload

from geraft.common.signatures import signature_of
from geraft.errors import AnswerLost, ArgumentRefused, ConfigError, PartlyApplied, Refused
from geraft.objects.context import Context

if TYPE_CHECKING:
    from geraft.objects.command_future import CommandFuture

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
F = TypeVar("F", bound=Callable[..., Any])

LINK = "_geraft_link"
"""Name of the attribute that holds the ClusterLink. Proxies of replicated objects have it; objects with the actual
state do not."""

Arguments = tuple[Any, ...] | Mapping[str, Any]
"""The arguments of one call: in order, or by name."""


class CommandCall(Generic[P, R_co]):
    """A command of an object, such as `bank.deposit`: calling it changes the object on every node."""

    @abstractmethod
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Block until the command is applied, and return the result of the method.

        Raises the errors of RaftNode.apply and Client.apply: Refused if the method raised it; CommandFailed if it
        raised anything else, which has changed nothing; ArgumentRefused if an argument can't be serialised.
        """

    @abstractmethod
    def commit(self, *args: P.args, **kwargs: P.kwargs) -> int:
        """Block only until a majority has the command on disk, and return its log index.

        The command is applied later; its result is not returned.
        """

    @abstractmethod
    def many(self, calls: Iterable[Arguments]) -> list[R_co]:
        """Call the command several times in one log entry. Each call is a tuple of arguments or a dict of keyword
        arguments.

            bank.deposit.many([("ann", 500), ("bob", 20)])

        Costs one write, however many calls there are, and no other command comes between them. Returns the results in
        order. If some calls were refused, raises PartlyApplied, which has the outcome of each call. If a call fails
        with any other exception, no call is applied, and many() raises CommandFailed.
        """

    @abstractmethod
    def later(self, *args: P.args, **kwargs: P.kwargs) -> CommandFuture[R_co]:
        """Send the command in the background. Returns a future at once, whose get() blocks until the result is
        there.

        Pending calls are sent in batches, in the order in which they were made. This method blocks only if very many
        calls are pending. The time limit of a call begins when it is sent.

        geraft waits for all pending calls at the end of the object's `with` block, in the node's stop(), in the
        client's close(), and when the process exits. It waits only as long as the cluster keeps answering. If a call
        fails and you never fetch its error with get(), the error is logged.
        """


class QueryCall(Generic[P, R_co]):
    """A query of an object, such as `bank.balance`: calling it changes nothing."""

    @abstractmethod
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Block until the method has run, and return its result. Raises the errors of RaftNode.read and Client.read."""


class Method(Generic[P, R]):
    """A method that the cluster runs.

    name: the name that identifies the method in log entries, together with `version`.
    attribute: the method's name in the Python class.
    """

    noun = "method"

    def __init__(self, function: Callable[Concatenate[Any, P], R], name: str, version: int) -> None:
        if not inspect.isfunction(function):
            raise ConfigError(
                f"a {self.noun} must be a plain method, not {function!r}: put @{self.noun} above the other decorators"
            )
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise ConfigError(f"{function.__qualname__} must be a plain method: neither async nor a generator")
        if not isinstance(version, int) or isinstance(version, bool) or version < 1:
            raise ConfigError(f"version must be a whole number of at least 1, not {version!r}")
        self.function = function
        self.name = name or function.__name__
        self.version = version
        self.attribute = function.__name__
        self.__doc__ = function.__doc__
        self.__wrapped__ = function  # for help() and inspect
        if not signature_of(function).parameters:
            raise ConfigError(f"{function.__qualname__} must take the object as its first argument: add self")
        _, *parameters = signature_of(function).parameters.values()
        if any(one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD) for one in parameters):
            raise ConfigError(
                f"{function.__qualname__} must name its arguments: take a list or a dict instead of *args or **kwargs"
            )
        self._before: dict[int, Self] = {}
        self._take(parameters)

    def _take(self, parameters: Sequence[inspect.Parameter]) -> None:
        returns = signature_of(self.function).return_annotation
        self.signature = inspect.Signature(parameters, return_annotation=returns)
        self.parameters = tuple(one.name for one in parameters)
        self.required = sum(one.default is one.empty for one in parameters)
        self._defaults = tuple(one.default for one in parameters)
        self.by_name = tuple(one.name for one in parameters if one.kind is one.KEYWORD_ONLY)
        self.positional = -1 if self.by_name else len(self.parameters)
        """The number of arguments in a call that passes all arguments by position; -1 if the method has keyword-only
        parameters."""
        self.run: Callable[..., R] = self._run_by_name if self.by_name else self.function
        """A function that calls the method on a state, with the arguments that bind() returns.

        It also accepts fewer arguments, as sent by callers with an older version of the class.
        """

    def __set_name__(self, owner: type, attribute: str) -> None:
        self.attribute = attribute

    def __repr__(self) -> str:
        return f"<{self.noun} {self.function.__qualname__}, version {self.version}>"

    def before(self, count: int) -> Self:
        """Return a variant of this method that has only the first `count` parameters, as in an older version of the
        class."""
        if count == len(self.parameters):
            return self
        older = self._before.get(count)
        if older is None:
            older = copy(self)
            older._take(list(self.signature.parameters.values())[:count])
            self._before[count] = older
        return older

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[Any, ...]:
        """Return all arguments in order. Defaults are filled in, so that the log entry keeps its meaning if they change
        later.

        Raises ArgumentRefused, a TypeError, where Python would raise a TypeError.
        """
        if len(args) == self.positional and not kwargs:
            return args
        if self.required <= len(args) < self.positional and not kwargs:  # Signature.bind takes ten times as long
            return (*args, *self._defaults[len(args) :])
        try:
            bound = self.signature.bind(*args, **kwargs)
        except TypeError as error:
            raise ArgumentRefused(f"{self.attribute}: {error}") from None
        bound.apply_defaults()
        return tuple(bound.arguments.values())

    def given(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments that a call passes, by name, without defaults. Raises like bind."""
        self.bind(args, kwargs)
        return dict(self.signature.bind(*args, **kwargs).arguments)

    def count_given(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> int:
        """Return the number of parameters that a call uses, not counting trailing parameters that are left at their
        defaults."""
        given = self.given(args, kwargs)
        return max([self.required, *(place + 1 for place, name in enumerate(self.parameters) if name in given)])

    def _run_by_name(self, state: Any, *arguments: Any) -> R:
        first = len(self.parameters) - len(self.by_name)
        by_name: Any = dict(zip(self.by_name, arguments[first:], strict=False))
        result: R = self.function(state, *arguments[:first], **by_name)
        return result


class Command(Method[P, R]):
    """The result of @command."""

    noun = "command"

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(self, instance: object, owner: type) -> CommandCall[P, R]: ...
    def __get__(self, instance: object, owner: type) -> Self | CommandCall[P, R]:
        if instance is None:
            return self
        attributes = object.__getattribute__(instance, "__dict__")
        link = attributes.get(LINK)
        if link is None:
            return DirectCommand(self, instance)
        call: CommandCall[P, R] = link.command(self)
        attributes[self.attribute] = call  # the next access finds it there, without this descriptor
        return call


class Query(Method[P, R]):
    """The result of @query."""

    noun = "query"
    of_node = False
    """Whether the answer depends on data that is local to the answering node, so that it may differ between nodes."""

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(self, instance: object, owner: type) -> QueryCall[P, R]: ...
    def __get__(self, instance: object, owner: type) -> Self | QueryCall[P, R]:
        if instance is None:
            return self
        attributes = object.__getattribute__(instance, "__dict__")
        link = attributes.get(LINK)
        if link is None:
            return DirectQuery(self, instance)
        call: QueryCall[P, R] = link.query(self)
        attributes[self.attribute] = call
        return call


@overload
def command[**P, R](method: Callable[Concatenate[Any, P], R], /) -> Command[P, R]: ...
@overload
def command(*, version: int = 1, name: str = "") -> Callable[[Callable[Concatenate[Any, P], R]], Command[P, R]]: ...
def command(method: Any = None, /, *, version: int = 1, name: str = "") -> Any:
    """Make a method a command: it changes the replicated object. The leader runs it, and all nodes store its changes.

        @geraft.command
        def deposit(self, account: str, cents: int) -> int: ...

    To reject a call, raise geraft.Refused("why"). Any exception discards all changes of the call. The leader may
    discard a run and repeat it, so the method must have no effect outside the object, such as sending mail.

    `name` and `version` identify the command in calls. The default name is that of the method. If a class has several
    versions of a command, a caller uses the newest one that the leader has.
    """
    if method is None:
        return lambda method: Command(method, name, version)
    return Command(method, name, version)


@overload
def query[**P, R](method: Callable[Concatenate[Any, P], R], /) -> Query[P, R]: ...
@overload
def query() -> Callable[[Callable[Concatenate[Any, P], R]], Query[P, R]]: ...
def query(method: Any = None, /) -> Any:
    """Make a method a query: it reads the replicated object, and must not change it.

        @geraft.query
        def balance(self, account: str) -> int: ...

    ReplicatedObject.with_options selects the consistency of queries.
    """
    return query if method is None else Query(method, "", 1)


def is_user_code(function: Callable[..., Any]) -> bool:
    """Return whether this is a function or class of the user. geraft's own change only with the feature level."""
    return not str(getattr(function, "__module__", "")).startswith("geraft.")


def user_method(kind: type, name: str) -> Any:
    """Return the class's method of this name if the user has written it; otherwise None."""
    method = getattr(kind, name, None)
    return method if method is not None and is_user_code(method) else None


def built_in(kind: type, name: str) -> Any:
    """Return geraft's own method of this name, even if the user's class overrides it; None if there is none."""
    return next((vars(base)[name] for base in kind.__mro__ if name in vars(base) and not is_user_code(base)), None)


ON_CALLER = "_geraft_on_caller"


def on_caller[F: Callable[..., Any]](function: F) -> F:
    """Mark a method to run in the caller's process, so that it also works on a proxy of the object.

    Such a method has no access to the state, and can only call commands and queries.
    """
    setattr(function, ON_CALLER, True)
    return function


# On a plain object ----------------------------------------------------------------------------------------------------


class DirectCommand(CommandCall[P, R]):
    """A command of an object that is not a proxy, which runs as an ordinary method call.

    This lets commands call each other, and lets tests call commands without a cluster.
    """

    __slots__ = ("_method", "_state")

    def __init__(self, method: Command[P, R], state: Any) -> None:
        self._method = method
        self._state = state

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        context: Context = self._state.context
        if context.within_entry:
            result: R = self._method.function(self._state, *args, **kwargs)
        else:
            with context.next_entry():
                result = self._method.function(self._state, *args, **kwargs)
        return result

    def commit(self, *args: P.args, **kwargs: P.kwargs) -> int:
        self(*args, **kwargs)
        context: Context = self._state.context
        return context.index

    def many(self, calls: Iterable[Arguments]) -> list[R]:
        call: Any = self
        context: Context = self._state.context

        def answer(one: Arguments) -> Any:
            return call(**one) if isinstance(one, Mapping) else call(*one)

        if context.within_entry:
            return [answer(one) for one in calls]
        outcomes = []
        with context.next_entry():
            for one in calls:
                try:
                    outcomes.append(answer(one))
                except Refused as refused:  # the other calls are applied, as in a cluster
                    outcomes.append(refused)
        return all_or_raise(outcomes)

    def later(self, *args: P.args, **kwargs: P.kwargs) -> CommandFuture[R]:
        from geraft.objects.command_future import CommandFuture

        later: CommandFuture[R] = CommandFuture(self._method.attribute)
        try:
            later.end(self(*args, **kwargs))
        except Exception as error:
            later.end(None, error)
        return later


class DirectQuery(QueryCall[P, R]):
    """A query of an object that is not a proxy, which runs as an ordinary method call."""

    __slots__ = ("_method", "_state")

    def __init__(self, method: Query[P, R], state: object) -> None:
        self._method = method
        self._state = state

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = self._method.function(self._state, *args, **kwargs)
        return result


def all_or_raise(outcomes: list[Any]) -> list[Any]:
    """Return the results of a batch of calls. Raises PartlyApplied if any call was refused or its answer was lost."""
    errors = [(place, one) for place, one in enumerate(outcomes) if isinstance(one, Refused | AnswerLost)]
    if not errors:
        return outcomes
    place, first = errors[0]
    raise PartlyApplied(
        f"{len(errors)} of {len(outcomes)} calls returned no result, and the others were applied. The first without a"
        f" result is call {place}: {first}",
        outcomes=tuple(outcomes),
    )
