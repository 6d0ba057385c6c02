"""Code outside the core changes the core's state only through the constructor and Raft.step.

The check reads the syntax trees of geraft/ and of the plugins. An expression belongs to the core if it is named `raft`,
or is reached from such an expression through attributes, items and variables. Nothing may be assigned to it. Only the
methods and functions that are listed here as queries may be called, so a new one fails until it is listed.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]

CORE_NAMES = {"raft", "_raft"}
CORE_TYPES = re.compile(r"\b(Raft|RaftState|CheckedRaft|Leadership|FollowerProgress)\b")

QUERY_METHODS = {
    *("copy", "encode", "get", "items", "keys", "values"),
    *("birth_in", "cached", "configuration_at", "has_leases"),
    *("progress_of", "refusal_of", "term_at", "was_promoted_by"),
    *("ahead_us", "clock_ahead_seconds", "due_in_seconds", "running_us", "suspect_after_seconds", "suspects"),
    # Of the RaftView that an extension gets. This test also checks their bodies.
    "term_began_us",
    *("confirming_term", "elected_at", "has_peers", "is_confirmed_by", "is_only_member", "log_holds"),
}
"""Methods of the core's objects that change no state."""

QUERY_FUNCTIONS = {
    *("agreed_index", "describe_created", "is_leader_alive", "holds_acknowledged", "is_quorum", "is_settled"),
    *("answer_follower", "confirming_term", "has_matched", "held_until_seconds", "holds_lease", "read_index"),
    *("implied_heartbeat", "implied_heartbeat_reply", "is_idle", "quiescent_followers"),
    *("committed_configuration_index", "has_minority_of", "has_moved", "find_store_problem", "refusal_of"),
}
"""Functions of geraft.core that take the core or a part of it, and change no state."""

MAY_STEP = {"geraft/runtime/loop/raft_driver.py"}
"""The files that call Raft.step. A node calls it through its RaftDriver, which carries out the effects."""

REFEREE_FIELDS = {"change_began_at", "configuration_reported", "leads_since", "reads_asked", "referee", "removed_by"}
REFEREE_FIELDS |= {"compared", "seen", "server"}
"""Attributes that the simulator adds in its subclass of Raft. They are no state of the core."""

Function = ast.FunctionDef | ast.AsyncFunctionDef


def bindings_in(tree: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield (target, value) for each assignment and loop."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign):
            pairs = [(target, node.value) for target in node.targets]
        elif isinstance(node, ast.AnnAssign | ast.NamedExpr) and node.value is not None:
            pairs = [(node.target, node.value)]
        elif isinstance(node, ast.For | ast.comprehension):
            pairs = [(node.target, node.iter)]
        else:
            continue
        for target, value in pairs:
            if not isinstance(target, ast.Tuple):
                yield target, value
            elif isinstance(value, ast.Tuple) and len(value.elts) == len(target.elts):
                yield from zip(target.elts, value.elts, strict=True)
            else:
                yield from ((element, value) for element in target.elts)


def belongs_to_core(node: ast.expr, aliases: set[str]) -> bool:
    """Return whether the expression is the core or a part of it. aliases: variables and fields of `self` that are."""
    match node:
        case ast.Name(id=name):
            return name in CORE_NAMES or name in aliases
        case ast.Attribute(value=ast.Name(id="self"), attr=name) if f"self.{name}" in aliases:
            return True
        case ast.Attribute(value=owner, attr=name):
            return name in CORE_NAMES or (name not in REFEREE_FIELDS and belongs_to_core(owner, aliases))
        case ast.Subscript(value=inner) | ast.NamedExpr(value=inner):
            return belongs_to_core(inner, aliases)
        case ast.IfExp(body=one, orelse=other):
            return belongs_to_core(one, aliases) or belongs_to_core(other, aliases)
        case ast.Call(func=ast.Attribute(attr="get" | "items" | "values" | "progress_of" | "_raft") as method):
            return belongs_to_core(method, aliases)
    return False


def aliases_in(function: Function, fields: set[str]) -> set[str]:
    """Return `fields`, and the variables and fields of `self` to which the function binds a part of the core."""
    arguments = [*function.args.args, *function.args.kwonlyargs]
    typed = {each.arg for each in arguments if each.annotation and CORE_TYPES.search(ast.unparse(each.annotation))}
    aliases = fields | typed
    bindings = list(bindings_in(function))
    while found := {ast.unparse(target) for target, value in bindings if belongs_to_core(value, aliases)} - aliases:
        aliases |= found
    return aliases


def is_offence(node: ast.AST, aliases: set[str], core_imports: set[str], *, may_step: bool) -> bool:
    """Return whether the node may change the core. core_imports: the names that the file imports from geraft.core."""
    if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
        return belongs_to_core(node.value, aliases) and belongs_to_core(node, aliases)
    if not isinstance(node, ast.Call):
        return False
    if isinstance(node.func, ast.Attribute) and belongs_to_core(node.func.value, aliases):
        name = node.func.attr
        return not (name in QUERY_METHODS or name in REFEREE_FIELDS or (name == "step" and may_step))
    arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
    if not any(belongs_to_core(argument, aliases) for argument in arguments):
        return False
    for called in (node.func, *node.args[:1]):  # the first argument is the function in partial(...) and post(...)
        path = ast.unparse(called).split(".")
        is_core_function = path[0] in core_imports and path[-1].islower()
        if path[-1] in ("setattr", "delattr") or (is_core_function and path[-1] not in QUERY_FUNCTIONS):
            return True
    return False


def offences_in(source: str, *, may_step: bool = False) -> list[str]:
    """Return the places in a module that may change the core, each as "line: code"."""
    tree = ast.parse(source)
    core_imports = {
        alias.asname or alias.name
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("geraft.core")
        for alias in node.names
    }
    offences = set()
    for definition in tree.body:
        functions = [node for node in ast.walk(definition) if isinstance(node, Function)]
        fields = {alias for each in functions for alias in aliases_in(each, set()) if alias.startswith("self.")}
        for function in functions:
            aliases = aliases_in(function, fields)
            for node in ast.walk(function):
                if isinstance(node, ast.expr) and is_offence(node, aliases, core_imports, may_step=may_step):
                    offences.add(f"{node.lineno}: {ast.unparse(node)}")
    return sorted(offences)


def test_state_of_the_core_is_changed_only_by_its_constructor_and_by_step() -> None:
    """To mend a failure, add an event or an argument of the constructor. If the call changes nothing, list it above."""
    paths = [
        *ROOT.glob("geraft/**/*.py"),
        *ROOT.glob("plugins/*/geraft_*.py"),
        *ROOT.glob("plugins/*/geraft_*/**/*.py"),
    ]
    sources = {str(path.relative_to(ROOT)): path.read_text() for path in paths}
    users = {
        name: source
        for name, source in sources.items()
        if not name.startswith("geraft/core/")
        and (re.search(r"raft\b(?<!geraft)", source) or CORE_TYPES.search(source))
    }
    assert users.keys() >= MAY_STEP
    found = [f"{name}:{each}" for name in users for each in offences_in(users[name], may_step=name in MAY_STEP)]
    assert found == []


MODULE = """
from geraft.core import compaction
from geraft.core.roles import become_follower

class Handler:
    def __init__(self, driver):
        self._core = driver.raft

    def handle(self, parts, raft, leader: Leadership):
        {}
"""


@pytest.mark.parametrize(
    "statement",
    [
        "raft.term = 1",
        "parts.raft.store_membership.is_newcomer = True",
        "self._core.commit_index += 1",
        "first, raft.leader_id = 1, ''",
        "del raft.peers.store_ids['2']",
        "leader.heartbeat_at_seconds = 0.0",
        "clock = raft.clock; clock.due_us = 0",
        "if (progress := raft.progress_of('2')): progress.match_index = 0",
        "for progress in leader.progress.values(): progress.inflight.clear()",
        "raft.peers.connected.add('2')",
        "raft.clock.read_clocks(0.0, 0)",
        "raft.step(event)",
        "become_follower(raft, 2, '')",
        "compaction.note_retention(self._core, needed)",
        "setattr(raft, 'term', 1)",
        "life.post(setattr, raft.process, 'is_leaving', True)",
    ],
)
def test_change_from_outside_is_detected(statement: str) -> None:
    assert len(offences_in(MODULE.format(statement))) == 1


@pytest.mark.parametrize(
    "statement",
    [
        "self.term = raft.term",
        "parts.raft = Raft(id='1')",
        "ids = set(raft.peers.connected); ids.add('2')",
        "parts.driver.step(Tick(now_seconds=raft.now))",
        "raft.configuration.members.get(raft.id)",
    ],
)
def test_reading_is_allowed(statement: str) -> None:
    assert offences_in(MODULE.format(statement)) == []
