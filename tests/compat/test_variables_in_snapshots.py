"""The class attributes and globals that a release has stored with an object come back."""

from __future__ import annotations

from pathlib import Path

import pytest
from released import Export, run

import geraft
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

PRESENT = Path(geraft.__file__).parent.parent
DECLARED = 'replicated_variables=["Shop.calls"]'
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

with geraft.open(sys.argv[1], Shop, id="n1", members=dict(n1=sys.argv[2])) as shop:
    print(shop.with_options(timeout_seconds=60).order(), len(Shop.calls))
    shop.node.take_snapshot()
"""


def outputs_of(directory: Path, *starts: tuple[Path, str]) -> list[bytes]:
    """Run each program with its sources on one data directory."""
    arguments = directory / "n1", *free_addresses(1)
    return [run(source, "-c", program, *arguments).strip() for source, program in starts]


def crashing(program: str) -> str:
    """Return the program with a crash in place of its snapshot, so that the next start replays the outcome record."""
    return program.replace("shop.node.take_snapshot()", "sys.stdout.flush(); import os; os._exit(0)")


@pytest.mark.parametrize("base", ["geraft.ReplicatedObject", "Structures"])
def test_snapshot_of_050_lacks_the_variables_and_the_next_has_them(tmp_path: Path, export: Export, base: str) -> None:
    starts = [(source, SHOP.format(base=base)) for source in (export("5eb6709", "geraft"), PRESENT, PRESENT)]
    assert outputs_of(tmp_path, *starts) == [b"1 1", b"2 1", b"3 2"]


def test_declared_class_finds_its_variables_in_a_snapshot_of_060(tmp_path: Path, export: Export) -> None:
    earlier = export("d450a23", "geraft"), SHOP.format(base="Structures")
    assert outputs_of(tmp_path, earlier, (PRESENT, SHOP.format(base=f"Structures, {DECLARED}"))) == [b"1 1", b"2 2"]


def test_outcome_record_of_070_with_declared_variables_is_replayed(tmp_path: Path, export: Export) -> None:
    program = crashing(SHOP.format(base=f"geraft.ReplicatedObject, {DECLARED}"))
    starts = [(source, program) for source in (export("a900b93", "geraft"), PRESENT, PRESENT)]
    assert outputs_of(tmp_path, *starts) == [b"1 1", b"2 2", b"3 3"]


@pytest.mark.parametrize(
    "program",
    [SHOP.format(base="Structures"), crashing(SHOP.format(base=f"geraft.ReplicatedObject, {DECLARED}"))],
    ids=["snapshot", "outcome record"],
)
def test_node_with_variables_returns_to_080(tmp_path: Path, export: Export, program: str) -> None:
    earlier = export("cc549f3", "geraft"), program
    assert outputs_of(tmp_path, earlier, (PRESENT, program), earlier) == [b"1 1", b"2 2", b"3 3"]


HASH = """
import sys, geraft
from geraft.runtime.extension import extension_of
from geraft.testing.memory import MemoryCluster

STOCK = dict(tea=10)

class Shop(geraft.ReplicatedObject, replicated_variables=["STOCK"]):
    def __init__(self):
        self.buyers = {"ann", "bob"}

cluster = MemoryCluster(Shop, feature_level=int(sys.argv[1]))
print(extension_of(cluster.app)._checks.default_hash().hex())
"""


@pytest.mark.parametrize(("level", "commit"), [("6", "a900b93"), ("7", "cc549f3")])
def test_rule_18_default_hash_at_a_level_is_that_of_its_release(export: Export, level: str, commit: str) -> None:
    assert run(PRESENT, "-c", HASH, level) == run(export(commit, "geraft"), "-c", HASH, level)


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
    earlier = export("d450a23", "geraft")
    arguments = tmp_path / "n1", *free_addresses(1)
    starts = (earlier, "", "monday"), (PRESENT, "", "tuesday"), (PRESENT, "replicated_variables=[]", "friday")
    days = [run(source, "-c", LAZY_SHOP.format(keyword=keyword), *arguments, day) for source, keyword, day in starts]
    assert days == [b"monday\n", b"monday\n", b"friday\n"]
