"""State machines as users write them, for the tests of their safeguards."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from runtime_parts import QUICK

from geraft import FileRepository, MakeSnapshot, RaftApp, RaftNode, Refused, SimpleRaftApp, SqliteStorage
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


class Account(SimpleRaftApp, name="account"):
    """A balance that may not fall below a limit. An instance with another limit stands for edited code."""

    def __init__(self, limit: int = 0, refusal: str = "not enough money") -> None:
        self.limit, self.refusal = limit, refusal

    def changed(self, cents: int, request: bytes) -> int:
        if cents + int(request) < self.limit:
            raise Refused(self.refusal)
        return cents + int(request)

    def process_write(self, request: bytes, entry_index: int) -> Any:
        self.cents: int = self.changed(self.cents, request)
        return b"%d" % self.cents

    def process_read(self, request: bytes) -> bytes:
        return b"%d" % self.cents

    def snapshot(self) -> bytes:
        return b"%d" % self.cents

    def restore(self, snapshot: bytes | None) -> None:
        self.cents = int(snapshot or 0)


class FoldedAccount(RaftApp, name="account"):
    """The same as a RaftApp that only folds."""

    def __init__(self, limit: int = 0) -> None:
        self.changed = Account(limit).changed

    def keep_beside(self, path: str) -> None:
        self.snapshots_directory, self.files = path, FileRepository(path)

    def load(self, index: int | None) -> int:
        return 0 if index is None else int(b"".join(self.files.open(index)))

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.cents: int = self.changed(self.cents, request)
        return b"%d" % self.cents

    def process_read(self, request: bytes) -> bytes:
        return b"%d" % self.cents

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.cents = self.load(snapshot_index)

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        cents = self.load(old_snapshot_index)
        for request in requests:
            with suppress(Refused):
                cents = self.changed(cents, request)
        self.files.save(snapshot_index, [b"%d" % cents])

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self.files.save(snapshot_index, chunks)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.files.open(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self.files.delete(snapshot_index)


def crash(node: RaftNode) -> None:
    """End the node without the work of a clean stop."""
    node._runtime.parts.extension.is_editable = False
    node.stop()
