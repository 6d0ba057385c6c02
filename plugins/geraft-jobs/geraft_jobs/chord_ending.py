"""ChordEnding: sends the body of a Celery chord whose header is complete, or reports the chord's error.

Several workers may find the header complete at the same time. The body is a message, so each of them may prepare it,
and the log entry that marks the chord as sent accepts only the first.

That does not work for an error, because Celery calls some error handlers directly. The workers therefore choose one
header task as the reporter, and the others return at once. The choice does not depend on a lease, so neither a slow
handler nor an outage passes it on. If the reporter's process dies, the report is repeated when that task ends again:
after a new delivery, or when its worker reports the lost process.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError, Reject, SoftTimeLimitExceeded, TimeoutError
from celery.result import GroupResult, ResultSet, allow_join_result
from celery.utils.log import get_logger

from geraft.errors import CommandTooLarge, LeaseLost
from geraft_jobs import outages
from geraft_jobs.chord_records import ChordRecords, Part
from geraft_jobs.outbox import Outbox, Put, ReportOutbox, collecting, put_all
from geraft_jobs.places import SCHEME, store_at
from geraft_jobs.transport import place_of_client

log = get_logger(__name__)

handled_ids: ContextVar[set[str] | None] = ContextVar("handled_ids", default=None)
"""While a chord's error is reported: the ids of the tasks whose error handlers were already called."""


class ChordEnding:
    """The attempt of one header task to end its chord.

    backend: the GeraftBackend.
    request: the request of the header task.
    """

    def __init__(self, backend: Any, request: Any) -> None:
        self._backend, self._task_id = backend, request.id
        self._body = maybe_signature(request.chord, app=backend.app)
        self._was_body_sent = False
        self._error: Exception | None = None
        self._handled_ids: set[str] = set()
        self._report_outbox = ReportOutbox()

    def run(self, records: ChordRecords, reporter: str | None, count: int) -> None:
        """End the chord, unless another task does. After an outage, a further call repeats nothing that was done.

        reporter: the chord's reporter, if it has one.
        count: the number of parts of the complete header.
        """
        if reporter not in (None, self._task_id):
            return
        parts = [(id, part) for (_, id), part in sorted(records.parts.items())]
        if len(parts) < count:  # another task has ended the chord meanwhile
            return
        try:
            results = self._results(records, parts)
            if reporter is not None:  # the handlers may have run, so the body must not run as well
                raise self._error or ChordError("Callback error: a worker was lost while it reported the cause")
            has_ended = self._send_body(records, results)
        except Exception as error:  # Celery's own backends also count this as a failure of the body
            if outages.is_outage(error) or isinstance(error, Reject):
                raise
            self._error = error
            self._report(records, error)
        else:
            if has_ended:
                records.delete_parts()

    # The results of the header

    def _results(self, records: ChordRecords, parts: list[tuple[str, Part]]) -> list[Any]:
        """Return the argument of the body. Raises ChordError if a header task has failed."""
        header = GroupResult.restore(records.group, backend=self._backend)
        if header is None:
            return [self._value(id, part) for id, part in parts]
        by_id = dict(parts)

        def join(result: Any) -> Any:
            """Take the values from the parts, because the results of the tasks may have expired."""
            if isinstance(result, ResultSet):
                return [join(one) for one in result.results]
            return self._value(result.id, by_id[result.id]) if result.id in by_id else self._wait_for(result, records)

        try:
            return [join(one) for one in header.results]
        except ChordError as error:
            raise error from None  # as on Redis; Celery would fail the tasks of a group body with the cause

    def _value(self, task_id: str, part: Part) -> Any:
        state, encoded = part
        value = self._backend.decode(encoded)
        if state in states.PROPAGATE_STATES:
            error = self._backend.exception_to_python(value)
            raise ChordError(f"Dependency {task_id} raised {error!r}") from error
        return value

    def _wait_for(self, result: Any, records: ChordRecords) -> Any:
        """Return the value of a task that belongs to a nested header, but has added no part."""
        get = partial(result.get, timeout=self._backend.app.conf.result_chord_join_timeout)
        with allow_join_result():
            try:
                return get()
            except TimeoutError:
                outages.read(records.progress)  # an outage may have been the reason
                return get()

    # The body

    def _send_body(self, records: ChordRecords, results: list[Any]) -> bool:
        """Send the body and mark the chord as sent. Returns False if another task ends the chord.

        If the broker is this cluster, that takes one log entry. With another broker, sending and marking are two
        steps. If a worker dies between them, the body is sent again.
        """
        if not self._is_own_broker():
            return self._send_under_lock(records, results)
        held_back = Outbox(store_at(self._backend.place))
        with collecting(held_back):
            self._body.delay(results)
        return records.mark_sent(held_back.puts, unless_reported=True)

    def _send_under_lock(self, records: ChordRecords, results: list[Any]) -> bool:
        with locked(records):
            progress = records.progress()
            if progress.sent or progress.reporter is not None:
                return progress.sent
            if not self._was_body_sent:
                self._body.delay(results)
                self._was_body_sent = True
            records.mark_sent()
        return True

    def _is_own_broker(self) -> bool:
        client = self._backend.app.connection_for_write()
        return bool(client.transport_cls == SCHEME and place_of_client(client) == self._backend.place)

    # The error

    def _report(self, records: ChordRecords, error: Exception) -> None:
        """Call the error handlers and fail the body, if this task becomes the reporter. Call it in an except block."""
        if not records.choose_reporter(self._task_id):
            return
        with locked(records):  # excludes a second delivery of this task
            if records.progress().sent:
                return
            log.error("chord %r failed", records.group, exc_info=error)
            failure = error if isinstance(error, ChordError) else ChordError(f"Callback error: {error!r}")
            try:
                self._fail_body(failure)
            except Exception as report_error:
                if outages.is_outage(report_error) or isinstance(report_error, Reject):
                    raise
                # The task would fail with this error, call the handlers again, and meet the same error.
                log.exception("the body of chord %r can't be marked as failed", records.group)
            # The mark must follow the writes of the report, which may be waiting for the cluster in the background.
            outages.complete(partial(self._finish_report, records))

    def _fail_body(self, failure: ChordError) -> None:
        """Let Celery call the error handlers and store the failure. Their messages are held back if possible."""
        self._report_outbox.store = store_at(self._backend.place)
        token = handled_ids.set(self._handled_ids)
        try:
            with collecting(self._report_outbox if self._is_own_broker() else None):
                try:
                    self._backend.chord_error_from_stack(self._body, failure)
                except SoftTimeLimitExceeded:  # the limit of the header task, which interrupts only once
                    self._backend.chord_error_from_stack(self._body, failure)
        finally:
            handled_ids.reset(token)

    def _finish_report(self, records: ChordRecords) -> None:
        """Send the handlers that run as tasks, and mark the chord as sent."""
        puts = self._report_outbox.puts
        try:
            records.mark_sent(puts)
        except CommandTooLarge:
            if not records.progress().sent:
                put_once(records, puts)
                records.mark_sent()
        records.delete_parts()


@contextmanager
def locked(records: ChordRecords) -> Iterator[None]:
    """Hold the chord's lock. Losing it in an outage is no error, because the work of the block is done by then."""
    with suppress(LeaseLost), records.lock():
        yield


def put_once(records: ChordRecords, puts: list[Put]) -> None:
    """Put the messages. A worker waits for the outcome through an outage, so that it never repeats a stored message."""
    seconds = outages.UNLIMITED_SECONDS if outages.is_worker() else None
    put_all(records.store.with_options(timeout_seconds=seconds), puts)
