"""The lines of `geraft --help` for the verbs of plugins.

Importing the plugins would make the help several times slower, so their docstrings are read from their source files.
"""

from __future__ import annotations

import ast
import re
import sys
import warnings
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import TYPE_CHECKING

from geraft.plugins import VERBS, _package, _wanted_points

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint


def verb_summaries() -> dict[str, str]:
    """Return {verb: summary} for the plugins that are not switched off."""
    summaries: dict[str, str] = {}
    for point in _wanted_points(VERBS):
        if point.name not in summaries:  # of several verbs with one name, the first one runs
            summaries[point.name] = _encodable(_summary(point)) or f"Provided by {_package(point)}."
    return summaries


def _encodable(text: str) -> str:
    """Replace the characters that the standard output can't encode."""
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    return text.encode(encoding, "replace").decode(encoding)


def _summary(point: EntryPoint) -> str:
    """Return the first sentence of the docstring of the verb's function, or else the description of its package.

    Runs no code of the plugin. Returns "" if the plugin has neither text.
    """
    with suppress(Exception):  # the error of a broken plugin is reported when its verb is called
        # click hides the text after \f, and takes \b as a mark for its layout.
        if docstring := _docstring(point.module, point.attr).partition("\f")[0].replace("\b", "").strip():
            return " ".join(re.split(r"(?<=\.)\s+(?=[A-Z])|\n\s*\n", docstring)[0].split())
    descriptions = point.dist.metadata.get_all("Summary") if point.dist is not None else None
    return str(descriptions[0]) if descriptions else ""


def _docstring(module: str, function: str) -> str:
    """Return the docstring of a function that the module defines at its top level; "" if there is none."""
    with warnings.catch_warnings(action="ignore"):  # the parser warns of invalid escape sequences
        statements = ast.parse(_source(module)).body
    for statement in reversed(statements):
        if isinstance(statement, ast.FunctionDef) and statement.name == function:
            return ast.get_docstring(statement, clean=False) or ""
    return ""


def _source(module: str) -> str:
    """Return the source of the module; "" if it is not available."""
    package, *parts = module.split(".")
    spec = find_spec(package)  # with a dotted name, this function would import the package
    for part in parts:
        if spec is not None:
            spec = PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    if spec is None or (get_source := getattr(spec.loader, "get_source", None)) is None:
        return ""
    return get_source(spec.name) or ""
