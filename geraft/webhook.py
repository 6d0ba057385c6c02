"""Webhook: posts all committed and applied commands to a URL, from the leader."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import ssl
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from datetime import UTC, datetime
from http.client import HTTPException, InvalidURL
from types import TracebackType
from typing import Any, Self
from urllib.parse import urlsplit

import tenacity

from geraft.common.logs import Logger
from geraft.common.urls import scrubbed, without_secrets
from geraft.errors import ConfigError, FeedTaken, GeraftError
from geraft.feeds import Compacted, Feed, FeedItem
from geraft.names import check_id, printable
from geraft.node.opened_node import OpenedNode
from geraft.node.raft_node import RaftNode
from geraft.pages.commands import is_database_request
from geraft.threads.forked_greenlets import daemon_thread
from geraft.words import in_words

log = Logger(__name__)

SIGNATURE = "Geraft-Signature"
"""Name of the HTTP header that holds the time and the signature, in the form `t=SECONDS,v1=HEX`."""
BODY_BYTES_MAX = 1024 * 1024
"""Maximum size of one request body. A request with a single command may exceed it."""
RETRY_SECONDS = 0.5
RETRY_SECONDS_MAX = 60.0
"""Longest pause before a request is retried.

Each pause is a random fraction of a limit. The limit starts at RETRY_SECONDS and doubles after each failure, up to this
value.
"""
LOOK_SECONDS = 0.25
"""Interval at which the webhook checks whether its node is the leader."""


class Webhook:
    """Posts every committed and applied command to a URL, as JSON: in order, and each at least once.

    Changes to the SQLite databases of geraft.db are not posted.

        with geraft.open("n1", Bank, id="n1", members={...}) as bank, Webhook(bank.node, "https://example.org/hook"):

    Create a Webhook on every node and in every process. Only the process that runs the leader sends requests. The
    cluster stores how far in the log the webhook has got. A new leader continues from that position, and may repeat the
    last requests. A response with HTTP status 2xx confirms the delivery. Otherwise the request is retried with pauses
    that grow from half a second to a minute, and later commands wait.

    url: the http or https URL to post to.
    secret: the key with which each request is signed. The receiver verifies the signature with is_genuine().
    name: the name of the feed in which the cluster stores the webhook's progress. Use one name per URL.
    timeout_seconds: the time limit of each request.
    new_after: the log index after which a new webhook begins. By default it begins with the next command.
    context: the SSL context for https. The default trusts the certificate authorities of the system.

    The JSON body has one item for each command, and three keys of an item are optional. "text" is present if geraft can
    show the command as readable text. "result_base64" is present if the state machine's reply is known. "error" is
    present if the state machine refused the command.
    """

    def __init__(
        self,
        node: RaftNode | OpenedNode,
        url: str,
        *,
        secret: str = "",
        name: str = "webhook",
        timeout_seconds: float = 10.0,
        new_after: int | None = None,
        context: ssl.SSLContext | None = None,
    ) -> None:
        if not _is_http_url(url):
            raise ConfigError("url must begin with http:// or https://, and a valid host")  # Any part may be secret.
        if not timeout_seconds > 0:
            raise ConfigError(f"timeout_seconds must be above 0, not {timeout_seconds!r}")
        self._node = node
        self._url = url
        self._secret = secret
        self._name = check_id(name, "the name of a webhook")
        self._timeout_seconds = timeout_seconds
        self._new_after = new_after
        handlers: list[Any] = [_NoRedirect()]
        if urlsplit(url).scheme == "https":
            handlers.append(urllib.request.HTTPSHandler(context=context or ssl.create_default_context()))
        self._opener = urllib.request.build_opener(*handlers)
        self._closed = threading.Event()
        self._feed: Feed | None = None
        self.error = ""
        """The reason why the last HTTP request failed, or "" if it succeeded."""
        self._thread = daemon_thread(self._run, name=f"geraft {name}")
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stop sending. Blocks until the current request has ended, 5 seconds at most."""
        self._closed.set()
        feed = self._feed
        if feed is not None:
            feed.close()
        self._thread.join(min(self._timeout_seconds, 5.0))

    # Methods that run in the thread of the webhook

    def _run(self) -> None:
        while not self._closed.wait(LOOK_SECONDS):
            try:
                if self._leads():
                    self._send_all()
            except FeedTaken:
                log.info("%s: another node has taken over posting to %s", self._name, self._host)
            except GeraftError as error:
                log.warning("%s: can't read the commands to post to %s: %s", self._name, self._host, error)
            except Exception:
                log.exception("%s: posting to %s failed and is restarted", self._name, self._host)

    @property
    def _host(self) -> str:
        """Host of the URL, for logs. Other parts of the URL may be secret."""
        return printable(urlsplit(without_secrets(self._url)).hostname or "")

    def _leads(self) -> bool:
        """Whether the node runs in this process and leads."""
        node = self._node.raft_node if isinstance(self._node, OpenedNode) else self._node
        return node is not None and node.running and node.status().role == "leader"

    def _send_all(self) -> None:
        """Post all commands until another node leads."""
        new_after = self._node.read_index() if self._new_after is None else self._new_after
        options: dict[str, Any] = {"new_after": new_after, "shared": True, "timeout_seconds": LOOK_SECONDS}
        with self._node.feed(self._name, **options) as feed:
            self._feed = feed
            while self._leads() and not self._closed.is_set():
                for batch in feed.batches():
                    if not all(map(self._delivered, _bodies(batch))):
                        return

    def _delivered(self, body: bytes) -> bool:
        """Repeat the request until it is accepted; False if this node loses leadership or the webhook is closed."""
        retrying = tenacity.Retrying(
            wait=tenacity.wait_random_exponential(multiplier=RETRY_SECONDS, max=RETRY_SECONDS_MAX),
            retry=tenacity.retry_if_result(bool),
            stop=lambda _: self._closed.is_set() or not self._leads(),
            sleep=self._pause,
            retry_error_callback=lambda _: "",
        )
        retrying(self._post, body)
        return not self.error

    def _pause(self, seconds: float) -> None:
        """Sleep, but at most until this node loses leadership or the webhook is closed."""
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0 and self._leads():
            if self._closed.wait(min(left, LOOK_SECONDS)):
                return

    def _post(self, body: bytes) -> str:
        """Send one request. Returns why it was not accepted, "" if it was."""
        headers = {"Content-Type": "application/json", "User-Agent": "geraft"}
        if self._secret:
            headers[SIGNATURE] = signature(self._secret, body, int(time.time()))
        request = urllib.request.Request(self._url, body, headers, method="POST")
        before, self.error = self.error, ""
        try:
            with self._opener.open(request, timeout=self._timeout_seconds):
                pass  # anything but 2xx raises
        except (OSError, HTTPException, ValueError) as error:  # URLError and timeouts are OSErrors
            path = urlsplit(self._url).path if isinstance(error, InvalidURL) else ""  # Only this error repeats it.
            self.error = printable(scrubbed(str(error), self._url, path)) or type(error).__name__
            if self.error != before:
                log.warning("%s: %s did not accept a request, retrying: %s", self._name, self._host, self.error)
        return self.error


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
    except ValueError:  # Its message may repeat a password.
        return False
    return parts.scheme in ("http", "https") and bool(parts.netloc)


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Refuses redirects, as urllib would turn the POST into a GET without a body."""

    def redirect_request(self, *args: Any) -> None:
        return None


def _bodies(batch: list[FeedItem | Compacted]) -> Iterator[bytes]:
    """Yield the request bodies for these items: {"items": [...]} or {"compacted": INDEX}."""
    items: list[str] = []
    size = 0
    for item in batch:
        if isinstance(item, Compacted):
            yield json.dumps({"compacted": item.index}).encode()
            continue
        if is_database_request(item.command):
            continue  # pages and leases are of no use to a receiver
        encoded = json.dumps(_record(item))
        if items and size + len(encoded) > BODY_BYTES_MAX:
            yield _body(items)
            items, size = [], 0
        items.append(encoded)
        size += len(encoded) + 2
    if items:
        yield _body(items)


def _body(items: list[str]) -> bytes:
    return f'{{"items": [{", ".join(items)}]}}'.encode()


def _record(item: FeedItem) -> dict[str, Any]:
    record: dict[str, Any] = {
        "index": item.index,
        "generation": item.time.generation,
        "term": item.term,
        "at": datetime.fromtimestamp(item.time.wall_seconds, UTC).isoformat(),
        "command_base64": base64.b64encode(item.command).decode(),
    }
    words = in_words(item.command)
    if words is not None:
        record["text"] = words
    if isinstance(item.result, bytes):
        record["result_base64"] = base64.b64encode(item.result).decode()
    elif item.result is not None:
        record["error"] = str(item.result)
    return record


def signature(secret: str, body: bytes, unix_seconds: int) -> str:
    """Return the value for the HTTP header `Geraft-Signature`. It contains the HMAC-SHA256 of unix_seconds and `body`,
    joined by a dot.
    """
    digest = hmac.new(secret.encode(), b"%d." % unix_seconds + body, hashlib.sha256).hexdigest()
    return f"t={unix_seconds},v1={digest}"


def is_genuine(secret: str, header: str, body: bytes, *, max_age_seconds: float = 300.0) -> bool:
    """Return whether a received request was signed with the secret within the last max_age_seconds.

    header: the value of the HTTP header `Geraft-Signature`.
    body: the request body exactly as received. Do not decode and re-encode the JSON.
    """
    time_part = header.partition(",")[0].removeprefix("t=")
    if not (time_part.isascii() and time_part.isdigit() and len(time_part) < 16):
        return False
    seconds = int(time_part)
    expected = signature(secret, body, seconds)
    return hmac.compare_digest(expected.encode(), header.encode()) and abs(time.time() - seconds) <= max_age_seconds
