"""The option batch_fills: when the fills of a request are written, and that no invalidation or session is lost."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from contextvars import Context
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("flask_caching", reason="the plugin does not require it")

from flask import Flask, Response, jsonify, request
from flask.sessions import SecureCookieSessionInterface
from flask_caching import Cache
from geraft_flask.cache import GeraftCache
from greenlet import getcurrent, greenlet

import geraft
from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.testing.memory import MemoryCluster


class Site:
    """A site with the option, whose requests bring their own views."""

    def __init__(self, store: Structures | None = None) -> None:
        self.cluster = MemoryCluster(Structures)
        self.store = self.cluster.object() if store is None else store
        self.app = Flask(__name__)
        self.app.config.update(
            TESTING=True,
            SECRET_KEY="for tests",
            CACHE_TYPE="geraft_flask.cache.flask_caching",
            CACHE_ARGS=["filled"],
            CACHE_OPTIONS={"batch_fills": True, "store": self.store},
        )
        self.cache = Cache(self.app)
        self.app.add_url_rule("/", "view", lambda: request.environ["view"]() or "", methods=["GET", "POST"])

    def visit(self, view: Callable[[], Any], method: str = "GET", **headers: str) -> str:
        return self.app.test_client().open(method=method, headers=headers, environ_base={"view": view}).text

    def fill(self, key: str) -> str:
        """Set a missing key, and return the keys that the cluster has afterwards."""
        assert self.cache.get(key) is None
        assert self.cache.set(key, key)
        return self.stored()

    def stored(self) -> str:
        return "".join(self.store.cache("filled").iter_keys())


def test_fills_of_a_view_are_one_entry_and_its_aliases_see_them() -> None:
    site = Site()
    alias = GeraftCache("filled", site.store)
    assert site.visit(lambda: jsonify(site.fill("a"), site.fill("b"), alias.get("a"))) == '["","","a"]\n'
    assert (site.stored(), site.cluster.index) == ("ab", 1)


def test_no_set_waits_in_a_post_a_websocket_or_a_streamed_body() -> None:
    def stream() -> Iterator[str]:
        yield site.fill("c")

    site = Site()
    assert site.visit(lambda: site.fill("a"), "POST") == "a"
    assert site.visit(lambda: site.fill("b"), Upgrade="websocket") == "ab"
    assert site.visit(lambda: Response(stream())) == "abc"


@pytest.mark.parametrize("error", [KeyError, SystemExit])
def test_fills_of_a_failed_view_are_written(error: type[BaseException]) -> None:
    def fail() -> None:
        raise error(site.fill("a"))

    site = Site()
    with pytest.raises(error):
        site.visit(fail)
    assert site.fill("b") == "ab"


def test_rule_38_session_in_the_same_cache_never_waits() -> None:
    class OwnSessions(SecureCookieSessionInterface):
        def save_session(self, *_: Any) -> None:
            seen.append(site.fill("s"))

    site, seen = Site(), []
    site.app.session_interface = OwnSessions()
    assert site.visit(lambda: site.fill("a")) == ""
    assert seen == ["as"]


@pytest.mark.parametrize("method", ["POST", "GET"])
@pytest.mark.parametrize("reader_ends_first", [True, False])
def test_rule_38_delete_memoized_wins_against_a_slow_reader(method: str, reader_ends_first: bool) -> None:
    """Both requests miss the version key. The POST changes data outside the cluster, and the GET within it."""
    site, test = Site(), getcurrent()
    prices = {} if method == "POST" else site.store.dict("prices")
    prices["tea"] = "old"

    @site.cache.memoize()
    def price() -> Any:
        found = prices["tea"]
        test.switch()
        return found

    def change() -> None:
        prices["tea"] = "new"
        site.cache.delete_memoized(price)
        test.switch()

    reader, writer = greenlet(site.visit), greenlet(site.visit)
    reader.switch(price)
    writer.switch(change, method)
    for one in (reader, writer) if reader_ends_first else (writer, reader):
        one.switch()
        assert one.dead
    assert price() == "new"


def test_rule_38_fills_precede_the_write_lease_and_none_waits_afterwards(tmp_path: Path) -> None:
    pytest.importorskip("apsw", reason="the extra db installs it")
    from geraft.db import connect

    def view() -> None:
        assert site.fill("a") == ""
        assert site.cache.get("large") is None
        assert not site.cache.set("large", bytes(100_000))
        assert site.fill("b") == "a"
        assert Context().run(site.cache.get, "b") is None  # the process keeps this miss
        connection.execute("BEGIN IMMEDIATE")
        assert (site.stored(), site.cache.get("b")) == ("ab", "b")
        connection.execute("CREATE TABLE t (a)")
        connection.commit()
        assert site.fill("c") == "abc"

    members, config = {"n1": free_addresses(1)[0]}, geraft.Config(command_bytes_max=100_000)
    with geraft.open(tmp_path / "n1", Structures, members=members, config=config) as store:
        store.counter("starts").add()
        site = Site(store.with_options(consistency="lease"))
        with closing(connect(store)) as connection:
            site.visit(view)


def test_option_must_be_a_boolean() -> None:
    with pytest.raises(ConfigError, match="batch_fills must be True or False, not 'no'"):
        GeraftCache(batch_fills="no")
