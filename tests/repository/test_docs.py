"""The form of the manual: its links, tables, shell commands, drawings and HTML site."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from manual_pages import anchors_of

from geraft import signals

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
COLUMNS_MAX = 120

PAGES = [
    *ROOT.glob("*.md"),
    *DOCS.rglob("*.md"),
    *ROOT.glob("plugins/*/README.md"),
    ROOT / "benchmarks" / "README.md",
    *ROOT.glob("tests/*.md"),
]


def test_no_page_has_the_marks_of_a_merge() -> None:
    marked = [path.name for path in PAGES if re.search(r"^(<{7}|>{7}) ", path.read_text(), re.MULTILINE)]
    assert marked == []


def test_every_table_begins_with_a_header() -> None:
    """Rows after an empty line are shown as plain text."""
    orphan = re.compile(r"\n\n(\|.*\n)(?!\|-)")
    assert [(path.name, row[:40]) for path in PAGES for row in orphan.findall(path.read_text())] == []


def without_code_blocks(text: str) -> str:
    return re.sub(r"^ *```.*?^ *```$|<!--.*?-->", "", text, flags=re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("page", sorted(PAGES), ids=lambda page: str(page.relative_to(ROOT)))
def test_lines_are_wrapped(page: Path) -> None:
    """Rows of tables, headings, and lines with a single link or code span can't be wrapped."""
    unbreakable = re.compile(r"[|#].*|[ -]*\S*(\[[^]]*\]\(\S*\)|`[^`]*`)\S*")
    lines = without_code_blocks(page.read_text()).splitlines()
    assert [line for line in lines if len(line) > COLUMNS_MAX and not unbreakable.fullmatch(line)] == []


def test_each_experimental_feature_is_marked_where_it_is_described() -> None:
    promises = DOCS / "about/compatibility.md"
    section = promises.read_text().partition("## Stable and experimental features\n")[2]
    links = re.findall(r"^- .*?\]\(([\w./-]+\.md)", section.partition("\n## ")[0], re.MULTILINE)
    listed = {(promises.parent / link).resolve() for link in links}
    marked = {page for page in PAGES if "\n**Experimental.** " in page.read_text()}
    assert listed and listed <= marked


def test_drawings_equal_their_descriptions(tmp_path: Path) -> None:
    subprocess.run([sys.executable, ROOT / "tools" / "draw_figures", tmp_path], check=True)
    drawn = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert drawn == {path.name: path.read_text() for path in (DOCS / "figures").iterdir()}


@cache
def links_of(page: Path) -> set[Path]:
    """Return the targets of the page's links within this repository. Fails for a missing target."""
    found = set()
    text = re.sub(r"^```(.*\n)*?```$", "", page.read_text(), flags=re.MULTILINE)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        name, _, heading = target.partition("#")
        if not target.startswith(("http://", "https://")):
            path = (page.parent / name).resolve() if name else page
            assert path.is_file(), f"{page.relative_to(ROOT)}: {target}"
            found.add(path)
            if heading:
                assert heading in anchors_of(path), f"{page.relative_to(ROOT)}: {target}"
    return found


def test_each_page_is_at_most_two_clicks_from_the_first() -> None:
    pages = {path for path in PAGES if path != ROOT / "README.md"}  # replaced by the first page in the site
    first = DOCS / "index.md"
    one_click = links_of(first)
    two_clicks = one_click.union(*(links_of(page) for page in one_click if page.suffix == ".md"))
    assert DOCS / "reference" / "nodes.md" in pages
    assert pages - two_clicks - {first} == set()
    for page in PAGES:
        links_of(page)


def test_pages_link_only_to_pages_of_the_site() -> None:
    """Sphinx rejects other links, but CI does not build the site."""
    site = {*PAGES, *ROOT.glob("*/README.md")}  # the site replaces the root's README by its first page
    sources = site - {ROOT / "README.md"}
    links = [(page, target) for page in sources for target in links_of(page) if target.suffix == ".md"]
    assert [(page, target) for page, target in links if target not in site] == []


@pytest.mark.extended  # imports, reads and writes everything
@pytest.mark.timeout(900)
def test_the_site_is_built_without_a_warning_and_needs_nothing_from_elsewhere(tmp_path: Path) -> None:
    pytest.importorskip("myst_parser", reason="make .venv/docs installs what builds it")
    command = [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "-c", "docs", ".", tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    first = (tmp_path / "docs" / "index.html").read_text()
    for page in PAGES:
        name = page.relative_to(ROOT).with_suffix(".html")
        if page.name != "index.md" and page != ROOT / "README.md":
            text = (tmp_path / name).read_text()
            assert re.findall(r"<(?:script|link|img)[^>]*(?:src|href)=.(?:https?:)?//[^>]*>", text) == [], name
            assert os.path.relpath(name, "docs") in first, f"{name} is not in the list of contents"
    reference = (tmp_path / "docs" / "reference" / "errors.html").read_text()
    anchors = [f"signal-geraft-signals-{name.replace('_', '-')}" for name in signals.__all__]
    assert [anchor for anchor in anchors if f'id="{anchor}"' not in reference] == []
    assert signals.node_started.__doc__ in reference
    assert '"webhook":[' in (tmp_path / "searchindex.js").read_text()


def shell_lines() -> Iterator[tuple[str, str]]:
    """Yield the name of the page and the line, for each line that readers paste into a shell."""
    for page in {*PAGES, *ROOT.glob("*/*.md")}:
        for language, block in re.findall(r"^```(\w+)\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL):
            for line in block.splitlines():
                if language == "sh" or (language in ("console", "text") and line.startswith("$ ")):
                    yield str(page.relative_to(ROOT)), line


@pytest.mark.parametrize(
    "pattern",
    [
        pytest.param(r"(^|\s)#", id="comment"),  # an interactive zsh passes it as arguments
        pytest.param(r"\s%\d|\s&$", id="background job"),  # its number depends on the reader's earlier commands
        pytest.param(r"> ?\S+\.(log|txt)\b", id="hidden output"),
    ],
)
def test_commands_can_be_pasted_into_any_shell(pattern: str) -> None:
    lines = sorted(shell_lines())
    assert ("README.md", "make demo") in lines
    assert [(page, line) for page, line in lines if re.search(pattern, line)] == []


def test_pages_name_releases_by_version_and_not_by_commit() -> None:
    """Links to the sources of other projects may contain a commit."""
    commit = re.compile(r"\b(?=\w*\d)(?=\w*[a-f])(?:[0-9a-f]{7}|[0-9a-f]{40})\b")
    pages = {*PAGES, *ROOT.glob("*/*.md")}
    texts = {str(page.relative_to(ROOT)): re.sub(r"https://\S+", "", page.read_text()) for page in pages}
    assert [(page, found) for page, text in texts.items() for found in commit.findall(text)] == []
