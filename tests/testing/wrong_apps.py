"""Apps that are wrong on purpose, and some that are correct in an unusual way, for import by other processes."""

from __future__ import annotations

import json
import random
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any, ClassVar

from geraft.app import MakeSnapshot, RaftApp
from geraft.errors import Refused, StorageFailed
from geraft.simple import FileRepository, MemoryRepository, SimpleRaftApp


class Words(SimpleRaftApp):
    """Correct: counts words, as JSON."""

    def __init__(self) -> None:
        self.state: dict[str, Any] = {}

    def process_read(self, request: bytes) -> bytes:
        return json.dumps(self.state.get(request.decode())).encode()

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        word = request.decode()
        self.state[word] = self.state.get(word, 0) + 1
        return b"%d" % self.state[word]

    def snapshot(self) -> bytes:
        return json.dumps(self.state).encode()

    def restore(self, snapshot: bytes | None) -> None:
        self.state = json.loads(snapshot) if snapshot is not None else {}


class ReadsTheClock(Words):
    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.state[request.decode()] = time.time()
        return b""


class ReadsTheDate(Words):
    def process_write(self, request: bytes, entry_index: int) -> bytes:
        return datetime.now().isoformat().encode()


class DrawsNumbers(Words):
    def process_write(self, request: bytes, entry_index: int) -> bytes:
        return b"%d" % random.randrange(2**32)


class RepliesInSetOrder(Words):
    def process_write(self, request: bytes, entry_index: int) -> bytes:
        super().process_write(request, entry_index)
        return " ".join({*self.state, "one", "two", "three", "four", "five"}).encode()


class StoresInSetOrder(Words):
    """The snapshot is text in the order of a set, and is compared byte by byte."""

    def snapshot(self) -> bytes:
        return "\n".join(f"{word} {self.state[word]}" for word in set(self.state)).encode()

    def restore(self, snapshot: bytes | None) -> None:
        pairs = (line.split() for line in (snapshot or b"").decode().splitlines())
        self.state = {word: int(count) for word, count in pairs}


class ForgetsOverASnapshot(Words):
    """The number of commands is part of the replies, but missing in snapshots."""

    def __init__(self) -> None:
        super().__init__()
        self.commands = 0

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        super().process_write(request, entry_index)
        self.commands += 1
        return b"tenth" if self.commands == 10 else b""


class LosesAKey(Words):
    def restore(self, snapshot: bytes | None) -> None:
        super().restore(snapshot)
        self.state.pop("beta", None)


class SharesState(Words):
    everything: ClassVar[dict[str, Any]] = {}

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        word = request.decode()
        self.everything[word] = self.everything.get(word, 0) + 1
        return b"%d" % self.everything[word]


class FoldsRightly(Words):
    def fold(self, old_snapshot: bytes | None, requests: Sequence[bytes]) -> bytes:
        return super().fold(old_snapshot, requests)


class FoldsWrongly(Words):
    def fold(self, old_snapshot: bytes | None, requests: Sequence[bytes]) -> bytes:
        return super().fold(old_snapshot, [request for request in requests if request != b"gamma"])


class Raises(Words):
    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if request == b"gamma":
            raise KeyError("gamma")
        return b""


class RefusesGamma(Words):
    """Correct: refuses a command before it changes anything."""

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if request == b"gamma":
            raise Refused("no gamma")
        return super().process_write(request, entry_index)


class ChangesBeforeItRefuses(Words):
    def process_write(self, request: bytes, entry_index: int) -> bytes:
        reply = super().process_write(request, entry_index)
        if request == b"gamma":
            raise Refused("no gamma")
        return reply


class CanNotRestore(Words):
    def restore(self, snapshot: bytes | None) -> None:
        if snapshot is not None:
            raise RuntimeError("out of order")


class NeedsAnArgument(Words):
    def __init__(self, first: str) -> None:
        super().__init__()


def make_with_an_argument() -> NeedsAnArgument:
    return NeedsAnArgument("x")


class LongHand(RaftApp):
    """Correct: a RaftApp that copies its state after every third entry, and does not fold."""

    def __init__(self) -> None:
        self.words: list[str] = []
        self.stored: MemoryRepository | FileRepository = MemoryRepository()

    def process_read(self, request: bytes) -> bytes:
        return b"%d" % len(self.words)

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        self.words.append(request.decode())
        if entry_index % 3:
            return b"%d" % len(self.words), MakeSnapshot.NONE
        try:
            self.stored.save(entry_index, [json.dumps(self.words).encode()])
        except StorageFailed:
            return b"%d" % len(self.words), MakeSnapshot.NONE
        return b"%d" % len(self.words), MakeSnapshot.COPY

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.words = [] if snapshot_index is None else json.loads(b"".join(self.stored.open(snapshot_index)))

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        raise NotImplementedError("it copies")

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self.stored.save(snapshot_index, chunks)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.stored.open(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self.stored.delete(snapshot_index)


class AppliesAgainOnAFullDisk(LongHand):
    """Changes its state before it finds that there is no space for the snapshot."""

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        self.words.append(request.decode())
        self.stored.save(entry_index, [json.dumps(self.words).encode()])
        return b"%d" % len(self.words), MakeSnapshot.COPY


class WritesAFileTooLate(Words):
    """The same with a file that it writes itself."""

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        reply = super().process_write(request, entry_index)
        with tempfile.TemporaryFile(buffering=0) as file:
            file.write(reply)
        return reply


class LongHandForgets(LongHand):
    def install_snapshot(self, snapshot_index: int | None) -> None:
        super().install_snapshot(snapshot_index)
        self.words = self.words[:7]


class MakesNoSnapshot(LongHand):
    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        self.words.append(request.decode())
        return b"", MakeSnapshot.NONE


class OnlyCopies(MakesNoSnapshot):
    """Correct: copies when the node asks for it."""

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
        snapshot = json.dumps(self.words).encode()
        return lambda: self.stored.save(snapshot_index, [snapshot])


class AsksForCopies(OnlyCopies):
    """Correct: returns COPY and leaves the storing to copy_snapshot. It has no repository before keep_beside."""

    def __init__(self) -> None:
        pass

    def keep_beside(self, path: str) -> None:
        self.stored = FileRepository(path)

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        return super().process_write(request, entry_index)[0], MakeSnapshot.COPY


class OnlyFolds(MakesNoSnapshot):
    """Correct: its state can be read only by folding."""

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        words = [] if old_snapshot_index is None else json.loads(b"".join(self.stored.open(old_snapshot_index)))
        self.stored.save(snapshot_index, [json.dumps(words + [one.decode() for one in requests]).encode()])


class CopiesTooLate(OnlyFolds):
    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
        return lambda: self.stored.save(snapshot_index, [json.dumps(self.words).encode()])


class BeginsWithoutACopy(Words):
    def begin_snapshot(self) -> Callable[[], bytes]:
        return self.snapshot


class FoldsIntoItsState(MakesNoSnapshot):
    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        self.words += [one.decode() for one in requests]
        self.stored.save(snapshot_index, [json.dumps(self.words).encode()])


class KeepsDeletedKeys(Words):
    """Each command replaces the previous word, but restore() adds to the state."""

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.state = {request.decode(): 1}
        return b""

    def restore(self, snapshot: bytes | None) -> None:
        self.state = {} if snapshot is None else self.state | json.loads(snapshot)


class NeverGoesBack(Words):
    def restore(self, snapshot: bytes | None) -> None:
        self.state = {} if snapshot is None else self.state | json.loads(snapshot)


class IsNeverEmptied(Words):
    def restore(self, snapshot: bytes | None) -> None:
        if snapshot is not None:
            super().restore(snapshot)


class InstallsByAppending(OnlyFolds):
    """Only reads show the fault, as all snapshots are folded."""

    def install_snapshot(self, snapshot_index: int | None) -> None:
        before = self.words if snapshot_index is not None else []
        super().install_snapshot(snapshot_index)
        self.words = before + self.words


class ReadAddsAKey(Words):
    def process_read(self, request: bytes) -> bytes:
        return b"%d" % self.state.setdefault(request.decode(), 0)


class ReadChangesLaterReplies(OnlyFolds):
    """Its snapshots and its answers show no fault."""

    was_read = False

    def process_read(self, request: bytes) -> bytes:
        self.was_read = True
        return b""

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        return b"%d" % self.was_read, MakeSnapshot.NONE
