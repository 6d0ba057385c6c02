"""Each name that the manual of 0.8.0 shows still exists, unless the changelog has an upgrade step for it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from documented_names import ROOT, Names, names_of_listings, parse, present_keywords
from upgrade_steps import steps_after

from tools.reference.documents import generate

RELEASE = "0.8.0"
NAMES = parse(Path(__file__).with_name(f"names-{RELEASE}.txt").read_text())


@pytest.fixture(scope="module")
def listed() -> Names:
    """The settings, metrics and commands of the present sources."""
    return names_of_listings(generate())


def lost(names: Names, listed: Names, changelog: str) -> list[str]:
    """Return the names, parameters and options that are gone, and that no upgrade step shows as code.

    A step must show the last part of a name, together with its class if it is a member. The step for a module or a
    class covers its content.
    """
    steps = [set(re.findall(r"[\w-]+", " ".join(step.split("`")[1::2]))) for step in steps_after(RELEASE, changelog)]
    gone: dict[str, set[str]] = {}
    for name, parts in names.items():
        present = listed.get(name) if " " in name else present_keywords(name)
        *owners, last = re.split(r"[. ]", name)
        words = {last, *(owner for owner in owners[-1:] if owner[0].isupper())}
        if present is not None:
            gone |= {f"{name}: {part}": {last, part} for part in parts if part not in present}
        elif not any(name.startswith((f"{other}.", f"{other} ")) for other in gone):
            gone[name] = words
    return [name for name, words in gone.items() if not any(words <= step for step in steps)]


def test_documented_names_exist_or_have_an_upgrade_step(listed: Names) -> None:
    assert len(NAMES) > 1500
    missing = lost(NAMES, listed, (ROOT / "CHANGELOG.md").read_text())
    assert missing == [], 'restore these names, or name them under "Action needed" in CHANGELOG.md'


@pytest.mark.parametrize(
    ("line", "step"),
    [
        ("geraft.gone", "Do not import `geraft.gone`."),
        ("geraft.Gone", "Replace `Gone`."),
        ("geraft.Client.gone", "Replace `Client.gone()`."),
        ("geraft.Client.read: gone", "Do not pass `gone` to\n  `read()`."),
        ("setting GONE", "Remove `GONE`."),
        ("metric geraft_gone", "Remove `geraft_gone`."),
        ("command geraft gone", "Replace `geraft gone`."),
        ("command geraft serve: --gone", "Replace `geraft serve --gone`."),
    ],
)
def test_lost_name_needs_a_step_of_a_later_release(listed: Names, line: str, step: str) -> None:
    changelog = "## [Unreleased]\n\n### {}\n\n- {}\n\n## [0.8.0]\n\n### Action needed\n\n- {}\n"
    assert lost(parse(line), listed, changelog.format("Action needed", step, "")) == []
    assert lost(parse(line), listed, changelog.format("Action needed", "Replace `other`.", step)) == [line]
    assert lost(parse(line), listed, changelog.format("Changed", step, "")) == [line]
