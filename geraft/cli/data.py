"""geraft data: shows the structures of a cluster. geraft replay uses this module to show an earlier state."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import (
    Failed,
    TextParam,
    client_of,
    cluster_options,
    current_site,
    is_site_from_environment,
    make_app,
    timeout_option,
)
from geraft.names import printable

if TYPE_CHECKING:
    from geraft.client import Client
    from geraft.structures import Structures

ITEMS_SHOWN = 100
"""Default of --limit."""

SIZES: dict[str, Callable[[Structures, str], int]] = {
    "dict": lambda store, name: len(store.dict(name)),
    "cache": lambda store, name: len(store.cache(name)),
    "set": lambda store, name: len(store.set(name)),
    "list": lambda store, name: len(store.list(name)),
    "sorted set": lambda store, name: len(store.sorted_set(name)),
    "queue": lambda store, name: sum(store.queue_sizes(name)),
}
"""Functions that count the items of a structure, by kind."""


def _pages(read: Callable[..., Any], name: str) -> Iterator[Any]:
    from geraft.structures.base.pages import read_pages

    return read_pages(partial(read, name), itemgetter(0))


def _claims(kind: str, store: Structures, name: str) -> list[tuple[str, Any]]:
    holders = [("held by", holder[0]) for holder in store.claim_holders(kind, name)]
    return [*holders, ("waiting", store.claim_waiting(kind, name))]


ROWS: dict[str, Callable[[Structures, str], Iterable[Iterable[Any]]]] = {
    "dict": lambda store, name: store.dict(name).items(),
    "cache": lambda store, name: _pages(store.cache_page, name),
    "set": lambda store, name: zip(store.set(name)),
    "list": lambda store, name: zip(store.list(name)),
    "sorted set": lambda store, name: store.sorted_set(name).items(),
    "queue": lambda store, name: zip(("ready", "delayed", "taken", "dead"), store.queue_sizes(name), strict=True),
    "counter": lambda store, name: [[store.counter_value(name)]],
    "event": lambda store, name: [["set", store.event_is_set(name)]],
    "once": lambda store, name: zip(("last slot", "running", "unfinished"), store.once_slots(name), strict=True),
    **{
        kind: partial(_claims, kind)
        for kind in ("lock", "rwlock", "semaphore", "election", "party", "barrier", "double barrier")
    },
}
"""Functions that return the content of a structure as rows, by kind."""


@click.command()
@click.argument("name", type=TextParam(), default="")
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    default=ITEMS_SHOWN,
    show_default=True,
    help="Maximum number of items of NAME; 0 for all.",
)
@cluster_options
@timeout_option
def data(name: str, limit: int, seeds: tuple[str, ...], group: str, timeout_seconds: float) -> None:
    """List the structures of a cluster with kind and number of items, or print the items of the structure NAME.

    Columns are separated by tabs. Text is printed as it is, except that line breaks and control characters are escaped
    as in Python (\\n, \\x1b). Other values are printed as Python writes them. For a queue it prints the numbers of
    messages, and for a lock its holders.

    The cluster must hold Structures or a subclass. Values of the Django and Flask caches are shown as the signed bytes
    that are stored.

    Keep the output private, because it may contain session keys.

    \b
    Example
      geraft data
      geraft data notes --limit 10
    """
    with client_of(seeds, timeout_seconds, group) as client:
        print_data(structures_of(client).with_options(timeout_seconds=timeout_seconds), name, limit)


def structures_of(client: Client) -> Structures:
    """Return a proxy of the cluster's Structures object. Raises Failed.

    If the command has loaded a web site, the proxy has the site's class.
    """
    from geraft.structures import Structures

    site = current_site()
    if site is not None and not is_site_from_environment():
        return structures_over(getattr(make_app(site.app), "kind", None), client)
    held = client.status().app
    word, _, class_name = held.partition(" ")
    if word != "object":
        raise Failed(f"the cluster holds a {held}, which has no structures")
    return structures_over(type(class_name, (Structures,), {}), client)


def structures_over(kind: Any, cluster: Any) -> Structures:
    """Return a proxy of the class `kind` that sends its calls to the cluster.

    Raises Failed unless the class is Structures or a subclass of it.
    """
    from geraft.structures import Structures

    if not isinstance(kind, type) or not issubclass(kind, Structures):
        raise Failed("the class of the cluster is not a subclass of Structures: call its queries in a shell")
    return kind.over(cluster)


def print_data(store: Structures, name: str, limit: int) -> None:
    """Print the items of the named structure, or list all structures if there is no name. limit: 0 for all items."""
    if not name:
        while names := store.names(after=name):
            for name, kind in names.items():
                _print_row([name, kind, *([SIZES[kind](store, name)] if kind in SIZES else [])])
        return
    kind = store.names(name).get(name, "")
    if not kind:
        raise Failed(f"there is no structure {name!r}")
    if kind not in ROWS:
        raise Failed(f"{name!r} is a {kind}, whose content can't be shown")
    rows = iter(ROWS[kind](store, name))
    for row in islice(rows, limit or None):
        _print_row(row)
    if next(rows, None) is not None:
        click.echo(f"these are the first {limit} items: geraft data has the option --limit", err=True)


def _print_row(values: Iterable[Any]) -> None:
    click.echo("\t".join(printable(value if type(value) is str else repr(value)) for value in values))
