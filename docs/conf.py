"""Settings of Sphinx, with which `make docs` builds a site from the Markdown files of the repository."""

from __future__ import annotations

import gc
import os
import re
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


def with_contents(_app: object, page: str, source: list[str]) -> None:
    """The tables of the first page are the table of contents, too. It stands for the README of the tree."""
    source[0] = re.sub(r"(?<=\]\()((\.\./)*)README\.md(?=\))", r"\1docs/index.md", source[0])
    if page == root_doc:
        for part in source[0].split("\n## ")[1:]:
            links = re.findall(r"\]\((\S+)\.md\)", part)
            listed = "\n".join("/" + os.path.normpath(f"docs/{link}") for link in links)
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {part.splitlines()[0]}\n\n{listed}\n```\n"


def setup(app: Any) -> None:
    app.connect("source-read", with_contents)
