"""command and query: what makes a method of a replicated object one that the cluster runs."""

from __future__ import annotations

import inspect
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Self, TypeVar, overload

from geraft.errors import AnswerLost, ArgumentRefused, ConfigError, PartlyApplied, Refused
from geraft.objects.context import Context

if TYPE_CHECKING:
    from geraft.objects.command_future import Later

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
F = TypeVar("F", bound=Callable[..., Any])

LINK = "_geraft_link"
"""The attribute that an object has if it stands for one in a cluster; one without it is the state itself."""

Arguments = tuple[Any, ...] | Mapping[str, Any]
"""The arguments of one call: in order, or by name."""


class CommandCall(Generic[P, R_co]):
    """What `bank.deposit` is: called, it changes the object on every node and gives the method's answer."""

    @abstractmethod
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Blocks until the command is applied, and gives what the method returned.

        Raises what RaftNode.apply and Client.apply raise; Refused if the method did; CommandFailed if it raised
        anything else, which has changed nothing; ArgumentRefused if an argument can't be sent.
        """

    @abstractmethod
    def commit(self, *args: P.args, **kwargs: P.kwargs) -> int:
        """Blocks only until a quorum has the command on disk, and gives its index. It is applied later, whatever comes
        of it."""

    @abstractmethod
    def many(self, calls: Iterable[Arguments]) -> list[R_co]:
        """Call it once for each tuple of arguments, or dict of them by name, in one entry of the log.

            bank.deposit.many([("ann", 500), ("bob", 20)])

        Costs one write, however many there are, and nothing comes between them. Gives the answers in order. Raises
        PartlyApplied if some were refused, with the outcome of each; CommandFailed if one raised anything else: then
        none is applied.
        """

    @abstractmethod
    def later(self, *args: P.args, **kwargs: P.kwargs) -> Later[R_co]:
        """Call it beside what the caller does next; get() of what this gives blocks until the answer is there.

        Calls that wait go out together, in the order in which they were made. Blocks only if very many wait. The end of
        a with block over the object waits for all of them.
        """


class QueryCall(Generic[P, R_co]):
    """What `bank.balance` is: called, it asks the object and changes nothing."""

    @abstractmethod
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Blocks until the method has answered. Raises what RaftNode.read and Client.read raise."""


class Method(Generic[P, R]):
    """A method that the cluster runs.

    name, version: what entries of the log call it. attribute: what the class calls it.
    """

    noun = "method"

    def __init__(self, function: Callable[Concatenate[Any, P], R], name: str, version: int) -> None:
        if not inspect.isfunction(function):
            raise ConfigError(f"a {self.noun} must be a plain method, not {function!r}: put its decorator on top")
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise ConfigError(f"{function.__qualname__} must be a plain method: neither async nor a generator")
        if not isinstance(version, int) or isinstance(version, bool) or version < 1:
            raise ConfigError(f"version must be a whole number from 1 on, not {version!r}")
        self.function = function
        self.name = name or function.__name__
        self.version = version
        self.attribute = function.__name__
        self.__doc__ = function.__doc__
        self.__wrapped__ = function  # what help() and inspect show
        if not inspect.signature(function).parameters:
            raise ConfigError(f"{function.__qualname__} must take the object as its first argument: add self")
        _, *parameters = inspect.signature(function).parameters.values()
        if any(one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD) for one in parameters):
            raise ConfigError(f"{function.__qualname__} must name its arguments: take a list or a dict, no * and **")
        self._before: dict[int, Self] = {}
        self._take(parameters)

    def _take(self, parameters: Sequence[inspect.Parameter]) -> None:
        returns = inspect.signature(self.function).return_annotation
        self.signature = inspect.Signature(parameters, return_annotation=returns)
        self.parameters = tuple(one.name for one in parameters)
        self.required = sum(one.default is one.empty for one in parameters)
        self.by_name = tuple(one.name for one in parameters if one.kind is one.KEYWORD_ONLY)
        self.positional = -1 if self.by_name else len(self.parameters)
        """So many arguments in order are all of them; -1 if some have to be named."""
        self.run: Callable[..., R] = self._run_by_name if self.by_name else self.function
        """Calls it on a state with what bind gave, or gave before parameters with defaults were added."""

    def __set_name__(self, owner: type, attribute: str) -> None:
        self.attribute = attribute

    def __repr__(self) -> str:
        return f"<{self.noun} {self.function.__qualname__}, version {self.version}>"

    def before(self, count: int) -> Self:
        """The method as it was with its first so many parameters, before the others were added."""
        if count == len(self.parameters):
            return self
        older = self._before.get(count)
        if older is None:
            older = copy(self)
            older._take(list(self.signature.parameters.values())[:count])
            self._before[count] = older
        return older

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[Any, ...]:
        """All arguments in order, with the defaults of today: so an entry means the same after they have changed.

        Raises ArgumentRefused, which is a TypeError, where Python would raise one.
        """
        if len(args) == self.positional and not kwargs:
            return args
        try:
            bound = self.signature.bind(*args, **kwargs)
        except TypeError as error:
            raise ArgumentRefused(f"{self.attribute}: {error}") from None
        bound.apply_defaults()
        return tuple(bound.arguments.values())

    def given(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """The arguments that a call names, by name, without defaults. Raises as bind."""
        self.bind(args, kwargs)
        return dict(self.signature.bind(*args, **kwargs).arguments)

    def count_given(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> int:
        """How many parameters a call needs: without those at the end that it leaves to their defaults."""
        given = self.given(args, kwargs)
        return max([self.required, *(place + 1 for place, name in enumerate(self.parameters) if name in given)])

    def _run_by_name(self, state: Any, *arguments: Any) -> R:
        first = len(self.parameters) - len(self.by_name)
        by_name: Any = dict(zip(self.by_name, arguments[first:], strict=False))
        result: R = self.function(state, *arguments[:first], **by_name)
        return result


class Command(Method[P, R]):
    """What @command makes of a method."""

    noun = "command"

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(self, instance: object, owner: type) -> CommandCall[P, R]: ...
    def __get__(self, instance: object, owner: type) -> Self | CommandCall[P, R]:
        if instance is None:
            return self
        attributes = instance.__dict__
        link = attributes.get(LINK)
        if link is None:
            return DirectCommand(self, instance)
        call: CommandCall[P, R] = link.command(self)
        attributes[self.attribute] = call  # where the next look finds it, without us
        return call


class Query(Method[P, R]):
    """What @query makes of a method."""

    noun = "query"
    of_node = False
    """Whether a node answers it from a memory of its own, so that others may answer something else."""

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(self, instance: object, owner: type) -> QueryCall[P, R]: ...
    def __get__(self, instance: object, owner: type) -> Self | QueryCall[P, R]:
        if instance is None:
            return self
        attributes = instance.__dict__
        link = attributes.get(LINK)
        if link is None:
            return DirectQuery(self, instance)
        call: QueryCall[P, R] = link.query(self)
        attributes[self.attribute] = call
        return call


@overload
def command(method: Callable[Concatenate[Any, P], R], /) -> Command[P, R]: ...
@overload
def command(*, version: int = 1, name: str = "") -> Callable[[Callable[Concatenate[Any, P], R]], Command[P, R]]: ...
def command(method: Any = None, /, *, version: int = 1, name: str = "") -> Any:
    """Make a method one that changes a replicated object: it runs on every node, at the same place of the log.

        @geraft.command
        def deposit(self, account: str, cents: int) -> int: ...

    It may depend on nothing but the object and its arguments: no clock, no random numbers, no order of a set.
    self.context has a time, random numbers and new ids that are the same on every node. raise geraft.Refused("why") for
    what can't be done, before anything is changed.

    version, name: what the log calls it. Raise the version when the same call shall do something else, and keep the old
    method beside it for what was written before: docs/objects.md shows how.
    """
    if method is None:
        return lambda method: Command(method, name, version)
    return Command(method, name, version)


@overload
def query(method: Callable[Concatenate[Any, P], R], /) -> Query[P, R]: ...
@overload
def query() -> Callable[[Callable[Concatenate[Any, P], R]], Query[P, R]]: ...
def query(method: Any = None, /) -> Any:
    """Make a method one that reads a replicated object. It must change nothing.

    @geraft.query
    def balance(self, account: str) -> int: ...
    """
    return query if method is None else Query(method, "", 1)


ON_CALLER = "_geraft_on_caller"


def on_caller(function: F) -> F:
    """Let a method run where it is called, in a cluster too: over commands and queries, without the state."""
    setattr(function, ON_CALLER, True)
    return function


# On the state itself --------------------------------------------------------------------------------------------------


class DirectCommand(CommandCall[P, R]):
    """A command of a plain object: a method as any other. So one can call another, and a test needs no cluster."""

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
                except Refused as refused:  # which leaves the others alone, as in a cluster
                    outcomes.append(refused)
        return all_or_raise(outcomes)

    def later(self, *args: P.args, **kwargs: P.kwargs) -> Later[R]:
        from geraft.objects.command_future import Later

        later: Later[R] = Later()
        try:
            later.end(self(*args, **kwargs))
        except Exception as error:
            later.end(None, error)
        return later


class DirectQuery(QueryCall[P, R]):
    """A query of a plain object: a method as any other."""

    __slots__ = ("_method", "_state")

    def __init__(self, method: Query[P, R], state: object) -> None:
        self._method = method
        self._state = state

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = self._method.function(self._state, *args, **kwargs)
        return result


def all_or_raise(outcomes: list[Any]) -> list[Any]:
    """The answers of calls made at once, if each has one."""
    errors = [(place, one) for place, one in enumerate(outcomes) if isinstance(one, Refused | AnswerLost)]
    if not errors:
        return outcomes
    place, first = errors[0]
    raise PartlyApplied(
        f"{len(errors)} of {len(outcomes)} calls have no answer, the others are applied; first call {place}: {first}",
        outcomes=tuple(outcomes),
    )
