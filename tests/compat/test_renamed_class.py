"""Release 0.6.0 let a directory go on under another class name. Such a directory opens under that name."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest
from released import Export, run

import geraft
from geraft.errors import MembershipPending
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

SITE = """
import sys, geraft
from geraft.runtime.snapshots.snapshot_catalogue import SnapshotCatalogue
from geraft.structures import Structures

class Shop(Structures):
    pass

SnapshotCatalogue.lacks_newest = False  # as if the node ended before it replaced the snapshot of Structures
for kind in (Structures, Shop):
    with geraft.open(sys.argv[1], kind, id="n1", members=dict(n1=sys.argv[2])) as store:
        store.with_options(timeout_seconds=60).list("runs").append(kind.__name__)
        if kind.__name__ in sys.argv[3:]:
            store.node.take_snapshot()
"""


class Shop(Structures):
    pass


@pytest.mark.parametrize("snapshot_of", ["neither", "Structures", "Shop"])
def test_directory_keeps_opening_under_its_new_name(tmp_path: Path, export: Export, snapshot_of: str) -> None:
    first, second = free_addresses(2)
    run(export("d450a23", "geraft"), "-c", SITE, tmp_path / "n1", first, snapshot_of)
    with (
        geraft.open(tmp_path / "n1", Shop, id="n1", members={"n1": first}) as shop,
        geraft.open(tmp_path / "n2", Shop, id="n2", join=[first], listen=second) as joined,
    ):
        assert list(shop.list("runs")) == list(joined.list("runs")) == ["Shop"]
        shop.node.take_snapshot()

        def has_removed_n2() -> bool:
            """It may have begun with a snapshot of Shop, and then lacks the earlier log."""
            with suppress(MembershipPending):  # its promotion is still under way
                shop.node.remove_server("n2")
                return True
            return False

        wait_until("n2 is removed", has_removed_n2)
    with geraft.open(tmp_path / "n1", Structures, id="n1") as store:
        assert list(store.list("runs")) == ["Structures"]  # the whole log still allows a return
