"""State machines as users write them, for the tests of their safeguards."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from runtime_parts import QUICK

from geraft import MakeSnapshot, RaftApp, RaftNode, SimpleRaftApp, SqliteStorage
from geraft.testing.cluster import free_addresses


class Orders(SimpleRaftApp):
    """Depends on the index of each command, and on an argument. The command b"fold" asks for a fold."""

    def __init__(self, price: int = 1) -> None:
        self.price = price

    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        self.orders[str(entry_index)] = self.price
        reply = b"%d" % entry_index
        return (reply, MakeSnapshot.FOLD) if request == b"fold" else reply

    def process_read(self, request: bytes) -> bytes:
        return self.snapshot()

    def snapshot(self) -> bytes:
        return json.dumps(self.orders).encode() if self.orders else b""

    def restore(self, snapshot: bytes | None) -> None:
        self.orders: dict[str, int] = json.loads(snapshot or b"{}")


class Wrapper(RaftApp):
    """Forwards only the seven required methods."""

    def __init__(self, inner: RaftApp) -> None:
        self.inner = inner

    def process_read(self, request: bytes) -> bytes:
        return self.inner.process_read(request)

    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        return self.inner.process_write(request, entry_index)

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.inner.install_snapshot(snapshot_index)

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        self.inner.fold_snapshot(old_snapshot_index, requests, snapshot_index)

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self.inner.save_snapshot(chunks, snapshot_index)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.inner.open_snapshot(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self.inner.delete_snapshot(snapshot_index)


class CopyingWrapper(Wrapper):
    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None] | None:
        return self.inner.copy_snapshot(snapshot_index)


class Unfinished(RaftApp):
    """A counter whose snapshot methods are placeholders. Its process_write returns plain bytes."""

    value = 0

    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        self.value += 1
        reply = b"%d" % self.value
        return (reply, MakeSnapshot(request.decode())) if request else reply

    def process_read(self, request: bytes) -> bytes:
        return b"%d" % self.value

    def install_snapshot(self, snapshot_index: int | None) -> None:
        pass

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        pass

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        pass

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return iter(())

    def delete_snapshot(self, snapshot_index: int) -> None:
        pass


class Directory:
    """The directory of a cluster's only node."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.members = {"n1": free_addresses(1)[0]}

    def node(self, app: RaftApp | SimpleRaftApp, **options: Any) -> RaftNode:
        """Return a node that is not started."""
        options = {"config": QUICK, **options}
        return RaftNode(app, SqliteStorage(self.path / "log.db"), id="n1", bootstrap=self.members, **options)
