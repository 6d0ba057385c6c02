"""Read-only local copies of uploads, for code that needs a path (docs/sites/uploads.md#read-a-file-by-its-path).

All processes of one user share a private folder with these entries:

ID/NAME     a copy. The id changes with each save, so new content gets a new path, and never disturbs a reader.
ID.used     a symbolic link to that copy. The time of the link is the time at which the path was last handed out.
downloads/  the copies that are being written, as *.partial
ledger      the total size of the copies, and their order for eviction (upload_ledger.py)
missing     a symbolic link that leads nowhere. The paths of missing uploads lie below it.

Processes lock the folder while they hand out, add or evict a copy, but not while they read from the cluster.
"""

import errno
import fcntl
import os
import stat
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from geraft import files
from geraft.common.environment import typed_size
from geraft.common.logs import Logger
from geraft.db.upload_ledger import Ledger, ListedCopy, ledger_of
from geraft.db.upload_names import shortened
from geraft.db.uploads import ABANDONED_SECONDS, Upload, Uploads, clean_name
from geraft.errors import ConfigError
from geraft.threads.waiters import sleep

logger = Logger("geraft.uploads")

COPIES_BYTES_MAX = 256 * 2**20
"""Default size limit of the folder."""
COPY_BYTES_MIN = 64 * 2**10
"""A smaller copy counts as this size. That covers its directories, and limits the number of copies."""
KEPT_SECONDS = 60.0
"""A copy is not evicted for this long after its path was handed out."""
LOCK_SECONDS = 20.0
ATTEMPTS_MAX = 5
_NOWHERE = "/dev/fd/no-such-upload"
"""A path that does not exist, and that even root can't create."""


class UploadCopies:
    """The copies of one database's uploads, in a folder of their own below `directory`.

    served: the directories that the site shows to everybody. Raises ConfigError if `directory` lies in one of them.
    """

    def __init__(
        self, directory: str | os.PathLike[str], database: str, bytes_max: int | str, served: Iterable[str | None] = ()
    ) -> None:
        if not isinstance(directory, str | os.PathLike) or not directory:
            raise ConfigError(f'copies_directory must be a path such as "/var/tmp", not {directory!r}')
        self._bytes_max = typed_size("copies_bytes_max", bytes_max) if isinstance(bytes_max, str) else bytes_max
        if type(self._bytes_max) is not int or self._bytes_max < 0:
            raise ConfigError(f'copies_bytes_max must be a size such as "256 MiB", not {bytes_max!r}')
        self._folder = Path(directory).resolve() / f"geraft-{database}-{os.geteuid()}"
        self._downloads = self._folder / "downloads"
        for public in served:
            if public and self._folder.is_relative_to(Path(public).resolve()):
                raise ConfigError(
                    f"copies_directory lies in {public}, whose files a web server may show to everybody: choose another"
                    ' directory, such as "/var/tmp"'
                )

    def path(self, uploads: Uploads, name: str) -> str:
        """Return the path of a copy of the current content. Raises OSError, and the errors of Uploads.

        As with a file system, a missing upload has a path too. That path can be neither read nor created.
        """
        for _ in range(ATTEMPTS_MAX - 1):
            with suppress(FileNotFoundError):  # The upload was replaced or deleted while it was copied.
                return str(self._provide(uploads, name))
        return str(self._provide(uploads, name))

    def name_of(self, path: str) -> str:
        """Return the name of the upload for a result of `path`. Any other argument is returned as it is."""
        below = os.fspath(path).removeprefix(f"{self._folder}/")
        return path if below == os.fspath(path) else below.partition("/")[2]

    def _provide(self, uploads: Uploads, name: str) -> Path:
        try:
            upload = Upload(uploads, name)
        except FileNotFoundError:
            with self._locked(), suppress(FileExistsError):
                (self._folder / "missing").symlink_to(_NOWHERE)
            return self._folder / "missing" / clean_name(name)
        copy = Path(self._folder, upload.id, shortened(upload.path))
        with self._locked():
            if _is_intact(copy, upload):
                self._mark_as_used(copy, upload)
                return copy
            if copy.exists():
                logger.warning("a write to %s is discarded: it is only a local copy of an upload", copy)
            with ledger_of(self._folder, self._scan) as ledger:
                self._downloads.mkdir(files.DIRECTORY_MODE, exist_ok=True)
                _remove_abandoned(self._downloads)
                self._make_room(ledger, upload.size)
        partial = self._downloads / f"{os.urandom(16).hex()}.partial"
        try:
            _download(upload, partial)
            with self._locked(), ledger_of(self._folder, self._scan) as ledger:
                link = self._link_of(upload)
                earlier_bytes = _counted_bytes(link) if link.is_symlink() else 0
                self._mark_as_used(copy, upload)
                if not _is_intact(copy, upload):  # Another process may have been faster.
                    with self._writable_directories(copy):
                        partial.replace(copy)
                ledger.total_bytes += max(upload.size, COPY_BYTES_MIN) - earlier_bytes
        finally:
            partial.unlink(missing_ok=True)
        return copy

    def _link_of(self, upload: Upload) -> Path:
        return self._folder / f"{upload.id}.used"

    def _mark_as_used(self, copy: Path, upload: Upload) -> None:
        link = self._link_of(upload)
        with suppress(FileExistsError):
            link.symlink_to(copy.relative_to(self._folder))
        os.utime(link, follow_symlinks=False)

    def _make_room(self, ledger: Ledger, size: int) -> None:
        """Evict the least recently used copies until one of this size fits."""
        kept_since_ns = time.time_ns() - KEPT_SECONDS * 1e9
        others_bytes_max = self._bytes_max - max(size, COPY_BYTES_MIN)
        while ledger.total_bytes > others_bytes_max and (oldest := ledger.oldest()):
            if oldest.used_ns > kept_since_ns or ledger.total_bytes <= others_bytes_max:  # A scan may lower the total.
                break
            self._evict(self._folder / oldest.link_name)
            ledger.remove(oldest)

    def _scan(self) -> list[ListedCopy]:
        """Return all copies, and remove the abandoned downloads that releases up to 0.7.0 left beside them."""
        _remove_abandoned(self._folder)
        copies = []
        for entry in list(os.scandir(self._folder)):
            if entry.name.endswith(".used") and entry.is_symlink():
                with suppress(FileNotFoundError):
                    used_ns = entry.stat(follow_symlinks=False).st_mtime_ns
                    copies.append(ListedCopy(used_ns, _counted_bytes(entry), entry.name))
        return copies

    def _evict(self, link: Path) -> None:
        """Remove a copy. Permissions do not stop root from writing files beside it, and those stay."""
        copy = self._folder / link.readlink()
        try:
            with self._writable_directories(copy) as directories:
                copy.unlink(missing_ok=True)
                for directory in reversed(directories):
                    directory.rmdir()
        except OSError as error:
            logger.warning("files beside the local copy of an upload stay, and are not replicated: %s", error)
        link.unlink()

    @contextmanager
    def _writable_directories(self, copy: Path) -> Iterator[list[Path]]:
        """Create the directories of a copy, and yield them, outermost first. They are read-only after the block."""
        directories = [self._folder / one for one in reversed(copy.relative_to(self._folder).parents[:-1])]
        try:
            for directory in directories:
                directory.mkdir(exist_ok=True)
                directory.chmod(0o700)
            yield directories
        finally:
            for directory in directories:
                with suppress(FileNotFoundError):
                    directory.chmod(0o500)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Create the folder if it is missing, and lock it against other threads and processes."""
        self._folder.mkdir(files.DIRECTORY_MODE, parents=True, exist_ok=True)
        descriptor = files.open_file(self._folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            found = os.fstat(descriptor)
            if found.st_uid != os.geteuid() or found.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                raise PermissionError(f"other users have access to {self._folder}: choose another copies_directory")
            deadline = time.monotonic() + LOCK_SECONDS
            while not _try_lock(descriptor):  # A blocking call would stop all greenlets.
                if time.monotonic() > deadline:
                    raise TimeoutError(f"another process keeps {self._folder} locked")
                sleep(0.002)
            yield
        finally:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # A forked child may have inherited the descriptor.
            files.close_now(descriptor)


def _counted_bytes(link: Path | os.DirEntry[str]) -> int:
    """Return the size with which the copy behind this link counts towards the limit."""
    return max(link.stat().st_size if link.is_file() else 0, COPY_BYTES_MIN)


def _remove_abandoned(directory: Path) -> None:
    """Remove the downloads that killed processes have left."""
    for name in os.listdir(directory):
        with suppress(FileNotFoundError):
            if name.endswith(".partial") and (directory / name).stat().st_ctime < time.time() - ABANDONED_SECONDS:
                (directory / name).unlink()


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_intact(copy: Path, upload: Upload) -> bool:
    """Return whether the copy exists, and nothing has written to it."""
    try:
        found = copy.lstat()
    except FileNotFoundError:
        return False
    return (found.st_size, found.st_mtime) == (upload.size, int(upload.modified))


def _download(upload: Upload, target: Path) -> None:
    """Write a read-only file with the content and the time of the upload."""
    space = files.disk_space(str(target.parent))
    if space.reserve_bytes and space.free_bytes - upload.size < space.reserve_bytes:  # The node may use the same disk.
        raise OSError(errno.ENOSPC, f"{target.parent} has no room for a copy of {upload.path!r}: {space}")
    with target.open("xb") as file:
        file.writelines(upload.parts(0, upload.size))
    files.sync(target)  # After a power failure, a copy without its content could look intact.
    target.chmod(0o400)
    os.utime(target, (time.time(), int(upload.modified)))
