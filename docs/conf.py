"""Settings of Sphinx, with which `make docs` builds a site from the Markdown files of the repository."""

from __future__ import annotations

import gc
import posixpath
import re
from pathlib import Path
from typing import Any

import geraft

gc.set_threshold(100_000, 50, 50)  # nearly all that is read stays until the end: looking for garbage took a third of it

project = "geraft"
release = version = geraft.__version__
copyright = "geraft contributors"
extensions = ["myst_parser"]

# The tree itself is the source, so links between pages work here, in the site, and in whatever shows Markdown.
root_doc = "docs/index"
include_patterns = ["docs/**.md", "plugins/*/README.md", "tests/*.md", "*/README.md", "*.md"]
exclude_patterns = [
    ".*",
    "build",
    "dist",
    "geraft",
    "proto",
    "README.md",
    "tests/*/**",
    "plugins/*/[!R]*",
    "**.egg-info",
]
html_additional_pages = {"index": "redirect.html"}
templates_path = ["site"]

myst_heading_anchors = 4
myst_enable_extensions = ["colon_fence"]
highlight_language = "text"

html_theme = "furo"
html_title = f"geraft {release}"
html_show_sphinx = False
html_copy_source = False
html_theme_options = {"footer_icons": []}


def linked_pages(page: str, text: str) -> list[str]:
    """Return the pages that the lists in a text of this page link to."""
    items = "".join(re.findall(r"^- .*\n(?:  .*\n)*", text, re.MULTILINE))
    links = re.findall(r"\]\((\S+)\.md\)", items)
    return [posixpath.normpath(posixpath.join(posixpath.dirname(page), link)) for link in links]


def contents(pages: list[str], caption: str = "") -> str:
    options = f":hidden:\n:caption: {caption}" if caption else ":hidden:"
    listed = "\n".join(f"/{page}" for page in pages)
    return f"\n```{{toctree}}\n{options}\n\n{listed}\n```\n"


def with_contents(app: Any, page: str, source: list[str]) -> None:
    """Make the sidebar from the lists of the index pages, and let the first page stand for the README of the tree.

    Each section of the first page is a folder of the sidebar. The index of a folder adds the pages that it lacks.
    """
    text = source[0] = re.sub(r"(?<=\]\()((\.\./)*)README\.md(?=\))", r"\1docs/index.md", source[0])
    if page == root_doc:
        for section in text.split("\n## ")[1:]:
            source[0] += contents(linked_pages(page, section), caption=section.splitlines()[0])
    elif page.endswith("/index"):
        listed = linked_pages(root_doc, Path(app.srcdir, f"{root_doc}.md").read_text())
        source[0] += contents([each for each in linked_pages(page, text) if each not in listed])


def setup(app: Any) -> None:
    app.connect("source-read", with_contents)
