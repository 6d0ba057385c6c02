"""The message of a timeout names the caller's own time limit, and never that of an attempt or a remainder."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import pytest

import geraft
from geraft.calls.timeouts import Deadline, name_limit, timeout_error
from geraft.client import cluster_methods
from geraft.client.retry import retry_until
from geraft.common.time_limits import time_limits
from geraft.errors import GeraftError, NoLeader, OutcomeUnknown, ReadTimeout, Refused
from geraft.runtime.loop import call_handler
from geraft.structures import Structures
from geraft.structures.coordination.claims import deadline_after
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic
from geraft.watches.notifications import wait_for

pytestmark = pytest.mark.usefixtures("patient_limits")

LIMIT = 0.1
NEVER_APPLIED = 10**9
is_released = threading.Event()


class StuckNode:
    """A leader whose app applies no more entries, with sessions that were opened before."""

    def __init__(self, store: Any) -> None:
        self.store, self.node = store, store.node
        self.session = self.node.session()
        self.objects = store.with_options(exactly_once=True)
        self.objects.counter("visits").add()
        with pytest.raises(Refused):
            self.session.commit(b"", 60)
        store.delete.commit("hang")


@pytest.fixture(scope="module")
def stuck(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StuckNode]:
    members = {"n1": free_addresses(1)[0]}
    directory = tmp_path_factory.mktemp("n1")
    with (
        patch.object(Structures, "_geraft_record_deletion", lambda *_: is_released.wait()),
        geraft.open(directory, Structures, id="n1", members=members, timeout_seconds=60) as store,
    ):
        try:
            yield StuckNode(store)
        finally:
            is_released.set()


def durations_in(error: object) -> list[float]:
    return [float(number) for number in re.findall(r"within ([\d.e-]+) s", str(error))]


def raise_first(answers: list[Any]) -> None:
    raise answers[0]


CALLS: dict[str, Callable[[StuckNode], object]] = {
    "write": lambda stuck: stuck.node.apply(b"", LIMIT),
    "many writes": lambda stuck: raise_first(stuck.node.apply_many([b""], LIMIT)),
    "session": lambda stuck: stuck.session.apply(b"", LIMIT),
    "many writes of a session": lambda stuck: raise_first(stuck.session.apply_many([b""], LIMIT)),
    "read": lambda stuck: stuck.node.read(b"", timeout_seconds=LIMIT),
    "read index": lambda stuck: stuck.node.read_index(LIMIT),
    "applied index": lambda stuck: stuck.node.wait_until_applied(NEVER_APPLIED, LIMIT),
    "feed": lambda stuck: stuck.node.drop_feed("search", timeout_seconds=LIMIT),
    "object": lambda stuck: stuck.objects.with_options(timeout_seconds=LIMIT).counter("visits").add(),
    "event": lambda stuck: stuck.store.with_options(timeout_seconds=LIMIT / 3).event("ready").wait(LIMIT),
}


@pytest.mark.parametrize("call", CALLS)
def test_timeout_names_the_limit_of_the_caller(stuck: StuckNode, call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_methods, "wait_out_outage", lambda slot, seconds: 0.7 * seconds)
    monkeypatch.setattr(call_handler, "SWEEP_GRACE_SECONDS", 600.0)
    monkeypatch.setattr(time_limits, "client_attempt_seconds", LIMIT / 3)
    with pytest.raises(GeraftError) as raised:
        CALLS[call](stuck)
    assert durations_in(raised.value) == [LIMIT], raised.value


def test_timeout_of_a_lock_names_no_attempt(stuck: StuckNode) -> None:
    with pytest.raises(OutcomeUnknown) as raised:
        stuck.store.with_options(timeout_seconds=LIMIT / 3).lock("report").acquire(timeout=LIMIT)
    assert set(durations_in(raised.value)) <= {LIMIT}


def test_client_names_the_limit_when_its_server_is_silent(stuck: StuckNode, monkeypatch: pytest.MonkeyPatch) -> None:
    with geraft.Client(stuck.node.status().address) as client:
        client.wait_for_leader(60)
        connection, _ = client._gateway.route(monotonic() + 60)
        monkeypatch.setattr(type(connection), "submit", lambda *_, **__: None)
        with pytest.raises(OutcomeUnknown) as raised:
            client.apply(b"", LIMIT)
    assert durations_in(raised.value) == [LIMIT]


def attempt_error() -> GeraftError:
    error = timeout_error(OutcomeUnknown, "no answer", "; it may still happen")
    name_limit(error, 5.0)
    return error


def test_retries_replace_the_limit_of_an_attempt() -> None:
    def fail_with(*errors: GeraftError) -> Callable[[], None]:
        left = iter(errors)
        return lambda: raise_first([next(left)])

    with pytest.raises(OutcomeUnknown, match=r"^no answer in time; it may still happen$"):
        retry_until(monotonic() + 600, fail_with(attempt_error()), lambda _: False)
    attempts = fail_with(attempt_error(), attempt_error(), NoLeader("no leader"))
    with pytest.raises(OutcomeUnknown, match=r"^no answer within 600 s; it may still happen; last error: no leader$"):
        retry_until(deadline_after(600), attempts, lambda error: isinstance(error, OutcomeUnknown))
    with pytest.raises(ReadTimeout, match=r"^no answer within 0 s$"):
        wait_for(lambda: raise_first([timeout_error(ReadTimeout, "no answer")]), "", Deadline.after(0), answered=False)
