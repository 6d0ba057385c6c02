"""A caller polls if a rule for keys rejects its request for a topic."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.client import Client
from geraft.errors import AccessDenied
from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.structures import Structures
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.native import monotonic
from geraft.watches import listener, notifications
from geraft.watches.listener import TopicListener
from geraft.watches.notifications import wait_for

pytestmark = pytest.mark.slow

LIMIT_SECONDS = 60.0
FORBIDDEN_TOPIC = ("event", "secret")
"""No command notifies this topic, so the node in this process wakes no caller."""


@pytest.fixture
def store(certificates: Certificates, tmp_path: Path) -> Iterator[Structures]:
    """The structures, as a client sees them that may use only the event "done"."""
    (address,) = free_addresses(1)
    web = certificates.write(tmp_path / "web", TlsIdentity("bank", SecurityRole.WRITE, "web"))
    with ExitStack() as stack:
        members, tls = {"n1": address}, certificates.tls("n1")
        stack.enter_context(geraft.open(tmp_path / "n1", Structures, id="n1", members=members, tls=tls))
        with Client(address, LIMIT_SECONDS, tls=certificates.client("admin")) as admin:
            admin.set_access("web", write=["done"])
        yield Structures.over(stack.enter_context(Client(address, LIMIT_SECONDS, tls=web)))


def test_rejected_caller_polls_until_its_condition_or_its_deadline(
    store: Structures, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifications, "PAUSE_SECONDS_FAR", 3600.0)
    monkeypatch.setattr(listener, "REJECTED_SECONDS", 3600.0)
    errors: list[BaseException | None] = []
    looks: list[bool] = []
    answered = TopicListener._answered

    def record(*arguments: Any) -> None:
        errors.append(arguments[-1])
        answered(*arguments)

    def look() -> bool | None:
        looks.append(store.event("done").is_set())
        return looks[-1] or None

    monkeypatch.setattr(TopicListener, "_answered", record)
    assert wait_for(look, FORBIDDEN_TOPIC, monotonic() + 0.2, store) is None
    with ThreadPoolExecutor(1) as pool:
        found = pool.submit(wait_for, look, FORBIDDEN_TOPIC, monotonic() + LIMIT_SECONDS, store)
        wait_until("the request is rejected", lambda: errors)
        look_count = len(looks)
        wait_until("the caller polls", lambda: len(looks) > look_count + 3)
        store.event("done").set()
        assert found.result() is True
    assert [type(error) for error in errors] == [AccessDenied], "the request is not repeated with each poll"
