"""geraft.open warns if a running node ignores an edit of the class, as in a notebook, and is silent without an edit."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.objects.class_outline import edited_names, outline_of
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

CELL = """
import abc, dataclasses, decimal, enum, functools, threading
import geraft
from geraft import ReplicatedObject as Root

def scaled(factor):
    def decorate(method):
        def call(self):
            return factor * method(self)
        return call
    return decorate

@dataclasses.dataclass
class Limit:
    cents: int

class Base(Root, abc.ABC):
    def fee(self):
        return 0

@dataclasses.dataclass
class Bank(Base):
    cents: int = 0
    notes: list = dataclasses.field(default_factory=lambda: ["new"])
    RATE = decimal.Decimal("1.5")
    FEES = {"wire": [1, float("nan")], "free": {"a", "b"}}
    LIMITS = 900, Limit(1)
    LOCK = threading.Lock()

    class Tier(enum.Enum):
        GOLD = "gold"

    @geraft.command(version=1)
    def deposit(self, cents=100, *, note="none"):
        self.cents += cents
        return self.cents

    @geraft.query
    def balance(self):
        return sum(one for one in [self.cents])

    def fee(self):
        return super().fee()

    @scaled(2)
    def bonus(self):
        return 11

    @property
    def is_rich(self):
        return self.cents > 12

    @staticmethod
    @functools.cache
    def tax():
        return 13
"""
EDITED_CELL = CELL.replace("+= cents", "+= cents - 30")
ROOTS = ["geraft import ReplicatedObject", "geraft.structures import Structures"]


def run_cell(source: str, file_name: str = "<cell 1>") -> Any:
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(source, file_name, "exec", dont_inherit=True), namespace)
    return namespace["Bank"]


def reports(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message.partition(", which")[0] for message in caplog.messages if "node.stop()" in message]


@pytest.fixture
def open_node(tmp_path: Path) -> Callable[..., Any]:
    return partial(geraft.open, tmp_path / "n1", id="n1", members={"n1": free_addresses(1)[0]})


@pytest.mark.parametrize("root", ROOTS)
@pytest.mark.parametrize(
    ("old", "new", "names"),
    [
        ("\n", "  # a comment\n\n", []),
        ("+= cents", "+=   (cents)", []),
        ("+= cents", "-= cents", ["deposit"]),
        ("=100", "=100.0", ["deposit"]),
        ('"none"', '"gift"', ["deposit"]),
        ("version=1", "version=2", ["deposit"]),
        ("(one for", "(-one for", ["balance"]),
        ("geraft.query", "geraft.command", ["balance"]),
        ("def balance", "def total", ["balance", "total"]),
        ("return 0", "return 1", ["fee"]),
        ("int = 0", "int = 1", ["__init__", "cents"]),
        ('"new"', '"old"', ["__init__"]),
        ("1.5", "1.6", ["RATE"]),
        ("900", "901", ["LIMITS"]),
        ("scaled(2)", "scaled(3)", ["bonus"]),
        ("factor *", "factor +", ["bonus"]),
        ("11", "21", ["bonus"]),
        ("12", "22", ["is_rich"]),
        ("13", "23", ["tax"]),
    ],
)
def test_outlines_differ_in_the_edited_attributes(root: str, old: str, new: str, names: list[str]) -> None:
    cell = CELL.replace(ROOTS[0], root)
    assert old in cell
    assert edited_names(outline_of(run_cell(cell)), outline_of(run_cell(cell.replace(old, new), "<cell 2>"))) == names


def test_outline_skips_lazy_mutable_and_cyclic_values() -> None:
    reads: list[str] = []

    class Lazy:
        def __getattribute__(self, name: str) -> None:
            reads.append(name)

    cycle: list[Any] = []
    cycle.append(cycle)

    def again() -> Any:
        return again

    outline = outline_of(type("Odd", (), {"lazy": Lazy(), "cycle": cycle, "again": again}))
    assert (outline["lazy"], outline["cycle"], len(outline["again"])) == ([("Lazy",)], [("list",)], 1)
    assert reads == []


def test_open_warns_until_the_earlier_node_is_stopped(open_node: Any, caplog: pytest.LogCaptureFixture) -> None:
    with open_node(run_cell(CELL)), open_node(run_cell(EDITED_CELL)), open_node(run_cell(EDITED_CELL)) as bank:
        assert bank.deposit(500) == 500
        assert reports(caplog) == ["the edit of Bank (deposit) has no effect on node n1"] * 2
        caplog.clear()
        open_node(run_cell(CELL)).node.stop()
    with open_node(run_cell(EDITED_CELL)) as bank, open_node(run_cell(EDITED_CELL)):
        assert bank.deposit(500) == 970
    assert reports(caplog) == []


def test_class_attribute_that_the_program_changes_is_no_edit(open_node: Any, caplog: pytest.LogCaptureFixture) -> None:
    kind = run_cell(CELL)
    with open_node(kind):
        kind.FEES["card"] = kind.RATE = 2
        with open_node(kind), open_node(run_cell(CELL)):
            assert reports(caplog) == []


def test_database_url_beside_an_open_node_is_no_edit(
    open_node: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    sqlalchemy = pytest.importorskip("sqlalchemy")
    with open_node(Structures):
        engine = sqlalchemy.create_engine(f"sqlite+geraft://{tmp_path / 'n1'}")
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE stock (item TEXT)")
        engine.dispose()
    assert reports(caplog) == []


def test_open_warns_of_an_edited_simple_app(open_node: Any, caplog: pytest.LogCaptureFixture) -> None:
    def app_class(answer: bytes) -> type:
        class Echo(geraft.SimpleRaftApp):
            def process_write(self, request: bytes, entry_index: int) -> bytes:
                return answer

            def process_read(self, request: bytes) -> bytes:
                return b""

            def snapshot(self) -> bytes:
                return b""

            def restore(self, snapshot: bytes | None) -> None:
                pass

        return Echo

    with open_node(app_class(b"a")), open_node(app_class(b"a")()), open_node(app_class(b"b")):
        assert reports(caplog) == ["the edit of Echo (process_write) has no effect on node n1"]


@pytest.mark.parametrize("role", ["", pytest.param("spawn", marks=pytest.mark.extended)])
def test_open_warns_after_a_reload(
    open_node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, role: str
) -> None:
    monkeypatch.setattr("geraft.opening.by_name", {})  # a node process can't import the types of other test files
    path = tmp_path / "reloaded_bank.py"
    path.write_text(CELL)
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module(path.stem)
    try:
        with open_node(module.Bank, role=role), open_node(importlib.reload(module).Bank, role=role):
            assert reports(caplog) == []
            path.write_text(EDITED_CELL)
            with open_node(importlib.reload(module).Bank, role=role) as bank:
                assert bank.deposit(500) == 500
        assert reports(caplog) == ["the edit of Bank (deposit) has no effect on node n1"]
    finally:
        del sys.modules[path.stem]
