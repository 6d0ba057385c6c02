"""System checks: report errors in the settings before the first request."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Callable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning
from django.core.exceptions import ImproperlyConfigured
from django.core.files.storage import storages
from django.urls import Resolver404, URLResolver, get_resolver, get_script_prefix, resolve
from django.views import static

from geraft.backups.settings import ContinuousBackup
from geraft.errors import ConfigError, GeraftError
from geraft.frameworks.site_directory import check_directory
from geraft.node.arguments import checked_arguments
from geraft.sites import OWN_WRITES, PER_REQUEST, SETTING_NAMES, Site, SiteSettings, read_setting
from geraft_django import conf, during_tests
from geraft_django.db import options
from geraft_django.fills import batching_locations
from geraft_django.options import SESSIONS_IN_A_CACHE, check_structures_for

MIDDLEWARE = "geraft_django.middleware.GeraftMiddleware"
BACKEND = "geraft_django.cache.GeraftCache"
STORAGE = "geraft_django.storage.GeraftStorage"
OPTIONS = ("MAX_ENTRIES", "MAX_BYTES", "CULL_FREQUENCY", "TIMEOUT_SECONDS", "CONSISTENCY", "BATCH_FILLS")
"""Options of a cache."""
SESSIONS_IN_THE_DATABASE = "django.contrib.sessions.backends.db"
FILE_BACKENDS = ("filebased.FileBasedCache", "backends.file")
LOCAL_BACKENDS = ("locmem.LocMemCache", *FILE_BACKENDS, "backends.sqlite3")
"""Endings of the names of Django's backends for caches, sessions and databases that keep their data on one machine."""


def check_settings(app_configs: Any, **_: Any) -> list[CheckMessage]:
    """Check everything that needs no running node."""
    during_tests.close_site_directory()  # Django's runner checks the site before its first test
    try:
        given = conf.read_settings()
    except ImproperlyConfigured as error:
        return [Error(str(error), id="geraft.E001")]
    return [
        *_node(given),
        *_directory(given.directory),
        *_variables(given),
        *_local_state(given),
        *_local_sessions(given),
        *_caches(),
        *_databases(),
        *_stale_sessions(given),
        *_middleware(given),
        *_uploads(),
        *_copies_of_uploads(),
        *_backup(given),
    ]


def _node(given: SiteSettings) -> Iterator[CheckMessage]:
    """Yield the errors for which a node would refuse the settings."""
    try:
        if getattr(settings, "GERAFT", {}).get("APP"):
            yield from _app(conf.read_app())
        site = given.of_node(object)  # the other checks need no class
        id = site.id or next(iter(site.members or ()), "")  # the settings must fit any machine
        id = id or (site.node_id() if site.directory else "n1")
        checked_arguments(
            id=id,
            bootstrap=site.first_members(id),
            join=site.join,
            listen=site.listen,
            advertise=site.advertise,
            secret="" if site.tls_dir else site.secret,
        )
        if given.directory:  # a build or a test run needs none
            yield from _this_machine(given, site)
    except (GeraftError, ImproperlyConfigured) as error:
        yield Error(f"GERAFT: {error}", id="geraft.E002")


def _app(make: Callable[[], Any]) -> Iterator[CheckMessage]:
    """Yield or raise the errors in the site's own class."""
    from geraft import RaftApp, ReplicatedObject, SimpleRaftApp
    from geraft.objects.app import ObjectApp
    from geraft.structures import Structures

    made = make() if callable(make) else make
    if isinstance(made, SimpleRaftApp | RaftApp):
        check_structures_for(made)
        return
    if not isinstance(made, ReplicatedObject):
        kinds = "ReplicatedObject, SimpleRaftApp or RaftApp"
        yield Error(f"GERAFT: APP makes a {type(made).__name__}, and must make a {kinds}", id="geraft.E002")
        return
    if not isinstance(made, Structures) and BACKEND in _backends():
        yield Error(
            f"GERAFT: a {type(made).__name__} has no room for a cache",
            hint=f"Make it a subclass of geraft.structures.Structures: class {type(made).__name__}(Structures).",
            id="geraft.E003",
        )
    if not isinstance(made, Structures) and database_entries():
        yield Error(options.NO_STRUCTURES.format(type(made).__name__), id="geraft.E009")
    ObjectApp(make)


def _directory(directory: Any) -> Iterator[CheckMessage]:
    """Yield an error if the node's directory is served to the public, because the node stores sessions there."""
    path = os.path.realpath(directory)
    for name in ("STATIC_ROOT", "MEDIA_ROOT"):
        served = getattr(settings, name, None)
        if directory and served and os.path.commonpath([path, os.path.realpath(served)]) == os.path.realpath(served):
            yield Error(
                f"GERAFT: DIRECTORY lies in {name}, which your web server shows to everybody",
                hint="It holds all sessions. Choose another directory.",
                id="geraft.E004",
            )


def _this_machine(given: SiteSettings, site: Site) -> Iterator[CheckMessage]:
    """Report the settings that the node would refuse at its start. A machine that can't run a node, such as a build
    server, gets only a warning.
    """
    try:
        check_directory(given, conf.code_directories())
        id = site.node_id()
        if (tls := site.credentials(id)) is not None:
            tls.check_member(id)
    except GeraftError as error:
        yield Warning(f"GERAFT: no node can start on this machine: {error}", id="geraft.W003")
        return
    address = site.listen or site.advertise or (site.members or {}).get(id, "")
    try:
        exposed = not ip_address(address.rpartition(":")[0].strip("[]")).is_loopback
    except ValueError:
        return  # a host name
    if exposed and tls is None and not site.insecure:
        yield Error(
            f"GERAFT: other machines reach {address}, and without a secret the node does not start there",
            hint='Set "SECRET" or the variable GERAFT_SECRET to the output of `geraft secret`, or "INSECURE": True in a'
            " network that you trust.",
            id="geraft.E006",
        )


def _variables(given: SiteSettings) -> Iterator[CheckMessage]:
    """Warn about variables that have no effect. Settings often derive paths from variables, so those may differ."""
    for name, text in conf.variables().items():
        with suppress(ConfigError):
            if name in ("DIRECTORY", "TLS_DIR") or read_setting(name, text) in (None, getattr(given, name.lower())):
                continue
        hint = "Remove one of the two."
        yield Warning(f"the setting GERAFT overrides the variable GERAFT_{name}", hint=hint, id="geraft.W004")


def _local_state(given: SiteSettings) -> Iterator[CheckMessage]:
    """Warn about data that only one machine of several would have."""
    if not given.has_several_members:
        return
    if settings.MEDIA_ROOT and settings.STORAGES.get("default", {}).get("BACKEND", "").endswith(".FileSystemStorage"):
        hint = 'Set the BACKEND of STORAGES["default"] to "geraft_django.storage.GeraftStorage", or use a bucket.'
        yield Warning("files in MEDIA_ROOT stay on the machine that stored them", hint=hint, id="geraft.W005")
    for alias, one in settings.CACHES.items():
        if one.get("BACKEND", "").endswith(LOCAL_BACKENDS):
            hint = f'Set its BACKEND to "{BACKEND}".'
            yield Warning(f"each machine has its own content in the cache {alias!r}", hint=hint, id="geraft.W006")


def _local_sessions(given: SiteSettings) -> Iterator[CheckMessage]:
    """Warn about sessions that stay on one machine. Files are reported on a single machine too, where a move begins."""
    backend = settings.SESSION_ENGINE
    if backend.endswith("db"):
        backend = settings.DATABASES.get("default", {}).get("ENGINE", "")
    elif backend == SESSIONS_IN_A_CACHE:
        backend = settings.CACHES.get(settings.SESSION_CACHE_ALIAS, {}).get("BACKEND", "")
    if backend.endswith(FILE_BACKENDS):
        message = "sessions are kept in files, which geraft does not replicate, so other machines log visitors out"
    elif given.has_several_members and backend.endswith(LOCAL_BACKENDS):
        message = "each machine has its own sessions, so visitors are logged out"
    else:
        return
    yield Warning(message, hint=_advice_for_sessions(), id="geraft.W007")


def _advice_for_sessions() -> str:
    """Name a session engine that replicates. Django's own comes first, because applications rely on its table."""
    has_table = "default" in database_entries() and apps.is_installed("django.contrib.sessions")
    return f'Set SESSION_ENGINE = "{SESSIONS_IN_THE_DATABASE if has_table else "geraft_django.sessions"}".'


def _uploads() -> Iterator[CheckMessage]:
    """Warn if the URLs of uploads lead to no view that could serve them. Other storages than the default one may be
    private, unless they have a URL."""
    for alias, entry in settings.STORAGES.items():
        url = entry.get("OPTIONS", {}).get("base_url") or (settings.MEDIA_URL if alias == "default" else "")
        is_of_this_site = url and not urlsplit(str(url)).netloc and getattr(settings, "ROOT_URLCONF", "")
        if entry.get("BACKEND") != STORAGE or not is_of_this_site:
            continue
        prefix = str(url).removeprefix(get_script_prefix()).strip("/")
        if not _has_view_for_uploads(prefix):
            arguments = "" if alias == "default" else f', {{"storage": "{alias}"}}'
            route = f"{prefix or 'media'}/<path:name>"
            yield Warning(
                f"no view serves the uploads at {url}, and a web server can't, as they are not in MEDIA_ROOT",
                hint=f'To give anybody the folder public/, put path("{route}", geraft_django.storage.serve{arguments})'
                " first into urlpatterns"
                + ("." if prefix else ', and set MEDIA_URL = "media/".')
                + ' If all uploads are private, add "geraft.W010" to SILENCED_SYSTEM_CHECKS instead.',
                id="geraft.W010",
            )


def _has_view_for_uploads(prefix: str) -> bool:
    """Return whether some or all URLs below the prefix have a view of their own, other than Django's view for files on
    the disk."""
    catch_all = None
    with suppress(Resolver404):
        match = resolve(posixpath.join("/", prefix, "folder/picture.png"))
        if match.func is not static.serve and prefix in match.route.replace("\\", ""):
            return True
        catch_all = match.route.removeprefix("^")
    for route, pattern in _routes(get_resolver()):
        if route == catch_all:
            break  # It hides the later patterns.
        before, found, below = route.replace("\\", "").partition(f"{prefix}/")
        takes_names = found and not before and pattern.pattern.regex.groups
        # With the folder outside the name, geraft's view serves no upload at its own URL.
        drops_folder = pattern.lookup_str == "geraft_django.storage.serve" and below[:1].isalnum()
        if takes_names and not drops_folder and pattern.callback is not static.serve:
            return True
    return False


def _routes(resolver: URLResolver, start: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each URL pattern with its whole route, in the order in which Django tries them."""
    for one in resolver.url_patterns:
        route = start + str(one.pattern).removeprefix("^")
        if isinstance(one, URLResolver):
            yield from _routes(one, route)
        else:
            yield route, one


def _copies_of_uploads() -> Iterator[CheckMessage]:
    for alias, entry in settings.STORAGES.items():
        if entry.get("BACKEND") == STORAGE and "copies_directory" in entry.get("OPTIONS", {}):
            try:
                storages[alias]._copies()
            except ConfigError as error:
                yield Error(f"the OPTIONS of the storage {alias!r}: {error}", id="geraft.E010")


def _backup(given: SiteSettings) -> Iterator[CheckMessage]:
    """Report a missing package or key of the continuous backup. It is no error, as a build server needs neither."""
    try:
        if given.backup_url:
            ContinuousBackup(given.backup_url, given.backup_key_file).check()
    except GeraftError as error:
        yield Warning(f"GERAFT: with BACKUP_URL, no node can start on this machine: {error}", id="geraft.W011")


def _backends() -> list[str]:
    return [one.get("BACKEND", "") for one in settings.CACHES.values()]


def _caches() -> Iterator[CheckMessage]:
    """Yield errors for invalid cache options. Django itself ignores unknown options."""
    for alias, one in settings.CACHES.items():
        for key, value in one.get("OPTIONS", {}).items() if one.get("BACKEND") == BACKEND else ():
            try:
                _check_cache_option(key, value)
            except ConfigError as error:
                yield Error(f"the OPTIONS of the cache {alias!r}: {key}: {error}", id="geraft.E007")


def _check_cache_option(key: str, value: Any) -> None:
    if key not in OPTIONS:
        raise ConfigError(f"there is no {key!r}; there are {', '.join(OPTIONS)}")
    if key == "BATCH_FILLS" and type(value) is not bool:
        raise ConfigError(f"it must be True or False, not {value!r}")
    if key in SETTING_NAMES and read_setting(key, value) in (OWN_WRITES, PER_REQUEST):
        raise ConfigError(f"{value!r} applies to the whole store: set it in GERAFT")


def database_entries() -> dict[str, Any]:
    return {alias: entry for alias, entry in settings.DATABASES.items() if entry.get("ENGINE") == options.ENGINE}


def _databases() -> Iterator[CheckMessage]:
    for alias, entry in database_entries().items():
        try:
            options.options_of(alias, entry)
            if not options.is_plain(entry):
                options.name_of(alias, entry)
        except ImproperlyConfigured as error:
            yield Error(str(error), id="geraft.E008")
        if entry.get("ATOMIC_REQUESTS") and not options.is_read_committed(entry):
            yield Warning(
                f"with ATOMIC_REQUESTS for the database {alias!r}, the whole site serves one request at a time",
                hint='Set "isolation_level": "read committed" in OPTIONS, so that only requests that write wait.',
                id="geraft.W008",
            )


def _stale_sessions(given: SiteSettings) -> Iterator[CheckMessage]:
    """Warn if a session engine of Django reads stale from a cache or database of geraft."""
    cache = settings.CACHES.get(settings.SESSION_CACHE_ALIAS, {})
    of_cache = cache.get("OPTIONS", {}).get("CONSISTENCY") or given.consistency
    stale_engines = set()
    if cache.get("BACKEND") == BACKEND and of_cache in ("stale", OWN_WRITES):
        stale_engines |= {"cache", "cached_db"}
    if "default" in database_entries() and given.consistency == "stale":
        stale_engines |= {"db", "cached_db"}
    if settings.SESSION_ENGINE.rpartition(".")[2] in stale_engines:
        hint = 'Set SESSION_ENGINE = "geraft_django.sessions".'
        yield Warning("stale reads of sessions can miss a login or a logout", hint=hint, id="geraft.W012")


def _middleware(given: SiteSettings) -> Iterator[CheckMessage]:
    if given.consistency == OWN_WRITES and MIDDLEWARE not in settings.MIDDLEWARE:
        yield Error(
            f"GERAFT: CONSISTENCY {OWN_WRITES!r} needs a cookie that {MIDDLEWARE} sets",
            hint="Put that first into MIDDLEWARE.",
            id="geraft.E005",
        )
    if batching_locations() and MIDDLEWARE not in settings.MIDDLEWARE:
        yield Warning(
            f"the option BATCH_FILLS of a cache has no effect without {MIDDLEWARE}",
            hint="Put that first into MIDDLEWARE.",
            id="geraft.W014",
        )
    if MIDDLEWARE in settings.MIDDLEWARE[1:]:
        yield Warning(
            f"{MIDDLEWARE} does not stand first in MIDDLEWARE: what those before it raise is answered with 500",
            id="geraft.W002",
        )
