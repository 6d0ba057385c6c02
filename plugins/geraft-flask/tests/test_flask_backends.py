"""The contracts of cachelib and limits, and Flask extensions that use them, on a cluster in memory."""

from __future__ import annotations

import math
import pickle
import re
from collections import OrderedDict, UserString, defaultdict, deque, namedtuple
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum, IntEnum, StrEnum
from http.cookies import SimpleCookie
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("cachelib")
pytest.importorskip("limits")

from flask import Flask, Response, flash, jsonify, render_template_string, session
from geraft_flask.answers import answer_errors
from geraft_flask.cache import GeraftCache
from geraft_flask.rate_limits import STORAGE_URI, GeraftStorage
from limits import parse
from limits.storage import storage_from_string
from limits.strategies import FixedWindowRateLimiter, SlidingWindowCounterRateLimiter
from markupsafe import Markup
from werkzeug.exceptions import NotFound

from geraft import PerProcess
from geraft.errors import ConfigError, NoLeader
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster


@pytest.fixture
def cluster() -> MemoryCluster[Structures]:
    return MemoryCluster(Structures)


@pytest.fixture
def store(cluster: MemoryCluster[Structures]) -> Structures:
    return cluster.object()


@pytest.fixture
def site(store: Structures) -> Flask:
    """A site that stores its data in that cluster."""
    app = Flask(__name__)
    app.secret_key = "for tests"
    app.extensions["geraft"] = PerProcess(lambda: store)
    return app


def test_cache_fulfils_the_contract_of_cachelib(store: Structures) -> None:
    cache = GeraftCache("pages", store)
    assert cache.get("a") is None and not cache.has("a")
    assert cache.set("a", {"b": [1, "two", b"3", None]}) and cache.get("a") == {"b": [1, "two", b"3", None]}
    assert not cache.add("a", 1) and cache.add("b", 2)
    assert cache.get_many("a", "c", "b") == [{"b": [1, "two", b"3", None]}, None, 2]
    assert cache.get_dict("b", "c") == {"b": 2, "c": None}
    assert cache.set_many({"c": 3, "d": 4}) == ["c", "d"]
    assert cache.delete("c") and not cache.delete("c")
    assert cache.delete_many("d", "e") == ["d", "e"] and not cache.has("d")
    assert [cache.inc("n", 5), cache.inc("n"), cache.dec("n", 2), cache.dec("m")] == [5, 6, 4, -1]
    assert cache.clear() and not cache.has("a") and not cache.has("n")


def test_cached_items_expire_after_their_timeout(cluster: MemoryCluster[Structures], store: Structures) -> None:
    cache = GeraftCache("pages", store, default_timeout=60)
    cache.set("default", 1)
    cache.inc("counted")
    cache.set("short", 1, 10)
    cache.set("delta", 1, timedelta(seconds=10))
    cache.set("for ever", 1, 0)
    cache.set("never", 1, -1)
    assert not cache.has("never")
    cluster.pass_time(11)
    assert [cache.has(key) for key in ("default", "counted", "short", "delta")] == [True, True, False, False]
    cluster.pass_time(50)
    assert [cache.has(key) for key in ("default", "counted", "for ever")] == [False, False, True]


def test_flask_caching_keeps_views_and_their_responses(site: Flask) -> None:
    flask_caching = pytest.importorskip("flask_caching")
    site.config["CACHE_TYPE"] = "geraft_flask.cache.flask_caching"
    cache = flask_caching.Cache(site)
    calls = iter(range(10))

    @site.get("/")
    @cache.cached()
    def view() -> Any:
        return jsonify(calls=next(calls))

    @cache.memoize()
    def double(number: int) -> int:
        return 2 * number + 0 * next(calls)

    visitor = site.test_client()
    answers = [visitor.get("/") for _ in range(3)]
    assert [answer.json for answer in answers] == [{"calls": 0}] * 3
    assert answers[2].content_type == "application/json"
    with site.app_context():
        assert [double(2), double(2), double(3)] == [4, 4, 6]
        cache.delete_memoized(double, 2)
        assert double(2) == 4
    assert next(calls) == 4


def test_sites_with_different_prefixes_have_separate_caches(site: Flask) -> None:
    flask_caching = pytest.importorskip("flask_caching")
    site.config["CACHE_TYPE"] = "geraft_flask.cache.flask_caching"
    shop, blog = (
        flask_caching.Cache(site, config={**site.config, "CACHE_KEY_PREFIX": name}) for name in ("shop", "blog")
    )
    with site.app_context():
        shop.set("page", "for sale")
        blog.clear()
        assert (shop.get("page"), blog.get("page")) == ("for sale", None)


def site_with_sessions(store: Structures, secret_key: str, **settings: Any) -> Flask:
    pytest.importorskip("flask_session")
    from flask_session import Session

    app = Flask(__name__)
    app.extensions["geraft"] = PerProcess(lambda: store)
    app.config.update(SECRET_KEY=secret_key, **settings)
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=GeraftCache("sessions"))
    Session(app)
    app.add_url_rule("/login", "login", lambda: session.update(user="ann") or "in")
    app.add_url_rule("/me", "me", lambda: session.get("user", "nobody"))
    return app


def user_of(site: Flask, cookie: Any) -> str:
    """Return the user in the session of that cookie."""
    return site.test_client(use_cookies=False).get("/me", headers={"Cookie": f"session={cookie.value}"}).text


def login(site: Flask) -> Any:
    return SimpleCookie(site.test_client().get("/login").headers["Set-Cookie"])["session"]


def test_sites_have_other_sessions_caches_and_limits(store: Structures) -> None:
    shop, bank = site_with_sessions(store, "of the shop"), site_with_sessions(store, "of the bank", GERAFT_SITE="bank")
    cookies = [login(site) for site in (shop, bank)]
    assert [[user_of(site, cookie) for cookie in cookies] for site in (shop, bank)] == [
        ["ann", "nobody"],
        ["nobody", "ann"],
    ]
    for site, value in ((shop, 1), (bank, 2)):
        with site.app_context():
            GeraftCache().set("page", value)
            storage_from_string(STORAGE_URI).incr("visitor", 60, value)
    with bank.app_context():
        GeraftCache().clear()
        storage_from_string(STORAGE_URI).reset()
    with shop.app_context():
        assert GeraftCache().get("page") == 1 and storage_from_string(STORAGE_URI).get("visitor") == 1


def test_a_site_keeps_its_sessions_when_its_secret_key_is_replaced(store: Structures) -> None:
    cookie = login(site_with_sessions(store, "2026"))
    assert user_of(site_with_sessions(store, "2027", SECRET_KEY_FALLBACKS=["2026"]), cookie) == "ann"
    assert user_of(site_with_sessions(store, "2027"), cookie) == "ann", "the cluster knows the new key by now"
    assert user_of(site_with_sessions(store, "2028", SECRET_KEY_FALLBACKS=["2027", "2026"]), cookie) == "ann"
    with pytest.raises(ConfigError, match="another SECRET_KEY"):
        user_of(site_with_sessions(store, "made up", TESTING=True), cookie)


def test_a_name_in_the_settings_identifies_a_site_in_place_of_its_keys(store: Structures) -> None:
    login(site_with_sessions(store, "of the first site"))
    cookie = login(site_with_sessions(store, "a", GERAFT_SITE="shop"))
    assert user_of(site_with_sessions(store, "b", GERAFT_SITE="shop"), cookie) == "ann"
    with pytest.raises(ConfigError, match="GERAFT_SITE=shop"):
        user_of(site_with_sessions(store, "a", TESTING=True), cookie)


def test_a_site_without_a_secret_key_shares_the_plain_names(store: Structures) -> None:
    site = Flask(__name__)
    site.extensions["geraft"] = PerProcess(lambda: store)
    store.cache("cache").set("page", 1)
    with site.app_context():
        assert GeraftCache().get("page") == 1


def test_the_first_site_has_the_sessions_that_earlier_releases_wrote(store: Structures) -> None:
    """They used the same name for the sessions of all sites, with the session's id as the key."""
    site = site_with_sessions(store, "of the shop")
    cookie = login(site)
    assert {name for name, kind in store.names().items() if kind == "cache"} == {"sessions"}
    assert store.cache("sessions").get(f"session:{cookie.value}") == {"_permanent": True, "user": "ann"}


def test_flask_session_stores_its_sessions(cluster: MemoryCluster[Structures], site: Flask, store: Structures) -> None:
    flask_session = pytest.importorskip("flask_session")
    site.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=GeraftCache("sessions"))
    flask_session.Session(site)

    @site.get("/")
    def view() -> str:
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    ann, bob = site.test_client(), site.test_client()
    assert [ann.get("/").text, ann.get("/").text, bob.get("/").text] == ["1", "2", "1"]
    assert len(store.cache("sessions")) == 2
    cluster.pass_time(site.permanent_session_lifetime.total_seconds() + 3601)
    assert ann.get("/").text == "1"


def test_safe_html_stays_safe_in_sessions_and_caches(site: Flask, store: Structures) -> None:
    """If it came back as plain text, a template would escape it."""
    flask_session = pytest.importorskip("flask_session")
    site.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=GeraftCache("sessions"))
    flask_session.Session(site)
    site.add_url_rule("/save", "save", lambda: flash(Markup("<b>saved</b>")) or "")
    site.add_url_rule("/", "home", lambda: render_template_string("{{ get_flashed_messages()[0] }}"))
    ann = site.test_client()
    assert ann.get("/save").status_code == 200 and ann.get("/").text == "<b>saved</b>"
    cache = GeraftCache("pages", store)
    value = {"plain": ["<i>", 1], "safe": (Markup("<i>"), 2)}
    cache.set("parts", value)
    assert cache.get("parts") == value
    assert [type(part) for part in (cache.get("parts")["plain"][0], cache.get("parts")["safe"][0])] == [str, Markup]


class Colour(StrEnum):
    RED = "red"


class Size(IntEnum):
    LARGE = 3


class Token(dict[str, Any]):
    """A dict subclass, like the tokens of OAuth packages."""


class Moment(datetime):
    """A datetime subclass, like those of packages for dates and for tests."""


class Translation:
    def __html__(self) -> str:
        return "<b>saved</b>"


Point = namedtuple("Point", ["x", "y"])


@pytest.mark.parametrize(
    ("value", "found"),
    [
        (Token(access="a", scope=["b", Colour.RED]), {"access": "a", "scope": ["b", "red"]}),
        (defaultdict(list, cart=[1]), {"cart": [1]}),
        (OrderedDict(b=Size.LARGE, a=1), OrderedDict(b=3, a=1)),
        ({Colour.RED: (Markup("<i>"),)}, {"red": (Markup("<i>"),)}),
        ([UserString("later")], ["later"]),
        ([Translation()], [Markup("<b>saved</b>")]),
        (deque([Markup("<i>")], 3), deque([Markup("<i>")], 3)),
        (Moment(2026, 1, 2, 3, 4, 5, 6, UTC), datetime(2026, 1, 2, 3, 4, 5, 6, UTC)),
        (Colour.RED, "red"),
        (Size.LARGE, 3),
    ],
)
def test_subclasses_of_plain_types_are_stored_as_plain_types(store: Structures, value: Any, found: Any) -> None:
    """Flask's own sessions do the same."""
    cache = GeraftCache("values", store)
    cache.set("key", value)
    kept = cache.get("key")
    assert (kept, type(kept)) == (found, type(found))
    if isinstance(kept, list):
        assert [type(part) for part in kept] == [type(part) for part in found]


class Plan(Enum):
    FREE = object()


class Place(NamedTuple):
    x: int

    def doubled(self) -> int:
        return 2 * self.x


@pytest.mark.parametrize(
    ("value", "is_cached"),
    [
        ({Colour.RED: [Size.LARGE, Plan.FREE, Point(1, Markup("<i>"))]}, True),
        (Size.LARGE, True),
        ([float("nan"), datetime(2026, 1, 2, tzinfo=UTC), OrderedDict(a=True)], True),
        (re.IGNORECASE | re.DOTALL, False),
        (IntEnum("Unnamed", "ONE").ONE, False),
        ([Token(access="a")], False),
        ({"cart": defaultdict(list)}, False),
        (Moment(2026, 1, 2, tzinfo=UTC), False),
        (Place(1), False),
    ],
)
def test_memoized_result_without_a_secret_key_keeps_its_types_or_is_not_cached(
    site: Flask, value: Any, is_cached: bool, caplog: pytest.LogCaptureFixture
) -> None:
    site.secret_key = None
    site.config["CACHE_TYPE"] = "geraft_flask.cache.flask_caching"
    cache, calls = pytest.importorskip("flask_caching").Cache(site), []

    @cache.memoize()
    def compute() -> Any:
        calls.append(1)
        return value

    with site.app_context():
        assert [repr(compute()) for _ in range(2)] == [repr(value)] * 2
        assert (len(calls), caplog.text.count("are not cached")) == ((1, 0) if is_cached else (2, 1))
        cache.set("key", "outdated")
        assert (cache.set("key", value), cache.has("key")) == (is_cached, is_cached)


def cache_of(site: Flask, **options: Any) -> Any:
    site.config.update(CACHE_TYPE="geraft_flask.cache.flask_caching", CACHE_OPTIONS=options)
    return pytest.importorskip("flask_caching").Cache(site)


@dataclass
class Account:
    size: Size


class Trap:
    def __reduce__(self) -> Any:
        return pytest.fail, ("a value without a valid signature was unpickled",)


@pytest.mark.parametrize(
    "value",
    [
        Account(Size.LARGE),
        re.IGNORECASE | re.DOTALL,
        {"cart": defaultdict(list)},
        Moment(2026, 1, 2, tzinfo=UTC),
        Place(1),
        Markup("<i>"),
        ("flask response", 1, 2, 3),
        Response("made", 201),
        NotFound("gone"),
        True,
        None,
        2**70,
    ],
    ids=lambda value: type(value).__name__,
)
def test_picklable_value_keeps_its_types(site: Flask, store: Structures, value: Any) -> None:
    with site.app_context():
        for cache in (cache_of(site), GeraftCache("other"), GeraftCache("own", store, secret_key=b"a key")):
            assert cache.set("set", value) and cache.add("add", value) and cache.has("set")
            for found in (cache.get("set"), *cache.get_many("add")):
                assert (type(found), repr(found)) == (type(value), repr(value))


def test_value_that_cannot_be_pickled_is_converted_or_refused(site: Flask) -> None:
    cache = cache_of(site, signed_only=True)
    assert cache.set("streamed", Response(part for part in "ab")) and cache.get("streamed").data == b"ab"
    assert not cache.set("local enum", IntEnum("Unnamed", "ONE").ONE)
    with pytest.raises(TypeError, match="pickle"):
        cache.set("generator", (part for part in "ab"))


class NoSuch(NotFound):
    def __init__(self, what: str) -> None:
        super().__init__(f"no such {what}")


class Pair(tuple[int, int]):
    def __new__(cls, first: int, second: int) -> Any:
        return super().__new__(cls, (first, second))


def test_value_whose_pickle_cannot_be_unpickled_is_converted(site: Flask) -> None:
    with site.app_context():
        cache = GeraftCache("other")
        cache.set_many({"abort": NoSuch("user"), "pair": Pair(1, 2)})
        assert (cache.get("abort").description, cache.get("pair")) == ("no such user", (1, 2))


def test_forged_or_moved_pickle_counts_as_missing(site: Flask, store: Structures) -> None:
    cache, stranger = cache_of(site), store.cache("cache")
    cache.set("ann", "may do everything")
    stored = stranger.get("ann")
    stranger.set("bob", stored)
    store.cache("other").set("ann", stored)
    assert (cache.get("ann"), cache.get("bob"), cache.has("bob")) == ("may do everything", None, False)
    with site.app_context():
        assert GeraftCache("other").get("ann") is None
    assert GeraftCache("cache", store).get("ann") is None, "a cache without a key unpickles nothing"
    for forged in (stored[2][:32] + pickle.dumps(Trap()), pickle.dumps(Trap()), "text", None):
        stranger.set("ann", (*stored[:2], forged, stored[3]))
        assert cache.get("ann") is None


def test_values_signed_with_a_replaced_key_are_read_while_it_is_listed(site: Flask) -> None:
    cache = cache_of(site)
    cache.set("key", "value")
    site.config.update(SECRET_KEY="a new key", SECRET_KEY_FALLBACKS=["for tests"])
    assert cache.get("key") == "value"
    site.config["SECRET_KEY_FALLBACKS"] = None
    assert cache.get("key") is None


def test_unsigned_values_of_earlier_releases_are_read_unless_signed_only(site: Flask, store: Structures) -> None:
    html = ("flask markup", [("flask markup", "<i>")], "", "")
    store.cache("cache").set_many({"bytes": bytes(40), "html": html, "number": 7})
    assert cache_of(site).get_many("bytes", "html", "number") == [bytes(40), [Markup("<i>")], 7]
    assert cache_of(site, signed_only=True).get_many("bytes", "html", "number") == [None, None, 7]
    with pytest.raises(ConfigError, match="needs a key"):
        GeraftCache("cache", store, signed_only=True).get("html")


def test_unsigned_value_of_flask_caching_that_0_8_0_has_stored_is_read(store: Structures) -> None:
    store.cache("cache").set("html", ("flask markup", None, [("flask markup", "<i>")], ""))
    assert GeraftCache("cache", store).get("html") == [Markup("<i>")]


def test_session_keeps_its_types_and_a_copy_for_workers_with_another_key(store: Structures) -> None:
    site = site_with_sessions(store, "a", GERAFT_SITE="shop")
    site.add_url_rule("/size", "size", lambda: repr(session.setdefault("size", Size.LARGE)))
    visitor = site.test_client()
    cookie = SimpleCookie(visitor.get("/login").headers["Set-Cookie"])["session"]
    assert [visitor.get("/size").text for _ in range(2)] == [repr(Size.LARGE)] * 2
    stored = store.cache("sessions").get(f"session:{cookie.value}")
    assert stored[:2] == ("flask markup", {"_permanent": True, "user": "ann", "size": 3})
    assert user_of(site_with_sessions(store, "b", GERAFT_SITE="shop"), cookie) == "ann"


def test_signed_only_session_cannot_be_moved(
    cluster: MemoryCluster[Structures], site: Flask, store: Structures
) -> None:
    site.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=GeraftCache("sessions", signed_only=True))
    pytest.importorskip("flask_session").Session(site)
    site.add_url_rule("/login", "login", lambda: session.update(user="ann") or "in")
    site.add_url_rule("/me", "me", lambda: session.get("user", "nobody"))
    ann, bob, stranger = login(site), login(site), store.cache("sessions")
    written = cluster.index
    assert user_of(site, ann) == "ann" and cluster.index == written
    for forged in (
        stranger.get(f"session:{ann.value}"),
        {"user": "ann"},
        ("flask markup", {"user": "ann"}, b"", "signed"),
    ):
        stranger.set(f"session:{bob.value}", forged)
        assert user_of(site, bob) == "nobody"


@pytest.mark.parametrize("secret_key", ["for tests", None])
def test_member_that_the_enum_no_longer_has_is_a_miss(
    site: Flask, monkeypatch: pytest.MonkeyPatch, secret_key: str | None
) -> None:
    site.secret_key = secret_key
    site.config["CACHE_TYPE"] = "geraft_flask.cache.flask_caching"
    cache = pytest.importorskip("flask_caching").Cache(site)
    cache.set("key", [Size.LARGE])
    monkeypatch.setitem(globals(), "Size", IntEnum("Size", "SMALL"))
    assert cache.get("key") is None


def test_infinite_timeout_keeps_an_item(cluster: MemoryCluster[Structures], site: Flask) -> None:
    site.config.update(CACHE_TYPE="geraft_flask.cache.flask_caching", CACHE_DEFAULT_TIMEOUT=math.inf)
    cache = pytest.importorskip("flask_caching").Cache(site)
    assert cache.set("default", 1) and cache.set("set", 1, math.inf) and cache.add("add", 1, 10**400)
    with pytest.raises(ValueError, match="not nan"):
        cache.set("key", 1, math.nan)
    cluster.pass_time(1e9)
    assert cache.get_many("default", "set", "add", "key") == [1, 1, 1, None]


def test_key_that_is_drawn_at_each_start_is_refused(store: Structures) -> None:
    def hit(key: str, **settings: str) -> int:
        with site_with_sessions(store, key, **settings).app_context():
            return storage_from_string(STORAGE_URI).incr("ann", 60)

    assert hit("of the first worker") == 1
    with pytest.raises(ConfigError, match="must not be drawn at each start") as refusal:
        hit("of the second worker")
    assert hit("of the third worker", GERAFT_SITE=re.findall(r"GERAFT_SITE=(\S+)", str(refusal.value))[0]) == 2


def test_a_named_tuple_keeps_its_names(store: Structures) -> None:
    cache = GeraftCache("values", store)
    cache.set("key", {"at": Point(1, Markup("<i>"))})
    kept = cache.get("key")["at"]
    assert (kept.x, kept.y, type(kept.y), tuple(kept)) == (1, "<i>", Markup, (1, "<i>"))


def test_unchanged_session_is_written_only_to_prolong_it(cluster: MemoryCluster[Structures], store: Structures) -> None:
    site = site_with_sessions(store, "of the shop")
    site.add_url_rule("/add", "add", lambda: session.setdefault("cart", []).append(1) or "added")
    visitor = site.test_client()
    visitor.get("/login")
    written = cluster.index
    assert [visitor.get("/me").text for _ in range(3)] == ["ann"] * 3
    assert cluster.index == written
    visitor.get("/add")
    visitor.get("/add")  # changes the list in the session, which Flask does not notice
    assert cluster.index == written + 2
    month_seconds = site.permanent_session_lifetime.total_seconds()
    for _ in range(5):
        cluster.pass_time(0.6 * month_seconds)
        assert visitor.get("/me").text == "ann"


@pytest.mark.parametrize(("running", "standing"), [("monotonic", "wall_clock"), ("wall_clock", "monotonic")])
def test_session_is_prolonged_while_nothing_else_is_written(
    cluster: MemoryCluster[Structures], store: Structures, monkeypatch: pytest.MonkeyPatch, running: str, standing: str
) -> None:
    now = [0.0]  # log time stands still, as on a node without new entries
    monkeypatch.setattr(f"geraft_flask.cache.{running}", lambda: now[0])
    monkeypatch.setattr(f"geraft_flask.cache.{standing}", lambda: 0.0)
    visitor = site_with_sessions(store, "a", PERMANENT_SESSION_LIFETIME=100).test_client()
    visitor.get("/login")
    writes = []
    for now[0] in (9, 11, 12):
        index = cluster.index
        visitor.get("/login")
        writes.append(cluster.index - index)
    assert writes == [0, 1, 0]


def test_unwritten_session_was_compared_with_the_latest_one(
    cluster: MemoryCluster[Structures], store: Structures, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that lags may hold the same value from before a later write."""
    read, asked = cluster.read, []

    def noted(request: bytes, consistency: str = "", timeout_seconds: float = 0.0, **others: Any) -> bytes:
        asked.append(consistency)
        return read(request, consistency, timeout_seconds, **others)

    monkeypatch.setattr(cluster, "read", noted)
    visitor = site_with_sessions(store.with_options(consistency="stale"), "of the shop").test_client()
    visitor.get("/login")
    written = cluster.index
    asked.clear()
    assert visitor.get("/me").text == "ann"
    assert cluster.index == written
    assert set(asked) == {"linearizable"}


def test_sessions_and_rate_limits_never_read_stale(cluster: MemoryCluster[Structures], store: Structures) -> None:
    with patch.object(cluster, "read", wraps=cluster.read) as read:
        site = site_with_sessions(store.with_options(consistency="stale"), "of the shop")
        cookie = login(site)
        read.reset_mock()
        assert user_of(site, cookie) == "ann"
        with site.app_context():
            assert GeraftStorage().get("ann") == 0
            assert {call.kwargs["consistency"] for call in read.call_args_list} == {"linearizable"}
            GeraftCache("pages").get("home")
            assert read.call_args.kwargs["consistency"] == "stale"


def test_sessions_keep_lease_reads(cluster: MemoryCluster[Structures], store: Structures) -> None:
    with patch.object(cluster, "read", wraps=cluster.read) as read:
        site = site_with_sessions(store.with_options(consistency="lease"), "of the shop")
        cookie = login(site)
        read.reset_mock()
        assert user_of(site, cookie) == "ann"
    assert {call.kwargs["consistency"] for call in read.call_args_list} == {"lease"}


def test_timeout_of_centuries_is_accepted(cluster: MemoryCluster[Structures], store: Structures) -> None:
    century = timedelta(days=36525)
    GeraftCache("pages", store).set("page", 1, century)
    site = site_with_sessions(store, "of the shop", PERMANENT_SESSION_LIFETIME=century)
    cookie, written = login(site), cluster.index
    assert user_of(site, cookie) == "ann" and cluster.index == written
    limiter, limit = FixedWindowRateLimiter(GeraftStorage(store=store)), parse("1 per 100 years")
    assert [limiter.hit(limit, "ann") for _ in range(2)] == [True, False]
    cluster.pass_time(1e9)
    cluster.pass_time(1e9)
    assert GeraftCache("pages", store).get("page") == 1 and user_of(site, cookie) == "ann"


def test_session_that_cannot_be_saved_gets_an_error_response(site: Flask) -> None:
    flask_session = pytest.importorskip("flask_session")

    def nobody_leads() -> Structures:
        raise NoLeader("nobody leads")

    site.extensions["geraft"] = PerProcess(nobody_leads)
    site.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=GeraftCache("sessions"), TESTING=True)
    flask_session.Session(site)
    answer_errors(site)
    site.add_url_rule("/", view_func=lambda: session.setdefault("name", "ann"))
    for cookies in ({}, {"Cookie": "session=abc"}):  # the second session can't be read either
        answer = site.test_client().get("/", headers=cookies)
        assert (answer.status_code, answer.headers["Retry-After"]) == (503, "1")


def test_fixed_window_counts_requests_of_all_processes(cluster: MemoryCluster[Structures], store: Structures) -> None:
    storage = storage_from_string(STORAGE_URI, store=store)  # type: ignore[arg-type]
    limiter, limit = FixedWindowRateLimiter(storage), parse("2/minute")
    assert [limiter.hit(limit, "ann") for _ in range(3)] == [True, True, False]
    assert limiter.hit(limit, "bob") and not limiter.test(limit, "ann")
    assert limiter.get_window_stats(limit, "ann").remaining == 0
    cluster.pass_time(61)
    assert limiter.hit(limit, "ann")
    limiter.clear(limit, "ann")
    assert limiter.get_window_stats(limit, "ann").remaining == 2
    assert storage.check() and storage.reset() == 0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[float]]:
    now = [1_000_000_050.0]
    monkeypatch.setattr("geraft_flask.rate_limits.time.time", lambda: now[0])
    yield now


def test_sliding_window_includes_a_part_of_the_previous_one(store: Structures, clock: list[float]) -> None:
    limiter, limit = SlidingWindowCounterRateLimiter(GeraftStorage(store=store)), parse("4/minute")
    assert [limiter.hit(limit, "ann") for _ in range(5)] == [True] * 4 + [False]
    clock[0] += 60  # to the middle of the next window: half of the old one still counts
    assert sum(limiter.hit(limit, "ann") for _ in range(5)) == 2
    clock[0] += 120
    assert limiter.test(limit, "ann")


def test_flask_limiter_enforces_its_limit(site: Flask) -> None:
    flask_limiter = pytest.importorskip("flask_limiter")
    from flask_limiter import commands

    limiter = flask_limiter.Limiter(lambda: "ann", app=site, storage_uri=STORAGE_URI)

    @site.get("/")
    @limiter.limit("2/minute")
    def view() -> str:
        return "here"

    assert [site.test_client().get("/").status_code for _ in range(3)] == [200, 200, 429]
    shown = site.test_cli_runner().invoke(commands.cli, ["config"])
    assert shown.exit_code == 0 and "GeraftStorage" in shown.output, shown.output


def test_enum_is_the_same_key_as_its_value(store: Structures) -> None:
    cache = GeraftCache(Colour.RED, store, secret_key="a")
    assert cache.set(Colour.RED, "text") and not cache.add(Colour.RED, "other") and cache.has(Colour.RED)
    assert [cache.get("red"), cache.get(Colour.RED), *cache.get_many(Colour.RED)] == ["text"] * 3
    assert cache.delete(Colour.RED) and cache.inc(Colour.RED, Size.LARGE) == 3
    cache.delete_many(Colour.RED)
    assert not cache.has("red")
