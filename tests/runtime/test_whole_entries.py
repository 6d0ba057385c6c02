"""The entries that a node gives to a continuous backup."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from geraft.core.entries import EntryBatch, EntryKind
from geraft.replicated.encoding import decode_batch
from geraft.runtime.reads.feeds import AppliedLog
from geraft.storage import MemoryStorage
from geraft.storage.base import Identity


@pytest.mark.parametrize(("applied_index", "durable_index"), [(3, 5), (5, 3)])
def test_rule_30_only_entries_that_are_applied_and_durable_are_given(applied_index: int, durable_index: int) -> None:
    """Behind either index, the store may hold entries of a deposed leader."""
    storage = MemoryStorage()
    storage.open()
    batch = EntryBatch(term=1, first_index=1, kind=EntryKind.COMMAND, commands=(b"a", b"b", b"c", b"d", b"e"))
    storage.initialise(Identity("cluster", "n1", "store"), [batch])
    applier: Any = SimpleNamespace(applied_index=applied_index, replies=None)
    log = AppliedLog(applier, storage, applier, lambda: durable_index)
    assert [decode_batch(one).commands for one in log.read_whole(1, 1000).batches] == [(b"b", b"c")]
    assert log.read_whole(3, 1000).batches == ()
