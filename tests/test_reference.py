"""The API reference in docs/reference/ is current and complete, and shows docstrings as they are meant."""

from __future__ import annotations

import inspect
import pkgutil
import re
import sys
from pathlib import Path

import pytest

import geraft

sys.path.append(str(Path(__file__).resolve().parent.parent))

from tools.reference.documents import DIRECTORY, definition_of, generate
from tools.reference.prose import markdown

FILES = {path.name: path.read_text(encoding="utf-8") for path in DIRECTORY.glob("*.md")}
KINDS = {path: kind for text in FILES.values() for kind, path in re.findall(r"^### (\w+) `(.+)`$", text, re.MULTILINE)}


@pytest.mark.interpreter
def test_reference_is_current() -> None:
    generated = generate()
    outdated = [name for name, text in generated.items() if FILES.get(name) != text]
    assert not outdated, "docs/reference/ differs from the docstrings: run `make reference`, and commit the result"
    assert FILES.keys() == generated.keys(), "delete the files that `make reference` does not write"


def test_every_name_of_the_package_is_described() -> None:
    missing = [name for name in geraft.__all__ if f"geraft.{name}" not in KINDS]
    assert not missing, "add these names to docs/reference/contents.toml, and run `make reference`"


@pytest.mark.slow
def test_described_names_can_be_imported_and_have_the_described_parameters() -> None:
    """The generator only parses the sources, so it could misread a decorator or the order of base classes."""
    assert len(KINDS) > 400
    for path, kind in KINDS.items():
        value = pkgutil.resolve_name(":".join(path.rsplit(".", 1)))
        if kind in ("class", "function") and (shown := definition_of(path).parameters()):
            names = [each.partition(":")[0].lstrip("*") for each in shown if each not in ("*", "/")]
            assert names == [name for name in inspect.signature(value).parameters if name[0] != "_"], path


@pytest.mark.parametrize("name", sorted(FILES))
def test_lines_are_wrapped_and_headings_are_unique(name: str) -> None:
    assert [line for line in FILES[name].splitlines() if len(line) > 120 and " " in line] == []
    headings = re.findall(r"^#+ (.*)", FILES[name].lower(), re.MULTILINE)
    assert [heading for heading in headings if headings.count(heading) > 1] == []


@pytest.mark.parametrize(
    ("docstring", "expected"),
    [
        ("See docs/web.md.", "See [docs/web.md](../web.md)."),
        ("2 * 3 * 4 <b> [a] &lt; `a * <b>`", r"2 \* 3 \* 4 \<b> \[a] \&lt; `a * <b>`"),
        ("__init__ calls a(b(1), 2).c() with x=True.", "`__init__` calls `a(b(1), 2).c()` with `x=True`."),
        ('Set the Client to "".', 'Set the `Client` to `""`.'),
        ("Go.\n\na, b: first\nline.\nc: second.", "Go.\n\n- `a`, `b`: first line.\n- `c`: second."),
        ("Limits: none.", "Limits: none."),
        ("Steps:\n1. One.\n2. Two.", "Steps:\n\n1. One.\n2. Two."),
        ("The value is\n0. It stays.", "The value is 0. It stays."),
        (f"{'x' * 117} is 1. Next", f"{'x' * 117}\nis 1. Next"),
        ("Go.\n\n    a = 1\n\n    b = 2", "Go.\n\n```python\na = 1\n\nb = 2\n```"),
        ("Go.\n\n    key  its value", "Go.\n\n```text\nkey  its value\n```"),
    ],
)
def test_docstring_is_converted_to_markdown(docstring: str, expected: str) -> None:
    assert markdown(docstring) == expected
