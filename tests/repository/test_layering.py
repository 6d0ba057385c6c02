"""Imports point one way: tools -> applications -> toolkit. This file checks all imports of geraft and its plugins."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

TOOLKIT = [
    "core",
    "errors names app signals config rights files common pb",
    "threads",
    "calls plugins plugin_helpers tracing watches feeds replicated storage security",
    "transport",
    "runtime",
    "simple client backups node service",
]
APPLICATIONS = "objects opening structures kv sql pages db sites settings"
TOOLS = ["geraft recovery words webhook web frameworks doctor", "testing admin", "cli __main__"]
TIERS = [tier.split() for tier in (*TOOLKIT, APPLICATIONS, *TOOLS)]
"""The packages and root modules, from the bottom up. Each may import its own tier and the lower ones, without cycles.
"geraft" stands for the public names in geraft/__init__.py."""

CORE_TYPES = {
    "core.entries",
    "core.membership",
    "core.messages",
    "core.snapshots",
    "core.admission",
    "core.store_validation",
}
NARROW_IMPORTS = [
    (f"{' '.join(TOOLKIT[1:5])} simple client backups {APPLICATIONS}", "core", CORE_TYPES),
    (f"simple {APPLICATIONS}", "runtime", {"runtime.extension", "runtime.node_view", "runtime.reports.status"}),
    ("storage", "threads", {"threads.signal_handlers"}),
]
"""Importers, a lower package, and the only modules of that package which they may import."""

# The core gets time and random numbers from outside.
CORE_MUST_NOT_KNOW = {
    "gevent", "grpc", "google", "sqlite3", "sqlite_utils", "time", "datetime", "threading", "socket", "os", "asyncio",
    "subprocess", "select", "secrets", "uuid",
}  # fmt: skip


def is_type_checking(test: ast.expr) -> bool:
    return "TYPE_CHECKING" in (getattr(test, "id", ""), getattr(test, "attr", ""))


@cache
def imports_in(source: str) -> list[tuple[ast.Import | ast.ImportFrom, bool]]:
    """Return every import, also within functions, and whether it is for type checking only."""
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
    """Yield (imported module, only for type checking) for every import. `from package import module` counts as the
    module."""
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


def room_of(module: str) -> str:
    """Return the package or root module to which a module of geraft belongs."""
    return module.removeprefix("geraft.").split(".")[0]


def may_import(module: str, imported: str) -> bool:
    tier_of = {room: number for number, tier in enumerate(TIERS) for room in tier}
    room, imported_room = room_of(module), room_of(imported)
    for importers, package, allowed in NARROW_IMPORTS:
        if room in importers.split() and imported_room == package:
            return imported.removeprefix("geraft.") in allowed
    return imported_room in tier_of and tier_of[imported_room] <= tier_of[room]


def complaints(source: str, module: str, known: set[str]) -> list[str]:
    """Return the forbidden imports of a module of geraft. known: names of all modules."""
    if not any(room_of(module) in tier for tier in TIERS):
        return [f"{module}: tests/repository/test_layering.py has no tier for it: add it to one"]
    wrong = []
    for imported, typing_only in imports_of(source, module, known):
        top = imported.split(".")[0]
        if top == "geraft" and not may_import(module, imported):
            wrong.append(f"{module} must not import {imported}")
        elif room_of(module) == "core" and (top in CORE_MUST_NOT_KNOW or (top == "random" and not typing_only)):
            wrong.append(f"{module} must not import {imported}: the core is pure")
    return wrong


def modules(root: Path = ROOT, pattern: str = "geraft/**/*.py") -> dict[str, Path]:
    found = {}
    for path in sorted(root.glob(pattern)):
        parts = path.relative_to(root).with_suffix("").parts
        found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


def test_imports_point_one_way() -> None:
    known = modules()
    assert {"geraft.core.raft", "geraft.threads.hub", "geraft.storage.base"} <= set(known)
    wrong = [line for module, path in known.items() for line in complaints(path.read_text(), module, set(known))]
    assert not wrong, "\n".join(wrong)


def circles(graph: dict[str, set[str]]) -> list[set[str]]:
    """Return the groups of modules that import each other, directly or through others (Tarjan 1972)."""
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


def graph_of(known: dict[str, Path]) -> dict[str, set[str]]:
    """Return those of the modules that each one imports, also within functions or for type checking only."""
    graph = {}
    for module, path in known.items():
        importer = f"{module}.__init__" if path.stem == "__init__" else module  # for relative imports
        graph[module] = {one for one, _ in imports_of(path.read_text(), importer, set(known)) if one in known}
    return graph


@cache
def import_graph() -> dict[str, set[str]]:
    return graph_of(modules())


def test_no_two_modules_of_the_core_import_each_other() -> None:
    graph = {module: imported for module, imported in import_graph().items() if module.startswith("geraft.core")}
    assert len(graph) > 20
    assert circles({module: imported & graph.keys() for module, imported in graph.items()}) == []


def test_core_does_not_import_the_dispatch() -> None:
    users = {module for module, imported in import_graph().items() if "geraft.core.raft" in imported}
    assert users and not any(user.startswith("geraft.core") for user in users)


def test_no_modules_import_each_other() -> None:
    """Neither directly, nor through others, nor for type checking."""
    assert circles(import_graph()) == []


def test_no_modules_of_the_plugins_import_each_other() -> None:
    known: dict[str, Path] = {}
    for plugin in sorted(ROOT.glob("plugins/geraft-*")):
        found = modules(plugin, "geraft_*.py") | modules(plugin, "geraft_*/**/*.py")
        assert found, plugin
        known |= found
    graph = graph_of(known)
    assert "geraft_jobs.mail" in graph["geraft_jobs.transport"]
    assert circles(graph) == []


def test_web_plugin_imports_nothing_of_the_command_line() -> None:
    known = set(modules())
    imported = {
        one
        for module, path in modules(ROOT / "plugins" / "geraft-web", "geraft_web/**/*.py").items()
        for one, _ in imports_of(path.read_text(), module, known)
    }
    assert "geraft.admin.watcher" in imported
    assert [one for one in imported if f"{one}.".startswith("geraft.cli.")] == []


def test_cycle_is_detected() -> None:
    graph = {"a": {"b"}, "b": {"c"}, "c": {"a", "d"}, "d": set(), "e": {"a"}, "f": {"f"}}
    assert sorted(map(sorted, circles(graph))) == [["a", "b", "c"], ["f"]]


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("geraft.core.raft", "from geraft.threads.inbox import Inbox"),
        ("geraft.core.raft", "from geraft import records"),
        ("geraft.core.raft", "import random"),
        ("geraft.core.raft", "from geraft.common.time_limits import time_limits"),
        ("geraft.core.raft", "def now():\n    import time\n    return time.time()"),
        ("geraft.core.raft", "from ..storage import base"),
        ("geraft.storage.sqlite", "from geraft.core import raft"),
        ("geraft.storage.sqlite", "from geraft.threads.native import start_native_thread"),
        ("geraft.transport.serving.server", "from geraft.runtime.loop import node_loop"),
        ("geraft.threads.hub", "from geraft.transport.protocol import wire"),
        ("geraft.runtime.loop.node_loop", "import geraft.node.raft_node"),
        ("geraft.kv.app", "from geraft import RaftNode"),
        ("geraft.client", "from geraft.cli import main"),
        ("geraft.runtime.applying.applier", "from geraft.pages.app import DatabasesApp"),
        ("geraft.node.raft_node", "from geraft.objects import ReplicatedObject"),
        ("geraft.pages.leases.write_queue", "from geraft.core.raft import Raft"),
        ("geraft.pages.file_care", "from geraft.runtime.applying.applier import Applier"),
        ("geraft.db.link", "from geraft.doctor import faults"),
        ("geraft.unheard_of", "import os"),
    ],
)
def test_import_in_the_wrong_direction_is_detected(module: str, source: str) -> None:
    known = {
        "geraft.replicated.encoding",
        "geraft.core.raft",
        "geraft.storage.base",
        "geraft.runtime.loop.node_loop",
        "geraft.node.raft_node",
    }
    assert complaints(source, module, known)


def test_allowed_imports_are_accepted() -> None:
    source = (
        "from __future__ import annotations\nfrom typing import TYPE_CHECKING\nfrom geraft.core import quorum\n"
        "if TYPE_CHECKING:\n    from random import Random\n"
    )
    assert complaints(source, "geraft.core.raft", {"geraft.core.quorum"}) == []


def test_code_on_native_threads_uses_nothing_that_gevent_patches() -> None:
    """In a patched process gevent's locks lose wake-ups there. geraft.common.logs and geraft.threads have safe ones."""
    patched = re.compile(r"logging\.getLogger|^\s*(?:import|from) (?:threading|queue|subprocess|concurrent)\b", re.M)
    # A user's code runs on the user's hub in a patched process, so the lock around it may be gevent's.
    never_there = (
        "geraft.common.logs",
        "geraft.threads.per_process",
        "geraft.admin",
        "geraft.cli",
        "geraft.testing",
        "geraft.objects.app",
        "geraft.replicated.whole_commands",
    )
    # These modules import only exceptions from there, for their callers.
    never_there += (
        "geraft.structures.queueing.queues",
        "geraft.structures.coordination.barriers",
        "geraft.structures.queueing.queue_groups",
    )
    never_there += ("geraft.webhook", "geraft.structures.queueing.workers")  # run on threads of the application
    never_there += ("geraft.threads.forked_greenlets",)  # creates those threads
    never_there += ("geraft.doctor", "geraft.backups.saver", "geraft.backups.connections")  # in a process of their own
    never_there += ("geraft.threads.native",)  # reads a flag at the end of the interpreter, and takes no lock
    never_there += ("geraft.threads.process_exit",)  # waits for the program's threads, in its main thread
    users = {module for module, path in modules().items() if patched.search(path.read_text())}
    # These modules return futures of gRPC, on the only hub that gRPC has in such a process.
    assert {user for user in users if not user.startswith(never_there)} == {
        "geraft.transport.protocol.dialer",
        "geraft.transport.protocol.grpc_mode",
        "geraft.service",
    }


def test_no_thread_in_a_users_process_would_continue_in_a_forked_child() -> None:
    """In a patched process a threading.Thread is a greenlet, which a fork copies. daemon_thread prevents that."""
    in_own_process = ("geraft.cli", "geraft.testing", "geraft.backups.saver")
    paths = [path for module, path in modules().items() if not module.startswith(in_own_process)]
    paths += [*ROOT.glob("plugins/*/geraft_*.py"), *ROOT.glob("plugins/*/geraft_*/**/*.py")]
    assert {path.name for path in paths if re.search(r"\bThread\(", path.read_text())} == {"forked_greenlets.py"}


def test_only_verbs_for_trials_and_tests_import_test_code() -> None:
    importers = {
        module
        for module, imported in import_graph().items()
        if not module.startswith("geraft.testing") and any(one.startswith("geraft.testing") for one in imported)
    }
    assert importers == {
        "geraft.admin.local_cluster",
        "geraft.cli.chaos",
        "geraft.cli.check_app",
        "geraft.cli.simulate",
    }


def test_the_map_of_each_package_names_its_files() -> None:
    """The map is the docstring of `__init__`. That of geraft itself is in docs/internals/architecture.md."""
    rooms = (ROOT / "docs" / "internals/architecture.md").read_text().split("## Packages")[1].split("\n## ")[0]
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
    """Their folders are no packages, so pytest imports them by their bare names, and stops if two are equal."""
    tests = [*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("plugins/*/tests/**/test_*.py")]
    names = Counter(path.name for path in tests)
    assert len(tests) > 50
    assert [name for name, count in names.items() if count > 1] == []


def test_no_test_file_or_helper_lies_loose_in_tests() -> None:
    """A test belongs in the folder of what it tests, and a helper of several folders in tests/helpers."""
    assert [path.name for path in (ROOT / "tests").glob("*.py")] == ["conftest.py"]


def test_no_packages_import_each_other() -> None:
    """Neither directly nor through others, so each package can be read and changed without those that use it."""
    rooms: dict[str, set[str]] = {room_of(module): set() for module in modules() if module != "geraft"}
    for module, imported in import_graph().items():
        if module != "geraft":
            rooms[room_of(module)] |= {room_of(one) for one in imported if one != "geraft"} - {room_of(module)}
    assert {"threads", "runtime", "transport"} <= set(rooms)
    assert "transport" in rooms["runtime"]
    assert circles(rooms) == []
