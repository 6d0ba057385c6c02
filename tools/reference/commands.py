"""Shows the help of the command line `geraft`, of the verbs of its plugins, and of the commands of sites.

The layout is our own, because that of click and argparse differs between their releases, and depends on the terminal.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
import textwrap
from collections.abc import Iterator
from configparser import ConfigParser
from dataclasses import dataclass

import click

from geraft.admin.command import cluster_options
from geraft.cli import SECTIONS, main

from .prose import anchor, inline, table, wrap
from .sources import ROOT, load, source_files

MANAGEMENT_COMMANDS = "geraft_django.management.commands."
FLASK_COMMANDS = {"import-media": "geraft.cli.media:_import", "export-media": "geraft.cli.media:_export"}
COMMON_OPTIONS = "Common options"


def plugin_verbs() -> dict[str, tuple[click.Command, str]]:
    """Return each verb of the plugins in this repository with its package. Other installed plugins do not count."""
    found = {}
    for path in ROOT.glob("plugins/*/setup.cfg"):
        settings = ConfigParser()
        settings.read(path, encoding="utf-8")
        entries = settings.get("options.entry_points", "geraft.verbs", fallback="")
        for name, target in re.findall(r"(\S+) = (\S+)", entries):
            found[name] = pkgutil.resolve_name(target), path.parent.name
    return dict(sorted(found.items()))


def help_blocks(text: str) -> Iterator[str]:
    """Convert a help text. A paragraph that click does not wrap becomes a code block, after its first line."""
    for paragraph in filter(None, map(str.strip, re.split(r"\n\s*\n|\n(?=\x08\n)", text))):
        if paragraph.startswith("\b"):
            title, _, lines = paragraph.removeprefix("\b\n").partition("\n")
            if lines.startswith(" "):
                yield wrap(inline(f"{title.removesuffix(':')}:"))
            else:
                lines = f"{title}\n{lines}"
            yield f"```text\n{textwrap.dedent(lines).strip()}\n```"
        else:
            yield wrap(inline(paragraph))


def argument_usage(argument: click.Parameter) -> str:
    name = (argument.name or "").upper()
    return argument.metavar or (name if argument.required else f"[{name}]") + ("..." if argument.nargs != 1 else "")


def option_notes(option: click.Option) -> Iterator[str]:
    default = option.to_info_dict()["default"]
    if option.required:
        yield "Required."
    if isinstance(option.show_default, str):
        yield f"Default: {inline(option.show_default)}."
    elif option.show_default and not option.is_flag and default not in (None, "", ()):
        yield f"Default: `{', '.join(map(str, default)) if isinstance(default, list | tuple) else default}`."
    if option.show_envvar:
        yield f"Environment variable: `{option.envvar}`."


def option_item(option: click.Option) -> str:
    usage = " / ".join(", ".join(names) for names in (option.opts, option.secondary_opts) if names)
    if not option.is_flag and not option.count:
        choices = "|".join(getattr(option.type, "choices", ()))
        usage += f" {option.metavar or choices or option.type.name.removesuffix(' range').upper()}"
    text = re.sub(r"\s*\[default: (.*)\]$", r" Default: \1.", " ".join((option.help or "").split()))
    return list_item(usage, " ".join([inline(text), *option_notes(option)]).strip())


def list_item(usage: str, text: str) -> str:
    return wrap(f"`{usage}`: {text}" if text else f"`{usage}`", "- ")


def option_items(command: click.Command) -> dict[str, str]:
    options = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
    return {option.opts[0]: option_item(option) for option in options}


def common_option_items() -> dict[str, str]:
    return option_items(click.command("any")(cluster_options(lambda: None)))


@dataclass
class CommandPages:
    """shared: the parts of help texts that have a section of their own, by its title. Commands link to them."""

    shared: dict[str, str]

    def blocks(self) -> Iterator[str]:
        plugins = plugin_verbs()
        summaries = [(name, summary) for verbs in SECTIONS.values() for name, (_, summary) in verbs.items()]
        summaries += [(name, inspect.cleandoc(verb.help or "").split("\n\n")[0]) for name, (verb, _) in plugins.items()]
        rows = [[f"[`{name}`]({anchor(f'geraft {name}')})", inline(summary)] for name, summary in summaries]
        yield table(["command", "purpose"], rows)
        for title, text in self.shared.items():
            yield from (f"## {title}", *help_blocks(text))
            if title == COMMON_OPTIONS:
                yield "\n".join(common_option_items().values())
        for title, verbs in SECTIONS.items():
            yield f"## {title}"
            for name in verbs:
                yield from self.describe(f"geraft {name}", main.commands[name])
        yield "## Commands of plugins"
        for name, (verb, package) in plugins.items():
            yield from self.describe(f"geraft {name}", verb, f"This command needs the plugin {package}.")
        yield "## Commands of sites"
        for module in sorted(name for name in source_files() if name.startswith(MANAGEMENT_COMMANDS)):
            yield from management_command(module)
        for name, target in FLASK_COMMANDS.items():
            yield from self.describe(f"flask geraft {name}", pkgutil.resolve_name(target))

    def describe(self, path: str, command: click.Command, note: str = "") -> Iterator[str]:
        verbs = command.commands if isinstance(command, click.Group) else {}
        options = option_items(command)
        arguments = [argument_usage(each) for each in command.params if isinstance(each, click.Argument)]
        usage = [path, *(["[OPTIONS]"] if options else []), *arguments, *(["COMMAND"] if verbs else [])]
        yield from (f"### `{path}`", f"```text\n{' '.join(usage)}\n```", note)
        for text in (command.help, command.epilog):
            titles = [title for title, shared in self.shared.items() if shared == text]
            yield from (f"See also [{title}]({anchor(title)})." for title in titles)
            if not titles:
                yield from help_blocks(inspect.cleandoc(text or ""))
        common = [name for name, item in common_option_items().items() if options.get(name) == item]
        items = [item for name, item in options.items() if name not in common]
        if common:
            items.append(f"- {', '.join(f'`{name}`' for name in common)}: see [{COMMON_OPTIONS}](#common-options).")
        if items:
            yield from ("Options:", "\n".join(items))
        for name, verb in sorted(verbs.items()):
            if not verb.hidden:
                yield from self.describe(f"{path} {name}", verb)


def management_command(module: str) -> Iterator[str]:
    """Describe a command of manage.py from its source, which can't be imported without the settings of a site."""
    command = load(module).definitions["Command"]
    yield f"### `manage.py {module.removeprefix(MANAGEMENT_COMMANDS)}`"
    yield from help_blocks(ast.literal_eval(command.members["help"].value or "''"))
    items = []
    for node in ast.walk(command.node):
        match node:
            case ast.Call(ast.Attribute(attr="add_argument"), [ast.Constant(str(name))], keywords) if name != "args":
                given = {each.arg: str(each.value.value) for each in keywords if isinstance(each.value, ast.Constant)}
                value = "" if given.get("action") == "store_true" else given.get("metavar", name.lstrip("-").upper())
                usage = f"{name} {value}".strip() if name.startswith("-") else value
                items.append(list_item(usage, inline(given.get("help", ""))))
    yield "\n".join(items)
