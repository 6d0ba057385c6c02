"""Responses of the API, roles, and requests from other sites' pages. One cluster for all tests."""

from __future__ import annotations

import io
import json
import math
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote, urlencode, urlsplit
from urllib.request import Request, url2pathname, urlopen

import pytest

pytest.importorskip("geraft_web", reason="make .venv/dev installs it")

import geraft_web
from geraft_web import site
from geraft_web.data import show_structure
from geraft_web.openapi import openapi
from geraft_web.routes import ROLES, ROUTES

from geraft import Client, Config, MemoryStorage, RaftNode, to_raft_app
from geraft.client.backups import MAGIC
from geraft.common import logs
from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.feeds import AdminAct
from geraft.kv import KeyValueApp, commands
from geraft.objects.app import ObjectApp
from geraft.structures import Structures
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import wait_until
from geraft.testing.memory import MemoryCluster
from geraft.testing.ports import free_addresses


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    pieces: Iterator[bytes]

    @property
    def json(self) -> Any:
        return json.loads(b"".join(self.pieces))


def ask(page: Any, method: str, path: str, body: Any = None, **more: str) -> Answer:
    """Send a request as a program does. more: additions to the WSGI environment."""
    path, _, query = path.partition("?")
    sent = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
    environ = {
        "REQUEST_METHOD": method,
        "PATH_INFO": path,
        "QUERY_STRING": query,
        "HTTP_HOST": "127.0.0.1:7001",
        "CONTENT_TYPE": "application/json",
        "CONTENT_LENGTH": str(len(sent)),
        "wsgi.input": io.BytesIO(sent),
        **more,
    }
    reported: list[Any] = []
    pieces = page(environ, lambda status, headers: reported.extend((status, headers)))
    return Answer(int(reported[0][:3]), dict(reported[1]), iter(pieces))


def new_node(id: str, app: Any = None, **options: Any) -> RaftNode:
    return RaftNode(
        to_raft_app(app or KeyValueApp()),
        MemoryStorage(),
        id=id,
        config=Config(acceptable_pause_seconds=3.0),
        **options,
    )


@pytest.fixture(scope="module")
def nodes() -> Iterator[dict[str, RaftNode]]:
    """A cluster in which n1 leads and n2 is a learner."""
    first, second = free_addresses(2)
    with (
        pytest.MonkeyPatch.context() as patch,
        new_node("n1", bootstrap={"n1": first}) as n1,
        new_node("n2", join=[first], listen=second, learner=True) as n2,
    ):
        patch.setenv("GERAFT_PLUGINS_OFF", "")  # plugins are off in other tests
        n1.wait_for_leader(60)
        yield {"n1": n1, "n2": n2}


@pytest.fixture(scope="module")
def page(nodes: dict[str, RaftNode]) -> Iterator[Any]:
    made = site(nodes["n1"], role=lambda environ: environ.get("test.role", "admin"))
    yield made
    made.close()


ADMIN = {"geraft.role": "admin", "geraft.caller": ""}

SAMPLES: dict[tuple[str, str], tuple[str, Any]] = {
    ("GET", "/v1/me"): ("/v1/me", None),
    ("GET", "/v1/status"): ("/v1/status", None),
    ("GET", "/v1/members"): ("/v1/members", None),
    ("POST", "/v1/members/{id}/promote"): ("/v1/members/n2/promote", {}),
    ("POST", "/v1/leader"): ("/v1/leader", {"to": "n2"}),
    ("POST", "/v1/members/{id}/demote"): ("/v1/members/n2/demote", {}),
    ("PUT", "/v1/kv/{key}"): ("/v1/kv/user/7", b"green"),
    ("POST", "/v1/members/{id}/snapshot"): ("/v1/members/n1/snapshot", {}),
    ("GET", "/v1/settings"): ("/v1/settings", None),
    ("PATCH", "/v1/settings"): ("/v1/settings", {"settings": {"apply_retry_max_seconds": 20}}),
    ("GET", "/v1/kv"): ("/v1/kv?prefix=user/&limit=5", None),
    ("GET", "/v1/kv/{key}"): ("/v1/kv/user/7", None),
    ("DELETE", "/v1/kv/{key}"): ("/v1/kv/user/7", None),
    ("GET", "/v1/log"): ("/v1/log?limit=5", None),
    ("DELETE", "/v1/members/{id}"): ("/v1/members/n2", None),
}
"""A request for each route, in a possible order. Routes that need another cluster have their own tests below."""
ELSEWHERE = {
    ("POST", "/v1/members"),
    ("GET", "/v1/structures"),
    ("GET", "/v1/structures/{name}"),
    ("GET", "/v1/structure"),
    ("POST", "/v1/structures/{name}"),
    ("GET", "/v1/events"),
    ("POST", "/v1/backup"),
}


def test_every_route_responds_as_documented(page: Any) -> None:
    document = ask(page, "GET", "/v1/openapi.json").json
    reported = {(method.upper(), path) for path, methods in document["paths"].items() for method in methods}
    assert reported == SAMPLES.keys() | ELSEWHERE
    for (method, path), (sample, body) in SAMPLES.items():
        answer = ask(page, method, sample, body)
        found = answer.json
        assert answer.status == 200, (method, sample, found)
        operation = document["paths"][path][method.lower()]
        schema = operation["responses"]["200"]["content"]["application/json"]["schema"]
        assert set(schema["required"]) <= found.keys(), (method, sample)
        assert found.keys() <= schema["properties"].keys(), (method, sample)
    for path, operations in document["paths"].items():
        if "post" in operations:  # requests without a JSON body are rejected, so generated clients must send one
            assert "application/json" in operations["post"]["requestBody"]["content"], path


def test_each_route_requires_its_documented_role(page: Any) -> None:
    for path, methods in openapi()["paths"].items():
        for method, operation in methods.items():
            for role in ROLES[: ROLES.index(operation["x-role"])]:
                answer = ask(page, method.upper(), path.replace("{", "").replace("}", ""), {}, **{"test.role": role})
                assert answer.status == (403 if role else 401), (method, path, role)
                assert ("certificate" if not role else operation["x-role"]) in answer.json["detail"]
    assert {route.needs for route in ROUTES} == set(ROLES)


ELSEWHERE_SENT: list[tuple[str, str, dict[str, str], int]] = [
    ("POST", "/v1/leader", {"HTTP_ORIGIN": "https://evil.example"}, 403),
    ("POST", "/v1/leader", {"HTTP_ORIGIN": "null"}, 403),
    ("POST", "/v1/leader", {"HTTP_ORIGIN": "http://127.0.0.1:8000"}, 403),  # another program of this machine
    ("POST", "/v1/leader", {"HTTP_SEC_FETCH_SITE": "cross-site"}, 403),
    ("POST", "/v1/leader", {"HTTP_SEC_FETCH_SITE": "same-site"}, 403),
    ("POST", "/v1/leader", {"CONTENT_TYPE": "text/plain"}, 415),  # a form can send it
    ("POST", "/v1/leader", {"CONTENT_TYPE": "application/x-www-form-urlencoded"}, 415),
    ("OPTIONS", "/v1/leader", {"HTTP_ORIGIN": "https://evil.example"}, 403),  # preflight request of a browser
    ("DELETE", "/v1/members/n1", {"HTTP_SEC_FETCH_SITE": "cross-site"}, 403),
    ("GET", "/v1/status", {"HTTP_HOST": "evil.example:7001"}, 421),  # DNS rebinding
    ("GET", "/", {"HTTP_HOST": "evil.example"}, 421),
    ("POST", "/v1/leader", {"HTTP_HOST": "evil.example", "HTTP_ORIGIN": "http://evil.example"}, 421),
]


@pytest.mark.parametrize(("method", "path", "sent", "status"), ELSEWHERE_SENT)
def test_page_of_another_site_can_neither_change_nor_read_anything(
    page: Any, method: str, path: str, sent: dict[str, str], status: int
) -> None:
    answer = ask(page, method, path, {} if method == "POST" else None, **sent)
    assert answer.status == status
    assert not any("access-control" in name.lower() for name in answer.headers)


def test_own_page_is_accepted_under_its_host_names(nodes: dict[str, RaftNode], page: Any) -> None:
    own = {"HTTP_ORIGIN": "http://127.0.0.1:7001", "HTTP_SEC_FETCH_SITE": "same-origin"}
    assert ask(page, "PUT", "/v1/kv/color", b"blue", **own).status == 200
    named = site(nodes["n1"], role="read", hosts=["ops.example"])
    assert ask(named, "GET", "/v1/members", HTTP_HOST="ops.example").status == 200
    assert ask(named, "GET", "/v1/members", HTTP_HOST="other.example").status == 421
    assert ask(named, "POST", "/v1/leader", {}, HTTP_HOST="ops.example").status == 403  # site() has other roles
    named.close()
    asked: list[int] = []
    later = site(lambda: asked.append(1) or nodes["n1"], role="read")  # type: ignore[func-returns-value]
    assert asked == []
    assert [ask(later, "GET", "/v1/members").status for _ in range(2)] == [200, 200] and asked == [1]
    later.close()
    with pytest.raises(ConfigError, match="role must be"):
        site(nodes["n1"], role="root")
    with pytest.raises(TypeError, match="role"):
        site(nodes["n1"])  # type: ignore[call-arg]


def test_node_accepts_the_host_names_of_its_machine_and_settings(
    nodes: dict[str, RaftNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GERAFT_WEB_HOSTS", "ops.example, Bank.example")
    made = geraft_web.page(nodes["n1"])
    reported = {"geraft.role": "read"}
    for name in (socket.gethostname(), "ops.example", "bank.example:7001"):
        assert ask(made, "GET", "/v1/members", HTTP_HOST=name, **reported).status == 200, name
    refused = ask(made, "GET", "/v1/members", HTTP_HOST="evil.example", **reported)
    assert refused.status == 421 and "GERAFT_WEB_HOSTS" in refused.json["detail"]
    made.close()


def test_page_loads_nothing_from_other_hosts_and_has_no_inline_script(page: Any) -> None:
    for path, kind in (("/", "text/html"), ("/page.js", "text/javascript"), ("/page.css", "text/css")):
        answer = ask(page, "GET", path, **{"test.role": ""})
        text = b"".join(answer.pieces).decode()
        assert answer.status == 200 and answer.headers["Content-Type"].startswith(kind)
        assert "default-src 'none'; script-src 'self'" in answer.headers["Content-Security-Policy"]
        assert set(re.findall(r"\w+://[\w.]+", text)) <= {"http://www.w3.org"}  # an XML namespace
        assert "<script>" not in text and " style=" not in text and " onclick=" not in text
    assert ask(page, "GET", "").headers["Location"] == "/"
    assert ask(page, "GET", "/nowhere").status == 404
    assert ask(page, "DELETE", "/v1/status").status == 405


def test_keys_are_written_and_read_and_errors_reported(page: Any) -> None:
    assert ask(page, "PUT", "/v1/kv/a/b", b"\xff\0").json == {"key": "a/b", "replaced": False}
    assert ask(page, "GET", "/v1/kv/a/b").json == {"key": "a/b", "value_base64": "/wA="}
    assert ask(page, "PUT", "/v1/kv/a/b?new", b"x").status == 409
    assert ask(page, "PUT", "/v1/kv/c?new", b"x").json == {"key": "c", "replaced": False}
    assert ask(page, "PUT", "/v1/kv/c?expect=y", b"z").status == 409
    assert ask(page, "PUT", "/v1/kv/c?expect=x", b"z").status == 200
    first = ask(page, "GET", "/v1/kv?limit=1").json
    assert [pair["key"] for pair in first["pairs"]] == ["a/b"] and first["next"] == "a/b"
    assert ask(page, "GET", f"/v1/kv?after={first['next']}").json["pairs"][0] == {"key": "c", "value": "z"}
    for path, body in (("/v1/kv?limit=many", None), ("/v1/members", {"id": "n9"}), ("/v1/leader", b"{")):
        answer = ask(page, "GET" if body is None else "POST", path, body)
        assert answer.status == 400 and answer.json["detail"]
    assert "no structures" in ask(page, "GET", "/v1/structures").json["detail"]
    newest = ask(page, "GET", "/v1/log?limit=3").json  # geraft may have appended entries of its own since
    assert newest["entries"][0]["command"] == "cas c z --expect x"
    older = ask(page, "GET", f"/v1/log?limit=1&before={newest['next']}").json
    assert older["last"] == newest["next"] - 1
    assert ask(page, "GET", "/v1/kv/none").status == 404
    assert ask(page, "DELETE", "/v1/kv/none").status == 404
    page._cluster.apply(commands.put("", b"of nothing"))
    nothing = ask(page, "GET", "/v1/kv?limit=1").json
    assert (nothing["pairs"], nothing["next"]) == ([{"key": "", "value": "of nothing"}], "")
    page._cluster.apply(commands.delete(""))


def test_misspelt_names_are_rejected(page: Any) -> None:
    ask(page, "PUT", "/v1/kv/kept", b"old")
    for method, path, body, reported in (
        ("PUT", "/v1/kv/kept?exspect=x", b"new", "has no 'exspect': it takes expect, new"),
        ("POST", "/v1/leader", {"too": "n2"}, "has no 'too': it takes to"),
        ("POST", "/v1/leader", ["n2"], "must be a JSON object"),
        ("DELETE", "/v1/kv/kept?new", None, "it takes none"),
        ("POST", "/v1/leader", {"to": "n9"}, "n9 is no member: the members are n1"),
    ):
        answer = ask(page, method, path, body)
        assert (answer.status, reported in answer.json["detail"]) == (400, True), (path, body)
    assert ask(page, "PUT", "/v1/kv/\xff", b"new").status == 400  # decoding would change it to another key
    assert ask(page, "GET", "/v1/kv/kept").json["value"] == "old"


def test_chunked_body_is_read_completely_or_rejected(page: Any) -> None:
    """If the server reports no length, the body must not be taken for an empty value."""
    chunks = {"CONTENT_LENGTH": "", "HTTP_TRANSFER_ENCODING": "chunked"}
    assert ask(page, "PUT", "/v1/kv/chunked", b"whole", **chunks).status == 400
    more: dict[str, Any] = {**chunks, "wsgi.input_terminated": True}
    assert ask(page, "PUT", "/v1/kv/chunked", b"whole", **more).status == 200
    assert ask(page, "GET", "/v1/kv/chunked").json["value"] == "whole"


def test_a_status_has_the_headers_that_belong_to_it(page: Any) -> None:
    assert ask(page, "GET", "/v1/backup").headers["Allow"] == "POST"
    assert ask(page, "PUT", "/v1/members").headers["Allow"] == "GET, POST"
    assert ask(page, "HEAD", "/v1/openapi.json").status == 200
    nobody = ask(page, "POST", "/v1/leader", {})  # there is no other voter
    assert (nobody.status, nobody.headers["Retry-After"]) == (503, "1")
    for method, path in (("DELETE", "/v1/members/n9"), ("POST", "/v1/members/n9/snapshot")):
        assert ask(page, method, path, {}).status == 404, path


def test_a_page_of_large_values_has_fewer_of_them(page: Any) -> None:
    for number in range(60):
        ask(page, "PUT", f"/v1/kv/many/{number:02}", b"x" * 50_000)
    found: list[str] = []
    after = ""
    while after is not None:
        part = ask(page, "GET", f"/v1/kv?prefix=many/&after={after}").json
        found += [pair["key"] for pair in part["pairs"]]
        assert 0 < len(part["pairs"]) < 60  # the values are too large for one page
        after = part["next"]
    assert found == [f"many/{number:02}" for number in range(60)]


def test_events_are_sent_as_they_occur(nodes: dict[str, RaftNode], page: Any) -> None:
    # A stream begins with the latest summary, which may be from the moment when an earlier test let n2 lead.
    page._watcher.next(page._watcher.next().number + 1)
    stream = ask(page, "GET", "/v1/events")
    assert stream.headers["Content-Type"] == "text/event-stream"
    events = (piece.decode() for piece in stream.pieces)
    assert next(events).startswith("event: history\n")
    looks = (json.loads(one.partition("data: ")[2]) for one in events if one.startswith("event: status"))
    status = next(look for look in looks if look["state"] == "well")
    assert (status["leader_id"], status["app"]) == ("n1", "KeyValueApp")
    page._watcher.add_event("plain", "something was done")
    assert next(one for one in events if "something was done" in one).startswith("id: ")
    again = ask(page, "GET", "/v1/events", HTTP_LAST_EVENT_ID="999")  # an id from before a restart of the node
    assert next(piece for piece in again.pieces if b"event: event" in piece)
    ended = threading.Thread(target=lambda: list(events))
    ended.start()
    page.close()
    ended.join(20)
    assert not ended.is_alive()


def test_events_before_the_first_visit_are_sent(nodes: dict[str, RaftNode]) -> None:
    logs.recent.clear()  # earlier tests leave more events than this test reads
    Logger("geraft.test").warning("n1: the disk is nearly full")
    Logger("geraft.test").warning("n1 of accounts: its disk is")
    Logger("geraft.test").warning("n1: the last event")
    made = geraft_web.page(nodes["n1"])
    try:
        pieces = islice(ask(made, "GET", "/v1/events", **ADMIN).pieces, 60)
        reported = list(takewhile(lambda piece: b"the last event" not in piece, pieces))
    finally:
        made.close()
    events = [json.loads(one.decode().partition("data: ")[2]) for one in reported if b"event: event" in one]
    messages = {event["sentence"]: event["kind"] for event in events}
    assert messages["the disk is nearly full"] == "bad"
    assert not any("accounts" in message for message in messages), "another group's"


def test_numbers_without_a_form_in_json_and_names_that_no_path_can_have() -> None:
    (address,) = free_addresses(1)
    with new_node("n1", ObjectApp(Structures), bootstrap={"n1": address}) as node, Client(address) as client:
        node.wait_for_leader(60)
        page, store = site(client, role="admin"), Structures.over(client)
        store.dict("..")["rates"] = [math.nan, {"usd": -math.inf}]
        store.sorted_set("a/b?c#%2e\n\u202e").update(ann=math.inf)

        def read(name: str) -> Any:
            answer = ask(page, "GET", f"/v1/structure?{urlencode({'name': name})}")
            return json.loads(b"".join(answer.pieces), parse_constant=pytest.fail)["items"]

        assert read("..") == [["rates", ["NaN", {"usd": "-Infinity"}]]]
        assert read("a/b?c#%2e\n\u202e") == [["ann", "Infinity"]]
        page.close()


def test_each_setting_has_a_meaning_and_a_unit(nodes: dict[str, RaftNode]) -> None:
    page = site(nodes["n1"], role="read")
    settings = {one["name"]: one for one in ask(page, "GET", "/v1/settings").json["settings"]}
    assert [name for name, one in settings.items() if not one["means"]] == []
    units = {name: one["unit"] for name, one in settings.items()}
    assert (units["election_timeout_seconds"], units["append_bytes_max"]) == ("seconds", "bytes")
    assert (units["trailing_entries"], units["phi_threshold"]) == ("entries", "")
    page.close()


def test_backup_is_a_download(nodes: dict[str, RaftNode]) -> None:
    with Client(nodes["n1"].address) as client:
        answer = ask(site(client, role="admin"), "POST", "/v1/backup", {})
        assert "attachment" in answer.headers["Content-Disposition"]
        assert b"".join(answer.pieces).startswith(MAGIC)


HELD: dict[str, Callable[[Structures], object]] = {
    "accounts": lambda store: store.dict("accounts").update(ann=500, bob=[1, {"x": b"y"}]),
    "colors": lambda store: store.set("colors").add("blue"),
    "jobs": lambda store: store.queue("jobs").put("first"),
    "steps": lambda store: store.list("steps").append(1),
    "best": lambda store: store.sorted_set("best").update(ann=7),
    "visits": lambda store: store.counter("visits").add(3),
    "imported": lambda store: store.event("imported").set(),
    "import": lambda store: store.lock("import").acquire(),
    "pages": lambda store: store.cache("pages").set("/", "html"),
}


def test_structures_of_every_kind_are_shown() -> None:
    class Site(Structures):
        """An object of a site."""

    (address,) = free_addresses(1)
    with new_node("n1", ObjectApp(Site), bootstrap={"n1": address}) as node:
        store = Site.over(node)
        for fill in HELD.values():
            fill(store)
        page = site(node, role="read")
        listed = ask(page, "GET", "/v1/structures").json["structures"]
        assert [one["name"] for one in listed] == sorted(HELD)
        shown = {name: ask(page, "GET", f"/v1/structures/{name}").json for name in HELD}
        assert shown["accounts"]["items"] == [["ann", 500], ["bob", [1, {"x": "b'y'"}]]]
        assert shown["best"]["items"] == [["ann", 7]] and shown["steps"]["items"] == [[1]]
        assert shown["visits"]["facts"] == {"value": 3} and shown["jobs"]["facts"]["ready"] == 1
        assert len(shown["import"]["facts"]["held by"]) == 1 and shown["pages"]["facts"] == {"items": 1}
        more = ask(page, "GET", "/v1/structures/accounts?limit=1").json
        assert ask(page, "GET", f"/v1/structures/accounts?from={more['next']}").json["items"][0][0] == "bob"
        assert ask(page, "GET", "/v1/structures/none").status == 404
        assert ask(page, "GET", "/v1/log").status == 403
        page.close()


@pytest.mark.parametrize("size", [1, 20_000], ids=["small values", "large values"])
@pytest.mark.parametrize("kind", ["dict", "set", "list", "sorted_set"])
def test_structures_are_shown_whole_in_pages(kind: str, size: int) -> None:
    """Also where items were removed before, and where fewer than the limit fill a page."""
    store = MemoryCluster(Structures).object()
    made = getattr(store, kind)("s")
    values = [f"{number:03}" + "x" * size for number in range(200)]
    (made.extend if kind == "list" else made.update)(values if kind in ("set", "list") else dict.fromkeys(values, 1))
    for value in values[:60]:
        made.remove(value) if kind in ("set", "list") else made.pop(value)
    found: list[str] = []
    position: int | None = 0
    while position is not None:
        shown = show_structure(store, "s", position, 50)
        assert len(shown["items"]) <= 50
        found += [item[0] for item in shown["items"]]
        position = shown["next"]
        assert len(found) <= 200
    assert found == values[60:]


CHANGES: list[tuple[str, str, str, list[Any], int, Any]] = [
    ("accounts", "dict", "set", ["ann", 5], 200, None),
    ("accounts", "dict", "delete", ["ann"], 200, None),
    ("accounts", "dict", "delete", ["ann"], 404, None),
    ("visits", "counter", "add", [3], 200, 3),
    ("visits", "counter", "add", [], 200, 4),
    ("visits", "dict", "set", ["a", 1], 409, None),  # the structure is a counter
    ("visits", "counter", "add", [1, 2, 3], 400, None),
    ("jobs", "queue", "put", ["first"], 200, None),
    ("jobs", "lock", "acquire", [], 400, None),
    ("jobs", "queue", "store", [], 400, None),
]


def test_structures_are_changed_by_programs_without_grpc() -> None:
    (address,) = free_addresses(1)
    with new_node("n1", ObjectApp(Structures), bootstrap={"n1": address}) as node:
        page = site(node, role="write")
        for name, kind, does, arguments, status, result in CHANGES:
            answer = ask(page, "POST", f"/v1/structures/{name}", {"kind": kind, "do": does, "with": arguments})
            assert answer.status == status, (name, kind, does)
            assert status != 200 or answer.json == {"result": result}
        assert ask(page, "GET", "/v1/structures/visits").json["facts"] == {"value": 4}
        for method, path in (("GET", "/v1/kv"), ("GET", "/v1/kv/a"), ("PUT", "/v1/kv/a"), ("DELETE", "/v1/kv/a")):
            answer = ask(page, method, path, b"")
            assert (answer.status, answer.json["detail"]) == (
                404,
                "the cluster holds a Structures, and no key-value store",
            )
        page.close()


def test_node_serves_the_page_beside_its_members(nodes: dict[str, RaftNode]) -> None:
    from http.client import HTTPConnection

    def visit(method: str, path: str, body: str = "") -> tuple[int, bytes]:
        connection = HTTPConnection(nodes["n1"].address, timeout=60)
        connection.request(method, path, body, {"Content-Type": "application/json"})
        answer = connection.getresponse()
        return answer.status, answer.read()

    assert visit("GET", "/")[1].startswith(b"<!doctype html>")
    assert json.loads(visit("GET", "/v1/me")[1]) == {"role": "admin", "caller": "somebody on this machine"}
    (address,) = free_addresses(1)
    with new_node("n3", join=[nodes["n1"].address], listen=address, learner=True) as n3:
        status, reported = visit("POST", "/v1/members", json.dumps({"id": "n3", "address": n3.address}))
        assert status == 200 and {one["id"]: one["role"] for one in json.loads(reported)["members"]}["n3"] == "voter"
        assert visit("DELETE", "/v1/members/n3")[0] == 200
    wait_until("n1 leads", lambda: nodes["n1"].status().role == "leader")


def test_command_accepts_only_requests_with_its_key(
    nodes: dict[str, RaftNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    from click.testing import CliRunner
    from geraft_web.command import Server, web

    roles: list[str] = []

    def serve(server: Any) -> None:
        for shown in ("", "Bearer made-up", f"Bearer {key()}"):
            roles.append(ask(server.get_app(), "GET", "/v1/me", HTTP_AUTHORIZATION=shown).json["role"])
        raise KeyboardInterrupt

    printed: list[str] = []
    monkeypatch.setattr("geraft_web.command.click.echo", lambda text, **_: printed.append(text))
    monkeypatch.setattr(Server, "serve_forever", serve)

    def key() -> str:
        return printed[0].split("#token=")[1].split()[0]

    assert CliRunner().invoke(web, ["--seeds", nodes["n1"].address], catch_exceptions=False).exit_code == 0
    assert roles == ["", "", "admin"]


def test_response_to_head_has_no_body() -> None:
    from wsgiref.simple_server import make_server

    from geraft_web.command import Quiet, Server, without_bodies_for_head

    def page(environ: dict[str, Any], start_response: Any) -> list[bytes]:
        start_response("200 OK", [("Content-Length", "4")])
        return [b"body"]

    with make_server("127.0.0.1", 0, without_bodies_for_head(page), Server, Quiet) as server:
        for method, body in (("GET", b"body"), ("HEAD", b"")):
            with socket.create_connection(server.server_address, 30) as caller:  # type: ignore[arg-type]
                caller.sendall(f"{method} / HTTP/1.0\r\n\r\n".encode())
                server.handle_request()
                head, _, found = caller.makefile("rb").read().partition(b"\r\n\r\n")
            assert b"Content-Length: 4" in head and found == body


def test_browser_reads_the_key_from_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from geraft_web.command import open_browser

    arguments: list[str] = []
    monkeypatch.setattr("webbrowser.open", arguments.append)
    open_browser("http://127.0.0.1:7001/#token=key-of-the-page", tmp_path)
    (address,) = arguments
    assert "key-of-the-page" not in address
    page = Path(url2pathname(urlsplit(address).path)).read_text()
    assert 'content="0; url=http://127.0.0.1:7001/#token=key-of-the-page"' in page


def test_rules_for_keys_apply_to_visitors(tmp_path: Path) -> None:
    """The log also names the visitor for whom the page changed the cluster."""
    pytest.importorskip("cryptography", reason="the extra tls of geraft brings it")
    certificates = Certificates(tmp_path)
    (address,) = free_addresses(1)
    with (
        new_node("n1", bootstrap={"n1": address}, tls=certificates.tls("n1")) as node,
        Client(node.address, 30.0, tls=certificates.client("admin")) as admin,
    ):
        admin.apply(commands.put("users/ann", b"secret"))
        admin.set_access("web", write=["orders/"])
        page = site(node, role=lambda environ: environ["geraft.role"])
        web = {"geraft.role": "write", "geraft.caller": "client web with the role write", "geraft.client": "web"}
        try:
            assert ask(page, "PUT", "/v1/kv/orders/1", b"tea", **web).status == 200
            assert ask(page, "GET", "/v1/kv?prefix=orders/", **web).json["pairs"] == [
                {"key": "orders/1", "value": "tea"}
            ]
            for method, path in (("GET", "/v1/kv/users/ann"), ("DELETE", "/v1/kv/users/ann"), ("GET", "/v1/kv")):
                answer = ask(page, method, path, **web)
                assert answer.status == 403 and "client web may not" in answer.json["detail"], path
            entries = ask(page, "GET", "/v1/log", **web).json["entries"]
            assert [entry["command"] for entry in entries] == ["put orders/1 tea"]
            bob = {"geraft.role": "admin", "geraft.caller": "client bob with the role admin"}
            assert ask(page, "PATCH", "/v1/settings", {"settings": {"phi_threshold": 9}}, **bob).status == 200

            def acts() -> list[tuple[str, str]]:
                feed = node.feed(after=0, acts=True, timeout_seconds=0.1)
                return [(item.who, item.did) for item in feed if isinstance(item, AdminAct)]

            wanted = "client bob with the role admin, through member n1", "set phi_threshold=9 on n1"
            wait_until("it stands in the log", lambda: wanted in acts())
        finally:
            page.close()


@pytest.mark.extended
def test_one_command_starts_three_nodes_and_shows_them(tmp_path: Path) -> None:
    """After the installation, no other step is needed to see the page."""
    environment = {**os.environ, "TMPDIR": str(tmp_path), "GERAFT_PLUGINS_OFF": "audit,otel,prometheus"}
    command = [sys.executable, "-u", "-m", "geraft", "web", "--try"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as page:
        try:
            assert page.stdout is not None
            url = next(line for line in page.stdout if "#token=" in line).strip()
            place, _, token = url.partition("#token=")

            def get(path: str) -> bytes:
                asked = Request(place + path, headers={"Authorization": f"Bearer {unquote(token)}"})
                with urlopen(asked, timeout=30) as answer:
                    return bytes(answer.read())

            assert b"<title>geraft</title>" in get("")
            wait_until("all three answer", lambda: json.loads(get("v1/status"))["answering"] == 3, 60)
        finally:
            page.send_signal(signal.SIGTERM)
            page.wait(60)
