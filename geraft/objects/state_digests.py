"""StateDigests: digests of an object's state, by which a replay is compared with the first run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any
from zlib import crc32

from geraft.objects.default_hash import checksum_of
from geraft.objects.registry import by_name
from geraft.objects.variable_checksums import describe_checksum

HASH = ""
"""The name of the digest that is the class's own state hash. All other names are those of attributes and variables."""

Digests = dict[str, Any]


class StateDigests:
    """Computes the digests of an object's state, and compares a state with digests that were recorded.

    The digest of an attribute or a declared variable is a pair: its checksum, and whether it has changed since the
    state was new or restored. Private attributes have no digest, as they may be caches.

    own_hash: a function that returns the class's own hash of a state; None if there is none.
    hash_version: the class's state_hash_version.
    variable_checksums: a function that returns the checksums of the declared variables. It needs the object's lock.
    """

    def __init__(
        self,
        own_hash: Callable[[Any], bytes | None],
        hash_version: int,
        variable_checksums: Callable[[], dict[str, int]],
    ) -> None:
        self._own_hash = own_hash
        self._variable_checksums = variable_checksums
        fields = sorted((name, registered.fields) for name, registered in by_name.copy().items() if registered.fields)
        self._hash_format = crc32(repr((hash_version, fields)).encode())  # a new field may change the hash
        self._first: dict[str, int] = {}
        self._first_of_variables: dict[str, int] = {}

    def begin(self, state: Any) -> None:
        """Take the attributes of a new or restored state as unchanged."""
        self._first = _checksums_of(state)

    def begin_variables(self) -> None:
        """Take the declared variables as unchanged, as they were reset or restored."""
        self._first_of_variables = self._variable_checksums()

    def of_hash(self, hash: object) -> Digests:
        """Return the digest for a result of the class's own state_hash: a number for its format, and its checksum."""
        return {HASH: (self._hash_format, crc32(hash))} if isinstance(hash, bytes) else {}

    def of_own_hash(self, state: Any) -> Digests:
        return self.of_hash(self._own_hash(state))

    def of_attributes(self, state: Any) -> Digests:
        return self.of_checksums(_checksums_of(state))

    def of_variables(self) -> Digests:
        return self.of_checksums(self._variable_checksums())

    def of_checksums(self, checksums: dict[str, int]) -> Digests:
        first = self._first | self._first_of_variables
        return {name: (now, now != first.get(name)) for name, now in checksums.items() if name[:1] != "_"}

    def find_difference(self, recorded: Digests, state: Any) -> str:
        """Describe how the state differs from the recorded one; "" if it does not.

        Added and removed attributes and variables are no difference. Neither is another initial value that no command
        has changed, or a hash of another format.
        """
        present = self.of_attributes(state) | self.of_variables() if recorded.keys() - {HASH} else {}
        for name in sorted(recorded.keys() & present.keys()):
            (checksum, was_changed), (now, is_changed) = recorded[name], present[name]
            if checksum != now and (was_changed or is_changed):
                return f"leaves another value in {describe_checksum(name)} than in the first run"
        hash = self.of_own_hash(state).get(HASH) if HASH in recorded else None
        if hash and hash[0] == recorded[HASH][0] and hash[1] != recorded[HASH][1]:
            return "leaves a state with another hash than in the first run"
        return ""


def _checksums_of(state: Any) -> dict[str, int]:
    checksums = {}
    for name, value in vars(state).items():
        if not name.startswith("_"):
            with suppress(Exception):  # snapshots report a value that can't be stored
                checksums[name] = checksum_of(name, value)
    return checksums
