"""EncryptedRepository and encrypted backups.

Each file has a key of its own, derived from the user's key and a random salt at the beginning of the file. The data is
split into pieces, each encrypted with AES-256-GCM. The nonce contains the number of the piece and whether it is the
last one, so pieces can't be changed, removed, reordered or taken from another file.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import sha256

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from geraft.errors import ConfigError, StorageCorrupt, StorageFailed
from geraft.names import abridged
from geraft.security.text_files import text_of
from geraft.storage.snapshot_repositories import CHUNK_BYTES, SnapshotRepository

MAGIC = b"geraft encrypted 1\n"
KEY_BYTES = 32
SALT_BYTES = 32
KEY_NAME_BYTES = 8
"""Length of the key digest that is stored in each file. The digest shows which of several keys encrypted the file."""
HEAD_BYTES = len(MAGIC) + KEY_NAME_BYTES + SALT_BYTES
TAG_BYTES = 16

Keys = Callable[[], Sequence[bytes]]


class KeyMissing(StorageFailed):
    """The key that encrypted the data is not among the given keys."""


class EncryptedRepository(SnapshotRepository):
    """Wraps a snapshot repository, and encrypts the snapshots that are stored in it.

        openssl rand -hex 32 > snapshots.key
        to_raft_app(app, EncryptedRepository(FsspecRepository("s3://bucket/n1"), "snapshots.key"))

    keys: a file with one key of 64 hexadecimal digits per line, or a function that returns keys of 32 bytes. The keys
    are read again at each use. The first key encrypts new snapshots, and the other keys only decrypt older ones. To
    change keys, add the new key at the top, and remove the old one when no snapshot needs it any more. Without its key
    a snapshot is lost.

    This class does not encrypt the log. Nor does it encrypt a snapshot on its way to another node.
    `geraft backup --key-file` encrypts backups.
    """

    def __init__(self, repository: SnapshotRepository, keys: str | os.PathLike[str] | Keys) -> None:
        """Raises ConfigError if there is no key."""
        self._repository = repository
        self._keys: Keys = keys if callable(keys) else keys_in(keys)
        self.durable = repository.durable
        self.local_directory = repository.local_directory
        _checked(self._keys)

    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        self._repository.save(snapshot_index, seal(chunks, self._keys, f"snapshot {snapshot_index}"))

    def open(self, snapshot_index: int) -> Iterator[bytes]:
        return unseal(self._repository.open(snapshot_index), self._keys, f"snapshot {snapshot_index}")

    def delete(self, snapshot_index: int) -> None:
        self._repository.delete(snapshot_index)

    def indexes(self) -> list[int]:
        return self._repository.indexes()


def seal(chunks: Iterable[bytes], keys: Keys, name: str) -> Iterator[bytes]:
    """Encrypt the data with the first key, and yield the encrypted bytes.

    name: a name that identifies the data. `unseal` needs the same name to decrypt it.
    """
    key, salt = _checked(keys)[0], os.urandom(SALT_BYTES)
    cipher = _cipher(key, salt, name)
    yield MAGIC + _name_of(key) + salt
    for number, (piece, is_last) in enumerate(_pieces(chunks, CHUNK_BYTES)):
        yield cipher.encrypt(_nonce(number, is_last), piece, None)


def unseal(stored: Iterator[bytes], keys: Keys, name: str) -> Iterator[bytes]:
    """Decrypt data that `seal` encrypted with the same name, and yield the plaintext.

    Raises StorageFailed if the key is missing. Raises StorageCorrupt for damaged data, possibly only after earlier
    pieces were yielded.
    """
    head = b""
    while len(head) < HEAD_BYTES and (more := next(stored, b"")):
        head += more
    if not head.startswith(MAGIC) or len(head) < HEAD_BYTES:
        raise StorageCorrupt(f"{name} is not an encrypted file")
    key_name = head[len(MAGIC) : HEAD_BYTES - SALT_BYTES]
    salt = head[HEAD_BYTES - SALT_BYTES : HEAD_BYTES]
    key = next((key for key in _checked(keys) if _name_of(key) == key_name), None)
    if key is None:
        raise KeyMissing(
            f"{name} was encrypted with a key that is not among those given: add the key of that time as the last line"
            " of the key file"
        )
    cipher = _cipher(key, salt, name)

    def rest() -> Iterator[bytes]:
        yield head[HEAD_BYTES:]
        yield from stored

    for number, (piece, is_last) in enumerate(_pieces(rest(), CHUNK_BYTES + TAG_BYTES)):
        try:
            yield cipher.decrypt(_nonce(number, is_last), piece, None)
        except InvalidTag:
            raise StorageCorrupt(f"{name} was changed or damaged after it was saved") from None


def _checked(keys: Keys) -> Sequence[bytes]:
    found = keys()
    if not found or any(not isinstance(key, bytes) or len(key) != KEY_BYTES for key in found):
        raise ConfigError(f"there must be at least one key, and each must have {KEY_BYTES} bytes")
    return found


def keys_in(given: str | os.PathLike[str]) -> Keys:
    """Return a function that reads the keys from the file: one per line, in hexadecimal. Lines that begin with # are
    comments."""
    path = os.path.abspath(given)

    def read() -> list[bytes]:
        try:
            with open(path, "rb") as file:
                lines = text_of(file.read()).splitlines()
            return [bytes.fromhex(word) for line in lines if not line.startswith("#") for word in line.split()]
        except (OSError, ValueError) as error:
            raise ConfigError(f"{abridged(path)} must have keys of 64 hexadecimal digits: {error}") from None

    return read


def _name_of(key: bytes) -> bytes:
    return sha256(b"geraft key name" + key).digest()[:KEY_NAME_BYTES]


def _cipher(key: bytes, salt: bytes, name: str) -> AESGCM:
    """Return the cipher for one file. No two files share a key, so a counter is safe as the nonce."""
    return AESGCM(HKDF(SHA256(), KEY_BYTES, salt, f"geraft {name}".encode()).derive(key))


def _nonce(number: int, is_last: bool) -> bytes:
    return number.to_bytes(11, "big") + bytes([is_last])


def _pieces(chunks: Iterable[bytes], size_bytes: int) -> Iterator[tuple[bytes, bool]]:
    """Split the data into pieces of this size, and yield each piece with a flag that marks the last one.

    The last piece may be shorter, or empty.
    """
    waiting = bytearray()
    for chunk in chunks:
        waiting += chunk
        while len(waiting) > size_bytes:
            yield bytes(waiting[:size_bytes]), False
            del waiting[:size_bytes]
    yield bytes(waiting), True
