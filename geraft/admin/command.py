"""Building blocks of all verbs (subcommands): command groups, parameter types, options, and errors as one line.

Errors go to stderr. The exit code is 2 for wrong arguments and 1 for other errors.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import os
import re
import stat
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import click

from geraft.errors import ConfigError, GeraftError, StorageForeign, Unreachable
from geraft.names import check_id, check_text, checked_address, checked_addresses, checked_members, printable

if TYPE_CHECKING:
    from geraft.admin.site_databases import SiteDatabases
    from geraft.client import Client
    from geraft.security.tls import Tls
    from geraft.sites import Site
    from geraft.web import SiteNames

Verb = TypeVar("Verb", bound=Callable[..., Any])


VERB_SYNONYMS = {
    "add": "add-server",
    "del": "delete",
    "info": "cluster-info",
    "join": "serve",
    "ls": "list",
    "members": "cluster-info",
    "remove": "remove-server",
    "rm": "delete",
    "run": "serve",
    "set": "put",
    "start": "serve",
}
"""Names that other tools use for our verbs. If the user types one, the error message suggests the verb of geraft."""

_NO_ARGUMENTS: Any = getattr(click.exceptions, "NoArgsIsHelpError", ())
"""The error for a group without a verb. Before version 8.2, click raises none and prints the help itself."""


class Failed(Exception):
    """The verb failed. The message is printed for the user."""


def one_line(text: object) -> str:
    """Join the text to one line and escape its control characters for a terminal."""
    return printable(" ".join(str(text).split()))


def print_secret(text: str) -> None:
    """Print text that contains a secret. If the output goes to a file, make that file private first, or raise
    Failed."""
    try:
        descriptor = sys.stdout.fileno()
        mode = os.fstat(descriptor).st_mode
    except AttributeError, OSError:  # the output stays in this process
        mode = 0
    if stat.S_ISREG(mode) and mode & 0o077:
        try:
            os.fchmod(descriptor, mode & 0o700)
        except OSError as error:
            raise Failed(
                f"the output goes to a file that other users can read, and whose mode can't be changed: {error}."
                " Run `chmod 600` for that file, and repeat the command"
            ) from None
    click.echo(text)


def confirm_choice(message: str) -> None:
    """Print which data the command will change. At a terminal, also ask for a confirmation, and raise Failed without
    it. A script continues."""
    click.echo(one_line(f"geraft: {message}"), err=True)
    is_at_terminal = all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))
    if is_at_terminal and not click.confirm("Continue?", err=True):
        raise Failed("nothing was changed")


def for_terminal(value: bytes) -> str:
    """Decode a stored value for a terminal. Keep line breaks and tabs, and escape all other control characters."""
    lines = value.decode(errors="backslashreplace").split("\n")
    return "\n".join("\t".join(map(printable, line.split("\t"))) for line in lines)


class VerbGroup(click.Group):
    """A group of verbs that prints errors as one line, without a traceback."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not _NO_ARGUMENTS and not args and self.no_args_is_help and not ctx.resilient_parsing:
            click.echo(ctx.get_help())
            ctx.exit(2)  # click 8.1 would report success
        return super().parse_args(ctx, args)

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        **extra: Any,
    ) -> Any:
        if not standalone_mode:
            return super().main(args, prog_name, complete_var, standalone_mode=False, **extra)
        atexit.register(gc.freeze)  # spares the garbage collection at exit: a seventh of the time of a short verb
        try:
            exit_code = super().main(args, prog_name, complete_var, standalone_mode=False, **extra)
            sys.stdout.flush()
        except _NO_ARGUMENTS as error:
            click.echo(error.format_message())
            exit_code = 2
        except click.ClickException as error:
            path = error.ctx.command_path if isinstance(error, click.UsageError) and error.ctx else "geraft"
            message = _hide_secrets(error.format_message())
            click.echo(f"{path}: {one_line(message)} (see {path} --help)", err=True)
            exit_code = 2 if isinstance(error, click.UsageError) else 1
        except click.Abort, KeyboardInterrupt:
            click.echo("geraft: interrupted", err=True)
            exit_code = 1
        except BrokenPipeError:  # the reader of the output has closed the pipe, as `head` does
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            exit_code = 1
        except (Failed, GeraftError, OSError) as error:
            message = one_line(error) or type(error).__name__
            if isinstance(error, Unreachable) and error.is_of_all_servers:
                message += ". Does a node run there? --seeds names others"
            click.echo(f"geraft: {_hide_secrets(message)}", err=True)
            exit_code = 1
        sys.exit(exit_code if isinstance(exit_code, int) else 0)

    def resolve_command(
        self, context: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        ours = VERB_SYNONYMS.get(args[0], "")
        if ours in self.commands and self.get_command(context, args[0]) is None:
            context.fail(f"No such command {args[0]!r}: it is called {ours!r} here.")
        return super().resolve_command(context, args)


def _hide_secrets(message: str) -> str:
    """Errors repeat an unexpected argument, and a URL that was taken for a path, which has lost one slash."""
    from geraft.common.urls import without_secrets

    return re.sub(r"\w+:/\S+", lambda url: without_secrets(url[0]), message)


class LazyCommands(MutableMapping[str, click.Command]):
    """Commands by name, each loaded when it is looked up."""

    def __init__(self, modules: Mapping[str, str]) -> None:
        self._verbs: dict[str, click.Command | str] = dict(modules)  # the name of its module until it is loaded

    def __getitem__(self, name: str) -> click.Command:
        verb = self._verbs[name]
        if isinstance(verb, str):
            verb = self._verbs[name] = getattr(importlib.import_module(verb), name.replace("-", "_"))
        return verb

    def __setitem__(self, name: str, verb: click.Command) -> None:
        self._verbs[name] = verb

    def __delitem__(self, name: str) -> None:
        del self._verbs[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._verbs)

    def __len__(self) -> int:
        return len(self._verbs)


class LazyVerbGroup(VerbGroup):
    """A command group that imports only the subcommand (verb) that is called. Printing the help imports no verb.

    The group includes the verbs of plugins.

    sections: the verbs of each help section, by section title. Each verb name maps to (module, summary). The module
    must define a command with the name of the verb.
    """

    def __init__(self, *args: Any, sections: Mapping[str, Mapping[str, tuple[str, str]]], **options: Any) -> None:
        super().__init__(*args, **options)
        self._sections = sections
        self.commands = LazyCommands(
            {name: module for verbs in sections.values() for name, (module, _) in verbs.items()}
        )

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        from geraft.admin.plugin_help import verb_summaries

        added = {name: summary for name, summary in verb_summaries().items() if name not in self.commands}
        width = max(map(len, [*self.commands, *added]))
        for title, verbs in self._sections.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, (_, summary) in verbs.items()])
        if added:
            with formatter.section("Commands of plugins"):
                formatter.write_dl([(one_line(name).ljust(width), one_line(text)) for name, text in added.items()])

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        """Return the verb, or None if there is none of that name. Raises ConfigError if a plugin fails to load its
        verb.
        """
        verb = super().get_command(context, name)
        if verb is not None:
            return verb
        from geraft.plugins import VERBS, find

        added: click.Command | None = find(VERBS, name)
        return added


def convert_or_fail[Checked](
    kind: click.ParamType[Any],
    check: Callable[[], Checked],
    parameter: click.Parameter | None,
    context: click.Context | None,
) -> Checked:
    """Return the result of check(). If it raises ConfigError, report that as an invalid value of the parameter."""
    try:
        return check()
    except ConfigError as error:
        kind.fail(str(error), parameter, context)


if TYPE_CHECKING:
    ParamType = click.ParamType
else:

    class ParamType(click.ParamType):
        """A click.ParamType that accepts a type argument. Before click 8.4, the class itself is not generic."""

        def __class_getitem__(cls, value_type):
            return cls


class NodeIdParam(ParamType[str]):
    """The id of a node."""

    name = "name"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> str:
        return convert_or_fail(self, partial(check_id, value), parameter, context)


class TextParam(ParamType[str]):
    """Text that must be valid UTF-8. The check is needed because the arguments of a process may contain any bytes."""

    name = "text"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> str:
        return convert_or_fail(self, partial(check_text, value, "it"), parameter, context)


class AddressParam(ParamType[str]):
    """An address in the form host:port."""

    name = "host:port"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> str:
        return convert_or_fail(self, partial(checked_address, value), parameter, context)


class AddressesParam(ParamType[tuple[str, ...]]):
    """A list of addresses in the form host:port,host:port,..."""

    name = "host:port,..."

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> tuple[str, ...]:
        if not isinstance(value, str):
            return tuple(value)
        addresses = convert_or_fail(self, partial(checked_addresses, value, "each address"), parameter, context)
        if not addresses:
            self.fail("no address is given", parameter, context)
        return addresses


class GroupParam(ParamType[str]):
    """The name of a Raft group, for processes that run nodes of several groups."""

    name = "name"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> str:
        from geraft.transport.protocol.groups import check_group

        convert_or_fail(self, partial(check_group, value), parameter, context)
        return str(value)


class CredentialsParam(ParamType["Tls"]):
    """Directory with a certificate or token."""

    name = "directory"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> Tls:
        from geraft.security.tls import Tls

        return value if isinstance(value, Tls) else convert_or_fail(self, partial(Tls, str(value)), parameter, context)


class MembersParam(ParamType[dict[str, str]]):
    """A list of members in the form id=host:port,id=host:port,..."""

    name = "id=host:port,..."

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> dict[str, str]:
        if not isinstance(value, str):
            return convert_or_fail(self, partial(checked_members, value), parameter, context)
        from geraft.sites import members_in

        return convert_or_fail(self, partial(members_in, value), parameter, context)


class SettingParam(ParamType[tuple[str, float]]):
    """NAME=VALUE: a setting of Config and a number."""

    name = "NAME=VALUE"

    def convert(
        self, value: Any, parameter: click.Parameter | None, context: click.Context | None
    ) -> tuple[str, float]:
        if isinstance(value, tuple):
            return value
        from geraft.config import typed_number

        name, equals, number = str(value).partition("=")
        malformed = f"{value!r} is not of the form NAME=VALUE"
        if not name or not equals:
            self.fail(f"{malformed}, with a number for VALUE", parameter, context)
        try:
            return name, typed_number(name, number)
        except ValueError as error:
            self.fail(f"{malformed}: {error}", parameter, context)


class DialParam(ParamType[dict[str, str]]):
    """A list of pairs host:port=host:port. Each maps the address of a member to the address to connect to instead."""

    name = "host:port=host:port,..."

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> dict[str, str]:
        if not isinstance(value, str):
            return dict(value)
        dial: dict[str, str] = {}
        for part in filter(None, map(str.strip, value.split(","))):
            address, equals, dialled = part.partition("=")
            if not equals:
                self.fail(f"{part!r} is not of the form host:port=host:port", parameter, context)
            known = AddressParam().convert(address, parameter, context)
            if known in dial:
                self.fail(f"{known!r} is named twice", parameter, context)
            dial[known] = AddressParam().convert(dialled, parameter, context)
        return dial


def describe_user_error(error: Exception) -> str:
    """Describe an exception of the user's code with the line that caused it, instead of a traceback through geraft."""
    ours = ("importlib", "pkgutil", os.path.dirname(os.path.dirname(__file__)))
    frames = [
        one for one in traceback.extract_tb(error.__traceback__) if not any(part in one.filename for part in ours)
    ]
    at = f" ({frames[0].filename}, line {frames[0].lineno})" if frames and not isinstance(error, SyntaxError) else ""
    return f"{type(error).__name__}: {error}{at}"


def make_app(factory: Callable[[], Any]) -> Any:
    """Create the app as app_from_factory does. Raises Failed with the exception of the factory."""
    from geraft.objects.factory import app_from_factory

    try:
        return app_from_factory(factory)
    except GeraftError:
        raise
    except Exception as error:
        raise Failed(f"the app can't be created: {describe_user_error(error)}") from error


@contextmanager
def explain_state_errors(place: object) -> Iterator[None]:
    """Convert an exception of the app to Failed with advice, while the block loads the state stored at `place`."""
    try:
        yield
    except Exception as error:
        is_wrapped = isinstance(error, StorageForeign) and not error.path
        of_app = error.__cause__ if is_wrapped and isinstance(error.__cause__, Exception) else error
        if isinstance(of_app, GeraftError | OSError | click.ClickException | Failed):
            raise
        from google.protobuf.message import DecodeError

        if isinstance(of_app, DecodeError) and not typed_app_name():  # the key-value store is the default app
            raise missing_app(place) from error
        raise Failed(
            f"the app can't load the state in {place}. If it belongs to another app, name that app instead:"
            f" {describe_user_error(of_app)}"
        ) from error


def missing_app(place: object) -> Failed:
    """Return the error for a command without --app that has found the state of an unknown app."""
    return Failed(f"the state in {place} is not that of the default app: name its app with --app MODULE:CLASS")


_APP_NAME = "geraft.app_name"


def typed_app_name() -> str:
    """Return the app as the command line names it, such as "bank:Bank"; "" if it names none."""
    context = click.get_current_context(silent=True)
    return "" if context is None else str(context.meta.get(_APP_NAME, ""))


class AppFactoryParam(ParamType[Callable[[], Any]]):
    """module:name of a class or function that creates the app, imported from the current directory."""

    name = "module:name"

    def convert(
        self, value: Any, parameter: click.Parameter | None, context: click.Context | None
    ) -> Callable[[], Any]:
        if not isinstance(value, str):
            factory: Callable[[], Any] = value
            return factory
        module_name, colon, name = value.partition(":")
        if not colon or not module_name or not name:
            self.fail(f"{value!r} is not of the form module:name", parameter, context)
        if module_name.startswith(".") or "/" in module_name or module_name.endswith(".py"):
            example = module_name.removesuffix(".py").rpartition("/")[2].strip(".") or "bank"
            self.fail(
                f"{module_name!r} is a path, not a module: change to its directory and use {example}:{name}",
                parameter,
                context,
            )
        sys.path.insert(0, os.getcwd())  # as for python -m
        try:
            found: Any = importlib.import_module(module_name)
            for part in name.split("."):
                found = getattr(found, part)
        except (ImportError, AttributeError) as error:
            self.fail(f"{value!r} can't be found: {error}", parameter, context)
        except Exception as error:  # raised by the module's own code
            self.fail(f"{value!r} can't be imported: {describe_user_error(error)}", parameter, context)
        if not callable(found):
            self.fail(f"{value!r} is a {type(found).__name__}, not a class or function", parameter, context)
        if context is not None:
            context.meta[_APP_NAME] = value
        imported: Callable[[], Any] = found
        return imported


def seeds_option[Verb: Callable[..., Any]](verb: Verb) -> Verb:
    return click.option(
        "--seeds",
        type=AddressesParam(),
        envvar="GERAFT_SEEDS",
        show_envvar=True,
        default="127.0.0.1:7001",
        show_default=True,
        callback=_check_seeds,
        help="Addresses of some members. One that answers is enough.",
    )(verb)


def _check_seeds(context: click.Context, option: click.Parameter, seeds: Any) -> Any:
    """Refuse the default address for a site without a directory, because another cluster may listen there."""
    site = current_site()
    if site and not site.directory and context.get_parameter_source("seeds") is click.core.ParameterSource.DEFAULT:
        raise click.UsageError("the site has no data directory: set GERAFT_DIRECTORY, or give --seeds")
    return seeds


def group_option[Verb: Callable[..., Any]](verb: Verb) -> Verb:
    """Add the options --group and --tls-dir, which a verb needs besides the addresses to reach running nodes."""
    return click.option(
        "--group",
        type=GroupParam(),
        default="",
        help="Name of the Raft group, if the nodes' processes run several. With other gRPC tools, send the header"
        ' "geraft-group: NAME".',
    )(tls_option(verb))


def tls_option[Verb: Callable[..., Any]](verb: Verb) -> Verb:
    """Add the option --tls-dir. The verb gets no parameter for it, and calls current_credentials() instead."""
    return click.option(
        "--tls-dir",
        type=CredentialsParam(),
        envvar="GERAFT_TLS_DIR",
        show_envvar=True,
        expose_value=False,
        callback=_keep_tls,
        help="Directory with the certificate or token, as created by geraft certs. Not needed with GERAFT_SECRET.",
    )(verb)


_TLS = "geraft.tls"


def _keep_tls(context: click.Context, parameter: click.Parameter, value: Tls | None) -> None:
    context.meta[_TLS] = value


class SiteCall(NamedTuple):
    """The web site for which the command runs: that of `manage.py geraft`, `flask geraft` or GERAFT_DIRECTORY.

    has_other_seeds: whether GERAFT_SEEDS is set, which overrides the addresses in the site's settings.
    is_from_environment: whether the settings are only those of the variables GERAFT_*.
    databases: the site's own databases, if its settings name them.
    names_in: a function that returns the names of the site's structures in a cluster's object, if they can be known.
    """

    site: Site
    has_other_seeds: bool
    is_from_environment: bool = False
    databases: SiteDatabases | None = None
    names_in: Callable[[Any], SiteNames] | None = None


def current_site_call() -> SiteCall | None:
    """Return the site for which the verb runs, with everything that is known of it; None without a site."""
    context = click.get_current_context(silent=True)
    return context.find_object(SiteCall) if context is not None else None


def current_site() -> Site | None:
    """Return the site if the verb runs as `flask geraft`, as `manage.py geraft`, or for GERAFT_DIRECTORY."""
    call = current_site_call()
    return call.site if call is not None else None


def is_site_from_environment() -> bool:
    """Return whether the verb runs for a site without the site's code, so that its class is unknown."""
    call = current_site_call()
    return call is not None and call.is_from_environment


def current_credentials() -> Tls | None:
    """Return the credentials from --tls-dir, else from the site's secret or GERAFT_SECRET; None without any."""
    from geraft.security.secret import credentials_from

    context, site = click.get_current_context(silent=True), current_site()
    tls = context.meta.get(_TLS) if context is not None else None
    return credentials_from(tls, site.secret if site is not None and tls is None else None)


def client_of(seeds: Sequence[str], timeout_seconds: float, group: str) -> Client:
    """Create a client with the credentials of the running command.

    If the command runs for a web site and the user has named no other seeds, the client accepts only the cluster to
    which the site's directory belongs.
    """
    from geraft.client import Client

    tls, call = current_credentials(), current_site_call()
    if call is not None and not call.has_other_seeds and not group:
        is_typed = click.get_current_context().get_parameter_source("seeds") is click.core.ParameterSource.COMMANDLINE
        if not is_typed and (client := call.site.client(timeout_seconds, tls)) is not None:
            return client
    return Client(seeds, timeout_seconds, group=group, tls=tls)


def cluster_options[Verb: Callable[..., Any]](verb: Verb) -> Verb:
    """Add the options that are needed to reach a cluster: --seeds, --group and --tls-dir."""
    return seeds_option(group_option(verb))


def make_timeout_option(default_seconds: float, help: str) -> Callable[[Verb], Verb]:
    """Return the decorator for --timeout. The verb gets the parameter timeout_seconds."""
    return click.option(
        "--timeout",
        "timeout_seconds",
        type=click.FloatRange(min=0, min_open=True),
        default=default_seconds,
        show_default=True,
        metavar="SECONDS",
        help=help,
    )


def timeout_option[Verb: Callable[..., Any]](verb: Verb) -> Verb:
    """Add the --timeout of verbs that only send short requests."""
    return make_timeout_option(5.0, "Time limit for each answer.")(verb)


def format_members(members: Sequence[tuple[str, str]]) -> str:
    """Format members for --bootstrap; the inverse of MembersParam."""
    return ",".join(f"{member}={address}" for member, address in members)
