"""Checks the arguments of a node. A process that does not run the node makes these checks without creating one."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, TypedDict

from geraft.app import RaftApp
from geraft.common.app_base import apps_in
from geraft.errors import ConfigError
from geraft.names import (
    WILDCARD_HOSTS,
    check_id,
    check_text,
    checked_address,
    checked_addresses,
    checked_dial,
    checked_member_address,
    checked_members,
    split_address,
)
from geraft.replicated.adapters import adapters_in
from geraft.security.secret import credentials_from
from geraft.security.tls import Tls

if TYPE_CHECKING:
    from geraft.storage.base import RaftStorage


class CheckedArguments(TypedDict):
    """Fields of NodeSpec."""

    id: str
    listen: str
    bootstrap: Mapping[str, str] | None
    cluster_name: str
    join: tuple[str, ...]
    advertise: str
    dial: Mapping[str, str]
    tls: Tls | None


def checked_arguments(
    *,
    id: str,
    listen: str,
    bootstrap: Mapping[str, str] | None,
    join: Iterable[str] | None,
    advertise: str,
    secret: str | None,
    tls: Tls | str | os.PathLike[str] | None = None,
    cluster_name: str = "",
    dial: Mapping[str, str] | None = None,
) -> CheckedArguments:
    """Return these arguments of RaftNode in their normal form. Raises ConfigError."""
    check_id(id)
    check_text(cluster_name, "cluster_name")
    if bootstrap is not None:
        bootstrap = checked_members(bootstrap)
    if listen:
        listen = checked_address(listen, "listen")
    if advertise:
        advertise = checked_member_address(advertise, "advertise")
    seeds = _seeds(join, bootstrap, listen, advertise)
    dial = checked_dial(dial)
    tls = credentials_from(tls, secret, id)
    if tls is not None:
        tls.check_member(id)
    return CheckedArguments(
        id=id,
        listen=listen,
        bootstrap=dict(bootstrap) if bootstrap is not None else None,
        cluster_name=cluster_name,
        join=seeds,
        advertise=advertise,
        dial=dict(dial or {}),
        tls=tls,
    )


def place_snapshots(app: RaftApp, storage: RaftStorage) -> None:
    """Let the app keep its snapshots beside the log. Raises ConfigError if they would be less durable than the log."""
    for wrapper in filter(_declares_durable_snapshots, apps_in(app)):
        for adapter in adapters_in(wrapper):
            adapter.leave_snapshots_to_wrapper()
    if storage.snapshots_path or not storage.durable:  # "" would allow snapshots in memory
        app.keep_beside(storage.snapshots_path)
    storage.keep_for_itself(app.snapshots_directory)
    if storage.durable and not app.durable_snapshots:
        raise ConfigError(
            "the log is on disk but the snapshots are in memory, so a restart would lose the state: use"
            " to_raft_app(app), which stores snapshots beside the log, or pass it a FileRepository(directory)"
        )
    if storage.durable and type(app).copy_snapshot is not RaftApp.copy_snapshot:  # else it may make no snapshots
        for adapter in adapters_in(app):
            adapter.check_is_placed()


def _declares_durable_snapshots(app: object) -> bool:
    """Return whether the app's class sets durable_snapshots to True, instead of inheriting or forwarding it."""
    return any(vars(kind).get("durable_snapshots") is True for kind in type(app).__mro__ if kind is not RaftApp)


def _seeds(
    join: Iterable[str] | None, bootstrap: Mapping[str, str] | None, listen: str, advertise: str
) -> tuple[str, ...]:
    if join is None:
        return ()
    seeds = checked_addresses(join, "join address")
    if not seeds:
        raise ConfigError("join is empty: pass the address of at least one member of the cluster")
    if bootstrap is not None:
        raise ConfigError("bootstrap founds a cluster and join enters one: pass only one of them")
    reached = advertise or listen
    if not reached or split_address(reached)[0] in WILDCARD_HOSTS:
        wrong = f", not {reached}" if reached else ""
        raise ConfigError(f"join needs advertise or listen, an address at which other members reach this node{wrong}")
    return seeds
