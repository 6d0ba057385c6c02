"""CodeRecord: records which code of a user's class has applied the entries of a node's log.

A restarted node applies the entries after its newest snapshot again. If the code was edited meanwhile, these entries
could have different results than their callers got; for example, a call that failed could now take effect. So the node
stores a fingerprint of each method when the method first runs after a snapshot, before the caller gets the answer. At
its next start, the node compares the stored fingerprints with the present code.

The record is a JSON file beside the snapshots:

store     the identity of the log store; the record of another store is ignored
bytecode  the version of Python that computed the fingerprints
used      three items for each method: the index of the first entry that used the method after a snapshot, the index of
          the first such entry that raised an exception (0 if none did), and the method's fingerprint
edited    for each edited method, the index of a snapshot that covers all entries applied by the method's earlier code
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from typing import NamedTuple
from zlib import crc32

from geraft.common.logs import Logger
from geraft.errors import ClassEdited, StorageCorrupt, StorageFailed
from geraft.files import make_directory, new_file, open_file, wait_for_disk, write_all
from geraft.objects.code_walk import OWN_CODE
from geraft.objects.fingerprints import BYTECODE, Fingerprint, SourceFiles, edited_parts

log = Logger(__name__)

FILE_NAME = "applied-code.json"
VARIABLE = "GERAFT_ACCEPT_EDITS"


class _Use(NamedTuple):
    first_index: int
    failed_index: int
    fingerprint: Fingerprint


class CodeRecord:
    """A node's record of the code that has applied its log. Only the applier's thread may use it.

    Nothing is stored until open() is called.

    methods: maps each method's name, such as "Bank.deposit", to a function that computes the method's fingerprint.
    """

    def __init__(self, methods: Mapping[str, Callable[[], Fingerprint]], sources: SourceFiles) -> None:
        self._methods = methods
        self._sources = sources
        self._noted: set[tuple[str, bool]] = set()  # since the last snapshot began: method, and whether it raised
        self._path = ""
        self._store_id = ""
        self._used: dict[str, _Use] = {}
        self._edited: dict[str, int] = {}
        self._foreign_index = 0
        self.last_index = 0
        """The highest log index that this record has stored or confirmed since the node started."""

    def open(self, directory: str, store_id: str, snapshot_index: int) -> int:
        """Check that the present code may apply the entries after the snapshot, and begin to record.

        Returns the log index up to which an earlier version of the code may have applied entries, or 0 if no edit is
        known. Raises ClassEdited, StorageCorrupt and StorageFailed.
        """
        self._path, self._store_id = os.path.join(directory, FILE_NAME), store_id
        is_comparable = self._read() == BYTECODE
        stored = dict(self._used), dict(self._edited)
        blocking: dict[str, list[str]] = {name: [] for name, index in self._edited.items() if index > snapshot_index}
        for name, use in stored[0].items():
            is_replayed = use.first_index > snapshot_index
            if name not in self._methods:
                if is_replayed:
                    continue  # the node waits at the entry, and names the method that it lacks
            elif not is_comparable:
                if is_replayed:
                    log.warning("the version of Python has changed, so edits of %s can't be detected", name)
            elif is_replayed:
                if not (parts := self._edited_parts(name, has_failed=use.failed_index > snapshot_index)):
                    continue
                blocking[name] = parts
            elif not self._edited_parts(name, has_failed=use.failed_index > 0):
                continue
            del self._used[name]
            self._edited[name] = snapshot_index
        if blocking:
            self._check_accepted(blocking, snapshot_index)
            self._edited.update(dict.fromkeys(blocking, snapshot_index))
        if stored != (self._used, self._edited):
            self._write(self._used)
        return max(self._edited.values(), default=0)

    def _edited_parts(self, name: str, *, has_failed: bool) -> list[str]:
        return edited_parts(self._used[name].fingerprint, self._methods[name](), self._sources, has_failed=has_failed)

    def _check_accepted(self, blocking: Mapping[str, list[str]], snapshot_index: int) -> None:
        """Raise ClassEdited unless the operator has accepted exactly these edits.

        blocking: maps the name of each edited method to the names of its edited parts.
        """
        present = [self._methods[name]() for name in sorted(blocking) if name in self._methods]
        stable = [blocking, [(one.code, sorted(digest for _, digest in one.files.values())) for one in present]]
        mark = f"{crc32(json.dumps(stable, sort_keys=True).encode()):08x}"  # values may differ at each start
        methods = ", ".join(_describe_edit(name, parts) for name, parts in sorted(blocking.items()))
        entries = f"entries after {snapshot_index}" if snapshot_index else "entries"
        if mark not in os.environ.get(VARIABLE, "").split(","):
            raise ClassEdited(
                f"the code of {methods} has changed since it applied {entries} that are in no snapshot. Applying them"
                " again could change acknowledged results, and make calls take effect that have failed. Start the node"
                " once with the earlier code and stop it cleanly (a warning says if that makes no snapshot), or run"
                " `geraft snapshot` for it; then start it with the edited code."
                f" To apply these entries with the edited code instead, set {VARIABLE}={mark}"
            )
        log.warning("%s are applied again with the edited code of %s, as %s says", entries, methods, VARIABLE)

    def reset_uses(self) -> None:
        """Record each method again at its next use. Call it when a snapshot begins."""
        self._noted.clear()

    def note(self, names: Iterable[str], index: int, *, has_failed: bool) -> None:
        """Record durably that the methods have run for the entry at index. Raises StorageFailed."""
        new = [name for name in names if (name, has_failed) not in self._noted]
        if not self._path or not new:
            return
        index = max(index, self._foreign_index + 1)
        used = dict(self._used)
        for name in new:
            known = used.get(name)
            failed_index = max(known.failed_index if known else 0, index if has_failed else 0)
            if known is None or known.first_index < index or known.failed_index < failed_index:
                used[name] = _Use(max(index, known.first_index if known else 0), failed_index, self._methods[name]())
        if used != self._used:
            self._write(used)
        self._used = used
        self._noted.update((name, has_failed) for name in new)
        self.last_index = max(self.last_index, index)

    def expect_snapshot(self, index: int) -> None:
        """Note that the leader is sending a snapshot that ends at `index`. From now on, each use of a method is
        recorded with a higher index.

        This is needed because the node may store that snapshot without installing it, and then continue with its own
        state.
        """
        self._foreign_index = index

    def _read(self) -> str:
        """Load the record from its file, if the file belongs to this node's log store. Returns the bytecode version
        that the file names."""
        try:
            with os.fdopen(open_file(self._path, os.O_RDONLY), "rb") as file:
                stored = json.loads(wait_for_disk(file.read))
            if stored["store"] == self._store_id:
                self._used = {
                    name: _Use(int(first), int(failed), Fingerprint(*map(dict, parts)))
                    for name, (first, failed, parts) in stored["used"].items()
                }
                self._edited = {name: int(index) for name, index in stored["edited"].items()}
            return str(stored["bytecode"])
        except FileNotFoundError:
            return BYTECODE
        except OSError as error:
            raise StorageFailed(f"{self._path} can't be read: {error}", path=self._path) from error
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise StorageCorrupt(
                f"{self._path} is damaged ({error!r}): delete it, and start the node with the code that it ran last",
                path=self._path,
            ) from None

    def _write(self, used: Mapping[str, _Use]) -> None:
        content = json.dumps({"store": self._store_id, "bytecode": BYTECODE, "used": used, "edited": self._edited})
        try:
            make_directory(os.path.dirname(self._path))
            with ExitStack() as stack, new_file(self._path, f"{self._path}.temporary") as descriptor:
                stack.callback(os.close, descriptor)
                wait_for_disk(write_all, descriptor, [content.encode()], 0)
        except OSError as error:
            raise StorageFailed(f"{self._path} could not be written: {error}", path=self._path) from error


def _describe_edit(method: str, parts: list[str]) -> str:
    others = [part for part in parts if part != OWN_CODE]
    return f"{method} (in {', '.join(others)})" if others and len(others) == len(parts) else method
