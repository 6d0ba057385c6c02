"""A result backend for Celery: states, results, groups and chords in the cluster.

import geraft_jobs.celery
app = Celery("shop", broker="geraft:///srv/shop/n1", backend="geraft:///srv/shop/n1")
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from time import monotonic
from typing import Any

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import ChordError, TimeoutError
from celery.result import GroupResult, allow_join_result
from celery.utils.functional import _regen
from celery.utils.log import get_logger
from kombu.utils.encoding import bytes_to_str

from geraft.errors import FeatureLevelTooLow, NothingHappened
from geraft.structures import Dict, Structures
from geraft_jobs.outbox import Outbox, outbox
from geraft_jobs.places import Place, place_of, store_at
from geraft_jobs.transport import place_of_client
from geraft_jobs.waiting import found_in

log = get_logger(__name__)

NAME = "celery"
INTERVAL_SECONDS = 0.5
"""Default interval at which on_interval is called while a caller waits for a result."""


class GeraftBackend(KeyValueStoreBackend):  # type: ignore[misc]
    """Stores results in a dict of the cluster, where they expire. Waiting callers watch the dict.

    result_backend_transport_options: name, the prefix of the names of the structures in the cluster, and the options of
    place_of.
    """

    supports_autoexpire = True
    supports_native_join = True
    persistent = True

    def __init__(self, app: Any, url: str | None = None, expires: Any = None, **kwargs: Any) -> None:
        super().__init__(app, url=url, **kwargs)
        self.url = url
        self.expires = self.prepare_expires(expires, type=int)
        self._options: Mapping[str, Any] = app.conf.get("result_backend_transport_options") or {}
        self._name = str(self._options.get("name", NAME))

    @property
    def place(self) -> Place:
        return place_of((self.url or "").split(";"), self._options)

    @property
    def store(self) -> Structures:
        return store_at(self.place)

    @property
    def _results(self) -> Dict[bytes, Any]:
        return self.store.dict(f"{self._name} results")

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        return isinstance(exc, NothingHappened)

    # Keys and values

    def get(self, key: bytes) -> Any:
        return self._results.get(self.key_t(key))

    def mget(self, keys: Iterable[bytes]) -> list[Any]:
        wanted = [self.key_t(key) for key in keys]
        found = self._results.get_many(wanted)
        return [found.get(key) for key in wanted]

    def set(self, key: bytes, value: Any) -> None:
        self._results.set(self.key_t(key), value, ttl_seconds=self.expires or None)

    def delete(self, key: bytes) -> None:
        self._results.pop(self.key_t(key), None)

    def incr(self, key: bytes) -> int:
        return int(self._results.incr(self.key_t(key)))

    def expire(self, key: bytes, value: float) -> bool:
        try:
            self._results.expire(self.key_t(key), value or None)
        except KeyError:
            return False
        return True

    # Waiting

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = INTERVAL_SECONDS,
        no_ack: bool = True,
        on_interval: Callable[[], Any] | None = None,
    ) -> Any:
        """Return the result of the task once it has ended. Raises celery.exceptions.TimeoutError."""
        self._ensure_not_eager()
        for _, meta in self.get_many([task_id], timeout, interval, no_ack, on_interval=on_interval):
            return meta
        raise AssertionError("get_many gives a result or raises")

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
        """Yield id and result of each task when it ends. Raises celery.exceptions.TimeoutError."""
        left = {self.get_key_for_task(id): bytes_to_str(id) for id in task_ids}
        deadline = None if timeout is None else monotonic() + timeout
        pause = interval or INTERVAL_SECONDS
        iterations = 0

        def ended(found: Iterable[tuple[bytes, Any]]) -> Iterator[tuple[str, Any]]:
            for key, value in found:
                meta = self.decode_result(value) if value is not None and key in left else None
                if meta is not None and meta["status"] in READY_STATES:
                    id = left.pop(key)
                    if meta["status"] == states.SUCCESS:
                        self._cache[id] = meta
                    if on_interval is not None and meta["status"] in states.PROPAGATE_STATES:
                        on_interval()  # Celery passes a function here that raises the error of a failed parent
                    if on_message is not None:
                        on_message(meta)
                    yield id, meta

        for key, id in list(left.items()):
            if id in self._cache and self._cache[id]["status"] in READY_STATES:
                yield left.pop(key), self._cache[id]
        if not left:
            return
        yield from ended(self._results.get_many(left).items())
        if not left:
            return
        prefix = next(iter(left)) if len(left) == 1 else self.task_keyprefix
        seconds = pause if timeout is None else max(min(pause, timeout), 0.001)
        looked_at = monotonic()
        for found in found_in(self.store, self._results, left, prefix, seconds):
            yield from ended(found.items())
            if not left:
                return
            if deadline is not None and monotonic() >= deadline:
                raise TimeoutError(f"The operation timed out after {timeout} s.")
            if monotonic() - looked_at >= pause:
                looked_at = monotonic()
                iterations += 1
                if on_interval is not None:
                    on_interval()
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
        """Id and result of each task of a group. Raises the error of a task before the group, which then never runs."""

        def look() -> None:
            before = result.parent
            while before is not None:
                before.maybe_throw()
                before = before.parent
            if on_interval is not None:
                on_interval()

        return iter(super().iter_native(result, timeout, interval, no_ack, on_message, look))

    # Chords: each part is stored once, even if its task runs twice. The body is sent in one transaction with a mark.

    @property
    def _chords(self) -> Dict[str, Any]:
        return self.store.dict(f"{self._name} chords")

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        chords = self._chords
        chords.pop(f"{group_id} sent", None)  # the same chord may be applied again
        chords.set(f"{group_id} size", chord_size, ttl_seconds=self.chord_expires or None)

    def add_to_chord(self, group_id: str, result: Any) -> None:
        self._chords.incr(f"{group_id} added")
        self._chords.expire(f"{group_id} added", self.chord_expires or None)

    def apply_chord(self, header_result_args: Any, body: Any, **kwargs: Any) -> None:
        """Store the structure of the header's results if they contain groups."""
        if not isinstance(header_result_args[1], _regen):
            header = self.app.GroupResult(*header_result_args)
            if any(isinstance(one, GroupResult) for one in header.results):
                header.save(backend=self)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **kwargs: Any) -> None:
        id, group = request.id, request.group
        if not id or not group:
            return
        place = float("inf") if request.group_index is None else request.group_index
        parts: Dict[Any, Any] = self.store.dict(f"{self._name} chord {group}")
        part = [state, self.encode(self.encode_result(result, state))]
        parts.compare_and_set((place, id), Dict.ABSENT, part, ttl_seconds=self.chord_expires or None)
        about = self._about_chord(group)
        if about.get("sent"):  # the task of this part ran again after the body was sent
            self.store.delete(parts.name)
            return
        if "size" not in about or len(parts) < about["size"] + about.get("added", 0):
            return
        callback = maybe_signature(request.chord, app=self.app)
        try:
            results = self._results_of(group, parts.copy())
            self._send_once(group, lambda: callback.delay(results))
        except Exception as error:  # Celery's own backends also count this as a failure of the body
            if self._about_chord(group).get("sent"):
                log.info("chord %r has been sent by another worker: %s", group, error)
                return
            log.exception("chord %r failed", group)
            failure = error if isinstance(error, ChordError) else ChordError(f"Callback error: {error!r}")
            self._send_once(group, lambda: self.chord_error_from_stack(callback, failure))
        self.store.delete(parts.name)

    def _about_chord(self, group: str) -> dict[str, Any]:
        """Return the stored values of size, added and sent."""
        found = self._chords.get_many([f"{group} {name}" for name in ("size", "added", "sent")])
        return {key.rpartition(" ")[2]: value for key, value in found.items()}

    def _results_of(self, group: str, parts: dict[Any, Any]) -> Any:
        """Return the results that the body of the chord gets. Raises ChordError if a part has failed."""
        for (_, id), (state, encoded) in parts.items():
            if state in states.PROPAGATE_STATES:
                error = self.exception_to_python(self.decode(encoded))
                raise ChordError(f"Dependency {id} raised {error!r}") from error
        header = GroupResult.restore(group, backend=self)
        if header is None:
            return [self.decode(parts[key][1]) for key in sorted(parts)]
        header.on_ready()
        with allow_join_result():
            return header.join_native(timeout=self.app.conf.result_chord_join_timeout, propagate=True)

    def _send_once(self, group: str, send: Callable[[], object]) -> None:
        """Send the body of the chord, or its error, unless that was done before.

        If the broker is this cluster, the messages and the mark are one log entry. With another broker, or below
        feature level 2, a worker that dies between the two steps causes a second sending.
        """
        client, store = self.app.connection_for_write(), self.store
        key, seconds = f"{group} sent", self.chord_expires or None

        def under_lock(send: Callable[[], object]) -> None:
            with store.lock(f"{self._name} chord lock {group}"):
                if key not in self._chords:
                    send()
                    self._chords.set(key, True, ttl_seconds=seconds)

        if client.transport_cls != "geraft" or place_of_client(client) != self.place:
            under_lock(send)
            return
        held_back = Outbox(store, [])
        token = outbox.set(held_back)
        try:
            send()
        finally:
            outbox.reset(token)

        def change(transaction: Any) -> None:
            chords = transaction.dict(self._chords.name)
            if key not in chords:
                chords.set(key, True, ttl_seconds=seconds)
                for queue, text, priority in held_back.puts:
                    transaction.put(queue, text, priority=priority)

        def put_each() -> None:
            for queue, text, priority in held_back.puts:
                store.queue(queue).put(text, priority=priority)

        try:
            store.transact(change)
        except FeatureLevelTooLow:
            under_lock(put_each)
