"""System checks: report errors in the settings before the first request."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning
from django.core.exceptions import ImproperlyConfigured

from geraft.errors import GeraftError
from geraft_django import conf

MIDDLEWARE = "geraft_django.middleware.GeraftMiddleware"
BACKEND = "geraft_django.cache.GeraftCache"
OPTIONS = ("MAX_ENTRIES", "CULL_FREQUENCY", "TIMEOUT_SECONDS", "CONSISTENCY")
"""Options of a cache."""
SESSIONS_IN_A_CACHE = "django.contrib.sessions.backends.cache"


def check_settings(app_configs: Any, **_: Any) -> list[CheckMessage]:
    """Check everything that needs no running node."""
    try:
        given = conf.read_settings()
    except ImproperlyConfigured as error:
        return [Error(str(error), id="geraft.E001")]
    about_node = [*_what_a_node_says(given), *_directory(given["DIRECTORY"]), *_certificates(given)]
    return [*about_node, *_caches(), *_sessions(), *_middleware(given)]


def _what_a_node_says(given: Mapping[str, Any]) -> Iterator[CheckMessage]:
    """Create a node, which checks all its settings. It changes nothing before it is started."""
    from geraft import MemoryStorage, RaftNode, ReplicatedObject, to_raft_app
    from geraft.objects.app import ObjectApp
    from geraft.structures import Structures

    try:
        wanted = conf.parameters(given)
        app = conf.app_of(given)
        made = app()
        if not isinstance(made, ReplicatedObject):
            yield Error(
                f"GERAFT: APP makes a {type(made).__name__}, and must make a ReplicatedObject", id="geraft.E002"
            )
            return
        if not isinstance(made, Structures) and BACKEND in _backends():
            yield Error(
                f"GERAFT: a {type(made).__name__} has no room for a cache",
                hint=f"Make it a subclass of geraft.structures.Structures: class {type(made).__name__}(Structures).",
                id="geraft.E003",
            )
        of_node = {key: wanted[key] for key in ("id", "join", "listen", "advertise", "config") if key in wanted}
        RaftNode(to_raft_app(ObjectApp(app)), MemoryStorage(), bootstrap=wanted.get("members"), **of_node)
    except (GeraftError, ImproperlyConfigured) as error:
        yield Error(f"GERAFT: {error}", id="geraft.E002")


def _directory(directory: Any) -> Iterator[CheckMessage]:
    """Reject directories that are served to the public, as the node stores sessions."""
    path = os.path.realpath(directory)
    for name in ("STATIC_ROOT", "MEDIA_ROOT"):
        served = getattr(settings, name, None)
        if served and os.path.commonpath([path, os.path.realpath(served)]) == os.path.realpath(served):
            yield Error(
                f"GERAFT: DIRECTORY lies in {name}, which your web server shows to everybody",
                hint="It holds all sessions. Choose another directory.",
                id="geraft.E004",
            )


def _certificates(given: Mapping[str, Any]) -> Iterator[CheckMessage]:
    """Report what the node would refuse at its start. A host name may belong to another machine, so only IP addresses
    are checked."""
    from geraft import Tls

    if given.get("TLS_DIR"):
        try:
            Tls(given["TLS_DIR"]).check_member(given["ID"])
        except GeraftError as error:
            yield Warning(
                f"GERAFT: no node can start on this machine: {error}",
                hint="TLS_DIR is the directory that `geraft certs` has made for the node.",
                id="geraft.W003",
            )
        return
    members = given.get("MEMBERS")
    listed = members.get(given["ID"]) if isinstance(members, Mapping) else None
    address = str(given.get("LISTEN") or given.get("ADVERTISE") or listed or "")
    try:
        exposed = not ip_address(address.rpartition(":")[0].strip("[]")).is_loopback
    except ValueError:
        return
    if exposed and not given.get("INSECURE"):
        yield Error(
            f"GERAFT: other machines reach {address}, and without certificates the node does not start there",
            hint='Set "TLS_DIR" to a directory of `geraft certs`, or "INSECURE": True in a network that you trust.',
            id="geraft.E006",
        )


def _backends() -> list[str]:
    return [one.get("BACKEND", "") for one in settings.CACHES.values()]


def _caches() -> Iterator[CheckMessage]:
    """Check the options of caches, as Django ignores unknown ones."""
    for alias, one in settings.CACHES.items():
        for key, value in one.get("OPTIONS", {}).items() if one.get("BACKEND") == BACKEND else ():
            if key not in OPTIONS:
                refusal = f"there is no {key!r}; there are {', '.join(OPTIONS)}"
            elif key == "CONSISTENCY" and value == conf.OWN_WRITES:
                refusal = f"CONSISTENCY {value!r} is for all that GERAFT holds: say it there"
            else:
                refusal = conf.refusal_of(key, value)
            if refusal:
                yield Error(f"the OPTIONS of the cache {alias!r}: {refusal}", id="geraft.E007")


def _sessions() -> Iterator[CheckMessage]:
    alias = settings.SESSION_CACHE_ALIAS
    if settings.SESSION_ENGINE == SESSIONS_IN_A_CACHE and settings.CACHES.get(alias, {}).get("BACKEND") == BACKEND:
        yield Warning(
            "sessions stand in a cache that drops the oldest items when it is full: visitors are logged out then",
            hint='Say SESSION_ENGINE = "geraft_django.sessions".',
            id="geraft.W001",
        )


def _middleware(given: Mapping[str, Any]) -> Iterator[CheckMessage]:
    if given.get("CONSISTENCY") == conf.OWN_WRITES and MIDDLEWARE not in settings.MIDDLEWARE:
        yield Error(
            f"GERAFT: CONSISTENCY {conf.OWN_WRITES!r} needs a cookie that {MIDDLEWARE} sets",
            hint="Put that first into MIDDLEWARE.",
            id="geraft.E005",
        )
    if MIDDLEWARE in settings.MIDDLEWARE[1:]:
        yield Warning(
            f"{MIDDLEWARE} does not stand first in MIDDLEWARE: what those before it raise is answered with 500",
            id="geraft.W002",
        )
