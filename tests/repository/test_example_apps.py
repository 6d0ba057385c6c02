"""The apps of the manual and of examples/ refuse invalid commands, and keep their state."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from typing import Any

import pytest

from geraft import DiskRaftApp, Refused, SimpleRaftApp, to_raft_app
from geraft.objects.factory import open_empty
from geraft.objects.snapshots import items_of
from geraft.testing.memory import MemoryCluster

ROOT = Path(__file__).resolve().parents[2]
NO_NUMBERS = [b"", b"five", b"1.5", b"1 1", b"\xff", b"%d" % (2**63 - 1), b"9" * 4300, b"9" * 4301]
"""Python reads and prints at most 4,300 digits, so it reads the last but one, but can't print the sum."""
NO_DEPOSITS = ["five", None, 1.5, -1]

COMMAND_PREFIXES = {
    "README.md:Counter": b"",
    "docs/toolkit/state-machine.md:Counter": b"",
    "docs/toolkit/state-machine.md:Ledger": b"ann ",
    "docs/toolkit/state-machine.md:Stock": b"tea ",
    "docs/start/state-machine.md:Counter": b"",
    "examples/lmdb_store/counter.py:Counter": b"",
    "examples/stock_sites/stock.py:Stock": b"tea ",
}
"""The apps that take bytes, each with the text before the number of its commands."""

DEPOSITS = [("deposit", "ann", cents) for cents in (5, *NO_DEPOSITS)]
BOOKINGS = [("book", "ann", 5), ("book", "ann", "five"), ("book", "ann", 1.5)]
CALLS: dict[str, list[tuple[Any, ...]]] = {
    "README.md:Bank": [("deposit", cents) for cents in (5, *NO_DEPOSITS)],
    "docs/data/feeds.md:Notes": [("write", "a", "text"), ("write", "a", None), ("write", [], "text"), ("remove", [])],
    "docs/data/objects.md:Bank": DEPOSITS,
    "docs/data/objects.md:Seats": [
        ("hold", "a", 5),
        ("hold", "a", 5),
        ("hold", "b", "five"),
        ("hold", "b", float("nan")),
    ],
    "docs/reference/objects.md:Bank": DEPOSITS,
    "docs/toolkit/snapshots.md:Accounts": [*DEPOSITS, ("deposit", "ann\nbob", 5), ("deposit", 1, 5)],
    "docs/data/structures.md:Shop": BOOKINGS,
    "docs/start/script.md:Bank": DEPOSITS,
    "docs/sites/web-servers.md:Bank": [("deposit", cents) for cents in (5, *NO_DEPOSITS)],
    "examples/three_nodes/bank.py:Bank": DEPOSITS,
    "docs/sites/django.md:Shop": BOOKINGS,
    "docs/sites/flask.md:Shop": BOOKINGS,
}
"""The replicated objects, each with a valid call and then invalid ones."""


def programs_in(path: Path) -> list[str]:
    text = path.read_text()
    return [text] if path.suffix == ".py" else re.findall(r"```python\n(.*?)```", text, re.DOTALL)


def load_class(example: str) -> Any:
    """Return the class of an example, without running the program around it."""
    path, name = example.split(":")
    (program,) = [one for one in programs_in(ROOT / path) if f"class {name}(" in one]
    tree = ast.parse(f"import geraft\nfrom geraft.structures import Structures\n{program}")
    tree.body = [
        one
        for one in tree.body
        if isinstance(one, ast.Import | ast.ClassDef)
        or (isinstance(one, ast.ImportFrom) and one.module != "lmdb_storage")
        or (isinstance(one, ast.FunctionDef) and not one.decorator_list)
    ]
    names: dict[str, Any] = {"__name__": "example"}
    exec(compile(tree, path, "exec"), names)
    return names[name]


def test_every_app_is_listed() -> None:
    patterns = ["README.md", "docs/**/*.md", "plugins/*/README.md", "examples/**/*.py"]
    found = {
        f"{path.relative_to(ROOT)}:{name}"
        for pattern in patterns
        for path in ROOT.glob(pattern)
        for program in programs_in(path)
        for name, body in re.findall(r"^class (\w+).*\n((?: .*\n|\n)+)", program, re.MULTILINE)
        if "def process_write" in body or "@geraft.command" in body
    }
    assert found == COMMAND_PREFIXES.keys() | CALLS.keys()


@pytest.mark.parametrize("example", COMMAND_PREFIXES)
def test_app_refuses_invalid_commands(example: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    kind, prefix = load_class(example), COMMAND_PREFIXES[example]
    made = kind(tmp_path / "state") if DiskRaftApp in kind.__mro__ else kind()
    app = to_raft_app(made) if isinstance(made, SimpleRaftApp) else made
    request.addfinalizer(open_empty(app))
    app.install_snapshot(None)
    app.process_write(prefix + b"5", 1)
    for index, invalid in enumerate(NO_NUMBERS, start=2):
        with pytest.raises(Refused):
            app.process_write(prefix + invalid, index)
    answer = app.process_write(prefix + b"1", 100)
    assert (answer[0] if isinstance(answer, tuple) else answer) == b"6"


@pytest.mark.parametrize("example", CALLS)
def test_object_refuses_invalid_calls(example: str) -> None:
    cluster = MemoryCluster(load_class(example))
    (method, *arguments), *invalid = CALLS[example]
    getattr(cluster.object(), method)(*arguments)
    state = items_of(cluster.app.snapshot())  # without the number of outcomes, which a refusal raises too
    for method, *arguments in invalid:
        with pytest.raises(Refused) as raised:
            getattr(cluster.object(), method)(*arguments)
        assert (raised.type, items_of(cluster.app.snapshot())) == (Refused, state), arguments
