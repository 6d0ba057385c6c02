"""Opens the replicated object or the state machine of a site, and applies the site's options for calls."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from geraft.app import AppHandle, RaftApp
from geraft.frameworks.first_leader import FirstLeaderWait
from geraft.frameworks.node_options import bind_options
from geraft.frameworks.own_class import mark_own_class
from geraft.frameworks.site_directory import check_directory
from geraft.objects.replicated import ReplicatedObject
from geraft.settings.backup_record import record_backup
from geraft.simple import SimpleRaftApp
from geraft.sites import OWN_WRITES, SiteSettings, consistency_of_structures
from geraft.structures import Structures
from geraft.web import Visits


def open_store(
    settings: SiteSettings,
    app: Callable[[], Any],
    code_directories: Iterable[str | os.PathLike[str]],
    is_serving: Callable[[], bool],
    site_keys: Sequence[str] = (),
) -> Any:
    """Run the site's node or attach to it, and return its object. Blocks and raises like geraft.open().

    code_directories: directories of the site's code, in which the node's directory must not lie.
    is_serving: a function that returns whether this process has begun a request, and so waits for no first leader.
    site_keys: the result of mark_site_keys(). The keys themselves would appear in the variables of a traceback.
    """
    check_directory(settings, code_directories)
    site = settings.of_node(app)
    opened = site.open(site_keys)
    if site.backup is not None:
        record_backup(site.directory, site.backup)
    if app is not Structures:
        mark_own_class(settings.directory)
    if settings.has_several_members or settings.listen:  # other machines may have joined at that address
        node_in(opened)._slot().before_first_calls = FirstLeaderWait(settings.start_timeout_seconds, is_serving)
    return opened


def node_in(store: Any) -> Any:
    """Return the node of a site's object. For a state machine of bytes, that object is the node itself."""
    has_node = isinstance(store, ReplicatedObject | AppHandle)
    return store.node if has_node else store


def is_state_machine(app: Any) -> bool:
    """Return whether a site's app is or creates a SimpleRaftApp or a RaftApp. Calls the app if it is a function."""
    if isinstance(app, type):
        return issubclass(app, SimpleRaftApp | RaftApp)
    return isinstance(app() if callable(app) else app, SimpleRaftApp | RaftApp)


def with_call_options(settings: SiteSettings, store: Any, cluster: Any, visits: Visits | None) -> Any:
    """Return the site's object with the site's time limit, consistency and option exactly_once.

    cluster: the node or client through which the object is called.
    visits: the record of the visitors' writes. Without it, "own_writes" reads like "linearizable".
    """
    consistency = consistency_of_structures(settings.consistency)
    if settings.consistency != OWN_WRITES:
        visits = None
    elif visits is None:
        consistency = "linearizable"
    if node_in(store) is store:
        bind_options(store, settings.timeout_seconds, consistency, settings.exactly_once, visits)
        return store
    if visits is not None:
        store = type(store).over(visits.through(cluster))
    return store.with_options(
        timeout_seconds=settings.timeout_seconds, consistency=consistency, exactly_once=settings.exactly_once
    )
