"""A process that hosts a node of the key-value store beside other work, which it gets on stdin.

    python host.py [patched] ID DATA_DIR ID=ADDRESS ID=ADDRESS ...

Each input line is a verb with its arguments. Each answer is one line of JSON, which names the GeraftError of a failed
call.
"""

import sys

if sys.argv[1] == "patched":
    from gevent import monkey

    monkey.patch_all()
    del sys.argv[1]

import json
import os
import select
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import gevent

from geraft import Config, FileRepository, RaftNode, SqliteStorage, to_raft_app
from geraft.errors import GeraftError, OutcomeUnknown
from geraft.kv import KeyValueApp, decode_value, get, put


def sleep(path: str) -> str:
    """Create the file, and sleep until it is deleted."""
    Path(path).touch()
    while os.path.exists(path):
        time.sleep(1.0)
    return "slept"


def compute(path: str) -> str:
    """Create the file, and compute in pure Python until it is deleted."""
    Path(path).touch()
    while os.path.exists(path):
        for _ in range(200_000):  # only the look at the file releases the interpreter's lock
            sum(range(100))
    return "computed"


def write_surely(key: str, value: bytes, timeout_seconds: float = 40.0) -> bytes:
    """Write, and repeat a write with an unknown outcome, as writing the same value twice is harmless."""
    deadline = time.monotonic() + timeout_seconds
    while True:
        left = deadline - time.monotonic()
        try:
            return node.apply(put(key, value), max(left, 0.1))
        except OutcomeUnknown:
            if left < 0:
                raise


def write_from_greenlets(count: str) -> int:
    """Write from this number of greenlets, and return how many of the writes can be read afterwards."""
    greenlets = [gevent.spawn(write_surely, f"greenlet/{n}", b"%d" % n) for n in range(int(count))]
    gevent.joinall(greenlets, raise_error=True)
    return sum(decode_value(node.read(get(f"greenlet/{n}"))) == b"%d" % n for n in range(int(count)))


def write_from_threads(count: str) -> int:
    """Write from threads, which are greenlets in a patched process."""
    with ThreadPoolExecutor(int(count)) as threads:
        list(threads.map(lambda n: write_surely(f"thread/{n}", b"%d" % n), range(int(count))))
        values = threads.map(lambda n: decode_value(node.read(get(f"thread/{n}"))), range(int(count)))
        return sum(value == b"%d" % n for n, value in enumerate(values))


def transfer(target: str) -> str:
    node.transfer_leadership(target)
    return node.wait_for_leader()


def use_in_fork() -> dict[str, object]:
    """Use the node in a forked child, and return the result of each call."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        answers = {}
        for name, use in {
            "apply": lambda: node.apply(put("forked", b"1"), timeout_seconds=3600.0),
            "read": lambda: node.read(get("forked"), timeout_seconds=3600.0),
            "stale": lambda: node.read(get("forked"), "stale", timeout_seconds=3600.0),
            "status": node.status,
            "wait_for_leader": node.wait_for_leader,
            "transfer_leadership": node.transfer_leadership,
        }.items():
            try:
                answers[name] = f"answered {use()}"[:100]
            except BaseException as error:
                answers[name] = type(error).__name__
        try:
            node.stop()  # must not affect the parent's node
        except BaseException as error:
            answers["stop"] = type(error).__name__
        os.write(writing, json.dumps(answers).encode())
        os._exit(0)
    # Read beside the hub, on which the app runs in a patched process. Not to the end, as gevent closes the other end
    # later.
    answers = json.loads(gevent.get_hub().threadpool.apply(os.read, (reading, 4096)))
    os.waitpid(child, 0)
    os.close(reading)
    os.close(writing)
    return answers


def write(key: str, value: str) -> str:
    return write_surely(key, value.encode()).hex()


def read(key: str) -> str:
    return (decode_value(node.read(get(key), timeout_seconds=30.0)) or b"").decode()


def end() -> str:
    """Leave the main program without stopping the node."""
    print(json.dumps("ending"), flush=True)
    sys.exit(0)


VERBS = {
    verb.__name__: verb
    for verb in (
        sleep,
        compute,
        write_from_greenlets,
        write_from_threads,
        transfer,
        use_in_fork,
        write,
        read,
        end,
    )
}

node_id, data_dir, *members = sys.argv[1:]
node = RaftNode(
    to_raft_app(KeyValueApp(), FileRepository(Path(data_dir) / "snapshots")),
    SqliteStorage(Path(data_dir) / "log.db"),
    id=node_id,
    bootstrap=dict(member.split("=") for member in members),
    config=Config(reflection_streams_max=8),
)
node.start()
print(json.dumps("ready"), flush=True)
while True:
    select.select([sys.stdin], [], [])  # in a patched process this blocks only one greenlet, and the app continues
    line = sys.stdin.readline()
    if not line:
        break
    verb, *arguments = line.split()
    try:
        answer = VERBS[verb](*arguments)
    except GeraftError as error:
        answer = {"error": type(error).__name__, "message": str(error)}
    print(json.dumps(answer), flush=True)
node.stop()
