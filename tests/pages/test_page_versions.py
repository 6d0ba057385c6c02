"""The page store has the versions of a model, whatever the node does, and so have readers in other processes.

The seed decides all steps of the node. Only the moments at which the readers look depend on the machine.

The steps include restarts, cleaning, and snapshots that are late, dropped or fetched. Each reader must see exactly its
version, and the page store must keep exactly the files that are still needed. Cleaning must end within its bounds.
"""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack, closing
from functools import cache
from pathlib import Path
from random import Random
from unittest.mock import patch

import page_model_reader
import pytest
from page_model import NAMES, History
from page_model_node import CLEANING_STEPS_MAX, DIRECTORY, ModelNode, small_limits

from geraft.pages.deltas import EMPTY_PAGE, WHOLE, Delta
from geraft.pages.directory import PageStores
from geraft.pages.files.page_map import FANOUT
from geraft.pages.state import Head

pytestmark = pytest.mark.slow

SHAPES = ((300, 0.0, 64), (12, 0.15, 16), (100, 0.03, 32), (4, 0.5, 16))
"""The longest run of pages in a command, the share of sparse commands, and the minimum blocks of a file."""
STEPS = {
    "apply": 60,
    "write_behind": 10,
    "maintain_files": 2,
    "end_cleaning": 4,
    "change_settings": 4,
    "begin_snapshot": 5,
    "store_snapshot": 4,
    "drop_snapshot": 1,
    "delete_snapshot": 2,
    "stream_snapshot": 2,
    "fetch_snapshot": 2,
    "install_snapshot": 0.7,
    "restart": 2.5,
    "hold_versions": 2,
}
STORED_MAX = 3
REPLAYED_MAX = 40
"""Maximum number of entries that a step lets the node apply again, if a snapshot allows it."""


class Run:
    """The steps of one seed. Each is a method that STEPS names."""

    def __init__(self, seed: int, node: ModelNode, digests: Path) -> None:
        self._random = Random(f"steps {seed}")
        self._node = node
        self._history = node.history
        self._digests = digests
        self._digest = cache(page_model_reader.digest)
        self._described_count = 0
        self.readers: list[subprocess.Popen[bytes]] = []
        self._describe_versions()

    def step(self) -> str:
        (name,) = self._random.choices(list(STEPS), list(STEPS.values()))
        getattr(self, name)()
        return name

    def _extend_history(self) -> None:
        self._history.extend()
        self._describe_versions()

    def _describe_versions(self) -> None:
        """Write the digests of new versions for the readers, before the node can show these versions."""
        for token, pages in list(self._history.versions.items())[self._described_count :]:
            digests = {number: self._digest(page) for number, page in pages.items()}
            (self._digests / token.hex()).write_bytes(pickle.dumps(digests))
            self._described_count += 1

    def _choose_stored(self) -> int:
        stored = self._node.stored
        recent = [index for index in stored if index >= self._history.last_index - REPLAYED_MAX]
        return self._random.choice(recent) if recent else max(stored, default=0)

    def apply(self) -> None:
        node = self._node
        if node.applied == self._history.last_index:
            self._extend_history()
        for _ in range(self._random.randint(1, min(self._history.last_index - node.applied, 10))):
            node.apply_next()

    def write_behind(self) -> None:
        self._node.write_behind()

    def maintain_files(self) -> None:
        self._node.maintain_files()

    def end_cleaning(self) -> None:
        self._node.end_cleaning()
        self._node.check_space()

    def change_settings(self) -> None:
        self._node.may_refer = self._random.random() < 0.65
        self._node.writes_behind = self._random.random() < 0.6

    def begin_snapshot(self) -> None:
        if self._node.can_begin_snapshot():
            self._node.begin_snapshot()

    def store_snapshot(self) -> None:
        if self._node.begun:
            index = self._random.choice(list(self._node.begun))
            self._node.store_snapshot(index)
            self._check_new_snapshot(index)

    def _check_new_snapshot(self, index: int) -> None:
        self._node.check_snapshot(index)
        if len(self._node.stored) > STORED_MAX:
            self._delete(min(self._node.stored.keys() - {index}))

    def drop_snapshot(self) -> None:
        if self._node.begun:
            self._node.drop_snapshot(self._random.choice(list(self._node.begun)))

    def delete_snapshot(self) -> None:
        if len(self._node.stored) > 1:
            self._delete(self._random.choice(sorted(self._node.stored)[:-1]))

    def _delete(self, index: int) -> None:
        self._node.check_snapshot(index)
        self._node.delete_snapshot(index)

    def stream_snapshot(self) -> None:
        if self._node.stored:
            self._node.check_snapshot(self._random.choice(list(self._node.stored)))

    def fetch_snapshot(self) -> None:
        for _ in range(self._random.randint(1, 3)):
            self._extend_history()
        index = self._history.last_index
        self._node.fetch_snapshot(index, self._random.choice((1000, 2**18)))
        self._check_new_snapshot(index)
        if self._random.random() < 0.7:
            self._node.install(index)

    def install_snapshot(self) -> None:
        self._node.install(self._choose_stored())

    def restart(self) -> None:
        if self._random.random() < 0.4:  # root files are never synced
            for path in self._node.directory.glob("databases/*.0.pages"):
                path.unlink()
        self._node.start(self._choose_stored())

    def hold_versions(self) -> None:
        """Let each reader hold the newest versions, which must be those that the node has written."""
        stores = self._node.stores
        for reader in self.readers:
            assert reader.stdin is not None and reader.stdout is not None
            reader.stdin.write(b".")
            line = reader.stdout.readline()
            assert line, "the reader runs; its error is in the captured output"
            assert json.loads(line) == [stores[name].head.version if name in stores else 0 for name in NAMES]


def check_seed(seed: int, step_count: int, reader_count: int) -> Counter[str]:
    """Raise AssertionError if the store or a reader differs from the model. Return how much was tried."""
    print(f"repeat it: check_seed({seed}, {step_count}, {reader_count})")
    run_max, sparse_share, file_blocks = SHAPES[seed % len(SHAPES)]
    history = History(seed, run_max, sparse_share)
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="geraft-versions-", dir=DIRECTORY)))
        stack.enter_context(small_limits(seed, file_blocks))
        node = stack.enter_context(closing(ModelNode(root, history)))
        (root / "digests").mkdir()
        run = Run(seed, node, root / "digests")
        for number in range(reader_count):
            arguments = [str(root / "databases"), str(root / "digests"), f"{seed} {number}", *NAMES]
            command = [sys.executable, page_model_reader.__file__, *arguments]
            reader = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
            run.readers.append(stack.enter_context(reader))
            stack.callback(reader.kill)
        node.start(0)
        run.hold_versions()  # waits for the start of the readers
        for number in range(step_count):
            try:
                run.step()
                node.check()
            except Exception as error:
                error.add_note(f"seed {seed}, step {number}, entry {node.applied}")
                raise
        run.end_cleaning()
        counts = Counter(steps=step_count) + history.counts + node.counts
        for reader in run.readers:
            output, _ = reader.communicate()
            assert reader.returncode == 0, "the error of the reader is in the captured output"
            counts.update(json.loads(output))
        node.check()
    return counts


def test_store_and_readers_have_the_versions_of_the_model() -> None:
    counts = sum((check_seed(seed, 200, reader_count=1) for seed in range(200, 200 + len(SHAPES))), Counter[str]())
    assert set(counts) >= {
        *("commits of staged pages", "commits that cut pages off", "dropped staged pages"),
        *("checks with postponed commits", "checks during cleaning"),
        *(f"checks at depth {depth}" for depth in (1, 2, 3, 4)),
        *("own references", "own full snapshots", "fetched references", "fetched full snapshots"),
        *("starts from its root file", "starts from a reference", "starts from a full snapshot"),
        "versions read from deleted files",
    }


def test_cleaning_ends_if_the_map_is_half_as_large_as_its_pages(tmp_path: Path) -> None:
    """Each leaf has two pages in different files. So moving a page leaves a dead leaf in the file of the other one."""
    with closing(PageStores(str(tmp_path), set)) as stores, patch("geraft.pages.files.appender.FILE_BLOCKS_MIN", 16):
        for version in (1, 2):
            deltas = [Delta(leaf * FANOUT + version, WHOLE, EMPTY_PAGE) for leaf in range(10)]
            stores.get("default").commit(Head(version, bytes(16), version, 10 * FANOUT), deltas, 0)
        assert any(not stores.write_behind() for _ in range(CLEANING_STEPS_MAX))


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(200, 240))
def test_store_and_readers_have_the_versions_of_the_model_in_long_runs(seed: int) -> None:
    counts = check_seed(seed, 1000, reader_count=2)
    print(dict(counts))
    assert counts["versions read from deleted files"]
