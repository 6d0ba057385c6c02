"""Parses the URLs of Celery's broker and result backend, checks their options, and connects to the cluster that they
name.

geraft:///srv/shop/n1 names the directory of a node, and geraft://host:port names a member.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches
from functools import cache
from typing import Any, NamedTuple
from urllib.parse import SplitResult, unquote, urlsplit

import geraft
from geraft.common.urls import without_secrets
from geraft.errors import ConfigError
from geraft.settings.reader import site_variables
from geraft.settings.url_sites import read_url_settings, site_of_url
from geraft.sites import SiteSettings, read_setting
from geraft.structures import Structures
from geraft_jobs.stores import ClusterLocal, for_schedulers, store_of, store_of_tests

log = logging.getLogger(__name__)

SCHEME = "geraft"
OPEN_SECONDS = 10.0
"""Default time limit for opening a directory whose node does not run."""
CALL_SECONDS = 30.0
"""Time limit of a call, long enough for an election."""

COMMON_OPTIONS = ("store", "id", "members", "tls", "name", "global_keyprefix")
"""Options of both the broker and the result backend.

- members: The member list, in the form `n1=host:port,n2=host:port`. Without it, a Celery process never runs the node
  itself. Default: GERAFT_MEMBERS.
- id: The name of the node in the cluster. Default: detected.
- tls: The directory that holds a certificate. Use it instead of GERAFT_SECRET. Default: GERAFT_TLS_DIR.
- store: A Structures object to use instead of the URL, or a function that returns one. Write it as
  "package.module:name".
- name: A prefix for the names under which the cluster stores queues and results. Default: `kombu` for the broker,
  `celery` for results.
- global_keyprefix: An additional prefix, as with Redis.
"""
IDLE_OPTIONS = {
    "visibility_timeout": "a worker keeps its messages while it lives, and for lease_seconds after its death",
    "priority_steps": "there are ten priorities, and 9 comes first, while 0 comes first with Redis",
    **dict.fromkeys(
        """ack_emulation additional_connection_errors client_name confirm_publish confirm_timeout fanout_patterns
        fanout_prefix health_check_interval master_name max_connections min_other_sentinels reauth_check_interval
        result_chord_ordered retry_on_timeout retry_policy sentinel_fanout_compat sentinel_kwargs sep
        socket_connect_timeout socket_keepalive socket_keepalive_options socket_timeout unacked_index_key unacked_key
        unacked_mutex_expire unacked_mutex_key unacked_restore_interval unacked_restore_limit unacked_restore_throttle
        queue_order_strategy max_retries interval_start interval_step interval_max polling_interval lease_seconds
        attempts_max""".split(),  # noqa: SIM905
        "",
    ),
}
"""Options that are accepted but have no effect, each with a note on the behaviour that applies instead.

They are accepted because sites that migrate often keep their options for Redis or RabbitMQ, and also pass the broker's
options to the result backend.
"""


class Place(NamedTuple):
    """How a process reaches the cluster: through a directory, seed addresses or a store object.

    directory: the directory of the node on this machine.
    seeds: addresses of members, for a machine without a node.
    store: a store, in any form that store_of() accepts.
    members: the ids and addresses of the founding members. Without them this process never runs the node.
    """

    directory: str = ""
    seeds: tuple[str, ...] = ()
    store: Any = None
    id: str = ""
    members: tuple[tuple[str, str], ...] = ()
    tls: str = ""

    def open(self, attach_seconds: float = OPEN_SECONDS) -> Structures:
        """Open and return the store. During the tests of a Django site, every URL leads to its cluster in memory.

        attach_seconds: the time limit for finding the node. It applies only if this process never runs the node itself.
        """
        if (given := store_of_tests() if self.store is None else self.store) is not None:
            return store_of(given).get()
        if self.seeds:
            client = geraft.Client(self.seeds, CALL_SECONDS, exactly_once=True, tls=self.tls or None)
            return for_schedulers(Structures.over(client))
        options = {"ID": self.id, "MEMBERS": dict(self.members), "TLS_DIR": self.tls}
        settings = read_url_settings(self.directory, options, "the option", general_names=())
        if settings.open_timeout_seconds == SiteSettings().open_timeout_seconds:
            settings = settings._replace(open_timeout_seconds=OPEN_SECONDS)
        if not self.members or settings.role == "attach":
            settings = settings._replace(role="attach", open_timeout_seconds=attach_seconds)
        elif settings.role == "own":  # each process that sends or runs tasks opens the directory
            settings = settings._replace(role="")
        opened = site_of_url(settings, Structures).open()
        return for_schedulers(opened).with_options(timeout_seconds=CALL_SECONDS)


_opened: dict[Place, ClusterLocal[Structures]] = {}


def store_at(place: Place, attach_seconds: float = OPEN_SECONDS) -> Structures:
    """Return the store for this cluster location. All connections of a process share it, and each process opens it
    at its first use."""
    return _opened.setdefault(place, ClusterLocal()).get(lambda: place.open(attach_seconds))


def _split_url(url: str) -> SplitResult:
    """Parse a URL. Raises ConfigError if it is invalid, or if a part of its password would count as the address."""
    with suppress(ValueError):  # Its message may repeat the password.
        part = urlsplit(url)
        if not part.netloc or "@" not in part.query + part.fragment:
            return part
    raise ConfigError(f"{without_secrets(url)!r} is not a valid URL: if it has a password, leave that out")


def place_of(urls: Sequence[str], options: Mapping[str, Any]) -> Place:
    """Return the cluster location that the URLs name: either one directory, or several members. Raises ConfigError.

    options: the transport options, of which store, id, members and tls are used (see COMMON_OPTIONS). Defaults come
    from GERAFT_MEMBERS and GERAFT_TLS_DIR, as in geraft-flask.

    This function ignores a Redis-style database number after a member's address. The broker accepts only /0, because a
    cluster has no numbered databases.
    """
    if options.get("store") is not None:
        return Place(store=options["store"])
    variables = site_variables()
    tls = str(options.get("tls") or variables.get("TLS_DIR") or "")
    addresses: tuple[str, ...] = ()
    directories = set()
    for part in map(_split_url, urls):
        is_bare = not part.path.strip("/") or part.path.strip("/").isdecimal()
        if not part.netloc or (part.netloc == "localhost" and not is_bare):
            directories.add(unquote(part.path))
            continue
        addresses += (part.netloc.rpartition("@")[2],)
        if not is_bare:
            directories.add(part.path)  # both at once, which is refused below
    if addresses and not directories:
        return Place(seeds=addresses, tls=tls)
    if addresses or len(directories) != 1 or directories <= {"", "/"}:
        raise ConfigError(
            f"{without_secrets(';'.join(urls))!r} must name a directory, as {SCHEME}:///srv/shop/n1, or members of the"
            f" cluster, as {SCHEME}://10.0.0.1:7001;{SCHEME}://10.0.0.2:7001"
        )
    directory = os.path.normpath(directories.pop())
    members = members_of(options.get("members") or variables.get("MEMBERS") or {})
    return Place(directory, id=options.get("id") or "", members=members, tls=tls)


def members_of(given: Mapping[str, str] | str) -> tuple[tuple[str, str], ...]:
    """Return id and address of each founder from a dict or "n1=host:port,n2=host:port". Raises ConfigError."""
    try:
        return tuple((read_setting("MEMBERS", given) or {}).items())
    except ConfigError as error:
        raise ConfigError(f"members must be a dict or id=host:port,... with different ids: {error}") from None


def name_of(options: Mapping[str, Any], default: str) -> str:
    """Return the prefix for the names of an application's structures: the option global_keyprefix followed by the
    option name. Raises ConfigError.

    The result backend leaves global_keyprefix out of the name of its dict, because Celery's KeyValueStoreBackend
    already adds it to each key.
    """
    prefix, name = options.get("global_keyprefix") or "", options.get("name", default)
    if not isinstance(prefix, str):
        raise ConfigError(f'global_keyprefix must be text, such as "shop:", not {prefix!r}')
    if not isinstance(name, str | int):
        raise ConfigError(f'name must be text, such as "shop", not {name!r}')
    return f"{prefix}{name}"


def check_options(options: Mapping[str, Any], known: Collection[str] = ()) -> None:
    """Raise ConfigError for an unknown option. An option in IDLE_OPTIONS is logged once instead.

    known: the options that the caller reads, besides COMMON_OPTIONS.
    """
    for option in options:
        if option in known or option in COMMON_OPTIONS:
            continue
        if option in IDLE_OPTIONS:
            _log_idle(option)
            continue
        close = get_close_matches(str(option).lower(), [*COMMON_OPTIONS, *known, *IDLE_OPTIONS], n=1)
        remedy = f"did you mean {close[0]!r}?" if close else "remove it; docs/reference/settings.md lists the options"
        raise ConfigError(f"geraft has no transport option {option!r}: {remedy}")


@cache
def _log_idle(option: str) -> None:
    instead = IDLE_OPTIONS[option]
    log.warning("the transport option %r has no effect here, and can be removed%s", option, instead and f": {instead}")
