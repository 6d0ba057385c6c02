"""Every error, signal and command is documented."""

from __future__ import annotations

import re
from configparser import ConfigParser
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from geraft import errors, signals
from geraft.calls.shared_signals import NODE_PROCESS_SIGNALS
from geraft.cli import VERBS, main

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"


def headings_of(page: str) -> set[str]:
    return set(re.findall(r"^### (?:\w+ )?`(.+)`$", (DOCS / "reference" / page).read_text(), re.MULTILINE))


def test_every_error_and_signal_is_described() -> None:
    found = {
        f"{module.__name__}.{name}": value.__doc__
        for module in (errors, signals)
        for name, value in vars(module).items()
        if isinstance(value, type if module is errors else signals.NamedSignal)
    }
    assert found.keys() == headings_of("errors.md")
    assert [name for name, description in found.items() if not description] == []


def test_signals_that_other_processes_do_not_get_say_so() -> None:
    sent = [getattr(signals, name) for name in signals.__all__]
    assert {one for one in sent if "Only the process that runs the node gets" in one.__doc__} == NODE_PROCESS_SIGNALS


def every_verb() -> list[tuple[str, ...]]:
    def below(command: click.Command, path: tuple[str, ...]) -> list[tuple[str, ...]]:
        if not isinstance(command, click.Group):
            return [path]
        return [path, *(one for name, inner in command.commands.items() for one in below(inner, (*path, name)))]

    return below(main, ())


@pytest.mark.parametrize("verb", every_verb(), ids=" ".join)
def test_every_verb_has_a_help_with_an_example(verb: tuple[str, ...]) -> None:
    result = CliRunner().invoke(main, [*verb, "--help"])
    assert result.exit_code == 0
    assert f"geraft {' '.join(verb)}".rstrip() in result.output.partition("Example")[2]


def test_every_command_is_described() -> None:
    listed = {heading.split()[1] for heading in headings_of("commands.md") if heading.startswith("geraft ")}
    of_plugins = set()
    for path in ROOT.glob("plugins/*/setup.cfg"):
        settings = ConfigParser()
        settings.read(path)
        of_plugins |= set(re.findall(r"(\S+) =", settings.get("options.entry_points", "geraft.verbs", fallback="")))
    assert of_plugins >= {"audit", "web", "worker"}
    assert listed == VERBS.keys() | of_plugins


def test_every_option_has_a_help() -> None:
    items = re.findall(r"^- (`-.*)", (DOCS / "reference" / "commands.md").read_text(), re.MULTILINE)
    assert any(item.startswith("`--seeds ") for item in items)
    assert [item for item in items if not re.search(r"`:(?! (Default|Required)\b)", item)] == []
