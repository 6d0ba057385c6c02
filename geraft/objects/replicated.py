"""ReplicatedObject: the base class of objects whose methods are the commands and queries of a cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from inspect import getattr_static, signature
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self, cast

from geraft.calls.request_writes import Counts
from geraft.errors import ConfigError
from geraft.objects.context import Context
from geraft.objects.methods import LINK, ON_CALLER, Method

if TYPE_CHECKING:
    from geraft.node.opened_node import OpenedNode
    from geraft.node.raft_node import RaftNode
    from geraft.objects.link import Cluster, ClusterLink
    from geraft.objects.snapshots import GradualSnapshot, GradualStateHash
    from geraft.rights import Key

RESERVED_NAMES = ("context", "node", "over", "wait_until_applied", "with_options")
"""Attributes of the base class, which a subclass can't use for its state."""
NODE_HOOKS = ("time_passed", "next_deadline", "state_hash")
"""Optional methods of a class that the nodes call."""
VARIABLES_KEYWORD = "replicated_variables"


class ReplicatedObject:
    """An object that is replicated on every node of a cluster. Its methods are its commands and queries.

        class Bank(geraft.ReplicatedObject):
            def __init__(self) -> None:
                self.balances: dict[str, int] = {}

            @geraft.command
            def deposit(self, account: str, cents: int) -> int:
                if not isinstance(cents, int) or cents <= 0:
                    raise geraft.Refused("a deposit must be a whole number above 0")
                self.balances[account] = self.balances.get(account, 0) + cents
                return self.balances[account]

        bank = geraft.open("n1", Bank, id="n1", members={...})
        bank.deposit("ann", 500)

    geraft.open and Bank.over return a proxy (a stand-in): a Bank with the same methods and no state of its own, which
    sends each call to the cluster. Bank() is a plain object with the state; each node creates one, and tests can do so
    as well. Commands and queries run one at a time, so they need no locks.

    A snapshot contains the object's attributes, which may have the same types as the arguments of commands
    (docs/data/objects.md). For a format of your own, define `snapshot(self) -> bytes` and
    `restore(self, snapshot: bytes) -> None`. The node calls restore() on a new object.

    Optional methods, called on every node:

    - `time_passed(self) -> None`: called whenever a new log entry advances the log time, before that entry's commands
      run. Use it to remove expired data.

    - `next_deadline(self) -> float | None`: the context.elapsed_seconds at which time_passed has to be called next,
    even if there are no commands; None for never.

    - `state_hash(self, anew: bool) -> bytes`: a hash by which nodes detect that their states differ; see
    RaftApp.state_hash.

    The keyword in `class Bank(ReplicatedObject, name="Bank")` sets the name of the class in the log and in snapshots.
    Keep this name when you rename the class.

    The keyword `replicated_variables=["RATES", "Bank.last_id", "other_module:NAME"]` declares the global variables and
    class attributes that are part of the state. Snapshots and backups contain exactly these variables, and a failed
    call is undone in them. An empty list declares that all state is in the object. A subclass inherits the list, and
    can add to it. geraft.open raises ConfigError if a variable is not defined, or if its value can't be stored. It also
    raises if `__init__` changes the variable, or if commands use an undeclared name for a part of its value.

    Further rules for declared variables:

    - A value must have a supported type, or be defined as a defaultdict. If a command stores an unsupported value,
      snapshots and backups fail with an error that names the variable.
    - A stored value replaces the initial value, but a dict also keeps the keys that are new in the code. A variable
      that you add to the list starts with its initial value, unless the snapshot has a value for it.
    - If other code assigns the variable, as a notebook's cell does when it runs again, the node answers no further call
      and makes no snapshot. Restart the process.
    - A variable belongs to one replicated class. Several nodes of that class can run in one process, as in a test. They
      take turns, and each node has its own values.

    Without the keyword, the node searches the code of your commands, and of the functions and classes that they name,
    for variables. Once a command has changed such a variable, snapshots and backups contain it. Lazy set-up is not
    stored. That is a global variable which begins as None, is set on demand by one function without parameters, and is
    never changed by a command. To verify the value, the node runs that function up to twice more, on a copy of its
    global variables. The variable still counts as state in these cases:

    - The function gives another value when it runs again, or it uses a variable that commands change.
    - A helper of that function uses the variable, or the value contains an object of a library.
    - The function uses `random`, a clock, or a global object of a library other than `logging`, `os`, `pathlib` and
      `re`.
    - A command or a query reads the variable without calling the function.
    - The function does not test the variable itself, but leaves that to a method or to a function with parameters.
    - The replicated object refers to a mutable part of the value.
    - Commands change a boolean variable, which might record that the set-up is done.
    - The snapshot already contains the variable, as a snapshot of release 0.6.0 may.

    Later releases will not change this search. It has these limits:

    - It misses a variable that is reached through getattr(), an import inside a function, a dict of functions, or a
      method of a global instance.
    - It may store a variable of more than 1 KiB that commands only read, if other code changes that variable.
    - It stores the caches and metrics that commands update.
    - Snapshots leave out a value of an unsupported type, and then all boolean variables too. The node's warning names
      these variables, unless they hold only an object of a library.
    - A failed call is not undone in the variables, and its undo may repeat the changes of earlier commands.
    - Nodes do not compare the variables, and several nodes in one process all change the same variables.
    - An assignment after geraft.open overwrites the restored value.

    A call is refused if it is larger than Config.message_bytes_max, or if its arguments contain:

    - an integer of more than 2,048 bytes
    - more than 2,000,000 containers, where a deque counts as ten
    - more than 100 different dict keys or set members with the same hash()
    - integer keys that are chosen to make a dict or set slow.

    Containers may be nested 64 levels deep. At most 30 of these levels may be containers other than lists and dicts.
    The results of all calls in one log entry may total 64 MiB. Calls beyond that limit are applied, but raise
    AnswerLost.

    geraft checks the arguments of each call for keys with colliding hashes, but it does not compare different calls. So
    an untrusted caller can still slow down a dict of your object by adding colliding numeric keys over many calls.
    String keys are safe, and geraft.structures is safe with all keys.

    geraft.open raises an error if `__init__` sets an attribute of an unsupported type. Attributes that a command sets
    are checked only from time to time. If that check finds an unsupported type, the node logs an error. `geraft status`
    shows the problem once a snapshot has failed.

    Failures: A node keeps an earlier copy of the object in memory. To undo a command that raised an exception, the node
    restores that copy, and replays the commands that came after it. The copy is a snapshot if the state exceeds 4 MiB,
    or if the class defines snapshot(). A snapshot does not preserve shared references: if two attributes refer to the
    same list, for example, each has its own list after the snapshot is restored. If time_passed raises, the error is
    logged and its changes are undone.

    State checks: If the class has no state_hash(), the nodes compare hashes of the object's attributes and of its
    declared variables. They do so only after new entries or a restart. Two comparisons are at least ten election
    timeouts apart. Hashing takes at most 1% of the leader's time. Computing a hash delays writes about as long as
    making a snapshot does. Two nodes are not compared if their versions of the class set different attributes in
    __init__, declare different variables, or give a declared dict different initial keys. state_check_entries=0 turns
    the checks off.

    The state checks and the check of a replay have these limits:

    - If the class defines state_hash(), the nodes compare only that hash. The hash that a subclass of Structures
      inherits covers neither the attributes nor the variables of the subclass.
    - In a declared dict, the checks ignore the order of the keys, and items with a false value such as 0 or [].
    - A declared defaultdict is not checked if its factory is a function or a class of your own. Prefer a factory such
      as int.
    - A field of a dataclass counts only if it differs from its default. So a deploy that changes a default makes equal
      values look different until all nodes have it, and it needs a clean stop of each node.

    Edits of the class: After a crash, a node replays the entries since its last snapshot. It raises ClassEdited if a
    replayed command has a different result or error than when it first ran (docs/data/changing-a-class.md). The
    comparison ignores the text of error messages. For a small object, the node also compares the attributes and the
    declared variables after each batch of entries. It does so only while that check takes at most 0.5% of the node's
    time. Attributes and variables that were added or removed are ignored, and so are all attributes of a class with its
    own snapshot(). So are private attributes, and a declared dict whose initial keys you have edited.

    A small object has up to 16 KiB. For a larger object, the node compares only the hashes that it has recorded at the
    state checks. The replay has these special cases:

    - If a command needs a global name or a type that is not defined yet, the node waits until your program defines it.
    - If a call failed in its first run but succeeds now, it must not take effect. A cluster of one node undoes the call
      and makes a snapshot. In a larger cluster, the node raises ClassEdited, and undoes the call once you set
      GERAFT_ACCEPT_EDITS.
    - If the replay takes more than five seconds, the node runs the remaining calls in the background, and stops if one
      of them has another outcome.
    - To undo a failed call, a running node repeats recent commands. If you have edited a global function in the
      meantime, as in a notebook, and an outcome differs, the node stops. Further calls raise NodeStopped, with
      ClassEdited as the cause.

    geraft.open logs a warning if the same process has opened the same directory before with another version of the
    class, and the node still runs that version. It compares the methods, default arguments and constants of the class
    and its bases. It misses an edit of a function that creates the object, of an attribute with more than 1,000 values,
    or of a list, dict or set that is passed to a decorator. It does not look into instances of your own classes, except
    for dataclasses and enums.

    Extra snapshots: A node makes a snapshot when it stops, so that it need not replay old commands after you have
    edited the class. It also makes an idle snapshot when no command of the class has run for two seconds. If the state
    is larger than 200 KB, the node instead waits one second for each 100 KB. There are no idle snapshots if the state
    exceeds 4 MiB, or if compaction_log_bytes is 0. The node skips both kinds of extra snapshot, and logs why, in these
    cases:

    - The object refers to the same value twice, or holds a value that can't be stored.
    - The class has no `replicated_variables`, and a command has changed a class attribute or a global variable.
    - A type was registered after the call of geraft.open.
    - A call was refused or has failed, and the consumer of a feed has not yet confirmed that it has processed that
      call.

    The snapshot that a node makes when it stops has to be complete within stop_timeout_seconds. In a process patched by
    gevent, a signal handler can't wait for the snapshot: let the handler set a flag, and stop the node outside it.
    """

    __slots__ = ("__dict__", "__weakref__", "_geraft_context")  # a slot, so that it is not an attribute of the state

    _geraft_context: Context
    _geraft_name: ClassVar[str] = ""
    _geraft_methods: ClassVar[Mapping[str, Method[..., Any]]] = {}
    """The commands and queries of the class, by attribute name."""
    _geraft_variables: ClassVar[tuple[str, ...] | None] = None
    """The list `replicated_variables` of this class, without those of its bases; None if none of them has one."""
    _geraft_make_adapter: ClassVar[Callable[..., Any] | None] = None
    """A function that to_raft_app() calls with the ObjectApp and the repository to create the RaftApp; None to use
    the default adapter."""

    def __init_subclass__(cls, *, name: str = "", **others: Any) -> None:
        if VARIABLES_KEYWORD in others and not _has_mixin_with_keyword(cls):
            cls._geraft_variables = _checked_variables(cls, others.pop(VARIABLES_KEYWORD))
        super().__init_subclass__(**others)
        if LINK in vars(cls):
            return  # a stand-in has the methods of its class already
        cls._geraft_name = name or cls.__name__
        cls._geraft_methods = _methods_of(cls)
        if hasattr(cls, "snapshot") != hasattr(cls, "restore"):
            raise ConfigError(f"{cls.__name__} needs both snapshot() and restore(), or neither of them")
        for called in NODE_HOOKS:
            if isinstance(getattr(cls, called, None), Method):
                raise ConfigError(f"{cls.__name__}.{called} is called by the nodes: remove its decorator")
        if "__slots__" in vars(cls) and not hasattr(cls, "snapshot"):
            raise ConfigError(
                f"{cls.__name__} has __slots__, which snapshots do not include: write snapshot() and restore()"
            )

    @classmethod
    def over(
        cls,
        cluster: Cluster,
        *,
        timeout_seconds: float | None = None,
        consistency: Literal["linearizable", "lease", "stale"] = "linearizable",
        exactly_once: bool = False,
    ) -> Self:
        """Return a proxy of the cluster's replicated object, which sends its calls through the given node or client.

            bank = Bank.over(Client("10.0.0.1:7001,10.0.0.2:7001"))

        cluster: a RaftNode, a node of a RaftHost's group, or a Client; the caller has to close it.

        The other arguments are those of with_options, and apply to every call. This method does not contact the
        cluster. Raises ConfigError.
        """
        from geraft.objects.link import ClusterLink

        return cast(Self, make_stand_in(cls, ClusterLink.to(cluster, cls, timeout_seconds, consistency, exactly_once)))

    def with_options(
        self,
        *,
        timeout_seconds: float | None = None,
        consistency: Literal["linearizable", "lease", "stale"] | None = None,
        exactly_once: bool | None = None,
        min_index: int | None = None,
        max_age_seconds: float | None = None,
    ) -> Self:
        """Return the same object with other call options: bank.with_options(timeout_seconds=2.0).deposit("ann",
        500).

        timeout_seconds: the time limit of a call. The default is the time limit of the node or client.
        consistency: the consistency of queries: "linearizable", "lease" or "stale", as in RaftNode.read().
        exactly_once: whether to retry commands whose outcome is unknown. The node numbers the commands in a session, so
        that a retried command is applied only once. For a Client, set this option when you create the client.
        min_index: let the contacted node answer queries from its own state, once it has applied the entry at this
        index. Pass the result of a command's commit() to see that command on any node.
        max_age_seconds: let the contacted node answer queries from its own state, which must include all commands that
        were acknowledged at least max_age_seconds ago.

        Omitted options keep their values. This method has no effect on an object that was created directly, such as
        `Bank()` in a test.
        """
        link = self._geraft_link_or_none()
        if link is None:
            return self
        changed = link.changed(timeout_seconds, consistency, exactly_once, min_index, max_age_seconds)
        return cast(Self, make_stand_in(type(self), changed))

    def wait_until_applied(self, index: int, timeout_seconds: float | None = None) -> int:
        """Block until the node has applied the log entry at `index`, and return the node's last applied index.

        index: the result of a command's commit(), such as bank.deposit.commit("ann", 500).

        timeout_seconds: the longest wait. The default is this object's time limit for calls.

        Raises NothingHappened errors, such as ReadTimeout. This method returns at once on an object that was created
        directly, such as `Bank()` in a test.
        """
        link = self._geraft_link_or_none()
        return self.context.index if link is None else link.wait_until_applied(index, timeout_seconds)

    @classmethod
    def _geraft_keys_of(cls, method: Method[..., Any], arguments: Sequence[Any]) -> list[Key] | None:
        """Return the keys that a call accesses, for the access rules of geraft.rights.

        Returns None if the keys are unknown, which is the case for all user-defined classes.
        """
        return None

    @classmethod
    def _geraft_level_of(cls, method: Method[..., Any]) -> int:
        """Return the feature level that a call with all parameters of the method needs; 1 if any cluster has it."""
        return 1

    @classmethod
    def _geraft_when_counted(cls, method: Method[..., Any]) -> Counts:
        """Return when the command counts as a change of the web request that sends it."""
        return Counts.ALWAYS

    @classmethod
    def _geraft_changes_of(cls, calls: Any, times: Any) -> Any:
        """Return the PendingChanges of calls at these log times; None if the calls may change anything."""
        return None

    def _geraft_check(self, method: Method[..., Any], arguments: Sequence[Any]) -> bool:
        """Raise Refused for a call that must not run on this state.

        This hook is for geraft's own classes; user-defined classes make such checks in their commands. Returns True if
        every call with plain arguments of the same types would pass too.
        """
        return True

    def _geraft_begin_snapshot(self, check_hashes: bool) -> GradualSnapshot | None:
        """Begin a snapshot that is encoded while commands continue; None if the class does not support that.

        check_hashes: also hash the whole state, to detect changes outside of commands.
        """
        return None

    def _geraft_restores_records(self) -> bool:
        """Return whether _geraft_restore_records can replace restore(). Only then may a copy share stored values."""
        return False

    def _geraft_restore_records(self, records: Iterator[Any]) -> None:
        """Do what restore() does, with the decoded records of the snapshot."""
        raise TypeError(f"{type(self).__name__} can't be restored from records")

    def _geraft_hash_variant(self) -> int:
        """Return a number below 2**31 for a new object. Nodes compare their states only if their numbers are equal."""
        return 0

    def _geraft_begin_hash(self, full: bool) -> GradualStateHash | None:
        """Begin a state hash that is computed while commands continue; None if state_hash is fast enough."""
        return None

    @property
    def context(self) -> Context:
        """Log time, log index, random numbers and new ids for the methods of the class: the same on every node.

        Only the object that holds the state has a `context`. The proxy that geraft.open returns has none.
        """
        context = getattr(self, "_geraft_context", None)
        if not isinstance(context, Context):
            context = self._geraft_context = Context(self)  # a stand-in refuses the assignment
        return context

    @property
    def node(self) -> RaftNode | OpenedNode:
        """The node through which the object is reached, for its status, members and snapshots.

        Reading `node` raises ConfigError if the object was created directly, as in a test, or is reached through a
        Client.
        """
        link = self._geraft_link_or_none()
        if link is None:
            raise ConfigError(
                f"this {type(self).__name__} is a plain object: use geraft.open to get an object that has a node"
            )
        return link.node()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Wait for pending asynchronous commands. Then stop the node, if geraft.open started it for this object.

        A node or client that was passed to over() stays open.
        """
        link = self._geraft_link_or_none()
        if link is not None:
            link.close()

    def _geraft_kept(self) -> dict[str, Any]:
        """Return a dict in which callers can keep data that is local to their process.

        All objects from the same open() or over() share the dict.
        """
        link = self._geraft_link_or_none()
        kept: dict[str, Any] = vars(self).setdefault("_geraft_beside", {}) if link is None else link.kept
        return kept

    def _geraft_link_or_none(self) -> ClusterLink | None:
        link: ClusterLink | None = vars(self).get(LINK)
        return link


def _has_mixin_with_keyword(kind: type) -> bool:
    """Return whether a base after ReplicatedObject takes VARIABLES_KEYWORD for a purpose of its own."""
    mixins = kind.__mro__[kind.__mro__.index(ReplicatedObject) + 1 :]
    hooks = [getattr(mixin.__init_subclass__, "__func__", None) for mixin in mixins]
    return any(VARIABLES_KEYWORD in signature(hook).parameters for hook in hooks if hook is not None)


def _checked_variables(kind: type, entries: object) -> tuple[str, ...]:
    if not isinstance(entries, list | tuple) or not all(isinstance(entry, str) and entry for entry in entries):
        raise ConfigError(
            f"{VARIABLES_KEYWORD} of {kind.__name__} must be a list of names in quotes: write it like"
            f' {VARIABLES_KEYWORD}=["PRICES", "{kind.__name__}.orders"]'
        )
    return tuple(entries)


def _methods_of(kind: type) -> dict[str, Method[..., Any]]:
    methods: dict[str, Method[..., Any]] = {}
    for base in reversed(kind.__mro__):
        for attribute, value in vars(base).items():
            if isinstance(value, Method):
                methods[attribute] = value
            elif attribute in methods:
                raise ConfigError(
                    f"{base.__name__}.{attribute} overrides a {methods[attribute].noun}: put the same decorator above"
                    " it"
                )
            if attribute in RESERVED_NAMES and base is not ReplicatedObject and issubclass(base, ReplicatedObject):
                raise ConfigError(f"{base.__name__}.{attribute}: geraft reserves this name, choose another one")
    taken: dict[tuple[str, str, int], str] = {}
    for attribute, method in methods.items():
        other = taken.setdefault((method.noun, method.name, method.version), attribute)
        if other != attribute:
            raise ConfigError(
                f"{kind.__name__}.{other} and {attribute} are both version {method.version} of {method.name!r}: give"
                " one of them another version"
            )
    return methods


# Stand-ins: objects that send their calls to the cluster --------------------------------------------------------------


class _StateAttribute:
    """A descriptor that hides a state attribute on the proxy of a replicated object.

    Without it, reading the attribute would return the class's default instead of the replicated value.
    """

    def __init__(self, owner: str, attribute: str) -> None:
        self._message = (
            f"{owner}.{attribute} belongs to the state, which is on the nodes: access it with a @query or a @command"
        )

    def __get__(self, instance: object, owner: type) -> Any:
        raise AttributeError(self._message)

    def __set__(self, instance: object, value: object) -> None:
        raise AttributeError(self._message)


def _refuse_attribute(self: object, attribute: str, *value: object) -> Any:
    kind = type(self)
    if attribute in ("close", "stop"):
        raise AttributeError(
            f"{kind.__name__} has no {attribute}(): to stop the node, leave the with block, or call .node.stop()"
        )
    meant = [] if value or attribute[0] == "_" or hasattr(kind, attribute) else _suggest_method(kind, attribute)
    cause = f"did you mean {meant[0]}? This" if meant else "this"
    raise AttributeError(
        f"{kind.__name__}.{attribute}: {cause} object is a proxy without state: access the state with a @query or a"
        " @command"
    )


def _suggest_method(kind: type[Any], attribute: str) -> list[str]:
    """Return a hint with the method that the caller probably meant, if there is one."""
    from difflib import get_close_matches

    return get_close_matches(
        attribute, [name for name in dir(kind) if name in RESERVED_NAMES or _runs_on_caller(kind, name)], 1
    )


def _repr_of_proxy(self: Any) -> str:
    return f"<{type(self).__name__} of {self._geraft_link_or_none().reached}>"


STAND_IN_METHODS: dict[str, Any] = {
    "__repr__": _repr_of_proxy,
    "__str__": object.__str__,
    "__eq__": object.__eq__,
    "__hash__": object.__hash__,
    "__bool__": lambda self: True,
}
"""A proxy's replacements for the special methods that Python, a REPL or a debugger calls on any object.

The class's own versions, such as those of a dataclass, would read the state, which a proxy does not have.
"""


def _runs_on_caller(kind: type[Any], name: str) -> bool:
    """Return whether the class has a method of this name that can run on a proxy, without the state."""
    found = getattr_static(kind, name, None)
    return isinstance(found, Method) or hasattr(found, ON_CALLER)


_stand_ins: dict[type, type] = {}


def make_stand_in(kind: type[Any], link: ClusterLink) -> Any:
    """Return a proxy: an object of the class that has no state, and sends its commands and queries through `link`."""
    of_calls = _stand_ins.get(kind)
    if of_calls is None:
        of_calls = _stand_ins[kind] = kind if LINK in vars(kind) else _without_state(kind)
    made: Any = object.__new__(of_calls)
    made.__dict__[LINK] = link
    return made


def _without_state(kind: type[Any]) -> type:
    """Create a subclass whose objects have the commands, queries, constants and nested classes of the class, and no
    state.
    """
    from geraft.threads.per_process import (
        ProcessBound,
    )  # imported here, as it loads gevent, which plain objects do not need

    hidden: dict[str, Any] = {}
    for base in kind.__mro__:
        if base in ReplicatedObject.__mro__:
            continue
        for attribute, value in vars(base).items():
            stays = isinstance(value, Method | staticmethod | classmethod | type) or attribute.isupper()
            stays = stays or hasattr(value, ON_CALLER)
            if not stays and not attribute.startswith(("__", "_geraft_")):
                hidden[attribute] = _StateAttribute(kind.__name__, attribute)
    about = {f"__{name}__": getattr(kind, f"__{name}__") for name in ("module", "qualname", "doc")}
    refusing = {
        "__getattr__": _refuse_attribute,
        "__setattr__": _refuse_attribute,
        "__copy__": ProcessBound.__copy__,
        "__reduce_ex__": ProcessBound.__reduce_ex__,
    }
    own_ways = {name: way for name, way in STAND_IN_METHODS.items() if not _runs_on_caller(kind, name)}
    if _runs_on_caller(kind, "__len__"):
        own_ways.pop("__bool__", None)
    return type(kind.__name__, (kind,), {**hidden, **about, **refusing, **own_ways, LINK: None})
