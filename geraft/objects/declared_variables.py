"""DeclaredVariables: treats the variables in a class's `replicated_variables` as part of the object's state.

Snapshots hold them in the same rows as the variables that the search finds (carried_variables.py). So nodes with and
without the declaration read each other's snapshots.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from copy import copy
from pickle import PickleError
from types import SimpleNamespace
from typing import Any, NamedTuple

from geraft.common.logs import Logger
from geraft.errors import ClassEdited, ConfigError, StorageError
from geraft.objects.carried_variables import LINKS, OF_OBJECT, CarriedVariables, Rows, refill
from geraft.objects.declaration import Key, check_init_keeps, check_parts_have_no_names, find_declared
from geraft.objects.exact_copy import ExactValues
from geraft.objects.outer_state import OuterState, Variable
from geraft.objects.shared_values import Link, find_links, holds_any
from geraft.objects.snapshots import check_unshared, has_snapshot_methods, is_mutable
from geraft.objects.values import PLAIN, Unserializable
from geraft.objects.variable_checksums import VariableChecksums

log = Logger(__name__)

MARKER = "declared-from-start"
"""An empty file beside the snapshots. It records that the class had its declaration before the first command."""


class VariablesCopy(NamedTuple):
    """The declared variables at one moment, for an undo.

    originals: the objects that the variables referred to. Other names may refer to them too, so an undo refills them.
    links: the shared values. None if they can be found in `contents`, which may also have the object's attributes.
    """

    originals: dict[Key, Any]
    contents: ExactValues
    links: list[Link] | None

    def load(self) -> tuple[dict[Key, Any], list[Link]]:
        """Return new copies of the values, and the links of the shared values."""
        attributes = self.contents.load()
        values = {key: attributes.pop(key) for key in self.originals}
        return values, find_links(attributes, values) if self.links is None else self.links


class _Shared:
    """The data that all replicas of one class in this process share.

    holder: the replica whose values are in the variables.
    initial: the variables before the first replica has used them.
    locks: the lock, by process id. At a fork, a thread of the parent may hold the lock of the parent.
    names: the names through which commands reach the variables, each with its namespace.
    bound: the objects that these names referred to when the lock was last released.
    assigned: the name that other code has assigned, for each time that this was noticed.
    """

    initial: VariablesCopy
    checksums: VariableChecksums

    def __init__(self, outer: OuterState, keys: list[Key]) -> None:
        self.outer = outer
        self.keys = keys
        self.locks: dict[int, Any] = {}
        self.holder: DeclaredVariables | None = None
        self.names: list[tuple[Mapping[str, Any], str]] = []
        self.bound: list[Any] = []
        self.assigned: list[str] = []


_by_class: dict[type, _Shared] = {}
_first_users: dict[tuple[int, str], str] = {}
"""The name of the first class that has declared each variable, by the variable's owner and name."""


class DeclaredVariables(CarriedVariables, AbstractContextManager[None]):
    """The declared variables of one replica. Raises ConfigError for a wrong declaration.

    A process may have several replicas of a class, as in tests and in `geraft check-app`, but it has each variable only
    once. So this object is also the replica's lock: it excludes the other replicas, and puts this replica's values
    into the variables. The caller of each method holds that lock.
    """

    def __init__(self, kind: type, outer: OuterState) -> None:
        shared = _by_class.get(kind) or _by_class.setdefault(kind, _Shared(outer, find_declared(kind, outer)))
        super().__init__(shared.outer)
        self.keys = shared.keys
        self._shared = shared
        self._is_first = False
        self._assigned_count: int | None = None  # the length of _Shared.assigned at the first use of this replica
        self.unlisted: set[Variable] = set()
        """The variables that have stored data, but are not declared."""
        self.may_lack_entries = False
        """Whether the node has no snapshot, and its log may be older than the declaration."""
        self._is_on_node = False
        self._set_aside: tuple[dict[Key, Any], dict[Key, Any]] | None = None
        """The values of this replica and shallow copies of them, from when another replica last took the variables."""
        if shared.holder is None:  # so the variables still have their initial values
            try:
                self.encode_values()
            except Unserializable as error:
                raise ConfigError(f"a {kind.__name__} can't be kept in snapshots: {error}") from None
            shared.checksums = VariableChecksums(
                {key: self._outer.first_dict(self._variable_of(*key)) for key in self.keys}
            )
            self._warn_of_other_classes(kind)

    def check_program(self, kind: type, make: Callable[[], object]) -> None:
        """Raise ConfigError if the program would lose the data of a variable. The caller need not hold the lock."""
        with self._lock:
            if self._shared.holder is None:
                values = {self._variable_of(*key): value for key, value in self._present_values().items()}
                check_parts_have_no_names(values, self._outer)
                check_init_keeps(values, kind, make, self._outer)

    def on_node_start(self, snapshots_path: str, *, has_snapshot: bool, has_replay: bool) -> None:
        """Turn on the checks that protect stored data. The caller need not hold the lock."""
        from geraft.files import make_directory, open_file  # here, as it loads gevent

        self._is_on_node = True
        if has_snapshot:
            return
        marker = os.path.join(snapshots_path, MARKER)
        if has_replay:
            self.may_lack_entries = not os.path.exists(marker)
            return
        with suppress(OSError, StorageError):  # without the marker, the next start only checks more
            make_directory(snapshots_path)
            os.close(open_file(marker, os.O_WRONLY | os.O_CREAT))

    def note_unlisted(self) -> None:
        """Report the undeclared variables that the search has seen change."""
        declared = {self._variable_of(*key) for key in self.keys}
        for variable in sorted(set(self._outer.changed) - declared - self.unlisted):
            self.unlisted.add(variable)
            log.warning(
                'commands change %s. If it is state, add "%s" to replicated_variables', variable, variable.entry
            )

    def _warn_of_other_classes(self, kind: type) -> None:
        """Warn if another replicated class declares one of the variables. Its node may have stopped, as in tests."""
        for key in self.keys:
            variable = self._variable_of(*key)
            place = id(self._outer.owner_of(variable)), variable.name
            if (other := _first_users.setdefault(place, kind.__name__)) != kind.__name__:
                log.warning(
                    "%s and %s both have %s in replicated_variables, and would overwrite each other's data in this"
                    " process. Give each class its own variable",
                    other,
                    kind.__name__,
                    variable,
                )

    # The lock

    def share_lock(self, unused_lock: Any) -> None:
        """Use the lock of the other replicas. The first replica of a process contributes `unused_lock` for that."""
        self._lock = self._shared.locks.setdefault(os.getpid(), unused_lock)

    def __enter__(self) -> None:
        self.acquire()

    def acquire(self, timeout: float = -1) -> bool:
        """Take the lock like `Lock.acquire`. `__exit__` releases it."""
        if not self._lock.acquire(timeout=timeout):
            return False
        try:
            self._check_names()
            if self._shared.holder is not self:
                self._take_variables()
        except BaseException:
            self._lock.release()
            raise
        return True

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        try:
            self._shared.bound = [namespace.get(name) for namespace, name in self._shared.names]
        finally:
            self._lock.release()

    def _check_names(self) -> None:
        """Raise ClassEdited if other code has replaced a variable. Only the stored state then has its data."""
        shared = self._shared
        for (namespace, name), value in zip(shared.names, shared.bound, strict=False):
            if namespace.get(name) is not value:
                shared.assigned.append(name)
                shared.bound = []
        if self._assigned_count is None:
            self._assigned_count = len(shared.assigned)
        elif self._is_on_node and self._assigned_count < len(shared.assigned):
            raise ClassEdited(
                f"{shared.assigned[self._assigned_count]} was assigned outside a command, although it holds a variable"
                " in replicated_variables. The stored data is intact: restart the process. Call node.stop() before"
                " you run a notebook's definitions again, or call a command of a plain object"
            )

    def _take_variables(self) -> None:
        shared = self._shared
        if shared.holder is None:
            shared.initial = self.copy(SimpleNamespace())
            shared.names = [name for key in self.keys for name in self._outer.names_of(self._variable_of(*key))]
            self._is_first = True
        else:
            values = self._present_values()
            contents = {key: copy(value) if _can_refill(value) else value for key, value in values.items()}
            shared.holder._set_aside = values, contents
            if self._set_aside is None:
                self.reset(self.keys)
            else:
                self._put(self.keys, *self._set_aside)
        shared.holder = self

    # Snapshots

    def encode_values(self) -> dict[Variable, bytes]:
        """Encode all declared variables. Raises Unserializable."""
        encoded = {}
        for key in self.keys:
            variable = self._variable_of(*key)
            try:
                encoded[variable] = self._encode_value(variable)
            except (Unserializable, RecursionError) as error:
                reason = str(error).removeprefix(f"the attribute {variable.name}: ")
                raise Unserializable(f"{variable} is in replicated_variables, but can't be stored: {reason}") from None
        return encoded

    def check_types_are_kept(self, parts_max: int | None) -> None:
        """Raise Unserializable if a snapshot would change a value. parts_max: as for check_unshared."""
        for (_, name), value in self._present_values().items():
            if type(value) is not bytearray:  # an installation refills it
                check_unshared(SimpleNamespace(**{name: value}), parts_max, allows_sharing=True)

    def install(self, rows: Rows, state: Any) -> bool:
        """Like CarriedVariables.install, but for exactly the declared variables."""
        declared = {self._variable_of(*key): key for key in self.keys}
        in_object = {(OF_OBJECT, name) for name in vars(state)}
        stored = {key: self._variable_of(*key) for key in rows if key != LINKS and key not in in_object}
        dropped = {key: variable for key, variable in stored.items() if variable not in declared}
        missing = [variable for variable in declared if variable not in stored.values()]
        _check_none_has_moved(dropped.values(), missing)
        self.unlisted = set(dropped.values())
        for variable in dropped.values():
            log.warning(
                "the snapshot has a value for %s, which is not in replicated_variables. The value is not loaded, and"
                ' the next snapshot drops it. If it is state, add "%s" to the list; after that snapshot, only an'
                " earlier backup has the value",
                variable,
                variable.entry,
            )
        for variable in missing:
            log.warning("the snapshot has no value for %s, which therefore has its initial value", variable)
        if missing:
            self.reset([declared[variable] for variable in missing])
        return super().install({key: row for key, row in rows.items() if key not in dropped}, state)

    def _can_place(self, variable: Variable) -> bool:
        return True  # even if a command has deleted it

    def compute_checksums(self) -> dict[str, int]:
        """Return the checksums by which the variables are compared with those of another node, or of an earlier run."""
        return self._shared.checksums.compute(self._present_values())

    # Copies in memory

    def copy(self, state: Any) -> VariablesCopy:
        """Copy the variables, and note the values that they share with the object `state`. Raises Unserializable."""
        values = self._present_values()
        try:
            # find_links is ten times slower than the copy, so it is left to the undo wherever that is possible.
            if all(type(value) in PLAIN for value in values.values()):
                return VariablesCopy(values, ExactValues(values), [])
            if not has_snapshot_methods(type(state)):
                return VariablesCopy(values, ExactValues(vars(state) | values), None)
            copied_ids: set[int] = set()
            contents = ExactValues(values, copied_ids)
            is_shared = holds_any(vars(state), copied_ids)
            return VariablesCopy(values, contents, find_links(vars(state), values) if is_shared else None)
        except TypeError, PickleError:
            self.encode_values()  # its error names the variable
            raise

    def put_back(self, copied: VariablesCopy, state: Any) -> None:
        """Set the variables from a copy. state: the object, loaded from a copy of the same moment."""
        contents, links = copied.load()
        self._put(self.keys, copied.originals, contents)
        self._share_again(self.keys, state, links)

    def reset(self, keys: list[Key]) -> None:
        """Give the variables their initial values."""
        initial = self._shared.initial
        originals = initial.originals
        if not self._is_first:  # the first replica may have moved a container that commands replace into its object
            is_assigned = self._outer.is_assigned
            originals = {key: value for key, value in originals.items() if not is_assigned(self._variable_of(*key))}
        contents, links = initial.load()
        self._put(keys, originals, contents)
        self._share_again(keys, SimpleNamespace(), links)

    def _present_values(self) -> dict[Key, Any]:
        """Return the values of the variables, except those that a command has deleted or has not created yet."""
        return self._values_of(key for key in self.keys if key[1] in self._outer.namespace_of(self._variable_of(*key)))

    def _put(self, keys: list[Key], originals: dict[Key, Any], contents: dict[Key, Any]) -> None:
        for key in keys:
            variable = self._variable_of(*key)
            if key not in contents:
                self._outer.delete(variable)
            elif _can_refill(originals.get(key)):
                refill(originals[key], contents[key])
                self._outer.assign(variable, originals[key])
            else:
                self._outer.assign(variable, contents[key])


def _can_refill(value: Any) -> bool:
    return is_mutable(value) or type(value) is bytearray


def _check_none_has_moved(dropped: Iterable[Variable], missing: list[Variable]) -> None:
    """Raise ConfigError if a variable would lose its value because it is now in another module or class."""
    for old in dropped:
        for new in missing:
            if old.name == new.name:
                raise ConfigError(
                    f'the snapshot has a value for "{old.entry}", but replicated_variables has "{new.entry}", which'
                    " would start without that value. Move the variable or the class back, and see"
                    ' "Rename, move or remove a declared variable" in docs/data/changing-a-class.md'
                )
