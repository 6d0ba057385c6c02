"""The manual uses each word with one meaning, marks experimental features, and wraps its lines."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from test_docs import DOCS, PAGES, ROOT

QUALIFIERS = {
    "lease": "read write exclusive claim lock",
    "role": "process raft access membership",
    "page": "web database readiness health metrics status plugin error admin login memory",
}
"""Nouns with several meanings, each with the words that select one meaning. docs/glossary.md explains them."""
COMPOUNDS = ("page store", "page cache", "page map", "page number", "page size", "lease file")
BEFORE_A_NOUN = (
    r"a|an|the|its|their|whose|your|own|this|these|those|every|no|any|another|other|same|of|new|old|empty|damaged|\w+'s"
)
"""Words after which "store" is not a verb."""
COLUMNS_MAX = 120


def without_code_blocks(text: str) -> str:
    return re.sub(r"^ *```.*?^ *```$|<!--.*?-->", "", text, flags=re.MULTILINE | re.DOTALL)


def ambiguous_words(text: str) -> list[str]:
    """Return each ambiguous noun that lacks its qualifier, with the word before it. Names in backticks are exempt."""
    text = re.sub(r"`[^`]*`", "`", without_code_blocks(text))
    text = " ".join(re.sub(r"\]\([^)]*\)|[\[*\"]", "", text).lower().split())
    found = re.findall(rf"\b(?:{BEFORE_A_NOUN}) stores?\b", text)
    for noun, qualifiers in QUALIFIERS.items():
        for use in re.finditer(rf"(\w+|\S)[ -]({noun}s?)\b", text):
            if use[1] not in qualifiers.split() and not text.startswith(COMPOUNDS, use.start(2)):
                found.append(use[0])
    return found


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


def test_only_words_without_a_qualifier_count_as_ambiguous() -> None:
    clear = "A node stores it in the log store, under a [read\nlease](lease.md). The page store has no `role`."
    assert ambiguous_words(clear) == []
    unclear = "## Roles\n\nThe [store](a.md) of this page has a\nlease."
    assert ambiguous_words(unclear) == ["the store", "a lease", "# roles", "this page"]


@pytest.mark.parametrize("page", sorted(PAGES), ids=name_of)
def test_words_with_several_meanings_have_a_qualifier(page: Path) -> None:
    assert ambiguous_words(page.read_text()) == []


@pytest.mark.parametrize("page", sorted(PAGES), ids=name_of)
def test_lines_are_wrapped(page: Path) -> None:
    """Rows of tables, headings, and lines with a single link or code span can't be wrapped."""
    unbreakable = re.compile(r"[|#].*|[ -]*\S*(\[[^]]*\]\(\S*\)|`[^`]*`)\S*")
    lines = without_code_blocks(page.read_text()).splitlines()
    assert [line for line in lines if len(line) > COLUMNS_MAX and not unbreakable.fullmatch(line)] == []


def test_each_experimental_feature_is_marked_where_it_is_described() -> None:
    section = (DOCS / "compatibility.md").read_text().partition("## Stable and experimental features\n")[2]
    listed = set(re.findall(r"^- .*?\]\(([\w-]+\.md)", section.partition("\n## ")[0], re.MULTILINE))
    marked = {page.name for page in DOCS.glob("*.md") if "\n**Experimental.** " in page.read_text()}
    assert listed and listed <= marked
