"""A node returns after an absence, on a small disk of its own. Mounting that disk takes root."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

pytest.importorskip("apsw", reason="the extra db installs it")

import geraft
import geraft.db
from geraft import kv
from geraft.sql import Database
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.idle import wait_until_idle

pytestmark = pytest.mark.extended

MB = 10**6
ITEM_BYTES = MB // 2
ITEMS = 40
CONFIG = geraft.Config(compaction_log_bytes=MB, trailing_entries=1, disk_reserve_bytes=6 * MB)
CREATE = "CREATE TABLE IF NOT EXISTS items (id INTEGER PRIMARY KEY, data)"
REPLACE = "REPLACE INTO items VALUES (?, ?)"


class Shelf(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.items: dict[int, bytes] = {}

    @geraft.command
    def put(self, number: int, data: bytes) -> None:
        self.items[number] = data


def put_row(database: Any, number: int, data: bytes) -> None:
    database.execute(CREATE)
    database.execute(REPLACE, (number, data))


def put_pages(store: Any, number: int, data: bytes) -> None:
    with closing(geraft.db.connect(store, isolation_level=None, timeout=60)) as connection:
        put_row(connection, number, data)


class Kind(NamedTuple):
    """A kind of state. With is_learner, the cluster has two voters, and so keeps full snapshots."""

    app: Any
    put: Callable[[Any, int, bytes], object]
    is_learner: bool = False


KINDS = {
    "database": Kind(Structures, put_pages),
    "full snapshots": Kind(Structures, put_pages, is_learner=True),
    "structures": Kind(Structures, lambda store, number, data: store.dict("items").update({number: data})),
    "object": Kind(Shelf, lambda shelf, number, data: shelf.put(number, data)),
    "sql": Kind(Database, put_row),
    "kv": Kind(kv.KeyValueApp, lambda node, number, data: node.apply(kv.put(str(number), data))),
}


class Site:
    """Three nodes, of which n3 has the small disk."""

    def __init__(self, directory: Path, kind: Kind) -> None:
        self.disk = directory / "n3"
        self.kind = kind
        self.members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self.opened: dict[str, Any] = {}

    def start(self, id: str) -> None:
        directory = self.disk.parent / id / "data"
        self.opened[id] = geraft.open(directory, self.kind.app, id=id, members=self.members, config=CONFIG, role="own")

    def stop(self, id: str) -> None:
        self.opened.pop(id).__exit__(None, None, None)

    def node(self, id: str) -> Any:
        return getattr(self.opened[id], "node", self.opened[id])

    def put(self, number: int) -> None:
        self.kind.put(self.opened["n1"], number, os.urandom(ITEM_BYTES))

    def add_space(self, size_bytes: int) -> None:
        size_bytes += shutil.disk_usage(self.disk).total
        subprocess.run(["mount", "-o", f"remount,size={size_bytes}", self.disk], check=True)

    def leave_free(self, size_bytes: int) -> None:
        self.add_space(size_bytes - shutil.disk_usage(self.disk).free)

    def miss_writes(self) -> None:
        """Stop n3, and replace items until the other logs lack its next entry."""
        self.stop("n3")
        self.put(0)
        index = self.node("n1").status().last_log_index
        others = [self.node("n1"), self.node("n2")]
        for number in range(3):
            self.put(number)
            for node in others:
                node.wait_until_applied(node.read_index())  # A follower may not have applied the write yet.
                node.take_snapshot()
        wait_until("the logs are cut", lambda: all(node.status().log_base_index >= index for node in others))

    def return_without_room(self) -> None:
        """Let n3 return to a disk that is too small. A stop may leave a third snapshot, which would make room."""
        wait_until_idle(self.node("n3").raft_node)  # a stop during a snapshot would leave its file unrecorded
        self.miss_writes()
        for surplus in sorted(self.disk.glob("data/snapshots/snapshot-" + "[0-9]" * 20))[:-2]:
            surplus.unlink()
        self.leave_free(12 * MB)
        self.start("n3")
        wait_until("it is refused", lambda: "has no room for the snapshot" in self.node("n3").status().explanation)

    def wait_until_caught_up(self) -> None:
        self.put(0)
        index = self.node("n1").status().commit_index
        wait_until("n3 has caught up", lambda: self.node("n3").status().last_applied >= index)

    def missing_bytes(self) -> int:
        """Return the figure of n3, for the present free space."""
        parts = self.node("n3").raft_node._runtime.parts
        wait_until("no snapshot is made", lambda: not parts.snapshot_manager.is_replacing)
        parts.disk.measure()
        return int(self.node("n3").status().disk_missing_bytes)


@pytest.fixture(params=KINDS)
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path, KINDS[request.param])
    site.disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", site.disk], check=False).returncode:
        pytest.skip("can't mount a tmpfs here")
    try:
        for id in site.members:
            site.start(id)
        site.wait_until_caught_up()
        if site.kind.is_learner:
            site.node("n1").demote("n3")
        for number in range(ITEMS):
            site.put(number)
        site.wait_until_caught_up()
        assert site.missing_bytes() == 0
        yield site
    finally:
        for id in list(site.opened):
            site.stop(id)
        subprocess.run(["umount", "--lazy", site.disk], check=True)


def test_node_returns_with_the_space_that_its_status_has_asked_for(site: Site) -> None:
    site.leave_free(10 * MB)
    missing_bytes = site.missing_bytes()
    assert 0 < missing_bytes < 3 * ITEMS * ITEM_BYTES
    site.add_space(missing_bytes)
    site.miss_writes()
    site.start("n3")
    site.wait_until_caught_up()


def test_node_without_room_keeps_its_data_and_returns_once_space_is_added(site: Site) -> None:
    index = site.node("n3").status().last_applied
    site.return_without_room()
    assert site.node("n3").status().last_log_index >= index
    assert shutil.disk_usage(site.disk).free > MB
    site.add_space(site.missing_bytes())
    site.wait_until_caught_up()
