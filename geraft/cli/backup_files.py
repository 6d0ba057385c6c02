"""Files of `geraft backup`: finding, verification and encryption."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from zlib import crc32

import click

from geraft.admin.command import Failed, Verb
from geraft.backups.claim import Claim
from geraft.backups.location import NAME, BackupDirectory, time_in
from geraft.cli.progress import counted, progress_bar
from geraft.cli.times import local_time
from geraft.client.backups import HEAD, MAGIC, SEALED
from geraft.common.urls import without_secrets
from geraft.pb import geraft_pb2 as pb
from geraft.security import at_rest

CHUNK_BYTES = 1024 * 1024
BACKUP_INDEX_MAX = 1 << 56
"""Highest log index that is accepted in a backup. No real cluster reaches it."""


def key_option(verb: Verb) -> Verb:
    return click.option(
        "--key-file",
        type=click.Path(exists=True, dir_okay=False, path_type=Path),
        default=None,
        envvar="GERAFT_BACKUP_KEY_FILE",
        show_envvar=True,
        help="File with keys of 64 hexadecimal digits: the first encrypts, all can decrypt.",
    )(verb)


def encrypt_backup(pieces: Iterator[bytes], key_file: Path | None) -> Iterator[bytes]:
    """Encrypt the pieces of a backup with the first key of the file. Without a key file, return them unchanged."""
    if key_file is None:
        return pieces
    return at_rest.seal(pieces, at_rest.keys_in(key_file), SEALED)


@contextlib.contextmanager
def decrypted_backup(file: Path, key_file: Path | None) -> Iterator[Path]:
    """Yield the path of the decrypted backup, or of the file itself if it is not encrypted. Raises Failed.

    With a key file, an unencrypted backup is rejected: anyone who can write to the backup location could have forged
    it.
    """
    if not file.is_file():  # a pipe can be read only once
        yield file
        return
    with file.open("rb") as opened:
        if opened.read(len(at_rest.MAGIC)) != at_rest.MAGIC:
            if key_file is not None:
                raise Failed(f"{file} is not encrypted, so it may be forged: leave out --key-file to accept it")
            yield file
            return
        if key_file is None:
            raise Failed(f"{file} is encrypted: pass the file that holds its key to --key-file")
        opened.seek(0)
        with tempfile.TemporaryDirectory(prefix="geraft-restore-") as directory:
            plain = Path(directory) / file.name
            with plain.open("wb") as out, progress_bar("decrypting", file.stat().st_size) as show:
                stored = counted(iter(lambda: opened.read(CHUNK_BYTES), b""), show)
                out.writelines(at_rest.unseal(stored, at_rest.keys_in(key_file), SEALED))
            yield plain


@contextlib.contextmanager
def fetched_backup(source: str, at: datetime | None, key_file: Path | None = None) -> Iterator[Path]:
    """Yield the path of a local file that holds the backup. Raises Failed.

    source: a file, the URL of a backup, or a directory of backups or its URL. From a directory, the newest is taken;
    beside a continuous backup, the newest of the cluster that was saved at that time.
    at: if given, backups later than this time are ignored.
    """
    if "://" not in source and not os.path.isdir(source):
        if not os.path.exists(source):
            raise Failed(f"there is no file {without_secrets(source)}")
        yield Path(source)
        return
    above, _, name = source.rpartition("/")
    if NAME.fullmatch(name):
        place = BackupDirectory(above)
    else:
        place = BackupDirectory(source)
        names = place.names(datetime.now(UTC))
        if not names:
            raise Failed(f"{place.url} has no backup")
        if at is not None:
            if at < (earliest := min(map(time_in, names))):
                raise Failed(
                    f"{place.url} has no backup of {local_time(at)} or before. The earliest moment that can be restored"
                    f" is --at {local_time(earliest)}"
                )
            names = [name for name in names if time_in(name) <= at]
        owner = place.owner(at)
        name = Claim(place, owner, str(key_file or "")).newest_of(names) if owner else names[-1]
        if not name:
            raise Failed(
                f"{place.url} has no full backup of the cluster that ran at that time. It may have expired, or the"
                " cluster was restored or recovered just before: choose another time"
            )
    with tempfile.TemporaryDirectory(prefix="geraft-restore-") as directory:
        file = Path(directory) / name
        size_bytes = place.size_of(name)
        try:
            with file.open("wb") as out, progress_bar("fetching the backup", size_bytes) as show:
                out.writelines(counted(place.read_in_pieces(name), show))
        except OSError as error:
            raise Failed(f"{name} can't be copied to {directory}: {error}. Set TMPDIR to another disk") from error
        yield file


def read_verified_head(file: Path) -> pb.BackupHead:
    """Verify the whole backup file and return its header. Raises Failed."""
    from geraft.errors import ConfigError
    from geraft.names import check_id
    from geraft.replicated.encoding import BadRecord, check_level, decode_snapshot, level_in_session_table

    head = _head(file)
    try:
        check_id(head.cluster_id, "the id of a cluster")
        check_id(head.node_id)
        decode_snapshot(head.snapshot)
    except (BadRecord, ConfigError) as error:
        raise Failed(f"{file} is not a valid backup of geraft: {error}") from None
    try:
        check_level(level_in_session_table(head.sessions))
    except BadRecord as error:
        raise Failed(f"{file} can't be restored by this release: {error}") from None
    if head.snapshot.last_entry.index > BACKUP_INDEX_MAX:
        raise Failed(
            f"{file} is not a valid backup of geraft: no cluster reaches entry {head.snapshot.last_entry.index}"
        )
    size_bytes, checksum = 0, 0
    with progress_bar("verifying", head.snapshot.size_bytes) as show:
        for chunk in counted(read_app_state(file), show):
            size_bytes += len(chunk)
            checksum = crc32(chunk, checksum)
    if (size_bytes, checksum) != (head.snapshot.size_bytes, head.snapshot.checksum):
        raise Failed(
            f"{file} is damaged: its {size_bytes} bytes of state don't match the size or checksum in its header"
        )
    return head


def _head(file: Path) -> pb.BackupHead:
    from google.protobuf.message import DecodeError

    with file.open("rb") as opened:
        if not opened.seekable():
            raise Failed(f"{file} is a pipe, but a backup is read more than once: write it to a file first")
        start = opened.read(len(MAGIC) + HEAD.size)
        if len(start) < len(MAGIC) + HEAD.size or not start.startswith(MAGIC):
            raise Failed(
                f"{file} is not a backup of geraft: name a file of `geraft backup`."
                " For an SQLite file, use `geraft db import`"
            )
        length, checksum = HEAD.unpack(start[len(MAGIC) :])
        encoded = opened.read(min(length, 1 << 30))
    if len(encoded) < length or crc32(encoded) != checksum:
        raise Failed(f"{file} is damaged: the checksum of its header is wrong")
    try:
        return pb.BackupHead.FromString(encoded)
    except DecodeError:
        raise Failed(f"{file} is damaged: its header can't be decoded") from None


def read_app_state(file: Path) -> Iterator[bytes]:
    """Yield the app's state in chunks. It follows the header of the backup file."""
    with file.open("rb") as opened:
        opened.seek(len(MAGIC))
        length, _ = HEAD.unpack(opened.read(HEAD.size))
        opened.seek(length, os.SEEK_CUR)
        while chunk := opened.read(CHUNK_BYTES):
            yield chunk
