"""A sum with only the required methods of each base class, for import by other processes.

A command is a number to add, and any read returns the sum. Apps without keep_beside() store their files in the
directory that the variable PLACE names, or else in a new one below the working directory.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from geraft import DiskRaftApp, FileRepository, RaftApp, Refused, SimpleRaftApp

PLACE = "PLACE_OF_PLAIN_APP"


def added(total: int, request: bytes) -> int:
    if not request.isdigit():
        raise Refused("not a number")
    return total + int(request)


class Simple(SimpleRaftApp, name="sum"):
    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.total: int = added(self.total, request)
        return self.snapshot()

    def process_read(self, request: bytes) -> bytes:
        return self.snapshot()

    def snapshot(self) -> bytes:
        return b"%d" % self.total

    def restore(self, snapshot: bytes | None) -> None:
        self.total = int(snapshot or 0)


class Seven(RaftApp, name="sum"):
    """Stores its snapshots in a format of its own."""

    def __init__(self, place: Path | None = None) -> None:
        self.place = Path(place or os.environ.get(PLACE) or tempfile.mkdtemp(dir="."))

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.total: int = added(self.total, request)
        return b"%d" % self.total

    def process_read(self, request: bytes) -> bytes:
        return b"%d" % self.total

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.total = self._load(snapshot_index)

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        total = self._load(old_snapshot_index)
        for request in requests:
            with suppress(Refused):
                total = added(total, request)
        self.save_snapshot([b"%d" % total], snapshot_index)

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self.place.mkdir(parents=True, exist_ok=True)
        (self.place / f"sum-{snapshot_index}").write_bytes(b"".join(chunks))

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        yield (self.place / f"sum-{snapshot_index}").read_bytes()

    def delete_snapshot(self, snapshot_index: int) -> None:
        (self.place / f"sum-{snapshot_index}").unlink(missing_ok=True)

    def _load(self, index: int | None) -> int:
        return 0 if index is None else int(b"".join(self.open_snapshot(index)))


class Beside(Seven):
    """Has no place for its snapshots before keep_beside()."""

    def __init__(self) -> None:
        pass

    def keep_beside(self, path: str) -> None:
        self.place, self.snapshots_directory = Path(path), path


class OnDisk(Seven, DiskRaftApp):
    def open(self) -> Mapping[str, bytes]:
        self.snapshots = FileRepository(self.place / "snapshots")
        self.records: dict[str, str] = {}
        with suppress(FileNotFoundError):
            self.total, self.records = json.loads((self.place / "state").read_text())
        return {name: bytes.fromhex(value) for name, value in self.records.items()}

    def commit(self, records: Mapping[str, bytes | None], entry_index: int) -> None:
        for name, value in records.items():
            if value is None:
                self.records.pop(name, None)
            else:
                self.records[name] = value.hex()
        (self.place / "next").write_text(json.dumps([self.total, self.records]))
        (self.place / "next").replace(self.place / "state")

    def close(self) -> None:
        pass

    def install_snapshot(self, snapshot_index: int | None) -> None:
        super().install_snapshot(snapshot_index)
        self.commit(dict.fromkeys(self.records), 0)

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self.snapshots.save(snapshot_index, chunks)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.snapshots.open(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self.snapshots.delete(snapshot_index)
