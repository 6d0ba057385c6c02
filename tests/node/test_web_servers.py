"""The node of a site opens when the server's loading call has left the stack, and that call is not disturbed."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from queue import SimpleQueue
from typing import Any

import pytest
from greenlet import getcurrent, greenlet

from geraft.node import web_servers
from geraft.threads import waiters

call_as_server = eval("lambda load, *arguments: load(*arguments)", {"__name__": "uvicorn.config"})


class Opener:
    """Runs the thread that opens the node, one look at the stack at a time."""

    def __init__(self) -> None:
        self._events: SimpleQueue[str] = SimpleQueue()
        self._turns: SimpleQueue[None] = SimpleQueue()

    def start(self) -> None:
        web_servers.open_with_web_server(partial(self._events.put, "opened"))
        assert self._events.get(timeout=60) == "waits"

    def pause(self, seconds: float) -> None:
        self._events.put("waits")
        self._turns.get(timeout=60)

    def step(self) -> str:
        self._turns.put(None)
        return self._events.get(timeout=60)


@pytest.fixture
def opener(monkeypatch: pytest.MonkeyPatch) -> Opener:
    opener = Opener()
    for module in ("geraft.client.retry", "geraft.threads.forked_greenlets"):
        __import__(module)  # a later import would keep the replaced `sleep`
    monkeypatch.setattr(waiters, "sleep", opener.pause)
    monkeypatch.setattr(web_servers, "_unfinished_loads", [])
    return opener


def test_node_opens_after_the_factory_whose_variables_are_freed_at_once(opener: Opener) -> None:
    def factory() -> Callable[[], Any]:
        variable = {"a set"}
        opener.start()
        assert opener.step() == "waits"
        return weakref.ref(variable)

    assert (call_as_server(factory)(), opener.step()) == (None, "opened")


def test_node_waits_for_a_factory_in_a_suspended_greenlet(opener: Opener) -> None:
    def factory(hub: greenlet) -> None:
        opener.start()
        hub.switch()

    loader = greenlet(call_as_server)
    loader.switch(factory, getcurrent())
    assert opener.step() == "waits"
    loader.switch()
    assert opener.step() == "opened"


def test_node_opens_during_a_lifespan_that_continues(opener: Opener) -> None:
    events = []

    @asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        opener.start()
        yield
        events.append("ended")

    async def site() -> None:
        async with lifespan():
            events.append(opener.step())
            await asyncio.sleep(0)

    running = site()
    call_as_server(running.send, None)
    events.append(opener.step())
    with pytest.raises(StopIteration):
        running.send(None)
    assert events == ["waits", "opened", "ended"]


def test_traceback_of_a_failed_factory_keeps_its_variables(opener: Opener) -> None:
    def factory(setting: str) -> None:
        opener.start()
        raise KeyError(setting)

    with pytest.raises(KeyError) as raised:
        call_as_server(factory, "DEBUG")
    assert opener.step() == "opened"
    assert raised.traceback[-1].locals["setting"] == "DEBUG"
