"""Code and manual have nothing that only Linux has, except in one module."""

from __future__ import annotations

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CHOICES = "geraft/common/platform.py"
ONLY_ON_LINUX = {"geraft/testing/fork_server.py", "geraft/testing/namespaces.py"}
"""Test tools that say so themselves: the first is not used elsewhere, the second makes network namespaces."""


def names_of_linux() -> set[str]:
    """Return what the imitation removes, without importing it: that would remove the names from this process."""
    code = ast.parse((Path(__file__).with_name("imitation") / "sitecustomize.py").read_text())
    for statement in code.body:
        if isinstance(statement, ast.AnnAssign) and ast.unparse(statement.target) == "LINUX_ONLY":
            assert statement.value is not None
            return {name for names in ast.literal_eval(statement.value).values() for name in names.split()}
    raise AssertionError("the imitation has no list of names")


def test_one_module_uses_the_names_that_only_linux_has() -> None:
    names = names_of_linux() | {"fsync"}
    used: dict[str, set[str]] = {}
    for path in (path for folder in ("geraft", "plugins", "examples") for path in (ROOT / folder).rglob("*.py")):
        text = path.read_text()
        if names.isdisjoint(re.findall(r"\.(\w+)", text)):  # parsing each file would take seconds
            continue
        found = {node.attr for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Attribute)} & names
        if found:
            used[str(path.relative_to(ROOT))] = found
    assert {"O_PATH", "fdatasync", "fsync"} <= used.pop(CHOICES)
    assert {file: found for file, found in used.items() if file not in ONLY_ON_LINUX} == {}


def test_commands_for_one_machine_use_the_loopback_address_that_macos_has() -> None:
    pages = {path for folder in ("docs", "examples", "plugins") for path in (ROOT / folder).rglob("*.*")}
    pages = {path for path in pages if path.suffix in (".md", ".py") and "tests" not in path.relative_to(ROOT).parts}
    pages |= {ROOT / "README.md", ROOT / "deploy" / "Procfile"}
    others = {str(path.relative_to(ROOT)) for path in pages if re.search(r"\b127\.0\.0\.(?!1\b)\d", path.read_text())}
    assert others == set()
