"""The reference in docs/reference/ is current and complete, and shows docstrings as they are meant."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).resolve().parents[2]))

from tools.reference.documents import DIRECTORY, Omitted, generate
from tools.reference.prose import markdown
from tools.reference.settings import Setting, described_setting, settings_blocks
from tools.reference.sources import definition_of, load

FILES = {path.name: path.read_text(encoding="utf-8") for path in DIRECTORY.glob("*.md")}
KINDS = {path: kind for text in FILES.values() for kind, path in re.findall(r"^### (\w+) `(.+)`$", text, re.MULTILINE)}
PRINT_PARAMETERS = """
import inspect, json, pkgutil, sys

if sys.argv[1] == "geraft_django":
    from django.conf import settings
    settings.configure()
found = {}
for path, has_parameters in json.load(sys.stdin).items():
    value = pkgutil.resolve_name(":".join(path.rsplit(".", 1)))
    if has_parameters and isinstance(value, type) and "deconstruct" in vars(value):
        value = value.__init__  # Django's @deconstructible adds a __new__ that takes any arguments
    names = inspect.signature(value).parameters if has_parameters else []
    found[path] = [name for name in names if name[0] != "_" and name != "self"]
print(json.dumps(found))
"""
each_package = pytest.mark.parametrize("package", ["geraft", "geraft_django", "geraft_flask"])


@pytest.mark.interpreter
def test_reference_is_current() -> None:
    generated = generate()
    outdated = [name for name, text in generated.items() if FILES.get(name) != text]
    assert not outdated, "docs/reference/ differs from the docstrings: run `make reference`, and commit the result"
    assert FILES.keys() == generated.keys(), "delete the files that `make reference` does not write"


@each_package
def test_every_name_of_the_package_is_described(package: str) -> None:
    missing = [name for name in load(package).public_names() if f"{package}.{name}" not in KINDS]
    assert not missing, "add these names to docs/reference/contents.toml, and run `make reference`"


@pytest.mark.parametrize(("owner", "name"), [("geraft.web", "NOW"), ("geraft.RaftNode", "ask_feed")])
def test_omitted_name_is_not_described_but_must_exist(owner: str, name: str) -> None:
    assert [file for file, text in FILES.items() if f".{name}`" in text] == []
    with pytest.raises(LookupError, match=r"omits \['removed'\]"):
        Omitted({owner: [name, "removed"]})


def described_parameters(path: str) -> list[str]:
    shown = definition_of(path).parameters() if KINDS[path] in ("class", "function") else []
    return [each.partition(":")[0].lstrip("*") for each in shown if each not in ("*", "/")]


@pytest.mark.slow
@each_package
def test_described_names_can_be_imported_and_have_the_described_parameters(package: str) -> None:
    """The generator only parses the sources, so it could misread a decorator or the order of base classes.

    A child process imports the names, because the plugin for Django needs settings and patches the framework.
    """
    assert len(KINDS) > 400
    described = {path: described_parameters(path) for path in KINDS if path.startswith(f"{package}.")}
    if package == "geraft_django" and not find_spec("django.tasks"):  # before Django 6
        del described["geraft_django.tasks.GeraftTasks"]
    command = [sys.executable, "-c", PRINT_PARAMETERS, package]
    printed = subprocess.check_output(command, input=json.dumps(described), text=True, timeout=120)
    assert json.loads(printed) == described


@pytest.mark.parametrize("name", sorted(FILES))
def test_lines_are_wrapped_and_headings_are_unique(name: str) -> None:
    lines = [line for line in FILES[name].splitlines() if not line.startswith("|")]  # a row can't be wrapped
    assert [line for line in lines if len(line) > 120 and " " in line] == []
    headings = re.findall(r"^#+ (.*)", FILES[name].lower(), re.MULTILINE)
    assert [heading for heading in headings if headings.count(heading) > 1] == []


@pytest.mark.parametrize(
    ("docstring", "expected"),
    [
        ("See docs/sites/web-servers.md.", "See [docs/sites/web-servers.md](../sites/web-servers.md)."),
        ("2 * 3 * 4 <b> [a] &lt; `a * <b>`", r"2 \* 3 \* 4 \<b> \[a] \&lt; `a * <b>`"),
        ("__init__ calls a(b(1), 2).c() with x=True.", "`__init__` calls `a(b(1), 2).c()` with `x=True`."),
        ('Set the Client to "".', 'Set the `Client` to `""`.'),
        ("Go.\n\na, b: first\nline.\nc: second.", "Go.\n\n- `a`, `b`: first line.\n- `c`: second."),
        ("Pass shop.state:Shop.", "Pass `shop.state:Shop`."),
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


@pytest.mark.parametrize(
    ("docstring", "in_code", "expected"),
    [
        ("A size.", "16 * MIB", Setting("16 MiB", "A size.", "")),
        ("A count.\n\nMore.", "10_000", Setting("10000", "A count.", "More.")),
        ("A count.", "1_234_567", Setting("1234567", "A count.", "")),
        ("A name.", '""', Setting("none", "A name.", "")),
        ("A name. Default:\nthat of the site.", "None", Setting("that of the site", "A name.", "")),
        ("A path. Required.", '""', Setting("required", "A path.", "")),
    ],
)
def test_default_of_a_setting_is_that_of_the_code_unless_its_description_states_one(
    docstring: str, in_code: str, expected: Setting
) -> None:
    assert described_setting(docstring, in_code) == expected


def test_setting_without_a_description_gets_no_row() -> None:
    with pytest.raises(LookupError, match="the setting SETTING_FORMAT has no description"):
        list(settings_blocks(["geraft.sites.SiteSettings"], ["ROLE", "SETTING_FORMAT"]))
