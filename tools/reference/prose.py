"""Converts docstrings to Markdown.

A docstring is plain text with these conventions: an indented paragraph is an example, a line that begins with "name: "
describes an argument, a line that begins with "- " or "1. " is a list item, and backticks enclose code.
"""

from __future__ import annotations

import ast
import posixpath
import re
import textwrap
from collections.abc import Collection, Iterable, Iterator
from itertools import groupby

from .sources import load

WIDTH = 120
NAMES = r"\w+(?:, \w+)*"
MARKER = r"- |\d+\. "
ARGUMENTS = r"\((?:[^()`]|\((?:[^()`]|\([^()`]*\))*\))*\)"
"""Parentheses with up to two more levels of parentheses inside."""
INLINE = re.compile(
    rf"""(?P<code>`[^`]+`)
    | (?P<document>\b(?:docs|plugins)/[\w/-]+\.md(?:\#[\w-]+)?)
    | (?P<literal>\b\w+://[^\s"]*[\w/] | (?<![\w"])b?"[^\s"`]*"(?!\w) | --\w[\w-]* | (?:@|\*\*|\*\.)\w+(?:\.\w+)*
        | (?<!\S)\.[\w-]+\*\.\w+ | \b\w+(?:\.\w+)+:[A-Za-z]\w*)
    | (?P<word>\w+(?:[./-]\w+|{ARGUMENTS})*(?:=(?:\w+(?:\.\w+)*|"[^"`]*"))?)
    | (?P<special>[\\*<\[|~$`]|&(?=\#?\w+;))""",
    re.VERBOSE,
)
LOOKS_LIKE_CODE = re.compile(r"[_(=]|[a-zA-Z]\w\.[a-zA-Z]|^[A-Z][a-z]+[A-Z][a-z]|\wError$|^(None|True|False)$")
CLASSES = {
    name
    for module in ("geraft", "geraft.db", "geraft.errors", "geraft.feeds", "geraft.structures")
    for name in load(module).public_names()
    if name.istitle()
}
"""Classes such as Client and Set. At the beginning of a sentence, they can't be told from ordinary words."""


def inline(text: str) -> str:
    """Mark identifiers as code, link the documents of the manual, and escape all that Markdown would interpret."""

    def convert(found: re.Match[str]) -> str:
        part = found[0]
        if found["document"]:
            return f"[{part}]({posixpath.relpath(part, 'docs/reference')})"
        is_class = part in CLASSES and re.search(r"[^.:] $|\($", found.string[: found.start()])
        if is_class or found["literal"] or (found["word"] and LOOKS_LIKE_CODE.search(part)):
            return f"`{part}`"
        return f"\\{part}" if found["special"] else part

    return INLINE.sub(convert, " ".join(text.split()))


def wrap(markdown: str, marker: str = "") -> str:
    """Wrap a paragraph or list item, but not within code or links, and not before a word that would begin a block."""
    unbreakable = r"`[^`]+`|\[[^][]+\]\(| (?=(?:[-+=#]+|\d+[.)])(?: |$)|>)"
    glued = re.sub(unbreakable, lambda found: found[0].replace(" ", "\0"), " ".join(markdown.split()))
    wrapper = textwrap.TextWrapper(WIDTH, marker, " " * len(marker), break_long_words=False, break_on_hyphens=False)
    return wrapper.fill(glued).replace("\0", " ")


def table(header: list[str], rows: Iterable[list[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |".replace("|  |", "| |") for cells in (header, *rows)]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])


def anchor(heading: str) -> str:
    return "#" + re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def example(text: str) -> str:
    text = textwrap.dedent(text)
    try:
        ast.parse(text.replace(", ...}", "}"))
    except SyntaxError:
        return f"```text\n{text}\n```"
    return f"```python\n{text}\n```"


def split_items(paragraph: str, arguments: Collection[str]) -> Iterator[str]:
    """Split a paragraph before each list item and each description of an argument."""
    start = 0
    for found in re.finditer(rf"\n(?=- )|(?<=[.:])\n(?={MARKER})|(?<=[.;])\s(?=({NAMES}):\s)", paragraph):
        if not found[1] or names_arguments(found[1], arguments):
            yield paragraph[start : found.start()].removesuffix(";")
            start = found.end()
    yield paragraph[start:]


def names_arguments(names: str, arguments: Collection[str]) -> bool:
    """Distinguish "timeout: " from the beginning of a sentence, such as "Optional: "."""
    return names.islower() or names.partition(",")[0] in arguments


def blocks(docstring: str, arguments: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield the list marker, if any, and the unwrapped Markdown of each paragraph, list item and example."""
    for is_example, paragraphs in groupby(re.split(r"\n{2,}", docstring), lambda each: each.startswith("    ")):
        if is_example:
            yield "", example("\n\n".join(paragraphs))
            continue
        for item in (item for paragraph in paragraphs for item in split_items(paragraph, arguments)):
            if found := re.match(MARKER, item):
                yield found[0], inline(item[found.end() :])
            elif (found := re.match(rf"({NAMES}):\s", item)) and names_arguments(found[1], arguments):
                yield "- ", re.sub(r"\w+", r"`\g<0>`", found[1]) + ": " + inline(item[found.end() :])
            else:
                yield "", inline(item)


def markdown(docstring: str, arguments: Collection[str] = (), *, label: str = "") -> str:
    """Convert a docstring. With a label, the result is one list item that begins with the label."""
    indent = "  " if label else ""
    result, previous_marker = "", ""
    for marker, text in blocks(docstring, arguments):
        if label and not result:
            result = wrap(f"{label}: {text}" if text else label, "- ")
            continue
        result += "\n" if marker and previous_marker else "\n\n"
        result += textwrap.indent(text, indent) if text.startswith("```") else wrap(text, indent + marker)
        previous_marker = marker
    return result.strip("\n")


def without_map_of_files(docstring: str) -> str:
    """Cut the docstring of a module at its first table that is not indented, which is meant for maintainers."""
    return re.split(r"\n\n(?=[\w./]+  )", docstring)[0]
