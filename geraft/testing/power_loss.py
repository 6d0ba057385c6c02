"""Record a run of a log store, and generate the disk contents that a power failure could leave at every point of it.

    def test_it_survives_a_power_loss(tmp_path):
        assert_survives_power_loss(lambda directory: MyStorage(directory / "log"), tmp_path, calls)

`calls` is a sequence of functions that take the log store, such as `lambda storage: storage.write(Ballot(2), [])`. They
run in order, and all changes that the log store makes to its files are recorded. For this the log store must use the
functions of `os` (os.open, os.pwrite, os.fdatasync, os.replace and so on), without file objects. A log store that
writes through a C library, to a server or outside the given directory can't be recorded: the check raises NotRecorded.

For each write, sync and change of a file name, the check then generates "disks": the sets of files that a power failure
at that point could have left. The log store is opened on each disk. It must hold all data of the finished calls, and
either all or nothing of the call in progress.

Synced data is always on the disk. A file's unsynced changes are the writes since its last sync. A directory's unsynced
changes are the names created, changed or removed since its last sync. For each file and directory, the disk holds none
of these changes, all of them, or a random part in any order. Single writes may reach the disk only in part, cut at a
sector boundary or within a sector. `PowerLoss` can also record code that is not a log store, and `Recording.disks`
returns the disks.
"""

from __future__ import annotations

import builtins
import fcntl
import gc
import hashlib
import io
import os
import random
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Literal, Self

from geraft.common.platform import FULL_SYNC
from geraft.core.entries import EntryKind
from geraft.core.membership import Configuration
from geraft.storage.base import RaftStorage, StoredState
from geraft.storage.memory import MemoryStorage
from geraft.testing.storage_values import differences, whole, whole_entries

SECTOR_BYTES: Final = 512
UNLIMITED: Final = 2**62

Call = Callable[[RaftStorage], object]


class Killed(BaseException):
    """Simulates the end of the process. A patched function of `os` raises it after its change has taken effect."""


class NotRecorded(AssertionError):
    """The code changed a file in a way that PowerLoss does not record, so no result is possible."""


# Recorded changes -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Write:
    """Bytes written to a file."""

    inode: int
    offset: int
    content: bytes


@dataclass(frozen=True, slots=True)
class Truncate:
    """A file truncated, or extended with zeros, to a size."""

    inode: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Rename:
    """An atomic change of directory entries. `names` pairs each changed file name with its new inode, or with None if
    the name was removed.

    made_directory: whether the change creates a directory.
    """

    inode: int
    names: tuple[tuple[str, int | None], ...]
    made_directory: bool = False


@dataclass(frozen=True, slots=True)
class Sync:
    """A recorded sync to disk, either of a file or of a directory's list of file names."""

    inode: int


Change = Write | Truncate | Rename | Sync


@dataclass(slots=True)
class File:
    """A recorded file. durable: its content at the last sync. pending: the later changes, which may be lost."""

    durable: bytearray = field(default_factory=bytearray)
    pending: list[Write | Truncate] = field(default_factory=list)


@dataclass(slots=True)
class Directory:
    """A recorded directory. durable: the file names in the directory at its last sync. pending: the later changes,
    which may be lost."""

    durable: dict[str, int] = field(default_factory=dict)
    pending: list[Rename] = field(default_factory=list)

    def now(self) -> dict[str, int]:
        return _renamed(self.durable, self.pending)


Inodes = dict[int, File | Directory]
ROOT: Final = 0


@dataclass(frozen=True, slots=True)
class Disk:
    """Contents of a directory that a power failure could have left.

    point: the number of recorded changes before the failure.
    marks: the number of calls of PowerLoss.mark() before the failure.
    """

    point: int
    marks: int
    what: str
    files: dict[str, bytes | None]

    def digest(self) -> bytes:
        """Return a hash that is equal for the same files with the same bytes."""
        whole = hashlib.sha256()
        for name, content in sorted(self.files.items()):
            whole.update(f"{len(name)} {name} {'directory' if content is None else len(content)} ".encode())
            whole.update(content or b"")
        return whole.digest()

    def write_to(self, directory: Path) -> None:
        """Create the directory, which must not exist, with all files. None in `files` stands for a directory."""
        directory.mkdir(parents=True)
        for name, content in sorted(self.files.items()):
            if content is None:
                (directory / name).mkdir()
            else:
                (directory / name).write_bytes(content)


@dataclass(frozen=True)
class Recording:
    """Changes to the files of a directory, in order. before: the initial contents, all of them durable."""

    before: Inodes
    changes: tuple[Change, ...]
    marks: tuple[int, ...]

    def disks(self, rng: random.Random, *, random_disks: int = 3) -> Iterator[Disk]:
        """Yield the disk contents that a power failure could leave before the first change and after each change.

        Each simulated power failure yields several disks. One has none of the unsynced data, one has all of it, and
        `random_disks` further disks have random parts of it. If PowerLoss.mark() was called directly after a change,
        the power fails after both the change and that call.
        """
        inodes = _copy(self.before)
        for point in range(len(self.changes) + 1):
            if point:
                _apply(inodes, self.changes[point - 1])
            marks = sum(mark <= point for mark in self.marks)
            yield Disk(point, marks, "what was synced", _files_of(inodes, "nothing", rng))
            if any(inode.pending for inode in inodes.values()):
                yield Disk(point, marks, "everything", _files_of(inodes, "everything", rng))
                for number in range(random_disks):
                    yield Disk(point, marks, f"a part, number {number}", _files_of(inodes, "a part", rng))


def _copy(inodes: Inodes) -> Inodes:
    return {
        number: File(bytearray(inode.durable)) if isinstance(inode, File) else Directory(dict(inode.durable))
        for number, inode in inodes.items()
    }


def _apply(inodes: Inodes, change: Change) -> None:
    inode = inodes[change.inode]
    match change:
        case Sync():
            for done in inode.pending:
                _finish(inode, done)
            inode.pending.clear()
        case Rename():
            assert isinstance(inode, Directory)
            inode.pending.append(change)
            for _, below in change.names:
                if below is not None:
                    inodes.setdefault(below, Directory() if change.made_directory else File())
        case _:
            assert isinstance(inode, File)
            inode.pending.append(change)


def _finish(inode: File | Directory, change: Change) -> None:
    if isinstance(inode, Directory):
        assert isinstance(change, Rename)
        inode.durable = _renamed(inode.durable, [change])
    else:
        _change(inode.durable, change)


def _change(content: bytearray, change: Change) -> None:
    if isinstance(change, Write):
        content.extend(bytes(max(0, change.offset - len(content))))
        content[change.offset : change.offset + len(change.content)] = change.content
    elif isinstance(change, Truncate):
        del content[change.size_bytes :]
        content.extend(bytes(change.size_bytes - len(content)))


def _renamed(names: dict[str, int], changes: Sequence[Rename]) -> dict[str, int]:
    now = dict(names)
    for change in changes:
        for name, inode in change.names:
            if inode is None:
                now.pop(name, None)
            else:
                now[name] = inode
    return now


How = Literal["nothing", "everything", "a part"]


def _files_of(inodes: Inodes, how: How, rng: random.Random) -> dict[str, bytes | None]:
    """Return the files left on the disk, by path below the root; None stands for a directory."""
    files: dict[str, bytes | None] = {}

    def walk(number: int, path: str) -> None:
        inode = inodes[number]
        if isinstance(inode, File):
            files[path] = _content_of(inode, how, rng)
            return
        if path:
            files[path] = None
        pending = inode.pending
        if how == "nothing":
            pending = []
        elif how == "a part":
            # A journal keeps the order of changes, so often only the first ones reached the disk.
            first = pending[: rng.randint(0, len(pending))]
            pending = first if rng.random() < 0.5 else [change for change in pending if rng.random() < 0.5]
        for name, below in sorted(_renamed(inode.durable, pending).items()):
            walk(below, os.path.join(path, name))

    walk(ROOT, "")
    return files


def _content_of(file: File, how: How, rng: random.Random) -> bytes:
    content = bytearray(file.durable)
    if how == "everything":
        for change in file.pending:
            _change(content, change)
    elif how == "a part":
        for change in file.pending:
            fate = rng.choice(("kept", "kept", "lost", "torn"))
            if fate == "kept" or (fate == "torn" and isinstance(change, Truncate)):
                _change(content, change)
            elif isinstance(change, Write) and fate == "torn":
                for piece in _torn(change, rng):
                    _change(content, piece)
    return bytes(content)


def _torn(write: Write, rng: random.Random) -> Iterator[Write]:
    """Yield the sectors of a write that reached the disk: a prefix or a random choice. One sector may be incomplete."""
    first, end = write.offset, write.offset + len(write.content)
    borders = [first, *range((first // SECTOR_BYTES + 1) * SECTOR_BYTES, end, SECTOR_BYTES), end]
    sectors = list(pairwise(borders))
    if rng.random() < 0.5:
        sectors = sectors[: rng.randint(1, len(sectors))]
    else:
        sectors = rng.sample(sectors, rng.randint(1, len(sectors)))
    cut = rng.randrange(len(sectors)) if rng.random() < 0.7 else None
    for number, (start, stop) in enumerate(sectors):
        if number == cut:
            stop = rng.randrange(start, stop)
        if stop > start:
            yield Write(write.inode, start, write.content[start - first : stop - first])


# Recording ------------------------------------------------------------------------------------------------------------

_active = threading.Lock()


class PowerLoss:
    """Record what this process does to files below a directory, from any thread, while the context is entered.

        with PowerLoss(directory) as power:
            ...
            power.mark()  # the work so far was acknowledged
        for disk in power.recording.disks(random.Random(1)):
            ...

    Replaces functions of the module `os`, so a process can have only one active recording. Raises NotRecorded for
    changes that it can't record.
    """

    def __init__(self, directory: Path) -> None:
        self._root = os.path.realpath(directory)
        self._lock = threading.RLock()
        self._inodes: Inodes = {ROOT: Directory()}
        self._changes: list[Change] = []
        self._marks: list[int] = []
        self._descriptors: dict[int, int] = {}
        self._originals: list[tuple[Any, str, Any]] = []
        self._before: Inodes = {}
        self.changes_until_kill: int | None = None
        """Number of further file changes after which Killed is raised once; None for never."""

    @property
    def recording(self) -> Recording:
        return Recording(before=self._before, changes=tuple(self._changes), marks=tuple(self._marks))

    def mark(self) -> None:
        """Record that the code under test has reported all its file changes so far as saved."""
        self._marks.append(len(self._changes))

    def __enter__(self) -> Self:
        if not _active.acquire(blocking=False):
            raise NotRecorded("another PowerLoss is recording in this process")
        self._read_directory(self._root, ROOT)
        self._before = _copy(self._inodes)
        for name in (
            *("open", "close", "write", "writev", "pwrite", "pwritev", "ftruncate", "truncate", "fsync", "fdatasync"),
            *("rename", "replace", "unlink", "remove", "mkdir", "rmdir", "posix_fallocate"),
        ):
            original = getattr(os, name, None)
            if original is not None:  # macOS lacks the last one of each row
                self._originals.append((os, name, original))
                setattr(os, name, self._recorded(original, getattr(self, f"_{name}")))
        if FULL_SYNC is not None:
            control: Any = fcntl.fcntl
            self._originals.append((fcntl, "fcntl", control))
            fcntl.fcntl = with_sync(control, self._recorded(lambda file: control(file, FULL_SYNC), self._fsync))
        for module, name in ((builtins, "open"), (io, "open")):
            original = getattr(module, name)
            self._originals.append((module, name, original))
            setattr(module, name, self._checked_open(original))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for module, name, original in self._originals:
            setattr(module, name, original)
        _active.release()
        if error is None:
            self._compare()

    def _read_directory(self, path: str, number: int) -> None:
        directory = Directory()
        self._inodes[number] = directory
        for entry in sorted(os.scandir(path), key=lambda entry: entry.name):
            below = len(self._inodes)
            directory.durable[entry.name] = below
            if entry.is_dir():
                self._read_directory(entry.path, below)
            else:
                self._inodes[below] = File(bytearray(Path(entry.path).read_bytes()))

    def _compare(self) -> None:
        """Compare the directory with the recording. Raises NotRecorded if they differ."""
        recorded = _files_of(self._inodes, "everything", random.Random(0))
        found: dict[str, bytes | None] = {}
        for path in Path(self._root).rglob("*"):
            found[str(path.relative_to(self._root))] = None if path.is_dir() else path.read_bytes()
        for name in sorted(recorded.keys() | found.keys()):
            if name not in recorded or name not in found or recorded[name] != found[name]:
                raise NotRecorded(
                    f"{os.path.join(self._root, name)} was changed in a way that was not recorded: the code under test"
                    " must open, write and sync files with the functions of the module os, called as os.open() and"
                    " so on"
                )

    def _recorded(self, original: Callable[..., Any], record: Callable[..., None]) -> Callable[..., Any]:
        def call(*arguments: Any, **named: Any) -> Any:
            with self._lock:
                if record in (self._write, self._writev):
                    offset = self._position(arguments[0])
                    result = original(*arguments, **named)
                    record(result, offset, *arguments)
                elif record in (self._fsync, self._fdatasync) and arguments[0] in self._descriptors:
                    record(None, *arguments)  # the power failure is only simulated, so no real sync is needed
                    result = None
                else:
                    result = original(*arguments, **named)
                    record(result, *arguments, **named)
                return result

        return call

    def _checked_open(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def call(file: Any, mode: str = "r", *arguments: Any, **named: Any) -> Any:
            if set(mode) & set("wax+") and not isinstance(file, int) and self._place(file) is not None:
                raise NotRecorded(f"{file} was opened with open(), whose writes are not recorded: use os.open")
            return original(file, mode, *arguments, **named)

        return call

    # Paths and inodes

    def _place(self, path: Any) -> tuple[int, str] | None:
        """Return the inode of the path's directory and the name in it; None if the path is not below the root."""
        if isinstance(path, int):
            return None
        full = os.path.abspath(os.fsdecode(path))
        parent = os.path.realpath(os.path.dirname(full))
        if full == self._root or not (parent + os.sep).startswith(self._root + os.sep):
            return None
        number = ROOT
        for name in os.path.relpath(parent, self._root).split(os.sep):
            if name != ".":
                number = self._existing_inode(number, name)
        return number, os.path.basename(full)

    def _existing_inode(self, parent: int, name: str) -> int:
        """Return the inode of a name in a directory. Raises NotRecorded if the recording lacks the name."""
        directory = self._inodes[parent]
        assert isinstance(directory, Directory)
        inode = directory.now().get(name)
        if inode is None:
            raise NotRecorded(f"{name} below {self._root} was not created with the functions of the module os")
        return inode

    def _inode_at(self, path: Any) -> int | None:
        if not isinstance(path, int) and os.path.realpath(os.fsdecode(path)) == self._root:
            return ROOT
        place = self._place(path)
        if place is None:
            return None
        directory = self._inodes[place[0]]
        assert isinstance(directory, Directory)
        return directory.now().get(place[1])

    def _do(self, change: Change) -> None:
        _apply(self._inodes, change)
        self._changes.append(change)
        if self.changes_until_kill is not None:
            self.changes_until_kill -= 1
            if self.changes_until_kill <= 0:
                self.changes_until_kill = None
                raise Killed

    def _position(self, descriptor: int) -> int:
        return os.lseek(descriptor, 0, os.SEEK_CUR) if descriptor in self._descriptors else 0

    # One recorder for each function of os, called after that function and with its result.

    def _open(self, result: int, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        self._descriptors.pop(result, None)
        inode = self._inode_at(path)
        place = self._place(path)
        if inode is None and place is not None:
            inode = len(self._inodes)
            self._do(Rename(place[0], ((place[1], inode),)))
        if inode is None:
            return
        if flags & os.O_APPEND and flags & (os.O_WRONLY | os.O_RDWR):
            raise NotRecorded(f"{path} was opened with O_APPEND, whose writes are not recorded")
        if flags & os.O_TRUNC:
            self._do(Truncate(inode, 0))
        self._descriptors[result] = inode

    def _close(self, result: None, descriptor: int) -> None:
        self._descriptors.pop(descriptor, None)

    def _written(self, descriptor: int, content: bytes, offset: int) -> None:
        if descriptor in self._descriptors and content:
            self._do(Write(self._descriptors[descriptor], offset, content))

    def _write(self, result: int, offset: int, descriptor: int, content: Any) -> None:
        self._written(descriptor, bytes(content)[:result], offset)

    def _writev(self, result: int, offset: int, descriptor: int, pieces: Sequence[Any]) -> None:
        self._written(descriptor, b"".join(pieces)[:result], offset)

    def _pwrite(self, result: int, descriptor: int, content: Any, offset: int) -> None:
        self._written(descriptor, bytes(content)[:result], offset)

    def _pwritev(self, result: int, descriptor: int, pieces: Sequence[Any], offset: int, flags: int = 0) -> None:
        self._written(descriptor, b"".join(pieces)[:result], offset)

    def _ftruncate(self, result: None, descriptor: int, length: int) -> None:
        if descriptor in self._descriptors:
            self._do(Truncate(self._descriptors[descriptor], length))

    def _truncate(self, result: None, path: Any, length: int) -> None:
        inode = self._descriptors.get(path) if isinstance(path, int) else self._inode_at(path)
        if inode is not None:
            self._do(Truncate(inode, length))

    def _posix_fallocate(self, result: None, descriptor: int, offset: int, length: int) -> None:
        if descriptor in self._descriptors:
            size_bytes = os.fstat(descriptor).st_size
            self._do(Truncate(self._descriptors[descriptor], max(size_bytes, offset + length)))

    def _fsync(self, result: None, descriptor: int) -> None:
        if descriptor in self._descriptors:
            self._do(Sync(self._descriptors[descriptor]))

    _fdatasync = _fsync

    def _rename(self, result: None, source: Any, target: Any, **_: object) -> None:
        old, new = self._place(source), self._place(target)
        if old is None and new is None:
            return
        if old is None or new is None or old[0] != new[0]:
            raise NotRecorded(f"{source} was moved to another directory, {target}, which is not recorded")
        self._do(Rename(old[0], ((old[1], None), (new[1], self._existing_inode(*old)))))

    _replace = _rename

    def _unlink(self, result: None, path: Any, **_: object) -> None:
        place = self._place(path)
        if place is not None:
            self._do(Rename(place[0], ((place[1], None),)))

    _remove = _rmdir = _unlink

    def _mkdir(self, result: None, path: Any, mode: int = 0o777, **_: object) -> None:
        place = self._place(path)
        if place is not None:
            self._do(Rename(place[0], ((place[1], len(self._inodes)),), made_directory=True))


# Stores ---------------------------------------------------------------------------------------------------------------

Entry = tuple[int, int, EntryKind, bytes, Configuration | None]
Content = tuple[StoredState, list[Entry]]

_RECORDABLE: Final = (
    "a call must write to files in the given directory before it returns, with the functions of the module os."
    " A store in memory, on a server or on a C library can't be recorded"
)


@dataclass(frozen=True, kw_only=True)
class PowerLossCounts:
    """Counts of the power failures that were checked.

    points: the number of points of the run at which a power failure was simulated.
    disks: the number of simulated disks on which the log store was opened.
    under_way: the number of disks that held all data of the call in progress.
    in_recovery: the number of disks left by a second failure while the log store was being opened.
    kills: the number of calls during which the process was killed and restarted.
    """

    calls: int
    kills: int
    points: int
    disks: int
    under_way: int
    in_recovery: int


def content_of(storage: RaftStorage) -> Content:
    """Open the log store; return its state, and the index, term, kind, command and members of each entry."""
    state = storage.open()
    entries = [
        (index, batch.term, batch.kind, command, batch.configuration)
        for batch in storage.read(state.first_index, UNLIMITED, UNLIMITED)
        for index, command in enumerate(batch.commands, batch.first_index)
    ]
    return state, entries


@dataclass(frozen=True)
class _WholeContent:
    """The content of a store. Two of them are equal only if all fields of the state and of the entries are."""

    state: StoredState
    whole_state: object
    entries: list[dict[str, object]]


def _open_and_read(storage: RaftStorage) -> _WholeContent:
    state = storage.open()
    return _WholeContent(state, whole(state), whole_entries(storage.read(state.first_index, UNLIMITED, UNLIMITED)))


def assert_survives_power_loss(
    make_storage: Callable[[Path], RaftStorage],
    directory: Path,
    calls: Sequence[Call],
    *,
    seed: int = 1,
    random_disks: int = 3,
    second_losses: float = 0.02,
    kills: float = 0.1,
) -> PowerLossCounts:
    """Run the calls on a log store. Then check that the log store recovers from every state in which a power failure
    could have left its files.

    make_storage: a function that returns an unopened log store, which keeps its data in the given directory.
    directory: an empty directory for the run and the simulated disks.
    second_losses: the fraction of the disks on which the power fails again while the log store is being opened.
    kills: the fraction of the calls during which the process is killed. A new process then opens the log store and
    finds all writes, synced or not, in the cache of the operating system. That data must survive a later power failure.

    Raises AssertionError, which names the point of the failure and the simulated disk. The files of that disk are left
    in the directory. Raises NotRecorded unless the log store writes to its directory with the functions of `os`.
    """
    rng = random.Random(seed)
    model = MemoryStorage()
    expected = [_open_and_read(model)]
    kill_count = 0
    (directory / "run").mkdir()
    with PowerLoss(directory / "run") as power:
        storage = make_storage(directory / "run")
        storage.open()
        for number, call in enumerate(calls):
            call(model)
            model.close()
            expected.append(_open_and_read(model))
            changes_before = len(power.recording.changes)
            if rng.random() < kills:
                power.changes_until_kill = rng.randint(1, 3)
            if not _done_or_killed(call, storage):
                kill_count += 1
                del storage
                gc.collect()  # releases the store's lock
                storage = make_storage(directory / "run")
                where = f"the process was killed during call {number}"
                try:
                    found = _open_and_read(storage)
                except Exception as error:
                    raise AssertionError(f"{where}. {type(error).__name__}: {error}") from error
                assert found in expected[-2:], f"{where}. {_mismatch(found, expected[-2:])}"
                if found != expected[-1]:
                    call(storage)
            power.changes_until_kill = None
            if expected[-1] != expected[-2] and len(power.recording.changes) == changes_before:
                storage.close()
                raise NotRecorded(f"the store was changed by call {number} without a recorded write: {_RECORDABLE}")
            power.mark()
        storage.close()
    if not power.recording.changes:
        raise NotRecorded(f"no write of the store was recorded: {_RECORDABLE}")
    disks = under_way = in_recovery = 0
    check = _Check(make_storage, directory / "disk")
    for disk in power.recording.disks(rng, random_disks=random_disks):
        allowed = expected[disk.marks : disk.marks + 2]
        if rng.random() < second_losses:
            in_recovery += _lose_power_while_opening(check, disk, allowed, rng)
        disks += 1
        under_way += check(disk, allowed)
    return PowerLossCounts(
        calls=len(calls),
        kills=kill_count,
        points=len(power.recording.changes) + 1,
        disks=disks + in_recovery,
        under_way=under_way,
        in_recovery=in_recovery,
    )


def _done_or_killed(call: Call, storage: RaftStorage) -> bool:
    """Run the call on the store. Return False if the call was interrupted by Killed.

    After a kill, only the caller of this function still holds a reference to the store.
    """
    try:
        call(storage)
    except Killed:
        return False
    return True


def _lose_power_while_opening(check: _Check, disk: Disk, allowed: Sequence[_WholeContent], rng: random.Random) -> int:
    disk.write_to(check.place)
    with PowerLoss(check.place) as power:
        storage = check.make_storage(check.place)
        found = _open_and_read(storage)
        power.mark()
        storage.close()
    shutil.rmtree(check.place)
    count = 0
    for second in power.recording.disks(rng, random_disks=1):
        # _WholeContent that the store has returned once must stay, as the node may have acted on it.
        what = f"{disk.what}; then after {second.point} changes while it was opened: {second.what}"
        again = replace(second, point=disk.point, what=what)
        check(again, [found] if second.marks else allowed)
        count += 1
    return count


class _Check:
    """Opens the store on disks, and checks that its content is allowed.

    Many points produce identical disks. The store is opened only on the first of these, and the result is reused.
    """

    def __init__(self, make_storage: Callable[[Path], RaftStorage], place: Path) -> None:
        self.make_storage = make_storage
        self.place = place
        self._whole: dict[bytes, _WholeContent] = {}

    def __call__(self, disk: Disk, allowed: Sequence[_WholeContent]) -> bool:
        """Return whether the disk holds the call in progress. Raises AssertionError if its content is not allowed."""
        digest = disk.digest()
        found = self._whole.get(digest)
        if found not in allowed:
            disk.write_to(self.place)
            with _without_syncs():
                found = self._whole[digest] = _content_on(self.make_storage, disk, self.place, allowed)
        return found != allowed[0]


def with_sync(control: Any, sync: Callable[[int], object]) -> Any:
    """Return a wrapper around `control`, which is the original fcntl.fcntl. The wrapper calls `sync` when it gets
    F_FULLFSYNC, the sync command of macOS."""

    def call(descriptor: int, command: int, *argument: Any) -> Any:
        return sync(descriptor) if command == FULL_SYNC else control(descriptor, command, *argument)

    return call


@contextmanager
def replaced_syncs(replacement: Callable[[Callable[[int], None]], Callable[[int], object]]) -> Iterator[None]:
    """Patch the functions that sync a file. replacement: gets each original function, and returns its substitute."""
    originals = [(os, name, getattr(os, name)) for name in ("fsync", "fdatasync") if hasattr(os, name)]
    replaced = [replacement(original) for _, _, original in originals]
    if FULL_SYNC is not None:
        originals.append((fcntl, "fcntl", fcntl.fcntl))
        replaced.append(with_sync(fcntl.fcntl, replaced[0]))
    try:
        for (module, name, _), function in zip(originals, replaced, strict=True):
            setattr(module, name, function)
        yield
    finally:
        for module, name, original in originals:
            setattr(module, name, original)


@contextmanager
def _without_syncs() -> Iterator[None]:
    """Skip syncs: the power failure is only simulated, and waiting for the disk would take most of the time."""
    with replaced_syncs(lambda original: os.fstat):  # raises for an invalid descriptor, as a real sync does
        yield


def _content_on(
    make_storage: Callable[[Path], RaftStorage], disk: Disk, place: Path, allowed: Sequence[_WholeContent]
) -> _WholeContent:
    where = f"the power failed after {disk.point} changes, {disk.marks} calls had returned; on the disk: {disk.what}"
    try:
        storage = make_storage(place)
        found = _open_and_read(storage)
        assert found in allowed, f"{where}. {_mismatch(found, allowed)}; see {place}"
        # The store must still accept writes.
        ballot = found.state.ballot._replace(term=found.state.ballot.term + 1)
        storage.write(ballot, [])
        storage.close()
        storage = make_storage(place)
        after = _open_and_read(storage)
        storage.close()
        state = replace(found.state, ballot=ballot)
        assert after == _WholeContent(state, whole(state), found.entries), f"{where}, then a write; see {place}"
    except AssertionError:
        raise
    except Exception as error:
        raise AssertionError(f"{where}. {type(error).__name__}: {error}; see {place}") from error
    shutil.rmtree(place)
    return found


def _mismatch(found: _WholeContent, allowed: Sequence[_WholeContent]) -> str:
    """Describe the contents, and the first field in which `found` differs from the last allowed one."""
    changed = [
        *differences(found.whole_state, allowed[-1].whole_state, "state"),
        *differences(found.entries, allowed[-1].entries, "entries"),
    ]
    return ": ".join([f"Found {_shown(found)}, and not {' or '.join(map(_shown, allowed))}", *changed[:1]])


def _shown(content: _WholeContent) -> str:
    state = content.state
    entries = content.entries
    return f"{len(entries)} entries after {state.base} up to {state.last_entry}, {state.ballot}, {state.identity}"
