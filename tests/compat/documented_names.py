"""Reads the names that the manual shows, and finds them in the sources. As a program, it prints the list of a release.

Each line of a list has one name, and after a colon its parameters or options:

    geraft.Client.read: request consistency
    command geraft serve: --id --listen
    setting DIRECTORY
    metric geraft_role
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from tools.reference.documents import DIRECTORY
from tools.reference.sources import ROOT, Definition, find, source_files

Names = dict[str, list[str]]
"""The parameters or options of each name."""

GUIDES = ("README.md", "docs/**/*.md", "plugins/*/README.md")
PACKAGE = r"geraft(?:_(?:audit|django|flask|jobs|otel|prometheus|web))?"


def names_of_api(page: str) -> Iterator[str]:
    """Yield the names that a page of the reference describes, and their own and inherited members."""
    for path, text in re.findall(r"^### \w+ `(\S+)`\n(.*?)(?=^###? |\Z)", page, re.MULTILINE | re.DOTALL):
        yield path
        lists = re.findall(r"\n\n(?:Methods:|See\s\[`\w+`\]\(\S+\)\sfor)(\s\[?`.*?\.)$", text, re.MULTILINE | re.DOTALL)
        members = re.findall(r"^(?:- \*\*`|#### `\w+\.)(\w+)`", text, re.MULTILINE)
        yield from (f"{path}.{member}" for member in members + re.findall(r"`(\w+)`", "".join(lists)))


def names_of_guide(page: str) -> Iterator[str]:
    """Yield the imports of a page, and its dotted names. Some of these are names of files, loggers or attributes."""
    for module, names in re.findall(rf"from ({PACKAGE}[\w.]*) import (\([^)]*\)|[\w, ]+)", page):
        yield from (f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names))
    yield from re.findall(rf"(?<![\w./-]){PACKAGE}(?:\.\w+)+", page)
    yield from re.findall(rf"import ({PACKAGE})\b", page)


def names_of_listings(pages: Mapping[str, str]) -> Names:
    """Return the settings, metrics and commands. pages: the text of each file of the reference by its name."""
    names: Names = {}
    for kind in ("setting", "metric"):
        names |= {f"{kind} {name}": [] for name in re.findall(r"^\| `(\S+)` \|", pages[f"{kind}s.md"], re.MULTILINE)}
    for command, text in re.findall(
        r"^### `(.*?)`\n(.*?)(?=^###? |\Z)", pages["commands.md"], re.MULTILINE | re.DOTALL
    ):
        usages = " ".join(re.findall(r"^- (`-.*?`)(?::|$)", text, re.MULTILINE))
        names[f"command {command}"] = re.findall(r"(?<=[` ])--?[a-z][\w-]*", usages)
    return names


def definition_at(path: str) -> Definition | None:
    """Return the definition of a global name, or of a member of a class."""
    owner, _, name = path.rpartition(".")
    if owner in source_files():
        return find(path)
    ancestry = found.ancestry if (found := find(owner)) else []
    return next((each.members[name] for each in ancestry if name in each.members), None)


def present_keywords(path: str) -> list[str] | None:
    """Return the keyword parameters that a name has in the sources; None if they do not define the name."""
    if path in source_files():
        return []
    if not (definition := definition_at(path)):
        return None
    names = [re.split("[: ]", each)[0] for each in definition.parameters()]
    return [name for name in names[names.index("/") if "/" in names else 0 :] if name.isidentifier()]


def names_of_manual() -> Names:
    """Return the names of the present manual. Their parameters come from the sources, as those of the reference do."""
    reference = {path.name: path.read_text() for path in DIRECTORY.glob("*.md")}
    guides = [path for pattern in GUIDES for path in ROOT.glob(pattern) if path.parent.name != "internals"]
    paths = {name for path in guides for name in names_of_guide(path.read_text())}
    paths |= {name for page in reference.values() for name in names_of_api(page)}
    found = {path: keywords for path in paths if (keywords := present_keywords(path)) is not None}
    return found | names_of_listings(reference)


def parse(text: str) -> Names:
    return {name: parts.split() for name, _, parts in (line.partition(":") for line in text.splitlines())}


if __name__ == "__main__":
    for name, parts in sorted(names_of_manual().items()):
        print(f"{name}: {' '.join(parts)}" if parts else name)
