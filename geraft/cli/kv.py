"""geraft kv: reads and writes the key-value store of a cluster."""

from __future__ import annotations

import base64
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Literal

import click

from geraft.admin.command import Failed, TextParam, VerbGroup, client_of, cluster_options, for_terminal, timeout_option
from geraft.admin.survey import other_app_than_kv
from geraft.names import printable

if TYPE_CHECKING:
    from geraft.client import Client
    from geraft.kv.commands import CommandReply

CONSISTENCIES = ("linearizable", "lease", "stale")

consistency_option = click.option(
    "--consistency",
    type=click.Choice(CONSISTENCIES),
    default="linearizable",
    show_default=True,
    help="linearizable: the latest value. lease: the same, if clocks drift less than configured. stale: the value on"
    " one node, which may be old.",
)


@click.group(cls=VerbGroup)
def kv() -> None:
    """Read and write the key-value store that `geraft serve` runs.

    \b
    Example
      geraft kv put --seeds 127.0.0.1:7001,127.0.0.1:7002 color green
      geraft kv get --seeds 127.0.0.1:7001,127.0.0.1:7002 color
    """


@kv.command()
@click.argument("key", type=TextParam())
@click.argument("value")
@cluster_options
@timeout_option
def put(key: str, value: str, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """Set KEY to VALUE. Use - to read the value from stdin.

    \b
    Example
      geraft kv put color green
      geraft kv put picture - < picture.png
    """
    from geraft.kv import commands

    reply = _write(commands.put(key, _bytes(value)), seeds, group, timeout_seconds)
    click.echo("replaced" if reply.done else "added")


@kv.command()
@click.argument("key", type=TextParam())
@cluster_options
@timeout_option
@consistency_option
def get(
    key: str,
    seeds: tuple[str, ...],
    group: str,
    timeout_seconds: float,
    consistency: Literal["linearizable", "lease", "stale"],
) -> None:
    """Print the value of KEY. Exits with 1 if the key does not exist.

    A pipe or file gets the exact bytes. On a terminal, control characters are escaped as in Python (\\x1b).

    \b
    Example
      geraft kv get color
    """
    from geraft.kv import commands

    with _client_of_store(seeds, timeout_seconds, group) as client:
        value = commands.decode_value(client.read(commands.get(key), consistency=consistency))
    if value is None:
        raise Failed(f"there is no key {key!r}")
    if sys.stdout.isatty():
        click.echo(for_terminal(value))
    else:
        sys.stdout.buffer.write(value)


@kv.command()
@click.argument("key", type=TextParam())
@cluster_options
@timeout_option
def delete(key: str, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """Delete KEY. Exits with 1 if it does not exist.

    \b
    Example
      geraft kv delete color
    """
    from geraft.kv import commands

    if not _write(commands.delete(key), seeds, group, timeout_seconds).done:
        raise Failed(f"there is no key {key!r}")
    click.echo("deleted")


@kv.command()
@click.argument("key", type=TextParam())
@click.argument("value")
@click.option("--expect", default=None, help="Present value of the key.  [default: the key must not exist]")
@cluster_options
@timeout_option
def cas(key: str, value: str, expect: str | None, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """Compare and set: set KEY to VALUE if KEY has the expected value.

    Exits with 1 if it has another value.

    \b
    Example: create a key, then change it unless another client has changed it
      geraft kv cas color green
      geraft kv cas color red --expect green
    """
    from geraft.kv import commands

    command = commands.compare_and_set(key, None if expect is None else _bytes(expect), _bytes(value))
    if not _write(command, seeds, group, timeout_seconds).done:
        raise Failed(f"{key!r} exists already" if expect is None else f"the value of {key!r} is not {expect!r}")
    click.echo("set")


@kv.command("list")
@click.argument("prefix", type=TextParam(), default="")
@click.option("--limit", type=click.IntRange(min=0), default=0, help="Maximum number of keys; 0 for all.")
@click.option(
    "--after", type=TextParam(), default=None, help="Continue after this key, the last one of an earlier list."
)
@cluster_options
@timeout_option
@consistency_option
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON per key.")
def list_(
    prefix: str,
    limit: int,
    after: str | None,
    seeds: tuple[str, ...],
    group: str,
    timeout_seconds: float,
    consistency: Literal["linearizable", "lease", "stale"],
    as_json: bool,
) -> None:
    """Print the keys that begin with PREFIX, with their values.

    Each line has a key and its value, separated by a tab. Line breaks and control characters are escaped as in Python
    (\\n, \\x1b).

    \b
    Example
      geraft kv list user/ --limit 10
      geraft kv list user/ --limit 10 --after user/ann
      geraft kv list --json | jq -r .value
    """
    from geraft.kv import read_pairs

    with _client_of_store(seeds, timeout_seconds, group) as client:
        for key, value in read_pairs(client, prefix, after=after, limit=limit, consistency=consistency):
            if as_json:
                click.echo(json.dumps({"key": key, **_json_value(value)}))
            else:
                click.echo(f"{printable(key)}\t{printable(value.decode(errors='backslashreplace'))}")


@kv.command()
@click.argument("prefix", type=TextParam(), default="")
@cluster_options
@timeout_option
@click.option(
    "--after",
    type=click.IntRange(min=0),
    default=None,
    help="Continue after this entry, from the last line of an earlier --json.",
)
@click.option("--idle", "idle_seconds", type=click.FloatRange(min=0), help="End after this time without a change.")
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON per change.")
def watch(
    prefix: str,
    seeds: tuple[str, ...],
    group: str,
    timeout_seconds: float,
    after: int | None,
    idle_seconds: float | None,
    as_json: bool,
) -> None:
    """Print changes of the keys that begin with PREFIX.

    Each line has a key and its new value, separated by a tab, or only the key if it was deleted. Runs until
    interrupted. Exits with 1 if changes were lost.

    \b
    Example
      geraft kv watch user/
    """
    from geraft.kv import watch as watch_keys
    from geraft.watches.watch import FellBehind

    with _client_of_store(seeds, timeout_seconds, group) as client:
        changes = watch_keys(client, prefix, after=after, timeout_seconds=idle_seconds)
        change: Any
        try:
            for change in changes:
                if isinstance(change, FellBehind):
                    raise Failed(
                        "changes since that entry are no longer available: list the keys, then watch without --after"
                    )
                key, value, _ = change
                if as_json:
                    shown = {"deleted": True} if value is None else _json_value(value)
                    click.echo(json.dumps({"key": key, **shown, "after": changes.index}))
                else:
                    shown_value = "" if value is None else f"\t{printable(value.decode(errors='backslashreplace'))}"
                    click.echo(f"{printable(key)}{shown_value}")
        except KeyboardInterrupt:
            pass


def _json_value(value: bytes) -> dict[str, str]:
    """Return the value as text if it is valid UTF-8, else in base64."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode()}


def _bytes(value: str) -> bytes:
    return sys.stdin.buffer.read() if value == "-" else value.encode(errors="surrogateescape")


@contextmanager
def _client_of_store(seeds: tuple[str, ...], timeout_seconds: float, group: str) -> Iterator[Client]:
    """Yield a client of the key-value store.

    Raises Failed if the cluster runs another app, because a key-value command would stay in that app's log.
    """
    with client_of(seeds, timeout_seconds, group) as client:
        if other := other_app_than_kv(client):
            raise Failed(f"the cluster holds a {other}, not a key-value store: geraft data shows structures")
        yield client


def _write(command: bytes, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> CommandReply:
    from geraft.kv import commands

    with _client_of_store(seeds, timeout_seconds, group) as client:
        reply = commands.decode_command_reply(client.apply(command))
    if reply.refused:
        raise Failed(f"the store rejected the command: {reply.refused}")
    return reply
