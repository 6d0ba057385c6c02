"""UserCode: the methods of a user's class that change its state, and their first use after each snapshot."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from geraft.objects.code_record import CodeRecord
from geraft.objects.fingerprints import Fingerprint, fingerprint_attributes, fingerprint_method, is_user_code
from geraft.objects.snapshots import has_snapshot_methods


class UserCode:
    """The commands and the time_passed that the user has written. make: creates the object. state: a new one.

    unrecorded: those that have not run since the last snapshot began; always the same set object.
    is_initial: whether the state began with the attributes of a new object, and not with a snapshot.
    """

    def __init__(self, make: Callable[[], Any], state: Any) -> None:
        self._make = make
        kind = type(state)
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
        self._init_name = f"{owner}.__init__"
        fingerprints = {name: partial(fingerprint_method, kind, function) for name, function in found.values()}
        self.record = CodeRecord({**fingerprints, self._init_name: self._fingerprint_initial_state})
        self.unrecorded = set(found)
        self.is_initial = True

    def begin_anew(self) -> None:
        """Record each method again at its next use, as a snapshot may come to contain its earlier calls."""
        self.unrecorded.update(self._names)

    def note(self, method: object, index: int) -> None:
        """Record durably that one of `unrecorded` has run for the entry at index. Raises StorageFailed."""
        if self.is_initial:
            self.record.note(self._init_name, index)
            self.is_initial = False
        self.record.note(self._names[method], index)
        self.unrecorded.discard(method)

    def _fingerprint_initial_state(self) -> Fingerprint:
        first, second = self._make(), self._make()
        parts = fingerprint_attributes(vars(first), vars(second))
        if has_snapshot_methods(type(first)):  # private attributes may be caches, or those of geraft's structures
            return {name: digest for name, digest in parts.items() if not name.startswith("self._")}
        return parts
