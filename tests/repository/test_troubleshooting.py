"""Each message that docs/troubleshooting.md quotes exists in the source.

A quote is a line of a `text` block, or the first cell of a row in a table whose first column is "message". In a quote,
"..." stands for any text. The other parts must occur in one string of the source, in the same order.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]


def quotes_in(page: str) -> Iterator[str]:
    for block in re.findall(r"^```text\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        yield from block.splitlines()
    for rows in re.findall(r"^\| message \|.*\n\|-.*\n((?:\|.*\n)+)", page, re.MULTILINE):
        yield from (row.split("|")[1].strip(" `") for row in rows.splitlines())


def strings_in(node: ast.AST) -> Iterator[str]:
    """Yield all strings except docstrings. In an f-string, "{}" replaces each value."""
    match node:
        case ast.Expr(value=ast.Constant()):
            return
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
    for child in ast.iter_child_nodes(node):
        yield from strings_in(child)


def is_among(quote: str, strings: Iterable[str]) -> bool:
    parts = [part.strip() for part in quote.split("...") if part.strip()]
    return any(map(re.compile(".*".join(map(re.escape, parts))).search, strings))


@pytest.fixture(scope="module")
def strings() -> set[str]:
    paths = [*ROOT.glob("geraft/**/*.py"), *ROOT.glob("plugins/*/geraft_*/**/*.py")]
    return {text for path in paths for text in strings_in(ast.parse(path.read_text())) if " " in text}


def test_each_section_that_a_message_names_exists(strings: set[str]) -> None:
    sections = {found for text in strings for found in re.findall(r'"([^"]+)" in (docs/[\w/-]+\.md)', text)}
    assert ("Only some machines were restored", "docs/troubleshooting.md") in sections
    assert [(title, page) for title, page in sections if f"# {title}\n" not in (ROOT / page).read_text()] == []


def test_each_quoted_message_exists_in_the_source(strings: set[str]) -> None:
    quotes = list(quotes_in((ROOT / "docs" / "troubleshooting.md").read_text()))
    assert quotes
    assert [quote for quote in quotes if not is_among(quote, strings)] == []


@pytest.mark.parametrize(
    ("quote", "is_found"),
    [
        ("the port ... is in use: stop it", True),
        ("... is in use ...", True),
        ("the port ... is taken", False),
        ("is in use ... the port", False),
        ("A docstring", False),
    ],
)
def test_quote_must_match_the_words_of_a_message_in_their_order(quote: str, is_found: bool) -> None:
    source = '"""A docstring."""\nraise OSError(f"the port {port} is in use:" " stop it")'
    assert is_among(quote, strings_in(ast.parse(source))) == is_found
