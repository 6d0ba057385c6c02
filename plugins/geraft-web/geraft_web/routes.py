"""The requests of the API, with the role that each needs."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from geraft import Client
from geraft.admin.picture import ClusterSample, Figures, leader_of, newest_of, picture_of
from geraft.admin.tuning import tune_all
from geraft.admin.watcher import Watcher
from geraft.doctor.faults import describe_backup
from geraft.doctor.survival import survival_of
from geraft.errors import ConfigError, MembershipRefused
from geraft.kv import commands
from geraft_web import changes, data

ROLES = ("", "read", "write", "admin")
"""Roles in ascending order. Each includes the rights of the earlier ones. The role "" has no rights."""
LIMIT_MAX = 1000


class ApiRequest(NamedTuple):
    """An HTTP request that matched a route of the API.

    path: the values of the route's {placeholders}, by name.
    query: the query parameters.
    body: the request body, decoded if the route expects JSON.
    """

    client: Client
    watcher: Watcher
    role: str
    caller: str
    path: Mapping[str, str]
    query: Mapping[str, str]
    body: Any

    def number(self, name: str, default: int, most: int = 2**63) -> int:
        """Return a number in the query. Raises ConfigError."""
        given = self.query.get(name, "") or str(default)
        if not given.isascii() or not given.isdigit() or int(given) > most:
            raise ConfigError(f"{name} must be a number from 0 to {most}, not {given[:40]!r}")
        return int(given)

    @property
    def limit(self) -> int:
        return max(self.number("limit", data.PAGE, LIMIT_MAX), 1)

    def field(self, name: str, kind: type, default: Any = None) -> Any:
        """Return a field of the body. Raises ConfigError."""
        value = self.body.get(name, default) if isinstance(self.body, dict) else default
        if type(value) is not kind:
            raise ConfigError(f'the body must be JSON with "{name}", which is a {NAMES[kind]}')
        return value


NAMES: dict[type, str] = {str: "string", bool: "boolean", dict: "object", list: "array"}


@dataclass(frozen=True)
class ApiRoute:
    """One kind of request of the API.

    needs: the required role.
    summary: a description for people.
    run: handles the request, and returns the value to send as JSON.
    query: the description of each query parameter.
    body: the fields of the body with their types and descriptions, or "bytes" for an undecoded body.
    answer: the names of the fields that every response has.
    may_answer: the names of the fields that only some responses have.
    """

    method: str
    path: str
    needs: str
    summary: str
    run: Callable[[ApiRequest], Any]
    answer: tuple[str, ...] = ()
    query: Mapping[str, str] = field(default_factory=dict)
    body: Mapping[str, tuple[type, str]] | str = field(default_factory=dict)
    may_answer: tuple[str, ...] = ()

    @property
    def pattern(self) -> re.Pattern[str]:
        """The regular expression for the path. The last part may contain slashes, because keys may contain them."""
        parts = re.sub(r"\\{(\w+)\\}", r"(?P<\1>[^/]+)", re.escape(self.path))
        return re.compile(re.sub(r"\[\^/\]\+\)$", ".+)", parts), re.DOTALL)

    def check(self, query: Mapping[str, str], body: Any) -> None:
        """Raise ConfigError for unknown query parameters and body fields.

        If they were ignored, a misspelt "expect" would turn a conditional write into one that overwrites the key.
        """
        if self.body != "bytes" and not isinstance(body, dict):
            raise ConfigError("the body must be a JSON object")
        fields = {} if self.body == "bytes" else body
        for given, known in ((query, self.query), (fields, self.body)):
            for name in given:
                if name not in known:
                    takes = f"it takes {', '.join(known)}" if known else "it takes none"
                    raise ConfigError(f"{self.method} {self.path} has no {name[:40]!r}: {takes}")


PAGED = {"limit": f"At most so many, up to {LIMIT_MAX}; {data.PAGE} by default."}
MEMBERS = ("cluster_id", "term", "leader_id", "members")


def summarize(now: ClusterSample, before: ClusterSample | None) -> Figures:
    """Return the response to GET /v1/status."""
    return {
        **picture_of(now, before),
        "survival": survival_of(now.nodes, leader_of(now.nodes))._asdict(),
        "backup": describe_backup(newest_of(now.nodes)),
    }


def _status(request: ApiRequest) -> Any:
    """Return the status, which is at most as old as one refresh of the page."""
    return request.watcher.next(request.watcher.newest_if_fresh).picture


def _addresses(request: ApiRequest) -> dict[str, str]:
    """Return the addresses of all members, the leader first."""
    info = request.client.cluster_info()
    members = sorted(info.members, key=lambda member: (member.id != info.leader_id, member.id))
    return {member.id: member.address for member in members}


def _change(act: Callable[[ApiRequest], object], describe: Callable[[ApiRequest], str]) -> Callable[[ApiRequest], Any]:
    """Return a handler that changes the members, notifies all open pages, and responds with the new members."""

    def run(request: ApiRequest) -> Any:
        try:
            act(request)
        except MembershipRefused:
            if "id" in request.path:
                changes.address_of(request.client, request.path["id"])  # raises for an unknown id
            raise
        request.watcher.add_event("plain", f"{describe(request)}, by {request.caller}")
        return changes.members_of(request.client)

    return run


def _add(request: ApiRequest) -> None:
    id, address, learner = (
        request.field("id", str),
        request.field("address", str),
        request.field("learner", bool, False),
    )
    request.client.add_server(id, address, learner=learner, timeout_seconds=changes.CHANGE_SECONDS)


def _tune(request: ApiRequest) -> Any:
    wanted = request.field("settings", dict)
    if not all(type(value) in (int, float) for value in wanted.values()) or not wanted:
        raise ConfigError("settings must map the names of settings to numbers")
    done = list(tune_all(request.client, _addresses(request), wanted))
    shown = ", ".join(f"{name}={value:g}" for name, value in wanted.items())
    request.watcher.add_event("plain", f"{shown} on {', '.join(done)}, by {request.caller}")
    return {"changed": done}


def _put(request: ApiRequest) -> Any:
    key, value = request.path["key"], request.body
    if "expect" in request.query or "new" in request.query:
        expected = None if "new" in request.query else request.query["expect"].encode()
        if not data.write_key(request.client, commands.compare_and_set(key, expected, value)):
            raise data.Unexpected(f"{key!r} " + ("exists already" if expected is None else "has another value"))
        return {"key": key, "replaced": expected is not None}
    return {"key": key, "replaced": data.write_key(request.client, commands.put(key, value))}


def _delete(request: ApiRequest) -> Any:
    if not data.write_key(request.client, commands.delete(request.path["key"])):
        raise data.Missing(f"there is no key {request.path['key']!r}")
    return {"key": request.path["key"], "deleted": True}


def _store(request: ApiRequest) -> Any:
    return data.structures_of(request.client, request.client.status().app)


def _change_structure(request: ApiRequest) -> Any:
    wanted = request.field("kind", str), request.field("do", str), request.field("with", list, [])
    return {"result": data.change_structure(_store(request), request.path["name"], *wanted)}


ROUTES = (
    ApiRoute(
        "GET",
        "/v1/me",
        "",
        'The role of the visitor, "" for none.',
        lambda a: {"role": a.role, "caller": a.caller},
        ("role", "caller"),
    ),
    ApiRoute(
        "GET",
        "/v1/status",
        "read",
        "How the cluster and each member is: roles, terms, lag, rates, latencies, databases, and what is wrong.",
        _status,
        (
            "cluster_id",
            "app",
            "state",
            "explanation",
            "leader_id",
            "term",
            "answering",
            "slow",
            "members",
            "survival",
            "backup",
        ),
        may_answer=("databases",),
    ),
    ApiRoute(
        "GET", "/v1/members", "read", "The members and the leader.", lambda a: changes.members_of(a.client), MEMBERS
    ),
    ApiRoute(
        "POST",
        "/v1/members",
        "admin",
        "Let a server into the cluster. It must run at the address, started with --join.",
        _change(_add, lambda a: f"{a.body['id']} was added"),
        MEMBERS,
        body={
            "id": (str, "Its name."),
            "address": (str, "host:port, at which the members reach it."),
            "learner": (bool, "It stays a learner: it gets the log, and does not vote."),
        },
    ),
    ApiRoute(
        "DELETE",
        "/v1/members/{id}",
        "admin",
        "Take a member out of the cluster. A leader hands over first.",
        _change(lambda a: a.client.remove_server(a.path["id"]), lambda a: f"{a.path['id']} was removed"),
        MEMBERS,
    ),
    ApiRoute(
        "POST",
        "/v1/members/{id}/promote",
        "admin",
        "Make a learner a voter, once it has caught up.",
        _change(lambda a: a.client.promote(a.path["id"]), lambda a: f"{a.path['id']} was promoted"),
        MEMBERS,
    ),
    ApiRoute(
        "POST",
        "/v1/members/{id}/demote",
        "admin",
        "Make a voter a learner. A leader hands over first.",
        _change(lambda a: a.client.demote(a.path["id"]), lambda a: f"{a.path['id']} was demoted"),
        MEMBERS,
    ),
    ApiRoute(
        "POST",
        "/v1/members/{id}/snapshot",
        "admin",
        "Have a member make a snapshot now, beside its normal work.",
        lambda a: changes.snapshot(a.client, a.path["id"]),
        ("id", "snapshot_index"),
    ),
    ApiRoute(
        "POST",
        "/v1/leader",
        "admin",
        "Let the leader hand over.",
        lambda a: changes.transfer(a.client, a.field("to", str, "")),
        MEMBERS,
        body={"to": (str, "A voter's name; without one it is the voter that holds most of the log.")},
    ),
    ApiRoute(
        "GET",
        "/v1/settings",
        "read",
        "The settings in force, by member.",
        lambda a: changes.settings_of(a.client, _addresses(a)),
        ("settings", "silent"),
    ),
    ApiRoute(
        "PATCH",
        "/v1/settings",
        "admin",
        "Change settings on every member, until it restarts.",
        _tune,
        ("changed",),
        body={"settings": (dict, "Numbers by name.")},
    ),
    ApiRoute(
        "GET",
        "/v1/kv",
        "read",
        "Keys and values of the key-value store, in the order of the keys.",
        lambda a: data.list_keys(a.client, a.query.get("prefix", ""), a.query.get("after"), a.limit),
        ("pairs", "next"),
        {"prefix": "Only keys that begin so.", "after": "Only keys that come after this one: next of a page.", **PAGED},
    ),
    ApiRoute(
        "GET",
        "/v1/kv/{key}",
        "read",
        "The value of a key: in value, or in value_base64 if it is no text.",
        lambda a: {"key": a.path["key"], **data.as_json(data.get_key(a.client, a.path["key"]))},
        ("key",),
        may_answer=("value", "value_base64"),
    ),
    ApiRoute(
        "PUT",
        "/v1/kv/{key}",
        "write",
        "Set a key to the body, as it is.",
        _put,
        ("key", "replaced"),
        {"expect": "Only if the key has this value; else 409.", "new": "Only if there is no such key; else 409."},
        "bytes",
    ),
    ApiRoute("DELETE", "/v1/kv/{key}", "write", "Remove a key.", _delete, ("key", "deleted")),
    ApiRoute(
        "GET",
        "/v1/structures",
        "read",
        "The names and kinds of all structures.",
        lambda a: data.list_structures(_store(a), a.query.get("prefix", ""), a.query.get("after", ""), a.limit),
        ("structures", "next"),
        {
            "prefix": "Only names that begin so.",
            "after": "Only names after this one: next of a page.",
            **PAGED,
        },
    ),
    ApiRoute(
        "GET",
        "/v1/structures/{name}",
        "read",
        "What a structure holds.",
        lambda a: data.show_structure(_store(a), a.path["name"], a.number("from", 0), a.limit),
        ("name", "kind", "next"),
        {"from": "Begin at this position: next of a page.", **PAGED},
        may_answer=("columns", "items", "facts"),
    ),
    ApiRoute(
        "GET",
        "/v1/structure",
        "read",
        'The same, with the name as a parameter: browsers and curl change paths such as "..".',
        lambda a: data.show_structure(_store(a), a.query.get("name", ""), a.number("from", 0), a.limit),
        ("name", "kind", "next"),
        {"name": "The whole name.", "from": "Begin at this position: next of a page.", **PAGED},
        may_answer=("columns", "items", "facts"),
    ),
    ApiRoute(
        "POST",
        "/v1/structures/{name}",
        "write",
        "Change a structure. One that is not there yet is made by it.",
        _change_structure,
        ("result",),
        body={
            "kind": (str, f"One of {', '.join(data.OPERATIONS)}."),
            "do": (str, "; ".join(f"{kind}: {', '.join(methods)}" for kind, (_, methods) in data.OPERATIONS.items())),
            "with": (list, "The arguments, as [key, value] to set one."),
        },
    ),
    ApiRoute(
        "GET",
        "/v1/log",
        "write",
        "Commands of the log as text, the newest first. They include deleted data, hence the role write.",
        lambda a: data.read_log(a.client, a.number("before", 0), a.limit),
        ("entries", "first", "last", "gone_upto", "next"),
        {"before": "Only entries before this one: next of a page.", **PAGED},
    ),
)


class StreamRoute(NamedTuple):
    """A response that Site sends piece by piece. kind: its content type."""

    method: str
    path: str
    needs: str
    summary: str
    kind: str


EVENTS = StreamRoute(
    "GET",
    "/v1/events",
    "read",
    "Server-sent events: status, the same as /v1/status, each second; event, when something happens.",
    "text/event-stream",
)
BACKUP = StreamRoute(
    "POST",
    "/v1/backup",
    "admin",
    "Have the leader make a snapshot, and send it as a file, of which geraft restore makes a new cluster.",
    "application/octet-stream",
)


def find_route(method: str, path: str) -> tuple[ApiRoute, dict[str, str]] | list[str]:
    """Return the route for the request, and the values of the placeholders in its path.

    If the path has no route for this method, returns the list of methods that the path supports instead. That list is
    empty for an unknown path.
    """
    methods = []
    for route in ROUTES:
        match = route.pattern.fullmatch(path)
        if match is not None:
            if route.method == method:
                return route, match.groupdict()
            methods.append(route.method)
    return methods + [stream.method for stream in (EVENTS, BACKUP) if stream.path == path]
