"""Flags: feature flags that are read from memory."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from geraft.errors import NothingHappened
from geraft.objects.registry import register_type
from geraft.structures.collections.dict_state import DictCommands
from geraft.structures.collections.dicts import Dict
from geraft.threads.native import monotonic

REFRESH_SECONDS = 1.0
"""Maximum age of the cached flags."""


@register_type(name="geraft.Flag")
@dataclass(frozen=True)
class Flag:
    """A feature flag. It is on for the listed `subjects`, such as users, and for the fraction `share` (0 to 1) of all
    other subjects.
    """

    share: float = 1.0
    subjects: frozenset[Any] = frozenset()

    def is_on(self, name: str, subject: Any) -> bool:
        """Return whether the flag is on for `subject`, such as a user. Increasing `share` never turns the flag off for
        a subject.
        """
        if self.share >= 1 or subject in self.subjects:
            return True
        if self.share <= 0 or subject is None:
            return False
        digest = hashlib.sha256(f"{name}\n{subject}".encode(errors="replace")).digest()
        return int.from_bytes(digest[:8], "big") < self.share * 2**64


class Flags:
    """Feature flags, shared by all processes of a program.

        flags = store.flags("features")
        flags.set("new-search", share=0.1, subjects=["ann"])
        if flags.is_on("new-search", user.name): ...

    Create the Flags object once and reuse it. It caches the flags, and queries its node at most once every
    refresh_seconds. The flags are stored as a dict of the same name, with one Flag for each key.
    """

    def __init__(self, store: DictCommands, name: str, *, refresh_seconds: float = REFRESH_SECONDS) -> None:
        self._dict: Dict[str, Flag] = Dict(store, name)
        self._stale: Dict[str, Flag] = Dict(store.with_options(consistency="stale"), name)
        self._refresh_seconds = refresh_seconds
        self._known: dict[str, Flag] = {}
        self._read_at = float("-inf")

    def __repr__(self) -> str:
        return f"<geraft flags {self._dict.name!r}>"

    def is_on(self, flag: str, subject: Any = None, default: bool = False) -> bool:
        """Return whether the flag is on for `subject`, such as a user.

        subject: the user or other entity to decide for. It matters only if the flag is on for some subjects and off for
        others.
        default: the result for a flag that was never set.

        If no node can be reached, the cached flags are used. If no flags are cached, this raises a NothingHappened
        error.
        """
        if monotonic() - self._read_at > self._refresh_seconds:
            try:
                self._known = self._stale.copy()
            except NothingHappened:
                if self._read_at < 0:
                    raise
            self._read_at = monotonic()
        found = self._known.get(flag)
        return default if found is None else found.is_on(flag, subject)

    def set(self, flag: str, on: bool = True, *, share: float | None = None, subjects: Iterable[Any] = ()) -> None:
        """Switch the flag on or off for everyone. To switch it on only for some subjects, such as users, pass a
        fraction (0 to 1) as `share`, a list as `subjects`, or both.
        """
        if share is not None and not 0 <= share <= 1:
            raise ValueError(f"share must be from 0 to 1, not {share!r}")
        if isinstance(subjects, str | bytes):
            raise TypeError(f"subjects must be a list of them, not {subjects!r}: write [{subjects!r}]")
        subjects = frozenset(subjects)
        if share is None:
            share = float(on and not subjects)
        self._dict[flag] = Flag(share, subjects)
        self._known = {**self._known, flag: Flag(share, subjects)}

    def remove(self, flag: str) -> None:
        """Delete the flag: is_on returns its default again. A missing flag is not an error."""
        self._dict.pop(flag, None)

    def all(self) -> dict[str, Flag]:
        """Return all flags by name, read from the cluster."""
        return self._dict.copy()
