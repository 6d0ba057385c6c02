"""Modules that an import of geraft loads. benchmarks/imports.py measures the times."""

from __future__ import annotations

import ast
import os
import signal
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

import geraft
import geraft.kv
import geraft.storage
from geraft.common.lazy import lazy_exports

ROOT = Path(__file__).resolve().parents[2]


def loaded_by(program: str) -> set[str]:
    """Return the names of the modules that this code loads in a new interpreter."""
    done = subprocess.run(
        [sys.executable, "-c", f"import sys; before = set(sys.modules)\n{program}\nprint(*set(sys.modules) - before)"],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        stdin=subprocess.DEVNULL,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines()[-1].split())


def command(*arguments: str) -> str:
    return f"from geraft.cli import main\ntry: main({arguments})\nexcept SystemExit: pass"


def loaded_by_the_command(*arguments: str) -> set[str]:
    return loaded_by(command(*arguments))


def test_importing_geraft_loads_nothing_else() -> None:
    assert loaded_by("import geraft") <= {"geraft", "geraft.common", "geraft.common.lazy", "__future__"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "use", ["from geraft.common.forks import prepare_grpc; prepare_grpc()", "import geraft.db; geraft.db.connect(None)"]
)
def test_subinterpreter_of_mod_wsgi_rejects_only_what_would_hang(use: str) -> None:
    program = "import types; sys.modules['mod_wsgi'] = types.SimpleNamespace(application_group='site'); import geraft"
    assert "geraft" in loaded_by(program)
    with pytest.raises(AssertionError, match=r"(?s)orderly stop.*ConfigError: .*WSGIApplicationGroup %\{GLOBAL\}"):
        loaded_by(f"{program}; {use}")


def test_the_core_loads_neither_grpc_nor_gevent_nor_sqlite() -> None:
    loaded = loaded_by("import geraft.core.raft")
    assert "geraft.core.replication" in loaded
    assert not loaded & {"grpc", "gevent", "google", "sqlite3", "_sqlite3", "geraft.errors"}


@pytest.mark.slow
def test_client_loads_neither_core_nor_stores_nor_servers() -> None:
    loaded = loaded_by("from geraft import Client")
    assert "geraft.client.gateway" in loaded
    assert not loaded & {
        "geraft.core.raft",
        "geraft.node.raft_node",
        "geraft.transport.serving.server",
        "geraft.runtime.loop.node_loop",
    }
    assert not loaded & {"grpc", "sqlite3", "_sqlite3", "blinker", "rich", "geraft.storage.file", "geraft.simple"}


@pytest.mark.slow
def test_a_node_loads_its_own_store_only() -> None:
    loaded = loaded_by("from geraft import RaftNode, FileStorage; import geraft.node.local_route")
    assert "geraft.storage.file" in loaded
    assert not loaded & {"grpc", "sqlite3", "_sqlite3", "geraft.storage.rocksdb", "rich", "click"}


def test_replaying_an_app_loads_neither_grpc_nor_gevent() -> None:
    loaded = loaded_by("import geraft.testing.determinism\nfrom geraft.kv import KeyValueApp\nKeyValueApp()")
    assert not loaded & {"grpc", "gevent", "geraft.core", "geraft.node.raft_node", "sqlite3"}


def test_the_list_of_verbs_loads_none_of_them() -> None:
    loaded = loaded_by_the_command("--help")
    ours = {name for name in loaded if name.startswith("geraft.")}
    assert ours == {
        "geraft.cli",
        "geraft.admin",
        "geraft.admin.command",
        "geraft.common",
        "geraft.common.lazy",
        "geraft.errors",
        "geraft.names",
        "geraft.plugins",  # lists the verbs of plugins
        "geraft.admin.plugin_help",
    }
    assert not [name for name in loaded if name.startswith("geraft_")]
    assert not loaded & {"grpc", "gevent", "google", "rich", "logging", "sqlite3"}


@pytest.mark.slow
def test_command_loads_only_what_it_needs() -> None:
    loaded = loaded_by_the_command("kv", "get", "--seeds", "127.0.0.1:1", "--timeout", "0.1", "key")
    assert "geraft.client.gateway" in loaded
    assert {name for name in loaded if name.startswith("geraft.cli.")} == {"geraft.cli.kv"}
    assert not loaded & {"geraft.core.raft", "geraft.kv.app", "sqlite3", "rich"}


@pytest.mark.slow
def test_node_and_client_load_grpc_only_when_it_is_used() -> None:
    """gRPC takes 20 MB, and a fifth of the start time."""
    run = """
import tempfile
from geraft import Client, RaftNode, SqliteStorage, to_raft_app
from geraft.kv import KeyValueApp
log = SqliteStorage(tempfile.mkdtemp() + "/log.db")
with RaftNode(to_raft_app(KeyValueApp()), log, id="n1", listen="127.0.0.1:0", bootstrap={"n1": "127.0.0.1:1"}) as node:
    node.wait_for_leader()
    with Client(node.address) as client:
        client.commit(b"")
        client.status(node.address)
"""
    assert not loaded_by(run) & {"grpc", "sqlite_utils"}
    assert "grpc" in loaded_by(run + "        client.channel()")


@pytest.mark.slow
def test_served_node_loads_only_what_it_needs() -> None:
    node = ("--id", "n1", "--listen", "127.0.0.1:0", "--bootstrap", "n1=127.0.0.1:7001", "--storage", "memory")
    # Stopped only when it runs, as it loads the rest until then.
    when_it_runs = "import geraft.signals, os, signal\ndef end(node): os.kill(os.getpid(), signal.SIGTERM)\n"
    loaded = loaded_by(
        f"{when_it_runs}geraft.signals.node_started.connect(end)\n{command('serve', *node)}",
    )
    assert "geraft.runtime.loop.node_loop" in loaded
    assert {name for name in loaded if name.startswith("geraft.cli.")} == {"geraft.cli.serve", "geraft.cli.log_stores"}
    assert not loaded & {
        "geraft.storage.sqlite",
        "geraft.storage.rocksdb",
        "geraft.node.raft_host",
        "geraft.testing",
        "sqlite3",
    }


@pytest.mark.parametrize("package", [geraft, geraft.storage, geraft.kv], ids=lambda package: package.__name__)
def test_type_checkers_and_the_interpreter_see_the_same_names(package: ModuleType) -> None:
    statements = ast.parse(Path(str(package.__file__)).read_text()).body
    for_checkers, for_the_interpreter = (one for one in statements if isinstance(one, ast.If))
    seen = {
        (statement.module, alias.name)
        for statement in for_checkers.body
        if isinstance(statement, ast.ImportFrom) and statement.module != "geraft"
        for alias in statement.names
    }
    (table,) = (node for node in ast.walk(for_the_interpreter) if isinstance(node, ast.Dict))
    given = {(module, name) for module, names in ast.literal_eval(table).items() for name in names}
    assert seen == given
    assert {name for _, name in seen if not name.startswith("__")} == set(package.__all__)
    for module, name in seen:
        assert name in dir(package)
        assert getattr(package, name) is getattr(import_module(str(module)), name)


@pytest.mark.slow
def test_each_way_to_import_a_name_works() -> None:
    loaded_by(
        """
import geraft
geraft.signals.leader_changed, geraft.errors.NotLeader, geraft.RaftNode, geraft.testing.__doc__
from geraft import RaftNode, errors, plugins
from geraft import *
assert SqliteStorage is geraft.storage.SqliteStorage and open is geraft.open
assert RaftNode is geraft.node.raft_node.RaftNode
"""
    )


def test_missing_public_name_raises_the_usual_error() -> None:
    with pytest.raises(AttributeError, match="module 'geraft' has no attribute 'RaftNoed'"):
        geraft.RaftNoed  # type: ignore[attr-defined]  # noqa: B018
    with pytest.raises(ImportError, match="cannot import name 'RaftNoed'"):
        from geraft import RaftNoed  # type: ignore[attr-defined]  # noqa: F401


def test_interrupted_lazy_import_is_complete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a notebook that continues after Ctrl-C would keep an incomplete module."""
    (tmp_path / "interrupted.py").write_text("import signal\nsignal.raise_signal(signal.SIGINT)\nfound = 1\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    load, _ = lazy_exports({"__name__": "a_package"}, {"interrupted": ["found"]})
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            load("found")
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
        assert sys.modules.pop("interrupted").found == 1
    finally:
        signal.signal(signal.SIGINT, before)
