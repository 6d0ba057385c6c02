"""Requests the status of all members of a cluster, and finds out which app the cluster runs."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from geraft.admin.command import one_line
from geraft.errors import AccessDenied, GeraftError, ReadFailed, Refused, UnknownGroup, WrongCluster

if TYPE_CHECKING:
    from geraft.client import Client


def survey_members(query_status: Callable[[str], dict[str, Any]], seeds: Iterable[str]) -> list[dict[str, Any]]:
    """Request the status of the nodes at the seeds and of all members that they list.

    Returns one dict per node, ordered by id.

    query_status: a function that returns the NodeStatus fields of the node at an address, or the address and an error.
    Several threads call it concurrently.
    """
    from concurrent.futures import ThreadPoolExecutor  # slow to import, and geraft kv does not need it

    nodes: dict[str, dict[str, Any]] = {}
    ids: dict[str, str] = {}
    with ThreadPoolExecutor(max_workers=16) as threads:
        unasked = set(seeds)
        while unasked:
            asked = sorted(unasked)
            found = list(threads.map(query_status, asked))
            nodes.update(zip(asked, found, strict=True))
            for node in found:
                ids.update({peer["address"]: peer["id"] for peer in node.get("peers", ())})
            unasked = set(ids) - set(nodes)
    for address, node in nodes.items():
        node["address"] = address  # the node reports its listen address, which may be 0.0.0.0
        node.setdefault("id", ids.get(address, ""))
    # A node may have answered at several addresses. Keep one, if possible the one that the other members use.
    distinct: dict[tuple[object, ...], dict[str, Any]] = {}
    for address in sorted(nodes, key=lambda address: (address not in ids, address)):
        node = nodes[address]
        run = node.get("run_id")  # differs between copies of a directory
        distinct.setdefault((node.get("cluster_id", ""), node["id"] or address, run), node)
    return sorted(distinct.values(), key=lambda node: (node["id"], node["address"]))


def query_status(client: Client, address: str, timeout_seconds: float, *, makes_read: bool = False) -> dict[str, Any]:
    """Return the NodeStatus fields of a node as a dict. If the request fails, return the address and the error
    instead.

    After a failure, the dict also has the key "unknown_group" if the server has no such group, the key "refused" if the
    server denied access, or the key "other_cluster" if the client is bound to a store of another cluster.
    """
    try:
        return asdict(client.status(address, timeout_seconds=timeout_seconds, makes_read=makes_read))
    except UnknownGroup as error:
        return {"address": address, "error": one_line(error), "unknown_group": True}
    except AccessDenied as error:
        return {"address": address, "error": one_line(error), "refused": True}
    except WrongCluster as error:
        return {"address": address, "error": one_line(error), "other_cluster": True}
    except GeraftError as error:
        return {"address": address, "error": one_line(error)}


def query_status_and_readiness(client: Client, address: str, timeout_seconds: float) -> dict[str, Any]:
    """Like query_status() with makes_read, but a node that does not answer at all gets no time for the read."""
    node = query_status(client, address, timeout_seconds)
    if "error" in node or node["not_ready_reason"]:
        return node
    return query_status(client, address, timeout_seconds, makes_read=True)


def other_app_than_kv(client: Client) -> str:
    """Return the name of the cluster's app if it is not a key-value store, else "". Raises the errors of a read.

    The function tries a key-value read instead of comparing class names, because an app of another class may implement
    the same commands.
    """
    from google.protobuf.message import DecodeError

    from geraft.kv import commands

    try:
        commands.decode_value(client.read(commands.get("geraft probe"), consistency="stale"))
    except AccessDenied:
        pass  # a rule restricts the client to other keys, and so rejects the commands of other apps too
    except ReadFailed, Refused, DecodeError:
        if (name := client.status().app) != "KeyValueApp":
            return name.removeprefix("object ")
    return ""
