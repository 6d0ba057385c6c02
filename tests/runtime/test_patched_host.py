"""In a patched process, user code runs as greenlets of the hub in which the node was started.

gevent's locks lose wake-ups between a hub and native threads: a native thread of geraft that took one could block the
user's greenlets without end. Each test runs in its own process, as a patch can't be undone.
"""

from __future__ import annotations

import pytest
from runtime_parts import PATCH, run_script

pytestmark = pytest.mark.slow

SITE = (
    PATCH
    + """
import logging, tempfile, threading, time
import gevent
from geraft import RaftNode, SimpleRaftApp, SqliteStorage, signals, to_raft_app
from geraft.testing.cluster import free_addresses

directory = tempfile.mkdtemp()
logging.basicConfig(level=logging.INFO, filename=directory + "/site.log")
log = logging.getLogger("site")
lock = threading.Lock()
homes = set()
VISITORS, VISITS = 20, 25

class Counter(SimpleRaftApp, name="counter"):
    value = 0
    def process_write(self, request, entry_index):
        homes.add(gevent.get_hub())
        write(entry_index)
        self.value += 1
        return b"%d" % self.value
    def process_read(self, request):
        homes.add(gevent.get_hub())
        read()
        return b"%d" % self.value
    def snapshot(self): return b"%d" % self.value
    def restore(self, snapshot): self.value = int(snapshot or 0)

def write(entry_index): pass
def read(): pass
def visit(): pass
def check_story(): pass

def visitor():
    for _ in range(VISITS):
        visit()
        node.apply(b"x")
        visit()
        node.read(b"")

def serve():
    global node
    (address,) = free_addresses(1)
    app = to_raft_app(Counter())
    with RaftNode(app, SqliteStorage(directory + "/log.db"), id="n1", bootstrap={"n1": address}) as node:
        visitors = [gevent.spawn(visitor) for _ in range(VISITORS)]
        gevent.joinall(visitors, timeout=50)
        hang = sum(not each.dead for each in visitors)
        assert hang == 0, f"{hang} visitors hang"
        assert all(each.successful() for each in visitors)
        assert node.read(b"") == b"%d" % (VISITORS * VISITS)
        assert homes == {gevent.get_hub()}, homes
"""
)


def run_site(story: str) -> None:
    done = run_script(SITE + story + "\nserve()\ncheck_story()\nprint('served')")
    assert done.stdout == "served\n", done.stdout + done.stderr


@pytest.mark.interpreter
def test_views_and_the_app_can_log() -> None:
    run_site("""
def write(entry_index): log.info("applied %d", entry_index)
def read(): log.info("read")
def visit(): log.info("a visitor")
""")


def test_views_and_the_app_share_a_lock_that_is_held_over_a_sleep() -> None:
    run_site("""
VISITS = 5
def write(entry_index):
    with lock:
        time.sleep(0.001)
def read(): write(0)
def visit(): write(0)
""")


def test_views_and_a_signal_receiver_can_log() -> None:
    run_site("""
indexes = []
@signals.committed.connect
def committed(sender, **fields):
    homes.add(gevent.get_hub())
    log.info("committed up to %d", fields["last_index"])
    indexes.append(fields["last_index"])
def visit(): log.info("a visitor")
def check_story(): assert indexes[-1] > VISITORS * VISITS and indexes == sorted(indexes)
""")


@pytest.mark.real_limits("slow_receiver_seconds")
def test_receiver_that_waits_long_does_not_block_others() -> None:
    run_site("""
indexes, begun = [], []
@signals.committed.connect
def committed(sender, last_index, **fields):
    indexes.append(last_index)
    homes.add(gevent.get_hub())
@signals.committed.connect
def waits(sender, **fields):
    begun.append(True)
    gevent.sleep(1000)
def visit(): log.info("a visitor")
def check_story(): assert len(begun) == 1 and indexes[-1] > VISITORS * VISITS and indexes == sorted(indexes)
""")


def test_log_lines_of_geraft_are_written_in_the_users_hub() -> None:
    """Its threads must not take locks of logging, but the records must have the right time and place."""
    run_site("""
class Keep(logging.Handler):
    records = []
    def emit(self, record):
        homes.add(gevent.get_hub())
        self.records.append(record)
logging.getLogger("geraft").addHandler(Keep())
failed = False
def write(entry_index):
    global failed
    if not failed:
        failed = True
        node._runtime.hub.call(geraft_logs)  # as a part of the node on its own hub does
def geraft_logs():
    from geraft.runtime.startup.lifecycle import log
    assert gevent.get_hub() not in homes
    try:
        raise KeyError("why")
    except KeyError:
        log.exception("the %s of it", "end")
def check_story():
    (record,) = [record for record in Keep.records if record.getMessage() == "the end of it"]
    assert record.name == "geraft.runtime.startup.lifecycle"
    assert (record.levelname, record.funcName) == ("ERROR", "geraft_logs")
    assert record.exc_info[0] is KeyError and record.created <= time.time()
    assert "KeyError: 'why'" in open(directory + "/site.log").read()
""")


def run_alone(story: str) -> None:
    """Run one node in the main greenlet. The test program gets it as `node`, and it stops in order."""
    done = run_script(SITE + ONE_NODE + story + "\nprint('done')")
    assert done.stdout == "done\n", done.stdout + done.stderr


ONE_NODE = """
import os
from geraft import Config, FileRepository, MakeSnapshot
(address,) = free_addresses(1)
def make(app=None, storage=None, **options):
    app = to_raft_app(app or Counter(), FileRepository(directory + "/snapshots"))
    return RaftNode(app, storage or SqliteStorage(directory + "/log.db"), id="n1", bootstrap={"n1": address}, **options)
"""


def test_app_is_installed_and_folded_in_the_hub_that_starts_and_stops_the_node() -> None:
    """Start and stop wait for methods of the app, which need the hub of the waiting greenlet; disks do not."""
    run_alone("""
from gevent import monkey
ident = monkey.get_original("_thread", "get_ident")
at_the_disk = set()
def noted(call):
    def run(*args):
        at_the_disk.add((call.__name__, ident()))
        return call(*args)
    return run
os.fsync, SqliteStorage.read = noted(os.fsync), noted(SqliteStorage.read)
class Folding(Counter):
    def restore(self, snapshot):
        homes.add(gevent.get_hub())
        gevent.sleep(0)
        super().restore(snapshot)
    def snapshot(self):
        homes.add(gevent.get_hub())
        log.info("a snapshot")
        return super().snapshot()
for life in range(1, 3):
    with make(Folding()) as node:
        for _ in range(5):
            node.apply(b"x")
        assert node.take_snapshot() > 0
        assert node.read(b"") == b"%d" % (5 * life)
assert homes == {gevent.get_hub()}
assert {name for name, _ in at_the_disk} == {"fsync", "read"}
assert ident() not in {thread for _, thread in at_the_disk}
""")


def test_wait_that_the_app_ends_does_not_count_as_a_deadlock() -> None:
    """Nothing else is left in the hub: without a referenced watcher gevent would raise LoopExit at once."""
    run_alone("""
from gevent.event import Event
applied, reported = Event(), Event()
def write(entry_index): applied.set()
receiver = lambda sender, **_: reported.set()
signals.node_stopping.connect(receiver)
with make() as node:
    node.commit(b"x")
    applied.wait()
reported.wait(60)
assert reported.is_set()
try:
    Event().wait()
except gevent.exceptions.LoopExit:
    pass  # the node is gone, and what it kept the hub for
else:
    raise AssertionError("the node still keeps the hub")
""")


def test_users_own_store_works_in_the_users_hub_and_geraft_stores_do_not() -> None:
    run_alone("""
class Loud(SqliteStorage):
    def write(self, *what):
        homes.add(gevent.get_hub())
        log.info("to the disk")
        super().write(*what)
assert SqliteStorage.native and not Loud.native
with make(storage=Loud(directory + "/log.db")) as node:
    assert node.apply(b"x") == b"1"
assert homes == {gevent.get_hub()}
""")


@pytest.mark.interpreter
@pytest.mark.real_limits(slow_app_seconds=0.2, local_hub_seconds=0.2)
def test_node_with_a_stalled_hub_reports_it_and_stops_in_time_from_a_signal_handler() -> None:
    run_alone("""
import os, signal
reported = []
def ask_natively():
    node.commit(b"x")  # from here, or the hub might apply the entry before it stands still
    while "the hub in which the node was started stands still" not in node.status().explanation:
        sleep(0.05)
    reported.append(True)
sleep = monkey.get_original("time", "sleep")
node = make().start()
node.apply(b"x")
monkey.get_original("_thread", "start_new_thread")(ask_natively, ())
while not reported:
    sleep(0.05)  # as a view that computes, or a driver written in C
assert node.read(b"") == b"2"

stopped = []
def stop(*_):
    node.stop(timeout_seconds=3600)  # the test ends long before
    stopped.append(gevent.getcurrent() is gevent.get_hub())
signal.signal(signal.SIGUSR1, stop)
gevent.get_hub().loop.run_callback(signal.raise_signal, signal.SIGUSR1)  # so it is the hub that handles the signal
while not stopped:
    gevent.sleep(0.01)
assert stopped == [True]
assert not node.running
""")


def test_computing_app_takes_turns_with_views_and_is_retried_after_an_interrupt() -> None:
    run_alone("""
interrupted = []
def write(entry_index):
    if entry_index == (interrupted or [entry_index])[0] and len(interrupted) < 2:
        interrupted.append(entry_index)
        raise gevent.Timeout(1) if len(interrupted) == 1 else gevent.GreenletExit
    until = time.monotonic() + 0.004
    while time.monotonic() < until:
        pass
app = Counter()
with make(app, config=Config(apply_retry_seconds=0.01)) as node:
    writes = [gevent.spawn(node.apply, b"x") for _ in range(100)]
    seen = set()
    while not all(each.dead for each in writes):
        gevent.sleep(0.001)
        seen.add(app.value)
    assert node.read(b"") == b"100" and len(interrupted) == 2
    assert len(seen) > 20, seen  # a turn is 5 ms, and a hundred writes that make a few batches take 400
""")


def test_signal_handler_that_raises_into_the_app_causes_no_double_or_missing_write() -> None:
    """It may be raised after the state has changed: a retry would apply the entry twice, on this node only."""
    run_alone("""
import functools, signal
import geraft
from geraft.errors import NodeStopped, OutcomeUnknown
class SoftLimit(Exception): pass
class Site:
    def ring(self, number, frame): raise SoftLimit
class Bell:
    def __call__(self, number, frame): raise SoftLimit
def wrapped(what):
    try:
        what()
    except SoftLimit as error:
        raise ValueError("no time") from error
strikes = []
def strike():
    if strikes:
        strikes.clear()
        os.kill(os.getpid(), signal.SIGUSR1)
        for _ in range(1000): pass
class Late(Counter):
    def process_write(self, request, entry_index):
        answer = super().process_write(request, entry_index)
        if request == b"strike":
            wrapped(strike)
        return answer
class Kept(geraft.ReplicatedObject):
    def __init__(self): self.value = 0
    @geraft.command
    def add(self):
        self.value += 1
        if self.value == 2: strike()
        return self.value
def struck(write, node, error):
    strikes.append(1)
    try:
        write()
    except error:
        pass
    else:
        raise AssertionError("a command that was struck has an answer")
    try:
        node.apply(b"x")
    except NodeStopped as error:
        assert "a signal handler raised" in str(error) and "start the node again" in str(error), error
    else:
        raise AssertionError("a node goes on whose app may be half changed")
    node.stop()

signal.signal(signal.SIGUSR1, functools.partial(Site().ring))
app = Late()
node = make(app, config=Config(apply_retry_seconds=0.01)).start()
assert node.apply(b"x") == b"1"
struck(lambda: node.apply(b"strike"), node, OutcomeUnknown)
assert app.value == 2
with make() as node:
    assert node.read(b"") == b"2"

signal.signal(signal.SIGUSR1, Bell())
(address,) = free_addresses(1)
kept = geraft.open(directory + "/kept", Kept, id="n1", members={"n1": address})
assert kept.add() == 1
struck(kept.add, kept.node, NodeStopped)  # its run has reached no log
with geraft.open(directory + "/kept", Kept, id="n1", members={"n1": address}) as kept:
    assert kept.add() == 2
""")


def test_constantly_busy_app_of_a_group_leaves_time_for_views() -> None:
    """More entries arrive than it can apply, for example from other machines: it must not block the hub."""
    run_alone("""
from geraft.threads.pool import ThreadPool
from geraft.threads.backends import user_code_backend
from geraft.threads.worker import WorkerThread
pool = ThreadPool("apps", 2)
pool.use_backend(user_code_backend())
worker = WorkerThread("app", print, pool)
turns = []
ended = False
def turn():
    turns.append(0)
    until = time.monotonic() + 0.001
    while time.monotonic() < until:
        pass
    if not ended:
        worker.queue.put(turn)
worker.start()
worker.queue.put(turn)
seen, began = 0, time.monotonic()
while (seen <= 10 or len(turns) <= 10) and time.monotonic() < began + 30:
    gevent.sleep(0.001)
    seen += 1
ended = True
assert seen > 10 and len(turns) > 10, (seen, len(turns))
""")


def test_service_methods_log_through_the_users_hub() -> None:
    """They run on geraft's hub, with gRPC."""
    run_site("""
from geraft.service import run_in_grpc, run_in_host
VISITS = 10
def serve_a_call():
    assert gevent.get_hub() not in homes
    homes.add(run_in_host(gevent.get_hub))
    run_in_host(log.info, "a call")
    try:
        run_in_host(int, "no number")
    except ValueError:
        pass
def visit():
    log.info("a visitor")
    run_in_grpc(serve_a_call)
""")


def test_start_that_could_not_wait_for_the_app_is_rejected() -> None:
    """Rejected on a native thread without a hub while no user hub is known, and in a hub's own callback."""
    run_alone("""
from gevent import monkey
from geraft.errors import ConfigError
from geraft.threads.waiters import Waiter, finish
def start_by(begin):
    done = Waiter()
    def start():
        try:
            with make() as node:
                answer = node.apply(b"x")
        except Exception as error:
            answer = error
        finish([done], [answer])
    begin(start)
    return done.result(30, lambda: TimeoutError("it hangs"))
pool, loop = gevent.get_hub().threadpool, gevent.get_hub().loop
for begin in (pool.spawn, loop.run_callback):
    error = start_by(begin)
    assert isinstance(error, ConfigError) and "start the node in a greenlet" in str(error), error
answers = [start_by(gevent.spawn), start_by(pool.spawn)]  # the second as the first has made the hub known
assert answers == [b"1", b"2"], answers
assert homes == {gevent.get_hub()}
""")


@pytest.mark.interpreter
def test_apps_of_many_groups_take_turns_as_greenlets() -> None:
    """Five groups share two greenlets, where an unpatched host has two threads."""
    run_alone("""
from geraft import RaftHost
VISITS = 5
def write(entry_index):
    log.info("applied %d", entry_index)
    with lock:
        time.sleep(0.001)
def group(host, name):
    storage = SqliteStorage(f"{directory}/{name}.db")
    return host.node(name, to_raft_app(Counter()), storage, id="n1", bootstrap={"n1": address}).start()
def visitor(node):
    for _ in range(VISITS):
        log.info("a visitor")
        node.apply(b"x")
        write(0)
with RaftHost(address, app_threads_max=2) as host:
    nodes = [group(host, f"g{number}") for number in range(5)]
    visitors = [gevent.spawn(visitor, node) for node in nodes * 4]
    gevent.joinall(visitors, timeout=50)
    assert all(each.successful() for each in visitors), visitors
    assert [node.read(b"") for node in nodes] == [b"20"] * 5
assert homes == {gevent.get_hub()}
""")


@pytest.mark.interpreter
def test_last_log_lines_are_written_before_the_interpreter_exits() -> None:
    done = run_script(
        PATCH
        + """
import atexit, gevent, logging, sys
logging.basicConfig(stream=sys.stdout, format="%(message)s")
from geraft.threads.hub import acquire_hub
from geraft.runtime.startup.lifecycle import log
hub = acquire_hub()
sleep_natively = monkey.get_original("time", "sleep")

@atexit.register
def end() -> None:
    logged = []
    hub.post(lambda: logged.append(log.error("last words")))
    while not logged:
        sleep_natively(0.001)  # our hub logs, and the host's does not come to it any more
    for _ in range(3):
        gevent.spawn(sleep_natively, 0.05)  # it has other work when the end begins
"""
    )
    assert (done.stdout, done.stderr) == ("last words\n", "")
