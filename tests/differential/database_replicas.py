"""Replicas whose page stores outlive their restarts, and whose disks fail."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

from differential.entries import Check, Entry, Machine
from differential.replicas import InterruptedReplica
from geraft.common.versions import REFERENCES_LEVEL
from geraft.errors import StorageFailed
from geraft.pages.commands import COMMIT_HEAD, Kind, encode_request
from geraft.pages.deltas import PAGE_BYTES, encode_whole
from geraft.pages.files import appender, open_files, roots
from geraft.pages.files.names import MARKER_SUFFIX, root_path
from geraft.pages.snapshots.references import sizes_by_path, split_reference

Files = dict[str, bytes]
FILE_BLOCKS_MIN = 16
"""So few that these small databases have several files, and clean them."""


class RestartedReplica(InterruptedReplica):
    """Restarts often, with page stores that are ahead of its snapshot, equal, behind, missing or of another history.

    situations: how often each of these has occurred.
    """

    voter_count = 1

    def __init__(self, machine: Machine, log: list[Entry], seed: int) -> None:
        super().__init__(machine, log, seed)
        self.situations: Counter[str] = Counter()
        self._earlier_files: list[Files] = [{}]
        self._highest_index = 0
        self._stored: list[int] = []
        """The snapshots that the app keeps, in the order in which it has stored them."""

    def run(self) -> None:
        with patch.object(appender, "FILE_BLOCKS_MIN", FILE_BLOCKS_MIN):
            super().run()

    def _open(self) -> int:
        super()._open()
        self.app.keep_beside(f"{self._directory}/snapshots")
        self.app.allow_references(lambda: self.voter_count)
        self.app.open_files(lambda index: (index <= len(self.log) and self.log[index - 1].command) or b"")
        return 0

    def _may_be_ahead(self) -> bool:
        return self.applied < self._highest_index and self.app.is_any_ahead()

    def _check(self, entry: Entry) -> None:
        if entry.check is not Check.STATE or not self._may_be_ahead():
            super()._check(entry)

    def _begin_snapshot(self) -> None:
        if not self._may_be_ahead():
            if any(database.staged_count for database in self.app._databases.values()):
                self.situations["snapshot with staged pages"] += 1
            super()._begin_snapshot()

    def _release_snapshot(self, index: int) -> None:
        self.situations["reference" if self.app.kept_snapshots.measure(index) else "full snapshot"] += 1
        self._stored = [*(other for other in self._stored if other != index), index]
        while len(self._stored) > 2:
            self.app.delete_snapshot(self._stored.pop(0))

    def _interrupt(self) -> None:
        self.app._files.check_for_damage()
        is_new = self.applied > self._highest_index  # frequent restarts among repeated entries would never end
        self._highest_index = max(self._highest_index, self.applied)
        draw = self._random.random() if is_new else 1
        if draw < 0.1:
            self._begin_snapshot()
            while draw < 0.05 and self._tasks:
                self._step()
        if 0.08 < draw < 0.12:
            self._earlier_files = [*self._earlier_files[-5:], self._read_files()]
        if draw < 0.02 or 0.2 < draw < 0.23:
            self._restart()
        else:
            super()._interrupt()

    def _read_files(self) -> Files:
        """Return the files as a crash leaves them."""
        return {path.name: path.read_bytes() for path in Path(self._directory).glob("databases/*")}

    def _with_synced_blocks(self, files: Files) -> Files:
        """Add the blocks that the kept snapshots have synced, which no crash loses."""
        files = dict(files)
        for index in self._stored:
            reference, _ = split_reference(self.app.repository.open(index))
            sizes = sizes_by_path(self.app.databases_directory, reference.roots if reference else {})
            for path, size in sizes.items():
                synced = Path(path).read_bytes()[: size * PAGE_BYTES]
                files[Path(path).name] = max(files.get(Path(path).name, b""), synced, key=len)
        return files

    def _restart(self) -> None:
        how = self._random.choice(("its files", "its files", "earlier files", "files of another history"))
        if how == "files of another history" and not self._commit_outside_of_the_log():
            how = "its files"
        files = self._random.choice(self._earlier_files) if how == "earlier files" else self._read_files()
        files = self._with_synced_blocks(files)
        assert not any(name.endswith(MARKER_SUFFIX) for name in files), "no file is marked as damaged"
        crashed_at, directory = self.applied, Path(self._directory, "databases")
        self._close()
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        for name, content in files.items():
            (directory / name).write_bytes(content)
        self._open()
        self._install(self._stored[-1] if self._stored else 0)
        self.history.append(f"restarted after entry {crashed_at} with snapshot {self.applied} and {how}")
        for name, kept in self.app._files.stores.items():
            record = roots.RootRecord.decode(files.get(Path(root_path(kept.prefix)).name, b""))
            is_kept = record is not None and record.lineage == kept._lineage
            self.situations[f"{how}: {'ahead' if self.app._is_ahead(name) else 'equal' if is_kept else 'rebuilt'}"] += 1

    def _commit_outside_of_the_log(self) -> bool:
        """Commit to one database as an entry that the log has lost, or has replaced by another."""
        if self._may_be_ahead() or not self.app._databases:
            return False
        name, database = self._random.choice(sorted(self.app._databases.items()))
        index = self.applied + self._random.choice((1, 1, 5, len(self.log)))
        for token in list(database.writers):
            self.app.process_write(encode_request(Kind.RELEASE, name, token), index)
        token, head = self._random.randbytes(16), database.head
        body = COMMIT_HEAD.pack(head.version, head.token, 1, 0) + encode_whole(1, b"x" * PAGE_BYTES)
        self.app.process_write(encode_request(Kind.ACQUIRE, name, token), index)
        self.app.process_write(encode_request(Kind.COMMIT, name, token, body), index)
        return True


class FailingReplica(RestartedReplica):
    """Its disk fails once in some calls of the app, before or after a write has taken effect. It repeats the call."""

    _writes_until_failure = -1

    def run(self) -> None:
        with ExitStack() as stack:
            for module, name in ((appender, "write_all"), (appender, "sync_file"), (roots, "write_all")):
                stack.enter_context(patch.object(module, name, self._failing(getattr(module, name), 0.5)))
            for module in (appender, open_files, roots):
                stack.enter_context(patch.object(module, "open_file", self._failing(module.open_file, 0)))
            super().run()

    def _open(self) -> int:
        super()._open()
        for name in ("process_write", "time_passed", "install_snapshot"):
            setattr(self.app, name, self._repeated(getattr(self.app, name)))
        return 0

    def _failing(self, write: Callable[..., Any], effective_share: float) -> Callable[..., Any]:
        """effective_share: the share of the failed calls that take effect."""

        def call(*arguments: Any) -> Any:
            self._writes_until_failure -= 1
            if self._writes_until_failure:
                return write(*arguments)
            if self._random.random() < effective_share:
                write(*arguments)
            raise OSError("the disk fails")

        return call

    def _repeated(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            self._writes_until_failure = self._random.choice((-1, 1, 1, 2, self._random.randint(1, 20)))
            try:
                return method(*arguments)
            except StorageFailed:
                if self._writes_until_failure > 0:
                    raise
                self.situations[f"{method.__name__} is repeated"] += 1
                self.history.append(f"repeated {method.__name__} at entry {self.applied}")
            finally:
                self._writes_until_failure = -1
            return method(*arguments)

        return call


class ReferringReplica(RestartedReplica):
    """Its snapshots refer to its data files, from the feature level that allows it."""

    voter_count = 3

    def run(self) -> None:
        if self.log and self.log[-1].level >= REFERENCES_LEVEL:  # else it would repeat the run of its base class
            super().run()


class FailingReferringReplica(ReferringReplica, FailingReplica):
    """Its snapshots refer to its data files, and its disk fails."""


DATABASE_REPLICAS = (RestartedReplica, FailingReplica, ReferringReplica, FailingReferringReplica)
