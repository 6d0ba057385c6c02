"""Imports point one way: node -> runtime -> core. Reads every import in geraft/ and fails when an arrow turns round."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent

CORE_TYPES = {"core.entries", "core.membership", "core.messages", "core.snapshots"}
PLAIN = {"errors", "names", "config", "replicated.encoding", "pb", "common.logs"}

# Which parts of geraft each part may import; the longest name that fits a module counts. "*" is everything, "" are the
# public names that geraft itself offers.
MAY_IMPORT: dict[str, set[str]] = {
    "": {"*"},  # geraft/__init__.py re-exports
    "common.lazy": set(),
    "calls": set(),
    "common": set(),
    "node": set(),
    "replicated": set(),
    "errors": set(),
    "names": {"errors"},
    "common.forks": {"errors"},
    "app": set(),
    "common.logs": set(),
    "pb": {"pb"},
    "signals": set(),
    "plugins": {"errors", "common.lazy", "common.logs", "threads.signal_handlers"},
    "node.plugin_pages": {"plugins", "transport.visits", "errors", "common.logs"},
    "threads": {"threads", "errors", "common.logs", "common.forks", "files"},  # below everything, so it knows nobody
    "security": {"security", "simple", "files", "threads.native", "errors", "names", "common.logs"},
    "calls.requests": {"threads.waiters", "errors", *CORE_TYPES},
    "rights": {"errors", "names", "pb"},
    "tracing": {"calls.requests"},
    "versions": set(),
    "replicated.state_hash": set(),
    "replicated.unknown_commands": {"errors", "common.logs"},
    "threads.per_process": {"threads"},
    "calls.fresh_reads": {"errors", "calls.requests", "threads"},
    "files": set(),
    "config": {"errors"},
    "replicated.encoding": {"errors", "names", "pb", *CORE_TYPES},
    "replicated.applied_time": {"app", "pb", "core.entries"},
    "feeds": {"common.lazy", "feeds", "app", "errors", "common.logs", "names", "pb", "calls.requests", "threads"},
    "replicated.sessions": {
        "replicated.applied_time",
        "errors",
        "feeds.marks",
        "pb",
        "replicated.encoding",
        "rights",
        *CORE_TYPES,
    },
    "core": {"core"},
    "storage": {"common.lazy", "storage", "files", *CORE_TYPES, *PLAIN},
    "transport": {
        "rights",
        "security",
        "common.forks",
        "transport",
        "threads",
        "calls.requests",
        "app",
        "replicated.applied_time",
        "tracing",
        "feeds.items",
        *CORE_TYPES,
        *PLAIN,
    },
    "runtime": {
        "rights",
        "security",
        "runtime",
        "threads",
        "calls.requests",
        "core",
        "storage.base",
        "transport",
        "app",
        "replicated.applied_time",
        "feeds",
        "tracing",
        "versions",
        "replicated.sessions",
        "signals",
        *PLAIN,
    },
    "simple": {"app", "errors", "files", "common.logs"},
    "client": {
        "app",
        "rights",
        "security",
        "common.forks",
        "client",
        "feeds",
        "calls.fresh_reads",
        "threads.per_process",
        "transport",
        "threads",
        "calls.requests",
        "tracing",
        "runtime.measurements",
        "runtime.status",
        *CORE_TYPES,
        *PLAIN,
    },
    "recovery": {"replicated.sessions", "storage.base", "core.entries", "core.membership", "errors", "names"},
    "node.raft_node": {
        "security",
        "node.raft_node",
        "feeds",
        "calls.fresh_reads",
        "threads.per_process",
        "threads",
        "calls.requests",
        "runtime",
        "core",
        "storage",
        "transport",
        "app",
        "signals",
        "tracing",
        "plugins",
        "node.plugin_pages",
        "client",
        *PLAIN,
    },
    "node.raft_host": {
        "node.plugin_pages",
        "threads.per_process",
        "security",
        "node.raft_node",
        "threads",
        "runtime.shared_runtime",
        "storage.base",
        "transport",
        "app",
        *PLAIN,
    },
    "node.takeover": {"client.retry", "storage.store_lock", "threads", "transport.grpc_mode", "common.logs"},
    "node.signal_listener": {"signals", "runtime.told", "threads", "transport.grpc_mode", *PLAIN},
    "node.opened_node": {
        "node.signal_listener",
        "security",
        "node.raft_node",
        "feeds",
        "calls.fresh_reads",
        "node.takeover",
        "plugins",
        "client",
        "threads.per_process",
        "calls.requests",
        "runtime.measurements",  # what it gives, as runtime.status
        "runtime.status",
        "storage.disk",
        "storage.store_lock",
        "threads",
        "transport.grpc_mode",
        *PLAIN,
    },
    "sql": {
        "sql",
        "replicated.state_hash",
        "replicated.unknown_commands",
        "common.lazy",
        "app",
        "simple",
        "objects",
        "node.raft_node",
        "node.opened_node",
        "storage.sqlite",
        "files",
        "errors",
        "common.logs",
    },
    "watches": {"watches", "threads", "errors"},
    "words": {"kv", "objects", "sql", "names"},
    "objects": {
        "common.lazy",
        "replicated.unknown_commands",
        "objects",
        "app",
        "threads.per_process",
        "rights",
        "threads",
        "simple",
        "node.raft_node",
        "node.opened_node",
        "errors",
        "common.logs",
    },
    "structures": {
        "structures",
        "watches",
        "objects",
        "common.lazy",
        "rights",
        "replicated.state_hash",
        "threads",
        "client.retry",
        "signals",
        "errors",
        "common.logs",
    },
    "opening": {
        "plugins",
        "security",
        "node.raft_node",
        "node.opened_node",
        "objects",
        "simple",
        "storage",
        "threads.native",
        "app",
        *PLAIN,
    },
    "webhook": {"feeds", "node.raft_node", "node.opened_node", "words", "errors", "common.logs", "names"},
    "web": {"plugins", "runtime.status", "calls.requests", "errors"},
    "service": {"security", "common.forks", "node.raft_node", "threads", "storage.base", "transport", "app", *PLAIN},
    "kv": {
        "common.lazy",
        "replicated.state_hash",
        "replicated.unknown_commands",
        "kv",
        "watches",
        "app",
        "simple",
        "rights",
        "errors",
        "common.logs",
        "names",
        "pb",
    },
    "doctor": {"doctor", "config", "names", "security", "versions"},
    "cli": {"*"},
    "__main__": {"cli"},
    "testing": {
        "security",
        "",
        "testing",
        "kv",
        "sql",
        "core",
        "storage",
        "app",
        "simple",
        "objects",
        "threads",
        "calls.requests",
        "runtime",
        "replicated.sessions",
        "signals",
        "feeds",
        "node.raft_node",
        "client",
        "transport",
        *PLAIN,
    },
}

# The core gets time, chance and everything else from outside.
CORE_MUST_NOT_KNOW = {
    "gevent", "grpc", "google", "sqlite3", "sqlite_utils", "time", "datetime", "threading", "socket", "os", "asyncio",
    "subprocess", "select", "secrets", "uuid",
}  # fmt: skip


def is_type_checking(test: ast.expr) -> bool:
    return "TYPE_CHECKING" in (getattr(test, "id", ""), getattr(test, "attr", ""))


@cache
def imports_in(source: str) -> list[tuple[ast.Import | ast.ImportFrom, bool]]:
    """Every import, also in a function, and whether it is for type checking only."""
    found = []

    def look(node: ast.AST, typing_only: bool) -> None:
        if isinstance(node, ast.Import | ast.ImportFrom):
            found.append((node, typing_only))
        elif isinstance(node, ast.If) and is_type_checking(node.test):
            for statement in node.body:
                look(statement, True)
            for statement in node.orelse:
                look(statement, typing_only)
        elif not isinstance(node, ast.expr):
            for below in ast.iter_child_nodes(node):
                look(below, typing_only)

    look(ast.parse(source), False)
    return found


def imports_of(source: str, module: str, known: set[str]) -> Iterator[tuple[str, bool]]:
    """(imported module, only for type checking) of every import; `from package import module` names the module."""
    for node, typing_only in imports_in(source):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.name, typing_only
            continue
        base = node.module or ""
        if node.level:
            package = module.split(".")[: -node.level]
            base = ".".join([*package, base] if base else package)
        for alias in node.names:
            full = f"{base}.{alias.name}"
            yield full if full in known else base, typing_only


def longest_rule(part: str) -> str:
    fitting = [rule for rule in MAY_IMPORT if rule == "" or part == rule or part.startswith(rule + ".")]
    return max(fitting, key=len) if part else ""


def complaints(source: str, module: str, known: set[str]) -> list[str]:
    """What is wrong with the imports of geraft module `module`; known: all module names there are."""
    part = module.removeprefix("geraft").removeprefix(".")
    rule = longest_rule(part)
    if part and not rule:
        return [f"{module}: tests/test_layering.py has no rule for it: add one"]
    wrong = []
    for imported, typing_only in imports_of(source, module, known):
        if imported.split(".")[0] == "geraft":
            target = imported.removeprefix("geraft").removeprefix(".")
            allowed = MAY_IMPORT[rule]
            if "*" not in allowed and not any(target == one or target.startswith(one + ".") for one in allowed):
                wrong.append(f"{module} must not import {imported}")
        elif rule == "core":
            top = imported.split(".")[0]
            if top in CORE_MUST_NOT_KNOW or (top == "random" and not typing_only):
                wrong.append(f"{module} must not import {imported}: the core is pure")
    return wrong


def modules() -> dict[str, Path]:
    found = {}
    for path in sorted((ROOT / "geraft").rglob("*.py")):
        parts = path.relative_to(ROOT).with_suffix("").parts
        found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


def test_imports_point_one_way() -> None:
    known = modules()
    assert {"geraft.core.raft", "geraft.threads.hub", "geraft.storage.base"} <= set(known)
    wrong = [line for module, path in known.items() for line in complaints(path.read_text(), module, set(known))]
    assert not wrong, "\n".join(wrong)


def circles(graph: dict[str, set[str]]) -> list[set[str]]:
    """The groups of modules that import each other, in whatever number of steps (Tarjan 1972)."""
    number: dict[str, int] = {}
    lowest: dict[str, int] = {}
    open_modules: list[str] = []
    found: list[set[str]] = []

    def visit(module: str) -> None:
        number[module] = lowest[module] = len(number)
        open_modules.append(module)
        for imported in graph[module]:
            if imported not in number:
                visit(imported)
                lowest[module] = min(lowest[module], lowest[imported])
            elif imported in open_modules:
                lowest[module] = min(lowest[module], number[imported])
        if lowest[module] == number[module]:
            position = open_modules.index(module)
            circle = set(open_modules[position:])
            del open_modules[position:]
            if len(circle) > 1 or module in graph[module]:
                found.append(circle)

    for module in graph:
        if module not in number:
            visit(module)
    return found


@cache
def import_graph() -> dict[str, set[str]]:
    """Which modules of geraft each one imports, also in a function or for type checking only."""
    known = modules()
    return {
        module: {imported for imported, _ in imports_of(path.read_text(), module, set(known)) if imported in known}
        for module, path in known.items()
    }


def test_no_two_modules_of_the_core_import_each_other() -> None:
    graph = {module: imported for module, imported in import_graph().items() if module.startswith("geraft.core")}
    assert len(graph) > 20
    assert circles({module: imported & graph.keys() for module, imported in graph.items()}) == []


def test_nothing_in_the_core_knows_the_dispatch() -> None:
    users = {module for module, imported in import_graph().items() if "geraft.core.raft" in imported}
    assert users and not any(user.startswith("geraft.core") for user in users)


def test_no_modules_import_each_other() -> None:
    """In whatever number of steps, and for type checking neither."""
    assert circles(import_graph()) == []


def test_a_circle_is_found() -> None:
    graph = {"a": {"b"}, "b": {"c"}, "c": {"a", "d"}, "d": set(), "e": {"a"}, "f": {"f"}}
    assert sorted(map(sorted, circles(graph))) == [["a", "b", "c"], ["f"]]


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("geraft.core.raft", "from geraft.threads.inbox import Inbox"),
        ("geraft.core.raft", "from geraft.replicated import encoding"),
        ("geraft.core.raft", "import random"),
        ("geraft.core.raft", "def now():\n    import time\n    return time.time()"),
        ("geraft.core.raft", "from ..storage import base"),
        ("geraft.storage.sqlite", "from geraft.core import raft"),
        ("geraft.storage.sqlite", "from geraft.threads.native import start_native_thread"),
        ("geraft.transport.server", "from geraft.runtime import node_loop"),
        ("geraft.threads.hub", "from geraft.transport import wire"),
        ("geraft.runtime.node_loop", "import geraft.node.raft_node"),
        ("geraft.kv.app", "from geraft import RaftNode"),
        ("geraft.client", "from geraft.cli import main"),
        ("geraft.unheard_of", "import os"),
    ],
)
def test_an_import_that_points_back_is_found(module: str, source: str) -> None:
    known = {
        "geraft.replicated.encoding",
        "geraft.core.raft",
        "geraft.storage.base",
        "geraft.runtime.node_loop",
        "geraft.node.raft_node",
    }
    assert complaints(source, module, known)


def test_what_is_allowed_is_not_complained_about() -> None:
    source = (
        "from __future__ import annotations\nfrom typing import TYPE_CHECKING\nfrom geraft.core import quorum\n"
        "if TYPE_CHECKING:\n    from random import Random\n"
    )
    assert complaints(source, "geraft.core.raft", {"geraft.core.quorum"}) == []


def test_what_runs_on_our_native_threads_uses_nothing_that_gevent_patches() -> None:
    """Its locks lose wake-ups there in a patched process; geraft.common.logs and geraft.threads have what is safe."""
    patched = re.compile(r"logging\.getLogger|^\s*(?:import|from) (?:threading|queue|subprocess|concurrent)\b", re.M)
    # An ObjectApp runs where the code of users does, which is one hub in a patched process: its lock is one of theirs.
    never_there = (
        "geraft.common.logs",
        "geraft.threads.per_process",
        "geraft.cli",
        "geraft.testing",
        "geraft.objects.app",
    )
    # These take no more than exceptions from there, for their callers.
    never_there += ("geraft.structures.queues", "geraft.structures.barriers")
    never_there += ("geraft.webhook",)  # runs on a thread of the host's
    never_there += ("geraft.doctor",)  # a command of its own
    users = {module for module, path in modules().items() if patched.search(path.read_text())}
    # These two give gRPC futures, on the one hub that it has in such a process.
    assert {user for user in users if not user.startswith(never_there)} == {
        "geraft.transport.grpc_mode",
        "geraft.service",
    }


def test_the_map_of_each_package_names_its_files() -> None:
    """The map is the docstring of `__init__`; that of geraft itself stands in docs/architecture.md."""
    rooms = (ROOT / "docs" / "architecture.md").read_text().split("## The rooms")[1].split("\n## ")[0]
    missing = []
    for init in sorted((ROOT / "geraft").rglob("__init__.py")):
        package = init.parent
        if package.name == "pb":  # generated
            continue
        text = rooms if package == ROOT / "geraft" else ast.get_docstring(ast.parse(init.read_text())) or ""
        words = set(re.findall(r"\w+", text.replace("-", "_")))
        parts = [path for path in package.iterdir() if path.suffix == ".py" or (path / "__init__.py").exists()]
        missing += [
            str(part.relative_to(ROOT)) for part in parts if part.stem.strip("_") not in words | {"init", "main"}
        ]
    assert missing == []


def test_no_two_modules_of_tests_share_a_name() -> None:
    """Their folders are no packages, so pytest imports each by its bare name, and stops if two are alike."""
    tests = [*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("plugins/*/tests/**/test_*.py")]
    names = Counter(path.name for path in tests)
    assert len(tests) > 50
    assert [name for name, count in names.items() if count > 1] == []


def test_no_packages_import_each_other() -> None:
    """Not even by way of others: each can be read, and changed, without those above it."""

    def room_of(module: str) -> str:
        return module.removeprefix("geraft.").split(".")[0]

    rooms: dict[str, set[str]] = {room_of(module): set() for module in modules() if module != "geraft"}
    for module, imported in import_graph().items():
        if module != "geraft":
            rooms[room_of(module)] |= {room_of(one) for one in imported if one != "geraft"} - {room_of(module)}
    assert {"threads", "runtime", "transport"} <= set(rooms)
    assert "transport" in rooms["runtime"]
    assert circles(rooms) == []
