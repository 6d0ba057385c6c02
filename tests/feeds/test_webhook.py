"""A webhook delivers every command at least once, in order, during failures of the receiver and leader changes."""

from __future__ import annotations

import base64
import json
import shutil
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from feed_nodes import cluster, single, words

from geraft import RaftNode, signals, webhook
from geraft.errors import ConfigError
from geraft.pages.commands import Kind, encode_request
from geraft.testing.cluster import free_addresses, wait_until
from geraft.webhook import SIGNATURE, Webhook, is_genuine, signature

pytestmark = pytest.mark.slow

SECRET = "a secret"


class Receiver:
    """An HTTP server that records accepted items. does: what it does with the next requests instead."""

    def __init__(self, address: str, credentials: ssl.SSLContext | None = None) -> None:
        self.url = f"{'http' if credentials is None else 'https'}://{address}/hook"
        self.commands: list[bytes] = []
        self.does: list[str] = []
        self.done: list[str] = []
        self.genuine: list[bool] = []
        self.released = threading.Event()
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                act = receiver.does.pop(0) if receiver.does else ""
                receiver.done.append(act)
                if act == "hang":
                    receiver.released.wait(30)
                elif act == "redirect":
                    self.send_response(302)
                    self.send_header("Location", "/elsewhere")
                    self.end_headers()
                elif act:
                    self.send_error(int(act))
                else:
                    receiver.genuine.append(is_genuine(SECRET, self.headers.get(SIGNATURE, ""), body))
                    items: list[dict[str, Any]] = json.loads(body)["items"]
                    receiver.commands += [base64.b64decode(item["command_base64"]) for item in items]
                    self.send_response(204)
                    self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        host, _, port = address.partition(":")
        ThreadingHTTPServer.allow_reuse_address = True
        self._server = ThreadingHTTPServer((host, int(port)), Handler)
        if credentials is not None:
            self._server.socket = credentials.wrap_socket(self._server.socket, server_side=True)
        threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()

    def die(self) -> None:
        self.released.set()
        self._server.shutdown()
        self._server.server_close()


@pytest.fixture
def receiver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    monkeypatch.setattr(webhook, "RETRY_SECONDS", 0.02)
    monkeypatch.setattr(webhook, "RETRY_SECONDS_MAX", 0.2)
    receiver = Receiver(free_addresses(1)[0])
    yield receiver
    receiver.die()


def test_rejected_request_is_repeated_before_later_ones(receiver: Receiver) -> None:
    receiver.does = ["500", "hang", "redirect", "404"]
    with single() as node, Webhook(node, receiver.url, secret=SECRET, timeout_seconds=1.0) as hook:
        wait_until("it begins", lambda: node.status().feeds)
        for word in words(20):
            node.apply(word)
        wait_until("all have come", lambda: len(set(receiver.commands)) == 20)
        assert list(dict.fromkeys(receiver.commands)) == words(20), "an answer that was late may have it sent again"
        assert receiver.done[:4] == ["500", "hang", "redirect", "404"] and all(receiver.genuine)
        wait_until("it is well", lambda: not hook.error)


def test_commands_of_databases_are_not_posted(receiver: Receiver) -> None:
    with single() as node, Webhook(node, receiver.url, new_after=0):
        node.apply(encode_request(Kind.STAGE, "shop", body=bytes(4096)))
        node.apply(b"word")
        wait_until("the last command has come", lambda: b"word" in receiver.commands)
    assert set(receiver.commands) == {b"word"}


def test_receiver_gets_everything_after_an_outage(receiver: Receiver) -> None:
    with single() as node, Webhook(node, receiver.url) as hook:
        wait_until("it begins", lambda: node.status().feeds)
        node.apply(b"before")
        wait_until("it has come", lambda: receiver.commands)
        receiver.die()
        for word in words(3):
            node.apply(word)
        wait_until("the error is reported", lambda: hook.error)
        again = Receiver(receiver.url.split("/")[2])
        try:
            wait_until("the rest has come", lambda: len(set(again.commands)) == 3)
            assert list(dict.fromkeys(again.commands)) == words(3)
        finally:
            again.die()


def test_next_leader_continues_at_the_stored_position(receiver: Receiver) -> None:
    with cluster(3) as nodes, ExitStack() as stack:
        for node in nodes:
            stack.enter_context(Webhook(node, receiver.url, new_after=0))
        sent = words(30)
        for number, word in enumerate(sent):
            nodes[number % 3].apply(word, timeout_seconds=30.0)
            if number % 10 == 9:
                wait_until("it has come", lambda word=word: word in receiver.commands)
                leader, *_ = wait_until("a node leads", lambda: [one for one in nodes if one.status().role == "leader"])
                leader.transfer_leadership(timeout_seconds=30.0)
        wait_until("all have come", lambda: set(sent) <= set(receiver.commands))
        assert list(dict.fromkeys(receiver.commands)) == sent, "none is missing or too early; some may come again"


def test_only_the_leader_sends() -> None:
    """Each node has its own receiver here, which shows the sender."""
    leaders: set[str] = set()

    def note(node: RaftNode, *, new_role: str, **_: object) -> None:
        if new_role == "leader":
            leaders.add(node.id)

    signals.role_changed.connect(note)
    with cluster(3) as nodes, ExitStack() as stack:
        leaders.update(node.id for node in nodes if node.status().role == "leader")
        receivers = {node.id: Receiver(address) for node, address in zip(nodes, free_addresses(3), strict=True)}
        for node in nodes:
            stack.callback(receivers[node.id].die)
            stack.enter_context(Webhook(node, receivers[node.id].url, new_after=0))
        for word in words(5):
            nodes[0].apply(word, timeout_seconds=30.0)
            wait_until("it has come", lambda word=word: any(word in one.commands for one in receivers.values()))
            time.sleep(webhook.LOOK_SECONDS)  # the other nodes check whether they lead
        assert {id for id, one in receivers.items() if one.done} <= leaders


def credentials_of(directory: Path) -> tuple[Path, Path]:
    """Return a self-signed certificate for 127.0.0.1, and its key."""
    certificate, key = directory / "certificate.pem", directory / "key.pem"
    names = ["-subj", "/CN=127.0.0.1", "-addext", "subjectAltName=IP:127.0.0.1"]
    command = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "2",
    ]
    subprocess.run([*command, *names, "-keyout", key, "-out", certificate], check=True, capture_output=True, timeout=60)
    return certificate, key


@pytest.mark.skipif(not shutil.which("openssl"), reason="it makes the certificate")
def test_receiver_needs_a_valid_certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webhook, "RETRY_SECONDS", 0.02)
    certificate, key = credentials_of(tmp_path)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(certificate, key)
    receiver = Receiver(free_addresses(1)[0], server)
    try:
        with single() as node:
            with Webhook(node, receiver.url, new_after=0) as hook:
                node.apply(b"secret")
                wait_until("it is refused", lambda: "certificate" in hook.error)
            assert receiver.done == []
            with Webhook(node, receiver.url, context=ssl.create_default_context(cafile=str(certificate))):
                wait_until("it has come", lambda: set(receiver.commands) == {b"secret"})
    finally:
        receiver.die()


def test_signature_covers_body_and_time() -> None:
    now = int(time.time())
    header = signature(SECRET, b"body", now)
    assert is_genuine(SECRET, header, b"body")
    assert not is_genuine(SECRET, header, b"another")
    assert not is_genuine("another", header, b"body")
    assert not is_genuine(SECRET, signature(SECRET, b"body", now - 1000), b"body")
    assert not any(is_genuine(SECRET, wrong, b"body") for wrong in ("", "t=,v1=", f"t={now}", "t=\u0661,v1=0"))


def test_invalid_url_is_rejected() -> None:
    for url in ("example.org/hook", "ftp://example.org", "http://"):
        with pytest.raises(ConfigError):
            Webhook(single(), url)
