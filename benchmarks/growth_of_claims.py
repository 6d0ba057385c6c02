"""Growth of an idle site's continuous backup, by the number of Celery tasks that wait for their countdown.

    python benchmarks/growth_of_claims.py [--hundredfold] [--seconds SECONDS]

A Celery worker holds each waiting task under a lease, and renews the leases through the log. Prints the growth of the
backup with no task, with a usual number and with ten times that number. --hundredfold adds a hundred times that number.
Other load on the machine does not affect the bytes. Each size is measured with a new node and a new worker.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import geraft_jobs.celery  # noqa: F401
from celery import Celery
from run_limits import parse_and_supervise

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

USUAL_TASKS = 300
LEASE_SECONDS = 30
"""The default of the broker. Within this time, the leases of all tasks come to share one renewal."""
WAIT_SECONDS = 600
SHOP = """
import os, geraft_jobs.celery
from celery import Celery
app = Celery("shop", broker=f"geraft://{os.path.abspath('n1')}")
app.conf.broker_connection_timeout = 30
@app.task(name="remind")
def remind(order):
    open(f"reminded-{order}", "w").close()
"""


def bytes_below(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def send_tasks(folder: Path, count: int) -> None:
    """Send the waiting tasks, and block until the worker has run a task that follows them."""
    with Celery("shop", broker=f"geraft://{folder / 'n1'}") as app:
        app.conf.broker_connection_timeout = 30
        for order in range(count):
            app.send_task("remind", [order], countdown=86_400)
        app.send_task("remind", ["now"])
    wait_until("the worker has run a task", (folder / "reminded-now").exists, WAIT_SECONDS)


def measure(folder: Path, count: int, seconds: float) -> float:
    """Return the growth of the backup in bytes per second."""
    (folder / "shop.py").write_text(SHOP)
    members, backup = {"n1": free_addresses(1)[0]}, folder / "backup"
    command = [sys.executable, "-m", "celery", "-q", "-A", "shop", "worker", "-P", "solo", "--without-mingle"]
    with geraft.open(folder / "n1", Structures, id="n1", members=members, backup=str(backup)) as store:
        worker = subprocess.Popen([*command, "--prefetch-multiplier", "50"], cwd=folder, stdout=subprocess.DEVNULL)
        try:
            send_tasks(folder, count)
            time.sleep(LEASE_SECONDS)  # each lease joins the shared renewal when it is first due
            index = store.node.status().commit_index
            wait_until("the backup follows", lambda: any(one.index >= index for one in store.node.status().feeds), 60)
            before = bytes_below(backup)
            time.sleep(seconds)  # the period of the measurement
            growth = (bytes_below(backup) - before) / seconds
            held = sum(store.queue_sizes(name)[2] for name, kind in store.names().items() if kind == "queue")
            assert held == count, f"the worker holds {held} of {count} tasks"
            return growth
        finally:
            worker.kill()
            worker.wait()


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--hundredfold", action="store_true")
    arguments.add_argument("--seconds", type=float, default=2 * LEASE_SECONDS, help="the time of each measurement")
    given = parse_and_supervise(
        arguments, seconds=lambda given: 4 * given.seconds + WAIT_SECONDS * (1 + given.hundredfold)
    )
    os.environ.setdefault("GERAFT_PLUGINS_OFF", "all")  # those installed here are not part of what is measured
    print(f"{'waiting tasks':>14}{'backup, bytes/s':>18}{'to that without':>18}")
    rates = []
    for factor in (0, 1, 10, 100) if given.hundredfold else (0, 1, 10):
        with tempfile.TemporaryDirectory() as folder:
            rates.append(measure(Path(folder), factor * USUAL_TASKS, given.seconds))
        print(f"{factor * USUAL_TASKS:14,}{rates[-1]:18,.0f}{rates[-1] / rates[0]:18.2f}", flush=True)


if __name__ == "__main__":
    main()
