"""UserCode: the methods of a user's class that change its state, and their first use after each snapshot."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from geraft.objects.code_record import CodeRecord
from geraft.objects.fingerprints import (
    Fingerprint,
    SourceFiles,
    digest_outer_containers,
    fingerprint_attributes,
    fingerprint_method,
    is_user_code,
)
from geraft.objects.registry import by_name
from geraft.objects.snapshots import CHECKED_PARTS_MAX, check_unshared, has_snapshot_methods
from geraft.objects.values import Unserializable


class UserCode:
    """Tracks the user's commands and time_passed(), and records their first use after each snapshot.

    make: the function that creates the replicated object.
    state: a newly created object.
    unrecorded: the methods that have not run since the last snapshot began. This set is changed in place.
    is_initial: whether the state began as a new object, rather than being restored from a snapshot.
    """

    def __init__(self, make: Callable[[], Any], state: Any) -> None:
        self._make = make
        self._kind = kind = type(state)
        owner = kind._geraft_name
        found: dict[object, tuple[str, Callable[..., Any]]] = {}
        for method in kind._geraft_methods.values():
            if method.noun == "command" and is_user_code(method.function):
                version = f" version {method.version}" if method.version > 1 else ""
                found[method] = f"{owner}.{method.name}{version}", method.function
        time_passed = getattr(kind, "time_passed", None)
        if time_passed is not None and is_user_code(time_passed):
            found[time_passed] = f"{owner}.time_passed", time_passed
        self._names = {method: name for method, (name, _) in found.items()}
        self._functions = [function for _, function in found.values()]
        self._init_name = f"{owner}.__init__"
        self._sources = sources = SourceFiles()
        self._modules = {kind.__module__, str(getattr(make, "__module__", None) or kind.__module__)}
        sources.of(self._modules if found else ())
        methods = {name: partial(fingerprint_method, kind, function, sources) for name, function in found.values()}
        self.record = CodeRecord({**methods, self._init_name: self._fingerprint_initial_state}, sources)
        self.unrecorded = set(found)
        self.is_initial = True
        self._known_types = set(by_name)
        self._outer_containers: dict[str, str] = {}

    def open(self, directory: str, store_id: str, snapshot_index: int) -> int:
        """Check the code and begin to record; see CodeRecord.open."""
        self._outer_containers = digest_outer_containers(self._kind, self._functions)
        return self.record.open(directory, store_id, snapshot_index)

    def reset_uses(self) -> None:
        """Record each method again at its next use. Call this when a snapshot begins, because the snapshot may cover
        the uses that were recorded so far."""
        self.unrecorded.update(self._names)
        self.record.reset_uses()
        self.is_initial &= not self.record.last_index  # else its first entry is recorded already

    def note(self, method: object, index: int, *, has_failed: bool = False) -> None:
        """Record durably that the method has run for the entry at `index`. Methods that are not user code are
        ignored.

        Raises StorageFailed.
        """
        if method in self.unrecorded or (has_failed and method in self._names):
            names = [self._names[method], self._init_name] if self.is_initial else [self._names[method]]
            self.record.note(names, index, has_failed=has_failed)
            self.unrecorded.discard(method)

    def check_restorable(self, state: Any, *, is_first_snapshot: bool) -> None:
        """Raise Unserializable if restoring a snapshot would not reproduce this state. In such cases a replay of the
        log may still reproduce it."""
        if late := sorted(by_name.keys() - self._known_types):
            raise Unserializable(
                f"the type {late[0]} was registered after the object was opened: register it before geraft.open()"
            )
        for name, digest in digest_outer_containers(self._kind, self._functions).items():
            if self._outer_containers.get(name, digest) != digest:
                raise Unserializable(
                    f"{name} has changed, but it belongs to a class or a module, so no snapshot contains it: keep all"
                    " state"
                    " in attributes that __init__ sets"
                )
        if not has_snapshot_methods(self._kind) or not is_user_code(self._kind.snapshot):
            check_unshared(state, None if is_first_snapshot else CHECKED_PARTS_MAX)

    def _fingerprint_initial_state(self) -> Fingerprint:
        values = fingerprint_attributes(vars(self._make()), vars(self._make()))
        if has_snapshot_methods(self._kind):  # private attributes may be caches, or those of geraft's structures
            values = {name: digest for name, digest in values.items() if not name.startswith("self._")}
        return Fingerprint({}, values, self._sources.of(self._modules))
