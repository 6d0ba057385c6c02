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
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import asdict
from functools import cache
from html import escape
from http import HTTPStatus
from itertools import count
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

from geraft.calls.request_writes import housekeeping
from geraft.calls.web_requests import may_have_committed
from geraft.common.logs import Logger
from geraft.common.no_ops import do_nothing, return_false
from geraft.common.time_limits import CALL_SECONDS, call_limit
from geraft.errors import (
    CommandTooLarge,
    ConfigError,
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
    node: Node | Callable[[], Node],
    log: Callable[[str, object], object] = log.warning,
    check_site: Callable[[], object] = do_nothing,
) -> tuple[int, dict[str, Any]]:
    """Return the HTTP status (200 or 503) and the JSON body of a readiness check for a load balancer.

    The check reads current data, as a view would. That includes reading from the database files. The process is ready
    if that read succeeds. In addition, all health checks of plugins must pass, and a node that is meant to be a voter
    must be able to vote (docs/operations/monitoring.md). Blocks for some seconds at most. The body has only the key
    "ready", because anyone may read it.

    node: the node, or a function that opens it. If that function raises, the node counts as not ready.
    log: a function like Logger.warning, which is called with the reason if the node is not ready. By default, the
    reason goes to the logger `geraft.web`.
    check_site: a last check, such as SiteNames.check. If it raises an error of geraft, the process is not ready.
    """
    from geraft.doctor.page_read import shared_status, why_pages_fail

    try:
        opened = node() if callable(node) else node
        opened = opened._node if isinstance(opened, _TrackedNode) else opened
        status = shared_status(opened)
        failure = _known_cause(status) or why_pages_fail(opened, status)
        if not failure:
            check_site()
    except GeraftError as error:
        failure = str(error) or repr(error)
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
    first                        the first site, so that only one of two new sites can be it
    named FINGERPRINT            "": a site with a name has this secret key
    before IDENTITY              the earlier site whose lasting structures (such as tasks) this site has taken over

Only releases up to 0.8.0 write "before", and "program FINGERPRINT", by which they have guessed the earlier site.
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

    Only the first site of a cluster is accepted without a name. After that, an unknown key may belong to another site
    or to the same one, so each method raises ConfigError. Its message has the identities of the known sites.

    store: the cluster's Structures object.
    secret_keys: the present key first, then the keys that it replaced. Without any key or name, names stay unchanged.
    site: a name from the site's settings. If given, it identifies the site instead of the keys.
    has_older_data: a function that returns whether the cluster has data that an earlier release has stored for these
    keys without recording them. If so, the unknown keys are accepted as another site.
    """

    def __init__(
        self,
        store: Any,
        secret_keys: Sequence[str | bytes],
        site: str = "",
        *,
        has_older_data: Callable[[], bool] = return_false,
    ) -> None:
        self.store = store
        self.is_site = bool(site or secret_keys)
        """Whether a name or a key was given."""
        self._site = site
        self._fingerprints = [_fingerprint(key) for key in secret_keys]
        self._has_older_data = cache(has_older_data)
        self._lasting_identity = self._identity = ""
        self._names: dict[str, str] = {}

    def check(self) -> None:
        """Raise ConfigError if the cluster does not accept the site's key. Until it has, this calls the cluster."""
        if self.is_site and not self._identity:
            with housekeeping():
                self._identify()

    def own(self, name: str, *, lasting: bool = False) -> str:
        """Return the name under which this site stores the structure `name`.

        The first time that you pass a name, this method sends a few requests to the cluster and waits for them. If a
        request fails, the method raises its error.

        lasting: whether the structure holds tasks. Releases up to 0.8.0 may have stored these under an earlier identity
        of the site. Pass the same value at each use of a name.
        """
        found = self._names.get(name)
        if found is None:
            found = self._names[name] = self._find(name, lasting) if self.is_site else name
        return found

    def is_of_other_site(self, name: str) -> bool:
        """Return whether another site has got this name from `own` with lasting=True. It reads the cluster."""
        if not self.is_site:
            return False
        self.check()
        sites = self._latest().dict(SITES).copy()
        if owner := sites.get(f"name {name}"):
            return bool(owner != self._lasting_identity)
        owners = [identity for identity in sites.values() if identity and name.endswith(f" {identity}")]
        return bool(owners) and max(owners, key=len) != self._lasting_identity  # the name of a site may end in another

    def _latest(self) -> Any:
        from geraft.structures.base.handle import with_repeated_writes

        return with_repeated_writes(self.store).with_options(consistency="linearizable")

    def _find(self, name: str, lasting: bool) -> str:
        self.check()
        sites = self._latest().dict(SITES)
        identity, plain = self._lasting_identity if lasting else self._identity, f"name {name}"
        with housekeeping():
            owner = sites.get(plain) or sites.setdefault(plain, identity)
        return name if owner == identity else f"{name} {identity}"

    def _identify(self) -> None:
        store = self._latest()
        records = store.dict(SITES).copy()
        identity, is_admitted = self._record(changed := dict(records), records), False
        if not identity:
            # A site with a name also stores data with its key, and one of its processes may lack the name.
            is_named = any(f"named {fingerprint}" in records for fingerprint in self._fingerprints)
            if is_named or not (is_admitted := self._has_older_data()):
                raise _unknown_key(records)
        if is_admitted or changed != records:
            identity = store.transact(lambda change: self._record(change.dict(SITES), records, is_admitted=is_admitted))
        if identity:
            self._lasting_identity, self._identity = records.get(f"before {identity}", identity), identity
        else:  # another site has become the first one since the records were read
            self._identify()

    def _record(self, sites: MutableMapping[str, str], earlier: Mapping[str, str], *, is_admitted: bool = False) -> str:
        """Add the missing records of this site, and return its identity. Return "" if its keys are not accepted.

        earlier: all records at an earlier time. A transaction can read only single keys.
        """
        marks = [f"site {self._site}"] if self._site else [f"key {one}" for one in self._fingerprints]
        # The oldest known key decides, as the site may have used the present key before it listed the older ones.
        identity = next(filter(None, map(sites.get, reversed(marks))), "")
        if not identity:
            if (earlier or "first" in sites) and not (self._site or is_admitted):
                return ""
            identity = self._site or self._fingerprints[0]
            if not earlier:
                sites.setdefault("first", identity)
        sites[marks[0]] = identity
        for mark in marks[1:]:  # processes that have only an older key may still start
            sites.setdefault(mark, identity)
        if self._site:
            sites.update({f"named {fingerprint}": "" for fingerprint in self._fingerprints})
        return identity


def _unknown_key(records: Mapping[str, str]) -> ConfigError:
    """Return the error for a key that the cluster does not accept. Nothing in it is derived from that key."""
    known = [identity for mark, identity in records.items() if mark.startswith(("key ", "site "))]
    # Identities that share their tasks are one site, whose latest identity has its other data.
    latest = {records.get(f"before {identity}", identity): identity for identity in known}
    earlier = " or ".join(f"GERAFT_SITE={shlex.quote(identity)}" for identity in list(latest.values())[:10])
    order = " The oldest site is first, and a wrong choice opens another site's data." if len(latest) > 1 else ""
    new = next(name for number in count(2) if (name := f"site-{number}") not in known)
    return ConfigError(  # no punctuation touches a value, as it would be pasted too
        "the cluster has the data of a site with another SECRET_KEY. If that is this site, list the old key in"
        f" SECRET_KEY_FALLBACKS, or set {earlier} in the environment of all its processes.{order} If this is a new"
        f" site, set a new name such as GERAFT_SITE={new} instead. The key must not be drawn at each start. See"
        " docs/operations/deploys.md"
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
