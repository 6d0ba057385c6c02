"""The files, functions and tests that the pages for contributors name exist."""

from __future__ import annotations

import pkgutil
import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"


def test_every_test_that_the_table_of_the_original_names_exists() -> None:
    named = re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", (ROOT / "tests" / "parity.md").read_text())
    assert len(named) > 30
    for path, name in named:
        assert (ROOT / path).is_file(), path
        assert not name or f"def {name}(" in (ROOT / path).read_text(), f"{path}::{name}"


@pytest.mark.parametrize(("heading", "count"), [("Where is what", 40), ("Threads that read the core", 10)])
def test_every_place_in_the_table_of_the_architecture_exists(heading: str, count: int) -> None:
    table = (DOCS / "internals/architecture.md").read_text().partition(f"## {heading}")[2].partition("\n## ")[0]
    places = re.findall(r"`([\w/-]+\.(?:py|proto))`(?:, `(\w+)`)?", table)
    assert len(places) > count
    for name, symbol in places:
        path = ROOT / name if name.startswith(("plugins/", "proto/")) else ROOT / "geraft" / name
        assert re.search(rf"\b{symbol}\b", path.read_text()), f"{name} has no {symbol}"


def test_every_function_in_the_life_of_a_write_exists() -> None:
    section = (DOCS / "internals/architecture.md").read_text().partition("## Life of a write")[2].partition("\n## ")[0]
    places = re.findall(r"`([\w/]+)\.py`, `([\w.]+)`", section)
    assert len(places) == 12
    for path, name in places:
        assert callable(pkgutil.resolve_name(f"geraft.{path.replace('/', '.')}:{name}"))


@cache
def names_of_tests() -> list[str]:
    sources = "\n".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    return re.findall(r"^def (test_\w*)\(", sources, re.MULTILINE)


def named_so(start: str) -> set[str]:
    """Return the names of all tests with this prefix, in any file."""
    return {name for name in names_of_tests() if re.match(start, name)}


def test_every_rule_of_safety_stands_in_the_hazards_with_tests_that_exist() -> None:
    page = (DOCS / "internals/hazards.md").read_text()
    rules = re.findall(r"^\| (\d+) \|.*\| ([^|]+) \|$", page, re.MULTILINE)
    assert [int(number) for number, _ in rules] == list(range(1, 56))
    numbered = {int(name.split("_")[2]) for name in named_so(r"test_rule_\d")}
    assert numbered <= {int(number) for number, _ in rules}
    for number, tests in rules:
        named = re.findall(r"`((?:plugins/[\w-]+/)?tests/[\w/]+\.py)::(\w+)`", tests)
        assert named, f"rule {number} names no test"
        for path, name in named:
            assert f"\ndef {name}" in (ROOT / path).read_text(), f"{path}::{name}"
    page += (ROOT / "tests" / "proof.md").read_text()
    for path in re.findall(r"`(tests/[\w/]+\.\w+)`", page):
        assert (ROOT / path).is_file(), path
    for name in re.findall(r"`(test_\w+?)_?\.\.\.`", page):
        assert named_so(name), name


def test_every_story_and_every_rule_stands_in_the_reading_order() -> None:
    rows = re.findall(
        r"^\| ([\d.]*) ?\| [^|]+ \| ([^|]*)\| ([\w, ]+) \|$", (ROOT / "tests/README.md").read_text(), re.MULTILINE
    )
    listed = [(name, section) for section, stories, _ in rows for name in re.findall(r"`(\w+)`", stories)]
    sections = {}
    for story in (ROOT / "tests/scenarios").glob("*.txt"):
        opener = re.match(r"(?:#.*\n)+", story.read_text())
        named = re.search(r"\((\d+(?:\.\d+)+)[,)]", opener[0] if opener else "")
        assert named, f"{story.name} does not begin with what happens and the section of the dissertation, as (3.5)"
        sections[story.stem] = named[1]
    assert sorted(listed) == sorted(sections.items())
    rules = {rule for _, _, numbers in rows for rule in numbers.split(", ")}
    assert rules == {name.split("_")[2] for name in named_so("test_rule_")}
