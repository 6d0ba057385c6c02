"""The files of `geraft backup`: read, and kept below a URL, each named by the time up to which it goes."""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from zlib import crc32

import click

from geraft.cli.command import Failed, Verb, one_line
from geraft.client.backups import HEAD, MAGIC
from geraft.files import sync
from geraft.pb import geraft_pb2 as pb

CHUNK_BYTES = 1024 * 1024
INDEX_MOST = 1 << 56
"""Entries that no cluster writes in its life."""
SEALED = "backup"
SEALED_MAGIC = b"geraft encrypted 1\n"
"""As geraft.security.at_rest has it, which needs more than others have installed."""
NAME = re.compile(r"(\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{6}Z)-(\d+)\.geraft")
NAMED_TIME = "%Y-%m-%dT%H-%M-%S.%fZ"


class BackupPlace:
    """Backups below an fsspec URL. What goes wrong there raises Failed."""

    def __init__(self, url: str) -> None:
        from geraft.simple import files_at

        self.url = url.rstrip("/")
        self._files, root = files_at(url)
        self._root = root.rstrip("/")

    def put(self, file: Path, at: datetime, last_index: int) -> str:
        """Copy the backup there, and give its URL. It appears under its name once it is whole."""
        name = f"{at:{NAMED_TIME}}-{last_index}.geraft"
        path = f"{self._root}/{name}"
        with self._told("written"):
            self._files.makedirs(self._root, exist_ok=True)
            try:
                self._files.put_file(str(file), f"{path}.temporary")
                if os.path.isfile(f"{path}.temporary"):
                    sync(f"{path}.temporary")
                self._files.mv(f"{path}.temporary", path)
            except BaseException:
                with contextlib.suppress(Exception):
                    self._files.rm_file(f"{path}.temporary")
                raise
        return f"{self.url}/{name}"

    def names(self) -> list[str]:
        """All backups, the oldest first."""
        with self._told("listed"):
            self._files.invalidate_cache()
            try:
                paths = self._files.ls(self._root, detail=False)
            except FileNotFoundError:
                return []
        found = [match for path in paths if (match := NAME.fullmatch(path.rpartition("/")[2]))]
        return [match[0] for match in sorted(found, key=lambda match: (match[1], int(match[2])))]

    def keep(self, count: int) -> list[str]:
        """Delete all but the newest; gives the names of those that are gone."""
        gone = self.names()[:-count]
        with self._told("tidied"):
            for name in gone:
                self._files.rm_file(f"{self._root}/{name}")
        return gone

    def fetch(self, name: str, file: Path) -> None:
        with self._told("read"):
            self._files.get_file(f"{self._root}/{name}", str(file))

    @contextlib.contextmanager
    def _told(self, done: str) -> Iterator[None]:
        """What file systems over a network raise has as many kinds as there are of them."""
        try:
            yield
        except Exception as error:
            raise Failed(f"{self.url} can't be {done}: {one_line(error) or type(error).__name__}") from error


def key_option(verb: Verb) -> Verb:
    return click.option(
        "--key-file",
        type=click.Path(exists=True, dir_okay=False, path_type=Path),
        default=None,
        envvar="GERAFT_BACKUP_KEY_FILE",
        show_envvar=True,
        help="File with keys of 64 hexadecimal digits: the first encrypts, each decrypts its own. Needs geraft[tls].",
    )(verb)


def sealed(pieces: Iterator[bytes], key_file: Path | None) -> Iterator[bytes]:
    """The bytes of a backup, encrypted if there is a key."""
    if key_file is None:
        return pieces
    from geraft.security.at_rest import keys_in, seal

    return seal(pieces, keys_in(key_file), SEALED)


@contextlib.contextmanager
def unsealed(file: Path, key_file: Path | None) -> Iterator[Path]:
    """The backup as it was before it was encrypted, if it is. Raises Failed, and what `unseal` does.

    Who has a key wants what was made with it: any other file may be that of somebody who can write where backups lie.
    """
    if not file.is_file():  # a pipe would be read to no end
        yield file
        return
    with file.open("rb") as opened:
        if opened.read(len(SEALED_MAGIC)) != SEALED_MAGIC:
            if key_file is not None:
                raise Failed(
                    f"{file} is not encrypted, so anybody may have made it: leave out the key to take it as it is"
                )
            yield file
            return
        if key_file is None:
            raise Failed(f"{file} is encrypted: name the file with its key by --key-file")
        from geraft.security.at_rest import keys_in, unseal

        opened.seek(0)
        with tempfile.TemporaryDirectory(prefix="geraft-restore-") as directory:
            plain = Path(directory) / file.name
            with plain.open("wb") as out:
                for piece in unseal(iter(lambda: opened.read(CHUNK_BYTES), b""), keys_in(key_file), SEALED):
                    out.write(piece)
            yield plain


@contextlib.contextmanager
def fetched(source: str, at: datetime | None) -> Iterator[Path]:
    """The backup as a file here. source: a file, the URL of one, or the URL of many, of which it is the newest.

    at: no newer one than that. Raises Failed.
    """
    if "://" not in source:
        if not os.path.exists(source):
            raise Failed(f"there is no file {source}")
        if os.path.isdir(source):
            newest = f"file://{os.path.abspath(source)}"
            raise Failed(f"{source} is a directory: name a file in it, or {newest} for the newest of its backups")
        yield Path(source)
        return
    above, _, name = source.rpartition("/")
    if NAME.fullmatch(name):
        place = BackupPlace(above)
    else:
        place = BackupPlace(source)
        names = place.names()
        if at is not None:
            names = [name for name in names if datetime.strptime(name[:27], NAMED_TIME).replace(tzinfo=UTC) <= at]
        if not names:
            raise Failed(f"{source} has no backup{f' of {at} or before' if at else ''}")
        name = names[-1]
    with tempfile.TemporaryDirectory(prefix="geraft-restore-") as directory:
        file = Path(directory) / name
        place.fetch(name, file)
        yield file


def checked_head(file: Path) -> pb.BackupHead:
    """The head of a file that is whole. Raises Failed."""
    from geraft.errors import ConfigError
    from geraft.names import check_id
    from geraft.replicated.encoding import BadRecord, decode_snapshot

    head = _head(file)
    try:
        check_id(head.cluster_id, "the id of a cluster")
        check_id(head.node_id)
        decode_snapshot(head.snapshot)
    except (BadRecord, ConfigError) as error:
        raise Failed(f"{file} is no backup that geraft has made: {error}") from None
    if head.snapshot.last_entry.index > INDEX_MOST:
        raise Failed(f"{file} is no backup that geraft has made: no cluster comes to {head.snapshot.last_entry.index}")
    size_bytes, checksum = 0, 0
    for chunk in app_bytes(file):
        size_bytes += len(chunk)
        checksum = crc32(chunk, checksum)
    if (size_bytes, checksum) != (head.snapshot.size_bytes, head.snapshot.checksum):
        raise Failed(f"{file} is damaged: {size_bytes} bytes that are not the {head.snapshot.size_bytes} of the backup")
    return head


def _head(file: Path) -> pb.BackupHead:
    from google.protobuf.message import DecodeError

    with file.open("rb") as opened:
        if not opened.seekable():
            raise Failed(f"{file} is a pipe, and a backup is read more than once: write it into a file first")
        start = opened.read(len(MAGIC) + HEAD.size)
        if len(start) < len(MAGIC) + HEAD.size or not start.startswith(MAGIC):
            raise Failed(f"{file} is no backup of geraft")
        length, checksum = HEAD.unpack(start[len(MAGIC) :])
        encoded = opened.read(min(length, 1 << 30))
    if len(encoded) < length or crc32(encoded) != checksum:
        raise Failed(f"{file} is damaged: its head is not what was written")
    try:
        return pb.BackupHead.FromString(encoded)
    except DecodeError:
        raise Failed(f"{file} is damaged: its head can't be read") from None


def app_bytes(file: Path) -> Iterator[bytes]:
    with file.open("rb") as opened:
        opened.seek(len(MAGIC))
        length, _ = HEAD.unpack(opened.read(HEAD.size))
        opened.seek(length, os.SEEK_CUR)
        while chunk := opened.read(CHUNK_BYTES):
            yield chunk
