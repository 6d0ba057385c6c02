"""Calls all kinds of structures until its input ends: structure_caller.py DIRECTORY ID MEMBERS FILE.

Writes each call to the file before it is made, and its result afterwards, as the process may be killed in between. A
line is JSON: number of the call, time, input and output, as in geraft.testing.models.
"""

from __future__ import annotations

import json
import os
import queue
import random
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from types import SimpleNamespace
from typing import Any

import geraft
from geraft.errors import GeraftError, NothingHappened
from geraft.structures import Structures
from geraft.testing.models import Add, CompareAndSet, Get, Hold, Read, Release, Spend

numbers = count()


file = os.open(sys.argv[4], os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def say(*words: Any) -> None:
    os.write(file, f"{json.dumps(words)}\n".encode())


@contextmanager
def recorded(kind: str, input: Any) -> Iterator[Any]:
    """Record the call. An error of geraft leaves the outcome unknown, unless nothing happened."""
    number, call = next(numbers), SimpleNamespace(input=input, output=None)
    say(number, time.monotonic(), kind, repr(input))
    try:
        yield call
    except NothingHappened:
        say(number, "nothing")
    except GeraftError:
        pass
    else:
        say(number, time.monotonic(), repr(call.input), repr(call.output))


def hold(store: Structures, name: str) -> None:
    lock, owner = store.lock("lock", lease_seconds=2.0), f"{name} {next(numbers)}"
    with recorded("lock", Hold("lock", owner)) as call:
        call.output = lock.acquire(blocking=False)
        if call.output:
            call.input = Hold("lock", owner, tuple(lock.token))
    if call.output:
        with recorded("lock", Release("lock", owner)) as call:
            lock.release()
            call.output = True


def change(store: Structures, name: str) -> None:
    keys, key = store.dict("dict"), random.choice("abc")
    with recorded("dict", Get(key)) as call:
        call.output = keys.get(key)
    value = f"{name} {next(numbers)}".encode()
    with recorded("dict", CompareAndSet(key, call.output, value)) as done:
        expected = keys.ABSENT if call.output is None else call.output
        done.output = keys.compare_and_set(key, expected, value)


def add(store: Structures, name: str) -> None:
    with recorded("counter", Add(1)) as call:
        call.output = store.counter("counter").add()
    with recorded("counter", Read()) as call:
        call.output = store.counter("counter").value


def be_first(store: Structures, name: str) -> None:
    value = f"{time.monotonic():.1f}"
    with recorded("set", CompareAndSet(value, None, b"")) as call:
        call.output = store.set("set").add_new(value)


def spend(store: Structures, name: str) -> None:
    with recorded("limiter", Spend()) as call:
        call.output = store.rate_limiter("limiter", 50, 1e8).acquire(blocking=False)


def append(store: Structures, name: str) -> None:
    value = f"{name} {next(numbers)}"
    with recorded("list", value):
        store.list("list").append(value)


def put(store: Structures, name: str) -> None:
    value = f"{name} {next(numbers)}"
    with recorded("put", value):
        store.queue("queue").put(value)


def take(store: Structures, name: str) -> None:
    with suppress(queue.Empty, GeraftError):
        message = store.queue("queue", lease_seconds=2.0).take(timeout=1.0)
        with recorded("take", message.value):
            message.acknowledge()


def main() -> None:
    directory, id, members, name = sys.argv[1:]
    name = os.path.basename(name)
    ended = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    opened = geraft.open(directory, Structures, id=id, members=json.loads(members))

    def call_on(does: Any) -> None:
        store = opened.with_options(timeout_seconds=20.0, exactly_once=does not in (hold, take))
        while not ended.wait(0.3):
            does(store, f"{name} {does.__name__}")

    kinds = (hold, change, add, be_first, spend, append, put, take)
    threads = [threading.Thread(target=call_on, args=[does]) for does in kinds]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    opened.node.stop()


main()
