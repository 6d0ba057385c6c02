"""Imports point one way: node -> runtime -> core. This file checks every import in geraft/ and in the plugins."""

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
PLAIN = {
    "errors",
    "names",
    "config",
    "replicated.encoding",
    "pb",
    "common.logs",
    "common.platform",
    "common.private_names",
}

# Parts of geraft that each part may import. The longest name that matches a module applies. "*" is everything, "" the
# public names of geraft itself. Each part except the core may also import common.time_limits and common.urls.
MAY_IMPORT: dict[str, set[str]] = {
    "": {"*"},  # geraft/__init__.py re-exports
    "common": set(),
    "calls": set(),
    "replicated": set(),
    "common.lazy": {"common.kept_sources"},
    "common.private_names": {"common.logs"},
    "common.same_release": {"common.versions", "errors"},
    "common.signatures": set(),
    "common.mod_wsgi": {"errors"},
    "common.this_process": {"names"},
    "errors": set(),
    "names": {"errors"},
    "common.forks": {"common.mod_wsgi", "common.platform", "errors"},
    "common.platform": {"errors"},
    "app": set(),
    "common.logs": {"names"},
    "pb": {"pb"},
    "signals": set(),
    "plugins": {"common.lazy", "common.logs", "errors", "threads.signal_handlers"},
    # The package threads is below everything.
    "threads": {"common.forks", "common.logs", "common.platform", "common.private_names", "errors", "files", "threads"},
    "security": {"common.logs", "common.platform", "errors", "files", "names", "security", "simple", "threads.native"},
    "calls.requests": {"errors", "threads.waiters", *CORE_TYPES},
    "calls.pending": {"threads"},
    "calls.waiting_writes": set(),
    "calls.membership": {"errors", "names", "core.membership"},
    "rights": {"errors", "names", "pb"},
    "tracing": {"calls.requests"},
    "common.versions": set(),
    "replicated.layered_dict": {"replicated.seeded_dict"},
    "replicated.state_hash": {"replicated.layered_dict"},
    "replicated.costly_commands": set(),
    "replicated.user_class": set(),
    "replicated.app_databases": {"errors", "replicated.pending_entries", "replicated.space_needs"},
    "replicated.app_extras": {
        "app",
        "replicated.app_databases",
        "replicated.costly_commands",
        "replicated.space_needs",
        "replicated.user_class",
    },
    "replicated.space_needs": set(),
    "backups": {
        "backups",
        "client",
        "core.entries",
        "feeds",
        "files",
        "security",
        "storage.file_systems",
        *PLAIN,
    },
    "backups.settings": {"errors", "security.at_rest"},
    "pages.space_use": {"objects.calls", "pages", "replicated.space_needs"},
    "replicated.unknown_commands": {"common.logs", "errors"},
    "threads.per_process": {"threads"},
    "calls.readiness_read": {"calls.requests", "errors", "threads"},
    "calls.fresh_reads": {"calls.requests", "errors", "threads"},
    "files": {"common.platform"},
    "common.environment": {"errors"},
    "config": {"common.environment", "errors"},
    "replicated.encoding": {"common.versions", "errors", "names", "pb", *CORE_TYPES},
    "replicated.pending_entries": {"app"},
    "replicated.query_time": {"app"},
    "replicated.applied_time": {"app", "core.entries", "pb"},
    "feeds": {"app", "calls.requests", "common.lazy", "common.logs", "errors", "feeds", "names", "pb", "threads"},
    "replicated.sessions": {"errors", "pb"},
    "replicated.cluster_state": {
        "errors",
        "feeds.marks",
        "pb",
        "replicated.applied_time",
        "replicated.encoding",
        "replicated.sessions",
        "rights",
        *CORE_TYPES,
    },
    "core": {"core"},
    "storage": {"common.lazy", "common.signatures", "files", "storage", *CORE_TYPES, *PLAIN},
    "storage.lease_file": {"common.platform", "files", "threads.signal_handlers"},
    "transport": {
        "app",
        "calls.requests",
        "common.forks",
        "common.moved_modules",
        "common.versions",
        "core.admission",
        "core.standing",
        "feeds.items",
        "feeds.marks",
        "files",
        "replicated.applied_time",
        "rights",
        "security",
        "threads",
        "tracing",
        "transport",
        *CORE_TYPES,
        *PLAIN,
    },
    "runtime": {
        "app",
        "calls.readiness_read",
        "calls.requests",
        "common.forks",
        "common.moved_modules",
        "common.versions",
        "core",
        "feeds",
        "files",
        "replicated.space_needs",
        "replicated.app_databases",
        "replicated.app_extras",
        "replicated.applied_time",
        "replicated.cluster_state",
        "replicated.costly_commands",
        "replicated.pending_entries",
        "replicated.sessions",
        "replicated.user_class",
        "rights",
        "runtime",
        "security",
        "signals",
        "storage.base",
        "storage.lease_file",
        "storage.newcomer_mark",
        "storage.outcome_record",
        "storage.set_aside",
        "threads",
        "tracing",
        "transport",
        "watches.topics",
        *PLAIN,
    },
    "simple": {
        "app",
        "common.logs",
        "errors",
        "replicated.app_extras",
        "storage.file_systems",
        "storage.snapshot_repositories",
    },
    "client": {
        "app",
        "calls",
        "client",
        "common.forks",
        "feeds",
        "rights",
        "runtime.reports.measurements",
        "runtime.reports.status",
        "security",
        "threads",
        "threads.per_process",
        "tracing",
        "transport",
        *CORE_TYPES,
        *PLAIN,
    },
    "recovery": {
        *("core.entries", "core.membership", "errors", "names", "replicated.sessions", "storage.base"),
        *("pages.fallback", "pages.files.names", "storage.snapshot_repositories"),
    },
    "node": {
        "app",
        "backups",
        "calls",
        "client",
        "client.retry",
        "common.kept_sources",
        "common.lazy",
        "common.same_release",
        "common.this_process",
        "core",
        "feeds",
        "files",
        "node",
        "plugins",
        "runtime",
        "runtime.reports.measurements",
        "runtime.startup.shared_runtime",
        "runtime.reports.status",
        "security",
        "signals",
        "storage",
        "storage.base",
        "storage.disk",
        "storage.store_lock",
        "threads",
        "threads.per_process",
        "tracing",
        "transport",
        *PLAIN,
    },
    "sql": {
        "app",
        "common.lazy",
        "common.logs",
        "common.scratch_directory",
        "errors",
        "files",
        "node",
        "objects",
        "replicated.app_extras",
        "replicated.space_needs",
        "replicated.state_hash",
        "replicated.costly_commands",
        "replicated.unknown_commands",
        "simple",
        "sql",
        "storage.sqlite_file",
        "threads.native",
    },
    "pages": {
        "common.moved_modules",
        *(
            "app",
            "common.forks",
            "common.logs",
            "common.platform",
            "common.scratch_directory",
            "errors",
            "files",
            "names",
            "objects.app",
            "pages",
            "replicated.app_databases",
            "replicated.space_needs",
            "runtime.reports.status",
            "storage.snapshot_repositories",
        ),
        *("simple", "threads.native", "threads.signal_handlers", "threads.waiters", "watches.notifications"),
    },
    "pages.app": {
        *("app", "errors", "names", "objects.app", "pages", "runtime.loop.lease_handler", "runtime.reports.status"),
        *("common.versions", "files", "replicated.app_databases", "replicated.app_extras", "simple"),
        "replicated.pending_entries",
        "replicated.query_time",
        "replicated.space_needs",
        "storage.base",
        "watches.notifications",
    },
    "pages.fallback": {
        *("core.entries", "core.snapshots", "errors", "pages", "replicated.app_databases"),
        *("storage.base", "storage.snapshot_repositories"),
    },
    "pages.leases": {
        "calls.requests",
        "core",
        "errors",
        "names",
        "pages",
        "pb",
        "replicated.sessions",
        "runtime",
        "threads",
    },
    "db": {
        "common.mod_wsgi",
        "calls.waiting_writes",
        "calls.web_requests",
        "storage.lease_file",
        *("db", "errors", "files", "node", "objects", "pages", "storage.node_files", "structures", "threads"),
        *("calls.requests", "client", "common.forks", "common.logs", "names", "pb", "watches.notifications"),
    },
    "db.slow_writers": {
        "calls.web_requests",
        "calls.requests",
        "common.logs",
        "common.this_process",
        "db",
        "pages",
        "pb",
        "threads",
    },
    "frameworks": {
        *("calls", "client", "common.logs", "errors", "frameworks", "node", "security", "sites", "structures"),
        *("files", "opening", "storage.outcome_record", "threads", "web"),
        *("objects.calls", "objects.values", "storage.lease_file"),
    },
    "doctor.page_read": {"calls", "client", "db.probe", "errors", "runtime.reports.status", "threads"},
    "db.probe": {"calls.readiness_read", "db", "errors"},
    "db.other_release": {"common.versions", "db", "errors", "node", "pages", "threads"},
    "db.decimals": {"names"},
    "db.dialect": {"db", "errors", "sites"},
    "db.url_nodes": {
        *("common.logs", "db", "errors", "names", "node", "opening", "simple", "sites", "storage"),
        *("structures", "threads"),
    },
    "db.uploads": {"calls.web_requests", "common.environment", "db", "errors"},
    "db.upload_export": {"common.platform", "db.upload_names", "db.uploads", "files", "storage.node_files"},
    "db.upload_names": set(),
    "db.upload_import": {"db.uploads"},
    "db.adapter": {"db.adapter", "threads.native"},
    "watches": {"errors", "threads", "watches"},
    "words": {"kv", "names", "objects", "pages.commands", "sql"},
    "objects": {
        "app",
        "replicated.pending_entries",
        "calls.pending",
        "calls.requests",
        "calls.waiting_writes",
        "common.lazy",
        "common.logs",
        "common.same_release",
        "common.signatures",
        "common.this_process",
        "common.versions",
        "core.entries",
        "errors",
        "node",
        "objects",
        "replicated.app_extras",
        "replicated.background_work",
        "replicated.layered_dict",
        "replicated.unknown_commands",
        "rights",
        "simple",
        "threads",
        "threads.per_process",
    },
    "structures": {
        "app",
        "client.outages",
        "client.retry",
        "common.lazy",
        "common.logs",
        "common.moved_modules",
        "common.versions",
        "errors",
        "objects",
        "pages.app",
        "replicated.background_work",
        "replicated.layered_dict",
        "replicated.pending_entries",
        "replicated.query_time",
        "replicated.seeded_dict",
        "replicated.state_hash",
        "rights",
        "signals",
        "structures",
        "threads",
        "watches",
    },
    "opening": {
        "common.same_release",
        *("app", "node", "objects", "plugins", "security", "simple", "storage", "threads.native"),
        *("backups.settings", "transport.serving.listening_sockets", *PLAIN),
    },
    "sites": {
        "backups.settings",
        "client",
        "config",
        "errors",
        "names",
        "node",
        "opening",
        "security",
        "storage.store_lock",
    },
    "webhook": {
        "common.logs",
        "errors",
        "feeds",
        "names",
        "node",
        "pages.commands",
        "threads.forked_greenlets",
        "words",
    },
    "web": {
        "doctor.page_read",
        "calls.requests",
        "common.logs",
        "errors",
        "calls.web_requests",
        "plugins",
        "runtime.reports.status",
        "structures.base.repeated_writes",
    },
    "service": {"app", "common.forks", "node", "security", "storage.base", "threads", "transport", *PLAIN},
    "kv": {
        "app",
        "common.lazy",
        "common.logs",
        "errors",
        "kv",
        "names",
        "pb",
        "replicated.app_extras",
        "replicated.background_work",
        "replicated.layered_dict",
        "replicated.space_needs",
        "replicated.state_hash",
        "replicated.unknown_commands",
        "rights",
        "simple",
        "watches",
    },
    "doctor": {"common.platform", "common.versions", "config", "doctor", "names", "security"},
    "admin": {
        *("admin", "client", "doctor.disk", "kv", "objects.factory", "plugins", "runtime.reports.measurements"),
        *("doctor.faults", "security", "sites", "testing.cluster", "testing.ports", "threads.forked_greenlets"),
        *("doctor.survival", "transport.protocol.groups", *PLAIN),
    },
    "cli": {"*"},
    "__main__": {"cli"},
    "testing": {
        "",
        "app",
        "calls.requests",
        "client",
        "common.versions",
        "core",
        "feeds",
        "kv",
        "node",
        "objects",
        "replicated.app_extras",
        "replicated.pending_entries",
        "replicated.sessions",
        "runtime",
        "security",
        "signals",
        "simple",
        "sql",
        "storage",
        "structures",
        "testing",
        "threads",
        "transport",
        *PLAIN,
    },
}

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


def longest_rule(part: str) -> str:
    fitting = [rule for rule in MAY_IMPORT if rule == "" or part == rule or part.startswith(rule + ".")]
    return max(fitting, key=len) if part else ""


def complaints(source: str, module: str, known: set[str]) -> list[str]:
    """Return the forbidden imports of a module of geraft. known: names of all modules."""
    part = module.removeprefix("geraft").removeprefix(".")
    rule = longest_rule(part)
    if part and not rule:
        return [f"{module}: tests/test_layering.py has no rule for it: add one"]
    wrong = []
    for imported, typing_only in imports_of(source, module, known):
        if imported.split(".")[0] == "geraft":
            target = imported.removeprefix("geraft").removeprefix(".")
            allowed = MAY_IMPORT[rule] | (set() if rule == "core" else {"common.time_limits", "common.urls"})
            if "*" not in allowed and not any(target == one or target.startswith(one + ".") for one in allowed):
                wrong.append(f"{module} must not import {imported}")
        elif rule == "core":
            top = imported.split(".")[0]
            if top in CORE_MUST_NOT_KNOW or (top == "random" and not typing_only):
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
    # An ObjectApp runs with the user's code, in a patched process on the user's hub, so its lock may be gevent's.
    never_there = (
        "geraft.common.logs",
        "geraft.threads.per_process",
        "geraft.admin",
        "geraft.cli",
        "geraft.testing",
        "geraft.objects.app",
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
    """The map is the docstring of `__init__`. That of geraft itself is in docs/architecture.md."""
    rooms = (ROOT / "docs" / "architecture.md").read_text().split("## Packages")[1].split("\n## ")[0]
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


def test_no_packages_import_each_other() -> None:
    """Neither directly nor through others, so each package can be read and changed without those that use it."""

    def room_of(module: str) -> str:
        return module.removeprefix("geraft.").split(".")[0]

    rooms: dict[str, set[str]] = {room_of(module): set() for module in modules() if module != "geraft"}
    for module, imported in import_graph().items():
        if module != "geraft":
            rooms[room_of(module)] |= {room_of(one) for one in imported if one != "geraft"} - {room_of(module)}
    assert {"threads", "runtime", "transport"} <= set(rooms)
    assert "transport" in rooms["runtime"]
    assert circles(rooms) == []
