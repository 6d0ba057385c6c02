"""Opens the directory of a node, runs the slots of a job that it gets, and holds a lock in each.

Takes directory, id and members as JSON. Prints "opened"; then for each slot its time and token, and the time during
which it certainly held the lock. After its first line of input it takes no more slots and prints "stopped". It ends
with its input.
"""

import json
import sys
import threading
import time

import geraft
from geraft.structures import Slot, Structures


def main() -> None:
    directory, id, members = sys.argv[1:]
    opened = geraft.open(directory, Structures, id=id, members=json.loads(members))
    store = opened.with_options(timeout_seconds=30.0)
    print("opened", flush=True)

    def work(slot: Slot) -> None:
        print(f"slot {slot.time.timestamp():.2f} {slot.token.number}", flush=True)
        with store.lock("l", lease_seconds=3.0) as lock:
            since = time.monotonic()
            time.sleep(0.001)
            until = time.monotonic()
            lock.check()
            print(f"held {since} {until}", flush=True)

    job = store.once("job", 0.05, missed="all")
    threading.Thread(target=lambda: (sys.stdin.readline(), job.stop()), daemon=True).start()
    job.run(work)
    print("stopped", flush=True)
    sys.stdin.read()
    opened.node.stop()


main()
