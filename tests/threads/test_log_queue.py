"""Log handlers that block do not block a node, and get its records later."""

from __future__ import annotations

import logging
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar

import pytest

from geraft.common.logs import Logger
from geraft.threads import log_queue
from geraft.threads.hub import HubThread
from geraft.threads.log_queue import flush_logs

log = Logger("geraft.test_of_the_queue")
request: ContextVar[str] = ContextVar("request", default="")


class Held(logging.Handler):
    """Blocks until `go_on` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.go_on = threading.Event()
        self.records: list[logging.LogRecord] = []
        self.requests: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.go_on.wait(30)
        self.records.append(record)
        self.requests.append(request.get())

    def messages(self) -> list[str]:
        self.go_on.set()
        for _ in range(2):  # the report of dropped records is queued during the first flush
            flush_logs(30)
        return [record.getMessage() for record in self.records]


@pytest.fixture
def held() -> Iterator[Held]:
    handler, logger = Held(), logging.getLogger("geraft")
    # Threads of earlier tests may still log, such as one that tries to end the leases of a stopped cluster.
    handler.addFilter(lambda record: record.name in ("geraft", "geraft.test_of_the_queue", log_queue.__name__))
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    yield handler
    handler.messages()
    logger.setLevel(logging.NOTSET)
    logger.removeHandler(handler)


def on_a_hub(run: Callable[[], object]) -> None:
    hub = HubThread()
    hub.start()
    try:
        hub.call(run, timeout_seconds=60)
    finally:
        hub.stop()


def test_records_keep_order_time_thread_context_and_values(held: Held) -> None:
    def run() -> None:
        request.set("r1")
        members = ["n1"]
        log.info("first")
        log.info("%s are %d", members, 1)
        members.append("n2")

    on_a_hub(run)
    log.info("of the user's thread")
    logged_at = time.time()
    assert held.messages() == ["first", "['n1'] are 1", "of the user's thread"]
    assert [record.threadName for record in held.records] == ["geraft hub", "geraft hub", "MainThread"]
    assert held.requests == ["r1", "r1", ""]
    assert all(record.created <= logged_at for record in held.records)


def test_records_above_the_limit_are_dropped_and_counted(
    held: Held, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    logging.getLogger("geraft").setLevel(logging.CRITICAL)  # the queue would count records of other tests' threads
    for name in ("geraft.test_of_the_queue", log_queue.__name__):
        caplog.set_level(logging.INFO, name)
    monkeypatch.setattr(log_queue, "WAITING_BYTES_MAX", 100_000)

    def run() -> None:
        for number in range(100):
            log.info("%d %s", number, "x" * 10_000)

    on_a_hub(run)
    *kept, report = held.messages()
    assert [int(message.split()[0]) for message in kept] == list(range(10))
    assert report.startswith("90 log records were dropped")
    on_a_hub(lambda: log.info("later"))
    assert held.messages()[-1] == "later"


def test_uncaught_error_in_a_hub_is_logged_and_not_printed(
    caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    hub = HubThread()
    hub.start()
    hub.post(int, "no number")
    hub.stop()
    assert re.search("ValueError in .*no number", caplog.text)
    assert capfd.readouterr().err == ""


SITE = """
import sys
if sys.argv[1] == "patched":
    import geraft.testing.patched
import logging, os, time
from geraft import MemoryStorage, RaftNode, to_raft_app
from geraft.common.logs import Logger
from geraft.kv import KeyValueApp, put
from geraft.threads import log_queue

log = Logger("geraft.site")
class App(KeyValueApp):
    def process_write(self, *args):
        log.info("of the applier")
        return super().process_write(*args)

def start():
    logging.getLogger().setLevel(logging.INFO)
    node = RaftNode(to_raft_app(App()), MemoryStorage(), id="n1", bootstrap={"n1": "127.0.0.1:0"}).start()
    node.apply(put("a", b"1"), 20)
    return node
"""


def run_site(kind: str, story: str) -> str:
    done = subprocess.run([sys.executable, "-c", SITE + story, kind], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout


BLOCKS = {
    "full pipe": """
_, pipe = os.pipe()
os.set_blocking(pipe, False)
os.write(pipe, bytes(1 << 20))
os.set_blocking(pipe, True)
os.dup2(pipe, 2)
logging.basicConfig()
""",
    "hanging handler": """
class Hangs(logging.Handler):
    def emit(self, record):
        if record.name == "geraft.site":
            time.sleep(1000)  # the handler hangs
logging.getLogger().addHandler(Hangs())
""",
}


@pytest.mark.slow
@pytest.mark.interpreter
@pytest.mark.parametrize("kind", ["plain", "patched"])
@pytest.mark.parametrize("block", BLOCKS)
@pytest.mark.real_limits(local_log_record_seconds=0.3)
def test_node_starts_writes_and_exits_while_its_log_is_blocked(kind: str, block: str) -> None:
    assert run_site(kind, BLOCKS[block] + "start().stop()\nprint('done')") == "done\n"


@pytest.mark.slow
@pytest.mark.interpreter
@pytest.mark.parametrize("kind", ["plain", "patched"])
def test_last_records_are_written_once_at_a_stop_and_at_the_exit_also_after_a_fork(kind: str) -> None:
    story = """
class Slow(logging.Handler):
    def emit(self, record):
        if record.name == "geraft.site" and record.args:
            time.sleep(0.05)  # the handler is slow
            os.write(1, f"{record.getMessage()}\\n".encode())
logging.getLogger().addHandler(Slow())
def log_twice(node, name):
    for number in range(2):
        node._runtime.hub.call(log.info, "%s %d", name, number)
node = start()
log_twice(node, "before")
if os.fork() == 0:
    node = start()
    log_twice(node, "child")
    node.stop()
    os._exit(0)
os.wait()
node._runtime.hub.call(log.info, "%s", "parent")
"""
    lines = run_site(kind, story).splitlines()
    if kind == "patched" and lines.count("before 0") == 2:
        lines.remove("before 0")  # gevent continues the running handler in the child too
    assert sorted(lines) == ["before 0", "before 1", "child 0", "child 1", "parent"]
