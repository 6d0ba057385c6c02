"""The processes of web_worker.py and reads_beside_writes.py: Django with a cache, and the two servers of the floor.

    python benchmarks/web_processes.py thread|gevent KIND JSON_ARGUMENTS

A process prints one line when it is ready, answers each line of JSON on stdin with one on stdout, and ends when stdin
closes. With "gevent" it is patched before anything else is imported, as a gevent worker of gunicorn is.
"""

from __future__ import annotations

import sys

if sys.argv[1:2] == ["gevent"]:
    from gevent import monkey

    monkey.patch_all()

import json
import random
import select
import socket
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from typing import Any

import gevent
import msgpack

VALUE = {"user": 7, "text": "x" * 200}
MANY_KEYS = [f"key-{number}" for number in range(20)]
WAIT_SECONDS = 30.0
LEASE_SECONDS = 1.0
"""Time in which a node that has lease reads gets its first read lease."""
READ_PAUSE_SECONDS = 0.002
"""Mean time between two reads of a worker beside writes."""
WRITERS = 8

Operation = Callable[[], float]
"""Prepares and makes one call, and returns the seconds that the call itself took."""


def timed(call: Callable[[], object], before: Callable[[], object] = lambda: None) -> Operation:
    def operation() -> float:
        before()
        began = time.perf_counter()
        call()
        return time.perf_counter() - began

    return operation


def median_ms(operation: Operation, seconds: float) -> float:
    operation()  # opens connections that were closed during a pause
    end = time.perf_counter() + seconds
    times = [operation()]
    while time.perf_counter() < end:
        times.append(operation())
    return statistics.median(times) * 1000


def serve(answer: Callable[..., object]) -> None:
    print(json.dumps("ready"), flush=True)
    while select.select([sys.stdin], [], []) and (line := sys.stdin.readline()):  # readline alone would block the hub
        print(json.dumps(answer(*json.loads(line))), flush=True)


def serve_operations(operations: dict[str, Operation]) -> None:
    serve(lambda name, seconds: median_ms(operations[name], seconds))


def use_proxies(routes: dict[str, str]) -> None:
    """Make geraft connect to a proxy in place of each address in `routes`, with frames and with gRPC.

    A site has no setting for this. With the proxies in MEMBERS, traffic within a machine would be delayed too.
    """
    from geraft.transport.protocol import dialer

    connect = dialer.connect
    dialer.connect = lambda address, timeout_seconds: connect(routes.get(address, address), timeout_seconds)
    dialer.Dialer.reached_at = lambda self, address: routes.get(address, address)


# Django


def set_up_django(backend: dict[str, Any], **others: Any) -> None:
    import django
    from django.conf import settings

    settings.configure(SECRET_KEY="k" * 50, CACHES={"default": {**backend, "TIMEOUT": 3600}}, **others)
    django.setup()


def cache_operations(after_write: Callable[[], object] = lambda: None) -> dict[str, Operation]:
    """Fill Django's cache and return the calls on it. A read that misses raises an error."""
    from django.core.cache import cache

    def get() -> None:
        assert cache.get("key") == VALUE

    def get_many() -> None:
        assert len(cache.get_many(MANY_KEYS)) == len(MANY_KEYS)

    def write() -> None:
        cache.set("key", VALUE)
        after_write()

    cache.set_many(dict.fromkeys(MANY_KEYS, VALUE))
    write()
    return {"get": timed(get), "get_many": timed(get_many), "set": timed(write), "get after set": timed(get, write)}


def open_site(directory: str, members: dict[str, str], routes: dict[str, str] | None = None, **options: str) -> Any:
    """Set Django up with a cache on geraft, and return the site's store. routes: as for use_proxies."""
    if routes:
        use_proxies(routes)
    site = {"DIRECTORY": directory, "MEMBERS": members, "OPEN_TIMEOUT_SECONDS": WAIT_SECONDS, **options}
    set_up_django({"BACKEND": "geraft_django.cache.GeraftCache"}, INSTALLED_APPS=["geraft_django"], GERAFT=site)
    from geraft_django import store

    return store()


def run_node(directory: str, members: dict[str, str], routes: dict[str, str] | None = None) -> None:
    """Run the node of the directory, as the first worker of a site does. Answers with the leader's id and the term."""
    node = open_site(directory, members, routes, ROLE="own").node
    serve(lambda: (node.wait_for_leader(WAIT_SECONDS), node.status().term))


def run_worker(directory: str, members: dict[str, str], consistency: str, routes: dict[str, str] | None = None) -> None:
    from geraft import Client
    from geraft.structures import Structures

    store = open_site(directory, members, routes, ROLE="attach", CONSISTENCY=consistency)
    operations = cache_operations()
    store.wait_until_applied(store.node.read_index(WAIT_SECONDS), WAIT_SECONDS)  # or stale reads could miss
    if consistency == "lease":
        median_ms(operations["get"], LEASE_SECONDS)
    if consistency == "own_writes":
        operations = in_requests(operations)
    with Client(list(members.values()), WAIT_SECONDS) as client:  # connects at its first call
        at_leader = Structures.over(client)

        def wait_until_applied() -> float:
            index = at_leader.counter_add.commit("counter", 1)
            return timed(lambda: store.wait_until_applied(index, WAIT_SECONDS))()

        serve_operations({**operations, "wait_until_applied": wait_until_applied})


def in_requests(operations: dict[str, Operation]) -> dict[str, Operation]:
    """Return the operations as views behind GeraftMiddleware, for one visitor who keeps the cookie of the last write.

    Only the call within the view is timed.
    """
    from django.http import HttpResponse
    from django.test import RequestFactory
    from geraft_django.middleware import GeraftMiddleware

    def view(request: Any) -> Any:
        request.seconds = operations[request.path[1:]]()
        return HttpResponse()

    site, browser = GeraftMiddleware(view), RequestFactory()

    def visit(name: str) -> float:
        request = browser.get(f"/{name}")
        browser.cookies.update(site(request).cookies)
        return float(request.seconds)

    def get_in_next_request() -> float:
        visit("set")
        return visit("get")

    visit("set")
    assert browser.cookies, "the middleware has set no cookie, so reads would not wait for the visitor's writes"
    return {
        "get": lambda: visit("get"),
        "get after set": lambda: visit("get after set"),
        "get in the next request": get_in_next_request,
    }


def run_paced_worker(directory: str, members: dict[str, str], consistency: str, routes: dict[str, str]) -> None:
    """Read one key or write other keys at random moments, in threads, which are greenlets in a patched process."""
    node = open_site(directory, members, routes, ROLE="attach", CONSISTENCY=consistency).node
    from django.core.cache import cache

    get = cache_operations()["get"]
    threads = ThreadPoolExecutor(WRITERS)

    def keep_reading(callers: int, end: float) -> list[float]:
        """Pause before each read. A reader that caught up after a slow read would make too many of the fast ones."""
        times: list[float] = []
        while not times or time.monotonic() < end:
            time.sleep(random.expovariate(1 / READ_PAUSE_SECONDS / callers))  # reads arrive at random moments
            times.append(get())
        return times

    def keep_writing(rate: float, end: float) -> int:
        due, count = time.monotonic(), 0
        while max(due := due + random.expovariate(rate), time.monotonic()) < end:
            time.sleep(max(due - time.monotonic(), 0.0))  # sets the pace
            cache.set(f"other-{random.randrange(1000)}", VALUE)
            count += 1
        return count

    def read(callers: int, seconds: float) -> tuple[list[float], int, int]:
        """Return the seconds of each read, and the numbers of reads that the node has counted as local and as asked."""
        before = node.status()
        end = time.monotonic() + seconds
        times = list(chain(*threads.map(lambda _: keep_reading(callers, end), range(callers))))
        after = node.status()
        local = after.lease_reads_local - before.lease_reads_local
        return times, local, after.lease_reads_asked - before.lease_reads_asked

    def write(rate: float, seconds: float) -> int:
        end = time.monotonic() + seconds
        return sum(threads.map(lambda _: keep_writing(rate / WRITERS, end), range(WRITERS))) if rate else 0

    read(WRITERS, LEASE_SECONDS)
    serve(lambda name, *arguments: {"read": read, "write": write}[name](*arguments))


def run_redis_worker(address: str) -> None:
    import redis

    url = f"redis://{address}"
    plain = redis.Redis.from_url(url)
    deadline = time.monotonic() + WAIT_SECONDS
    while count_replicas(plain) < 2:
        assert time.monotonic() < deadline, f"Redis at {address} did not get two replicas"
        time.sleep(0.1)  # polls until the replicas are connected
    set_up_django({"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": url})
    from django.core.cache import cache

    writer = cache._cache.get_client(write=True)  # WAIT covers the writes of its own connection, which the pool reuses

    def wait_for_replica() -> None:
        assert writer.wait(1, int(WAIT_SECONDS * 1000)) >= 1

    plain.set("plain", msgpack.packb(VALUE))
    serve_operations({**cache_operations(wait_for_replica), "plain get": timed(lambda: plain.get("plain"))})


def count_replicas(client: Any) -> int:
    """Return the number of replicas that acknowledge a write; 0 while the primary does not listen."""
    import redis

    try:
        client.set("plain", b"")
        return int(client.wait(2, 100))
    except redis.ConnectionError:
        return 0


# The floor: what a read costs if a node does nothing but look the key up


def run_floor_voter(port: int) -> None:
    """Answer each message at once, as a voter that confirms the leader."""
    from gevent.server import StreamServer

    def echo(connection: Any, _: object) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while message := connection.recv(4096):
            connection.sendall(message)

    StreamServer(("127.0.0.1", port), echo).start()
    serve(lambda: None)


def run_floor_node(path: str, voter_port: int) -> None:
    """Look keys up for callers on a Unix socket, after a round trip to the voter if the request asks for one."""
    from gevent.server import StreamServer

    state = {"key": msgpack.packb(VALUE)}
    voter = socket.create_connection(("127.0.0.1", voter_port))
    voter.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def look_up(connection: Any, _: object) -> None:
        while request := connection.recv(4096):
            key, asks_voter = msgpack.unpackb(request)
            if asks_voter:
                voter.sendall(b"index?")
                voter.recv(4096)
            connection.sendall(msgpack.packb(state[key]))

    StreamServer(socket.create_server(path, family=socket.AF_UNIX), look_up).start()
    serve(lambda: None)


def run_floor_worker(path: str) -> None:
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(path)

    def get(asks_voter: bool) -> None:
        connection.sendall(msgpack.packb(("key", asks_voter)))
        msgpack.unpackb(connection.recv(4096))

    serve_operations({"get": timed(lambda: get(False)), "get with a hop": timed(lambda: get(True))})


KINDS: dict[str, Callable[..., None]] = {
    "node": run_node,
    "worker": run_worker,
    "paced worker": run_paced_worker,
    "Redis worker": run_redis_worker,
    "floor voter": run_floor_voter,
    "floor node": run_floor_node,
    "floor worker": run_floor_worker,
}


def main(kinds: dict[str, Callable[..., None]]) -> None:
    caller, kind, arguments = sys.argv[1:]
    if caller == "gevent":
        gevent.spawn(kinds[kind], *json.loads(arguments)).get()
    else:
        kinds[kind](*json.loads(arguments))


if __name__ == "__main__":
    main(KINDS)
