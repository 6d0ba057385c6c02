"""Reads the descriptions of settings from the source, and shows them as tables.

A setting is described in one of two places:

    the docstring of a field       The first paragraph goes into the table, and further paragraphs follow the table.
    a list in another docstring    Each item has the form "- NAME: Description."

The default is that of the field or parameter of the same name. A description can state the default in words instead, by
a last sentence "Default: ..." or "Required."
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import NamedTuple

from .prose import inline, markdown, table
from .sources import Definition, docstring_of, find

LIST = re.compile(r"- \w+: ")
STATED_DEFAULT = re.compile(r"\s+(?:Default:\s(.+)|(Required))\.$", re.DOTALL)
NO_DEFAULT = "none"


class Setting(NamedTuple):
    """A row of a table, in Markdown. details: the further paragraphs of the docstring, not yet converted."""

    default: str
    meaning: str
    details: str


def shown_default(source: str) -> str:
    """Convert the source code of a default value to Markdown."""
    if size := re.fullmatch(r"(\d+) \* (?:MIB|2\*\*20)", source):
        return f"{size[1]} MiB"
    value = ast.literal_eval(source or "None")
    if value in (None, ""):
        return NO_DEFAULT
    return f"`{source}`" if isinstance(value, bool | str) else f"{value:.15g}"


def described_setting(docstring: str, default_source: str, marks: str = "") -> Setting:
    summary, _, details = docstring.partition("\n\n")
    if stated := STATED_DEFAULT.search(summary):
        summary, default = summary[: stated.start()], inline(stated[1] or "required")
    else:
        default = shown_default(default_source)
    return Setting(default, marks + inline(summary), details)


def marks_of(field: Definition) -> str:
    """Return the mark that the declaration of a field of Config implies."""
    declaration = ast.unparse(field.node)
    return "*start*. " if "_fixed(" in declaration else "*cluster*. " if "cluster=True" in declaration else ""


def settings_in(source: str) -> dict[str, Setting]:
    """Return the settings that a module, class, function or constant describes, by their names."""
    definition = find(source)
    found = {}
    defaults = {}
    if definition:
        defaults = {each.partition(":")[0]: each.partition(" = ")[2] for each in definition.parameters()}
        for name, field in definition.fields.items():
            if field.doc:
                found[name] = described_setting(field.doc, field.default, marks_of(field))
    for paragraph in filter(LIST.match, docstring_of(source).split("\n\n")):
        for item in f"\n{paragraph}".split("\n- ")[1:]:
            name, _, text = item.partition(": ")
            found[name] = described_setting(text, defaults.get(name, ""))
    return found


def without_settings(docstring: str) -> str:
    """Remove each list of settings from a docstring, together with a paragraph that introduces it."""
    kept: list[str] = []
    for paragraph in docstring.split("\n\n"):
        if not LIST.match(paragraph):
            kept.append(paragraph)
        elif kept[-1].endswith(":"):
            kept.pop()
    return "\n\n".join(kept)


def settings_blocks(sources: list[str], names: list[str]) -> Iterator[str]:
    """Yield the table of the named settings, or of all that the sources describe, and then their details.

    A name in upper case also selects the field of that name in lower case. Raises LookupError.
    """
    known = {name: setting for source in sources for name, setting in settings_in(source).items()}
    rows = {}
    for name in names or known:
        if not (setting := known.get(name) or known.get(name.lower())):
            raise LookupError(f"the setting {name} has no description in {' or '.join(sources)}")
        rows[name] = setting
    if all(row.default == NO_DEFAULT for row in rows.values()):
        yield table(["name", "meaning"], [[f"`{name}`", row.meaning] for name, row in rows.items()])
    else:
        cells = [[f"`{name}`", row.default, row.meaning] for name, row in rows.items()]
        yield table(["name", "default", "meaning"], cells)
    if details := [markdown(row.details, label=f"**`{name}`**") for name, row in rows.items() if row.details]:
        yield from ("Further details:", "\n".join(details))
