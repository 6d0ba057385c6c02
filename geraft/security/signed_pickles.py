"""SignedPickles: the format in which the caches of web sites store arbitrary values.

Only the processes of a site sign and unpickle values. Nodes store the values as bytes, and need no key.
"""

from __future__ import annotations

import hmac
import pickle
from collections.abc import Iterable
from hashlib import sha256
from typing import Any

SIGNATURE_BYTES = 32
KEY_CHARACTERS_MAX = 20


class BadSignature(Exception):
    """The bytes were signed with another secret key, or for another cache key."""


class SignedPickles:
    """Pickles values, and signs each value together with its place, which is its cache and key (see place_of). So
    access to the port of a node is not enough to run code in a process that reads a value, or to move a value to
    another key.

    salt: separates these signatures from other uses of the keys. secret_keys: the key that signs, then earlier keys
    whose signatures are still accepted. If there are no keys, no signature is valid, and dumps must not be called.
    """

    def __init__(self, salt: str, secret_keys: Iterable[str | bytes]) -> None:
        self._salt = salt
        self._keys = [key if isinstance(key, bytes) else str(key).encode() for key in secret_keys]

    def dumps(self, place: str, value: Any) -> bytes:
        """Return the signature, followed by the pickle. Raises the errors of pickle."""
        pickled = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        return self._signature(place, pickled, self._keys[0]) + pickled

    def loads(self, place: str, data: object) -> Any:
        """Return the value that dumps encoded for the same place. Raises BadSignature before anything is unpickled."""
        if type(data) is bytes:
            signature, pickled = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
            for key in self._keys:
                if hmac.compare_digest(signature, self._signature(place, pickled, key)):
                    return pickle.loads(pickled)
        raise BadSignature

    def _signature(self, place: str, pickled: bytes, key: bytes) -> bytes:
        """Return the same digest as Django's salted_hmac with SHA-256, because existing stored values are signed with
        it."""
        return hmac.digest(sha256(f"{self._salt} {place}".encode() + key).digest(), pickled, "sha256")


def place_of(cache_name: str, key: object) -> str:
    """Return the place of a key: a name that is unique among all caches of a cluster."""
    return f"({cache_name!r}, {key!r})"


def begin_of(key: str) -> str:
    """Return at most the first half of the key, for logs. The whole key of a session would give access to the
    session."""
    return ascii(key[: min(len(key) // 2, KEY_CHARACTERS_MAX)] + "...")
