"""Earlier releases and this one open each other's snapshots of a class whose commands change a class attribute."""

from __future__ import annotations

from pathlib import Path

import pytest
from released import Export, run

import geraft
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

SHOP = """
import sys, geraft
from geraft.structures import Structures

class Shop({base}):
    calls = []

    def __init__(self):
        super().__init__()
        self.orders = 0

    @geraft.command
    def order(self):
        self.calls.append(1)
        self.orders += 1
        return self.orders

config = geraft.Config(feature_level_max={level})
with geraft.open(sys.argv[1], Shop, id="n1", members=dict(n1=sys.argv[2]), config=config) as shop:
    print(shop.with_options(timeout_seconds=60).order(), len(Shop.calls))
    shop.node.take_snapshot()
"""


@pytest.mark.parametrize("base", ["geraft.ReplicatedObject", "Structures"])
def test_node_at_level_5_returns_to_release_050(tmp_path: Path, export: Export, base: str) -> None:
    earlier, present = export("5eb6709", "geraft"), Path(geraft.__file__).parent.parent
    arguments = "-c", SHOP.format(base=base, level=5), tmp_path / "n1", *free_addresses(1)
    outputs = [run(source, *arguments).strip() for source in (earlier, present, present, earlier)]
    assert outputs == [b"1 1", b"2 1", b"3 2", b"4 1"]


def test_release_060_finds_the_variables_in_a_present_snapshot(tmp_path: Path, export: Export) -> None:
    earlier, present = export("d450a23", "geraft"), Path(geraft.__file__).parent.parent
    arguments = "-c", SHOP.format(base="Structures", level=6), tmp_path / "n1", *free_addresses(1)
    assert [run(source, *arguments).strip() for source in (present, earlier)] == [b"1 1", b"2 2"]


def test_declared_class_and_release_060_open_each_others_snapshots(tmp_path: Path, export: Export) -> None:
    earlier = export("d450a23", "geraft"), "-c", SHOP.format(base="Structures", level=6)
    declared = SHOP.format(base='Structures, replicated_variables=["Shop.calls"]', level=6)
    present = Path(geraft.__file__).parent.parent, "-c", declared
    arguments = tmp_path / "n1", *free_addresses(1)
    assert [run(*program, *arguments).strip() for program in (earlier, present, earlier)] == [b"1 1", b"2 2", b"3 3"]


def test_release_070_finds_the_declared_variables_in_a_present_snapshot(tmp_path: Path, export: Export) -> None:
    earlier, present = export("a900b93", "geraft"), Path(geraft.__file__).parent.parent
    declared = SHOP.format(base='Structures, replicated_variables=["Shop.calls"]', level=6)
    arguments = "-c", declared, tmp_path / "n1", *free_addresses(1)
    assert [run(source, *arguments).strip() for source in (present, earlier)] == [b"1 1", b"2 2"]


HASH = """
import geraft
from geraft.runtime.extension import extension_of
from geraft.testing.memory import MemoryCluster

STOCK = dict(tea=10)

class Shop(geraft.ReplicatedObject, replicated_variables=["STOCK"]):
    def __init__(self):
        self.buyers = {"ann", "bob"}

cluster = MemoryCluster(Shop, feature_level=6)
print(extension_of(cluster.app)._checks.default_hash().hex())
"""


def test_rule_18_hash_at_level_6_is_that_of_release_070(export: Export) -> None:
    assert run(Path(geraft.__file__).parent.parent, "-c", HASH) == run(export("a900b93", "geraft"), "-c", HASH)


def test_release_070_replays_the_outcome_record_with_declared_variables(tmp_path: Path, export: Export) -> None:
    earlier, present = export("a900b93", "geraft"), Path(geraft.__file__).parent.parent
    declared = SHOP.format(base='geraft.ReplicatedObject, replicated_variables=["Shop.calls"]', level=6)
    crashing = declared.replace("shop.node.take_snapshot()", "sys.stdout.flush(); import os; os._exit(0)")
    arguments = "-c", crashing, tmp_path / "n1", *free_addresses(1)
    assert [run(source, *arguments).strip() for source in (earlier, present, earlier)] == [b"1 1", b"2 2", b"3 3"]


LAZY_SHOP = """
import sys, geraft

_settings = None

def settings():
    global _settings
    if _settings is None:
        _settings = dict(day=sys.argv[3])
    return _settings

class Shop(geraft.ReplicatedObject, {keyword}):
    @geraft.command
    def day(self):
        return settings()["day"]

with geraft.open(sys.argv[1], Shop, id="n1", members=dict(n1=sys.argv[2])) as shop:
    print(shop.with_options(timeout_seconds=60).day())
    shop.node.take_snapshot()
"""


def test_lazy_global_in_a_snapshot_of_060_stays_until_the_class_declares(tmp_path: Path, export: Export) -> None:
    earlier, present = export("d450a23", "geraft"), Path(geraft.__file__).parent.parent
    arguments = tmp_path / "n1", *free_addresses(1)
    starts = (earlier, "", "monday"), (present, "", "tuesday"), (present, "replicated_variables=[]", "friday")
    days = [run(source, "-c", LAZY_SHOP.format(keyword=keyword), *arguments, day) for source, keyword, day in starts]
    assert days == [b"monday\n", b"monday\n", b"friday\n"]
