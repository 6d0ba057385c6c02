"""Webhook: posts what is committed and applied to a URL, from whichever node leads."""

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
from http.client import HTTPException
from types import TracebackType
from typing import Any, Self
from urllib.parse import urlsplit

import tenacity

from geraft.common.logs import Logger
from geraft.errors import ConfigError, FeedTaken, GeraftError
from geraft.feeds import Compacted, Feed, FeedItem
from geraft.names import check_id, printable
from geraft.node.opened_node import OpenedNode
from geraft.node.raft_node import RaftNode
from geraft.words import in_words

log = Logger(__name__)

SIGNATURE = "Geraft-Signature"
"""The header with the time and the signature, as t=SECONDS,v1=HEX."""
BODY_BYTES_MAX = 1024 * 1024
"""The size of one request; a single command may exceed it."""
RETRY_SECONDS = 0.5
RETRY_SECONDS_MAX = 60.0
"""Between two attempts: from, doubling, to, and each a random part of it."""
LOOK_SECONDS = 0.25
"""How often to look whether this node leads."""


class Webhook:
    """Posts every command that was committed and applied to a URL, as JSON: in order, and each at least once.

        with geraft.open("n1", Bank, id="n1", members={...}) as bank, Webhook(bank.node, "https://example.org/hook"):

    Have it on every node, and in every process: only the one that runs the leader sends. How far it came stands in the
    replicated state, so the next leader goes on there; what was sent last may come again. A request counts as taken
    once it is answered with 2xx. Anything else is tried again, with growing pauses, and nothing later is sent before.

    url: http or https. secret: with it each request is signed, and `is_genuine` tells the receiver so. name: of the
    feed, of which there is one for each URL. timeout_seconds: what an answer may take. A new one begins with what comes
    next, or after the entry new_after. context: for https, by default one that trusts what the system trusts.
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
        if urlsplit(url).scheme not in ("http", "https") or not urlsplit(url).netloc:
            raise ConfigError(f"url must begin with http:// or https://, not {url!r}")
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
        """Why the last request was not taken, "" if it was."""
        self._thread = threading.Thread(target=self._run, name=f"geraft {name}", daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Send nothing more; blocks until the request under way has ended, a few seconds at most."""
        self._closed.set()
        feed = self._feed
        if feed is not None:
            feed.close()
        self._thread.join(min(self._timeout_seconds, 5.0))

    # In its thread

    def _run(self) -> None:
        while not self._closed.wait(LOOK_SECONDS):
            try:
                if self._leads():
                    self._send_all()
            except FeedTaken:
                log.info("%s: another node sends to %s now", self._name, self._host)
            except GeraftError as error:
                log.warning("%s: nothing can be read for %s: %s", self._name, self._host, error)
            except Exception:
                log.exception("%s: posting to %s failed, and is begun again", self._name, self._host)

    @property
    def _host(self) -> str:
        """What may stand in a log: the rest of a URL may be secret."""
        return printable(urlsplit(self._url).hostname or "")

    def _leads(self) -> bool:
        """Whether the node runs in this process, and leads."""
        node = self._node.raft_node if isinstance(self._node, OpenedNode) else self._node
        return node is not None and node.running and node.status().role == "leader"

    def _send_all(self) -> None:
        """Until another node leads."""
        new_after = self._node.read_index() if self._new_after is None else self._new_after
        options: dict[str, Any] = {"new_after": new_after, "shared": True, "timeout_seconds": LOOK_SECONDS}
        with self._node.feed(self._name, **options) as feed:
            self._feed = feed
            while self._leads() and not self._closed.is_set():
                for batch in feed.batches():
                    if not all(map(self._delivered, _bodies(batch))):
                        return

    def _delivered(self, body: bytes) -> bool:
        """Send it until it is taken; False if it is another's turn before."""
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
        """No longer than until it is another's turn."""
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0 and self._leads():
            if self._closed.wait(min(left, LOOK_SECONDS)):
                return

    def _post(self, body: bytes) -> str:
        """Why it was not taken; "" if it was."""
        headers = {"Content-Type": "application/json", "User-Agent": "geraft"}
        if self._secret:
            headers[SIGNATURE] = signature(self._secret, body, int(time.time()))
        request = urllib.request.Request(self._url, body, headers, method="POST")
        before, self.error = self.error, ""
        try:
            with self._opener.open(request, timeout=self._timeout_seconds):
                pass  # anything but 2xx raises
        except (OSError, HTTPException, ValueError) as error:  # URLError and timeouts are OSErrors
            self.error = printable(str(error)) or type(error).__name__
            if self.error != before:
                log.warning("%s: %s did not take a request, it is sent again: %s", self._name, self._host, self.error)
        return self.error


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """A redirected POST would arrive as a GET, without its body."""

    def redirect_request(self, *args: Any) -> None:
        return None


def _bodies(batch: list[FeedItem | Compacted]) -> Iterator[bytes]:
    """The requests for these items: {"items": [...]} each, or {"compacted": INDEX}."""
    items: list[str] = []
    size = 0
    for item in batch:
        if isinstance(item, Compacted):
            yield json.dumps({"compacted": item.index}).encode()
            continue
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
    """What stands in the header SIGNATURE: HMAC-SHA256 of "SECONDS.BODY"."""
    digest = hmac.new(secret.encode(), b"%d." % unix_seconds + body, hashlib.sha256).hexdigest()
    return f"t={unix_seconds},v1={digest}"


def is_genuine(secret: str, header: str, body: bytes, *, max_age_seconds: float = 300.0) -> bool:
    """For the receiver: whether who has the secret sent the body, and did so lately.

    header: of the request, as SIGNATURE names it; body: its bytes, before anything reads them as JSON.
    """
    time_part = header.partition(",")[0].removeprefix("t=")
    if not (time_part.isascii() and time_part.isdigit() and len(time_part) < 16):
        return False
    seconds = int(time_part)
    expected = signature(secret, body, seconds)
    return hmac.compare_digest(expected.encode(), header.encode()) and abs(time.time() - seconds) <= max_age_seconds
