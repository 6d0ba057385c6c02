"""geraft feed: follows applied commands, and lists and drops feeds."""

from __future__ import annotations

import base64
import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import Failed, VerbGroup, client_of, cluster_options, one_line, timeout_option

if TYPE_CHECKING:
    from geraft.feeds import Compacted, FeedItem


@click.group(cls=VerbGroup)
def feed() -> None:
    """Follow applied commands, and manage feeds and their consumers. See docs/data/feeds.md.

    \b
    Example
      geraft feed follow
    """


@feed.command("list")
@cluster_options
@timeout_option
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON per feed.")
def list_(seeds: tuple[str, ...], group: str, timeout_seconds: float, as_json: bool) -> None:
    """Print each feed with the lag of its consumer.

    A line has the name, the owner, the position of the consumer, and the number of entries by which it lags. The
    cluster keeps the log for consumers that lag: drop feeds that are not needed.

    \b
    Example
      geraft feed list
    """
    from dataclasses import asdict

    with client_of(seeds, timeout_seconds, group) as client:
        feeds = client.status().feeds
    for one in feeds:
        if as_json:
            click.echo(json.dumps(asdict(one)))
        else:
            owner = one.node_id or (f"a removed node, {one.store_id}" if one.store_id else "the cluster")
            click.echo(f"{one.name}\t{owner}\t{one.index}\t{one.lag_entries} behind")


@feed.command()
@click.argument("name")
@cluster_options
@timeout_option
def drop(name: str, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """Delete the feeds of this NAME.

    This covers the cluster's feed of that name and the feeds of single nodes. Their running consumers get an error. A
    consumer that returns later starts from the beginning. Exits with 1 if there is no such feed.

    \b
    Example
      geraft feed drop old-index
    """
    with client_of(seeds, timeout_seconds, group) as client:
        found = [one for one in client.status().feeds if one.name == name]
        for one in found:
            client.drop_feed(name, store_id=one.store_id)
    if not found:
        raise Failed(f"there is no feed {name!r}: see geraft feed list")
    click.echo("dropped")


@feed.command()
@cluster_options
@timeout_option
@click.option("--name", default="", help="Store the position under this name, and continue there the next time.")
@click.option(
    "--after", type=click.IntRange(min=0), default=None, help="Begin after this entry.  [default: the newest]"
)
@click.option(
    "--idle", "idle_seconds", type=click.FloatRange(min=0), default=None, help="End after this time without a command."
)
def follow(
    seeds: tuple[str, ...], group: str, timeout_seconds: float, name: str, after: int | None, idle_seconds: float | None
) -> None:
    """Print applied commands as they come, until interrupted.

    Each command is one line of JSON.

    \b
    Example
      geraft feed follow
      geraft feed follow --name audit --after 0 --idle 1 >> audit.jsonl
    """
    with client_of(seeds, timeout_seconds, group) as client:
        begins_after = client.read_index() if after is None else after
        after = None if name else begins_after
        try:
            with client.feed(name, after=after, new_after=begins_after, timeout_seconds=idle_seconds) as found:
                for item in found:
                    click.echo(json.dumps(_record(item)))
        except KeyboardInterrupt:
            pass


def _record(item: FeedItem | Compacted) -> dict[str, Any]:
    from geraft.errors import GeraftError
    from geraft.feeds import Compacted
    from geraft.words import in_words

    if isinstance(item, Compacted):
        return {"compacted": item.index}
    moment = datetime.fromtimestamp(item.time.wall_seconds, UTC).isoformat(timespec="milliseconds")
    record: dict[str, Any] = {"index": item.index, "term": item.term, "at": moment}
    words = in_words(item.command)
    if words is not None:
        record["text"] = words
    else:
        record["base64"] = base64.b64encode(item.command).decode()
    if isinstance(item.result, GeraftError):
        record["error"] = one_line(item.result)
    return record
