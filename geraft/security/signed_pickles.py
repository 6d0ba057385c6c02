"""SignedPickles: the format in which the caches of web sites store arbitrary values.

Only the processes of a site sign and unpickle values. Nodes store the values as bytes, and need no key.
"""

from __future__ import annotations

import hmac
import pickle
from collections.abc import Iterable
from functools import lru_cache
from hashlib import sha256
from io import BytesIO
from typing import Any

SIGNATURE_BYTES = 32
KEY_CHARACTERS_MAX = 20
PICKLED_MODULES = {
    "geraft.runtime.measurements": "geraft.runtime.reports.measurements",
    "geraft.runtime.status": "geraft.runtime.reports.status",
    "geraft.structures.elections": "geraft.structures.coordination.elections",
    "geraft.structures.flags": "geraft.structures.collections.flags",
    "geraft.structures.lease_renewer": "geraft.structures.coordination.lease_renewer",
    "geraft.structures.once": "geraft.structures.coordination.once",
    "geraft.structures.queue_state": "geraft.structures.queueing.queue_state",
    "geraft.structures.queues": "geraft.structures.queueing.queues",
}
"""The present path of each module that pickles of 0.8.0 and before name by another one, as they do for a Token."""


class BadSignature(Exception):
    """The bytes were signed with another secret key, or for another cache key."""


class SignedPickles:
    """Pickles and signs values for a cache.

    The signature covers the value and its "place", which is the cache name and the key (see place_of). So an attacker
    who can write to a node can neither run code in a process that reads a value, nor move a value to another key.

    salt: a text that separates these signatures from other uses of the secret keys.
    secret_keys: the key that signs, followed by earlier keys whose signatures are still accepted. If there are no keys,
        no signature is valid, and dumps must not be called.
    """

    def __init__(self, salt: str, secret_keys: Iterable[str | bytes]) -> None:
        self._salt = salt
        self._keys = [key if isinstance(key, bytes) else str(key).encode() for key in secret_keys]

    def dumps(self, place: str, value: Any) -> bytes:
        """Return the signature, followed by the pickle. Raises the errors of pickle."""
        pickled = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        return self._signature(place, pickled, self._keys[0]) + pickled

    def loads(self, place: str, data: object) -> Any:
        """Verify and unpickle data from `dumps`, and return the value.

        Raises BadSignature, before anything is unpickled, unless the data was signed for the same place (cache name and
        key).
        """
        if type(data) is bytes:
            signature, pickled = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
            for key in self._keys:
                if hmac.compare_digest(signature, self._signature(place, pickled, key)):
                    return _unpickle(pickled)
        raise BadSignature

    def _signature(self, place: str, pickled: bytes, key: bytes) -> bytes:
        """Return the signature of a pickle. It must equal Django's salted_hmac with SHA-256, because values that are
        already stored were signed that way."""
        signer = _empty_signer(self._salt, place, key).copy()
        signer.update(pickled)
        return signer.digest()


class MappingUnpickler(pickle.Unpickler):
    """An Unpickler that also finds the classes of PICKLED_MODULES."""

    def find_class(self, module: str, name: str) -> Any:
        return super().find_class(PICKLED_MODULES.get(module, module), name)


def _unpickle(pickled: bytes) -> Any:
    try:
        return pickle.loads(pickled)  # much faster than an Unpickler with a method in Python
    except ModuleNotFoundError as error:
        if error.name not in PICKLED_MODULES:
            raise
    return MappingUnpickler(BytesIO(pickled)).load()


@lru_cache(maxsize=1024)
def _empty_signer(salt: str, place: str, key: bytes) -> hmac.HMAC:
    """Return an HMAC that has its key, for callers to copy. To set the key takes longer than to sign a small value."""
    return hmac.new(sha256(f"{salt} {place}".encode() + key).digest(), digestmod="sha256")


def place_of(cache_name: str, key: object) -> str:
    """Return a name for the key that is unique among all caches of a cluster. SignedPickles takes this name as
    `place`."""
    return f"({cache_name!r}, {key!r})"


def begin_of(key: str) -> str:
    """Return at most the first half of the key, for logs. The whole key must not be logged, because a session's key
    gives access to the session."""
    return ascii(key[: min(len(key) // 2, KEY_CHARACTERS_MAX)] + "...")
