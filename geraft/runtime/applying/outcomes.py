"""OutcomeRecorder: stores the outcomes of a user's class, with which a restarted node compares its replay."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from geraft.core.entries import EntryBatch
from geraft.replicated.user_class import UserClassApp
from geraft.runtime.applying.retries import Retrier
from geraft.storage.outcome_record import OutcomeRecord


class OutcomeRecorder:
    """Collects the outcomes of applied entries from a user's class, and appends them to the record.

    Use it only on the applier's thread. It does nothing for an app without user code.

    record: the record for the outcomes; None until the node has opened it, and if the node has no directory.
    on_applied: a callback that is called after the user's class has applied entries.
    """

    def __init__(self, user_class: UserClassApp | None, retrier: Retrier) -> None:
        has_user_code = user_class is not None and user_class.has_user_code
        self._user_class = user_class if has_user_code else None
        self._retrier = retrier
        self.record: OutcomeRecord | None = None
        self.on_applied: Callable[[], None] = lambda: None

    def begin(self) -> None:
        """Note that entries are about to be applied."""
        if self._user_class is not None:
            self._user_class.begin_batch()

    def store(self, last_batch: EntryBatch) -> None:
        """Store the outcomes of the entries since begin(), durably if a call has failed. Raises Stopped."""
        if self._user_class is None:
            return
        last_entry = last_batch.last_entry
        outcomes, has_failure = self._user_class.end_batch(last_entry.index)
        if outcomes and self.record is not None:
            append = partial(self.record.append, last_entry, outcomes, is_durable=has_failure)
            self._retrier.call("recording the outcome", append, last_entry.index)

    def report(self) -> None:
        """Call on_applied, after the callers of the entries were answered."""
        if self._user_class is not None:
            self.on_applied()

    def close(self) -> None:
        if self.record is not None:
            self.record.close()
