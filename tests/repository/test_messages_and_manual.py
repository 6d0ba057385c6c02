"""The pages and headings that the source names exist, and so do the messages that the page on troubleshooting quotes.

A quote is a line of a `text` block, or the first cell of a row in a table whose first column is "message". In a quote,
"..." stands for any text. The other parts must occur in one string of the source, in the same order.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from manual_pages import anchors_of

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


PAGE = r"(?<![\w/-])(?:docs|plugins)/[\w/-]+\.md"


def missing_places(text: str) -> Iterator[str]:
    """Yield each page, anchor, heading and safety rule that the text names, but the manual lacks."""
    text = re.sub(r"\s*\n\s*(# )?", " ", text)
    for page, anchor in re.findall(rf"({PAGE})(?:#([\w-]+))?", text):
        if not (ROOT / page).is_file():
            yield page
        elif anchor and anchor not in anchors_of(ROOT / page):
            yield f"{page}#{anchor}"
    before = re.findall(rf'"([^"]+)" (?:in|of) ({PAGE})', text)
    behind = [(title, page) for page, title in re.findall(rf'({PAGE}), "?([A-Z][^")]+)[")]', text)]
    for title, page in before + behind:
        heading = rf"(^#+ |\*\*){re.escape(title)}(\.\*\*|$)"
        if (ROOT / page).is_file() and not re.search(heading, (ROOT / page).read_text(), re.MULTILINE):
            yield f"{title} in {page}"
    for page, number in re.findall(rf"({PAGE}), rule (\d+)", text):
        if (ROOT / page).is_file() and f"\n| {number} |" not in (ROOT / page).read_text():
            yield f"rule {number} in {page}"


def test_each_place_that_a_message_names_exists(strings: set[str]) -> None:
    assert any('"Only some machines were restored" in docs/' in text for text in strings)
    assert [place for text in strings for place in missing_places(text)] == []


def test_each_place_that_a_docstring_comment_or_shipped_file_names_exists() -> None:
    patterns = (
        "geraft/**/*.py",
        "plugins/*/geraft_*/**/*.py",
        "plugins/*/*.yml",
        "deploy/**/*",
        "proto/*",
        "setup.cfg",
    )
    paths = [path for pattern in patterns for path in ROOT.glob(pattern) if path.is_file()]
    assert ROOT / "geraft" / "config.py" in paths
    assert [(path.name, place) for path in paths for place in missing_places(path.read_text())] == []


@pytest.mark.parametrize(
    ("text", "missing"),
    [
        ('docs/index.md#start, "Start" in docs/index.md, (docs/internals/hazards.md, rule 1)', []),
        ("See docs/lost.md.", ["docs/lost.md"]),
        ("(docs/index.md#lost)", ["docs/index.md#lost"]),
        ('See "Lost\n    heading" in docs/index.md', ["Lost heading in docs/index.md"]),
        ('(docs/index.md, "Lost")', ["Lost in docs/index.md"]),
        ("(docs/index.md, Lost heading)", ["Lost heading in docs/index.md"]),
        ("(docs/internals/hazards.md, rule 999)", ["rule 999 in docs/internals/hazards.md"]),
    ],
)
def test_missing_place_is_found_in_each_spelling(text: str, missing: list[str]) -> None:
    assert list(missing_places(text)) == missing


def test_each_quoted_message_exists_in_the_source(strings: set[str]) -> None:
    quotes = list(quotes_in((ROOT / "docs" / "operations/troubleshooting.md").read_text()))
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
