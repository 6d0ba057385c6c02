"""Helpers for web applications of any framework: HTTP responses for geraft's errors, readiness checks, read-your-writes
consistency, and sharing one cluster among several sites.

answer_to                HTTP status, headers and message for an error
readiness, status_of     health check for load balancers, and the status as JSON
Visits                   read-your-writes consistency for each visitor, behind any load balancer
SiteNames                separate names for the structures of several sites in one cluster
"""

from __future__ import annotations

import hmac
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import asdict
from html import escape
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

from geraft.calls.request_writes import housekeeping
from geraft.calls.web_requests import may_have_committed
from geraft.common.logs import Logger
from geraft.common.time_limits import CALL_SECONDS, call_limit
from geraft.errors import (
    CommandTooLarge,
    FeatureLevelTooLow,
    GeraftError,
    LeaseLost,
    NothingHappened,
    OutcomeUnknown,
    PartlyApplied,
    ReadTimeout,
    Refused,
    StartRefused,
    StorageError,
    WrongCluster,
    WrongKind,
)
from geraft.plugins import complaints

if TYPE_CHECKING:
    from geraft.calls.requests import Consistency
    from geraft.runtime.reports.status import NodeStatus

log = Logger(__name__)

RETRY_SECONDS = 1
"""Value of the HTTP header Retry-After for temporary errors. Electing a new leader usually takes less time."""
REPAIR_SECONDS = 30
"""Value of the HTTP header Retry-After for errors that an operator has to repair."""


class Answer(NamedTuple):
    """HTTP answer for an error.

    sentence: the message for the visitor, also available as `message`. Unlike str(error), it reveals no internals of
    the site.
    needs_repair: whether the error is permanent, so that it should be logged for the operator.
    """

    status: int
    headers: Mapping[str, str]
    sentence: str
    needs_repair: bool = False

    @property
    def message(self) -> str:
        """The message for the visitor."""
        return self.sentence

    def body(self, accept: str = "") -> tuple[str, str]:
        """Return content type and text: an HTML error page for browsers, or else JSON problem details (RFC 9457).

        accept: the Accept header of the request.
        """
        title = HTTPStatus(self.status).phrase
        if _prefers_html(accept):
            page = f"<!doctype html>\n<title>{title}</title>\n<h1>{title}</h1>\n<p>{escape(self.message)}</p>\n"
            return "text/html; charset=utf-8", page
        problem = {"title": title, "status": self.status, "detail": self.message}
        return "application/problem+json", json.dumps(problem) + "\n"

    def site_page(self, accept: str, render: Callable[[str], str | None]) -> str | None:
        """Render the site's template 503.html, to be sent instead of the text of body(). Returns None if the status is
        not 503, the client does not prefer HTML, or the template is missing or fails.

        render: a function that renders the named template, or returns None if the site lacks it. It must not run
        context processors, which may need the cluster.
        """
        if self.status != HTTPStatus.SERVICE_UNAVAILABLE or not _prefers_html(accept):
            return None
        try:
            return render("503.html")
        except Exception as error:
            log.warning("the template 503.html, which is rendered without a context, has failed: %r", error)
            return None


def _prefers_html(accept: str) -> bool:
    first = re.search(r"text/html|[/+]json", accept.lower())  # clients list their preferred type first
    return first is not None and first[0] == "text/html"


PARTLY_DONE = "Only a part of this was done. Check before you try again."
ANSWERS: tuple[tuple[type[GeraftError], int, int, str], ...] = (
    (CommandTooLarge, 413, 0, "This is too large to store. Nothing was changed."),
    (NothingHappened, 503, RETRY_SECONDS, "This failed. Nothing was changed: try again in a moment."),
    (OutcomeUnknown, 504, 0, "It is not known whether this was done or still will be. Check before you try again."),
    (LeaseLost, 409, 0, "Someone else may have worked on this at the same time. Check before you try again."),
    (PartlyApplied, 409, 0, PARTLY_DONE),
    (StartRefused, 503, REPAIR_SECONDS, "This failed. Nothing was changed: try again later."),
    (StorageError, 503, REPAIR_SECONDS, "This failed. Nothing was changed: try again later."),
)
"""Table of HTTP answers, in which the first row with a matching error class is used.

Each row is (error class, HTTP status, seconds for Retry-After or 0 for no such header, message).
"""


def answer_to(error: BaseException) -> Answer | None:
    """Return the HTTP answer for an error; None if the error is a bug in the program.

    The status tells the client what happened:
    - 503 with Retry-After: the request changed nothing, so browsers, clients and load balancers may retry.
    - 504: the operation may have happened.
    - 409: the application refused the operation, and the response contains the application's message. This status is
    also used if the operation conflicted with other writers, and in place of 503 if the request may already have
    changed data by a transaction or a command. Caches, sessions, locks and rate limits do not count as data.

    Earlier writes are detected only within a request that a plugin or geraft.db.begin_request() has marked.

    Commands also count if they come from `many`, `later` or geraft.sql, or if you pass them directly to a
    node or to a client. A write counts even if it is still under way, if its outcome is unknown, or if it happens
    to change nothing, like a `get` from an empty queue. A commit counts even if it only stores a session or a cached
    value. After a change, the message of status 413 also states that only a part was done.

    These do not count as changes: a transaction that was rolled back, a command that was refused or has raised,
    a semaphore, a `put` to a full queue, a dict's compare_and_set that returned False, and geraft's own records.

    Examples of bugs are an argument of the wrong type, or a command that raised KeyError. Leave them to the framework,
    which logs a traceback and answers with status 500.
    """
    if getattr(error, "_is_unsupported_call", False) and may_have_committed():
        return Answer(409, {}, PARTLY_DONE)  # the error's own message states that nothing was written
    if isinstance(error, Refused):
        return None if isinstance(error, WrongKind | FeatureLevelTooLow) else Answer(409, {}, str(error))
    for kind, status, seconds, message in ANSWERS:
        if isinstance(error, kind):
            needs_repair = isinstance(error, WrongCluster) or issubclass(kind, StartRefused | StorageError)
            if status == HTTPStatus.SERVICE_UNAVAILABLE and may_have_committed():
                return Answer(409, {}, PARTLY_DONE, needs_repair=needs_repair)
            if kind is CommandTooLarge and may_have_committed():
                return Answer(status, {}, f"This is too large to store. {PARTLY_DONE}")
            headers = {"Retry-After": str(seconds)} if seconds else {}
            return Answer(status, headers, message, needs_repair=needs_repair)
    return None


class Node(Protocol):
    """Object with a status: a RaftNode, or the OpenedNode that geraft.open returns."""

    def status(self) -> NodeStatus: ...


def readiness(
    node: Node | Callable[[], Node], log: Callable[[str, object], object] = log.warning
) -> tuple[int, dict[str, Any]]:
    """Return the HTTP status (200 or 503) and the JSON body of a readiness check for a load balancer.

    The check reads current data, as a view would. That includes reading from the database files. The process is ready
    if that read succeeds. In addition, all health checks of plugins must pass, and a node that is meant to be a voter
    must be able to vote (docs/operations/monitoring.md). Blocks for some seconds at most. The body has only the key
    "ready", because anyone may read it.

    node: the node, or a function that opens it. If that function raises, the node counts as not ready.
    log: a function like Logger.warning, which is called with the reason if the node is not ready. By default, the
    reason goes to the logger `geraft.web`.
    """
    from geraft.doctor.page_read import shared_status, why_pages_fail

    try:
        opened = node() if callable(node) else node
        opened = opened._node if isinstance(opened, _TrackedNode) else opened
        status = shared_status(opened)
    except GeraftError as error:
        failure = str(error) or repr(error)
    else:
        failure = _known_cause(status) or why_pages_fail(opened, status)
    if failure:
        log("the node of this site is not ready: %s", failure)
    return 503 if failure else 200, {"ready": not failure}


def _known_cause(status: NodeStatus) -> str:
    """Return why the status alone rules readiness out, or "". A read would hold a worker during an outage."""
    if status.not_ready_reason:
        return status.explanation or "the node is not ready"
    return next(complaints(status), "")


def status_of(node: Node) -> dict[str, Any]:
    """Return the node's status() in a form that json can encode. Raises the errors of status()."""
    return asdict(node.status())


# Sites of one cluster -------------------------------------------------------------------------------------------------

SITES = "web sites"
"""Name of the replicated dict that records the web sites of a cluster. Each value is the identity of a site.

The keys have these forms:

    key FINGERPRINT, site NAME   the site with this secret key, or with this name in its settings
    name NAME                    the site that uses this structure name without a suffix
    program FINGERPRINT          the site that runs this program; "" if several do
    before IDENTITY              the earlier site whose lasting structures (such as tasks) this site has taken over
"""
FINGERPRINT_DIGITS = 16


class SiteNames:
    """Keeps the sessions and other structures of several web sites in one cluster apart, by giving each site its own
    names for them.

        sessions = store.cache(SiteNames(store, [SECRET_KEY, *SECRET_KEY_FALLBACKS]).own("sessions"))

    The first site that asks for a structure name, such as "sessions", gets that name without a suffix. Releases before
    0.2 never added a suffix, so that site still finds the data that they stored. Every other site gets the name with a
    suffix, which is called the site's identity. The cluster records which identity belongs to each SECRET_KEY, so a
    site keeps its identity when you rotate its key. Thread-safe.

    A site that has a new SECRET_KEY and does not list its older keys counts as a new site, and a warning is logged. If
    the cluster knows only one other site, the warning shows that site's identity. If exactly one earlier site passed
    the same argument `program`, the new site inherits some structures of that site, such as its tasks. These are the
    structures whose names come from `own(name, lasting=True)`.

    store: the cluster's Structures object.
    secret_keys: the present key first, then the keys that it replaced. Without any key, names stay unchanged.
    site: a name from the site's settings. If given, it identifies the site instead of the keys.
    program: text that describes the site's code and data, so that the site can be recognised without its secret keys.
    The text must be equal in all processes of the site. For Django it consists of the settings module, ROOT_URLCONF,
    ALLOWED_HOSTS and the default database with its user.
    """

    def __init__(self, store: Any, secret_keys: Sequence[str | bytes], site: str = "", program: str = "") -> None:
        self.store = store
        self._marks = [f"site {site}"] if site else [f"key {_fingerprint(key)}" for key in secret_keys]
        self._program = f"program {_fingerprint(program)}" if program and not site else ""
        self._identity = self._lasting_identity = ""
        self._has_new_key = False
        self._names: dict[str, str] = {}

    def own(self, name: str, *, lasting: bool = False) -> str:
        """Return the name under which this site stores the structure `name`.

        The first time that you pass a name, this method sends a few requests to the cluster and waits for them. If a
        request fails, the method raises its error.

        lasting: whether the structure holds data that must survive a change of the secret key. Pass the same value at
        each use of a name.
        """
        found = self._names.get(name)
        if found is None:
            with housekeeping():
                found = self._names[name] = self._find(name, lasting) if self._marks else name
        return found

    def is_of_other_site(self, name: str) -> bool:
        """Return whether another site has got this name from `own` with lasting=True. It reads the cluster."""
        if not self._marks:
            return False
        sites = self._identified_sites().copy()
        if owner := sites.get(f"name {name}"):
            return bool(owner != self._lasting_identity)
        owners = [identity for identity in sites.values() if identity and name.endswith(f" {identity}")]
        return bool(owners) and max(owners, key=len) != self._lasting_identity  # the name of a site may end in another

    def _identified_sites(self) -> Any:
        """Return the dict SITES, after this site has been looked up or recorded in it."""
        from geraft.structures.base.handle import with_repeated_writes

        sites = with_repeated_writes(self.store).with_options(consistency="linearizable").dict(SITES)
        if not self._identity:
            self._identify(sites)
        return sites

    def _find(self, name: str, lasting: bool) -> str:
        sites = self._identified_sites()
        identity, plain = self._lasting_identity if lasting else self._identity, f"name {name}"
        owner = sites.get(plain) or sites.setdefault(plain, identity)
        if self._has_new_key and (owner != self._identity or self._lasting_identity != self._identity):
            self._has_new_key = False
            self._warn_of_new_key(sites)
        return name if owner == identity else f"{name} {identity}"

    def _identify(self, sites: Any) -> None:
        present = self._marks[0]
        known = [sites.get(mark) for mark in self._marks]
        # The oldest known key decides, as the site may have used the present key before it listed the older ones.
        identity: str = next(filter(None, reversed(known)), present.partition(" ")[2])
        is_new = not any(known)
        lasting = sites.get(f"before {identity}", identity)
        if self._program:
            earlier = sites.get(self._program)
            earlier = sites.setdefault(self._program, lasting) if earlier is None else earlier
            if earlier and earlier != lasting:
                if is_new:  # recorded before the key, so that other processes never find the key without it
                    lasting = sites.setdefault(f"before {identity}", earlier)
                else:
                    sites[self._program] = ""
        if known[0] != identity:
            sites[present] = identity
        self._has_new_key = is_new and present.startswith("key ")
        self._lasting_identity, self._identity = lasting, identity

    def _warn_of_new_key(self, sites: Any) -> None:
        is_continued = self._lasting_identity != self._identity
        others = [self._lasting_identity] if is_continued else sorted(set(sites.values()) - {self._identity, ""})
        if len(others) == 1:
            advice = f"set its SITE (GERAFT_SITE in Flask) to {others[0]!r}"
        else:  # the identity of another site would give this one that site's data
            advice = f"set its SITE (GERAFT_SITE in Flask) to its earlier identity, one of {others[:10]}"
        log.warning(
            "the SECRET_KEY of this site is new to the cluster, so the site shares no %s with processes that have"
            " another key. If the key is drawn at each start, set a fixed one. If this is a known site with a new key,"
            " list the old key in SECRET_KEY_FALLBACKS, or %s. If it is another site, %s",
            "caches, sessions and rate limits" if is_continued else "caches, sessions, rate limits and tasks",
            advice,
            "set that to a name of its own, as both share their tasks until then" if is_continued else "ignore this",
        )


def _fingerprint(secret_key: str | bytes) -> str:
    key = secret_key.encode() if isinstance(secret_key, str) else secret_key
    return hmac.new(key, b"geraft site", "sha256").hexdigest()[:FINGERPRINT_DIGITS]


# Read-your-writes consistency -----------------------------------------------------------------------------------------

BEHIND_SECONDS = 1.0
"""How long a read waits for a lagging node before it goes to the leader."""
MARK_SECONDS = 2.0
"""Timeout for finding the index of a visitor's last write."""
NOW = "now"
"""Cookie value for a visitor whose last write has an unknown log index.

With this cookie value, the visitor's next read must see all writes that were committed before that read.
"""


class Visit:
    """One HTTP request of a visitor, created by Visits.visit."""

    def __init__(self, mark: str) -> None:
        self.index = int(mark) if mark.isascii() and mark.isdigit() and len(mark) < 19 else 0
        self.unsettled = mark == NOW
        """Whether the visitor has written something whose index is not known yet."""
        self.changed = False
        self.node_lags = False
        self._node: Any = None

    def wrote(self, node: Any) -> None:
        self.unsettled = self.changed = True
        self._node = node

    def settle(self, node: Any, timeout_seconds: float) -> int:
        """Return the log index that a node must have applied before it answers this visitor's reads."""
        if self.unsettled:
            self.index = node.read_index(timeout_seconds)
            self.unsettled = False
        return self.index

    def mark(self) -> str:
        """Return the new cookie value that records the visitor's last write; "" if the present value stays valid.

        Call this method at the end of the request. It blocks for a moment if the request has written something.
        """
        if not self.changed:
            return ""
        try:
            return str(self.settle(self._node, MARK_SECONDS))
        except GeraftError:
            return NOW


class Visits:
    """Read-your-writes consistency: visitors see their own writes, while the nearest node answers their reads.

        visits = Visits()
        store = Structures.over(visits.through(node), consistency="stale")

        with visits.visit(mark_from_cookie) as visit:
            ...                                   # handle the request
            new_mark = visit.mark()               # for the cookie, unless it is ""

    The mark is a cookie value that records the log position of the visitor's last write. A load balancer may send the
    next request to a node that has not applied that write yet. A read with the consistency "stale" then waits until
    that node has applied the write. Visitors that write nothing never wait. Sign the cookie, because a forged mark
    makes reads wait.
    """

    def __init__(self) -> None:
        self._present: ContextVar[Visit | None] = ContextVar("geraft visit", default=None)

    def through(self, node: Any) -> Any:
        """Wrap the node or client that the requests use. The wrapper has all attributes of the node."""
        return _TrackedNode(node, node, self._present)

    @contextmanager
    def visit(self, mark: str) -> Iterator[Visit]:
        """Return a context manager that yields a Visit. Handle one HTTP request inside its `with` block.

        mark: the cookie value that Visit.mark() returned in an earlier request, or "" if there is none.
        """
        visit = Visit(mark)
        token = self._present.set(visit)
        try:
            yield visit
        finally:
            self._present.reset(token)


class _TrackedNode:
    """Wrapper of a node that records the writes of the current visit.

    writer: the object to which writes are sent, either the node itself or one of its sessions.
    """

    def __init__(self, node: Any, writer: Any, present: ContextVar[Visit | None]) -> None:
        self._node = node
        self._writer = writer
        self._present = present

    def __getattr__(self, name: str) -> Any:
        return getattr(self._writer, name)

    def __enter__(self) -> _TrackedNode:
        self._writer.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self._writer.__exit__(*error)

    def apply(self, command: bytes, *limits: float, **options: float) -> bytes:
        self._note()
        answer: bytes = self._writer.apply(command, *limits, **options)
        return answer

    def commit(self, command: bytes, *limits: float, **options: float) -> int:
        self._note()
        index: int = self._writer.commit(command, *limits, **options)
        return index

    def apply_many(self, commands: Iterable[bytes], *limits: float, **options: float) -> list[bytes | GeraftError]:
        self._note()
        answers: list[bytes | GeraftError] = self._writer.apply_many(commands, *limits, **options)
        return answers

    def session(self) -> Any:
        return _TrackedNode(self._node, self._node.session(), self._present)

    def read(
        self,
        request: bytes,
        consistency: Consistency | Literal["linearizable", "lease", "stale"] | None = None,
        timeout_seconds: float = CALL_SECONDS,
        *,
        min_index: int = 0,
        **freshness: float,
    ) -> bytes:
        timeout_seconds = call_limit(timeout_seconds)
        visit = self._present.get()
        read: Callable[..., bytes] = self._node.read
        if visit is not None and consistency == "stale" and not min_index:
            if visit.node_lags:
                return read(request, None, timeout_seconds)
            index = visit.settle(self._node, timeout_seconds)
            try:
                return read(request, "stale", min(timeout_seconds, BEHIND_SECONDS), min_index=index, **freshness)
            except ReadTimeout:  # the node lags, or the cluster was recovered and has lower indexes
                consistency, freshness = None, {}
                visit.wrote(self._node)
                visit.node_lags = True
        return read(request, consistency, timeout_seconds, min_index=min_index, **freshness)

    def _note(self) -> None:
        visit = self._present.get()
        if visit is not None:
            visit.wrote(self._node)
