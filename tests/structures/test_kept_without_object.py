"""Acquired locks and messages stay held if the caller keeps no reference to them, or acquires more within a block."""

from __future__ import annotations

import gc
from collections.abc import Callable
from queue import Empty

import pytest

from geraft.structures import Structures
from geraft.structures.coordination.lease_renewer import renewer_of


def is_renewed(store: Structures) -> bool:
    """Whether everything that this process holds is renewed for the life of the process."""
    gc.collect()
    leases = [*renewer_of(store)._leases.values()]
    return bool(leases) and all(lease.holder is None for lease in leases)


def within_rlock(store: Structures) -> None:
    lock = store.rlock("l")
    with lock:
        lock.acquire()


def within_reader(store: Structures) -> None:
    lock = store.rwlock("l").reader
    with lock:
        lock.acquire()


def within_semaphore(store: Structures) -> None:
    places = store.semaphore("l", 2)
    with places:
        places.acquire()


def without_object(store: Structures) -> None:
    store.lock("l").acquire()


@pytest.mark.parametrize("take", [within_rlock, within_reader, within_semaphore, without_object])
def test_what_was_acquired_outlives_a_block_and_the_lock_object(
    store: Structures, take: Callable[[Structures], None]
) -> None:
    take(store)
    assert is_renewed(store)
    assert store.names("l")


def test_message_stays_taken_while_only_its_value_is_kept(store: Structures) -> None:
    jobs = store.queue("q")
    jobs.put_many([1, 2])
    assert [jobs.take().value, jobs.take().value] == [1, 2]
    assert is_renewed(store)
    with pytest.raises(Empty):
        jobs.take(block=False)
