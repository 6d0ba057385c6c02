"""ReplicatedObject: a class whose methods are the commands of a cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from inspect import getattr_static
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Self, cast

from geraft.errors import ConfigError
from geraft.objects.context import Context
from geraft.objects.methods import LINK, ON_CALLER, Method

if TYPE_CHECKING:
    from geraft.node.opened_node import OpenedNode
    from geraft.node.raft_node import RaftNode
    from geraft.objects.link import Cluster, Link
    from geraft.rights import Key

RESERVED = ("context", "node", "over", "wait_until_applied", "with_options")
"""What the base class has: a state can't use these names."""
CALLED = ("time_passed", "next_deadline", "state_hash")
"""Methods that a class may have, for the node to call."""


class ReplicatedObject:
    """An object that every node of a cluster holds alike. Its methods are its commands and queries.

        class Bank(geraft.ReplicatedObject):
            def __init__(self) -> None:
                self.balances: dict[str, int] = {}

            @geraft.command
            def deposit(self, account: str, cents: int) -> int:
                self.balances[account] = self.balances.get(account, 0) + cents
                return self.balances[account]

        bank = geraft.open("n1", Bank, id="n1", members={...})
        bank.deposit("ann", 500)

    geraft.open and Bank.over give a Bank that stands for the one in the cluster: it has the same methods, and no state
    of its own. Bank() is a plain object, the state: each node makes one, and tests may. Commands and queries run one at
    a time, so they need no locks.

    Snapshots hold the attributes, which may be whatever may be an argument (docs/objects.md lists it). A class may have
    methods of its own instead: snapshot(self) -> bytes, and restore(self, snapshot: bytes) -> None for a new object.

    Some more are called on every node, if the class has them. time_passed(self) -> None comes before the commands of an
    entry with a later time than the one before, for what expires. next_deadline(self) -> float | None says at which
    context.elapsed_seconds that is wanted next though nobody calls a command; None for never. state_hash(self, anew:
    bool) -> bytes gives a hash by which the nodes find out whether their states differ, as RaftApp.state_hash does.

    class Bank(ReplicatedObject, name="Bank"): what log and snapshots call the class, for one that was renamed.
    """

    __slots__ = ("__dict__", "__weakref__", "_geraft_context")  # which so is no attribute of the state

    _geraft_context: Context
    _geraft_name: ClassVar[str] = ""
    _geraft_methods: ClassVar[Mapping[str, Method[..., Any]]] = {}
    """The methods by attribute."""

    def __init_subclass__(cls, *, name: str = "", **others: Any) -> None:
        super().__init_subclass__(**others)
        if LINK in vars(cls):
            return  # what stands for an object is of its class in all but the state
        cls._geraft_name = name or cls.__name__
        cls._geraft_methods = _methods_of(cls)
        if hasattr(cls, "snapshot") != hasattr(cls, "restore"):
            raise ConfigError(f"{cls.__name__} needs both snapshot() and restore(), or neither of them")
        for called in CALLED:
            if isinstance(getattr(cls, called, None), Method):
                raise ConfigError(f"{cls.__name__}.{called} is called by the nodes: take its decorator away")
        if "__slots__" in vars(cls) and not hasattr(cls, "snapshot"):
            raise ConfigError(f"{cls.__name__} has __slots__, which no snapshot holds: write snapshot() and restore()")

    @classmethod
    def over(
        cls,
        cluster: Cluster,
        *,
        timeout_seconds: float | None = None,
        consistency: str = "linearizable",
        exactly_once: bool = False,
    ) -> Self:
        """The object of this class that the cluster holds, reached through a node or a client.

            bank = Bank.over(Client("10.0.0.1:7001,10.0.0.2:7001"))

        cluster: a RaftNode, one of a RaftHost's group, or a Client; it stays yours to close. The options hold for every
        call, as with_options tells. Asks nobody yet. Raises ConfigError.
        """
        from geraft.objects.link import Link

        return cast(Self, stand_in(cls, Link.to(cluster, cls, timeout_seconds, consistency, exactly_once)))

    def with_options(
        self,
        *,
        timeout_seconds: float | None = None,
        consistency: str | None = None,
        exactly_once: bool | None = None,
        min_index: int | None = None,
        max_age_seconds: float | None = None,
    ) -> Self:
        """The same object, called in another way: bank.with_options(timeout_seconds=2.0).deposit("ann", 500).

        timeout_seconds: how long a call may block; by default as long as the node's or client's. consistency: of
        queries, "linearizable", "lease" or "stale", as in RaftNode.read. exactly_once: repeat a command whose outcome
        is unknown, and have it applied once all the same, by a session of the node; a Client is made so. min_index:
        have queries answered by the node that is asked, once it has applied that entry: with what deposit.commit gave,
        they see that command on any node. max_age_seconds: the same for all commands that were answered so long ago.
        What is not given stays as it is. On a plain object nothing changes.
        """
        link = self._geraft_link_or_none()
        if link is None:
            return self
        changed = link.changed(timeout_seconds, consistency, exactly_once, min_index, max_age_seconds)
        return cast(Self, stand_in(type(self), changed))

    def wait_until_applied(self, index: int, timeout_seconds: float | None = None) -> int:
        """Block until the node has applied the command at index, as deposit.commit gives it; gives how far it is then.

        timeout_seconds: by default as for every call. Raises NothingHappened errors, as ReadTimeout. A plain object has
        applied all that it was told.
        """
        link = self._geraft_link_or_none()
        return self.context.index if link is None else link.wait_until_applied(index, timeout_seconds)

    @classmethod
    def _geraft_keys_of(cls, method: Method[..., Any], arguments: Sequence[Any]) -> list[Key] | None:
        """What a call is about, as geraft.rights wants it. None, as an object has no keys that we know of."""
        return None

    @property
    def context(self) -> Context:
        """The time, a place in the log, random numbers and new ids, for the methods of the class: the same on every
        node. Only the state has it."""
        context = getattr(self, "_geraft_context", None)
        if not isinstance(context, Context):
            context = self._geraft_context = Context(self)  # refused by an object that stands for the state
        return context

    @property
    def node(self) -> RaftNode | OpenedNode:
        """The node through which the object is reached: for its status, its members, its snapshots.

        Raises ConfigError if there is none: the object is plain, or reached through a client.
        """
        link = self._geraft_link_or_none()
        if link is None:
            raise ConfigError(f"this {type(self).__name__} is a plain object: geraft.open gives one that has a node")
        return link.node()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Wait for calls that were made for later. Then stop the node, if geraft.open started it for this object; what
        was given to over() stays as it is."""
        link = self._geraft_link_or_none()
        if link is not None:
            link.close()

    def _geraft_kept(self) -> dict[str, Any]:
        """What callers keep beside the object in their process: one dict for all that came from one open or over."""
        link = self._geraft_link_or_none()
        kept: dict[str, Any] = vars(self).setdefault("_geraft_beside", {}) if link is None else link.kept
        return kept

    def _geraft_link_or_none(self) -> Link | None:
        link: Link | None = vars(self).get(LINK)
        return link


def _methods_of(kind: type) -> dict[str, Method[..., Any]]:
    methods: dict[str, Method[..., Any]] = {}
    for base in reversed(kind.__mro__):
        for attribute, value in vars(base).items():
            if isinstance(value, Method):
                methods[attribute] = value
            elif attribute in methods:
                raise ConfigError(
                    f"{base.__name__}.{attribute} stands in place of a {methods[attribute].noun}: put its decorator"
                    " above it, too"
                )
            if attribute in RESERVED and base is not ReplicatedObject and issubclass(base, ReplicatedObject):
                raise ConfigError(f"{base.__name__}.{attribute}: geraft needs this name itself, choose another one")
    taken: dict[tuple[str, str, int], str] = {}
    for attribute, method in methods.items():
        other = taken.setdefault((method.noun, method.name, method.version), attribute)
        if other != attribute:
            raise ConfigError(
                f"{kind.__name__}.{other} and {attribute} are both version {method.version} of {method.name!r}: give"
                " one of them another version"
            )
    return methods


# Standing for an object in a cluster ----------------------------------------------------------------------------------


class _OfTheState:
    """In place of what only the state has: to read a default of the class here would be a wrong answer."""

    def __init__(self, owner: str, attribute: str) -> None:
        self._sentence = (
            f"{owner}.{attribute} belongs to the state, which the nodes hold: reach it by a @query or a @command"
        )

    def __get__(self, instance: object, owner: type) -> Any:
        raise AttributeError(self._sentence)

    def __set__(self, instance: object, value: object) -> None:
        raise AttributeError(self._sentence)


def _refuse_attribute(self: object, attribute: str, *_: object) -> Any:
    if attribute in ("close", "stop"):
        raise AttributeError(f"{type(self).__name__}.{attribute}: leave the with block, or call .node.stop()")
    raise AttributeError(
        f"{type(self).__name__}.{attribute}: this object stands for the one that the nodes hold, and has no state:"
        " reach it by a @query or a @command"
    )


def _repr_of_stand_in(self: Any) -> str:
    return f"<{type(self).__name__} of {self._geraft_link_or_none().reached}>"


OWN_WAYS: dict[str, Any] = {
    "__repr__": _repr_of_stand_in,
    "__str__": object.__str__,
    "__eq__": object.__eq__,
    "__hash__": object.__hash__,
    "__bool__": lambda self: True,
}
"""What Python asks of any object, a prompt and a debugger too: a dataclass, say, would answer out of the state."""


def _runs_here(kind: type[Any], name: str) -> bool:
    """Whether the class has a method of the name that needs no state where it is called."""
    found = getattr_static(kind, name, None)
    return isinstance(found, Method) or hasattr(found, ON_CALLER)


_stand_ins: dict[type, type] = {}


def stand_in(kind: type[Any], link: Link) -> Any:
    """An object of the class that has its commands and queries, and nothing of the state."""
    of_calls = _stand_ins.get(kind)
    if of_calls is None:
        of_calls = _stand_ins[kind] = kind if LINK in vars(kind) else _without_state(kind)
    made: Any = object.__new__(of_calls)
    made.__dict__[LINK] = link
    return made


def _without_state(kind: type[Any]) -> type:
    """A class like it, whose objects have its commands and queries, its constants, and classes within it."""
    from geraft.threads.per_process import OfOneProcess  # with gevent, which a plain object has no use for

    hidden: dict[str, Any] = {}
    for base in kind.__mro__:
        if base in ReplicatedObject.__mro__:
            continue
        for attribute, value in vars(base).items():
            stays = isinstance(value, Method | staticmethod | classmethod | type) or attribute.isupper()
            stays = stays or hasattr(value, ON_CALLER)
            if not stays and not attribute.startswith(("__", "_geraft_")):
                hidden[attribute] = _OfTheState(kind.__name__, attribute)
    about = {f"__{name}__": getattr(kind, f"__{name}__") for name in ("module", "qualname", "doc")}
    refusing = {
        "__getattr__": _refuse_attribute,
        "__setattr__": _refuse_attribute,
        "__copy__": OfOneProcess.__copy__,
        "__reduce_ex__": OfOneProcess.__reduce_ex__,
    }
    own_ways = {name: way for name, way in OWN_WAYS.items() if not _runs_here(kind, name)}
    if _runs_here(kind, "__len__"):
        own_ways.pop("__bool__", None)
    return type(kind.__name__, (kind,), {**hidden, **about, **refusing, **own_ways, LINK: None})
