"""The public surface of geraft as facts, one per line. tests/compat/README.md describes how to record a release.

    geraft:Client.read: takes timeout_seconds
    geraft serve: needs --id

A later release must have every fact of an earlier one, except for those that begin with "needs": of these it must have
no additional ones. So a removed name, argument, default, option or route is a difference, and so is an argument that
becomes required. Names have the form MODULE:NAME.
"""

from __future__ import annotations

import ast
import builtins
import contextlib
import enum
import gzip
import importlib
import inspect
import json
import os
import re
import sqlite3
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator
from dataclasses import fields
from http.client import HTTPException
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent

DOCUMENTED = (
    "geraft",
    "geraft.client",
    "geraft.db",
    "geraft.db.dialect",
    "geraft.db.uploads",
    "geraft.errors",
    "geraft.feeds",
    "geraft.files",
    "geraft.kv",
    "geraft.objects",
    "geraft.objects.history",
    "geraft.plugin_helpers",
    "geraft.plugins",
    "geraft.recovery",
    "geraft.rights",
    "geraft.security.at_rest",
    "geraft.service",
    "geraft.signals",
    "geraft.sites",
    "geraft.sql",
    "geraft.storage",
    "geraft.storage.segment",
    "geraft.structures",
    "geraft.testing.cluster",
    "geraft.testing.determinism",
    "geraft.testing.disk_apps",
    "geraft.testing.idle",
    "geraft.testing.linearizability",
    "geraft.testing.memory",
    "geraft.testing.models",
    "geraft.testing.objects",
    "geraft.testing.power_loss",
    "geraft.testing.pytest_plugin",
    "geraft.testing.simulation",
    "geraft.testing.storage_suite",
    "geraft.tracing",
    "geraft.web",
    "geraft.webhook",
    "geraft_pytest",
    "geraft_audit",
    "geraft_django",
    "geraft_django.cache",
    "geraft_django.db.base",
    "geraft_django.locks",
    "geraft_django.middleware",
    "geraft_django.sessions",
    "geraft_django.signals",
    "geraft_django.storage",
    "geraft_django.test",
    "geraft_django.urls",
    "geraft_flask",
    "geraft_flask.cache",
    "geraft_flask.rate_limits",
    "geraft_flask.uploads",
    "geraft_jobs",
    "geraft_jobs.apscheduler",
    "geraft_jobs.celery",
    "geraft_otel",
    "geraft_prometheus",
    "geraft_web",
)
"""Modules in the documentation for users."""

DOCUMENTED_NAMES = ("geraft.security.secret:SecretTls",)
"""Names in the API reference whose modules are otherwise internal."""

PATHS = ("/", "/health", "/ready", "/v1/openapi.json")
"""Paths of a node's port that are not in its OpenAPI document."""

DB_API = (
    "apilevel paramstyle threadsafety sqlite_version sqlite_version_info Binary Date Time Timestamp Warning Error"
    " InterfaceError DatabaseError DataError OperationalError IntegrityError InternalError ProgrammingError"
    " NotSupportedError PARSE_COLNAMES PARSE_DECLTYPES complete_statement register_adapter register_converter"
)
"""Names of the module sqlite3 that geraft.db offers without listing them. Their values depend on the installation."""


def released_names() -> set[str]:
    """Return the names of the installed release that users and plugins may import."""
    names = set(DOCUMENTED_NAMES)
    for module in DOCUMENTED:
        try:
            found = importlib.import_module(module)
        except ModuleNotFoundError:
            continue
        names |= {f"{module}:{name}" for name in _public(found)}
    sources = Path(importlib.import_module("geraft").__file__ or "").parent.parent / "plugins"
    for source in sorted(sources.glob("*/geraft_*/**/*.py")) + sorted(sources.glob("*/geraft_*.py")):
        for node in ast.walk(ast.parse(source.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == "geraft":
                names |= {f"{node.module}:{alias.name}" for alias in node.names}
    return names


def _public(module: Any) -> Iterable[str]:
    """Return the names that `import *` imports, or else the names without an underscore in the module and its parts."""
    listed = getattr(module, "__all__", None)
    if listed is not None:
        return list(listed)
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and name != "TYPE_CHECKING"  # an import from typing, whose value names no module
        and not inspect.ismodule(value)
        and f"{getattr(value, '__module__', module.__name__)}.".startswith(f"{module.__name__}.")
    ]


# Names ----------------------------------------------------------------------------------------------------------------


def facts_of_names(names: set[str]) -> Iterator[str]:
    """Return the possible uses of each name that exists."""
    for module in {name.partition(":")[0] for name in names}:
        yield from _facts_of_module(module)
    for name in names:
        module, _, attribute = name.partition(":")
        try:
            value = getattr(importlib.import_module(module), attribute)
        except ImportError, AttributeError:
            continue
        yield f"{name}: is there"
        if inspect.isclass(value) or inspect.isroutine(value):
            yield from _facts_of_class(name, value) if inspect.isclass(value) else _facts_of_call(name, value)
        elif isinstance(value, int | float | str) and name != "geraft:__version__":
            yield f"{name}: is {_shown(value)}"


def _facts_of_module(module: str) -> Iterator[str]:
    try:
        listed = getattr(importlib.import_module(module), "__all__", ())
    except ModuleNotFoundError:
        return
    yield f"{module}: is there"
    yield from (f"{module}: needs care: import * replaces {name}()" for name in listed if hasattr(builtins, name))


def _enum_call(value, names=None, *, module=None, qualname=None, type=None, start=1, boundary=None):
    """The signature of every enum in Python 3.11, which has recorded the releases. Later Pythons show `*values`."""


def _facts_of_class(name: str, kind: type) -> Iterator[str]:
    yield from _facts_of_call(name, _enum_call if issubclass(kind, enum.Enum) else kind)
    for base in kind.__mro__[1:-1]:
        if base.__module__ in ("builtins", "sqlite3", "geraft.errors", "geraft.db.errors", "geraft.app"):
            yield f"{name}: is a {base.__name__}"
    for method in sorted(getattr(kind, "__abstractmethods__", ())):
        yield f"{name}: needs {method} in a subclass"
    if issubclass(kind, enum.Enum):
        yield from (f"{name}.{member}: is there" for member in kind.__members__)
    for owner in kind.__mro__:
        if not owner.__module__.startswith("geraft"):
            continue
        for member, value in vars(owner).items():
            if member.startswith("_") or getattr(kind, member, None) is None:
                continue
            yield f"{name}.{member}: is there"
            value = getattr(value, "__func__", value)
            if inspect.isfunction(value) and inspect.getattr_static(kind, member) is vars(owner)[member]:
                yield from _facts_of_call(f"{name}.{member}", value)


def _facts_of_call(name: str, function: Any) -> Iterator[str]:
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:
        return
    named = [one for one in parameters if one.name not in ("self", "cls")]
    for place, one in enumerate(named, 1):
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            yield f"{name}: takes any {'*' if one.kind is one.VAR_POSITIONAL else '**'}"
            continue
        yield f"{name}: takes {one.name}"
        if one.kind is not one.KEYWORD_ONLY:
            yield f"{name}: takes {one.name} at place {place}"
        if one.default is one.empty:
            yield f"{name}: needs {one.name}"
        else:
            yield f"{name}: takes {one.name}, by default {_shown(one.default)}"


def _shown(value: Any) -> str:
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))[:100]


# Settings, signals, RPCs and commands ---------------------------------------------------------------------------------


def facts_of_settings() -> Iterator[str]:
    """Return the round values that each setting accepts while all others have their defaults."""
    from geraft import Config

    for name in (field.name for field in fields(Config)):
        powers = range(-2, 4) if "seconds" in name else range(4, 9) if "bytes" in name else range(5)
        for value in (0, *(10**power for power in powers)):
            try:
                Config(**{name: value})
            except ValueError:
                continue
            yield f"geraft:Config: allows {name}={value:g}"


def facts_of_signals() -> Iterator[str]:
    """Return the arguments of each signal, from its description: `name, name: type; name: type`."""
    from geraft import signals

    for name in signals.__all__:
        for names in re.findall(r"(?:[.;] )((?:\w+, )*\w+): ", getattr(signals, name).__doc__ or ""):
            yield from (f"geraft.signals:{name}: sends {argument}" for argument in names.split(", "))


def facts_of_rpcs() -> Iterator[str]:
    """Return the RPCs for programs without geraft, with the fields of their messages."""
    from geraft.pb import geraft_pb2

    for service in geraft_pb2.DESCRIPTOR.services_by_name.values():
        for method in service.methods:
            rpc = f"rpc {service.full_name}/{method.name}"
            yield f"{rpc}: is there"
            yield from (f"{rpc}: takes {field.name} = {field.number}" for field in method.input_type.fields)
            yield from (f"{rpc}: gives {field.name} = {field.number}" for field in method.output_type.fields)


def facts_of_commands() -> Iterator[str]:
    """Return the commands of the command line with their options and arguments."""
    import click

    from geraft.cli import main

    def walk(command: click.Command, path: str) -> Iterator[str]:
        yield f"{path}: is there"
        arguments = 0
        for one in command.params:
            if isinstance(one, click.Argument):
                arguments += 1
                names = [f"argument {arguments}"]
            else:
                names = [*one.opts, *one.secondary_opts]
            yield from (f"{path}: takes {name}" for name in names)
            if one.required:
                yield f"{path}: needs {names[0]}"
            elif one.default is not None and "UNSET" not in repr(one.default).upper():
                yield f"{path}: takes {names[0]}, by default {_shown(one.default)}"
            if isinstance(one.type, click.Choice):
                yield from (f"{path}: takes {names[0]} {choice}" for choice in one.type.choices)
            if one.envvar:
                yield f"{path}: reads {one.envvar}"
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                if (found := command.get_command(context, name)) is not None:
                    yield from walk(found, f"{path} {name}")

    yield from walk(_group(main), "geraft")


def _group(main: Any) -> Any:
    """Return the group of all commands: `main`, or the group that it calls."""
    import click

    groups = [one for one in [main, *vars(sys.modules[main.__module__]).values()] if isinstance(one, click.Group)]
    return max(groups, key=lambda group: len(group.list_commands(click.Context(group))))


# Databases ------------------------------------------------------------------------------------------------------------


def facts_of_databases() -> Iterator[str]:
    """Return what geraft.db shares with sqlite3, the URLs of the dialect, and the OPTIONS of Django's backend."""
    from django.db.utils import load_backend
    from geraft_django.db.options import DEFAULTS
    from sqlalchemy import make_url

    import geraft.db
    from geraft.db.dialect import PARAMETERS
    from geraft.structures import Structures
    from geraft.testing.cluster import free_addresses

    yield from (f"geraft.db: has {name}" for name in DB_API.split() if hasattr(geraft.db, name))
    with tempfile.TemporaryDirectory() as directory:
        store = geraft.open(directory, Structures, id="n1", members={"n1": free_addresses(1)[0]}, timeout_seconds=30)
        with store, contextlib.closing(geraft.db.connect(store)) as connection:
            for kind, instance in ((sqlite3.Connection, connection), (sqlite3.Cursor, connection.cursor())):
                for name in {*dir(kind), "autocommit"} & {*dir(instance)}:  # sqlite3 has autocommit from Python 3.12 on
                    if not name.startswith("_"):
                        yield f"geraft.db:{kind.__name__}.{name}: is there"

    dialect = make_url("geraft://").get_dialect()
    yield f"sqlalchemy geraft://: has the name {dialect.name}"
    yield f"sqlalchemy sqlite+geraft://: has the name {make_url('sqlite+geraft://').get_dialect().name}"
    yield from (f"sqlalchemy geraft://: takes {name}" for name in PARAMETERS)
    if "transaction_mode" in dialect.connection_characteristics:
        yield "sqlalchemy geraft://: has the execution option transaction_mode"

    yield f"django geraft_django.db: has the vendor {load_backend('geraft_django.db').DatabaseWrapper.vendor}"
    yield from (f"django geraft_django.db: takes {key}, by default {_shown(value)}" for key, value in DEFAULTS.items())


# Interfaces of a running node


def facts_of_a_node() -> Iterator[str]:
    """Return routes and metrics of a node with the installed plugins, the output of commands about it, and the views of
    its log."""
    from geraft import FileRepository, RaftNode, SqliteStorage, plugins, to_raft_app
    from geraft.kv import KeyValueApp, put
    from geraft.testing.cluster import free_addresses

    address, metrics = free_addresses(2)
    os.environ["GERAFT_PROMETHEUS_PORT"] = metrics.rpartition(":")[2]
    plugins.load_plugins()
    with tempfile.TemporaryDirectory() as directory:
        app = to_raft_app(KeyValueApp(), FileRepository(f"{directory}/snapshots"))
        storage = SqliteStorage(f"{directory}/log.db")
        with RaftNode(app, storage, id="n1", bootstrap={"n1": address}) as node:
            node.wait_for_leader(20)
            node.apply(put("k", b"1"), 20)
            node.take_snapshot()
            for path in PATHS:
                status, text = _get(f"http://{address}{path}")
                if status == 200:
                    yield f"http GET {path}: is there"
                if text.startswith('{"openapi"'):
                    yield from _facts_of_routes(json.loads(text))
            yield from _facts_of_metrics(_get(f"http://{metrics}/metrics")[1])
            for command in ("status", "cluster-info", "config get"):
                yield from _facts_of_json(command, "--seeds", address)
        yield from _facts_of_json("log dump", directory)
        yield from _facts_of_views(f"{directory}/log.db")


def _facts_of_json(command: str, *arguments: str) -> Iterator[str]:
    """Return the fields in the output of a command, with those of the first item of each list."""
    from click.testing import CliRunner

    from geraft.cli import main

    def walk(value: Any, path: str) -> Iterator[str]:
        if isinstance(value, list):
            yield from walk(value[0], path) if value else ()
        elif isinstance(value, dict):
            for name, inner in value.items():
                yield f"geraft {command}: prints {path}{name}"
                yield from walk(inner, f"{path}{name}.")

    printed = CliRunner().invoke(_group(main), [*command.split(), *arguments, "--json"]).output
    try:
        documents = [json.loads(printed)]
    except ValueError:  # one JSON value per line
        documents = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
    for document in documents:
        yield from walk(document, "")


def _facts_of_views(log: str) -> Iterator[str]:
    """Return the views that SQL tools can read in the log of a node."""
    with contextlib.closing(sqlite3.connect(log)) as database:
        for view in ("ballot", "batches", "entries", "snapshots"):
            for column in database.execute(f"SELECT * FROM {view} LIMIT 0").description:
                yield f"log.db {view}: has {column[0]}"


def _get(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=20) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, ""
    except OSError, HTTPException:  # a release without HTTP on that path
        return 0, ""


def _facts_of_routes(document: dict[str, Any]) -> Iterator[str]:
    for path, operations in document["paths"].items():
        for method, told in operations.items():
            route = f"http {method.upper()} {path}"
            yield f"{route}: is there"
            yield f"{route}: needs the role {told['x-role'] or 'none'}"
            for parameter in told.get("parameters", ()):
                yield f"{route}: takes {parameter['name']}"
            for kind, body in told.get("requestBody", {}).get("content", {}).items():
                yield f"{route}: takes {kind}"
                for name in body.get("schema", {}).get("properties", ()):
                    yield f"{route}: takes {name}"
            for kind, body in told["responses"]["200"]["content"].items():
                yield f"{route}: gives {kind}"
                for name in body.get("schema", {}).get("properties", ()):
                    yield f"{route}: gives {name}"


def _facts_of_metrics(page: str) -> Iterator[str]:
    kinds = dict(re.findall(r"^# TYPE (geraft_\w+) (\w+)$", page, re.MULTILINE))
    for name, kind in kinds.items():
        yield f"metric {name}: is a {kind}"
    for name, labels in re.findall(r"^(geraft_\w+)\{(.*)\} ", page, re.MULTILINE):
        family = name if name in kinds else re.sub(r"_(bucket|sum|count|total|created)$", "", name)
        yield from (f"metric {family}: has the label {label}" for label in re.findall(r'(\w+)="', labels))


# Records --------------------------------------------------------------------------------------------------------------


def surface(names: set[str]) -> set[str]:
    """Return all facts about the names, and all facts that need no import."""
    return {
        *facts_of_names(names),
        *facts_of_settings(),
        *facts_of_signals(),
        *facts_of_rpcs(),
        *facts_of_commands(),
        *facts_of_a_node(),  # before any other node, as the first one loads the plugins with their settings
        *facts_of_databases(),
    }


def releases() -> dict[str, set[str]]:
    """The recorded facts of each earlier release."""
    return {
        file.name.removesuffix(".txt.gz"): set(gzip.decompress(file.read_bytes()).decode().splitlines())
        for file in sorted(HERE.glob("*.txt.gz"))
    }


def names_in(facts: Iterable[str]) -> set[str]:
    """The names that the facts are about."""
    return {found[0] for fact in facts if (found := re.match(r"[\w.]+:\w+", fact))}


def differences(earlier: set[str], later: set[str]) -> list[str]:
    """Return what a program for the earlier release lacks in the later one, or must do in addition."""
    there = {_subject(fact) for fact in earlier}
    lost = {fact for fact in earlier - later if not _is_need(fact)}
    gone = {_subject(fact) for fact in lost if fact.endswith(": is there")}
    lost = {fact for fact in lost if fact.endswith(": is there") or _subject(fact) not in gone}
    lost = {
        fact for fact in lost if not any(_subject(fact).startswith((f"{one}.", f"{one}:", f"{one} ")) for one in gone)
    }
    return sorted(lost | {fact for fact in later - earlier if _is_need(fact) and _subject(fact) in there})


def _subject(fact: str) -> str:
    return fact.partition(": ")[0]


def _is_need(fact: str) -> bool:
    return fact.partition(": ")[2].startswith("needs ")


def main(release: str = "") -> None:
    """Record the installed geraft as this release; without a name, print the facts that recorded releases are about."""
    with contextlib.suppress(ImportError):
        importlib.import_module("django.conf").settings.configure()  # geraft_django needs settings to be imported
    if not release:
        print("\n".join(surface(names_in(set().union(*releases().values())))))
        return
    lines = "".join(f"{fact}\n" for fact in sorted(surface(released_names())))
    (HERE / f"{release}.txt.gz").write_bytes(gzip.compress(lines.encode(), mtime=0))


if __name__ == "__main__":
    main(*sys.argv[1:])
