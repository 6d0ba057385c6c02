"""How `make docs` makes a site of the pages, which stay where they are, and of the docstrings of what is public."""

from __future__ import annotations

import gc
import os
import re
from typing import Any

from blinker import NamedSignal

import geraft

gc.set_threshold(100_000, 50, 50)  # nearly all that is read stays until the end: looking for garbage took a third of it

project = "geraft"
release = version = geraft.__version__
copyright = "geraft contributors"
extensions = ["myst_parser", "sphinx.ext.autodoc"]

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
suppress_warnings = ["ref.python"]  # a class that stands under two names is the same one
highlight_language = "text"

html_theme = "furo"
html_title = f"geraft {release}"
html_show_sphinx = False
html_copy_source = False
html_theme_options = {"footer_icons": []}

autodoc_default_options = {"members": True, "show-inheritance": True}
autodoc_member_order = "groupwise"
autodoc_typehints = "signature"
autodoc_typehints_format = "short"
autodoc_preserve_defaults = True
autodoc_use_type_comments = False  # there are none, and to look takes long
python_use_unqualified_type_names = True
add_module_names = False
maximum_signature_line_length = 90


def in_rst(_app: object, what: str, _name: str, thing: object, _options: object, lines: list[str]) -> None:
    """Our docstrings are plain text: examples are indented by four, parameters stand as "name: what it is"."""
    if isinstance(thing, NamedSignal):  # autodoc ignores the docstring of an instance
        lines[:] = [thing.__doc__ or ""]
    paragraphs = re.split(r"\n{2,}", "\n".join(lines).strip("\n"))
    if what == "module":  # the rest is a map of its files
        del paragraphs[1:]
    lines.clear()
    is_code = False
    for paragraph in paragraphs:
        if paragraph.startswith("    "):
            lines += [*([] if is_code else ["::", ""]), *paragraph.splitlines(), ""]
            is_code = True
            continue
        is_code = False
        for part in re.split(r"\n(?=\w+(?:, \w+)*: )", paragraph):
            text = re.sub(r"([\\*_|`])", r"\\\1", " ".join(part.split()))
            text = re.sub(r"\\`([^`]+)\\`", lambda code: f"``{code[1].replace(chr(92), '')}``", text)
            text = re.sub(r"(^|(?<=\. ))([\w\\]+(?:, [\w\\]+)*): ", r"\1**\2**: ", text)
            lines += [text, ""]


def with_contents(_app: object, page: str, source: list[str]) -> None:
    """The tables of the first page are the table of contents, too. It stands for the README of the tree."""
    source[0] = re.sub(r"(?<=\]\()((\.\./)*)README\.md(?=\))", r"\1docs/index.md", source[0])
    if page == root_doc:
        for part in source[0].split("\n## ")[1:]:
            links = re.findall(r"\]\((\S+)\.md\)", part)
            listed = "\n".join("/" + os.path.normpath(f"docs/{link}") for link in links)
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {part.splitlines()[0]}\n\n{listed}\n```\n"


def with_signals(_app: object, page: str, source: list[str]) -> None:
    """Append each signal to its page of the reference, as automodule skips instances."""
    if page == "docs/reference/errors":
        for name in geraft.signals.__all__:
            source[0] += f"\n```{{eval-rst}}\n.. autodata:: geraft.signals.{name}\n   :no-value:\n```\n"


def setup(app: Any) -> None:
    app.connect("autodoc-process-docstring", in_rst)
    app.connect("source-read", with_contents)
    app.connect("source-read", with_signals)
