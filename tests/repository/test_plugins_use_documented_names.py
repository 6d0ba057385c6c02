"""The plugins for signals use only names that the API reference has, like a plugin of another author.

The documented names are read from docs/reference/. mypy finds the class of each attribute that a plugin uses.
So the check misses the attributes of values that have the type Any, and names that a plugin computes for getattr.
"""

from __future__ import annotations

import ast
import os
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("mypy", reason="make .venv/dev installs it")

from mypy import build, nodes, types
from mypy.options import Options
from mypy.server.subexpr import get_subexpressions

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
PLUGINS = {
    f"geraft_{name}": ROOT / f"plugins/geraft-{name}/geraft_{name}.py" for name in ("audit", "otel", "prometheus")
}
CARELESS_PLUGIN = """
import geraft.threads.native
from geraft import RaftNode, signals, tracing
from geraft.config import whole_number
from geraft.plugin_helpers import Logger

def started(node: RaftNode | None) -> None:
    from geraft.common.logs import Logger as Internal

    Logger("careless").event("%s %s", signals.node_started, tracing.followed)
    print(node and node._runtime, getattr(node, "_role"), node and node.status().feeds[0].name)

started._geraft_ignores_attached = True
"""


def is_of_geraft(name: str) -> bool:
    return name.partition(".")[0] == "geraft"


def documented_members(path: str, description: str) -> Iterator[str]:
    """Yield the members that the reference shows for a class. As in mypy, their names begin with its real module."""
    kind = pkgutil.resolve_name(":".join(path.rsplit(".", 1)))
    module = kind.__module__
    members = [
        *re.findall(r"^(?:#### `\w+\.|- \*\*`)(\w+)`", description, re.MULTILINE),  # methods and attributes
        *re.findall(r"\[`(\w+)`\]\(#\w+\)", description),  # links to methods that another class shares
        *re.findall(r"^ *(\w+): ", kind.__doc__ or "", re.MULTILINE),
        *getattr(kind, "__dataclass_fields__", getattr(kind, "_fields", ())),  # the signature shows them
    ]
    yield from (f"{module}.{kind.__qualname__}.{member}" for member in members)


@pytest.fixture(scope="module")
def documented() -> set[str]:
    names = {"geraft"}
    for file in (ROOT / "docs" / "reference").glob("*.md"):
        for section in re.split(r"\n###? ", file.read_text()):
            if module := re.match(r"(geraft\.\S+)\n", section):
                names.add(module[1])
            elif heading := re.match(r"(\w+) `(geraft\.\S+)`\n", section):
                names.add(heading[2])
                if heading[1] == "class":
                    names.update(documented_members(heading[2], section))
    return names


@pytest.fixture(scope="module")
def checked() -> build.BuildResult:
    """The syntax trees of the plugins, and the types of their expressions."""
    options = Options()
    options.mypy_path = [str(ROOT)]
    options.python_executable = None  # skips the installed packages, which would double the time
    options.incremental = False
    options.cache_dir = os.devnull
    options.preserve_asts = options.export_types = options.check_untyped_defs = True
    sources = [build.BuildSource(str(path), module) for module, path in PLUGINS.items()]
    return build.build([*sources, build.BuildSource(None, "careless", CARELESS_PLUGIN)], options)


def imported_names(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def classes_of(kind: types.Type | None) -> Iterator[nodes.TypeInfo]:
    """Yield the classes whose attributes a value of this type may have."""
    match kind := types.get_proper_type(kind):
        case types.Instance():
            yield kind.type
        case types.TupleType():
            yield kind.partial_fallback.type
        case types.FunctionLike() if kind.is_type_obj():
            yield kind.type_object()
        case types.UnionType():
            for item in kind.items:
                yield from classes_of(item)


def used_attributes(checked: build.BuildResult, module: str) -> Iterator[list[str]]:
    """Yield the possible full names of each attribute of geraft that the module uses. An inherited one has several."""
    for expression in get_subexpressions(checked.files[module]):
        match expression:
            case nodes.MemberExpr(expr=owner, name=name):
                pass
            case nodes.CallExpr(
                callee=nodes.NameExpr(name="getattr" | "hasattr" | "setattr"),
                args=[owner, nodes.StrExpr(value=name), *_],
            ):
                pass
            case _:
                continue
        if name.startswith("_geraft"):  # a mark that geraft reads from the objects of its users
            yield [name]
        elif isinstance(owner, nodes.RefExpr) and isinstance(owner.node, nodes.MypyFile):
            if is_of_geraft(owner.node.fullname):
                yield [f"{owner.node.fullname}.{name}"]
        else:
            for kind in classes_of(checked.types.get(owner)):
                if is_of_geraft((kind.get_containing_type_info(name) or kind).fullname):
                    yield [f"{base.fullname}.{name}" for base in kind.mro if is_of_geraft(base.fullname)]


def undocumented_names(documented: set[str], checked: build.BuildResult, module: str, source: str) -> set[str]:
    used = [[name] for name in imported_names(source) if is_of_geraft(name)]
    used += used_attributes(checked, module)
    return {names[0] for names in used if documented.isdisjoint(names)}


def test_plugins_for_signals_use_only_documented_names(documented: set[str], checked: build.BuildResult) -> None:
    found = {name: undocumented_names(documented, checked, name, path.read_text()) for name, path in PLUGINS.items()}
    assert found == {name: set() for name in PLUGINS}


def test_each_kind_of_undocumented_name_is_detected(documented: set[str], checked: build.BuildResult) -> None:
    assert undocumented_names(documented, checked, "careless", CARELESS_PLUGIN) == {
        "_geraft_ignores_attached",
        "geraft.common.logs.Logger",
        "geraft.common.logs.Logger.event",
        "geraft.config.whole_number",
        "geraft.node.raft_node.RaftNode._role",
        "geraft.node.raft_node.RaftNode._runtime",
        "geraft.threads.native",
        "geraft.tracing.followed",
    }
