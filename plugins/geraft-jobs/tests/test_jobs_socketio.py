"""Flask-SocketIO with geraft:// as its message queue, in two server processes."""

from __future__ import annotations

import json
from pathlib import Path
from urllib.error import URLError
from urllib.request import ProxyHandler, build_opener

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery", reason="the extra suite has it")
pytest.importorskip("flask_socketio", reason="the extra suite has it")

from job_processes import Processes

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

SITE = """
import os, sys
from gevent import monkey
if sys.argv[2] == "gevent":
    monkey.patch_all()

import geraft_jobs.celery
from flask import Flask
from flask_socketio import SocketIO

app = Flask(__name__)
socketio = SocketIO(app, message_queue="geraft://" + os.path.abspath("n1"), async_mode=sys.argv[2])

@app.post("/news/<text>")
def publish(text):
    socketio.emit("news", {"text": text, "pid": os.getpid()})
    return ""

host, port = sys.argv[1].split(":")
socketio.run(app, host, int(port), allow_unsafe_werkzeug=True)
"""


def request(url: str, body: bytes | None = None) -> str:
    with build_opener(ProxyHandler({})).open(url, body, timeout=60) as response:
        return response.read().decode()


class Browser:
    """A client of Socket.IO that uses long polling. A packet starts with 40 to connect, and with 42 for an event."""

    def __init__(self, address: str) -> None:
        self.url = f"http://{address}/socket.io/?EIO=4&transport=polling"
        wait_until("the server listens", self._open_session, 60)
        request(self.url, b"40")
        assert request(self.url).startswith("40")

    def _open_session(self) -> bool:
        try:
            self.url += "&sid=" + json.loads(request(self.url)[1:])["sid"]
        except URLError:
            return False
        return True

    def receive(self) -> list[object]:
        """Block until events arrive, and return them."""
        events: list[object] = []
        while not events:
            events += [json.loads(packet[2:]) for packet in request(self.url).split("\x1e") if packet.startswith("42")]
        return events


def test_event_emitted_in_one_server_reaches_the_clients_of_both(tmp_path: Path) -> None:
    node, *addresses = free_addresses(3)
    with geraft.open(tmp_path / "n1", Structures, members={"n1": node}) as store, Processes(tmp_path) as processes:
        modes = ("threading", "gevent")
        servers = [processes.start(mode, "-c", SITE, at, mode) for at, mode in zip(addresses, modes, strict=True)]
        browsers = [Browser(address) for address in addresses]
        bindings = store.dict("kombu bindings")
        wait_until("both servers have subscribed", lambda: len(bindings.get("flask-socketio", ())) == 2, 60)
        for address, server in zip(addresses, servers, strict=True):
            request(f"http://{address}/news/hello", b"")
            expected = [["news", {"text": "hello", "pid": server.pid}]]
            assert [browser.receive() for browser in browsers] == [expected, expected]
        assert all(ends_at for _, _, _, ends_at, _ in bindings["flask-socketio"].values())  # they end with the servers
