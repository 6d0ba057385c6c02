"""A result backend for Celery: states, results, groups and chords in the cluster.

import geraft_jobs.celery
app = Celery("shop", broker="geraft:///srv/shop/n1", backend="geraft:///srv/shop/n1")
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, partial, wraps
from math import inf
from time import monotonic, sleep, time
from typing import Any, NamedTuple, TypeVar

from celery import states
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import BackendError, BackendGetMetaError, BackendStoreError, TimeoutError
from celery.result import GroupResult, ResultSet
from celery.utils.functional import _regen
from celery.utils.log import get_logger
from kombu.utils.encoding import bytes_to_str
from kombu.utils.functional import LRUCache

from geraft.calls.timeouts import name_limit
from geraft.common.urls import without_secrets
from geraft.errors import CommandTooLarge, ConfigError, NothingHappened, OutcomeUnknown
from geraft.objects.plain_values import plain_scalar
from geraft.structures import Dict, Structures
from geraft.structures.base.handle import checked_ttl
from geraft.structures.base.state import SECONDS_MAX
from geraft.structures.collections.dict_state import DictChange, DictGuard
from geraft_jobs import outages
from geraft_jobs.chord_ending import ChordEnding, handled_ids
from geraft_jobs.chord_records import ChordRecords, Part, PartKey, Progress
from geraft_jobs.places import OPEN_SECONDS, Place, check_options, name_of, place_of, store_at
from geraft_jobs.waiting import CALL_SECONDS_MIN, found_in

log = get_logger(__name__)

R = TypeVar("R")

NAME = "celery"
INTERVAL_SECONDS = 0.5
"""Default interval at which Celery's on_interval callback is called while a caller waits for a result."""
CALL_SECONDS = 10.0
"""Default time limit of a call, long enough for an election."""
CAUSE_CHARACTERS = 500
"""Number of characters that are kept of an error's text if the whole error is too large to store."""
CHORD_STARTS_MAX = 1000
"""Number of unfinished headers whose start a backend records. A header that could not be sent is never finished."""

_get_deadline: ContextVar[float | None] = ContextVar("get_deadline", default=None)
"""The deadline of the running get(); inf without a timeout. It also applies when Celery reads the results of parent
tasks.
"""


class _TaskState(NamedTuple):
    """The state of a task as it is to be stored. store_alone: a function that stores it in a write of its own."""

    key: bytes
    value: Any
    store_alone: Callable[[], None]


class GeraftBackend(KeyValueStoreBackend):  # type: ignore[misc]
    """Stores results in a dict of the cluster, where they expire. Waiting callers watch the dict.

    Besides places.COMMON_OPTIONS, result_backend_transport_options may have this option:

    - retry_policy: A dict whose key `timeout` is the timeout of one call to the result backend, in seconds. Default:
      `{"timeout": 10}`.

    While the cluster can't be reached, a worker waits as outages.py describes, and get() waits until its timeout. Other
    calls raise BackendGetMetaError or BackendStoreError.

    A result that is too large fails the task with BackendStoreError, and a result that can't be serialized fails it
    with EncodeError. In both cases the task is not run again. get(timeout=...) raises Celery's TimeoutError at most
    about a second late. Starting a chord writes to the result backend first. So during an outage even
    chord.apply_async(retry=False) waits for the time limit of a call, and then raises BackendStoreError.

    If the cluster is also the broker, the body of a chord is sent only once, even if a worker dies. With another
    broker, a death or an outage at the wrong moment may send the body twice. If a task of the header fails, or the body
    can't be sent, each error handler of the body runs once. Celery calls a handler with the arguments (request, exc,
    traceback) directly, within the time limit of the header task that ended last. If that process dies meanwhile, the
    handler runs again.
    """

    supports_autoexpire = True
    supports_native_join = True
    persistent = True

    def __init__(self, app: Any, url: str | None = None, expires: Any = None, **kwargs: Any) -> None:
        super().__init__(app, url=url, **kwargs)
        self.url = url
        self.expires = self.prepare_expires(expires, type=int)
        self._options: Mapping[str, Any] = app.conf.get("result_backend_transport_options") or {}
        check_options(self._options, ["retry_policy"])
        name_of(self._options, NAME)
        self._name = name_of({**self._options, "global_keyprefix": ""}, NAME)  # Celery adds the prefix to the keys
        self._call_seconds = call_seconds_of(self._options)
        self._limited: tuple[Structures, Structures] | None = None
        """Cached pair: the store of this process, and a view of that store whose calls have the backend's time
        limit."""
        self._last_state: tuple[bytes, Any] = b"", None
        """Key and value of the last state stored for a running task. The next write for that task uses the value as
        the expected value of its compare-and-set."""
        self._last_chord = "", Progress()
        """Id and progress of the chord to which this backend last added a result or a task."""
        self._chord_starts = LRUCache(CHORD_STARTS_MAX)
        """The Unix times at which this backend began to send the chords whose size it has yet to set, by id."""
        adapt_get(app.AsyncResult)

    @property
    def _chord_seconds(self) -> float | None:
        """How long a chord waits for the next task of its header to end. Older releases of Celery lack the setting
        chord_expires."""
        return getattr(self, "chord_expires", self.expires) or None

    @cached_property
    def place(self) -> Place:
        return place_of((self.url or "").split(";"), self._options)

    @property
    def store(self) -> Structures:
        deadline = _get_deadline.get()
        store, limited = store_at(self.place, self._seconds_until(inf if deadline is None else deadline)), self._limited
        if limited is None or limited[0] is not store:
            limited = self._limited = store, store.with_options(timeout_seconds=self._call_seconds)
        return limited[1]

    @property
    def _results(self) -> Dict[bytes, Any]:
        return self.store.dict(f"{self._name} results")

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL for the startup banner of a worker. Celery's own method can't parse a URL with several
        members."""
        url = self.url or ""
        return url if include_password else without_secrets(url)

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        return isinstance(exc, BackendError) and isinstance(exc.__cause__, NothingHappened)

    # Calls

    def _seconds_until(self, deadline: float) -> float:
        """Return the time limit for the next call: the time until the deadline, but at least CALL_SECONDS_MIN and at
        most the configured limit."""
        return min(max(deadline - monotonic(), CALL_SECONDS_MIN), self._call_seconds)

    def _read(self, query: Callable[[Dict[bytes, Any]], R]) -> R:
        """Call `query` with the dict of results, and return its value. Raises BackendGetMetaError, or TimeoutError
        within get()."""
        deadline = _get_deadline.get()
        with raising(BackendGetMetaError):
            if deadline is None:
                return outages.read(lambda: query(self._results))

            def attempt() -> R:
                store = self.store.with_options(timeout_seconds=self._seconds_until(deadline))
                return query(store.dict(self._results.name))

            return until(deadline, attempt)

    def _write(self, step: Callable[[], object], *, wait: bool = True) -> None:
        """Call step(), a function whose writes to the cluster are safe to repeat. Raises BackendStoreError."""
        with raising(BackendStoreError):
            outages.complete(step, OPEN_SECONDS + self._call_seconds, wait=wait)

    # Keys and values

    def get(self, key: bytes) -> Any:
        return self._read(lambda results: results.get(self.key_t(key)))

    def mget(self, keys: Iterable[bytes]) -> list[Any]:
        wanted = [self.key_t(key) for key in keys]
        found = self._read(lambda results: results.get_many(wanted))
        return [found.get(key) for key in wanted]

    def set(self, key: bytes, value: Any) -> None:
        self._write(lambda: self._results.set(self.key_t(key), value, ttl_seconds=self.expires or None))

    def delete(self, key: bytes) -> None:
        self._write(lambda: self._results.pop(self.key_t(key), None))

    def incr(self, key: bytes) -> int:
        with raising(BackendStoreError):
            return int(self._results.incr(self.key_t(key)))

    def expire(self, key: bytes, value: float) -> bool:
        try:
            with raising(BackendStoreError):
                self._results.expire(self.key_t(key), value or None)
        except KeyError:
            return False
        return True

    # States of tasks

    def mark_as_done(
        self, task_id: str, result: Any, request: Any = None, store_result: bool = True, state: str = states.SUCCESS
    ) -> None:
        """Store the result. If the task is in the header of a chord, the same log entry also adds the result to the
        chord."""
        is_part = request and request.chord and request.group and request.id == task_id
        if is_part and store_result and not getattr(request, "ignore_result", False):
            self.store_result(task_id, result, state, request=request, is_chord_part=True)
        else:
            super().mark_as_done(task_id, result, request, store_result, state)

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        *,
        is_chord_part: bool = False,
        **kwargs: Any,
    ) -> Any:
        """Store the task's state and result, unless the task has already succeeded.

        result: the result in the form that encode_result() returns.
        """
        key = self.get_key_for_task(task_id)
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = bytes_to_str(task_id)
        value = self.encode(meta)

        def store() -> None:
            try:
                self._replace_state(key, value, state)
            except CommandTooLarge as error:
                cause = self._cause_instead(result, state, error)
                end = traceback and traceback[-CAUSE_CHARACTERS:]
                small = {**self._get_result_meta(cause, state, end, None), "children": [], "task_id": meta["task_id"]}
                self._replace_state(key, self.encode(small), state)

        if is_chord_part:
            self._write(self._chord_step(request, state, result, _TaskState(key, value, store)))
        else:
            # A task does not wait for its progress to be stored, as that would use up its time limit.
            self._write(store, wait=state in states.READY_STATES or state in states.EXCEPTION_STATES)
        return result

    def _replace_state(self, key: bytes, value: Any, state: str) -> None:
        """Store the value under the key, unless the key already holds a successful result.

        This takes a single call to the cluster if the key is missing, or if this backend wrote the key's present value.
        """
        results, expected = self._results, self._expected_at(key)
        while not results.compare_and_set(key, expected, value, ttl_seconds=self.expires or None):
            expected = results.get(key, Dict.ABSENT)
            if expected and expected is not Dict.ABSENT and self.decode(expected)["status"] == states.SUCCESS:
                return
        self._last_state = (b"", None) if state in states.READY_STATES else (key, value)

    def _expected_at(self, key: bytes) -> Any:
        last_key, value = self._last_state
        return value if last_key == key else Dict.ABSENT

    def _cause_instead(self, result: Any, state: str, error: CommandTooLarge) -> Any:
        """Return a shortened replacement for an error that is too large to store. Raises BackendStoreError if the
        result is not an error.
        """
        if state not in states.EXCEPTION_STATES:
            raise BackendStoreError(f"the result is too large to be stored: {error}", state=state) from error
        cause = f"the error is too large to be stored: {error}. It begins with {repr(result)[:CAUSE_CHARACTERS]}"
        return self.prepare_exception(BackendStoreError(cause))

    # Waiting

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float = INTERVAL_SECONDS,
        no_ack: bool = True,
        on_message: Callable[[Any], Any] | None = None,
        on_interval: Callable[[], Any] | None = None,
        callback: Callable[[str, Any], Any] | None = None,
        propagate: bool = True,
    ) -> Any:
        """AsyncResult.get: return the value of the task, or raise its error."""
        result._maybe_set_cache(self.wait_for(result.id, timeout, interval, no_ack, on_interval, on_message))
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = INTERVAL_SECONDS,
        no_ack: bool = True,
        on_interval: Callable[[], Any] | None = None,
        on_message: Callable[[Any], Any] | None = None,
    ) -> Any:
        """Return the result of the task once it has ended. Raises celery.exceptions.TimeoutError."""
        self._ensure_not_eager()
        for _, meta in self.get_many([task_id], timeout, interval, no_ack, on_message, on_interval):
            return meta
        raise AssertionError("get_many must yield a result or raise")

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = INTERVAL_SECONDS,
        no_ack: bool = True,
        on_message: Callable[[Any], Any] | None = None,
        on_interval: Callable[[], Any] | None = None,
        max_iterations: int | None = None,
        READY_STATES: frozenset[str] = states.READY_STATES,
    ) -> Iterator[tuple[str, Any]]:
        """Yield id and result of each task when it ends. Raises celery.exceptions.TimeoutError.

        on_message: gets each new state of the tasks. Of states in quick succession it may get only the last.
        """
        left = {self.get_key_for_task(id): bytes_to_str(id) for id in task_ids}
        deadline = deadline_after(timeout)
        pause = interval or INTERVAL_SECONDS
        seen: dict[bytes, Any] = {}
        iterations = 0

        def look_around() -> None:
            if on_interval is not None:
                with ending_at(deadline):
                    on_interval()

        def ended(found: dict[bytes, Any]) -> Iterator[tuple[str, Any]]:
            for key, value in found.items():
                if not value or key not in left or seen.pop(key, None) == value:
                    continue
                meta = self.decode_result(value)
                if meta["status"] in states.PROPAGATE_STATES:
                    look_around()  # Celery passes a function that raises the error of a failed parent
                if on_message is not None:
                    on_message(meta)
                if meta["status"] in READY_STATES:
                    id = left.pop(key)
                    if meta["status"] == states.SUCCESS:
                        self._cache[id] = meta
                    yield id, meta
            seen.update({key: value for key, value in found.items() if key in left})

        for key, id in list(left.items()):
            if id in self._cache and self._cache[id]["status"] in READY_STATES:
                if on_message is not None:
                    on_message(self._cache[id])
                yield left.pop(key), self._cache[id]
        if not left:
            return
        prefix = next(iter(left)) if len(left) == 1 else self.task_keyprefix
        with raising(BackendGetMetaError), ending_at(deadline):
            store = until(deadline, lambda: self.store)
        changes = found_in(store, self._results, left, prefix, pause, deadline)
        looked_at = monotonic()
        while True:
            with raising(BackendGetMetaError):
                found = next(changes)
            yield from ended(found)
            if not left:
                return
            if monotonic() >= deadline:
                raise TimeoutError("The operation timed out.")
            if monotonic() - looked_at >= pause:
                looked_at = monotonic()
                iterations += 1
                look_around()
                if max_iterations and iterations >= max_iterations:
                    return

    def iter_native(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float = INTERVAL_SECONDS,
        no_ack: bool = True,
        on_message: Callable[[Any], Any] | None = None,
        on_interval: Callable[[], Any] | None = None,
    ) -> Iterator[tuple[str, Any]]:
        """Yield the id and the result of each task of a group.

        If a task that precedes the group has failed, raises that task's error, because the group will never run.
        """

        def look() -> None:
            raise_error_of_parents(result)
            if on_interval is not None:
                on_interval()

        results: Iterable[tuple[str, Any]] = super().iter_native(result, timeout, interval, no_ack, on_message, look)
        return iter(results)

    # Chords: each part is stored once, even if its task runs twice.

    def _chord(self, group: str) -> ChordRecords:
        header = self._results, self.get_key_for_group(group), self.expires or None
        return ChordRecords(self.store, self._name, plain_scalar(group), self._chord_seconds, header)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        began_at = self._chord_starts.pop(group_id, time())
        self._write(lambda: self._chord(group_id).set_size(chord_size, began_at))

    def add_to_chord(self, group_id: str, result: Any) -> None:
        seconds = outages.UNLIMITED_SECONDS if outages.is_worker() else None
        needs_lifetime = False

        def count() -> None:
            nonlocal needs_lifetime
            records = self._chord(group_id)
            while (progress := self._expected_progress(records)).size is None:
                if records.count_early(progress, seconds):
                    return
            self._last_chord = group_id, progress
            needs_lifetime = records.count_added(seconds)

        def keep() -> None:
            if needs_lifetime:
                self._chord(group_id).keep_added()

        with raising(BackendStoreError):
            outages.complete(count)
        self._write(keep)

    def _expected_progress(self, records: ChordRecords) -> Progress:
        """Return the chord's progress. It is read from the cluster unless this backend already has the size."""
        group, progress = self._last_chord
        return records.progress() if group != records.group or progress.size is None or progress.sent else progress

    def apply_chord(self, header_result_args: Any, body: Any, **kwargs: Any) -> None:
        """Begin a chord, and store the nesting of its header results if the header contains groups."""
        self._chord_starts[header_result_args[0]] = time()
        if not isinstance(header_result_args[1], _regen):
            header = self.app.GroupResult(*header_result_args)
            if any(isinstance(one, GroupResult) for one in header.results):
                encoded = self.encode({"result": header.as_tuple()})
                self._write(lambda: self._chord(header.id).save_header(encoded))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **kwargs: Any) -> None:
        if request.id and request.group:
            self._write(self._chord_step(request, state, self.encode_result(result, state)))

    def _fail_chain(self, chain: Any, exc: Any, *args: Any, **kwargs: Any) -> None:
        """Fail the rest of a chain, and resume the report of a chord's error if a process has died during it.

        When a failed task ends a second time, Celery 5.7 does not return the part of its chain again. Celery 5.3 lacks
        this method, and always returns the part.
        """
        super()._fail_chain(chain, exc, *args, **kwargs)

        def resume(request: Any) -> None:
            if self._chord(request.group).progress().reporter == request.id:
                self.on_chord_part_return(request, states.FAILURE, exc)

        for step in with_bodies(chain if isinstance(chain, list | tuple) else ()):
            options = step.get("options") or {}
            if all(options.get(name) for name in ("chord", "task_id", "group_id")):
                self._write(partial(resume, Context(options, id=options["task_id"], group=options["group_id"])))

    def _resume_lost_success(self, request: Any) -> None:
        """Finish the work of a chord's header task whose process has died after it stored its success.

        Celery 5.7 takes such a task as complete, although it may have been about to end the chord.
        """

        def resume() -> None:
            meta = self.get_task_meta(request.id, cache=False)
            if meta["status"] == states.SUCCESS:
                self.on_chord_part_return(request, states.SUCCESS, meta["result"])

        try:
            self._write(resume)
        except Exception:  # the worker must still settle the task's message
            log.exception("chord %r can't be resumed", request.group)

    def _call_task_errbacks(self, request: Any, exc: Any, traceback: Any) -> None:
        """Call the error handlers of a task, unless an outage has interrupted a chord's report after they ran."""
        handled = handled_ids.get()
        if handled is not None:
            if request.id in handled:
                return
            handled.add(request.id)
        super()._call_task_errbacks(request, exc, traceback)

    def _chord_step(
        self, request: Any, state: str, result: Any, with_state: _TaskState | None = None
    ) -> Callable[[], None]:
        """Return a function that adds the result of one header task to its chord. The function is safe to call
        again.

        After the last result of the header, the function also ends the chord.

        result: the result in the form that encode_result() returns.
        with_state: the task's own state, to be stored in the same write if possible.
        """
        key = inf if request.group_index is None else request.group_index, request.id
        part, ending = [state, self.encode(result)], ChordEnding(self, request)

        def step() -> None:
            records = self._chord(request.group)
            try:
                progress = self._add_part_in_one_write(records, key, part, with_state)
            except CommandTooLarge:
                progress = None
            if progress is None:
                if with_state is not None:
                    with_state.store_alone()
                try:
                    progress = add_part_unless_present(records, key, part)
                except CommandTooLarge as error:
                    small = [state, self.encode(self._cause_instead(result, state, error))]
                    progress = add_part_unless_present(records, key, small)
            self._last_chord = records.group, progress
            count = len(records.parts)
            if progress.size is not None and count < progress.size and not progress.sent:
                return
            progress = records.progress()
            if progress.sent:  # the task of this part ran again, or another worker was faster
                records.delete_parts()
            elif progress.size is not None and count >= progress.size + progress.added:
                ending.run(records, progress.reporter, progress.size + progress.added)

        return step

    def _add_part_in_one_write(
        self, records: ChordRecords, key: PartKey, part: Part, state: _TaskState | None
    ) -> Progress | None:
        """Store a part and the state of its task together, and return the chord's progress.

        Stores nothing and returns None if the chord or the task's state is not as this backend expects.
        """
        progress = self._expected_progress(records)
        if state is None:
            return progress if records.add_part(progress, key, part) else None
        name, expected = self._results.name, self._expected_at(state.key)
        guard: DictGuard = name, state.key, [] if expected is Dict.ABSENT else [expected]
        change: DictChange = name, state.key, [state.value], checked_ttl(self.expires or None)
        return progress if records.add_part(progress, key, part, [guard], [change]) else None


def with_bodies(steps: Iterable[Any]) -> Iterator[Any]:
    """Yield the signatures of a chain, and after each chord among them also its body."""
    for step in steps:
        yield step
        if step.get("subtask_type") == "chord" and (body := (step.get("kwargs") or {}).get("body")):
            yield from with_bodies([body])


def add_part_unless_present(records: ChordRecords, key: PartKey, part: Part) -> Progress:
    """Add the part, unless the chord already has it or has ended. Returns the chord's progress."""
    while True:
        progress = records.progress()
        if progress.sent or key in records.parts or records.add_part(progress, key, part):
            return progress


def call_seconds_of(options: Mapping[str, Any]) -> float:
    """Return the time limit of a call from retry_policy["timeout"], an option of Celery's Redis backend. Raises
    ConfigError."""
    policy = options.get("retry_policy") or {}
    seconds = policy.get("timeout") if isinstance(policy, Mapping) else policy
    if seconds is None:
        return CALL_SECONDS
    if not isinstance(policy, Mapping) or type(seconds) not in (int, float) or not 0 < seconds <= SECONDS_MAX:
        raise ConfigError(f'retry_policy must have a timeout above 0 seconds, as in {{"timeout": 5}}, not {policy!r}')
    return float(seconds)


@contextmanager
def raising(kind: type[BackendError]) -> Iterator[None]:
    """Convert the errors of cluster calls in the block to the Celery error class `kind`."""
    try:
        yield
    except (NothingHappened, OutcomeUnknown, CommandTooLarge) as error:
        raise kind(str(error)) from error


def deadline_after(timeout: float | None) -> float:
    """Return the monotonic deadline for a wait of `timeout` seconds. Within a get() call, it is capped at the
    deadline of that call."""
    outer = _get_deadline.get()
    return min(inf if timeout is None else monotonic() + timeout, inf if outer is None else outer)


@contextmanager
def ending_at(deadline: float) -> Iterator[None]:
    """Let the reads of the block wait for the cluster until the deadline."""
    token = _get_deadline.set(deadline)
    try:
        yield
    finally:
        _get_deadline.reset(token)


def until[R](deadline: float, attempt: Callable[[], R]) -> R:
    """Return attempt(), which is repeated while the cluster can't be reached. Raises Celery's TimeoutError at the
    deadline.
    """
    while True:
        try:
            return attempt()
        except NothingHappened as error:
            if not outages.is_outage(error):
                raise
            if monotonic() >= deadline:
                name_limit(error, None)  # the limit of the last attempt was only the rest of the caller's
                raise TimeoutError(f"The operation timed out: {error}") from error
        sleep(min(outages.PAUSE_SECONDS, max(deadline - monotonic(), 0)))


def raise_error_of_parents(result: Any) -> None:
    """Raise the error of the earliest failed task among the parents of this result. Reads the states of all parents
    with one call."""
    parents: list[Any] = []
    while (result := result.parent) is not None:
        parents.insert(0, result)
    tasks = list(tasks_of(parents))
    backend = tasks[0].backend if tasks else None
    unknown = [one for one in tasks if one._cache is None and one.backend is backend]
    if unknown and isinstance(backend, GeraftBackend):
        for one, value in zip(unknown, backend.mget(backend.get_key_for_task(one.id) for one in unknown), strict=True):
            one._maybe_set_cache(value and backend.decode_result(value))
        tasks = [one for one in tasks if one._cache is not None or one.backend is not backend]
    for one in tasks:
        one.maybe_throw()


def tasks_of(results: Iterable[Any]) -> Iterator[Any]:
    """Yield the results, with each group replaced by the results of its tasks."""
    for one in results:
        yield from tasks_of(one.results) if isinstance(one, ResultSet) else [one]


def adapt_get(result_class: Any) -> None:
    """Patch get() so that it reads the results of all parent tasks in one call, and within its timeout.

    Celery itself reads them one by one, before it passes the timeout to the backend.

    result_class: the class to patch. Pass app.AsyncResult, which is a subclass for that app alone.
    """
    if "get" in vars(result_class):
        return
    get = result_class.get

    @wraps(get)
    def limited(self: Any, timeout: float | None = None, *args: Any, **kwargs: Any) -> Any:
        with ending_at(deadline_after(timeout)):
            return get(self, timeout, *args, **kwargs)

    result_class.get = result_class.wait = limited
    result_class._maybe_reraise_parent_error = raise_error_of_parents
