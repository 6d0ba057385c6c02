"""The working copy: the object on which the leader runs the user's methods, and which yields their changes.

It shares nothing mutable with the node's state. Between two runs, it equals the state after the last run's outcomes.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from geraft.app import LogTime
from geraft.common.no_ops import do_nothing
from geraft.objects.context import Context
from geraft.objects.methods import LINK
from geraft.objects.outcomes.draft import Draft
from geraft.objects.outcomes.entries import DELETE, ON_STRUCTURES, SET
from geraft.objects.outcomes.opened import OpenedValues, running, working_copy_of
from geraft.objects.outcomes.sealed import MUTATORS, SCALARS, apply_change, refuse_change, sealed_copy, set_class
from geraft.objects.outcomes.shape import OWN_SNAPSHOT, Shape, structure_mark
from geraft.objects.replicated import attributes_of
from geraft.objects.snapshots import own_snapshot_of
from geraft.objects.state_machine.live_object import LiveObject
from geraft.objects.values import Unserializable, pack, pack_new, unpack
from geraft.threads.signal_handlers import raised_by_signal_handler

Run = Callable[[Any], Any]
MARK = structure_mark("")


class WorkingCopy(ABC):
    """For one thread, under the object's lock.

    view: the object with the attributes on which the user's methods run.
    changes: the encoded changes of the present run, which lead from the node's state to `view`.
    """

    view: Any

    def __init__(self, live: LiveObject) -> None:
        self._live = live
        self.changes: list[bytes] = []
        self.context = Context(None)
        self.context.follow_log()

    @property
    def _stored(self) -> frozenset[str]:
        assert self._live.context.outcomes is not None
        return self._live.context.outcomes.shape.stored

    def begin(self, time: LogTime, index: int) -> None:
        """Begin a run at this log time. Its first changes store what the log still lacks, such as initial values."""
        self.context.rules, self.context.time = self._live.context.rules, time
        self.context.begin(index)
        self._first_index = index
        self.changes = []
        self._begin()

    @abstractmethod
    def _begin(self) -> None: ...

    @abstractmethod
    def watch(self, run: Callable[[], Any], *, opens_all: bool) -> Any:
        """Call `run`, add its changes, and return its result. If it raises, nothing has changed."""

    def call(self, run: Run) -> Any:
        """Within watch(): pass `run` the `self` for one call of a user's method, and return its result."""
        return run(self.view)

    @abstractmethod
    def undo(self, count: int) -> None:
        """Drop all but the first `count` changes."""

    @abstractmethod
    def shape(self) -> Shape:
        """Return the shape of the state after the changes."""


class AttributeCopy(WorkingCopy):
    """The working copy of a class whose attributes are stored. Its structures are a fork of the node's."""

    def __init__(self, live: LiveObject) -> None:
        super().__init__(live)
        self._attributes = {name: working_copy_of(one) for name, one in attributes_of(live.state).items()}
        self._kind = _view_class(live.kind)
        self._ended_kind = _subclass(
            self._kind, __setattr__=refuse_change, __delattr__=refuse_change, __del__=do_nothing
        )
        """The class of a `self` after its call, when no outcome would get its changes."""
        self.view = self._kind._geraft_new_self(self._attributes, self.context)

    def _begin(self) -> None:
        live, stored = self._live, self._stored
        self._marks = {name for name in stored if name.startswith(MARK)}
        self._shape: tuple[set[str], Shape] | None = None
        """The last result of shape(), after the names from which it was computed."""
        self._marks.update(map(structure_mark, live.initial_structures))
        if OWN_SNAPSHOT in stored:  # the class has dropped its snapshot()
            restored = attributes_of(live.rebuild(vars(live.state)[OWN_SNAPSHOT]))
            self.changes += [pack([DELETE, [], name, None]) for name in attributes_of(live.state)]
            self.changes += [pack_new([SET, [], name, value]) for name, value in restored.items()]
            self._copy_attributes(self._attributes.keys() | restored.keys())
        elif not live.initial_names <= stored:
            self.changes += [pack([SET, [], name, vars(live.state)[name]]) for name in live.initial_names - stored]
        self.changes += live.state._geraft_unlogged_changes()
        self._indexes: dict[int, int] = {}
        """The context.index of the calls, by the positions of their changes to structures."""
        self._fork()

    def _fork(self) -> None:
        """Give the view the structures of the node, after the passing of time and the changes."""
        live, context = self._live, self.context
        if live.built_in_time_passed is None:
            return
        live.state._geraft_fork(self.view)
        index, context.index = context.index, self._first_index
        if context.time != live.context.time:
            live.built_in_time_passed(self.view)
        for position, change in enumerate(map(unpack, self.changes)):
            if change[0] in ON_STRUCTURES:
                context.index = self._indexes.get(position, self._first_index)
                self.view._geraft_apply(change)
        context.index = index

    def _copy_attributes(self, names: set[str]) -> None:
        """Copy these attributes from the node's state again, and repeat their changes."""
        stored = attributes_of(self._live.state)
        copies = {name: stored[name] for name in names if name in stored}
        if changes := [change for change in map(unpack, self.changes) if _attribute_of(change) in names]:
            copies = {name: sealed_copy(value) for name, value in copies.items()}
            for change in changes:
                apply_change(copies, change)
        for name in names & attributes_of(self.view).keys():
            del self._attributes[name]
        self._attributes.update({name: working_copy_of(value) for name, value in copies.items()})

    def call(self, run: Run) -> Any:
        view = self._kind._geraft_new_self(self._attributes, self.context)
        try:
            result = run(view)
        finally:
            set_class(view, self._ended_kind)
        if object.__getattribute__(view, "__dict__") is not self._attributes:
            raise Unserializable("it replaces self.__dict__: assign the attributes, or use vars(self).update()")
        return result

    def watch(self, run: Callable[[], Any], *, opens_all: bool) -> Any:
        view, count = self.view, len(self.changes)
        opened = OpenedValues(attributes_of(view), opens_all=opens_all)
        end_recording = self._live.kind._geraft_record(view)
        raised = None
        try:
            with opened:
                result = run()
        except BaseException as error:
            raised = error
        if opened.refused and not raised_by_signal_handler(raised):
            raised = opened.refused[0]
        try:
            if recorded := end_recording():
                self.changes += recorded
                self._indexes.update(dict.fromkeys(range(count, len(self.changes)), self.context.index))
            self.changes += Draft(self._attributes, opened).finish(attributes_of(view))
        except BaseException as error:  # so the changes are unknown
            del self.changes[count:]
            before, after = opened.attributes, attributes_of(view)
            kept = {
                name for name, one in before.items() if after.get(name, view) is one and id(one) not in opened.by_id
            }
            self._copy_attributes((before.keys() | after.keys()) - kept)
            self._fork()
            raise error if raised is None or raised_by_signal_handler(error) else raised from None
        if raised is not None:
            self.undo(count)
            raise raised
        return result

    def undo(self, count: int) -> None:
        names = {_attribute_of(unpack(change)) for change in self.changes[count:]}
        del self.changes[count:]
        if "" in names:
            self._fork()
        if names := names - {""}:
            self._copy_attributes(names)

    def shape(self) -> Shape:
        if self._shape is None or self._attributes.keys() != self._shape[0]:
            initial, names = self._live.initial_names, attributes_of(self.view)
            self._shape = set(self._attributes), Shape(initial.union(names, self._marks), initial.intersection(names))
        return self._shape[1]


def _attribute_of(change: list[Any]) -> str:
    """Return the attribute that a change is about; "" for a structure."""
    operation, path, key, _ = change
    name: str = "" if operation in ON_STRUCTURES else path[0] if path else key
    return name


def _view_class(kind: Any) -> Any:
    """Return a subclass whose objects open each attribute that the running call reads."""
    constants: dict[str, Any] = {}
    read = kind.__getattribute__

    def get(view: Any, name: str) -> Any:
        value = read(view, name)
        if type(value) in SCALARS or (opened := running.get()) is None:
            return value
        if opened.attributes.get(name) is value:
            opened.open(value)
            return value
        if name == "__dict__":
            for attribute in opened.attributes.values():
                opened.open(attribute)
        if type(value) not in MUTATORS or getattr(kind, name, None) is not value or kind._geraft_has_no_variables:
            return value
        if constants.get(name) != value:  # a class attribute, whose changes no node would store
            constants[name] = sealed_copy(value)
        return constants[name]

    return _subclass(kind, __getattribute__=get, __class__=kind)


def _subclass(kind: Any, **members: Any) -> Any:
    return type(kind)(kind.__name__, (kind,), members | {"__module__": kind.__module__, "__slots__": (), LINK: None})


class OwnFormatCopy(WorkingCopy):
    """The working copy of a class with its own snapshot(). Each change stores the whole result of that method."""

    _snapshot: bytes

    def __init__(self, live: LiveObject) -> None:
        super().__init__(live)
        self._restore()

    def _begin(self) -> None:
        if OWN_SNAPSHOT not in self._stored:
            self.changes += [pack([DELETE, [], name, None]) for name in self._stored]
            self.changes.append(pack([SET, [], OWN_SNAPSHOT, self._snapshot]))

    def watch(self, run: Callable[[], Any], *, opens_all: bool) -> Any:
        try:
            result = run()
            snapshot = own_snapshot_of(self.view)
        except BaseException:
            self._restore()
            raise
        if snapshot != self._snapshot:
            self._snapshot = snapshot
            self.changes.append(pack([SET, [], OWN_SNAPSHOT, snapshot]))
        return result

    def undo(self, count: int) -> None:
        if count < len(self.changes):
            del self.changes[count:]
            self._restore()

    def _restore(self) -> None:
        stored = unpack(self.changes[-1])[3] if self.changes else vars(self._live.state).get(OWN_SNAPSHOT)
        self.view = self._live.rebuild(stored)
        self.view._geraft_context = self.context
        self._snapshot = own_snapshot_of(self.view) if stored is None else stored

    def shape(self) -> Shape:
        return Shape(frozenset({OWN_SNAPSHOT}))
