"""Every error, signal and command is documented."""

from __future__ import annotations

import re
from configparser import ConfigParser
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from geraft import errors, signals
from geraft.calls.shared_signals import PROCESS_SIGNALS
from geraft.cli import VERBS, main

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"


def names_in_tables(page: str) -> dict[str, str]:
    """Return each name at the beginning of a table row of the page, with the rest of the row."""
    rows = re.findall(r"^\| `(\w+)` \|(.*)\|$", (DOCS / page).read_text(), re.MULTILINE)
    return {name: rest.strip() for name, rest in rows}


def test_every_error_is_documented() -> None:
    classes = {name for name, value in vars(errors).items() if isinstance(value, type)}
    assert classes - {"GeraftError"} == names_in_tables("errors.md").keys()


def test_every_signal_is_documented() -> None:
    sent = {name for name, value in vars(signals).items() if isinstance(value, signals.NamedSignal)}
    assert sent
    documented = names_in_tables("toolkit/signals.md")
    assert sent == documented.keys()
    starred = {name for name, rest in documented.items() if "\\*" in rest}
    assert starred == {getattr(signal, "name", "") for signal in PROCESS_SIGNALS} - {"lease_lost"}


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


def test_every_command_is_in_the_table_of_commands() -> None:
    first_column = re.findall(r"^\| (`.*?) \|", (DOCS / "commands.md").read_text(), re.MULTILINE)
    listed = {name for cell in first_column for name in re.findall(r"`(?:geraft )?([\w-]+)", cell)}
    of_plugins = set()
    for path in ROOT.glob("plugins/*/setup.cfg"):
        settings = ConfigParser()
        settings.read(path)
        of_plugins |= set(re.findall(r"(\S+) =", settings.get("options.entry_points", "geraft.verbs", fallback="")))
    assert of_plugins >= {"audit", "web", "worker"}
    assert listed == VERBS.keys() | of_plugins
