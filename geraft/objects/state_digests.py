"""StateDigests: digests of an object's state, by which a replay is compared with the first run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any
from zlib import crc32

from geraft.core.entries import HASH_VERSION_BYTES
from geraft.objects.default_hash import pack_comparably

HASH = ""
"""The name of the digest that is a state hash with its version. All other names are those of attributes."""

Digests = dict[str, Any]


def hash_digest(version: int, hash: object) -> Digests:
    """Return the digest for a result of the class's own state_hash."""
    if not isinstance(hash, bytes):
        return {}
    return {HASH: version.to_bytes(HASH_VERSION_BYTES, "big") + crc32(hash).to_bytes(4, "big")}


class StateDigests:
    """Computes the digests of an object's attributes, and compares a state with digests that were recorded.

    The digest of an attribute is a pair: its checksum, and whether it has changed since begin(). Private attributes
    have no digest, as they may be caches.

    digest_hash: a function that returns the digest HASH of a state; an empty dict if there is none.
    """

    def __init__(self, digest_hash: Callable[[Any], Digests]) -> None:
        self._digest_hash = digest_hash
        self._first: dict[str, int] = {}

    def begin(self, state: Any) -> None:
        """Take the attributes of a new or restored state as unchanged."""
        self._first = _checksums_of(state)

    def of_attributes(self, state: Any) -> Digests:
        return {name: (now, now != self._first.get(name)) for name, now in _checksums_of(state).items()}

    def find_difference(self, recorded: Digests, state: Any) -> str:
        """Describe how the state differs from the recorded one; "" if it does not.

        Added and removed attributes are no difference. Neither is another initial value that no command has changed,
        or a hash of another version.
        """
        present = self.of_attributes(state) if recorded.keys() - {HASH} else {}
        for name in sorted(recorded.keys() & present.keys()):
            (checksum, was_changed), (now, is_changed) = recorded[name], present[name]
            if checksum != now and (was_changed or is_changed):
                return f"leaves another value in the attribute {name} than in the first run"
        hash = self._digest_hash(state).get(HASH) if HASH in recorded else None
        if hash and hash != recorded[HASH] and hash.startswith(recorded[HASH][:HASH_VERSION_BYTES]):
            return "leaves a state with another hash than in the first run"
        return ""


def _checksums_of(state: Any) -> dict[str, int]:
    checksums = {}
    for name, value in vars(state).items():
        if not name.startswith("_"):
            with suppress(Exception):  # snapshots report a value that can't be stored
                checksums[name] = crc32(pack_comparably(value))
    return checksums
