"""The cluster as a broker for kombu, and as a result backend for Celery. The cluster is in memory."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from enum import Enum
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")

import geraft_jobs.celery  # noqa: F401  registers the transport
from celery import Celery, chain, chord, group, signals
from celery.contrib.testing.worker import start_worker
from celery.exceptions import ChordError, TimeoutError
from geraft_jobs import mail, places, receiving
from geraft_jobs.immediate import WatchedCluster
from geraft_jobs.transport import place_of_client
from kombu import Connection, Consumer, Exchange, Producer, Queue
from kombu.asynchronous.hub import Hub
from kombu.exceptions import OperationalError

import geraft
from geraft.errors import AddressInUse, CommandTooLarge, ConfigError, NoLeader, OutcomeUnknown
from geraft.security.secret import new_secret
from geraft.structures import Structures, Token
from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster() -> WatchedCluster:
    return WatchedCluster(Structures)


@pytest.fixture
def connect(cluster: WatchedCluster) -> Iterator[Callable[..., Connection]]:
    """Return a function that makes a new connection, as from another process."""
    made: list[Connection] = []

    def connect(**options: Any) -> Connection:
        made.append(
            Connection(
                "geraft:///x", transport_options={"store": cluster.object, "lease_seconds": LEASE_SECONDS, **options}
            )
        )
        return made[-1]

    yield connect
    for one in made:
        one.release()


LEASE_SECONDS = 30
TASKS = Queue("tasks", Exchange("tasks"), "tasks")


def put(connection: Connection, *bodies: Any, **options: Any) -> None:
    for body in bodies:
        Producer(connection).publish(body, exchange=TASKS.exchange, routing_key="tasks", declare=[TASKS], **options)


def consume(connection: Connection, count: int, queue: Queue = TASKS, **options: Any) -> list[Any]:
    """Receive this number of messages, without acknowledging them."""
    messages: list[Any] = []
    with Consumer(connection, [queue], on_message=messages.append, **options):
        while len(messages) < count:
            connection.drain_events(timeout=30)
        with pytest.raises(socket.timeout):
            connection.drain_events(timeout=0.01)
    return messages


def test_what_is_not_acknowledged_comes_again(cluster: WatchedCluster, connect: Callable[..., Connection]) -> None:
    first, second = connect(), connect()
    put(first, "done", "requeued", "rejected", "lost")
    done, requeued, rejected, _ = consume(first, 4)
    done.ack()
    rejected.reject()
    requeued.requeue()
    (again,) = consume(second, 1)
    assert (again.payload, again.delivery_info["redelivered"]) == ("requeued", True)
    again.ack()
    cluster.pass_time(LEASE_SECONDS)  # as if the first process had died
    (lost,) = consume(second, 1)
    assert lost.payload == "lost"
    second.release()  # a connection that is closed returns its messages at once
    (again,) = consume(connect(), 1)
    again.ack()
    assert cluster.object().queue("kombu queue tasks").sizes() == (0, 0, 0, 0)


def test_prefetch_priority_expiration_and_purge(cluster: WatchedCluster, connect: Callable[..., Connection]) -> None:
    connection = connect()
    put(connection, "low", priority=1)
    put(connection, "high", "higher", priority=5)
    put(connection, "over", expiration=0.0001)
    assert [one.payload for one in consume(connection, 2, prefetch_count=2)] == ["high", "higher"]
    assert TASKS(connection).purge() == 2
    assert connection.default_channel.queue_declare("tasks", passive=True).message_count == 0


def test_a_message_that_is_never_acknowledged_is_a_dead_letter(
    cluster: WatchedCluster, connect: Callable[..., Connection]
) -> None:
    put(connect(), "deadly")
    for _ in range(2):
        consume(connect(attempts_max=2), 1)
        cluster.pass_time(LEASE_SECONDS)
    (letter,) = cluster.object().queue("kombu queue tasks").dead_letters()
    assert letter.attempts == 2


@pytest.mark.parametrize("kind", ["fanout", "topic"])
def test_a_broadcast_is_one_write_and_reaches_whoever_is_there(
    cluster: WatchedCluster, connect: Callable[..., Connection], kind: str
) -> None:
    news = Exchange("news", kind)
    readers = [connect() for _ in range(3)]
    queues = [Queue(f"reader {n}", news, "a.*", auto_delete=True)(one) for n, one in enumerate(readers)]
    for queue in queues:
        queue.declare()
    kept = Queue("kept", news, "a.#")(connect())
    kept.declare()
    producer = Producer(connect(), exchange=news)
    producer.publish("first", routing_key="a.b")
    before = cluster.index
    producer.publish("second", routing_key="a.b")
    assert cluster.index == before + (2 if kind == "fanout" else 4)
    for reader, queue in zip(readers, queues, strict=True):
        assert [one.payload for one in consume(reader, 2, queue, no_ack=True)] == ["first", "second"]
    assert [one.payload for one in consume(connect(), 2, kept)] == ["first", "second"]
    producer.publish("third", routing_key="a.b")
    assert wait_until("it is there", lambda: queues[0].get(no_ack=True)).payload == "third"


def test_the_queue_of_a_consumer_that_died_is_forgotten(
    cluster: WatchedCluster, connect: Callable[..., Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    replies = Exchange("replies", "direct")
    Queue("of a dead one", replies, "a", auto_delete=True)(connect()).declare()
    Producer(connect(), exchange=replies).publish("never read", routing_key="a")
    assert "kombu queue of a dead one" in cluster.object().names()
    monkeypatch.setattr(mail, "time", lambda: 1e10)
    Queue("of a new one", replies, "b", auto_delete=True)(connect()).declare()
    assert [*cluster.object().names()] == ["kombu bindings"]


def test_an_event_loop_gets_messages_as_there_is_room(
    cluster: WatchedCluster, connect: Callable[..., Connection]
) -> None:
    connection, hub, messages = connect(), Hub(), []
    put(connect(), *range(5))
    with Consumer(connection, [TASKS], on_message=messages.append, prefetch_count=2):
        connection.register_with_event_loop(hub)
        threading.Timer(0.01, put, [connect(), 5]).start()
        for count in (2, 4, 6):
            while len(messages) < count:
                hub.run_once()
            assert len(messages) == count
            for message in messages[-2:]:
                message.ack()
    assert [message.payload for message in messages] == list(range(6))
    connection.release()
    hub.close()
    assert cluster.object().queue("kombu queue tasks").sizes() == (0, 0, 0, 0)


def test_a_cluster_that_can_not_be_reached_is_a_connection_error(
    cluster: WatchedCluster, connect: Callable[..., Connection]
) -> None:
    cluster.unreachable = NoLeader("nobody leads")
    connection = connect()
    with pytest.raises(connection.connection_errors):
        connection.connect()


def test_url_of_a_directory_needs_no_id_and_uses_the_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GERAFT_MEMBERS", raising=False)
    monkeypatch.setenv("GERAFT_SECRET", new_secret())
    with geraft.open(tmp_path, Structures, members={"n1": "127.0.0.1:0"}) as site:
        site.dict("colors")["sky"] = "blue"
        with places.place_of([f"geraft://{tmp_path}"], {}).open() as attached:
            assert attached.dict("colors")["sky"] == "blue"


def test_urls_name_a_directory_or_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GERAFT_MEMBERS", raising=False)
    place = places.place_of(["geraft:///srv/shop/n1/"], {})
    assert (place.directory, place.id, place.members) == ("/srv/shop/n1", "", ())
    monkeypatch.setenv("GERAFT_MEMBERS", "n1=10.0.0.1:7001, n2=10.0.0.2:7001")
    assert places.place_of(["geraft:///srv/n1"], {}).members == (("n1", "10.0.0.1:7001"), ("n2", "10.0.0.2:7001"))
    assert places.place_of(["geraft://a:1", "geraft://b:2"], {}).seeds == ("a:1", "b:2")
    for urls in (["geraft://"], ["geraft:///a", "geraft:///b"], ["geraft:///a", "geraft://b:2"]):
        with pytest.raises(ConfigError, match="must name a directory"):
            places.place_of(urls, {})
    for members in ("n1", "n1=a:1,n1=b:2", "=a:1"):
        with pytest.raises(ConfigError, match="with different ids"):
            places.members_of(members)


# Attempts -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def hub() -> Iterator[Hub]:
    hub = Hub()
    hub.call_repeatedly(0.01, lambda: None)  # so that run_once returns soon
    yield hub
    hub.close()


def run_until(hub: Hub, what: str, condition: Callable[[], object]) -> None:
    wait_until(what, lambda: condition() or hub.run_once())


def sizes(cluster: WatchedCluster) -> tuple[int, ...]:
    return cluster.object().queue("kombu queue tasks").sizes()


def test_closed_connection_returns_its_messages_in_one_write_without_an_attempt(
    cluster: WatchedCluster, connect: Callable[..., Connection]
) -> None:
    put(connect(), *range(20))
    for _ in range(3):
        connection = connect(attempts_max=1)
        assert [one.payload for one in consume(connection, 20)] == list(range(20))
        before = cluster.index
        connection.release()
        assert (cluster.index - before, sizes(cluster)) == (1, (20, 0, 0, 0))


def test_requeued_message_goes_to_the_end_without_an_attempt(connect: Callable[..., Connection]) -> None:
    connection = connect(attempts_max=1)
    put(connection, "a", "b", priority=5)
    put(connection, "low")
    seen = []
    for _ in range(4):
        message = TASKS(connection).get()
        seen.append((message.payload, message.delivery_info.get("redelivered", False)))
        message.requeue()
    assert seen == [("a", False), ("b", False), ("a", True), ("b", True)]


def test_cancelled_consumer_returns_undelivered_messages_without_an_attempt(
    hub: Hub, cluster: WatchedCluster, connect: Callable[..., Connection]
) -> None:
    connection = connect(attempts_max=1)
    put(connect(), *range(3))
    connection.register_with_event_loop(hub)
    with Consumer(connection, [TASKS], on_message=pytest.fail):
        wait_until("they are taken", lambda: sizes(cluster) == (0, 0, 3, 0))
    wait_until("they are back", lambda: sizes(cluster) == (3, 0, 0, 0))


@pytest.mark.parametrize("in_loop", [False, True])
def test_malformed_messages_block_nothing_and_end_as_dead_letters(
    hub: Hub, cluster: WatchedCluster, connect: Callable[..., Connection], in_loop: bool
) -> None:
    queue = cluster.object().queue("kombu queue tasks")
    queue.put_many([5, "{", "[]", "{}", '{"body": "a", "properties": {"body_encoding": "base64"}}'])
    connection = connect(attempts_max=1)
    put(connection, "good")
    if in_loop:
        connection.register_with_event_loop(hub)
    assert [one.payload for one in consume(connection, 1)] == ["good"]
    wait_until("they are dead", lambda: sizes(cluster) == (0, 0, 1, 5))
    assert all("no message of kombu" in letter.why for letter in queue.dead_letters())


# Outages --------------------------------------------------------------------------------------------------------------


def test_publish_with_an_unknown_outcome_is_not_repeated(
    cluster: WatchedCluster, connect: Callable[..., Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = cluster.apply

    def lose_answer(command: bytes, *limit: float) -> bytes:
        answer = apply(command, *limit)
        if b"delivery_tag" in command:
            raise OutcomeUnknown("no answer")
        return answer

    monkeypatch.setattr(cluster, "apply", lose_answer)
    with pytest.raises(OperationalError, match="may have been stored"):
        put(connect(), "once", retry=True, retry_policy={"max_retries": 3})
    assert sizes(cluster) == (1, 0, 0, 0)


@pytest.mark.parametrize("error", [NoLeader("no"), OutcomeUnknown("no"), AddressInUse("no"), CommandTooLarge("no")])
def test_errors_of_the_cluster_reach_callers_as_operational_error(
    cluster: WatchedCluster, connect: Callable[..., Connection], error: Exception
) -> None:
    connection = connect()
    put(connection, "declares the queue")
    cluster.unreachable = error
    with pytest.raises(OperationalError):
        Producer(connection).publish("", routing_key="tasks", retry=True, retry_policy={"max_retries": 0})


def test_binding_that_failed_is_written_by_the_next_attempt(
    cluster: WatchedCluster, connect: Callable[..., Connection]
) -> None:
    queue = TASKS(connect())
    queue.exchange.declare()
    cluster.unreachable = NoLeader("no leader")
    with pytest.raises(NoLeader):
        queue.queue_bind()
    cluster.unreachable = None
    queue.queue_bind()
    assert connect().default_channel.get_table("tasks") == [("tasks", "", "tasks")]


@pytest.mark.parametrize("error", [NoLeader("no leader"), RuntimeError("a fault")])
@pytest.mark.real_limits("local_interrupt_seconds")  # a failed take waits for the unreachable cluster
def test_threads_log_errors_and_go_on(
    hub: Hub,
    cluster: WatchedCluster,
    connect: Callable[..., Connection],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    error: Exception,
) -> None:
    caplog.set_level("INFO")
    monkeypatch.setattr(mail, "RENEWAL_LOOK_SECONDS", 0.01)
    monkeypatch.setattr(mail, "TROUBLE_SECONDS", 0.01)
    monkeypatch.setattr(receiving, "TROUBLE_SECONDS", 0.01)
    connection, messages, news = connect(), [], Exchange("news", "fanout")
    connection.register_with_event_loop(hub)
    with Consumer(connection, [TASKS, Queue("reader", news, auto_delete=True)], on_message=messages.append):
        cluster.unreachable = error
        later = time.time() + mail.BINDING_SECONDS + 1
        monkeypatch.setattr(mail, "time", lambda: later)
        run_until(hub, "a renewal fails", lambda: "bindings can't be renewed" in caplog.text)
        cluster.unreachable = None
        wait_until("it is renewed", lambda: connection.default_channel.get_table("news"))
        cluster.pass_time(LEASE_SECONDS)  # a take that failed may have left its claim in line
        cluster.object().dict("kombu mail")[b"malformed"] = [["reader"], "{"]
        Producer(connect(), exchange=news).publish("broadcast")
        put(connect(), "task")
        run_until(hub, "both arrive", lambda: sorted(one.payload for one in messages) == ["broadcast", "task"])


def test_event_loop_does_not_wait_for_events_and_replies(
    hub: Hub, cluster: WatchedCluster, connect: Callable[..., Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    is_back, read = threading.Event(), cluster.read

    def read_when_back(*given: Any, **options: Any) -> bytes:
        assert is_back.is_set() or threading.current_thread() is not threading.main_thread()
        assert is_back.wait(60)
        return read(*given, **options)

    reader, news = connect(), Exchange("news", "topic")
    queues = [Queue("kept", news, "a.*"), Queue("mailbox", news, "a.*", auto_delete=True)]
    for queue in queues:
        queue(reader).declare()
    connect().register_with_event_loop(hub)
    monkeypatch.setattr(cluster, "read", read_when_back)
    events, before = connect(), cluster.index
    for number in range(50):
        Producer(events, exchange=news).publish(number, routing_key="a.b" if number else "b", delivery_mode=1)
    is_back.set()
    events.release()
    wait_until("they are sent", lambda: cluster.object().queue("kombu queue kept").qsize() == 49)
    assert cluster.index - before <= 4  # two batches
    assert [one.payload for one in consume(connect(), 49, queues[0])] == list(range(1, 50))
    assert [one.payload for one in consume(reader, 49, queues[1], no_ack=True)] == list(range(1, 50))


# Fairness -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("in_loop", [False, True])
@pytest.mark.parametrize(("order", "expected"), [(None, "bababa"), ("priority", "bbbaaa"), ("sorted", "aaabbb")])
def test_queues_are_served_in_the_configured_order(
    hub: Hub, connect: Callable[..., Connection], in_loop: bool, order: str | None, expected: str
) -> None:
    connection, seen = connect(queue_order_strategy=order), []
    for name in "aaabbb":
        Producer(connection).publish(name, routing_key=name)
    callbacks = [lambda body, message: (seen.append(body), message.ack())]
    with Consumer(connection, [Queue("b"), Queue("a")], callbacks=callbacks, prefetch_count=1):
        if in_loop:
            connection.register_with_event_loop(hub)
        while len(seen) < 6:
            connection.drain_events(timeout=30)
    assert "".join(seen) == expected


def test_acknowledgement_shares_an_entry_with_the_next_take(
    hub: Hub, cluster: WatchedCluster, connect: Callable[..., Connection]
) -> None:
    connection, messages = connect(), []
    put(connection, *range(21))
    connection.register_with_event_loop(hub)
    before = cluster.index
    with Consumer(connection, [TASKS], on_message=messages.append, prefetch_count=1):
        for _ in range(20):
            run_until(hub, "one arrives", lambda: messages)
            messages.pop().ack()
        wait_until("all but one are acknowledged", lambda: sizes(cluster) == (0, 0, 1, 0))
        assert cluster.index - before < 30  # 41 without sharing


def test_takes_are_spaced_out_only_while_the_pool_has_enough_tasks(
    hub: Hub, cluster: WatchedCluster, connect: Callable[..., Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receiving, "TAKE_INTERVAL_SECONDS", 600)
    monkeypatch.setattr(receiving, "count_waiting_tasks", lambda: 4)
    connection, messages = connect(), []
    put(connection, *range(20))
    connection.register_with_event_loop(hub)
    with Consumer(connection, [TASKS], on_message=messages.append, prefetch_count=8):
        run_until(hub, "eight arrive", lambda: len(messages) == 8)
        before = cluster.index
        for message in messages[:4]:
            message.ack()
            time.sleep(0.05)  # time for a take that must not happen yet
        run_until(hub, "four more arrive", lambda: len(messages) == 12)
        assert (cluster.index - before, sizes(cluster)) == (1, (8, 0, 8, 0))
        messages[4].ack()
    connection.release()  # the acknowledgement that waits for the next take is sent now
    assert sizes(cluster) == (15, 0, 0, 0)


def test_event_loop_delivers_one_message_in_each_round(
    hub: Hub, cluster: WatchedCluster, connect: Callable[..., Connection]
) -> None:
    connection, messages = connect(), []
    put(connection, *range(3))
    connection.register_with_event_loop(hub)
    with Consumer(connection, [TASKS], on_message=messages.append):
        for count in (1, 2, 3):
            run_until(hub, "one arrives", lambda: len(messages) >= count)  # noqa: B023
            assert len(messages) == count


# Settings -------------------------------------------------------------------------------------------------------------


def test_global_keyprefix_keeps_applications_apart(connect: Callable[..., Connection]) -> None:
    for prefix in ("", "shop:", "blog:"):
        put(connect(global_keyprefix=prefix), prefix or "unprefixed")
    assert [one.payload for one in consume(connect(global_keyprefix="shop:"), 1)] == ["shop:"]


def test_message_that_0_8_0_has_pickled_is_decoded(connect: Callable[..., Connection]) -> None:
    pickled = (
        b"\x80\x04\x955\x00\x00\x00\x00\x00\x00\x00\x8c\x1fgeraft.structures.lease_renewer\x94\x8c\x05Token"
        b"\x94\x93\x94K\x01K\x07\x86\x94\x81\x94."
    )
    put(connect(), pickled, content_type="application/x-python-serialize", content_encoding="binary")
    (message,) = consume(connect(), 1, accept=["pickle"])
    assert (type(message.payload), message.payload) == (Token, (1, 7))


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"lease_second": 5}, "did you mean 'lease_seconds'"),
        ({"global_key_prefix": "a"}, "did you mean 'global_keyprefix'"),
        ({"region": "eu"}, "remove it"),
        *(({"lease_seconds": value}, "such as 30") for value in (0, "soon", None, float("nan"), float("inf"))),
        *(({"attempts_max": value}, "0 for no limit") for value in (-1, 1.5, "many", None)),
        ({"queue_order_strategy": "random"}, "round_robin, priority, sorted"),
        ({"global_keyprefix": b"a"}, "must be text"),
        ({"name": ["a"]}, "must be text"),
    ],
)
def test_wrong_option_is_refused_with_the_remedy(cluster: WatchedCluster, options: dict[str, Any], remedy: str) -> None:
    with pytest.raises(ConfigError, match=remedy):
        put(Connection("geraft://", transport_options={"store": cluster.object, **options}), "never")
    assert not cluster.object().names()


def test_options_of_kombu_and_harmless_ones_of_redis_are_accepted(
    connect: Callable[..., Connection], caplog: pytest.LogCaptureFixture
) -> None:
    places._log_idle.cache_clear()
    connection = connect(visibility_timeout=3600, polling_interval=1, lease_seconds="5", attempts_max="3")
    put(connection, "a", retry=True, retry_policy={"max_retries": 1, "interval_max": 1, "retry_errors": ()})
    with connection.clone() as clone:  # has the retry policy among its options
        assert TASKS(clone).get().payload == "a"
    assert [record.args[0] for record in caplog.records] == ["visibility_timeout"]


def test_url_with_a_host_never_names_a_directory() -> None:
    for url, seeds in {
        "geraft://a:7001/0": ("a:7001",),
        "geraft://[::1]:7001/": ("[::1]:7001",),
        "geraft://a:1/0;geraft://b:2/0": ("a:1", "b:2"),
    }.items():
        assert place_of_client(Connection(url)) == places.Place(seeds=seeds)
    for url, remedy in {
        "geraft://a:7001/2": "remove /2",
        "geraft://a:7001/srv/n1": "must name a directory",
        "geraft://srv/shop/n1": "must name a directory",
    }.items():
        with pytest.raises(ConfigError, match=remedy):
            place_of_client(Connection(url))
    for url in ("geraft:///srv/a%20b", "geraft://localhost/srv/a%20b"):
        assert place_of_client(Connection(url)).directory == "/srv/a b"


# Celery ---------------------------------------------------------------------------------------------------------------


@pytest.fixture
def app(cluster: WatchedCluster) -> Iterator[Celery]:
    options = {"store": cluster.object}
    app = Celery("site", broker="geraft:///x", backend="geraft:///x", set_as_current=False)
    app.conf.update(broker_transport_options=options, result_backend_transport_options=options)

    @app.task(name="add", shared=False)
    def add(a: int, b: int) -> int:
        return a + b

    @app.task(name="total", shared=False)
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    @app.task(name="fail", shared=False)
    def fail() -> None:
        raise LookupError("a fault")

    def keep_logging(**_: Any) -> None:
        """With a receiver of this signal, a worker leaves the root logger of later tests as it is."""

    signals.setup_logging.connect(keep_logging)
    with start_worker(app, pool="solo", perform_ping_check=False, shutdown_timeout=30):
        yield app
    signals.setup_logging.disconnect(keep_logging)


def test_results_groups_and_chords(cluster: WatchedCluster, app: Celery) -> None:
    add, total, fail = (app.tasks[name] for name in ("add", "total", "fail"))
    assert add.delay(2, 3).get(timeout=30) == 5
    assert group(add.s(n, n) for n in range(5))().get(timeout=30) == [0, 2, 4, 6, 8]
    assert chord([add.s(n, n) for n in range(5)])(total.s()).get(timeout=30) == 20
    assert chain(add.s(1, 2), add.s(3))().get(timeout=30) == 6
    with pytest.raises(LookupError, match="a fault"):
        fail.delay().get(timeout=30)
    failed = chord([add.s(1, 1), fail.si()])(total.s())
    with pytest.raises(LookupError, match="a fault"):  # the error of the part, as with other backends
        failed.get(timeout=30)
    with pytest.raises(ChordError, match="a fault"):
        failed.get(timeout=30, follow_parents=False)
    with pytest.raises(LookupError, match="a fault"):  # that of the task before the group
        chain(fail.si(), group(add.si(1, 1), add.si(2, 2)))().get(timeout=30)
    with pytest.raises(TimeoutError):
        app.AsyncResult("no such task").get(timeout=0.01)
    result = add.delay(1, 1)
    result.get(timeout=30)
    sent = cluster.object().queue("kombu queue celery")
    # Otherwise the lease of the task could run out, and its second run would store the result again.
    wait_until("all tasks are acknowledged", lambda: sent.sizes() == (0, 0, 0, 0))
    cluster.pass_time(app.conf.result_expires.total_seconds() + 1)
    assert app.backend.get_task_meta(result.id, cache=False)["status"] == "PENDING"


def test_a_chord_sends_its_body_once_whatever_its_parts_do_again(cluster: WatchedCluster, app: Celery) -> None:
    """A part runs again if its worker died before it was acknowledged."""
    backend, total = app.backend, app.tasks["total"]
    body = total.s()
    body.freeze()
    sent = cluster.object().queue("kombu queue celery")
    backend.set_chord_size("g", 2)

    def part(number: int) -> Any:
        return type("Request", (), {"id": f"t{number}", "group": "g", "group_index": number, "chord": body})()

    for number in (0, 0):
        backend.on_chord_part_return(part(number), "SUCCESS", 5)
    assert not backend.store.dict("celery chords").get("g sent")
    for number in (1, 1, 0, 1):
        backend.on_chord_part_return(part(number), "SUCCESS", 6)
    assert app.AsyncResult(body.id).get(timeout=30) == 11
    wait_until("nothing else is sent", lambda: sent.sizes() == (0, 0, 0, 0))


def test_remote_control_reaches_workers(app: Celery) -> None:
    (pong,) = wait_until("it answers", lambda: app.control.inspect(timeout=1).ping()).values()
    assert pong == {"ok": "pong"}


@pytest.mark.parametrize(
    ("kind", "durable", "expires_milliseconds", "is_kept"),
    [
        ("fanout", False, 300_000, False),  # as Socket.IO declares its queues
        ("fanout", False, 86_400_000, True),
        ("fanout", True, 300_000, True),
        ("topic", False, 300_000, True),
    ],
)
def test_expiring_queue_of_a_fanout_exchange_keeps_no_messages_after_its_consumer_ended(
    kind: str, durable: bool, expires_milliseconds: int, is_kept: bool, connect: Callable[..., Connection]
) -> None:
    exchange = Exchange("news", kind)
    queue = Queue("reader", exchange, "key", durable=durable, queue_arguments={"x-expires": expires_milliseconds})
    with connect() as consumer:
        queue(consumer.default_channel).declare()
    producer = connect()
    Producer(producer).publish("late", exchange=exchange, routing_key="key")
    assert producer.default_channel.queue("reader").sizes().ready == int(is_kept)


Lane = Enum("Lane", {"MAILS": "mails", "CELERY": "celery", "TASK": "a task", "GROUP": "a group"}, type=str)
"""Unlike with a StrEnum, str() of a member is not its value."""


@pytest.mark.parametrize("kind", ["direct", "topic", "fanout"])
@pytest.mark.parametrize("auto_delete", [False, True])
@pytest.mark.parametrize(("of_consumer", "of_producer"), [(Lane.MAILS, "mails"), (Lane.MAILS, Lane.MAILS)])
def test_enums_name_queues_and_exchanges_by_their_values(
    connect: Callable[..., Connection], kind: str, auto_delete: bool, of_consumer: Any, of_producer: Any
) -> None:
    queue, connection = Queue(of_consumer, Exchange(of_consumer, kind), of_consumer, auto_delete=auto_delete), connect()
    messages: list[Any] = []
    with Consumer(connection, [queue], on_message=messages.append, no_ack=True):
        producer = Producer(connect(), Exchange(of_producer, kind))
        producer.publish(1, routing_key=of_producer, headers={Lane.MAILS: Lane.MAILS})
        connection.drain_events(timeout=30)
    assert [(one.payload, one.headers) for one in messages] == [(1, {"mails": "mails"})]
    queue(connection).delete()


def test_celery_takes_enums_as_arguments_queues_and_ids(app: Celery) -> None:
    add, total = app.tasks["add"], app.tasks["total"]
    assert add.apply_async((Lane.MAILS, "!"), queue=Lane.CELERY, task_id=Lane.TASK).get(timeout=30) == "mails!"
    assert app.AsyncResult("a task").result == "mails!"
    header = group([add.s(1, 1), add.s(2, 2)], task_id=Lane.GROUP)
    assert chord(header)(total.s()).get(timeout=30) == 6
