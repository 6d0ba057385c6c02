"""geraft plugins and new-plugin: lists installed plugins, and creates a package for a new one."""

from __future__ import annotations

import importlib.util
import json
import logging
import re
from keyword import iskeyword
from pathlib import Path

import click

from geraft.admin.command import Failed, one_line
from geraft.names import printable

NAME = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def plugins(as_json: bool) -> None:
    """List the plugins that installed packages add to geraft, and their errors.

    Loads all plugins, and calls their hooks as the first node of a process does. Exits with 1 if one fails.

    \b
    Example
      geraft plugins
    """
    from geraft.plugins import KINDS, load_plugins

    logging.disable()  # the list shows the errors
    try:
        found = [plugin for group in KINDS for plugin in load_plugins(group)]
    finally:
        logging.disable(logging.NOTSET)
    found.sort(key=lambda plugin: plugin.package)
    if as_json:
        records = [
            {
                "package": plugin.package,
                "kind": KINDS[plugin.group],
                "name": plugin.name,
                "off": plugin.off,
                "error": repr(plugin.error) if plugin.error is not None else "",
            }
            for plugin in found
        ]
        click.echo(json.dumps({"plugins": records}, indent=2))
    elif not found:
        click.echo("no plugins are installed; geraft new-plugin NAME creates one")
    else:
        package = ""
        for plugin in found:
            if plugin.package != package:
                package = plugin.package
                click.echo(one_line(package))
            error = "" if plugin.error is None else f"  failed: {plugin.error!r}"
            state = printable("  off" if plugin.off else error)
            click.echo(f"    {KINDS[plugin.group]} {one_line(plugin.name)}{state}")
    failed = sum(plugin.error is not None for plugin in found)
    if failed:
        raise Failed(f"{failed} of {len(found)} plugins failed")


@click.command()
@click.argument("name")
def new_plugin(name: str) -> None:
    """Create a directory with an installable package for a new plugin, with tests.

    \b
    Example
      geraft new-plugin my-alarm
    """
    from geraft import plugins as installed
    from geraft.cli import VERBS

    if not NAME.fullmatch(name):
        raise click.UsageError(f"{name!r} is not a valid name: use lower-case letters, digits and hyphens")
    module = name.replace("-", "_")
    directory = Path(name)
    if directory.exists():
        raise Failed(f"{name} exists already: choose another name, or move it away")
    if name in VERBS:
        raise Failed(
            f"geraft {name} exists already, and the plugin would add a verb of the same name: choose another name"
        )
    added = installed.names(installed.PAGES) | installed.names(installed.VERBS)
    if name in added:
        raise Failed(f"the package {added[name]} already provides a verb or page named {name}: choose another name")
    if iskeyword(module):
        raise Failed(f"{name} is a keyword of Python, which can't be imported: choose another name")
    if importlib.util.find_spec(module) is not None:
        raise Failed(f"there is a Python package {module} already: choose another name")
    directory.mkdir()
    for file, text in FILES.items():
        (directory / file.replace("MODULE", module)).write_text(
            text.replace("MODULE", module).replace("NAME", name), encoding="utf-8"
        )
    click.echo(f"created {name}: install it with `pip install -e './{name}[test]'`, and read {name}/README.md")


PROJECT = """\
[build-system]
requires = ["setuptools>=77"]
build-backend = "setuptools.build_meta"

[project]
name = "NAME"
version = "0.1.0"
description = "A plugin of geraft"
readme = "README.md"
requires-python = ">=3.14"
dependencies = ["geraft"]

[project.optional-dependencies]
test = ["pytest"]

[project.entry-points."geraft.plugins"]
NAME = "MODULE:connect"

[project.entry-points."geraft.verbs"]
NAME = "MODULE:verb"

[project.entry-points."geraft.pages"]
NAME = "MODULE:page"

[tool.setuptools]
py-modules = ["MODULE"]
"""

CODE = '''\
"""NAME: logs an error when a cluster has no leader for some seconds."""

import logging
import threading

import click

from geraft import Client, RaftNode, signals
from geraft.errors import NodeStopped, NoLeader

PATIENCE_SECONDS = 10.0  # an election takes about a second, as when the leader is restarted


def connect():
    """Called once per process, when it first starts or opens a node."""
    signals.leader_changed.connect(leader_changed)


def leader_changed(node, *, leader_id, **_):
    if isinstance(node, RaftNode) and not leader_id:  # only in the process that runs the node
        threading.Thread(target=watch, args=[node], daemon=True).start()  # a receiver must return at once


def watch(node):
    try:
        node.wait_for_leader(PATIENCE_SECONDS)
    except NoLeader as error:
        logging.getLogger(__name__).error("%s: %s", node.id, error)
    except NodeStopped:
        pass


@click.command()
@click.option("--seeds", default="127.0.0.1:7001", envvar="GERAFT_SEEDS", help="Nodes to ask.")
def verb(seeds):
    """Print the leader."""
    with Client(seeds) as client:
        click.echo(client.cluster_info().leader_id or "no leader")


def page(node):
    """Return the WSGI application that each node serves below /NAME/ on its port."""

    def answer(environ, start_response):
        if not environ["geraft.role"]:  # the client has no credentials
            start_response("403 Forbidden", [])
            return []
        start_response("200 OK", [("Content-Type", "text/plain; charset=utf-8")])
        return [node.status().explanation.encode()]

    return answer
'''

TESTS = """\
import logging
from types import SimpleNamespace

import MODULE
from click.testing import CliRunner

from geraft import MemoryRepository, MemoryStorage, RaftNode, plugins, to_raft_app
from geraft.cli import main
from geraft.kv import KeyValueApp, put


def test_plugin_is_installed():
    for group in (plugins.GROUP, plugins.VERBS, plugins.PAGES):
        (found,) = [plugin for plugin in plugins.load_plugins(group) if plugin.name == "NAME"]
        assert found.error is None


def test_missing_leader_is_logged(caplog, monkeypatch):
    monkeypatch.setattr(MODULE, "PATIENCE_SECONDS", 0.1)
    members = {"n1": "127.0.0.1:0", "n2": "127.0.0.1:1"}  # the second one never starts
    with RaftNode(to_raft_app(KeyValueApp(), MemoryRepository()), MemoryStorage(), id="n1", bootstrap=members) as node:
        MODULE.watch(node)
    assert "n1: no leader: 1 of 2 voters answers" in caplog.text


def test_stopping_a_node_logs_nothing(caplog):
    MODULE.connect()
    members = {"n1": "127.0.0.1:0"}
    with RaftNode(to_raft_app(KeyValueApp(), MemoryRepository()), MemoryStorage(), id="n1", bootstrap=members) as node:
        node.apply(put("color", b"green"))
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_verb_has_a_help():
    assert "Print the leader." in CliRunner().invoke(main, ["NAME", "--help"]).output


def test_page_rejects_clients_without_credentials():
    answer = MODULE.page(SimpleNamespace(status=lambda: SimpleNamespace(explanation="leads")))
    assert answer({"geraft.role": "read"}, lambda status, headers: None) == [b"leads"]
    assert answer({"geraft.role": ""}, lambda status, headers: None) == []
"""

README = """\
# NAME

A plugin of geraft. It logs an error when a cluster has no leader for ten seconds, and `geraft NAME` prints the leader.
Each node has a page below `/NAME/` on its port.

    pip install -e ".[test]"
    python -m pytest

`geraft plugins` shows whether it is installed.
"""

FILES = {"pyproject.toml": PROJECT, "README.md": README, "MODULE.py": CODE, "test_MODULE.py": TESTS}
