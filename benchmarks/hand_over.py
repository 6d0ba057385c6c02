"""The time for the two elections after the removal of the leader and another transfer of leadership.

    python benchmarks/hand_over.py [--removals 3]

The leader is removed while a client writes, and the next leader is at once asked to transfer its leadership. Prints the
time from the answer to the removal to the answer to the transfer. On an idle machine it should be less than 100 ms.
"""

from __future__ import annotations

import argparse
import threading
import time
from contextlib import suppress

from run_limits import parse_and_supervise

from geraft.errors import GeraftError
from geraft.kv import put
from geraft.testing.cluster import Cluster, write_surely


def write_on(cluster: Cluster, ending: threading.Event) -> None:
    with cluster.client() as client:
        while not ending.wait(0.025):
            with suppress(GeraftError):
                client.apply(put("key", b"value"))


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--removals", type=int, default=3)
    given = parse_and_supervise(arguments)
    ending = threading.Event()
    with Cluster(given.folder, given.removals + 2) as cluster, cluster.client(30) as client:
        writer = threading.Thread(target=write_on, args=(cluster, ending), daemon=True)
        writer.start()
        for _ in range(given.removals):
            for _ in range(25):
                write_surely(client, "before", b"the removal")
            leader = cluster.leader()
            client.remove_server(leader)
            began = time.monotonic()
            client.transfer_leadership()
            print(f"{len(cluster.members) - 1} members: {(time.monotonic() - began) * 1000:.0f} ms")
            cluster.forget(leader)
        ending.set()
        writer.join()


if __name__ == "__main__":
    main()
