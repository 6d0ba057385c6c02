"""help(geraft) and the docstrings of the packages show what is public, and agree with
docs/internals/architecture.md."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from test_layering import APPLICATIONS, ROOT, TOOLKIT, TOOLS

import geraft
from geraft.testing.cluster import free_addresses

HELP = geraft.__doc__ or ""
GROUPS = {"toolkit": " ".join(TOOLKIT), "applications": APPLICATIONS, "tools": " ".join(TOOLS)}


def listed_in_help(group: str) -> set[str]:
    block = HELP.partition(f"\nThe {group} ")[2].split("\n\n")[1]
    return set(re.findall(r"geraft\.(\w+)", block)) - {"open"}


@pytest.mark.parametrize("group", GROUPS)
def test_help_and_architecture_have_the_groups_of_the_tiers(group: str) -> None:
    block = (ROOT / "docs" / "internals/architecture.md").read_text().partition(f"**The {group}**")[2].split("```")[1]
    names = [name for line in block.splitlines()[1:] for name in line.partition("  ")[0].split(", ")]
    assert {name.rstrip("*") for name in names} == set(GROUPS[group].split()) - {"geraft", "__main__"}
    assert {name.rstrip("*") for name in names if name.endswith("*")} == listed_in_help(group)


def test_each_package_is_listed_for_users_or_says_that_it_is_internal() -> None:
    listed = set().union(*map(listed_in_help, GROUPS))
    reference = "".join(page.read_text() for page in (ROOT / "docs" / "reference").glob("*.md"))
    documented = set(re.findall(r"^## geraft\.(\S+)", reference, re.MULTILINE))
    assert len(documented) > 20
    assert {name.partition(".")[0] for name in documented} <= listed
    for init in (ROOT / "geraft").glob("*/**/__init__.py"):
        name = ".".join(init.parent.relative_to(ROOT / "geraft").parts)
        docstring = ast.get_docstring(ast.parse(init.read_text())) or ""
        assert docstring.startswith("Internal. ") != (name in listed | documented), name


@pytest.mark.slow
def test_example_in_the_help_can_be_pasted_into_the_prompt_and_keeps_its_state(tmp_path: Path) -> None:
    example = textwrap.dedent(HELP[HELP.index("    import geraft") : HELP.index("Users import")])
    pasted = example.replace("127.0.0.1:7001", free_addresses(1)[0])
    for expected in ("1\n", "2\n"):
        command = [sys.executable, "-i"]
        done = subprocess.run(command, input=pasted, cwd=tmp_path, capture_output=True, text=True, timeout=120)
        assert (done.returncode, done.stdout) == (0, expected), done.stderr
