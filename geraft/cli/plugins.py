"""geraft plugins and new-plugin: what other packages add, and how another one begins."""

from __future__ import annotations

import importlib.util
import json
import logging
import re
from keyword import iskeyword
from pathlib import Path

import click

from geraft.cli.command import Failed, one_line
from geraft.names import printable

NAME = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def plugins(as_json: bool) -> None:
    """Show what other packages add to geraft, and what of it fails.

    Loads all of it, and calls the hooks as the first node of a process does. Exits with 1 if anything fails.

    \b
    Example
      geraft plugins
    """
    from geraft.plugins import KINDS, load_plugins

    logging.disable()  # the list has what fails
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
        click.echo("no package adds anything; geraft new-plugin NAME begins one")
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
        raise Failed(f"{failed} of {len(found)} failed")


@click.command()
@click.argument("name")
def new_plugin(name: str) -> None:
    """Begin a plugin: a directory of this name with a package that installs, and tests that pass.

    \b
    Example
      geraft new-plugin my-alarm
    """
    from geraft import plugins as installed
    from geraft.cli import VERBS

    if not NAME.fullmatch(name):
        raise click.UsageError(f"{name!r} can't be the name of a package here: use small letters, digits and hyphens")
    module = name.replace("-", "_")
    directory = Path(name)
    if directory.exists():
        raise Failed(f"{name} is there already: choose another name, or move it away")
    if name in VERBS:
        raise Failed(f"geraft {name} is a verb already, and the plugin begins with one: choose another name")
    added = installed.names(installed.PAGES) | installed.names(installed.VERBS)
    if name in added:
        raise Failed(f"{added[name]} adds {name} already: choose another name")
    if iskeyword(module):
        raise Failed(f"{name} is a word of Python's own, and can't be imported: choose another name")
    if importlib.util.find_spec(module) is not None:
        raise Failed(f"there is a Python package {module} already: choose another name")
    directory.mkdir()
    for file, text in FILES.items():
        (directory / file.replace("MODULE", module)).write_text(
            text.replace("MODULE", module).replace("NAME", name), encoding="utf-8"
        )
    click.echo(f"{name} is begun: install it with pip install -e './{name}[test]', and read {name}/README.md")


PROJECT = """\
[build-system]
requires = ["setuptools>=77"]
build-backend = "setuptools.build_meta"

[project]
name = "NAME"
version = "0.1.0"
description = "A plugin of geraft"
readme = "README.md"
requires-python = ">=3.11"
dependencies = ["geraft"]

[project.optional-dependencies]
test = ["pytest"]

[project.entry-points."geraft.plugins"]
NAME = "MODULE:connect"

[project.entry-points."geraft.verbs"]
NAME = "MODULE:verb"

[project.entry-points."geraft.node.plugin_pages"]
NAME = "MODULE:page"

[tool.setuptools]
py-modules = ["MODULE"]
"""

CODE = '''\
"""NAME: tells when a cluster has lost its leader."""

import logging

import click

from geraft import Client, signals


def connect():
    """Called once in a process, when its first node starts."""
    signals.leader_changed.connect(leader_changed)


def leader_changed(node, *, leader_id, term, **_):
    if not leader_id:
        logging.getLogger(__name__).error("%s: nobody leads term %d: %s", node.id, term, node.status().explanation)


@click.command()
@click.option("--seeds", default="127.0.0.1:7001", envvar="GERAFT_SEEDS", help="Nodes to ask.")
def verb(seeds):
    """Say who leads."""
    with Client(seeds) as client:
        click.echo(client.cluster_info().leader_id or "nobody")


def page(node):
    """What the port of each node serves below /NAME/: a WSGI application."""

    def answer(environ, start_response):
        if not environ["geraft.role"]:  # a stranger
            start_response("403 Forbidden", [])
            return []
        start_response("200 OK", [("Content-Type", "text/plain; charset=utf-8")])
        return [node.status().explanation.encode()]

    return answer
'''

TESTS = """\
from types import SimpleNamespace

import MODULE
from click.testing import CliRunner

from geraft import plugins, signals
from geraft.cli import main


def test_it_is_installed():
    for group in (plugins.GROUP, plugins.VERBS, plugins.PAGES):
        (found,) = [plugin for plugin in plugins.load_plugins(group) if plugin.name == "NAME"]
        assert found.error is None


def test_it_tells_when_nobody_leads(caplog):
    MODULE.connect()
    node = SimpleNamespace(id="n1", status=lambda: SimpleNamespace(explanation="1 of 3 voters answers"))
    signals.leader_changed.send(node, leader_id="", term=4)
    assert "n1: nobody leads term 4: 1 of 3 voters answers" in caplog.text


def test_its_verb_has_a_help():
    assert "Say who leads." in CliRunner().invoke(main, ["NAME", "--help"]).output


def test_its_page_tells_strangers_nothing():
    answer = MODULE.page(SimpleNamespace(status=lambda: SimpleNamespace(explanation="leads")))
    assert answer({"geraft.role": "read"}, lambda status, headers: None) == [b"leads"]
    assert answer({"geraft.role": ""}, lambda status, headers: None) == []
"""

README = """\
# NAME

A plugin of geraft. It logs an error when a cluster has lost its leader, and `geraft NAME` says who leads. Each node
has a page below `/NAME/` on its port.

    pip install -e ".[test]"
    python -m pytest

`geraft plugins` shows that it is there.
"""

FILES = {"pyproject.toml": PROJECT, "README.md": README, "MODULE.py": CODE, "test_MODULE.py": TESTS}
