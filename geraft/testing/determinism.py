"""Check that the same log leads to the same state on every node. The check replays the log several times, and varies
the conditions that can differ between nodes, such as the clock.

assert_deterministic() and check_determinism() run the check. The docstring of check_determinism() lists the replays.

When run as a program (`python -m geraft.testing.determinism JOB RESULT`), this module is one of the replaying
processes.
"""

from __future__ import annotations

import base64
import importlib
import importlib.util
import json
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from geraft.app import DiskRaftApp, LogTime, MakeSnapshot, RaftApp, needs_copied_snapshots, overrides_time_passed
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import ConfigError, Refused, StorageFailed, StorageForeign
from geraft.objects.calls import describe_call, peek_class_name
from geraft.objects.factory import app_from_factory, open_empty
from geraft.objects.replicated import ReplicatedObject
from geraft.simple import MemoryRepository, SimpleRaftApp, overrides_fold, to_raft_app
from geraft.testing.fork_server import run_program

AppFactory = Callable[[], RaftApp | SimpleRaftApp | ReplicatedObject]
ItemsOf = Callable[[bytes], Mapping[Any, Any]]

CHECKPOINTS_MAX = 200
"""Maximum number of checkpoints, the entries at which replays are compared. They are spread evenly over the log.

At each checkpoint, states and answers are compared and a snapshot is restored.
"""
SHOWN_MAX = 5
"""Maximum number of differences printed."""
_RAISED, _REFUSED = "raised ", "refused: "
"""Tags of the outcomes that a replaying process reports instead of a reply."""
TIME_ZERO = 1_800_000_000.0
"""The Unix time at which the timestamps of the replayed log begin. It matters to apps that read these timestamps."""
RESTORES_ONCE_MAX = 16
"""Maximum number of replays that restore a single snapshot and then continue to the end."""
LOADED_BEFORE = ("geraft.objects.replicated", "geraft.objects.factory", "geraft.simple", "geraft.testing.fork_server")
"""The check replays the log in processes with a fake clock. These modules may be imported before that clock is
installed.

The app's modules are imported only after the fake clock is installed, so that they use it.
"""


@dataclass(frozen=True, kw_only=True)
class Difference:
    """The first difference between one replay and the reference replay, which runs first.

    entry: number of the entry, from 1. command: the command of that entry.
    changed: the condition that was changed for this replay.
    what: "reply", "state", "snapshot" (the app raised an exception), "answer to query 1", or "state hash".
    key: the first key that differs, if the states are compared as mappings.
    expected, actual: the values in the reference replay and in this replay, formatted for printing.
    """

    entry: int
    command: bytes
    changed: str
    what: str
    key: Any = None
    expected: str
    actual: str

    def __str__(self) -> str:
        where = "" if self.key is None else f" at key {self.key!r}"
        return (
            f"entry {self.entry} ({_shown_command(self.command)}), {self.changed}: the {self.what} differs{where}: "
            f"{self.expected} at first, {self.actual} now"
        )


@dataclass(frozen=True, kw_only=True)
class Fault(Difference):
    """A fault of a replicated class that shows without a second replay.

    what: "outcome", "query" or "snapshot". actual: the description of the fault.
    """

    changed: str = ""
    expected: str = ""

    def __str__(self) -> str:
        return f"command {self.entry} ({_shown_command(self.command)}): {self.actual}"


@dataclass(frozen=True, kw_only=True)
class DeterminismResult:
    """Result of check_determinism(), with counts of the comparisons that it made.

    states: the number of entries after which states were compared.
    copies: the number of installed snapshots that were made by copying the app's state.
    folds: the number of installed snapshots that were made by applying logged commands to the previous snapshot.
    note: a description of the checks that could not be run, with the reason.
    """

    differences: tuple[Difference, ...]
    commands: int
    states: int
    copies: int
    folds: int
    note: str = ""

    def __str__(self) -> str:
        tried = (
            f"{self.commands} commands, {self.states} states compared, {self.copies} copied and {self.folds} folded "
            "snapshots installed"
        )
        note = f" ({self.note})" if self.note else ""
        if not self.differences:
            return f"{'deterministic' if self.states else 'inconclusive'}: {tried}{note}"
        if isinstance(self.differences[0], Fault):
            return f"faulty: {self.differences[0]}"
        lines = [f"  {one}" for one in self.differences[:SHOWN_MAX]]
        if len(self.differences) > SHOWN_MAX:
            lines.append(f"  and {len(self.differences) - SHOWN_MAX} replays more")
        return "\n".join([f"not deterministic: {tried}{note}", *lines])


def assert_deterministic(
    app_factory: AppFactory | str,
    commands: Iterable[bytes],
    *,
    queries: Iterable[bytes] = (),
    items_of: ItemsOf | None = None,
    timeout_seconds: float = 60.0,
) -> DeterminismResult:
    """Run check_determinism(). Raises AssertionError if any replay differs."""
    outcome = check_determinism(
        app_factory, commands, queries=queries, items_of=items_of, timeout_seconds=timeout_seconds
    )
    if outcome.differences:
        raise AssertionError(str(outcome))
    return outcome


def check_determinism(
    app_factory: AppFactory | str,
    commands: Iterable[bytes],
    *,
    queries: Iterable[bytes] = (),
    items_of: ItemsOf | None = None,
    timeout_seconds: float = 60.0,
) -> DeterminismResult:
    """Replay the commands under all conditions that may differ between nodes, and report the first difference of
    each replay.

    The commands are replayed in separate processes. Each process changes one condition: Python's hash seed (the order
    of sets), the clock and time zone, or the random numbers. The clock is replaced in `time` and `datetime`, for
    modules that are imported afterwards. time.monotonic is not replaced.

    Further replays cover these cases:
    - The commands are replayed a second time in the same process.
    - Snapshots are saved and installed between entries. Both ways to make a snapshot are tried: copying the app's
    state, and applying logged commands to the previous snapshot (a fold).
    - Snapshots are installed in an app that has an older or a newer state, and so is the empty state. This finds a
    restore() or install_snapshot() that keeps a part of the previous state.
    - The queries are left out, or sent twice. This finds a process_read that changes the state.
    - The app applies further commands before a snapshot is finished, as it does on a real node. This finds a copy from
    copy_snapshot or begin_snapshot that shares mutable data with the running app.
    - The disk is full at the first attempt of each command, so that a node would have to repeat the command.
    - The refused commands are left out. This finds apps that change their state before they raise Refused.

    Every reply must equal the reply in the first replay, and so must the state wherever it can be read. If the log has
    more than 200 commands, the states are compared at only 200 points. To read the state of a plain RaftApp, the check
    takes a snapshot with copy_snapshot, or else with fold_snapshot. If the app makes no snapshots, only the replies to
    commands and queries are compared, and `states` in the result is 0.

    The commands of your own ReplicatedObject or subclass of Structures run only on the leader, so they may read clocks
    and draw random numbers. They run in this process, and the check reports the first of these faults:
    - A command's changes or its result can't be stored.
    - A query changes the object.
    - The class's own snapshot() and restore() lose an attribute on which an answer depends.
    If the class defines state_hash, the outcomes are then replayed as above, and the hashes are compared.

    app_factory: creates an app that shares no file and no global with other apps. It is called often, also in other
    processes, so it must be a module-level class or function, or a string "module:name".
    queries: read requests for process_read. Their answers are compared as well.
    items_of: a function that converts a snapshot to a mapping, so that states are compared without regard to order. By
    default, JSON objects and the snapshots of a ReplicatedObject or a KeyValueApp are compared like dicts: they must
    have the same keys and values, in any order. Other snapshots must be equal byte by byte.

    Blocks for a few seconds, until all replays are done. Raises ConfigError if the app can't be created in another
    process, and TimeoutError if a process takes longer than timeout_seconds.
    """
    log = [bytes(command) for command in commands]
    if not log:
        raise ConfigError("no commands: there is nothing to replay")
    located, requests, count = _locate(app_factory), [bytes(query) for query in queries], len(log)
    run = None
    if any(map(peek_class_name, log)):
        from geraft.testing.object_faults import run_commands

        factory = _find(located) if isinstance(app_factory, str) else app_factory
        run = run_commands(factory, log, requests, _spread(count, CHECKPOINTS_MAX), _time_of)
    if run is not None:
        if not run.needs_replays:
            faults = [
                Fault(entry=number, command=log[number - 1], what=what, actual=description)
                for number, what, description in filter(None, [run.fault])
            ]
            states = min(count, CHECKPOINTS_MAX)
            return DeterminismResult(differences=tuple(faults), commands=count, states=states, copies=0, folds=0)
        log, requests = run.entries, []
    job = {
        "factory": located,
        "path": [os.path.abspath(entry) for entry in sys.path],
        "commands": _to_text(log),
        "has_outcomes": run is not None,
        "queries": _to_text(requests),
        "checkpoints": _spread(len(log), CHECKPOINTS_MAX),
        "restores": _spread(len(log) - 1, RESTORES_ONCE_MAX),
    }
    with ThreadPoolExecutor(max_workers=2) as threads:
        answers = list(
            threads.map(lambda surroundings: _run_in_process(job, surroundings, timeout_seconds), SURROUNDINGS)
        )
    first = answers[0]
    items_of = items_of or _ITEMS_OF.get(first["state_of"])
    reference = first["replays"][0]
    # The most specific replays come first: an app that reads the clock also differs after a snapshot.
    replays = [*first["replays"][:2], *(answer["replays"][0] for answer in answers[1:]), *first["replays"][2:]]
    found = (_compare(reference, replay, log, items_of) for replay in replays)
    return DeterminismResult(
        differences=tuple(difference for difference in found if difference),
        commands=count,
        states=len(reference["states"]),
        copies=first["copies"],
        folds=first["folds"],
        note=first["note"],
    )


# What differs between processes --------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Surroundings:
    """The conditions under which one process replays the log.

    Every process that replays the log gets a fake clock, so that replays differ only in the intended conditions.
    """

    changed: str
    hash_seed: int = 0
    clock_start: float = 1_700_000_000.0
    time_zone: str = "UTC"
    random_seed: int = 0
    draws: int = 0
    """How many random numbers are drawn between two entries, as if by other code in the process."""


SURROUNDINGS = (
    Surroundings(changed=""),
    Surroundings(changed="with another hash seed", hash_seed=1),
    Surroundings(changed="with yet another hash seed", hash_seed=4242),
    Surroundings(changed="at another time, in another time zone", clock_start=1_801_234_567.89, time_zone="Asia/Tokyo"),
    Surroundings(changed="with other random numbers", random_seed=1, draws=1),
)


def _run_in_process(job: dict[str, Any], surroundings: Surroundings, timeout_seconds: float) -> dict[str, Any]:
    """Run the job in a process with these conditions."""
    with tempfile.TemporaryDirectory(prefix="geraft-check-") as directory:
        job_path, result_path = Path(directory, "job"), Path(directory, "result")
        job_path.write_text(json.dumps({**job, "surroundings": vars(surroundings)}))
        try:
            done = run_program(
                [str(job_path), str(result_path)],
                {**os.environ, "PYTHONPATH": os.pathsep.join(job["path"]), "TZ": surroundings.time_zone},
                program="geraft.testing.determinism",
                modules=LOADED_BEFORE,
                hash_seed=surroundings.hash_seed,
                timeout_seconds=timeout_seconds,
            )
        except subprocess.TimeoutExpired:
            raise TimeoutError(
                f"replaying the commands took longer than {timeout_seconds} s: use fewer commands or a longer timeout"
            ) from None
        if done.returncode != 0 or not result_path.exists():
            lines = done.stderr.strip().splitlines() or [f"its process ended with exit code {done.returncode}"]
            raise ConfigError(f"the app can't be made, or can't be replayed, in another process: {lines[-1]}")
        answer: dict[str, Any] = json.loads(result_path.read_text())
        return answer


def _locate(app_factory: AppFactory | str) -> dict[str, str]:
    """Return a description of the factory from which another process can import it."""
    if isinstance(app_factory, str):
        module, colon, name = app_factory.partition(":")
        if not colon or not module or not name:
            raise ConfigError(f"{app_factory!r} is not of the form module:name")
        return {"module": module, "name": name, "file": ""}
    module = getattr(app_factory, "__module__", "")
    name = getattr(app_factory, "__qualname__", "")
    if not module or not name or "<" in name:
        raise ConfigError(
            f"{app_factory!r} can't be called in another process: give a class or function of a module, or module:name"
        )
    file = getattr(sys.modules.get(module), "__file__", None)
    return {"module": module, "name": name, "file": os.path.abspath(file) if file else ""}


def _find(factory: Mapping[str, str]) -> AppFactory:
    """Load the factory that _locate described, in the other process."""
    module = None
    if factory["module"] != "__main__":  # in this process, __main__ is another module
        try:
            module = importlib.import_module(factory["module"])
        except ModuleNotFoundError:
            if not factory["file"]:
                raise
    if module is None:
        spec = importlib.util.spec_from_file_location("geraft_checked_app", factory["file"])
        if spec is None or spec.loader is None:
            raise ConfigError(f"{factory['file'] or '__main__'} can't be imported")
        module = importlib.util.module_from_spec(spec)
        sys.modules[spec.name] = module
        spec.loader.exec_module(module)
    found: Any = module
    for part in factory["name"].split("."):
        found = getattr(found, part)
    made: AppFactory = found
    return made


class _Clock:
    """A wall clock with a given start that advances by a millisecond at each reading."""

    def __init__(self, start: float) -> None:
        self._start = start
        self._readings = 0

    def reset(self) -> None:
        self._readings = 0

    def __call__(self) -> float:
        self._readings += 1
        return self._start + self._readings / 1000

    def install(self) -> None:
        """Replace the clock of `time` and `datetime` for modules that are imported from now on."""
        import datetime

        clock = self
        localtime, gmtime, ctime, strftime = time.localtime, time.gmtime, time.ctime, time.strftime

        class SameKind(type):
            """Accept objects of the original class as instances, too, since C code creates those."""

            def __instancecheck__(cls, instance: object) -> bool:
                return isinstance(instance, cls.__mro__[1])

        class OurDatetime(datetime.datetime, metaclass=SameKind):
            @classmethod
            def now(cls, tz: datetime.tzinfo | None = None) -> Any:
                return cls.fromtimestamp(clock(), tz)

            @classmethod
            def today(cls) -> Any:
                return cls.fromtimestamp(clock())

            @classmethod
            def utcnow(cls) -> Any:
                return cls.fromtimestamp(clock(), datetime.UTC).replace(tzinfo=None)

        class OurDate(datetime.date, metaclass=SameKind):
            @classmethod
            def today(cls) -> Any:
                return cls.fromtimestamp(clock())

        replaced: dict[str, Any] = {
            "time": clock,
            "time_ns": lambda: int(clock() * 1e9),
            "localtime": lambda seconds=None: localtime(clock() if seconds is None else seconds),
            "gmtime": lambda seconds=None: gmtime(clock() if seconds is None else seconds),
            "ctime": lambda seconds=None: ctime(clock() if seconds is None else seconds),
            "strftime": lambda form, moment=None: strftime(form, localtime(clock()) if moment is None else moment),
        }
        for name, function in replaced.items():
            setattr(time, name, function)
        for name, kind in (("datetime", OurDatetime), ("date", OurDate)):
            setattr(datetime, name, kind)


# Replaying, in a process of its own ----------------------------------------------------------------------------------


def _time_of(entry: int) -> LogTime:
    """Return the log's time, which advances by one second for each entry."""
    return LogTime(float(entry), TIME_ZERO + entry)


class _Replica:
    """One instance of the app that applies the log. Its replies are returned as text."""

    def __init__(self, factory: AppFactory, directory: Path) -> None:
        made: Any = app_from_factory(factory)
        self.simple = made if isinstance(made, SimpleRaftApp) else None
        if isinstance(made, SimpleRaftApp):
            self._repository = MemoryRepository()
            self.app: RaftApp = to_raft_app(made, self._repository)
            self.app.keep_beside("")
        elif isinstance(made, RaftApp):
            self.app = made
            self._directory = tempfile.TemporaryDirectory(dir=directory)  # deleted with this replica
            made.keep_beside(os.path.join(self._directory.name, "snapshots"))
        else:
            raise ConfigError(
                f"the factory returned a {type(made).__name__}, not a ReplicatedObject, SimpleRaftApp or RaftApp"
            )
        self.hears_time = overrides_time_passed(self.app)
        self._on_disk = self.app if isinstance(self.app, DiskRaftApp) else None
        open_empty(self.app)  # never closed, as this process ends soon
        self.clear()

    def clear(self) -> None:
        """Set the empty state, as a node without a snapshot does before it applies its log."""
        self.app.install_snapshot(None)
        self.app.feature_level_raised(FEATURE_LEVEL)  # the level of a cluster founded by this release
        self._copied = 0

    def pass_time(self, entry: int) -> None:
        if self.hears_time:
            self.app.time_passed(_time_of(entry), entry)

    def write(self, command: bytes, entry: int) -> str:
        """Return the reply, or the exception, as text."""
        try:
            answer = self.app.process_write(command, entry)
            reply, snapshot_request = answer if isinstance(answer, tuple) else (answer, MakeSnapshot.NONE)
            if not isinstance(reply, bytes):
                raise TypeError(f"process_write must return bytes, not {type(reply).__name__}")
        except Refused as refused:
            return f"{_REFUSED}{refused}"
        except Exception as error:
            return f"{_RAISED}{error!r}"
        if snapshot_request is MakeSnapshot.COPY:
            self._copied = entry
        return _encode(reply)

    def write_on_a_full_disk(self, command: bytes, entry: int) -> str:
        """Apply the command with a full disk; if the app raises, repeat it with free space, as a node does."""
        with _full_disk():
            reply = self.write(command, entry)
            with suppress(Exception):
                self.commit(entry)
        return self.write(command, entry) if reply.startswith(_RAISED) else reply

    def commit(self, entry: int) -> None:
        """Commit the state of an app that keeps it on a disk of its own; other apps need no commit."""
        if self._on_disk is not None:
            self._on_disk.commit({"entry": b"%d" % entry}, entry)

    def read(self, query: bytes) -> str:
        try:
            return _encode(self.app.process_read(query))
        except Exception as error:
            return f"{_RAISED}{error!r}"

    def state_hash(self, entry: int) -> str:
        try:
            made = self.app.state_hash(entry, False)
            return _encode((made() if callable(made) else made) or b"")
        except Exception as error:
            return f"{_RAISED}{error!r}"

    def copy(self, entry: int) -> list[bytes] | None:
        """Return a snapshot of the present state made by the app itself; None if it made none at this entry."""
        has_databases = hasattr(self.app, "database_statuses") and self.app.database_statuses()
        if self.simple is not None and not has_databases:
            self._repository.save(entry, [self.simple.snapshot()])
        elif (store := self.begin_copy(entry)) is not None:
            store()
        else:
            return None
        return list(self.app.open_snapshot(entry))

    def begin_copy(self, entry: int) -> Callable[[], None] | None:
        """Copy the state as a node does, and return the function that stores it; None if the app makes no copy."""
        try:
            store = self.app.copy_snapshot(entry)
        except StorageForeign:  # all commands so far were unknown, so a node would make no snapshot either
            return None
        if store is None and self._copied == entry:
            return lambda: None  # process_write has stored the snapshot
        return store

    def install(self, chunks: Iterable[bytes], entry: int) -> None:
        """Install the snapshot as if another node had sent it, which splits it into chunks of other sizes."""
        snapshot = b"".join(chunks)
        size = len(snapshot) // 3 + 1
        self.app.save_snapshot((snapshot[start : start + size] for start in range(0, len(snapshot), size)), entry)
        self.app.install_snapshot(entry)
        self.app.feature_level_raised(FEATURE_LEVEL)
        self._copied = 0


@contextmanager
def _full_disk() -> Iterator[None]:
    """Simulate a full disk: writing to files fails, and so does saving a snapshot in memory."""

    def fail(*_: object) -> None:
        raise StorageFailed("no space left for a snapshot")

    save, limits = MemoryRepository.save, resource.getrlimit(resource.RLIMIT_FSIZE)
    MemoryRepository.save = fail  # type: ignore[method-assign, assignment]
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        MemoryRepository.save = save  # type: ignore[method-assign]


class _Replayer:
    """Replays the log in one process under several conditions."""

    def __init__(self, job: dict[str, Any], directory: Path) -> None:
        self._directory = directory
        self.commands = _from_text(job["commands"])
        self.has_outcomes: bool = job["has_outcomes"]
        self.queries = _from_text(job["queries"])
        self.checkpoints = set(job["checkpoints"])
        self.restores: list[int] = job["restores"]
        self.surroundings = Surroundings(**job["surroundings"])
        self.copies = self.folds = 0
        self._left_out: set[int] = set()
        self.note = ""
        self._clock = _Clock(self.surroundings.clock_start)
        self._clock.install()
        random.seed(self.surroundings.random_seed)
        self._factory = _find(job["factory"])

    def run(self) -> dict[str, Any]:
        first = self._new()
        replays = [self.plain(self.surroundings.changed)]
        if not self.surroundings.changed:
            replays += [self.plain("once more in the same process"), *self.with_other_reads(), self.copied_after_each()]
            replays.append(self.plain("on a disk that is full at the first attempt", _Replica.write_on_a_full_disk))
            replays += [self.copied_once(entry) for entry in self.restores]
            replays += [self.copied_beside_writes(), *self.folded(), *self.installed_over_states(replays[0])]
            replays += [] if self.has_outcomes else self.without_refused(replays[0])
            if not self.copies and not self.folds:
                self.note = "; ".join(filter(None, (self.note, "the app made no snapshot itself")))
        return {
            "replays": replays,
            "copies": self.copies,
            "folds": self.folds,
            "note": self.note,
            "state_of": _known_kind(first.simple or first.app),
        }

    def _new(self) -> _Replica:
        return _Replica(self._factory, self._directory)

    @contextmanager
    def _replay(self, changed: str) -> Iterator[dict[str, Any]]:
        """Yield a dict in which the `with` block records one replay. An exception ends the block and is recorded
        there.

        changed: a description of the condition that differs in this replay.
        """
        self._clock.reset()
        random.seed(self.surroundings.random_seed)
        replay: dict[str, Any] = {"changed": changed, "entry": 1, "replies": {}, "states": {}, "answers": {}}
        replay["hashes"] = {}
        try:
            yield replay
        except Exception as error:
            replay["failure"] = f"{_RAISED}{error!r}"

    def _entries(
        self,
        replica: _Replica,
        replay: dict[str, Any],
        first: int = 1,
        last: int | None = None,
        write: Callable[[_Replica, bytes, int], str] = _Replica.write,
    ) -> Iterator[int]:
        """Apply the entries from first to last (by default all) to the replica, and yield the number of each entry."""
        for entry in range(first, (last or len(self.commands)) + 1):
            for _ in range(self.surroundings.draws):
                random.random()
            replay["entry"] = entry
            replica.pass_time(entry)
            if entry in self._left_out:
                yield entry
                continue
            replay["replies"][entry] = write(replica, self.commands[entry - 1], entry)
            if replay["replies"][entry].startswith(_RAISED):
                return
            replica.commit(entry)
            yield entry

    def _record_state(self, replica: _Replica, entry: int, replay: dict[str, Any]) -> None:
        """Record the answers to the queries, and the state if it can be read at this entry."""
        copy = replica.copy(entry)
        if copy is not None:
            replay["states"][entry] = _encode(b"".join(copy))
        self._run_in_process(replica, entry, replay)

    def _run_in_process(self, replica: _Replica, entry: int, replay: dict[str, Any]) -> None:
        replay["answers"][entry] = [replica.read(query) for query in self.queries]
        if self.has_outcomes:
            replay["hashes"][entry] = replica.state_hash(entry)

    def _installed(self, chunks: Iterable[bytes], entry: int) -> _Replica:
        replica = self._new()
        replica.install(chunks, entry)
        return replica

    def plain(self, changed: str, write: Callable[[_Replica, bytes, int], str] = _Replica.write) -> dict[str, Any]:
        with self._replay(changed) as replay:
            replica = self._new()
            for entry in self._entries(replica, replay, write=write):
                if entry in self.checkpoints:
                    self._record_state(replica, entry, replay)
            if not replay["states"] and self._can_fold():
                self._record_folded_states(replay)
        return replay

    def _record_folded_states(self, replay: dict[str, Any]) -> None:
        """Record the states of an app that can be read only by folding."""
        folder, before = self._new(), 0
        for entry in sorted(self.checkpoints):
            replay["entry"] = entry
            commands = [self.commands[one - 1] for one in range(before + 1, entry + 1) if one not in self._left_out]
            folder.app.fold_snapshot(before or None, commands, entry)
            replay["states"][entry] = _encode(b"".join(folder.app.open_snapshot(entry)))
            before = entry

    def without_refused(self, first: dict[str, Any]) -> list[dict[str, Any]]:
        """Replay the log without the commands that the app refused.

        Refused commands must not change the state, so the result must equal that of the `first` replay.
        """
        self._left_out = {entry for entry, reply in first["replies"].items() if reply.startswith(_REFUSED)}
        replays = [self.plain("without the commands that it refused")] if self._left_out else []
        self._left_out = set()
        return replays

    def with_other_reads(self) -> list[dict[str, Any]]:
        """Replay the log with more and with fewer queries, as each node receives other reads."""
        if not self.queries:
            return []
        with self._replay("after an additional round of the reads") as more:
            replica = self._new()
            for entry in self._entries(replica, more):
                if entry in self.checkpoints:
                    self._run_in_process(replica, entry, more)
                    self._record_state(replica, entry, more)
        with self._replay("without the earlier reads") as fewer:
            replica = self._new()
            for entry in self._entries(replica, fewer):
                if entry == len(self.commands):
                    self._record_state(replica, entry, fewer)
        return [more, fewer]

    def installed_over_states(self, first: dict[str, Any]) -> list[dict[str, Any]]:
        """Install the snapshots of the `first` replay in apps that are in use, and return the records of the replays.

        A follower that catches up has an older state than the snapshot. A node that rebuilds its state has a newer one.
        """
        entries = sorted(first["states"])
        if not entries:
            return []

        def install(replica: _Replica, entry: int, replay: dict[str, Any]) -> None:
            replay["entry"] = entry
            replica.install([_decode(first["states"][entry])], entry)
            self._record_state(replica, entry, replay)

        def apply(replica: _Replica, after: int, last: int, replay: dict[str, Any]) -> bool:
            return max(self._entries(replica, replay, after + 1, last), default=0) == last

        replays = []
        for offset in (0, 1):  # each replay applies the commands that the other one skips
            with self._replay("with a snapshot installed in an app that has an older state") as replay:
                replica, before = self._new(), 0
                for number, entry in enumerate(entries, start=offset):
                    if number % 2:
                        install(replica, entry, replay)
                    elif apply(replica, before, entry, replay):
                        self._record_state(replica, entry, replay)
                    else:
                        break
                    before = entry
            replays.append(replay)
        with self._replay("with a snapshot installed in an app that has a newer state") as replay:
            replica = self._new()
            if apply(replica, 0, len(self.commands), replay):
                for entry in reversed(entries):
                    install(replica, entry, replay)
        with self._replay("after the empty state was installed in an app that had a state") as emptied:
            replica = self._new()
            if apply(replica, 0, len(self.commands), emptied):
                emptied["entry"] = 1
                replica.clear()
                for entry in self._entries(replica, emptied):
                    if entry in self.checkpoints:
                        self._record_state(replica, entry, emptied)
        return [*replays, replay, emptied]

    def copied_after_each(self) -> dict[str, Any]:
        with self._replay("with each snapshot installed in a new app") as replay:
            replica, before = self._new(), 0
            for checkpoint in sorted(self.checkpoints):
                if max(self._entries(replica, replay, before + 1, checkpoint), default=0) < checkpoint:
                    break
                before = checkpoint
                copy = replica.copy(checkpoint)
                if copy is not None:
                    replica = self._installed(copy, checkpoint)
                    self.copies += 1
                    self._record_state(replica, checkpoint, replay)
        return replay

    def copied_once(self, restored: int) -> dict[str, Any]:
        with self._replay(f"with the snapshot of entry {restored} installed in a new app") as replay:
            replica = self._new()
            copy = None
            for entry in self._entries(replica, replay):
                if entry == restored:
                    copy = replica.copy(entry)
                    break
            if copy is not None:
                replica = self._installed(copy, restored)
                self.copies += 1
                self._record_state(replica, restored, replay)
                for entry in self._entries(replica, replay, restored + 1):
                    if entry in self.checkpoints:
                        self._record_state(replica, entry, replay)
        return replay

    def _beside_writes(
        self, replica: _Replica, replay: dict[str, Any], begin: Callable[[int], Callable[[], None] | None]
    ) -> Iterator[int]:
        """Begin a snapshot at each checkpoint, and store it only at the next one. Yield the entry of each snapshot."""
        store, begun = None, 0
        for entry in self._entries(replica, replay):
            if entry in self.checkpoints:
                if store is not None:
                    store()
                    yield begun
                self._run_in_process(replica, entry, replay)
                store, begun = begin(entry), entry
        if store is not None:
            store()
            yield begun

    def copied_beside_writes(self) -> dict[str, Any]:
        with self._replay("with each copy stored after later commands") as replay:
            replica = self._new()
            for entry in self._beside_writes(replica, replay, replica.begin_copy):
                self._record_state(self._installed(replica.app.open_snapshot(entry), entry), entry, replay)
                self.copies += 1
        return replay

    def folded_beside_writes(self) -> dict[str, Any]:
        def begin(entry: int) -> Callable[[], None]:
            return partial(replica.app.fold_snapshot, before or None, self.commands[before:entry], entry)

        with self._replay("with each fold made by the running app after later commands") as replay:
            replica, before = self._new(), 0
            for before in self._beside_writes(replica, replay, begin):
                replay["states"][before] = _encode(b"".join(replica.app.open_snapshot(before)))
        return replay

    def _can_fold(self) -> bool:
        """Return whether a node would fold snapshots of the app. If the app is unable to, note the reason."""
        replica = self._new()
        if needs_copied_snapshots(replica.app) or (replica.simple is not None and not overrides_fold(replica.simple)):
            return False  # nodes copy the state of such an app instead
        try:
            replica.app.fold_snapshot(None, self.commands[:1], 1)
        except NotImplementedError as error:
            self.note = f"the app does not fold: {error!r}"
            return False
        except Exception:
            pass  # the replay raises and records it
        return True

    def folded(self) -> list[dict[str, Any]]:
        """Run the replays with folded snapshots, and return their records.

        The first folds each snapshot from the previous snapshot and the entries since. The second folds the whole log
        into one snapshot. The third folds in the app that also applies the commands.
        """
        if not self._can_fold():
            return []
        with self._replay("with each folded snapshot installed in a new app") as each:
            replica, folder, before = self._new(), self._new(), 0
            for entry in sorted(self.checkpoints):
                if max(self._entries(replica, each, before + 1, entry), default=0) < entry:
                    break
                folder.app.fold_snapshot(before or None, self.commands[before:entry], entry)
                replica = self._installed(self._folded(folder, entry, each), entry)
                folder.app.delete_snapshot(before)
                self._run_in_process(replica, entry, each)
                before = entry
        last = len(self.commands)
        with self._replay("with the whole log folded into one snapshot") as whole:
            whole["entry"] = last
            folder = self._new()
            folder.app.fold_snapshot(None, self.commands, last)
            self._run_in_process(self._installed(self._folded(folder, last, whole), last), last, whole)
        return [each, whole, self.folded_beside_writes()]

    def _folded(self, folder: _Replica, entry: int, replay: dict[str, Any]) -> list[bytes]:
        chunks = list(folder.app.open_snapshot(entry))
        replay["states"][entry] = _encode(b"".join(chunks))
        self.folds += 1
        return chunks


# Comparing -----------------------------------------------------------------------------------------------------------


def _compare(
    reference: dict[str, Any], replay: dict[str, Any], log: Sequence[bytes], items_of: ItemsOf | None
) -> Difference | None:
    for entry, command in enumerate(log, start=1):
        found = _compare_entry(reference, replay, str(entry), items_of)
        if found is not None:
            what, key, expected, actual = found
            return Difference(
                entry=entry,
                command=command,
                changed=replay["changed"] or "in the first replay",
                what=what,
                key=key,
                expected=expected,
                actual=actual,
            )
    return None


def _compare_entry(
    reference: dict[str, Any], replay: dict[str, Any], entry: str, items_of: ItemsOf | None
) -> tuple[str, Any, str, str] | None:
    """Return (what, key, expected, actual) of the first difference from the reference at the entry."""
    expected, actual = reference["replies"].get(entry), replay["replies"].get(entry)
    if actual is not None and expected is not None:
        if actual.startswith(_RAISED) and replay is reference:
            return "reply", None, "process_write must answer", f"it {actual}"
        if actual != expected:
            return "reply", None, _shown_text(expected), _shown_text(actual)
    expected, actual = reference["states"].get(entry), replay["states"].get(entry)
    if actual is not None and expected is not None and actual != expected:
        found = compare_states(_decode(expected), _decode(actual), items_of)
        if found is not None:
            return ("state", *found)
    if "failure" in replay and replay["entry"] == int(entry):
        return "snapshot", None, "it must be made and installed", f"the app {replay['failure']}"
    expected, actual = reference["hashes"].get(entry), replay["hashes"].get(entry)
    if actual is not None and expected is not None:
        if actual.startswith(_RAISED):
            return "state hash", None, "state_hash must answer", f"it {actual}"
        if actual != expected:
            return "state hash", None, _shown_text(expected), _shown_text(actual)
    pairs = zip(reference["answers"].get(entry, ()), replay["answers"].get(entry, ()), strict=False)
    for number, (expected, actual) in enumerate(pairs, start=1):
        if actual != expected:
            return f"answer to query {number}", None, _shown_text(expected), _shown_text(actual)
    return None


def compare_states(expected: bytes, actual: bytes, items_of: ItemsOf | None) -> tuple[Any, str, str] | None:
    """Return (key, expected, actual) of the first difference between two snapshots; None if they have the same keys and
    values."""
    by_key = [_items(snapshot, items_of) for snapshot in (expected, actual)]
    if by_key[0] is None or by_key[1] is None:
        offset = next(
            (place for place, (one, other) in enumerate(zip(expected, actual, strict=False)) if one != other),
            min(len(expected), len(actual)),
        )
        start = max(0, offset - 10)
        ends = [_shown(snapshot[start : offset + 30]) for snapshot in (expected, actual)]
        return None, f"{ends[0]} (from byte {start}, different from byte {offset})", ends[1]
    for key in sorted({*by_key[0], *by_key[1]}, key=repr):
        one, other = (_shown(items[key]) if key in items else "missing" for items in by_key if items is not None)
        if one != other:
            return key, one, other
    return None


def _items(snapshot: bytes, items_of: ItemsOf | None) -> Mapping[Any, Any] | None:
    if items_of is not None:
        return items_of(snapshot)
    try:
        value = json.loads(snapshot)
    except ValueError:
        return None
    return value if isinstance(value, dict) else None


def _key_value_items(snapshot: bytes) -> Mapping[Any, Any]:
    from geraft.pb import kv_pb2 as pb

    return {pair.key: pair.value for pair in pb.Snapshot.FromString(snapshot).pairs}


def _object_items(snapshot: bytes) -> Mapping[Any, Any]:
    from geraft.objects.snapshots import items_of

    return items_of(snapshot)


def _database_items(snapshot: bytes) -> Mapping[Any, Any]:
    from geraft.sql.snapshots import items_of

    return items_of(snapshot)


_ITEMS_OF: dict[str, ItemsOf] = {
    "geraft.sql.app.DatabaseApp": _database_items,
    "geraft.kv.app.KeyValueApp": _key_value_items,
    "geraft.objects.app.ObjectApp": _object_items,
}
"""Functions that convert a snapshot to a mapping, by the name of the app's class as the replaying process reports
it."""


def _known_kind(app: object) -> str:
    """Return the name of the app's class or base class for which _ITEMS_OF has a function."""
    names = (f"{kind.__module__}.{kind.__qualname__}" for kind in type(app).__mro__)
    return next((name for name in names if name in _ITEMS_OF), "")


def reader_of_states(app: object) -> ItemsOf | None:
    """Return the function that converts a snapshot of this app to a mapping; None if there is none."""
    return _ITEMS_OF.get(_known_kind(app))


def _shown(value: Any) -> str:
    return _shortened(repr(value))


def _shown_command(command: bytes) -> str:
    """Format a call of a replicated object as in Python, and other commands as they are."""
    return _shortened(describe_call(command) or repr(command))


def _shortened(text: str) -> str:
    return text if len(text) <= 200 else f"{text[:150]}... ({len(text)} characters)"


def _shown_text(text: str) -> str:
    return _shown(_decode(text)) if text.startswith("=") else text


def _encode(value: bytes) -> str:
    return "=" + base64.b64encode(value).decode()


def _decode(text: str) -> bytes:
    return base64.b64decode(text[1:])


def _to_text(values: Iterable[bytes]) -> list[str]:
    return [_encode(value) for value in values]


def _from_text(texts: Iterable[str]) -> list[bytes]:
    return [_decode(text) for text in texts]


def _spread(count: int, at_most: int) -> list[int]:
    """Return up to at_most evenly spread numbers from 1 to count, always including count."""
    if count <= at_most:
        return list(range(1, count + 1))
    return sorted({count - count * step // at_most for step in range(at_most)})


def _main(job_path: str, result_path: str) -> None:
    result = _Replayer(json.loads(Path(job_path).read_text()), Path(job_path).parent).run()
    Path(result_path).write_text(json.dumps(result))


if __name__ == "__main__":
    _main(*sys.argv[1:])
